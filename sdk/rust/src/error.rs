//! The SDK's error type, and the retry rule of each error.

use std::sync::Arc;

use tonic_types::StatusExt;
use weft_batch::codes::{code_of, lost_of, reason, retry_name, retry_of, row_of};
use weft_proto::v1::{self, LostEvents};

use crate::transport::transport_message;
pub(crate) use crate::transport::{chain, is_refused_stream, root_cause};

pub use weft_proto::v1::{ErrorCode, Retry};

/// The error of any SDK operation. Cheap to clone.
///
/// Use [`Error::code`] to distinguish errors, and [`Error::retry`] to decide whether to retry.
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
/// use weft_sdk::ErrorCode;
///
/// match client.topics().create("orders", 8).await {
///     Ok(topic) => println!("created {}", topic.name),
///     Err(error) if error.code() == ErrorCode::TopicExists => println!("the topic already exists"),
///     Err(error) => return Err(error),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// An error with one of Weft's error codes, usually returned by a node. See `docs/reference/errors.md`.
    #[error("{message}")]
    Refused {
        /// The error code.
        code: ErrorCode,
        /// A human-readable sentence.
        message: Arc<str>,
        /// Whether the request may be retried.
        retry: Retry,
        /// With `NotOwner`, the owner's node ID if it is known; otherwise 0.
        owner: u64,
        /// With `Corrupt`, the requested events of which no replica has an intact copy.
        lost: Option<Box<LostEvents>>,
    },
    /// No node could be reached before the timeout. The request was not sent.
    #[error("no node can be reached: {0}")]
    Unreachable(ConnectFailure),
    /// The connection was lost before the response arrived. The request may or may not have taken effect.
    #[error("the connection was lost before the response: {0}")]
    Lost(Arc<str>),
    /// The request timed out. It may or may not have taken effect.
    #[error("timed out: {0}")]
    Deadline(Arc<str>),
    /// The request failed validation in the SDK and was not sent.
    #[error("{0}")]
    Invalid(Arc<str>),
    /// The client, producer or subscriber is closed.
    #[error("it is closed")]
    Closed,
}

/// Why no node could be reached.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct ConnectFailure {
    kind: ConnectFailureKind,
    message: Arc<str>,
}

/// The kind of a [`ConnectFailure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConnectFailureKind {
    /// The host refused the TCP connection.
    NotListening,
    /// TLS fails until a certificate or a setting changes.
    Tls,
    /// Any other failure, such as a timeout.
    Other,
}

impl ConnectFailure {
    pub(crate) fn new(kind: ConnectFailureKind, message: String) -> ConnectFailure {
        ConnectFailure { kind, message: message.into() }
    }

    /// Returns the kind of the failure.
    pub fn kind(&self) -> ConnectFailureKind {
        self.kind
    }
}

impl From<String> for ConnectFailure {
    fn from(message: String) -> ConnectFailure {
        ConnectFailure::new(ConnectFailureKind::Other, message)
    }
}

impl From<&str> for ConnectFailure {
    fn from(message: &str) -> ConnectFailure {
        message.to_owned().into()
    }
}

impl Error {
    /// Returns whether the request may be retried.
    ///
    /// - `Never`: the same request will fail again.
    /// - `Same`: the request did not take effect, so it is safe to retry.
    /// - `IfIdempotent`: the request may have taken effect.
    pub fn retry(&self) -> Retry {
        match self {
            Error::Refused { retry, .. } => *retry,
            Error::Unreachable(_) => Retry::Same,
            Error::Lost(_) | Error::Deadline(_) => Retry::IfIdempotent,
            Error::Invalid(_) | Error::Closed => Retry::Never,
        }
    }

    /// Returns the error code. Errors raised by the SDK itself map to the closest code.
    pub fn code(&self) -> ErrorCode {
        match self {
            Error::Refused { code, .. } => *code,
            Error::Unreachable(_) => ErrorCode::NotReady,
            Error::Lost(_) => ErrorCode::OutcomeUnknown,
            Error::Deadline(_) => ErrorCode::Deadline,
            Error::Invalid(_) => ErrorCode::InvalidArgument,
            Error::Closed => ErrorCode::FailedPrecondition,
        }
    }

    /// Returns the name of the error code, such as `UNKNOWN_TOPIC`.
    pub fn code_name(&self) -> &'static str {
        reason(self.code())
    }

    /// Returns the name of the retry rule: `NEVER`, `SAME` or `IF_IDEMPOTENT`.
    pub fn retry_name(&self) -> &'static str {
        retry_name(self.retry())
    }

    /// Returns the requested events that are lost, if that is why the request failed.
    pub fn lost_events(&self) -> Option<&LostEvents> {
        match self {
            Error::Refused { lost, .. } => lost.as_deref(),
            _ => None,
        }
    }

    /// Returns the message without the introduction of a lost connection.
    pub(crate) fn cause(&self) -> String {
        match self {
            Error::Lost(why) => why.to_string(),
            other => other.to_string(),
        }
    }

    /// Converts a safe-to-retry error into `OutcomeUnknown` if an earlier attempt, `unsure`, may have taken effect.
    pub(crate) fn after(self, unsure: Option<Error>) -> Error {
        match unsure {
            Some(unsure) if self.retry() == Retry::Same => {
                Error::unknown(format!("{self}; an earlier attempt may have taken effect: {unsure}"))
            }
            _ => self,
        }
    }

    pub(crate) fn invalid(message: impl Into<Arc<str>>) -> Error {
        Error::Invalid(message.into())
    }

    pub(crate) fn unknown(message: impl Into<Arc<str>>) -> Error {
        Error::refused(ErrorCode::OutcomeUnknown, message)
    }

    /// Creates an error with the code's default retry rule.
    pub(crate) fn refused(code: ErrorCode, message: impl Into<Arc<str>>) -> Error {
        Error::Refused { code, message: message.into(), retry: row_of(code).retry, owner: 0, lost: None }
    }
}

