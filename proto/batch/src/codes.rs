//! Maps each error code to its gRPC status, HTTP status and retry rule. Nodes, the SDK and the manual all use this
//! table. The meanings of the codes are in `errors.proto`.

use std::collections::HashMap;

use weft_proto::v1::{ErrorCode, LostEvents, Retry, error_meaning};

/// A gRPC status code, defined here because neither this crate nor the state machines depend on tonic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
#[repr(i32)]
pub enum GrpcCode {
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

/// The statuses and the retry rule of one error code.
#[derive(Clone, Copy, Debug)]
pub struct ErrorMapping {
    /// The code.
    pub code: ErrorCode,
    /// The gRPC status.
    pub grpc: GrpcCode,
    /// The HTTP status. 503 and 429 mean that the request had no effect and can be retried.
    pub http: u16,
    /// Whether a client may retry.
    pub retry: Retry,
}

impl ErrorMapping {
    /// Returns the code's one-sentence description from `errors.proto`.
    pub fn meaning(&self) -> &'static str {
        error_meaning(self.code)
    }
}

const fn row(code: ErrorCode, grpc: GrpcCode, http: u16, retry: Retry) -> ErrorMapping {
    ErrorMapping { code, grpc, http, retry }
}

/// Every code but UNSPECIFIED, in the order of their numbers.
pub const TABLE: &[ErrorMapping] = {
    use ErrorCode as C;
    use GrpcCode as G;
    use Retry as R;
    &[
        row(C::InvalidArgument, G::InvalidArgument, 400, R::Never),
        row(C::UnknownTopic, G::NotFound, 404, R::Never),
        row(C::UnknownGroup, G::NotFound, 404, R::Never),
        row(C::TopicExists, G::AlreadyExists, 409, R::Never),
        row(C::UnknownPartition, G::NotFound, 404, R::Never),
        row(C::TooLarge, G::InvalidArgument, 413, R::Never),
        row(C::SequenceGap, G::FailedPrecondition, 409, R::Never),
        row(C::ProducerFenced, G::Aborted, 409, R::Never),
        row(C::OffsetTrimmed, G::OutOfRange, 410, R::Never),
        row(C::NotOwner, G::Unavailable, 503, R::Same),
        row(C::NoOwner, G::Unavailable, 503, R::Same),
        row(C::OutcomeUnknown, G::Unknown, 500, R::IfIdempotent),
        row(C::Overloaded, G::ResourceExhausted, 429, R::Same),
        row(C::DiskFull, G::ResourceExhausted, 507, R::Same),
        row(C::StaleEpoch, G::Aborted, 409, R::Never),
        row(C::Corrupt, G::DataLoss, 503, R::Same),
        row(C::NotReady, G::Unavailable, 503, R::Same),
        row(C::FeatureLevel, G::FailedPrecondition, 501, R::Never),
        row(C::NotFound, G::NotFound, 404, R::Never),
        row(C::FailedPrecondition, G::FailedPrecondition, 409, R::Never),
        row(C::Deadline, G::DeadlineExceeded, 504, R::IfIdempotent),
        row(C::Internal, G::Internal, 500, R::IfIdempotent),
        row(C::UnknownService, G::Unimplemented, 404, R::Never),
        row(C::NoInstance, G::Unavailable, 503, R::Same),
        row(C::Unreachable, G::Unavailable, 503, R::Same),
        row(C::Loop, G::FailedPrecondition, 508, R::Never),
        row(C::NodeRefused, G::FailedPrecondition, 409, R::Never),
        row(C::NoResponder, G::FailedPrecondition, 409, R::Never),
        row(C::SchemaMismatch, G::InvalidArgument, 422, R::Never),
        row(C::Unauthenticated, G::Unauthenticated, 401, R::Never),
        row(C::PermissionDenied, G::PermissionDenied, 403, R::Never),
        row(C::ConditionFailed, G::FailedPrecondition, 412, R::Never),
        row(C::CallInProgress, G::Aborted, 409, R::Same),
        row(C::IdempotencyKeyReused, G::InvalidArgument, 422, R::Never),
    ]
};

