//! The statuses that instances return: which ones are failures, and which ones a retry policy lists.

use std::fmt;

/// The names of the gRPC status codes, by number.
const GRPC_NAMES: [&str; 17] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];
const GRPC_CANCELLED: u8 = 1;
const GRPC_UNKNOWN: u8 = 2;
const GRPC_DEADLINE_EXCEEDED: u8 = 4;
const GRPC_RESOURCE_EXHAUSTED: u8 = 8;
const GRPC_INTERNAL: u8 = 13;
const GRPC_UNAVAILABLE: u8 = 14;
const GRPC_DATA_LOSS: u8 = 15;
/// The exception type with which the C++, Node.js and Rust libraries report an unexpected error in a handler.
const THRIFT_UNKNOWN: i32 = 0;
/// The exception type with which the other libraries do.
const THRIFT_INTERNAL_ERROR: i32 = 6;

/// The effect of a call on circuit breakers and outlier detection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The instance responded, possibly with an error that is the client's, such as `NOT_FOUND`.
    Success,
    /// The instance returned a server error, or the call broke or timed out.
    Failure,
    /// The call is no evidence: the client cancelled it, or Weft rejected it.
    Neutral,
}

/// The status of an instance's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseStatus {
    /// A gRPC status code.
    Grpc(u8),
    /// An HTTP status.
    Http(u16),
    /// A Thrift reply, which can hold an exception that the IDL declares.
    ThriftReply,
    /// The type of a Thrift application exception.
    ThriftException(i32),
}

impl ResponseStatus {
    /// Parses the value of a `grpc-status` header. An invalid value is `UNKNOWN`.
    pub fn from_grpc_header(value: &[u8]) -> ResponseStatus {
        ResponseStatus::Grpc(match *value {
            [digit @ b'0'..=b'9'] => digit - b'0',
            [b'1', digit @ b'0'..=b'6'] => 10 + (digit - b'0'),
            _ => GRPC_UNKNOWN,
        })
    }

    /// Returns whether the status counts against the instance.
    pub fn is_failure(self) -> bool {
        match self {
            Self::Grpc(code) => matches!(code, GRPC_UNKNOWN | GRPC_INTERNAL | GRPC_UNAVAILABLE | GRPC_DATA_LOSS),
            Self::Http(status) => (500..600).contains(&status),
            Self::ThriftReply => false,
            Self::ThriftException(kind) => matches!(kind, THRIFT_UNKNOWN | THRIFT_INTERNAL_ERROR),
        }
    }

    /// Returns whether the instance declined the call because it, or the caller, is over a limit.
    pub fn is_throttled(self) -> bool {
        matches!(self, Self::Grpc(GRPC_RESOURCE_EXHAUSTED) | Self::Http(429))
    }

    /// Returns whether the status is an error of any kind, including the client's own.
    pub fn is_error(self) -> bool {
        !matches!(self, Self::Grpc(0) | Self::Http(..400) | Self::ThriftReply)
    }

    /// Returns whether servers use this status when they abandon a call at its deadline.
    pub fn may_report_deadline(self) -> bool {
        matches!(self, Self::Grpc(GRPC_CANCELLED | GRPC_DEADLINE_EXCEEDED)) || self.is_failure()
    }

    /// Returns the value of the metric label `code`.
    pub fn label(self) -> &'static str {
        match self {
            Self::Grpc(code) => GRPC_NAMES.get(usize::from(code)).unwrap_or(&"UNKNOWN"),
            Self::Http(400..500) => "HTTP_4XX",
            Self::Http(500..600) => "HTTP_5XX",
            Self::ThriftException(THRIFT_UNKNOWN) => "UNKNOWN",
            Self::ThriftException(THRIFT_INTERNAL_ERROR) => "INTERNAL_ERROR",
            Self::ThriftException(_) => "THRIFT_EXCEPTION",
            Self::Http(_) | Self::ThriftReply => "OK",
        }
    }
}

/// The statuses that are retried. The default is every status that is a failure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetryStatuses {
    /// One bit per gRPC code.
    grpc: u32,
    /// One bit per HTTP status from 400, and from 500.
    http: [u128; 2],
    thrift_internal_error: bool,
}

/// A name that is not a retryable status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnknownStatus(pub String);

impl fmt::Display for UnknownStatus {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name: String = self.0.chars().take(64).collect();
        write!(
            formatter,
            "{name:?} is not an error status; use a gRPC status such as UNAVAILABLE, an HTTP status from 400 to 599, \
             4xx, 5xx, or INTERNAL_ERROR for Thrift"
        )
    }
}

impl std::error::Error for UnknownStatus {}

