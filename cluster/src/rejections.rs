//! The refusals of the publish and deliver paths: one constructor each, so that code, retry and sentence agree.

pub use crate::errors::outcome_unknown;
use crate::errors::{error, not_owner, over};
use crate::ids::{NodeId, PartitionId, ShardId};
use crate::view::ClusterView;
use weft_batch::{BATCH_BYTES_MAX, BATCH_EVENTS_MAX, BatchError};
use weft_proto::v1::{Error, ErrorCode};

/// This node does not act for the shard; nothing was proposed.
pub fn elsewhere(owner: Option<NodeId>) -> Error {
    let message = match owner {
        Some(_) => "this node does not own the shard; another does",
        None => "this node does not own the shard, and no owner is known",
    };
    not_owner(owner, message)
}

/// No owner is known at the moment; nothing was sent.
pub fn no_owner(partition: PartitionId) -> Error {
    let message = format!("no owner of partition {} is known at the moment", partition.index);
    error(ErrorCode::NoOwner, message)
}

/// The owner lives, and this node has no link to it.
pub fn out_of_reach(owner: &str) -> Error {
    let message = format!("this node cannot reach {owner}, the owner, which others see: ask another node");
    error(ErrorCode::NotReady, message)
}

/// A limit is reached, named as in the configuration if it is there; nothing was proposed.
pub fn overloaded(limit: &str, max: u64) -> Error {
    over(ErrorCode::Overloaded, limit, max, format!("the limit {limit} of {max} is reached"))
}

/// The disk of the owner, or those of a majority of the shard's replicas are under their watermark.
pub fn disk_full(view: &ClusterView, shard: ShardId) -> Error {
    let full = view.replicas_of(shard).filter(|node| !view.has_room(*node));
    let mut nodes: Vec<String> = full.map(|node| view.name_of(node)).collect();
    if nodes.is_empty() {
        // The owner knows it of its own disk before the others do.
        nodes.push(view.name_of(view.me));
    }
    let nodes = nodes.join(", ");
    let message = format!("publishes are refused until there is room on the disk of {nodes} (storage.free_bytes_min)");
    error(ErrorCode::DiskFull, message)
}

/// The request broke a rule.
pub fn invalid(message: impl Into<String>) -> Error {
    error(ErrorCode::InvalidArgument, message)
}

/// A compacted topic knows its events by their keys.
pub fn keyless(topic: &str) -> Error {
    invalid(format!("topic {topic} is compacted, so each of its events needs a key"))
}

/// What is wrong with a batch, for its sender.
pub fn bad_batch(error: BatchError) -> Error {
    let (limit, max) = match error {
        BatchError::TooLarge { .. } => ("batch_bytes_max", BATCH_BYTES_MAX as u64),
        BatchError::EventTooLarge { max, .. } => ("event_bytes_max", max as u64),
        BatchError::TooManyEvents { .. } => ("batch_events_max", BATCH_EVENTS_MAX as u64),
        _ => return invalid(error.to_string()),
    };
    over(ErrorCode::TooLarge, limit, max, error.to_string())
}

/// Data on this node's disk failed its check, or could not be read.
pub fn corrupt(message: impl Into<String>) -> Error {
    error(ErrorCode::Corrupt, message)
}
