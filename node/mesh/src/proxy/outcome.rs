//! Records the result and duration of a call, for metrics, statistics, traces and circuit breakers.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::time::Instant;
use weft_cluster_base::errors::reason;
use weft_cluster_base::ids::InstanceId;
use weft_cluster_registry::policy::ResponseStatus;
use weft_cluster_routing::call_stats::CallerTicket;
use weft_cluster_routing::route::CircuitOutcome;
use weft_proto::v1::{CallResult, ErrorCode};
use weft_telemetry::TraceSpan;

use super::attempt::AttemptState;
use super::pushback::Pushback;
use crate::CallRouter;
use crate::balance::balancer::{BalancerPool, ServiceState};
use crate::balance::overload::Admission;
use crate::call::CallSpec;
use crate::call::failure::CallError;
use crate::call::verdict::{ResponseProgress, Verdict, is_at_deadline};
use crate::checks::authorization::is_reflection;
use crate::stats::{FinishedCall, is_denial};

/// The code of a successful call.
pub(crate) const OK: &str = "OK";
/// The code of a call that its client cancelled.
const CANCELLED: &str = "CANCELLED";
/// The code of a call that its instance reset.
const RESET: &str = "RESET";

/// The attempts of a call so far.
#[derive(Default)]
pub(crate) struct AttemptHistory {
    pub(crate) attempts: u32,
    /// The instances that further attempts avoid, in the order in which they were tried.
    pub(crate) tried: Vec<InstanceId>,
    /// The current attempt, or the one that determined the call's result.
    pub(crate) last: AttemptState,
    /// Whether an attempt that was not the last may have run.
    pub(crate) may_have_run: bool,
    pub(crate) pushback: Pushback,
}

impl AttemptHistory {
    pub(crate) fn mark_tried(&mut self, instance: Option<InstanceId>) {
        let untried = instance.filter(|instance| !self.tried.contains(instance));
        self.tried.extend(untried);
    }
}

/// A call in progress. It is recorded once, also if its future is dropped.
pub(crate) struct CallRecord<'a> {
    router: &'a CallRouter,
    pub(crate) call: &'a CallSpec<'a>,
    pub(crate) path: &'a str,
    pub(crate) began: Instant,
    span: Option<TraceSpan>,
    /// The counters of its service, once that is known.
    tally: Option<(Arc<ServiceState>, CallerTicket)>,
    /// See `Selection::turn`.
    pub(crate) turn: u64,
    pub(crate) admission: Option<Admission>,
    /// Whether a limit or an open circuit rejected the call.
    pub(crate) is_over_limit: bool,
    pub(crate) history: AttemptHistory,
    is_finished: bool,
}

/// A call in progress, without the references that tie a [`CallRecord`] to one future.
pub(crate) struct SuspendedRecord {
    began: Instant,
    span: Option<TraceSpan>,
    tally: Option<(Arc<ServiceState>, CallerTicket)>,
    admission: Option<Admission>,
}

impl<'a> CallRecord<'a> {
    /// Sets a call aside while its only attempt runs.
    pub(crate) fn suspend(mut self) -> SuspendedRecord {
        self.is_finished = true;
        SuspendedRecord {
            began: self.began,
            span: self.span.take(),
            tally: self.tally.take(),
            admission: self.admission.take(),
        }
    }

    /// Continues a suspended call, whose attempt has ended as `last`.
    pub(crate) fn resume(
        router: &'a CallRouter,
        call: &'a CallSpec<'a>,
        path: &'a str,
        suspended: SuspendedRecord,
        last: AttemptState,
    ) -> Self {
        let SuspendedRecord { began, span, tally, admission } = suspended;
        let history = AttemptHistory { attempts: 1, last, ..AttemptHistory::default() };
        CallRecord {
            router,
            call,
            path,
            began,
            span,
            tally,
            turn: 0,
            admission,
            is_over_limit: false,
            history,
            is_finished: false,
        }
    }

    pub(crate) fn new(router: &'a CallRouter, call: &'a CallSpec<'a>, path: &'a str, span: Option<TraceSpan>) -> Self {
        CallRecord {
            router,
            call,
            path,
            began: Instant::now(),
            span,
            tally: None,
            turn: 0,
            admission: None,
            is_over_limit: false,
            history: AttemptHistory::default(),
            is_finished: false,
        }
    }

