//! `weft.v1.Error` as a gRPC status with google.rpc details, and back.

use std::collections::HashMap;
use std::time::Duration;

use tonic::metadata::MetadataMap;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};
use weft_cluster_base::errors::{code_of, error, lost_metadata, lost_of, reason, retry_name, retry_of, row_of};
use weft_proto::v1::{Error, ErrorCode, Retry};

/// The domain of every google.rpc.ErrorInfo that Weft sends.
pub const DOMAIN: &str = "weft";

/// The default delay before a client retries a request that had no effect.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// Returns how long a client should wait before it retries.
pub(super) fn retry_after(error: &Error) -> Duration {
    match error.retry_after_ms {
        0 => RETRY_AFTER,
        ms => Duration::from_millis(ms.into()),
    }
}

/// Converts an error to a gRPC status.
///
/// The details hold an `ErrorInfo` with the code's name as its reason, the domain `weft`, and the metadata `retry`
/// (`NEVER`, `SAME` or `IF_IDEMPOTENT`). If they are known, the metadata also has `owner` (a node ID in hexadecimal),
/// and `limit` and `limit_max` (the exceeded limit's name and value), and any lost events. Retry class `SAME` adds a `RetryInfo`.
///
/// The trailers `weft-code`, `weft-retry`, `weft-limit`, `weft-limit-max` and `weft-retry-after-ms` repeat these values
/// for clients that do not decode details.
pub fn status(error: Error) -> Status {
    let row = row_of(error.code());
    let after = retry_after(&error);
    let retry = match error.retry() {
        Retry::Unspecified => row.retry,
        retry => retry,
    };
    let trailers = plain_trailers(&error, row.code, retry);
    let mut metadata = HashMap::from([("retry".to_string(), retry_name(retry).to_string())]);
    if error.owner != 0 {
        metadata.insert("owner".into(), format!("{:016x}", error.owner));
    }
    if !error.limit.is_empty() {
        metadata.insert("limit".into(), error.limit);
        metadata.insert("limit_max".into(), error.limit_max.to_string());
    }
    metadata.extend(error.lost.iter().flat_map(|lost| lost_metadata(lost)));
    let mut details = ErrorDetails::with_error_info(reason(row.code), DOMAIN, metadata);
    if retry == Retry::Same {
        details.set_retry_info(Some(after));
    }
    Status::with_error_details_and_metadata(Code::from_i32(row.grpc as i32), error.message, details, trailers)
}

fn plain_trailers(error: &Error, code: ErrorCode, retry: Retry) -> MetadataMap {
    let mut trailers = MetadataMap::new();
    let mut insert = |name: &'static str, value: &str| {
        // A limit's name can come from another node. If it is not a valid header value, it appears only in the details.
        if let Ok(value) = value.parse() {
            trailers.insert(name, value);
        }
    };
    insert("weft-code", reason(code));
    insert("weft-retry", retry_name(retry));
    if !error.limit.is_empty() {
        insert("weft-limit", &error.limit);
        insert("weft-limit-max", &error.limit_max.to_string());
    }
    if error.retry_after_ms != 0 {
        insert("weft-retry-after-ms", &error.retry_after_ms.to_string());
    }
    trailers
}

/// Extracts the error from a gRPC status. A status from a proxy or the transport becomes `OUTCOME_UNKNOWN`, because the request may
/// have arrived. An exceeded deadline becomes `DEADLINE`.
pub fn from_status(status: &Status) -> Error {
    let info = status.get_details_error_info().filter(|info| info.domain == DOMAIN);
    let Some((info, code)) = info.and_then(|info| code_of(&info.reason).map(|code| (info, code))) else {
        let code = match status.code() {
            Code::DeadlineExceeded => ErrorCode::Deadline,
            Code::InvalidArgument => ErrorCode::InvalidArgument,
            _ => ErrorCode::OutcomeUnknown,
        };
        return error(code, format!("{:?}: {}", status.code(), status.message()));
    };
    let mut found = error(code, status.message());
    if let Some(retry) = info.metadata.get("retry").and_then(|name| retry_of(name)) {
        found.set_retry(retry);
    }
    found.owner = info.metadata.get("owner").and_then(|id| u64::from_str_radix(id, 16).ok()).unwrap_or(0);
    found.limit = info.metadata.get("limit").cloned().unwrap_or_default();
    found.limit_max = info.metadata.get("limit_max").and_then(|max| max.parse().ok()).unwrap_or(0);
    found.lost = lost_of(&info.metadata).map(Box::new);
    let after = status.get_details_retry_info().and_then(|info| info.retry_delay).filter(|after| *after != RETRY_AFTER);
    found.retry_after_ms = after.map_or(0, |after| u32::try_from(after.as_millis()).unwrap_or(u32::MAX));
    found
}

