//! Translates the failures of group requests to Kafka's error codes.

use weft_kafka_wire::ErrorCode;
use weft_proto::internal::v1::KafkaGroupError;
use weft_proto::v1::{Error, ErrorCode as WeftCode};

/// Returns the code for a request that failed as a whole.
pub(crate) fn group_code(error: Error) -> ErrorCode {
    match error.code() {
        WeftCode::Unauthenticated | WeftCode::PermissionDenied => ErrorCode::GROUP_AUTHORIZATION_FAILED,
        WeftCode::UnknownGroup => ErrorCode::GROUP_ID_NOT_FOUND,
        // Clients look the coordinator up again and retry. Some treat COORDINATOR_LOAD_IN_PROGRESS as fatal in Heartbeat.
        _ => ErrorCode::NOT_COORDINATOR,
    }
}

/// Returns the code for an OffsetFetch request that failed as a whole.
pub(super) fn offset_fetch_code(error: Error) -> ErrorCode {
    match group_code(error) {
        // After any other coordinator error, librdkafka does not retry, and never starts to consume the partitions.
        ErrorCode::NOT_COORDINATOR => ErrorCode::COORDINATOR_LOAD_IN_PROGRESS,
        code => code,
    }
}

/// Returns the code for a topic or partition that was rejected while the rest of the request proceeds.
pub(crate) fn partition_code(error: &Error) -> ErrorCode {
    match error.code() {
        WeftCode::TooLarge => ErrorCode::OFFSET_METADATA_TOO_LARGE,
        _ => crate::errors::kafka_code(error),
    }
}

/// Returns the code for a coordinator's decision.
pub(crate) fn coordinator_code(error: KafkaGroupError) -> ErrorCode {
    match error {
        KafkaGroupError::None => ErrorCode::NONE,
        KafkaGroupError::UnknownMemberId => ErrorCode::UNKNOWN_MEMBER_ID,
        KafkaGroupError::IllegalGeneration => ErrorCode::ILLEGAL_GENERATION,
        KafkaGroupError::RebalanceInProgress => ErrorCode::REBALANCE_IN_PROGRESS,
        KafkaGroupError::FencedInstanceId => ErrorCode::FENCED_INSTANCE_ID,
        KafkaGroupError::MemberIdRequired => ErrorCode::MEMBER_ID_REQUIRED,
        KafkaGroupError::InconsistentGroupProtocol => ErrorCode::INCONSISTENT_GROUP_PROTOCOL,
        KafkaGroupError::InvalidSessionTimeout => ErrorCode::INVALID_SESSION_TIMEOUT,
        KafkaGroupError::GroupMaxSizeReached => ErrorCode::GROUP_MAX_SIZE_REACHED,
        KafkaGroupError::NonEmptyGroup => ErrorCode::NON_EMPTY_GROUP,
        KafkaGroupError::GroupIdNotFound => ErrorCode::GROUP_ID_NOT_FOUND,
        KafkaGroupError::InvalidCommitOffsetSize => ErrorCode::INVALID_COMMIT_OFFSET_SIZE,
        KafkaGroupError::FencedMemberEpoch => ErrorCode::FENCED_MEMBER_EPOCH,
        KafkaGroupError::UnreleasedInstanceId => ErrorCode::UNRELEASED_INSTANCE_ID,
        KafkaGroupError::StaleMemberEpoch => ErrorCode::STALE_MEMBER_EPOCH,
        KafkaGroupError::Overtaken => ErrorCode::NOT_COORDINATOR,
    }
}
