//! Why a call has no answer of its instance's.

use weft_cluster::errors::{error, over};
use weft_proto::v1::{Error, ErrorCode};

/// Why a call has no answer, or no whole one.
#[derive(Clone, Debug, PartialEq)]
pub enum CallError {
    /// Weft's own refusal or failure.
    Failed(ProxyFailure),
    /// The instance has cut the call off, with this code of its protocol.
    Reset(u32),
    /// Whoever made the call takes no answer any more.
    Gone,
}

/// A failure of Weft's own.
#[derive(Clone, Debug, PartialEq)]
pub struct ProxyFailure {
    /// What the client is told.
    pub error: Error,
    /// Not a byte of the call has come to an instance.
    pub not_sent: bool,
    /// The instance could not be reached: others should be tried first.
    pub unreachable: bool,
    /// There was no link to its home node, or the node did not know of it: the view will say so.
    pub homeless: bool,
}

impl CallError {
    /// Refused before a byte went out; the instance is not to blame.
    pub(super) fn refused(code: ErrorCode, message: impl Into<String>) -> CallError {
        CallError::Failed(ProxyFailure {
            error: error(code, message),
            not_sent: true,
            unreachable: false,
            homeless: false,
        })
    }

    /// No byte has come to the instance, and none would now.
    pub(super) fn unreachable(message: impl Into<String>) -> CallError {
        let error = error(ErrorCode::Unreachable, message);
        CallError::Failed(ProxyFailure { error, not_sent: true, unreachable: true, homeless: false })
    }

    /// There is no way to the instance as the view has it, and none comes now.
    pub(super) fn homeless(message: impl Into<String>) -> CallError {
        let error = error(ErrorCode::Unreachable, message);
        CallError::Failed(ProxyFailure { error, not_sent: true, unreachable: true, homeless: true })
    }

    /// It may have run.
    pub(super) fn unknown(message: impl Into<String>) -> CallError {
        let error = error(ErrorCode::OutcomeUnknown, message);
        CallError::Failed(ProxyFailure { error, not_sent: false, unreachable: false, homeless: false })
    }

    /// It may have run, but its answer is over a limit of the configuration.
    pub(super) fn over(limit: &str, max: u64, message: impl Into<String>) -> CallError {
        let error = over(ErrorCode::OutcomeUnknown, limit, max, message);
        CallError::Failed(ProxyFailure { error, not_sent: false, unreachable: false, homeless: false })
    }

    /// The deadline has passed.
    pub fn late() -> CallError {
        let error = error(ErrorCode::Deadline, "the call's deadline passed before its answer had come");
        CallError::Failed(ProxyFailure { error, not_sent: false, unreachable: false, homeless: false })
    }
}

impl ProxyFailure {
    /// The connection ended before it took the call: that says nothing about the instance.
    pub(super) fn is_stale(&self) -> bool {
        self.not_sent && !self.unreachable && self.error.code() == ErrorCode::Unreachable
    }
}

impl From<Error> for CallError {
    fn from(error: Error) -> CallError {
        CallError::Failed(ProxyFailure { error, not_sent: true, unreachable: false, homeless: false })
    }
}
