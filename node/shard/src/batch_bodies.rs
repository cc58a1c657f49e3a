//! Finds the batches in a log entry, so that the storage can write large ones only once.

use bytes::Bytes;
use prost::Message;
use weft_batch::{HEADER_BYTES, Header};
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_proto::internal::v1::entry_payload::Payload;
use weft_proto::internal::v1::{Append, EntryPayload, ShardEntry};

use super::replica::ShardReplica;

/// A partition with a smaller size limit has small segments. Body files would hold a few batches of the following segments too,
/// and make it exceed its limit on disk by a large fraction.
const SIZE_LIMIT_MIN: u64 = 1 << 30;

/// Implements `Checkpointed::batch_bodies`.
pub(super) fn of(replica: &ShardReplica, entry: &Bytes) -> Vec<(PartitionId, Bytes)> {
    let mut bodies = decode(entry);
    let state = replica.state();
    bodies.retain(|(id, _)| {
        let limit = state.shard.partition(*id).map(|partition| partition.retention().partition_bytes());
        limit.is_some_and(|limit| limit == 0 || limit >= SIZE_LIMIT_MIN)
    });
    bodies
}

/// Decoding shares the entry's memory, so the bodies are slices of it.
fn decode(entry: &Bytes) -> Vec<(PartitionId, Bytes)> {
    let Ok(EntryPayload { payload: Some(Payload::Command(command)) }) = EntryPayload::decode(entry.clone()) else {
        return Vec::new();
    };
    match ShardEntry::decode(command) {
        // Timers and restores store batches that are not among the appends.
        Ok(entry) if entry.timed.is_none() && entry.restores.is_empty() => {
            entry.appends.iter().filter_map(body).collect()
        }
        _ => Vec::new(),
    }
}

/// Returns the batch's partition and body, unless the batch is delayed and so goes to a delay log.
fn body(append: &Append) -> Option<(PartitionId, Bytes)> {
    let header = Header::read(&append.packed).ok()?;
    let partition = PartitionId { topic: TopicId(append.topic), index: append.partition };
    (header.log_time_ms == 0).then(|| (partition, append.packed.slice(HEADER_BYTES..)))
}
