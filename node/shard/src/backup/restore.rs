//! Proposes restore commands, and writes their batches to the segments.

use std::io;

use tokio::sync::oneshot;
use weft_batch::{BATCH_BYTES_MAX, Batch};
use weft_cluster_base::errors::{error, over};
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_cluster_events::rejections::{bad_batch, disk_full, outcome_unknown};
use weft_cluster_events::shard::RestoreOutcome;
use weft_proto::internal::v1::RestoreCommand;
use weft_proto::v1::{Error, ErrorCode, RestoreProgress};
use weft_storage::Segments;

use crate::ShardManager;
use crate::queue::{Restore, Work};

impl ShardManager {
    /// Stores a part of a backup as the shard leader. Idempotent.
    ///
    /// Waits for capacity in the shard's queue, so the caller must set a timeout.
    ///
    /// # Errors
    ///
    /// `NOT_OWNER`, `OUTCOME_UNKNOWN`, or `FAILED_PRECONDITION` if the partition holds other events.
    pub async fn restore(&self, command: RestoreCommand) -> Result<RestoreProgress, Error> {
        let id = PartitionId { topic: TopicId(command.topic), index: command.partition };
        let replica = self.replica_of(id)?;
        replica.acting()?;
        let view = replica.shared.view();
        let bytes = check(&command)?;
        if bytes > 0 && (replica.shared.storage.full() || !view.majority_has_disk_space(replica.shard)) {
            replica.shared.metrics.disk_full.inc();
            return Err(disk_full(&view, replica.shard));
        }
        if view.registry.topic_by_id(id.topic).is_none() {
            return Err(error(ErrorCode::NotReady, format!("this node does not know topic {}", id.topic)));
        }

        let (reply, outcome) = oneshot::channel();
        // Dropping the slot would remove the command from the queue.
        let _slot = replica.queue.enter(Work::Restore(Restore { command, bytes, reply, permit: None }));
        outcome.await.unwrap_or_else(|_| Err(outcome_unknown("the shard leader is shutting down")))
    }
}

/// Returns the size of a command's batches. A corrupt batch must not be committed, because it stops every replica.
fn check(command: &RestoreCommand) -> Result<usize, Error> {
    let mut bytes = 0;
    for packed in command.chunk.iter().flat_map(|chunk| chunk.batches.iter().chain(&chunk.delayed)) {
        Batch::parse(packed.clone()).and_then(|batch| batch.check_body()).map_err(bad_batch)?;
        bytes += packed.len();
    }
    if bytes > BATCH_BYTES_MAX {
        let message = format!("the restored batches have {bytes} bytes: send at most {BATCH_BYTES_MAX} per request");
        return Err(over(ErrorCode::TooLarge, "batch_bytes_max", BATCH_BYTES_MAX as u64, message));
    }
    Ok(bytes)
}

/// Appends the batches of an applied command to a replica's segments.
pub(crate) fn store(segments: &Segments, restored: &RestoreOutcome) -> io::Result<()> {
    for stored in &restored.stored {
        let batch = (stored.header.clone(), stored.body.clone());
        segments.append_sparse(stored.partition, stored.base_offset, batch, stored.begins_segment)?;
    }
    for stored in &restored.delayed {
        segments.append(stored.partition, stored.base_offset, stored.header.clone(), stored.body.clone())?;
    }
    Ok(())
}
