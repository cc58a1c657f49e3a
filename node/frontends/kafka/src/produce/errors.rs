//! The errors of a Produce request, chosen so that clients neither lose nor duplicate records.
//!
//! DUPLICATE_SEQUENCE_NUMBER is never returned, because clients treat it as success.

use weft_cluster_events::shard::{EVICTED_PRODUCER_LIMIT, NEW_PRODUCER_LIMIT};
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::produce::{BatchIndexAndErrorMessage, PartitionProduceResponse};
use weft_kafka_wire::records::RecordsError;
use weft_proto::v1::{Error, ErrorCode as WeftCode};

use super::history::BatchPosition;
use crate::errors::kafka_code;

/// All clients retry a batch after this code, and regard it as not stored.
const RETRY_LATER: ErrorCode = ErrorCode::NOT_ENOUGH_REPLICAS;
/// Longer messages are cut, because they can quote a client's input.
const MESSAGE_CHARS_MAX: usize = 1_000;

/// The reason that a batch was not acknowledged.
#[derive(Clone, Debug)]
pub(super) struct ProduceError {
    code: ErrorCode,
    message: Option<String>,
    /// The record that caused the rejection of its batch.
    record_index: Option<u32>,
}

impl ProduceError {
    pub(super) fn new(code: ErrorCode, message: impl AsRef<str>) -> ProduceError {
        let message = message.as_ref().chars().take(MESSAGE_CHARS_MAX).collect();
        ProduceError { code, message: Some(message), record_index: None }
    }

    /// Converts the outcome of a batch that reached its shard. `position` is absent unless the producer is idempotent.
    pub(super) fn from_outcome(error: Error, position: Option<BatchPosition>) -> ProduceError {
        match (error.code(), position) {
            // The client learns the cause from the earlier batch. If the error is real, it recurs when this batch is resent.
            (WeftCode::SequenceGap | WeftCode::ProducerFenced, Some(BatchPosition::Successor)) => {
                ProduceError::new(RETRY_LATER, "the batch follows one that the partition does not have; send it again")
            }
            // The topic was recreated, or the producer's first batch is late. A resend is accepted and cannot be a duplicate.
            // UNKNOWN_PRODUCER_ID would be fatal to librdkafka if it has retried the batch before.
            (WeftCode::SequenceGap, _) if error.limit == NEW_PRODUCER_LIMIT => {
                ProduceError::new(RETRY_LATER, error.message)
            }
            // The shard has evicted the producer's state. On UNKNOWN_PRODUCER_ID, librdkafka starts a new epoch. The
            // Java client resends the batch once it is its oldest, because the response's `log_start_offset` is -1.
            (WeftCode::SequenceGap, _) if error.limit == EVICTED_PRODUCER_LIMIT => {
                ProduceError::new(ErrorCode::UNKNOWN_PRODUCER_ID, error.message)
            }
            // The sequence numbers are used, but the shard cannot confirm that it was by this batch.
            (WeftCode::FailedPrecondition, Some(_)) => {
                ProduceError::new(ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER, error.message)
            }
            _ => error.into(),
        }
    }

    pub(super) fn without_message(self) -> ProduceError {
        ProduceError { message: None, ..self }
    }

    pub(super) fn into_response(self, partition: i32) -> PartitionProduceResponse {
        let record_error = |index| BatchIndexAndErrorMessage {
            batch_index: index as i32,
            batch_index_error_message: self.message.clone(),
        };
        PartitionProduceResponse {
            index: partition,
            error_code: self.code,
            record_errors: self.record_index.into_iter().map(record_error).collect(),
            error_message: self.message,
            ..PartitionProduceResponse::default()
        }
    }
}

impl From<Error> for ProduceError {
    fn from(error: Error) -> ProduceError {
        let code = match error.code() {
            WeftCode::InvalidArgument | WeftCode::FailedPrecondition => ErrorCode::INVALID_RECORD,
            // Java splits the batch and retries after MESSAGE_TOO_LARGE, which cannot help with a key or with headers.
            WeftCode::TooLarge if error.event_index.is_some() && error.limit != "event_bytes_max" => {
                ErrorCode::INVALID_RECORD
            }
            WeftCode::Overloaded => RETRY_LATER,
            // The batch may be stored, and a permanent error would make the client renumber those behind it.
            WeftCode::Internal | WeftCode::Unspecified => ErrorCode::REQUEST_TIMED_OUT,
            _ => kafka_code(&error),
        };
        ProduceError { record_index: error.event_index, ..ProduceError::new(code, error.message) }
    }
}

impl From<RecordsError> for ProduceError {
    fn from(error: RecordsError) -> ProduceError {
        let code = match error {
            RecordsError::Magic(_) => ErrorCode::UNSUPPORTED_FOR_MESSAGE_FORMAT,
            // Clients retry this code, which helps only if the bytes were damaged in transit.
            RecordsError::Truncated | RecordsError::Crc { .. } => ErrorCode::CORRUPT_MESSAGE,
            RecordsError::UnknownCodec(_) => ErrorCode::UNSUPPORTED_COMPRESSION_TYPE,
            RecordsError::TooLarge(_) => ErrorCode::MESSAGE_TOO_LARGE,
            RecordsError::Compression(_) | RecordsError::Count | RecordsError::Record(_) => ErrorCode::INVALID_RECORD,
        };
        ProduceError::new(code, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use weft_api::{error, over};

    use super::BatchPosition::{Resend, Successor, Unrelated};
    use super::*;

    #[test]
    fn only_a_batch_without_a_failed_predecessor_gets_a_sequence_error() {
        let gap = error(WeftCode::SequenceGap, "gap");
        let unknown = over(WeftCode::SequenceGap, EVICTED_PRODUCER_LIMIT, 1, "evicted");
        let new = over(WeftCode::SequenceGap, NEW_PRODUCER_LIMIT, 0, "new");
        let fenced = error(WeftCode::ProducerFenced, "fenced");
        let forgotten = error(WeftCode::FailedPrecondition, "forgotten");
        for (outcome, position, expected) in [
            (&gap, Successor, RETRY_LATER),
            (&gap, Resend, ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER),
            (&gap, Unrelated, ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER),
            (&unknown, Successor, RETRY_LATER),
            (&unknown, Unrelated, ErrorCode::UNKNOWN_PRODUCER_ID),
            (&new, Unrelated, RETRY_LATER),
            (&fenced, Successor, RETRY_LATER),
            (&fenced, Resend, ErrorCode::INVALID_PRODUCER_EPOCH),
            (&forgotten, Resend, ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER),
            (&error(WeftCode::OutcomeUnknown, "lost"), Successor, ErrorCode::REQUEST_TIMED_OUT),
            (&error(WeftCode::Overloaded, "quota"), Unrelated, RETRY_LATER),
        ] {
            let response = ProduceError::from_outcome(outcome.clone(), Some(position)).into_response(0);
            assert_eq!(response.error_code, expected, "{outcome:?} at {position:?}");
            assert_eq!((response.base_offset, response.log_start_offset), (-1, -1));
        }
    }
}
