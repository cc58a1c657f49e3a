//! Reads the keys of compacted partitions from the storage's key files, which omit the values.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use tokio::sync::watch;
use weft_cluster_base::ids::{Offset, PartitionId};
use weft_cluster_registry::view::ClusterView;
use weft_storage::Storage;

use super::expiry::READ_BYTES_MAX;
use crate::replica::{ShardReplica, ends_by};
use crate::stable::StableRead;

/// Has the storage write key files for compacted topics. Followers need them too, for the first lookup after a failover.
pub(crate) fn store_key_files(storage: &Storage, view: watch::Receiver<Arc<ClusterView>>) {
    storage.store_keys_of(Box::new(move |id| {
        let retention = view.borrow().registry.topic_by_id(id).and_then(|topic| topic.retention);
        retention.is_some_and(|retention| retention.compacted())
    }));
}

impl ShardReplica {
    /// Like [`ShardReplica::read_below`], without the values. Returns `None` if no key file has the events.
    pub(super) async fn read_key_file(&self, id: PartitionId, from: u64, end: u64) -> io::Result<Option<Vec<Bytes>>> {
        let mut batches = self.segments.read_keys(id, Offset(from), READ_BYTES_MAX).await.unwrap_or_default();
        batches.retain(|batch| ends_by(batch, end));
        self.check_gaps(id, from, &batches)?;
        Ok((!batches.is_empty()).then_some(batches))
    }

    /// Like [`ShardReplica::read_stable`], but the events may lack their values.
    pub(super) async fn read_stable_keys(self: &Arc<Self>, id: PartitionId, from: u64) -> io::Result<StableRead> {
        let purges = self.purges.load(Ordering::Acquire);
        let end = self.stable_end(id);
        if from < end
            && let Some(batches) = self.read_key_file(id, from, end).await?
            && let Some(read) = self.classify(id, batches, purges)?
        {
            return Ok(read);
        }
        self.read_stable(id, from, READ_BYTES_MAX).await
    }
}
