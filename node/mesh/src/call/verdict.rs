//! Judges how an attempt or a call ended, in the same way for all protocols.

use std::time::Duration;

use tokio::time::Instant;
use weft_cluster_registry::policy::ResponseStatus;
use weft_proto::v1::{CallResult, ErrorCode};

use super::failure::CallError;

/// The HTTP/2 error code CANCEL, with which some servers abandon a call at its deadline.
const RESET_CANCEL: u32 = 8;
/// The timers of clients and servers fire slightly before this node's. A call that ends within this margin, or within
/// the last tenth of its time, has run into its deadline.
const DEADLINE_MARGIN_MIN: Duration = Duration::from_millis(2);

/// The progress of an attempt's response.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ResponseProgress {
    /// When the response headers arrived.
    pub(crate) began: Option<Instant>,
    /// How long before `began` the last part of the request was forwarded.
    pub(crate) upload_idle: Duration,
    pub(crate) status: Option<ResponseStatus>,
    /// Whether the retry policy's attempt timeout ended the attempt.
    pub(crate) timed_out: bool,
}

/// How an attempt or a call ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Success,
    /// The instance returned a server error, could not be reached, broke the call or exceeded the attempt timeout.
    Failure,
    /// The deadline passed, which can be the fault of the instance or of the client.
    MissedDeadline,
    /// The instance declined the call because of a limit, which can be its own or one on the client.
    Throttled,
    Cancelled,
    /// Weft itself ended it, which is no evidence about the instance.
    Rejected,
}

impl Verdict {
    /// Judges a result, which is `None` if the call's future was dropped.
    pub(crate) fn of(
        result: Option<&Result<(), CallError>>,
        progress: &ResponseProgress,
        at_deadline: bool,
    ) -> Verdict {
        match (result, progress.status) {
            _ if progress.timed_out => Verdict::Failure,
            (Some(Err(CallError::Failed(failed))), _) if failed.not_sent => {
                if failed.unreachable && !failed.home_unavailable { Verdict::Failure } else { Verdict::Rejected }
            }
            (Some(Err(CallError::Failed(failed))), _) if failed.error.code() == ErrorCode::PermissionDenied => {
                Verdict::Rejected
            }
            (_, Some(status)) if at_deadline && status.may_report_deadline() => Verdict::MissedDeadline,
            (_, Some(status)) if status.is_failure() => Verdict::Failure,
            (_, Some(status)) if status.is_throttled() => Verdict::Throttled,
            (Some(Ok(())), _) => Verdict::Success,
            (Some(Err(CallError::Failed(failed))), _) if !failed.error.limit.is_empty() => Verdict::Rejected,
            (Some(Err(CallError::Failed(failed))), _) if failed.error.code() == ErrorCode::Deadline => {
                Verdict::MissedDeadline
            }
            _ if at_deadline && progress.began.is_none() => Verdict::MissedDeadline,
            (None | Some(Err(CallError::Gone | CallError::Reset(RESET_CANCEL))), _) => Verdict::Cancelled,
            _ if at_deadline => Verdict::MissedDeadline,
            (Some(Err(_)), _) => Verdict::Failure,
        }
    }

    /// Returns the result that traffic statistics count.
    pub(crate) fn call_result(self) -> CallResult {
        match self {
            Verdict::Success => CallResult::Success,
            Verdict::Failure | Verdict::MissedDeadline | Verdict::Throttled => CallResult::Failure,
            Verdict::Cancelled => CallResult::Cancelled,
            Verdict::Rejected => CallResult::Rejected,
        }
    }
}

/// Returns whether a call that began at `began` has run into its deadline.
pub(crate) fn is_at_deadline(began: Instant, deadline: Option<Instant>, now: Instant) -> bool {
    deadline.is_some_and(|deadline| deadline - now <= ((deadline - began) / 10).max(DEADLINE_MARGIN_MIN))
}

#[cfg(test)]
mod tests {
    use ResponseStatus::{Grpc, Http};

    use super::*;

    #[test]
    fn only_the_instances_own_faults_are_failures() {
        use Verdict::{Cancelled, Failure, MissedDeadline, Rejected, Success, Throttled};
        let error = |error| Some(Err(error));
        // The verdict long before the deadline, and at the deadline.
        let table = [
            (Some(Ok(())), Some(Grpc(0)), Success, Success),
            (Some(Ok(())), Some(Http(404)), Success, Success),
            (Some(Ok(())), Some(Http(429)), Throttled, Throttled),
            (Some(Ok(())), Some(Grpc(8)), Throttled, Throttled),
            (Some(Ok(())), Some(Grpc(4)), Success, MissedDeadline),
            (Some(Ok(())), Some(Http(504)), Failure, MissedDeadline),
            (error(CallError::Gone), Some(Http(500)), Failure, MissedDeadline),
            (error(CallError::Gone), None, Cancelled, MissedDeadline),
            (None, None, Cancelled, MissedDeadline),
            (error(CallError::Reset(RESET_CANCEL)), None, Cancelled, MissedDeadline),
            (error(CallError::Reset(2)), None, Failure, MissedDeadline),
            (error(CallError::unknown("broken")), None, Failure, MissedDeadline),
            (error(CallError::deadline_exceeded()), None, MissedDeadline, MissedDeadline),
            (error(CallError::unreachable("refused")), None, Failure, Failure),
            (error(CallError::home_unavailable("no link")), None, Rejected, Rejected),
            (error(CallError::refused(ErrorCode::Overloaded, "full")), None, Rejected, Rejected),
            (error(CallError::over("calls.unread_bytes_max", 1, "unread")), None, Rejected, Rejected),
        ];
        for (result, status, early, late) in table {
            let progress = ResponseProgress { status, ..ResponseProgress::default() };
            let verdicts = [false, true].map(|at_deadline| Verdict::of(result.as_ref(), &progress, at_deadline));
            assert_eq!(verdicts, [early, late], "{result:?} {status:?}");
        }
    }
}
