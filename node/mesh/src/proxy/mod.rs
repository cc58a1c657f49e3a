//! Proxies one call from a client of this node: checks, admission, attempts and retries, in that order.

pub(crate) mod attempt;
pub(crate) mod buffered;
pub(crate) mod hedge;
pub(crate) mod instance_wait;
pub(crate) mod mirror;
pub(crate) mod outcome;
pub(crate) mod pushback;
pub(crate) mod response_gate;
pub(crate) mod retry;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};
use weft_cluster_registry::registry::names;
use weft_cluster_routing::route::RetryPlan;
use weft_telemetry::{GaugeGuard, SpanKind, TraceSpan};

use crate::balance::balancer::BalancerPool;
use crate::call::CallSpec;
use crate::call::body::{BodySource, CallClient, ReplayableRequest};
use crate::call::failure::CallError;
use crate::call::protocol::{Head, Protocol};
use crate::call::relay::while_connected;
use crate::call::run_limits::RunTimer;
use crate::call::upload::{TrackedBody, UploadProgress};
use crate::checks::authorization::allowed;
use crate::forward::ownership;
use crate::{CallProxy, CallRouter};
use attempt::{AttemptContext, AttemptEnd, AttemptState};
use instance_wait::InstanceWait;
use outcome::CallRecord;
use response_gate::HeldResponse;
use retry::{NextStep, next_step, start_attempt};

/// How long a hedged call waits for the rest of its request. Many clients send the headers separately.
const WHOLE_REQUEST_WAIT: Duration = Duration::from_millis(20);

/// A complete error response that was retried. The client receives it if no later attempt gets a response.
type Fallback<P> = Option<(Box<HeldResponse<P>>, AttemptState)>;

impl<P: Protocol> CallProxy<P> {
    /// Proxies a call to an instance of its service, and the response to `client`. Dropping the future cancels the call.
    ///
    /// # Errors
    /// Returns the reason why there is no complete response. `client` may have received part of it.
    pub async fn proxy(
        &self,
        call: &CallSpec<'_>,
        head: &P::Request,
        body: impl BodySource<P>,
        client: &mut impl CallClient<P>,
    ) -> Result<(), CallError> {
        let span = self.router.span(call);
        // Rare paths are boxed throughout, so that they do not enlarge the future of every call.
        let within = span.as_ref().map(|span| Box::new((call.traced(span.trace()), head.traced(span.trace()))));
        let (call, head) = match within.as_deref() {
            Some((call, within)) => (call, within.as_ref().unwrap_or(head)),
            None => (call, head),
        };
        let mut record = CallRecord::new(&self.router, call, head.path(), span);
        let upload = UploadProgress::new(record.began);
        let mut request = ReplayableRequest::new(head, call.deadline, TrackedBody { source: body, upload: &upload });
        let result = self.check_and_proxy(&mut request, &upload, client, &mut record).await;
        record.finish(Some(&result));
        result
    }

    /// Takes only references. With a larger argument, the compiler copies the whole future twice.
    async fn check_and_proxy(
        &self,
        request: &mut ReplayableRequest<'_, P, impl BodySource<P>>,
        upload: &UploadProgress,
        client: &mut impl CallClient<P>,
        record: &mut CallRecord<'_>,
    ) -> Result<(), CallError> {
        let router = &self.router;
        let CallRecord { call, path, began, .. } = *record;
        let _open = GaugeGuard::new(&router.shared.metrics.open);
        router.check_hops(call)?;
        router.check_quota(call, path, began)?;
        request.timer = client.run_limits().map(|limits| RunTimer::new(limits.timeout));
        request.gather()?;

        let mut fallback = None;
        let result = {
            let mut attempts = pin!(self.proxy_with_retries(request, upload, client, record, &mut fallback));
            if router.view.borrow().enforces_access {
                let denied = Box::pin(router.denied(call, path));
                tokio::select! {
                    biased;
                    denial = denied => Err(denial.into()),
                    result = &mut attempts => result,
                }
            } else {
                attempts.await
            }
        };
        match (result, fallback) {
            (Err(CallError::Failed(_)), Some((response, state))) if !client.is_answered() => {
                record.history.last = state;
                Box::pin(response.deliver(client)).await
            }
            (Err(CallError::Failed(last)), _) if last.not_sent && record.history.may_have_run => {
                Err(CallError::unknown(format!(
                    "an earlier attempt may have run; the last attempt failed: {}",
                    last.error.message
                )))
            }
            (result, _) => result,
        }
    }