/// Formats a status as one line, for reflection error responses, which have no details. Weft's own errors start with their code.
pub fn to_reflection_message(status: &Status) -> String {
    let info = status.get_details_error_info().filter(|info| info.domain == DOMAIN);
    info.map_or_else(|| status.message().to_owned(), |info| format!("{}: {}", info.reason, status.message()))
}

/// Parses a message that [`to_reflection_message`] produced. Returns `None` if it is not a Weft error.
pub fn from_reflection_message(code: i32, message: &str) -> Option<Error> {
    let (name, message) = message.split_once(": ")?;
    let row = code_of(name).map(row_of).filter(|row| row.grpc as i32 == code)?;
    Some(error(row.code, message))
}

#[cfg(test)]
mod tests {
    use weft_cluster_base::errors::TABLE;

    use super::*;

    #[test]
    fn every_code_round_trips_through_grpc() {
        for row in TABLE {
            let mut sent = error(row.code, "one sentence");
            sent.owner = if row.code == ErrorCode::NotOwner { 0xabc } else { 0 };
            if row.code == ErrorCode::Overloaded {
                (sent.limit, sent.limit_max, sent.retry_after_ms) = ("events.publish_bytes_max".into(), 7, 94_001);
            }
            if row.code == ErrorCode::Corrupt {
                let lost =
                    weft_proto::v1::LostEvents { partition: 3, first: 40, last: 42, next_page_token: "3/43".into() };
                sent.lost = Some(lost.into());
            }
            let status = status(sent.clone());
            assert_eq!(status.code() as i32, row.grpc as i32);
            assert_eq!(from_status(&status), sent);
            assert_eq!(
                from_reflection_message(row.grpc as i32, &to_reflection_message(&status)),
                Some(error(row.code, "one sentence"))
            );
            assert_eq!(from_reflection_message(Code::Ok as i32, &to_reflection_message(&status)), None);
            let retry_info = status.get_details_retry_info().is_some();
            assert_eq!(retry_info, row.retry == Retry::Same, "{:?}", row.code);
        }
    }

    #[test]
    fn plain_trailers_repeat_the_details() {
        let trailers = |error: Error| {
            let status = status(error);
            let names = ["weft-code", "weft-retry", "weft-limit", "weft-limit-max", "weft-retry-after-ms"];
            names
                .map(|name| status.metadata().get(name).and_then(|value| value.to_str().ok()).unwrap_or("-").to_owned())
        };
        assert_eq!(trailers(error(ErrorCode::UnknownTopic, "")), ["UNKNOWN_TOPIC", "NEVER", "-", "-", "-"]);
        let overloaded =
            Error { limit: "a.b".into(), limit_max: 7, retry_after_ms: 90, ..error(ErrorCode::Overloaded, "") };
        assert_eq!(trailers(overloaded), ["OVERLOADED", "SAME", "a.b", "7", "90"]);
    }

    #[test]
    fn foreign_status_is_an_unknown_outcome() {
        assert_eq!(from_status(&Status::unavailable("broken pipe")).code(), ErrorCode::OutcomeUnknown);
        assert_eq!(from_status(&Status::deadline_exceeded("late")).code(), ErrorCode::Deadline);
        let other = ErrorDetails::with_error_info("UNKNOWN_TOPIC", "example.org", HashMap::new());
        let other = Status::with_error_details(Code::NotFound, "theirs", other);
        assert_eq!(from_status(&other).code(), ErrorCode::OutcomeUnknown);
    }
}
