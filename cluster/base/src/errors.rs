//! Constructors for the errors that nodes return. The table of error codes supplies each error's retry advice.

use std::time::Duration;

pub use weft_batch::codes::{TABLE, code_of, lost_metadata, lost_of, reason, retry_name, retry_of, row_of};
use weft_proto::v1::{Error, ErrorCode};

use crate::ids::{NodeId, PartitionId};

/// Why a replicated command changed nothing.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// As in docs/reference/errors.md.
    pub code: ErrorCode,
    /// A human-readable sentence.
    pub message: String,
    /// With `TOO_LARGE` and `OVERLOADED`: the limit and its value.
    pub limit: Option<(&'static str, u64)>,
}

impl Refusal {
    /// A refusal that involves no limit.
    pub fn new(code: ErrorCode, message: String) -> Refusal {
        Refusal { code, message, limit: None }
    }

    /// A refusal for an exceeded limit.
    pub fn over(code: ErrorCode, limit: &'static str, max: u64, message: String) -> Refusal {
        Refusal { code, message, limit: Some((limit, max)) }
    }

    /// A refusal for a partition that the shard does not have.
    pub fn unknown_partition(id: PartitionId) -> Refusal {
        Refusal::new(ErrorCode::UnknownPartition, format!("partition {id} is not in this shard (yet)"))
    }
}

/// An error with the retry that the table gives its code.
pub fn error(code: ErrorCode, message: impl Into<String>) -> Error {
    Error { code: code.into(), message: message.into(), retry: row_of(code).retry.into(), ..Error::default() }
}

/// An error for an exceeded limit: TOO_LARGE, OVERLOADED, or OUTCOME_UNKNOWN for an oversized response. `limit` is the
/// configuration key or the limit's name in lower case, and `max` is its value.
pub fn over(code: ErrorCode, limit: impl Into<String>, max: u64, message: impl Into<String>) -> Error {
    Error { limit: limit.into(), limit_max: max, ..error(code, message) }
}

/// Sets the time after which a client should retry, rounded up to whole milliseconds.
pub fn with_retry_after(error: Error, wait: Duration) -> Error {
    let retry_after_ms = u32::try_from(wait.as_micros().div_ceil(1_000)).unwrap_or(u32::MAX);
    Error { retry_after_ms, ..error }
}

/// NOT_OWNER, with the owner if it is known.
pub fn not_owner(owner: Option<NodeId>, message: impl Into<String>) -> Error {
    Error { owner: owner.map_or(0, |node| node.0), ..error(ErrorCode::NotOwner, message) }
}

/// OUTCOME_UNKNOWN of a batch: it was sent or proposed, and whether it took effect is not known.
pub fn outcome_unknown(cause: &str) -> Error {
    error(ErrorCode::OutcomeUnknown, format!("the batch may or may not be stored: {cause}"))
}

/// The `TApplicationException` type of an error code. Few clients inspect it, so the message also starts with the
/// code's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
#[repr(i32)]
pub enum Thrift {
    UnknownMethod = 1,
    InternalError = 6,
    ProtocolError = 7,
}

/// Maps an error code to its Thrift exception type.
pub fn thrift_of(code: ErrorCode) -> Thrift {
    match code {
        ErrorCode::UnknownService => Thrift::UnknownMethod,
        ErrorCode::InvalidArgument
        | ErrorCode::TooLarge
        | ErrorCode::SchemaMismatch
        | ErrorCode::IdempotencyKeyReused => Thrift::ProtocolError,
        _ => Thrift::InternalError,
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::v1::Retry;

    use super::*;

    #[test]
    fn an_error_carries_the_tables_retry_the_owner_and_the_limit() {
        assert_eq!(error(ErrorCode::Overloaded, "permits").retry(), Retry::Same);
        assert_eq!(error(ErrorCode::OutcomeUnknown, "lost").retry(), Retry::IfIdempotent);
        assert_eq!(not_owner(Some(NodeId(7)), "moved").owner, 7);
        assert_eq!(not_owner(None, "moved").owner, 0);
        let over = over(ErrorCode::Overloaded, "events.publish_bytes_max", 7, "full");
        assert_eq!((over.retry(), over.limit.as_str(), over.limit_max), (Retry::Same, "events.publish_bytes_max", 7));
    }
}