impl From<v1::Error> for Error {
    fn from(error: v1::Error) -> Error {
        let code = error.code();
        let retry = match error.retry() {
            Retry::Unspecified => row_of(code).retry,
            retry => retry,
        };
        Error::Refused { code, message: error.message.into(), retry, owner: error.owner, lost: error.lost }
    }
}

/// A status with an `ErrorInfo` in the `weft` domain is a node's response. Any other status comes from the transport.
impl From<tonic::Status> for Error {
    fn from(status: tonic::Status) -> Error {
        let info = status.get_details_error_info().filter(|info| info.domain == "weft");
        if let Some(info) = info {
            let code = code_of(&info.reason).unwrap_or_default();
            let stated = info.metadata.get("retry").and_then(|name| retry_of(name));
            let owner = info.metadata.get("owner").and_then(|hex| u64::from_str_radix(hex, 16).ok()).unwrap_or(0);
            let retry = stated.unwrap_or(row_of(code).retry);
            let lost = lost_of(&info.metadata).map(Box::new);
            return Error::Refused { code, message: status.message().into(), retry, owner, lost };
        }
        if was_not_processed(&status) {
            return Error::Unreachable(transport_message(&status).into());
        }
        let refused = |code| Error::refused(code, status.message());
        match status.code() {
            tonic::Code::DeadlineExceeded => Error::Deadline(status.message().into()),
            tonic::Code::InvalidArgument => refused(ErrorCode::InvalidArgument),
            tonic::Code::NotFound => refused(ErrorCode::NotFound),
            tonic::Code::FailedPrecondition => refused(ErrorCode::FailedPrecondition),
            tonic::Code::Unimplemented => refused(ErrorCode::FeatureLevel),
            tonic::Code::OutOfRange | tonic::Code::ResourceExhausted => refused(ErrorCode::TooLarge),
            _ => Error::Lost(transport_message(&status).into()),
        }
    }
}

/// Returns whether the request was certainly not processed: it was never sent, or the node refused the stream, as it
/// does when shutting down (RFC 9113, 6.8 and 8.7).
pub(crate) fn was_not_processed(failure: &dyn std::error::Error) -> bool {
    let mut cause = failure.source();
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref::<h2::Error>() {
            return error.is_remote() && (error.is_go_away() || error.reason() == Some(h2::Reason::REFUSED_STREAM));
        }
        if error.is::<tonic::ConnectError>() || error.downcast_ref().is_some_and(hyper::Error::is_canceled) {
            return true;
        }
        cause = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use tonic_types::ErrorDetails;

    use super::*;

    #[test]
    fn lost_connection_message_has_no_type_names() {
        let broken = std::io::Error::from(std::io::ErrorKind::BrokenPipe);
        let lost = Error::from(tonic::Status::from_error(Box::new(broken))).to_string();
        assert!(lost.ends_with("broken pipe") && !lost.contains("::") && !lost.contains("source"), "{lost}");
    }

    #[test]
    fn a_request_that_never_left_may_be_sent_again() {
        let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        let status = tonic::Status::from_error(Box::new(tonic::ConnectError(Box::new(refused))));
        assert_eq!(Error::from(status).retry(), Retry::Same);
    }

    #[test]
    fn a_refusal_after_an_unknown_outcome_is_unknown() {
        let refused = Error::Unreachable("n1".into());
        assert_eq!(refused.clone().after(None).retry(), Retry::Same);
        let after = refused.after(Some(Error::Lost("n2".into())));
        assert_eq!((after.code(), after.retry()), (ErrorCode::OutcomeUnknown, Retry::IfIdempotent));
        let never = Error::invalid("no").after(Some(Error::Lost("n2".into())));
        assert_eq!(never.retry(), Retry::Never);
    }

    #[test]
    fn statuses_become_typed_errors() {
        let details = |reason: &str, retry: Option<&str>| {
            let metadata = retry.map(|retry| ("retry".to_owned(), retry.to_owned()));
            ErrorDetails::with_error_info(reason, "weft", metadata.into_iter().collect::<HashMap<_, _>>())
        };
        let status = |details| tonic::Status::with_error_details(tonic::Code::Unavailable, "why", details);

        let explicit = Error::from(status(details("UNKNOWN_TOPIC", Some("NEVER"))));
        assert_eq!(
            (explicit.code(), explicit.retry(), explicit.code_name()),
            (ErrorCode::UnknownTopic, Retry::Never, "UNKNOWN_TOPIC")
        );
        let by_code = Error::from(status(details("NO_OWNER", None)));
        assert_eq!((by_code.code(), by_code.retry()), (ErrorCode::NoOwner, Retry::Same));
        for row in weft_batch::codes::TABLE {
            let implicit = Error::from(status(details(reason(row.code), None)));
            assert_eq!((implicit.code(), implicit.retry()), (row.code, row.retry));
        }
        let lost = Error::from(tonic::Status::unavailable("broken pipe"));
        assert!(matches!(lost, Error::Lost(_)));
        assert_eq!(lost.retry_name(), "IF_IDEMPOTENT");
    }
}