    /// Makes attempts until one is final, and returns its result.
    async fn proxy_with_retries(
        &self,
        request: &mut ReplayableRequest<'_, P, impl BodySource<P>>,
        upload: &UploadProgress,
        client: &mut impl CallClient<P>,
        record: &mut CallRecord<'_>,
        fallback: &mut Fallback<P>,
    ) -> Result<(), CallError> {
        let router = &*self.router;
        let CallRecord { call, path, began, .. } = *record;
        let mut wait = InstanceWait::default();
        let mut is_first_attempt = true;
        // The first round follows the call's arrival without a wait, so it needs no clock read.
        let mut arrival = Some(began);
        loop {
            let now = arrival.take().unwrap_or_else(Instant::now);
            let view = router.view.borrow().clone();
            if view.enforces_access {
                allowed(&view, call, path)?;
            }
            let rotation = match router.balancer_pools.get(&view, call.namespace, call.service) {
                Ok(rotation) => rotation,
                Err(unknown) => {
                    Box::pin(router.wait_for_instance(&view, call, &mut wait, unknown, client)).await?;
                    continue;
                }
            };
            if record.count_once(&rotation) && !rotation.service.record().policies.is_empty() {
                self.apply_policies(&rotation, request, client, record).await?;
                // The view may have changed meanwhile.
                continue;
            }

            let mut plan = router.retry_plan(&rotation, call, path);
            if let Some(limits) = client.run_limits().filter(|_| plan.idempotent) {
                plan.attempts_max = plan.attempts_max.min(limits.attempts_max);
            }
            let head = request.head();
            let context = AttemptContext { router, rotation: &rotation, call, head, upload, plan, turn: record.turn };
            let history = &mut record.history;
            let start = match start_attempt(&context, path, history, now) {
                Ok(start) => start,
                Err(no_instance) => {
                    Box::pin(router.wait_for_instance(&view, call, &mut wait, no_instance, client)).await?;
                    continue;
                }
            };
            let hedge_delay =
                context.hedge_delay().filter(|_| start.may_retry && start.choice.is_some() && request.timer.is_none());
            let hedge_body = match hedge_delay {
                Some(_) => Box::pin(whole_body(request)).await?,
                None => None,
            };
            let end = match hedge_delay.zip(hedge_body) {
                Some((delay, body)) => {
                    Box::pin(self.hedged_attempt(&context, start, delay, body.concat().into(), client, history)).await
                }
                None => self.attempt(&context, start, request, client, &mut history.last).await,
            };
            if std::mem::take(&mut is_first_attempt) && rotation.mirrors(call, path, context.turn) {
                self.mirror(&rotation, call, request, context.turn);
            }
            if end.result.is_ok() && end.held.is_none() {
                return Ok(());
            }

            history.mark_tried(history.last.instance);
            if let Some(response) = &end.held {
                history.pushback.record(response, history.last.response.status, &*router.host);
            }
            if !matches!(&end.result, Err(CallError::Failed(failed)) if failed.not_sent) {
                client.attempt_failed(
                    history.last.response.status,
                    end.held.as_ref().is_some_and(|held| held.requests_pause()),
                );
            }
            let step = match client.run_limits() {
                Some(limits) if limits.attempts_max == 0 => NextStep::Finish,
                _ => next_step(&context, start, &end, history, request.is_replayable(), client.is_answered()),
            };
            match (step, end) {
                (NextStep::Retry { backoff }, AttemptEnd { result, held }) => {
                    history.may_have_run |= !matches!(&result, Err(CallError::Failed(failed)) if failed.not_sent);
                    if let (Ok(()), Some(response)) = (result, held) {
                        *fallback = Some((response, history.last));
                    }
                    rotation.state.retries_metric.inc();
                    if !backoff.is_zero() {
                        while_connected(client, Box::pin(sleep(backoff)).as_mut()).await?;
                    }
                }
                (NextStep::AwaitView, AttemptEnd { result: Err(failure), .. }) => {
                    history.attempts -= 1;
                    Box::pin(router.wait_for_view(&view, call, &mut wait, failure, client)).await?;
                }
                (_, AttemptEnd { result, held }) => {
                    if let Some(response) = held {
                        Box::pin(response.deliver(client)).await?;
                    }
                    return result;
                }
            }
            request.rewind();
        }
    }

