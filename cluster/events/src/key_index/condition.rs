//! Validation and evaluation of the conditions of conditional publishes.

use weft_cluster_base::errors::error;
use weft_cluster_base::ids::Offset;
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::condition::Expected;
use weft_proto::v1::{Ack, Condition, Error, ErrorCode, Event};

use crate::rejections::{invalid, keyless};

/// The message of `CONDITION_FAILED`.
pub const CONDITION_FAILED_MESSAGE: &str =
    "the key's latest event does not match the condition, so nothing was stored; get the key and try again";

/// Checks that a topic supports key lookups and conditional publishes.
///
/// # Errors
///
/// `FAILED_PRECONDITION` if the topic is not compacted.
pub fn check_keyed_topic(topic: &TopicRecord) -> Result<(), Error> {
    if topic.retention.is_some_and(|retention| retention.compacted()) {
        return Ok(());
    }
    let message = format!(
        "topic {} is not compacted; key lookups and conditional publishes require a topic with log compaction",
        topic.name
    );
    Err(error(ErrorCode::FailedPrecondition, message))
}

/// Validates a conditional publish.
///
/// # Errors
///
/// `INVALID_ARGUMENT`, and the errors of [`check_keyed_topic`].
pub fn check_conditional(topic: &TopicRecord, condition: &Condition, events: &[Event], ack: Ack) -> Result<(), Error> {
    check_keyed_topic(topic)?;
    if matches!(condition.expected, None | Some(Expected::Absent(false))) {
        return Err(invalid("the condition is empty; set `offset`, or set `absent` to true"));
    }
    let [event] = events else {
        return Err(invalid(format!("a publish with a condition has {} events; send exactly one", events.len())));
    };
    if event.key.is_empty() {
        return Err(keyless(&topic.name));
    }
    if event.deliver_at_ms != 0 {
        return Err(invalid("a publish with a condition cannot be delayed; remove `deliver_at_ms`"));
    }
    if ack == Ack::Accepted {
        return Err(invalid("a publish with a condition cannot have `ack` ACCEPTED; use COMMITTED or HANDLED"));
    }
    Ok(())
}

/// Evaluates a condition. `latest` is the offset of the key's value, if it has one.
pub fn holds(condition: &Condition, latest: Option<Offset>) -> bool {
    match condition.expected {
        Some(Expected::Offset(offset)) => latest == Some(Offset(offset)),
        Some(Expected::Absent(true)) => latest.is_none(),
        Some(Expected::Absent(false)) | None => false,
    }
}
