//! Translates Weft's errors to Kafka's error codes.

use weft_kafka_wire::ErrorCode;
use weft_proto::v1::{Error, ErrorCode as WeftCode};

/// Returns the code for an error of an operation on a topic or partition.
///
/// Transient errors become codes that all clients retry. A code never implies that a write failed if it may have succeeded.
pub fn kafka_code(error: &Error) -> ErrorCode {
    match error.code() {
        WeftCode::UnknownTopic | WeftCode::UnknownPartition | WeftCode::NotFound => {
            ErrorCode::UNKNOWN_TOPIC_OR_PARTITION
        }
        WeftCode::UnknownGroup => ErrorCode::GROUP_ID_NOT_FOUND,
        WeftCode::TopicExists => ErrorCode::TOPIC_ALREADY_EXISTS,
        WeftCode::InvalidArgument => ErrorCode::INVALID_REQUEST,
        WeftCode::FailedPrecondition | WeftCode::ConditionFailed => ErrorCode::POLICY_VIOLATION,
        WeftCode::TooLarge => ErrorCode::MESSAGE_TOO_LARGE,
        WeftCode::SchemaMismatch => ErrorCode::INVALID_RECORD,
        WeftCode::SequenceGap => ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER,
        WeftCode::ProducerFenced => ErrorCode::INVALID_PRODUCER_EPOCH,
        WeftCode::OffsetTrimmed => ErrorCode::OFFSET_OUT_OF_RANGE,
        // Produce, Fetch and ListOffsets all retry this code after they refresh their metadata.
        WeftCode::NotOwner
        | WeftCode::NoOwner
        | WeftCode::NotReady
        | WeftCode::StaleEpoch
        | WeftCode::Unreachable
        | WeftCode::Overloaded => ErrorCode::NOT_LEADER_OR_FOLLOWER,
        WeftCode::OutcomeUnknown | WeftCode::Deadline => ErrorCode::REQUEST_TIMED_OUT,
        WeftCode::DiskFull | WeftCode::Corrupt => ErrorCode::KAFKA_STORAGE_ERROR,
        WeftCode::Unauthenticated | WeftCode::PermissionDenied => ErrorCode::TOPIC_AUTHORIZATION_FAILED,
        WeftCode::FeatureLevel => ErrorCode::UNSUPPORTED_VERSION,
        WeftCode::Unspecified
        | WeftCode::Internal
        | WeftCode::UnknownService
        | WeftCode::NoInstance
        | WeftCode::Loop
        | WeftCode::CallInProgress
        | WeftCode::IdempotencyKeyReused
        | WeftCode::NodeRefused
        | WeftCode::NoResponder => ErrorCode::UNKNOWN_SERVER_ERROR,
    }
}
