//! Errors of the publish and delivery paths. Each has one constructor, so that its code, retry advice and message agree.

use weft_batch::{BATCH_BYTES_MAX, BATCH_EVENTS_MAX, BatchError, REPLACE};
pub use weft_cluster_base::errors::outcome_unknown;
use weft_cluster_base::errors::{error, not_owner, over};
use weft_cluster_base::ids::{NodeId, PartitionId, ShardId};
use weft_cluster_registry::registry::{SWITCHED_MESSAGE, mirrored_topic};
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{Ack, Error, ErrorCode, Event, MirrorPhase, Retry, WriteMode};

/// Returns the error for a shard that this node does not own, with the owner if it is known. Nothing was proposed.
pub fn elsewhere(owner: Option<NodeId>) -> Error {
    let message = match owner {
        Some(_) => "this node does not own the shard; another does",
        None => "this node does not own the shard, and no owner is known",
    };
    not_owner(owner, message)
}

/// Returns `NO_OWNER`: the partition's shard currently has no known owner. Nothing was sent.
pub fn no_owner(partition: PartitionId) -> Error {
    let message = format!("no owner of partition {} is known at the moment", partition.index);
    error(ErrorCode::NoOwner, message)
}

/// Returns `NOT_READY`: the owner is alive, but this node has no connection to it.
pub fn out_of_reach(owner: &str) -> Error {
    let message = format!("this node cannot reach the shard owner {owner}, although other nodes can; use another node");
    error(ErrorCode::NotReady, message)
}

/// Returns `OVERLOADED`: a limit was reached. `limit` is its configuration key, if it has one. Nothing was proposed.
pub fn overloaded(limit: &str, max: u64) -> Error {
    over(ErrorCode::Overloaded, limit, max, format!("the limit {limit} of {max} is reached"))
}

/// Returns `DISK_FULL`: the owner, or a majority of the shard's replicas, has less than `storage.free_bytes_min` free.
pub fn disk_full(view: &ClusterView, shard: ShardId) -> Error {
    let full = view.replicas_of(shard).filter(|node| !view.has_disk_space(*node));
    let mut nodes: Vec<String> = full.map(|node| view.name_of(node)).collect();
    if nodes.is_empty() {
        // The owner detects its own full disk before the cluster view shows it.
        nodes.push(view.name_of(view.me));
    }
    let nodes = nodes.join(", ");
    let message = format!(
        "publishes are rejected until there is free space on the disk of {nodes} (storage.free_bytes_min, or inodes)"
    );
    error(ErrorCode::DiskFull, message)
}

/// Rejects a publish before it is proposed, if a mirror or a switch makes its topic read-only. `FAILED_PRECONDITION` cannot be
/// used, because producers take it for the receipt of a duplicate.
///
/// # Errors
/// `PERMISSION_DENIED` on a standby, and `NOT_READY` during a switch.
pub fn check_writable(
    view: &ClusterView,
    topic: &TopicRecord,
    batch: &weft_batch::Header,
    ack: Ack,
) -> Result<(), Error> {
    let is_from_shard = || batch.producer.is_some_and(crate::shard::is_shard);
    if !is_from_shard() {
        view.registry.check_not_redirected()?;
    }
    if let Some(mirror) = view.registry.mirror_of(topic) {
        let is_final = mirror.phase() == MirrorPhase::Following && !is_from_shard();
        return Err(mirrored_topic(if is_final { ErrorCode::PermissionDenied } else { ErrorCode::NotReady }, topic));
    }
    if topic.is_restoring {
        let message = format!("topic {} is read-only until `weft backup restore` has finished", topic.name);
        return Err(error(ErrorCode::NotReady, message));
    }
    // Until the cluster is sealed, the shard decides, so that a resent batch gets its receipt.
    let rejected_from = if ack == Ack::Accepted { WriteMode::ReadOnly } else { WriteMode::Sealed };
    if view.registry.write_mode().mode >= rejected_from as i32 && !is_from_shard() {
        return Err(error(ErrorCode::NotReady, SWITCHED_MESSAGE));
    }
    Ok(())
}

/// Returns `FAILED_PRECONDITION` for an administrative change to the events of a read-only partition.
pub fn read_only(partition: PartitionId) -> Error {
    let message = format!("partition {} is read-only because of a mirror; see `weft cluster status`", partition.index);
    error(ErrorCode::FailedPrecondition, message)
}

/// Returns `INVALID_ARGUMENT` with the given message.
pub fn invalid(message: impl Into<String>) -> Error {
    error(ErrorCode::InvalidArgument, message)
}

/// Returns `INVALID_ARGUMENT` for an event without a key on a compacted topic.
pub fn keyless(topic: &str) -> Error {
    invalid(format!("topic {topic} is compacted, so each of its events needs a key"))
}

/// Converts a batch error for the publisher: `TOO_LARGE` for a size or event count limit, otherwise `INVALID_ARGUMENT`.
pub fn bad_batch(error: BatchError) -> Error {
    let (limit, max) = match error {
        BatchError::TooLarge { .. } => ("batch_bytes_max", BATCH_BYTES_MAX as u64),
        BatchError::EventTooLarge { max, .. } => ("event_bytes_max", max as u64),
        BatchError::TooManyEvents { .. } => ("batch_events_max", BATCH_EVENTS_MAX as u64),
        _ => return invalid(error.to_string()),
    };
    over(ErrorCode::TooLarge, limit, max, error.to_string())
}

/// Returns the error for a `deliver_at_ms` that is too far ahead.
pub fn delay_too_long(due_ms: i64) -> Error {
    let days = crate::shard::DELAY_MS_MAX / (24 * 3_600_000);
    invalid(format!("deliver_at_ms is {due_ms}: use milliseconds since 1970, at most {days} days ahead"))
}

/// Returns the error for a delayed event that is published with HANDLED.
pub fn delay_with_handled() -> Error {
    invalid("a publish with HANDLED cannot have deliver_at_ms in the future: publish it with COMMITTED")
}

/// Checks that a delayed event can replace another, if it asks to.
///
/// # Errors
/// `INVALID_ARGUMENT`.
pub fn check_replacement(topic: &TopicRecord, event: &Event) -> Result<(), Error> {
    if !event.headers.contains_key(REPLACE) {
        return Ok(());
    }
    if event.id.is_empty() {
        return Err(invalid(format!(
            "the event has the header {REPLACE}, but no ID; give it the ID of the event to replace"
        )));
    }
    if topic.dedup_window_ms == 0 {
        let topic = &topic.name;
        return Err(invalid(format!(
            "topic {topic} does not track event IDs, so its delayed events cannot be replaced; cancel the ID and publish \
             again, or run `weft topic configure {topic} --dedup-window 1m` for the events published from then on"
        )));
    }
    Ok(())
}

/// Returns `CORRUPT`: data on this node's disk failed an integrity check or could not be read.
pub fn corrupt(message: impl Into<String>) -> Error {
    error(ErrorCode::Corrupt, message)
}

/// No replica has an intact copy of the requested events, so a retry cannot help.
pub fn lost(message: String) -> Error {
    Error { retry: Retry::Never.into(), ..error(ErrorCode::Corrupt, message) }
}

/// Whether an error is from [`lost`].
pub fn is_lost(error: &Error) -> bool {
    error.code() == ErrorCode::Corrupt && error.retry() == Retry::Never
}
