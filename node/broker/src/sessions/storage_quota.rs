//! Storage quotas. The registry leader periodically queries shard leaders for partition sizes, and records in the registry when a
//! namespace's publishes must be rejected and when they can resume.

use std::time::Duration;

use tokio::time::sleep;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_cluster_registry::registry::State;
use weft_cluster_routing::quota::{self, IncompletePolls};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{BytesStored, NamespaceBytes};

use super::SessionManager;

/// Interval between queries for partition sizes.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for one query.
const SIZES_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of partitions in one query.
const PARTITIONS_MAX: usize = 1_024;

impl SessionManager {
    /// Reports namespace storage use to the registry until shutdown.
    pub async fn run_storage_reports(self) {
        let mut silent = IncompletePolls::default();
        loop {
            sleep(POLL_INTERVAL).await;
            self.report_storage(&mut silent).await;
        }
    }

    /// If this node leads the registry, measures the namespaces that have a storage quota and reports significant
    /// changes.
    pub(super) async fn report_storage(&self, silent: &mut IncompletePolls) {
        let view = self.inner.forward.view();
        let leads = view.registry_leader == Some(view.me);
        let bounded = view.registry.quotas().filter(|quota| leads && quota.stored_bytes_max > 0);
        let bounded: Vec<String> = bounded.map(|quota| quota.namespace.clone()).collect();
        silent.keep(&bounded);
        let mut all = Vec::new();
        let mut changed = Vec::new();
        for namespace in bounded {
            let (bytes, is_all) = self.stored_by(&view.registry, &namespace).await;
            let counts = silent.counts(&namespace, is_all);
            let stored = NamespaceBytes { namespace, bytes };
            let record = view.registry.quota(&stored.namespace);
            if record.is_some_and(|record| quota::should_report(record, bytes, counts)) {
                changed.push(stored.clone());
            }
            all.push(stored);
        }
        self.inner.metrics.stored(all);
        if changed.is_empty() {
            return;
        }
        let command = Command::BytesStored(BytesStored { stored: changed });
        if let Err(error) = self.propose(&self.inner.registry.node_caller(), command).await {
            tracing::debug!(reason = error.message, "cannot report namespace storage use to the registry; will retry");
        }
    }

    /// Returns the bytes that a namespace's topics store, and whether all partitions were reported.
    async fn stored_by(&self, registry: &State, namespace: &str) -> (u64, bool) {
        let all = |(topic, partitions): (TopicId, u32)| (0..partitions).map(move |index| PartitionId { topic, index });
        let topics = registry.topics(namespace).map(|topic| (TopicId(topic.id), topic.partitions));
        let partitions: Vec<PartitionId> = topics.flat_map(all).collect();
        let caller = self.inner.registry.node_caller();
        let mut bytes = 0;
        let mut reported = 0;
        for chunk in partitions.chunks(PARTITIONS_MAX) {
            let sizes = self.inner.forward.sizes(&caller, chunk, SIZES_TIMEOUT).await;
            bytes += sizes.iter().map(|size| size.bytes).sum::<u64>();
            reported += sizes.len();
        }
        (bytes, reported == partitions.len())
    }
}
