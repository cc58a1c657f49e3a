//! One attempt of a call at one instance, and its effect on that instance's scores.

use std::pin::pin;
use std::time::Duration;

use futures::FutureExt;
use futures::future::select;
use tokio::time::Instant;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::InstanceId;
use weft_cluster_registry::policy::{Outcome, ResponseStatus};
use weft_cluster_routing::route::{self, RetryPlan};

use super::outcome::{client_result, own_error, result_code};
use super::response_gate::{HeldResponse, ResponseGate};
use crate::balance::balancer::{BalancerPool, Member};
use crate::balance::selection::{Choice, Selection};
use crate::call::CallSpec;
use crate::call::body::{BodySource, CallClient, ReplayableRequest};
use crate::call::failure::CallError;
use crate::call::protocol::{Head, Protocol};
use crate::call::upload::UploadProgress;
use crate::call::verdict::{ResponseProgress, Verdict, is_at_deadline};
use crate::checks::authorization::is_reflection;
use crate::stats::FinishedCall;
use crate::{CallProxy, CallRouter};

/// Many clients keep their timeout to themselves and just disconnect. A call that is cancelled after this long without a
/// response is therefore judged like one that missed its deadline.
const ABANDONED_AFTER: Duration = Duration::from_secs(1);

/// The inputs that all attempts of a call share while the view is the same.
pub(crate) struct AttemptContext<'a, P: Protocol> {
    pub(crate) router: &'a CallRouter,
    pub(crate) rotation: &'a BalancerPool,
    pub(crate) call: &'a CallSpec<'a>,
    pub(crate) head: &'a P::Request,
    pub(crate) upload: &'a UploadProgress,
    pub(crate) plan: RetryPlan<'a>,
    /// See `Selection::turn`.
    pub(crate) turn: u64,
}

impl<P: Protocol> AttemptContext<'_, P> {
    pub(crate) fn attempt_timeout(&self) -> Option<Duration> {
        self.plan.attempt_timeout_ms().map(|timeout_ms| Duration::from_millis(timeout_ms.into()))
    }

    pub(crate) fn hedge_delay(&self) -> Option<Duration> {
        self.plan.hedge_after_ms().map(|delay_ms| Duration::from_millis(delay_ms.into()))
    }

    /// Returns the instance that owns the call's key now.
    fn key_owner(&self) -> Option<&Member> {
        let BalancerPool { view, service, members, .. } = self.rotation;
        let owner = route::key_owner(view, service, self.call.key?).ok()?;
        members.iter().find(|member| member.instance.id == owner.instance.id)
    }

    pub(crate) fn selection<'s>(&'s self, tried: &'s [InstanceId], now: Instant) -> Selection<'s, P::Request> {
        let AttemptContext { router, rotation, call, head, turn, .. } = *self;
        Selection { router, rotation, call, head, turn, tried, now_us: self.router.micros(now) }
    }
}

/// Where and when an attempt starts.
#[derive(Clone, Copy)]
pub(crate) struct AttemptStart {
    /// The instance, or `None` for the owner of the call's key.
    pub(crate) choice: Option<Choice>,
    /// Whether another attempt may follow, so that an error response must be held.
    pub(crate) may_retry: bool,
    /// The position among the call's attempts, from 1.
    pub(crate) number: u32,
    pub(crate) at: Instant,
}

/// The state of an attempt. It belongs to the caller, so that it outlives a cancelled attempt.
#[derive(Clone, Copy, Default)]
pub(crate) struct AttemptState {
    pub(crate) instance: Option<InstanceId>,
    pub(crate) response: ResponseProgress,
}

/// The end of an attempt.
pub(crate) struct AttemptEnd<P: Protocol> {
    pub(crate) result: Result<(), CallError>,
    /// The response that the client has not received. If `result` is `Ok`, it is complete and has a retryable status.
    pub(crate) held: Option<Box<HeldResponse<P>>>,
}

impl<P: Protocol> From<CallError> for AttemptEnd<P> {
    fn from(error: CallError) -> Self {
        AttemptEnd { result: Err(error), held: None }
    }
}

