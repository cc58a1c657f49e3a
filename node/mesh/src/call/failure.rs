//! Errors of proxied calls.

use std::time::Duration;

use weft_cluster_base::errors::{error, over};
use weft_proto::v1::{Error, ErrorCode};

/// The reason why a call has no complete response.
#[derive(Clone, Debug, PartialEq)]
pub enum CallError {
    /// Weft rejected the call or failed to proxy it.
    Failed(ProxyFailure),
    /// The instance reset the call, with this protocol-specific code.
    Reset(u32),
    /// The client cancelled the call or disconnected.
    Gone,
}

/// A failure reported by Weft itself.
#[derive(Clone, Debug, PartialEq)]
pub struct ProxyFailure {
    /// The error returned to the client.
    pub error: Error,
    /// Whether it is certain that no byte of the call reached an instance, so a retry is safe.
    pub not_sent: bool,
    /// Whether the instance was unreachable, so others should be tried first.
    pub unreachable: bool,
    /// Whether the home node was unreachable or did not know the instance. The cluster view is then about to change.
    pub home_unavailable: bool,
}

impl CallError {
    /// A rejection before any byte was sent, for which the instance is not at fault.
    pub(crate) fn refused(code: ErrorCode, message: impl Into<String>) -> CallError {
        CallError::Failed(ProxyFailure {
            error: error(code, message),
            not_sent: true,
            unreachable: false,
            home_unavailable: false,
        })
    }

    /// This node's part of the instance's connection limit is in use. The call goes to the home node instead.
    pub(crate) fn over_loan() -> CallError {
        CallError::refused(ErrorCode::Overloaded, "this node has no free connection to the instance")
    }

    /// The instance is unreachable, and no byte was sent.
    pub(crate) fn unreachable(message: impl Into<String>) -> CallError {
        let error = error(ErrorCode::Unreachable, message);
        CallError::Failed(ProxyFailure { error, not_sent: true, unreachable: true, home_unavailable: false })
    }

    /// The instance's home node is unreachable or does not know the instance, and no byte was sent.
    pub(crate) fn home_unavailable(message: impl Into<String>) -> CallError {
        let error = error(ErrorCode::Unreachable, message);
        CallError::Failed(ProxyFailure { error, not_sent: true, unreachable: true, home_unavailable: true })
    }

    /// The call may or may not have run.
    pub(crate) fn unknown(message: impl Into<String>) -> CallError {
        let error = error(ErrorCode::OutcomeUnknown, message);
        CallError::Failed(ProxyFailure { error, not_sent: false, unreachable: false, home_unavailable: false })
    }

    /// The caller lost its permission during a call, which may have run.
    pub(crate) fn revoked(error: Error) -> CallError {
        CallError::Failed(ProxyFailure { error, not_sent: false, unreachable: false, home_unavailable: false })
    }

    /// The call may have run, but its response exceeds a configured limit.
    pub(crate) fn over(limit: &str, max: u64, message: impl Into<String>) -> CallError {
        let error = over(ErrorCode::OutcomeUnknown, limit, max, message);
        CallError::Failed(ProxyFailure { error, not_sent: false, unreachable: false, home_unavailable: false })
    }

    /// The instance did not respond within the retry policy's attempt timeout.
    pub(crate) fn attempt_timed_out(timeout: Duration) -> CallError {
        let message = format!("the instance did not respond within the attempt timeout of {timeout:?}");
        let error = error(ErrorCode::Deadline, message);
        CallError::Failed(ProxyFailure { error, not_sent: false, unreachable: false, home_unavailable: false })
    }

    /// Wraps an error whose code is `OUTCOME_UNKNOWN` if, and only if, the call may have run.
    pub fn of_outcome(error: Error) -> CallError {
        let not_sent = error.code() != ErrorCode::OutcomeUnknown;
        CallError::Failed(ProxyFailure { error, not_sent, unreachable: false, home_unavailable: false })
    }

    /// Returns the error for an expired deadline.
    pub fn deadline_exceeded() -> CallError {
        let error = error(ErrorCode::Deadline, "the call's deadline passed before the response arrived");
        CallError::Failed(ProxyFailure { error, not_sent: false, unreachable: false, home_unavailable: false })
    }
}

impl ProxyFailure {
    /// Whether the connection closed before it accepted the call, which does not imply that the instance is down.
    pub(crate) fn is_stale(&self) -> bool {
        self.not_sent && !self.unreachable && self.error.code() == ErrorCode::Unreachable
    }
}

impl From<Error> for CallError {
    fn from(error: Error) -> CallError {
        CallError::Failed(ProxyFailure { error, not_sent: true, unreachable: false, home_unavailable: false })
    }
}