    /// Applies the policies that act once per call: limits and fault injection.
    pub(super) async fn apply_policies(
        &self,
        rotation: &Arc<BalancerPool>,
        request: &mut ReplayableRequest<'_, P, impl BodySource<P>>,
        client: &mut impl CallClient<P>,
        record: &mut CallRecord<'_>,
    ) -> Result<(), CallError> {
        let router = &self.router;
        let CallRecord { call, path, turn, began, .. } = *record;
        if let Some(limits) = &rotation.limits {
            // A pending call must not occupy the flow-control window that the calls ahead of it need.
            let head = request.head();
            let admitting = async { Ok(router.admit(limits, rotation, call, head, turn, began).await) };
            let admitted = Box::pin(ownership::wait(request, client, admitting)).await?;
            record.is_over_limit = admitted.is_err();
            if record.is_over_limit {
                router.return_quota(&rotation.view, call);
            }
            record.admission = Some(admitted?);
        }
        if let Some(fault) = router.fault(&rotation.service, call, path, turn) {
            Box::pin(router.inject(fault, call, client)).await?;
        }
        Ok(())
    }
}

/// Returns a copy of the request's body, if it is small and arrives promptly.
async fn whole_body<P: Protocol>(
    request: &mut ReplayableRequest<'_, P, impl BodySource<P>>,
) -> Result<Option<Vec<Bytes>>, CallError> {
    timeout(WHOLE_REQUEST_WAIT, request.buffer()).await.unwrap_or(Ok(()))?;
    Ok(request.take_whole().inspect(|_| request.rewind()))
}

impl CallRouter {
    /// Begins the call's span, if it is traced.
    pub(super) fn span(&self, call: &CallSpec<'_>) -> Option<TraceSpan> {
        let span =
            self.tracer.begin(&call.caller.trace, SpanKind::Server, || format!("{}/{}", call.service, call.method))?;
        let namespace = names::namespace_or_default(call.namespace);
        let span = span.with("rpc.service", call.service).with("rpc.method", call.method);
        Some(span.with("service.namespace", namespace).with("weft.caller", call.client_name().unwrap_or_default()))
    }

    fn retry_plan<'a>(&self, rotation: &'a BalancerPool, call: &CallSpec<'_>, path: &str) -> RetryPlan<'a> {
        let service = &rotation.service;
        let idempotent = !call.once && (call.idempotent || service.is_idempotent(call.service, call.method));
        let plan = RetryPlan::new(call.policy(service, path).retry(), idempotent, self.shared.config.attempts_max);
        // A label on a namespace must not make an application run a request twice.
        if service.is_implicit() { plan.without_default_statuses() } else { plan }
    }

    /// Converts a time to the clock of balancing and outlier detection.
    pub(super) fn micros(&self, at: Instant) -> u64 {
        (at - self.started).as_micros() as u64
    }
}