impl<P: Protocol> CallProxy<P> {
    /// Sends a call to one instance.
    pub(crate) async fn attempt(
        &self,
        context: &AttemptContext<'_, P>,
        start: AttemptStart,
        request: &mut ReplayableRequest<'_, P, impl BodySource<P>>,
        client: &mut impl CallClient<P>,
        state: &mut AttemptState,
    ) -> AttemptEnd<P> {
        let member = start.choice.map(|choice| &context.rotation.members[choice.index]);
        *state = AttemptState { instance: member.map(Member::id), response: ResponseProgress::default() };
        let mut recorder = AttemptRecorder { context, start, state, is_recorded: false };
        let load = member.map(|member| member.stats.enter());
        let awaited = member.or_else(|| context.key_owner()).map(|member| member.stats.meter.responses.begin());

        let AttemptState { instance, response } = &mut *recorder.state;
        let probed = member.filter(|_| start.choice.is_some_and(|choice| choice.is_probe));
        let mut gate = ResponseGate::new(client, context, response, probed, start, load, awaited);
        let anonymous = context.rotation.service.is_external().then(|| Box::new(Caller::anonymous()));
        let caller = anonymous.as_deref().unwrap_or(&context.call.caller);
        let timer = request.timer.clone();
        let mut result = {
            // The rarer paths are boxed, so that they do not enlarge the future of a local call.
            let sending = pin!(async {
                match (request.time_left(start.at), member) {
                    (Err(late), _) => Err(late),
                    (Ok(_), Some(member)) if context.router.network_rules(context.call).is_some() => {
                        let sending = Box::pin(self.send_to(member, caller, request, &mut gate));
                        let service = context.rotation.service.record();
                        let excluded = Box::pin(context.router.excluded(context.call, service, &member.instance));
                        select(excluded.map(Err), sending).await.factor_first().0
                    }
                    (Ok(_), Some(member)) => self.send_to(member, caller, request, &mut gate).await,
                    (Ok(_), None) => {
                        Box::pin(self.call_owner(context.call, context.upload.began(), request, &mut gate, instance))
                            .await
                    }
                }
            });
            match &timer {
                Some(timer) => Box::pin(timer.limit(sending)).await,
                None => sending.await,
            }
        };
        let held = gate.take_held();
        drop(gate);

        if recorder.state.response.timed_out {
            result = Err(CallError::attempt_timed_out(context.attempt_timeout().unwrap_or_default()));
        }
        recorder.record(Some(&result));
        AttemptEnd { result, held }
    }
}

impl<P: Protocol> AttemptContext<'_, P> {
    /// Records an attempt that [`CallProxy::attempt`] did not make. `result` is `None` if it was cancelled.
    pub(crate) fn record(&self, start: AttemptStart, mut state: AttemptState, result: Option<&Result<(), CallError>>) {
        AttemptRecorder { context: self, start, state: &mut state, is_recorded: false }.record(result);
    }
}

/// Records an attempt once, also if its future is dropped.
struct AttemptRecorder<'a, P: Protocol> {
    context: &'a AttemptContext<'a, P>,
    start: AttemptStart,
    state: &'a mut AttemptState,
    is_recorded: bool,
}

impl<P: Protocol> Drop for AttemptRecorder<'_, P> {
    fn drop(&mut self) {
        if !self.is_recorded {
            self.record(None);
        }
    }
}

