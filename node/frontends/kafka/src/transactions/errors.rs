//! Translates the failures of transaction requests to Kafka's error codes.

use weft_kafka_wire::ErrorCode;
use weft_proto::internal::v1::{TransactionError, TransactionResult};
use weft_proto::v1::{Error, ErrorCode as WeftCode};

/// Returns the code for a request that failed before its coordinator decided.
pub(super) fn failure_code(error: &Error) -> ErrorCode {
    match error.code() {
        // This is the only code that makes all clients fail at once. librdkafka retries UNSUPPORTED_VERSION.
        WeftCode::Unauthenticated | WeftCode::PermissionDenied => ErrorCode::TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
        WeftCode::InvalidArgument => ErrorCode::INVALID_REQUEST,
        WeftCode::NotFound => ErrorCode::TRANSACTIONAL_ID_NOT_FOUND,
        // Clients look the coordinator up again and retry.
        _ => ErrorCode::NOT_COORDINATOR,
    }
}

/// Returns the result of an operation that succeeded, or else its code. Older versions of each API do not know `PRODUCER_FENCED`.
pub(crate) fn check_outcome(
    outcome: Result<TransactionResult, Error>,
    knows_fenced: bool,
) -> Result<TransactionResult, ErrorCode> {
    let result = outcome.map_err(|error| failure_code(&error))?;
    Err(match result.error() {
        TransactionError::None => return Ok(result),
        TransactionError::Fenced if knows_fenced => ErrorCode::PRODUCER_FENCED,
        TransactionError::Fenced => ErrorCode::INVALID_PRODUCER_EPOCH,
        TransactionError::UnknownProducer => ErrorCode::INVALID_PRODUCER_ID_MAPPING,
        TransactionError::InvalidState => ErrorCode::INVALID_TXN_STATE,
        TransactionError::OtherPrincipal => ErrorCode::TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
        TransactionError::TooLarge => ErrorCode::POLICY_VIOLATION,
        // Clients retry this code at the same coordinator.
        TransactionError::Incomplete
        | TransactionError::Full
        | TransactionError::Stale
        | TransactionError::NotReady => ErrorCode::COORDINATOR_LOAD_IN_PROGRESS,
    })
}
