//! The errors of a Produce request, chosen so that clients neither lose nor duplicate records.
//!
//! DUPLICATE_SEQUENCE_NUMBER is never returned, because clients treat it as success.

use weft_cluster_events::shard::{EVICTED_PRODUCER_LIMIT, NEW_PRODUCER_LIMIT};
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::produce::{BatchIndexAndErrorMessage, PartitionProduceResponse};
use weft_kafka_wire::records::RecordsError;
use weft_net::budget::MemoryGrant;
use weft_proto::v1::{Error, ErrorCode as WeftCode};

use super::history::BatchPosition;
use crate::errors::kafka_code;

/// All clients retry a batch after this code, and regard it as not stored.
pub(super) const RETRY_LATER: ErrorCode = ErrorCode::NOT_ENOUGH_REPLICAS;
/// Longer messages are cut, because they can quote a client's input.
const MESSAGE_CHARS_MAX: usize = 1_000;
/// Further invalid records of a batch are reported without a message. Clients show that of the batch instead.
const RECORD_MESSAGES_MAX: usize = 256;
/// Maximum memory for the invalid records of one request. It suffices for a full batch in which all are invalid.
const RECORD_ERRORS_BYTES_MAX: u64 = 4 << 20;

/// The reason that a batch was not acknowledged.
#[derive(Clone, Debug)]
pub(super) struct ProduceError {
    code: ErrorCode,
    message: Option<String>,
    /// The records that caused the rejection of their batch.
    records: Vec<BatchIndexAndErrorMessage>,
}

impl ProduceError {
    pub(super) fn new(code: ErrorCode, message: impl AsRef<str>) -> ProduceError {
        ProduceError { code, message: Some(shortened(message.as_ref())), records: Vec::new() }
    }

    /// Combines the errors of a batch's invalid records, if there are any. The first error of each record counts.
    pub(super) fn of_records(mut errors: Vec<Error>) -> Option<ProduceError> {
        errors.sort_by_key(|error| error.event_index);
        errors.dedup_by_key(|error| error.event_index);
        // As in Kafka, the size decides the code, so that Java splits the batch.
        let cause = errors.iter().find(|error| code_of(error) == ErrorCode::MESSAGE_TOO_LARGE).or(errors.first())?;
        let record = |(position, error): (usize, &Error)| {
            Some(BatchIndexAndErrorMessage {
                batch_index: error.event_index?.cast_signed(),
                batch_index_error_message: (position < RECORD_MESSAGES_MAX).then(|| shortened(&error.message)),
            })
        };
        let records = errors.iter().enumerate().filter_map(record).collect();
        Some(ProduceError { records, ..ProduceError::new(code_of(cause), &cause.message) })
    }

    /// Charges the list of invalid records to `memory`. If that fails, only the first record is reported.
    pub(super) fn within(mut self, memory: &mut MemoryGrant) -> ProduceError {
        let size = |record: &BatchIndexAndErrorMessage| {
            size_of_val(record) + record.batch_index_error_message.as_ref().map_or(0, String::len)
        };
        let bytes = self.records.iter().skip(1).map(size).sum::<usize>() as u64;
        if bytes > 0 && (memory.bytes() + bytes > RECORD_ERRORS_BYTES_MAX || !memory.grow(bytes)) {
            self.records.truncate(1);
            self.records.shrink_to_fit();
        }
        self
    }

    /// Converts the outcome of a batch that reached its shard. `position` is absent unless the producer is idempotent.
    pub(super) fn from_outcome(error: Error, position: Option<BatchPosition>) -> ProduceError {
        match (error.code(), position) {
            // The client learns the cause from the earlier batch. If the error is real, it recurs when this batch is resent.
            (WeftCode::SequenceGap | WeftCode::ProducerFenced, Some(BatchPosition::Successor)) => {
                ProduceError::new(RETRY_LATER, "the batch follows one that the partition does not have; send it again")
            }
            // The topic was recreated, the producer's first batch is late, or the shard has forgotten the producer. A resend is
            // accepted. After UNKNOWN_PRODUCER_ID, kafka-python would drop the batch, and librdkafka may stop.
            (WeftCode::SequenceGap, _)
                if [NEW_PRODUCER_LIMIT, EVICTED_PRODUCER_LIMIT].contains(&error.limit.as_str()) =>
            {
                ProduceError::new(RETRY_LATER, error.message)
            }
            // The sequence numbers are used, but the shard cannot confirm that it was by this batch.
            (WeftCode::FailedPrecondition, Some(_)) => {
                ProduceError::new(ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER, error.message)
            }
            _ => error.into(),
        }
    }

    /// Whether the same request could succeed a moment later.
    pub(super) fn is_transient(&self) -> bool {
        !matches!(self.code, ErrorCode::TOPIC_AUTHORIZATION_FAILED | ErrorCode::INVALID_TOPIC_EXCEPTION)
    }

    pub(super) fn without_message(mut self) -> ProduceError {
        self.records.iter_mut().for_each(|record| record.batch_index_error_message = None);
        ProduceError { message: None, ..self }
    }

    pub(super) fn into_response(self, partition: i32) -> PartitionProduceResponse {
        PartitionProduceResponse {
            index: partition,
            error_code: self.code,
            record_errors: self.records,
            error_message: self.message,
            ..PartitionProduceResponse::default()
        }
    }
}

fn shortened(message: &str) -> String {
    message.chars().take(MESSAGE_CHARS_MAX).collect()
}

fn code_of(error: &Error) -> ErrorCode {
    match error.code() {
        WeftCode::InvalidArgument | WeftCode::FailedPrecondition => ErrorCode::INVALID_RECORD,
        WeftCode::Overloaded => RETRY_LATER,
        // The batch may be stored, and a permanent error would make the client renumber those behind it.
        WeftCode::Internal | WeftCode::Unspecified => ErrorCode::REQUEST_TIMED_OUT,
        _ => kafka_code(error),
    }
}

impl From<Error> for ProduceError {
    fn from(error: Error) -> ProduceError {
        ProduceError::of_records(vec![error]).expect("the list has an error")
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
            (&unknown, Unrelated, RETRY_LATER),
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