impl<P: Protocol> AttemptRecorder<'_, P> {
    fn record(&mut self, result: Option<&Result<(), CallError>>) {
        self.is_recorded = true;
        let AttemptContext { router, rotation, call, head, upload, .. } = *self.context;
        let member = match self.start.choice {
            Some(choice) => Some(&rotation.members[choice.index]),
            None => rotation.members.iter().find(|member| Some(member.id()) == self.state.instance),
        };
        let Some(member) = member else { return };

        let now = Instant::now();
        let response = &self.state.response;
        let verdict = Verdict::of(result, response, is_at_deadline(upload.began(), call.deadline, now));
        let latency = response.began.unwrap_or(now) - self.start.at;
        if !is_reflection(call, head.path()) {
            member.stats.meter.record(verdict.call_result(), latency);
            if response.began.is_some() {
                router.shared.metrics.head_seconds.observe(latency.as_secs_f64());
            }
            if rotation.state.meter.is_tapped() {
                self.tap(result, verdict, latency);
            }
        }

        let now_us = router.micros(now);
        if let Some(Err(CallError::Failed(failed))) = result
            && failed.unreachable
            && member.stats.mark_unreachable(now_us, now_us + router.shared.config.instance_backoff.as_micros() as u64)
        {
            router.note_unreachable(call, member, &failed.error.message);
        }
        // An instance is not slow while it waits for the rest of the request.
        let upload_idle = match response.began {
            Some(_) => response.upload_idle,
            None if upload.is_complete() => upload.idle_at(now),
            None => Duration::ZERO,
        };
        self.score(member, verdict, latency.min(upload_idle), now_us);
    }

    #[cold]
    fn tap(&self, result: Option<&Result<(), CallError>>, verdict: Verdict, latency: Duration) {
        let AttemptContext { rotation, call, head, .. } = *self.context;
        let AttemptState { instance, response } = *self.state;
        rotation.state.meter.tap(&FinishedCall {
            caller: &call.caller,
            caller_name: call.client_name(),
            namespace: call.namespace,
            service: call.service,
            method: call.method,
            path: head.path(),
            instance,
            attempts: self.start.number,
            result: client_result(verdict, result),
            code: result_code(result, &response, verdict == Verdict::MissedDeadline),
            status: response.status,
            error: own_error(result),
            latency,
        });
    }

    fn score(&self, member: &Member, verdict: Verdict, waited: Duration, now_us: u64) {
        let AttemptContext { rotation, call, head, .. } = *self.context;
        let ejections = &rotation.state.ejections;
        let route = if rotation.members.len() > 1 { route::route_hash(call.method, head.path()) } else { 0 };
        let waited_us = waited.as_micros() as u64;
        let responded = self.state.response.began.is_some();
        let is_overdue = || route::is_overdue(waited_us, rotation.peers_latency_us(member));
        let outcome = match verdict {
            Verdict::Success => Outcome::Success,
            Verdict::Failure if responded && ejections.blames_route(member, route, now_us) => Outcome::Neutral,
            Verdict::Failure | Verdict::Throttled => Outcome::Failure,
            Verdict::MissedDeadline if is_overdue() => Outcome::Failure,
            Verdict::Cancelled if !responded && self.is_abandoned(waited) && is_overdue() => Outcome::Failure,
            Verdict::MissedDeadline | Verdict::Cancelled | Verdict::Rejected => Outcome::Neutral,
        };

        if self.start.choice.is_some_and(|choice| choice.is_probe) {
            let is_excused = outcome == Outcome::Failure && ejections.fails_alone(call);
            ejections.finish_probe(rotation, member, if is_excused { Outcome::Neutral } else { outcome }, now_us);
        } else if outcome == Outcome::Failure && !(verdict == Verdict::Throttled && call.key.is_some()) {
            // A key that is over its own limit must not move the other keys of its instance.
            ejections.record_failure(rotation, member, call, verdict != Verdict::Failure, now_us);
        }
        match outcome {
            Outcome::Success => {
                ejections.record_success(member, call, route);
                member.stats.record_success(self.state.response.status.is_some_and(ResponseStatus::is_error));
            }
            Outcome::Failure => member.stats.record_failure(),
            Outcome::Neutral => {}
        }

        // Only responses measure latency. One wait for a broken or cancelled call would keep calls away from an instance long
        // after it has recovered.
        if verdict == Verdict::Success || (verdict == Verdict::Cancelled && responded) {
            member.stats.record_latency(now_us, waited_us);
        }
    }

    /// Returns whether a cancelled attempt took too long for its client or lost to its hedge. Keyed calls are exempt:
    /// one client's long polls all go to one instance, which its peers cannot be compared with.
    fn is_abandoned(&self, waited: Duration) -> bool {
        let limit = self.context.hedge_delay().map_or(ABANDONED_AFTER, |delay| delay.min(ABANDONED_AFTER));
        self.context.call.key.is_none() && waited >= limit
    }
}
