//! Prepares a topic for files.

use weft_broker::sessions::SessionManager;
use weft_cluster_registry::registry::TopicFeature;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{MarkTopic, TopicRecord};
use weft_proto::v1::Error;

use super::CHUNK_BYTES;

/// Bytes reserved in each chunk event for its key, type and headers.
const EVENT_OVERHEAD_BYTES: usize = 1 << 10;

/// Records that a topic stores files, which keeps it from getting conflicting features. Returns its chunk size in bytes.
///
/// # Errors
/// `FAILED_PRECONDITION` if the topic cannot store files, or the registry's error.
pub(super) async fn prepare(sessions: &SessionManager, topic: &TopicRecord) -> Result<usize, Error> {
    let registry = sessions.forwarder().view().registry.clone();
    registry.check_feature(topic, TopicFeature::Files)?;
    if !topic.holds_files {
        let mark = MarkTopic { topic: topic.id, holds_files: true, ..MarkTopic::default() };
        sessions.propose(&sessions.registry().node_caller(), Command::MarkTopic(mark)).await?;
    }
    Ok(CHUNK_BYTES.min(topic.event_bytes_max as usize - EVENT_OVERHEAD_BYTES))
}