impl RetryStatuses {
    /// Parses the `statuses` of a retry policy, ignoring case.
    ///
    /// # Errors
    /// Returns the first name that is not an error status.
    pub fn parse(names: &[String]) -> Result<RetryStatuses, UnknownStatus> {
        let mut statuses = RetryStatuses::default();
        for name in names {
            let is = |other: &str| name.eq_ignore_ascii_case(other);
            if let Some(code) = GRPC_NAMES.into_iter().position(is).filter(|code| *code > 0) {
                statuses.grpc |= 1 << code;
            } else if let Some(class) = ["4xx", "5xx"].into_iter().position(is) {
                statuses.http[class] = u128::MAX;
            } else if let (3, Ok(status @ 400..600)) = (name.len(), name.parse::<usize>()) {
                statuses.http[status / 100 - 4] |= 1 << (status % 100);
            } else if is("INTERNAL_ERROR") {
                statuses.thrift_internal_error = true;
            } else {
                return Err(UnknownStatus(name.clone()));
            }
        }
        Ok(statuses)
    }

    /// Returns whether a response with this status is retried.
    pub fn contains(&self, status: ResponseStatus) -> bool {
        if *self == RetryStatuses::default() {
            return status.is_failure();
        }
        match status {
            ResponseStatus::Grpc(code) => self.grpc.checked_shr(code.into()).is_some_and(|bits| bits & 1 == 1),
            ResponseStatus::Http(status @ 400..600) => {
                (self.http[usize::from(status / 100 - 4)] >> (status % 100)) & 1 == 1
            }
            ResponseStatus::ThriftException(THRIFT_UNKNOWN) => self.contains(ResponseStatus::Grpc(GRPC_UNKNOWN)),
            ResponseStatus::ThriftException(THRIFT_INTERNAL_ERROR) => self.thrift_internal_error,
            ResponseStatus::Http(_) | ResponseStatus::ThriftReply | ResponseStatus::ThriftException(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::ResponseStatus::{Grpc, Http, ThriftException, ThriftReply};
    use super::*;

    fn parse(names: &[&str]) -> Result<RetryStatuses, UnknownStatus> {
        RetryStatuses::parse(&names.iter().map(|name| name.to_string()).collect::<Vec<_>>())
    }

    #[test]
    fn only_server_errors_are_failures() {
        let grpc: Vec<_> = (0..17).map(Grpc).filter(|code| code.is_failure()).map(ResponseStatus::label).collect();
        assert_eq!(grpc, ["UNKNOWN", "INTERNAL", "UNAVAILABLE", "DATA_LOSS"]);
        assert!([Http(500), Http(599), ThriftException(0), ThriftException(6)].iter().all(|it| it.is_failure()));
        assert!(![Http(200), Http(429), Http(600), ThriftReply, ThriftException(1)].iter().any(|it| it.is_failure()));
        let parsed = [&b"0"[..], b"14", b"17", b""].map(ResponseStatus::from_grpc_header);
        assert_eq!(parsed, [Grpc(0), Grpc(14), Grpc(2), Grpc(2)]);
    }

    #[test]
    fn listed_statuses_replace_the_default() {
        let table: [(&[&str], &[ResponseStatus], &[ResponseStatus]); 5] = [
            (&[], &[Grpc(14), Http(502), ThriftException(6)], &[Grpc(0), Grpc(8), Http(429)]),
            (&["resource_exhausted", "429"], &[Grpc(8), Http(429)], &[Grpc(14), Http(529), ThriftException(6)]),
            (&["5XX"], &[Http(500), Http(599)], &[Http(499), Http(200), Grpc(200)]),
            (&["INTERNAL_ERROR"], &[ThriftException(6)], &[Grpc(13), ThriftException(0), ThriftReply]),
            (&["UNKNOWN"], &[Grpc(2), ThriftException(0)], &[ThriftException(6)]),
        ];
        for (names, retried, returned) in table {
            let statuses = parse(names).expect("valid");
            assert!(retried.iter().all(|status| statuses.contains(*status)), "{names:?}");
            assert!(!returned.iter().any(|status| statuses.contains(*status)), "{names:?}");
        }
        for name in ["OK", "200", "600", "+503", "0503", "3xx", "14", "", "UNAVAILBLE"] {
            assert_eq!(parse(&["503", name]), Err(UnknownStatus(name.into())));
        }
    }

    proptest! {
        #[test]
        fn no_list_retries_a_success(names in prop::collection::vec("[2-6][0-9x]{2}|OK|INTERNAL|\\PC{0,4}", 0..3)) {
            if let Ok(statuses) = RetryStatuses::parse(&names) {
                prop_assert!(![Grpc(0), Http(200), Http(304), ThriftReply].iter().any(|it| statuses.contains(*it)));
            }
        }
    }
}