/// Looks up a code. `UNSPECIFIED`, which is also how an unknown code from a newer node decodes, maps to `INTERNAL`.
pub fn row_of(code: ErrorCode) -> &'static ErrorMapping {
    let code = if code == ErrorCode::Unspecified { ErrorCode::Internal } else { code };
    TABLE.iter().find(|row| row.code == code).expect("each code has a row")
}

/// Returns a code's name without its prefix, as clients see it: `UNKNOWN_TOPIC`.
pub fn reason(code: ErrorCode) -> &'static str {
    let name = code.as_str_name();
    name.strip_prefix("ERROR_CODE_").unwrap_or(name)
}

/// The inverse of [`reason`].
pub fn code_of(reason: &str) -> Option<ErrorCode> {
    TABLE.iter().map(|row| row.code).find(|code| self::reason(*code) == reason)
}

/// Returns a retry rule's name as clients see it: `NEVER`, `SAME` or `IF_IDEMPOTENT`.
pub fn retry_name(retry: Retry) -> &'static str {
    let name = retry.as_str_name();
    name.strip_prefix("RETRY_").unwrap_or(name)
}

/// The inverse of [`retry_name`].
pub fn retry_of(name: &str) -> Option<Retry> {
    [Retry::Never, Retry::Same, Retry::IfIdempotent].into_iter().find(|retry| retry_name(*retry) == name)
}

/// Returns the entries for lost events in the metadata of a `google.rpc.ErrorInfo`.
pub fn lost_metadata(lost: &LostEvents) -> [(String, String); 4] {
    [
        ("lost_partition".into(), lost.partition.to_string()),
        ("lost_first".into(), lost.first.to_string()),
        ("lost_last".into(), lost.last.to_string()),
        ("next_page_token".into(), lost.next_page_token.clone()),
    ]
}

/// The inverse of [`lost_metadata`].
pub fn lost_of(metadata: &HashMap<String, String>) -> Option<LostEvents> {
    Some(LostEvents {
        partition: metadata.get("lost_partition")?.parse().ok()?,
        first: metadata.get("lost_first")?.parse().ok()?,
        last: metadata.get("lost_last")?.parse().ok()?,
        next_page_token: metadata.get("next_page_token")?.clone(),
    })
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn lost_events_have_a_fixed_form() {
        let lost = LostEvents { partition: 3, first: 40, last: 42, next_page_token: "3/43".into() };
        let error = weft_proto::v1::Error { lost: Some(lost.into()), ..Default::default() };
        weft_fuzz::golden("error-lost-events", &error.encode_to_vec());
    }

    #[test]
    fn every_code_has_one_row_and_a_meaning() {
        let codes: Vec<ErrorCode> = (1..1_000).filter_map(|number| ErrorCode::try_from(number).ok()).collect();
        assert_eq!(TABLE.iter().map(|row| row.code).collect::<Vec<_>>(), codes, "in the order of their numbers");
        for row in TABLE {
            assert_eq!(row_of(row.code).code, row.code);
            assert_eq!(code_of(reason(row.code)), Some(row.code));
            assert_eq!(retry_of(retry_name(row.retry)), Some(row.retry));
            assert!((400..600).contains(&row.http), "{:?}", row.code);
            assert!(row.meaning().ends_with('.'), "{:?}: {:?}", row.code, row.meaning());
        }
        assert_eq!(row_of(ErrorCode::Unspecified).code, ErrorCode::Internal);
        assert_eq!(reason(ErrorCode::UnknownTopic), "UNKNOWN_TOPIC");
        assert_eq!(row_of(ErrorCode::UnknownTopic).meaning(), "The topic does not exist.");
    }
}