    /// Counts the call for its service. Returns false if it has been counted already, or is a request for descriptors: looking
    /// at a service must not change its statistics or use up its limits.
    pub(crate) fn count_once(&mut self, rotation: &BalancerPool) -> bool {
        if self.tally.is_some() || is_reflection(self.call, self.path) {
            return false;
        }
        let tally = rotation.state.clone();
        self.turn = tally.calls.fetch_add(1, Ordering::Relaxed);
        tally.calls_metric.inc();
        let ticket = tally.meter.begin(&self.call.caller, self.call.client_name());
        if ticket.is_omitted {
            self.router.shared.metrics.callers_left_out.inc();
        }
        self.tally = Some((tally, ticket));
        true
    }

    /// Records the call's result, which is `None` if its future was dropped.
    pub(crate) fn finish(&mut self, result: Option<&Result<(), CallError>>) {
        self.is_finished = true;
        let now = Instant::now();
        let is_late = result.is_none() && self.call.deadline.is_some_and(|deadline| deadline <= now);
        let AttemptState { instance, response } = self.history.last;
        let code = result_code(result, &response, is_late);
        let verdict = Verdict::of(result, &response, is_at_deadline(self.began, self.call.deadline, now));

        if let Some(admission) = self.admission.take() {
            let success =
                CircuitOutcome::Success { latency_us: (response.began.unwrap_or(now) - self.began).as_micros() as u64 };
            admission.finish(match verdict {
                // A fault was injected, or there was no instance.
                _ if self.history.attempts == 0 => CircuitOutcome::Neutral,
                Verdict::Success => success,
                // Clients end many streams by cancelling them, and such a probe must be able to close a circuit.
                Verdict::Cancelled if response.began.is_some() => success,
                Verdict::Failure => CircuitOutcome::Failure,
                Verdict::MissedDeadline => CircuitOutcome::MissedDeadline,
                Verdict::Throttled | Verdict::Cancelled | Verdict::Rejected => CircuitOutcome::Neutral,
            });
        }
        let finished = FinishedCall {
            caller: &self.call.caller,
            caller_name: self.call.client_name(),
            namespace: self.call.namespace,
            service: self.call.service,
            method: self.call.method,
            path: self.path,
            instance,
            attempts: self.history.attempts,
            result: if self.is_over_limit { CallResult::Rejected } else { client_result(verdict, result) },
            code,
            status: response.status,
            error: own_error(result),
            latency: response.began.unwrap_or(now) - self.began,
        };
        if let Some((tally, ticket)) = self.tally.take() {
            tally.times.record(code, (now - self.began).as_secs_f64());
            tally.meter.record(ticket, &finished);
        } else if !is_reflection(self.call, self.path) || finished.error.is_some_and(is_denial) {
            self.router.stats.record_unrouted(&finished);
        }
        if let Some(span) = self.span.as_mut().filter(|_| code != OK) {
            span.failed(code);
        }
        match result {
            Some(Err(CallError::Failed(failed))) => self.note_failure(&failed.error.message, now),
            _ if is_late => self.note_failure("its deadline passed", now),
            _ => {}
        }
    }

    fn note_failure(&mut self, cause: &str, now: Instant) {
        self.history.mark_tried(self.history.last.instance);
        self.router.note_failure(self.call, &self.history.tried, cause, now);
    }
}

impl Drop for CallRecord<'_> {
    fn drop(&mut self) {
        if !self.is_finished {
            self.finish(None);
        }
    }
}

/// Returns the metric label of a result, which is `None` if the future was dropped. `is_late` means that the deadline had passed by then.
pub(super) fn result_code(
    result: Option<&Result<(), CallError>>,
    response: &ResponseProgress,
    is_late: bool,
) -> &'static str {
    match result {
        Some(Ok(())) => response.status.map_or(OK, ResponseStatus::label),
        None if is_late => reason(ErrorCode::Deadline),
        None | Some(Err(CallError::Gone)) => CANCELLED,
        Some(Err(CallError::Reset(_))) => RESET,
        Some(Err(CallError::Failed(failed))) => reason(failed.error.code()),
    }
}

/// Returns the error with which Weft itself ended a call or an attempt.
pub(super) fn own_error(result: Option<&Result<(), CallError>>) -> Option<ErrorCode> {
    if let Some(Err(CallError::Failed(failed))) = result { Some(failed.error.code()) } else { None }
}

/// For its client, a call has also failed if Weft found no instance for it or aborted it on purpose.
pub(super) fn client_result(verdict: Verdict, result: Option<&Result<(), CallError>>) -> CallResult {
    use ErrorCode::{Deadline, NoInstance, NoOwner, NotOwner, NotReady, OutcomeUnknown, Unreachable};
    match own_error(result) {
        Some(Deadline | NoInstance | NoOwner | NotOwner | NotReady | OutcomeUnknown | Unreachable) => {
            CallResult::Failure
        }
        _ => verdict.call_result(),
    }
}
