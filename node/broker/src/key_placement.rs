//! Records in the registry that a compacted topic has a key in another partition than its partitioner selects. Key lookups then
//! search all partitions.

use std::time::Duration;

use weft_cluster_base::ids::TopicId;
use weft_host::Tasks;
use weft_proto::internal::v1::MarkTopic;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::v1::Error;
use weft_shard::ShardManager;

use crate::sessions::SessionManager;

/// The pause between two reports.
const PAUSE: Duration = Duration::from_secs(1);

/// Reports the misplaced keys that this node's shards find among their stored events, until shutdown.
pub fn start(shards: &ShardManager, sessions: SessionManager, tasks: &Tasks) {
    let found = shards.misplaced_keys();
    let mut topics = found.subscribe();
    tasks.spawn("misplaced keys", async move {
        while topics.wait_for(|topics| !topics.is_empty()).await.is_ok() {
            for topic in found.send_replace(Default::default()) {
                if let Err(error) = mark(&sessions, topic).await {
                    tracing::debug!(%topic, reason = error.message, "cannot record a misplaced key; retrying");
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
    });
}

/// Records that a topic has misplaced keys.
pub(crate) async fn mark(sessions: &SessionManager, topic: TopicId) -> Result<(), Error> {
    let mark = MarkTopic { topic: topic.0, has_misplaced_keys: true, ..MarkTopic::default() };
    sessions.propose(&sessions.registry().node_caller(), Command::MarkTopic(mark)).await.map(drop)
}
