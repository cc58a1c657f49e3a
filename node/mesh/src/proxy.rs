//! Proxies one call from a client of this node, from the first attempt to its result.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::time::{Instant, timeout_at};
use weft_cluster::access::{self, On};
use weft_cluster::caller::Proof;
use weft_cluster::errors::{error, over};
use weft_cluster::ids::InstanceId;
use weft_cluster::quota;
use weft_cluster::registry::names::{self, shown};
use weft_cluster::route::{self, Failed as Try};
use weft_cluster::view::ClusterView;
use weft_proto::v1::{Error, ErrorCode, Permission, Retry};
use weft_telemetry::{GaugeGuard, SpanKind, TraceSpan};

use super::balancer::{Member, Rotation};
use super::body::{BodySource, CallClient, ReplayableRequest};
use super::call::CallSpec;
use super::failure::{CallError, ProxyFailure};
use super::instance_wait::{LastPassed, Watched};
use super::outcome::{Timed, Told};
use super::protocol::Head;
use super::relay::beside;
use super::sampling::Open;
use super::{CallProxy, CallRouter, Protocol};

/// What one call has tried so far.
pub(super) struct Tries {
    attempts: u32,
    /// Those that have failed.
    instances: Vec<InstanceId>,
    /// Where it is now, or was last.
    at: Option<InstanceId>,
    timed: Timed,
    /// It waits for an instance until then.
    until: Option<Instant>,
    /// One of them may have run.
    sent: bool,
    /// This node's view has all that the registry had when the call came.
    up_to_date: bool,
}

impl Tries {
    fn new(deadline: Option<Instant>, span: Option<TraceSpan>) -> Tries {
        let timed = Timed::new(deadline, span);
        Tries { attempts: 0, instances: Vec::new(), at: None, timed, until: None, sent: false, up_to_date: false }
    }

    /// Where it has been, in that order.
    pub(super) fn tried(&self) -> impl Iterator<Item = InstanceId> {
        let last = self.at.filter(|at| self.instances.last() != Some(at));
        self.instances.iter().copied().chain(last)
    }
}

impl<P: Protocol> CallProxy<P> {
    /// Proxies a call to an instance of its service, and the response to `client`. Dropping the future cancels the call.
    ///
    /// # Errors
    /// Returns the reason why there is no complete response. `client` may have received part of it.
    pub async fn carry(
        &self,
        call: &CallSpec<'_>,
        head: &P::Request,
        body: impl BodySource<P>,
        client: &mut impl CallClient<P>,
    ) -> Result<(), CallError> {
        let span = self.router.span(call);
        // A box, so that it takes no room in calls without a span.
        let within = span.as_ref().map(|span| Box::new((call.traced(span.trace()), head.traced(span.trace()))));
        let (call, head) = match within.as_deref() {
            Some((call, within)) => (call, within.as_ref().unwrap_or(head)),
            None => (call, head),
        };
        let mut client = Told::new(client);
        let mut open = Open::new(&self.router, call, Tries::new(call.deadline, span));
        let ended = self.carry_on(call, head, body, &mut client, &mut open.tries).await;
        open.tries.timed.ended(client.code(&ended));
        open.end(&ended);
        ended
    }

    async fn carry_on(
        &self,
        call: &CallSpec<'_>,
        head: &P::Request,
        body: impl BodySource<P>,
        client: &mut impl CallClient<P>,
        tries: &mut Tries,
    ) -> Result<(), CallError> {
        let router = &self.router;
        let _open = GaugeGuard::new(&router.shared.metrics.open);
        router.check_hops(call)?;
        router.check_quota(call)?;
        let passed = LastPassed::new();
        let mut request = ReplayableRequest::new(head, call.deadline, Watched { source: body, passed: &passed });
        request.gather()?;
        let ended = {
            let mut trying = pin!(self.try_again(call, &mut request, &passed, client, tries));
            if router.enforces_access {
                // A box of its own, so that it takes no room where access is not enforced.
                let refused = Box::pin(router.refused(call));
                tokio::select! { biased; refusal = refused => Err(refusal.into()), ended = &mut trying => ended }
            } else {
                trying.await
            }
        };
        match ended {
            // That the last try has not run says nothing of those before it.
            Err(CallError::Failed(last)) if last.not_sent && tries.sent => Err(CallError::unknown(format!(
                "an earlier attempt may have run; the last attempt failed: {}",
                last.error.message
            ))),
            ended => ended,
        }
    }

    /// Tries until there is an outcome: that of the last try.
    async fn try_again(
        &self,
        call: &CallSpec<'_>,
        request: &mut ReplayableRequest<'_, P, impl BodySource<P>>,
        passed: &LastPassed,
        client: &mut impl CallClient<P>,
        tries: &mut Tries,
    ) -> Result<(), CallError> {
        let router = &self.router;
        loop {
            let view = router.view.borrow().clone();
            if router.enforces_access {
                allowed(&view, call)?;
            }
            let (rotation, chosen) = match router.choose(&view, call, tries) {
                Ok(chosen) => chosen,
                Err(refusal) if !route::is_settling(&view, call.namespace, call.service) => {
                    if std::mem::replace(&mut tries.up_to_date, true) {
                        return Err(refusal.into());
                    }
                    // A box of its own, as below.
                    let mut catching_up = Box::pin(router.catch_up(call.deadline));
                    if !beside(client, catching_up.as_mut()).await?? {
                        return Err(unsure(refusal).into());
                    }
                    continue;
                }
                Err(refusal) => {
                    // A box of its own, so that it takes no room in calls that do not wait.
                    Box::pin(router.wait(&view, call, tries, unsure(refusal).into(), client)).await?;
                    continue;
                }
            };
            let member = &rotation.members[chosen];
            tries.attempts += 1;
            tries.at = Some(member.id());
            let failed = match self.attempt(member, call, request, passed, client).await {
                Err(CallError::Failed(failed)) => failed,
                other => return other,
            };
            let (replayable, answered) = (request.is_replayable(), client.is_answered());
            tries.instances.push(member.id());
            // It has waited for room already, where there was any.
            let full = failed.error.code() == ErrorCode::Overloaded && rotation.is_tried(&tries.instances);
            if full || !router.may_retry(&failed, tries.attempts, call, &rotation, replayable, answered) {
                return Err(CallError::Failed(failed));
            }
            tries.sent |= !failed.not_sent;
            if failed.homeless && rotation.is_tried(&tries.instances) {
                // The home node or the link to it knows before the view does that it is gone. This was no try at an instance.
                tries.attempts -= 1;
                Box::pin(router.wait(&view, call, tries, CallError::Failed(failed), client)).await?;
            } else {
                rotation.tally.retries_metric.inc();
            }
            request.rewind();
        }
    }

    /// Makes a call once.
    async fn attempt(
        &self,
        member: &Member,
        call: &CallSpec<'_>,
        request: &mut ReplayableRequest<'_, P, impl BodySource<P>>,
        passed: &LastPassed,
        client: &mut impl CallClient<P>,
    ) -> Result<(), CallError> {
        let router = &self.router;
        let began = Instant::now();
        request.left(began)?;
        let _in_flight = member.seen.enter();
        let on_head = || {
            let took = began.elapsed();
            router.shared.metrics.head_seconds.observe(took.as_secs_f64());
            member.seen.answered(router.now_us(), took.min(passed.elapsed()).as_micros() as u64);
        };
        let ended = match member.home == router.me {
            true => self.local(&member.instance, request, client, on_head).await,
            // A box of its own, so that it takes no room in calls that stay here.
            false => Box::pin(self.remote(member, &call.caller, request, client, on_head)).await,
        };
        if let Err(CallError::Failed(failed)) = &ended
            && failed.unreachable
        {
            let (now_us, backoff) = (router.now_us(), router.shared.config.instance_backoff);
            if member.seen.leave_out(now_us, now_us + backoff.as_micros() as u64) {
                router.note_left_out(call, member, &failed.error.message);
            }
        }
        ended
    }
}

/// Whether the caller may call the service. One that is not known here is for the rest to refuse.
fn allowed(view: &ClusterView, call: &CallSpec<'_>) -> Result<(), Error> {
    let service = route::service(view, call.namespace, call.service);
    let on = service.map_or(On::Anything, |service| On::Service(call.namespace, &service.record().name));
    access::check(view, &call.caller, Permission::Call, on)
}

impl CallRouter {
    /// What is seen of a call in its trace.
    fn span(&self, call: &CallSpec<'_>) -> Option<TraceSpan> {
        let span =
            self.tracer.begin(&call.caller.trace, SpanKind::Server, || format!("{}/{}", call.service, call.method))?;
        let namespace = names::namespace_or_default(call.namespace);
        let span = span.with("rpc.service", call.service).with("rpc.method", call.method);
        Some(span.with("service.namespace", namespace).with("weft.caller", call.client_name().unwrap_or_default()))
    }

    /// Resolves when the caller may not make the call any more.
    async fn refused(&self, call: &CallSpec<'_>) -> Error {
        let mut view = self.view.clone();
        loop {
            if let Err(refusal) = allowed(&view.borrow_and_update(), call) {
                self.audit.note(&call.caller, "call", || format!("service {}", shown(call.service)), Some(&refusal));
                return refusal;
            }
            if view.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Takes a call from the quota of its namespace, for which its connection counts if it is the first over it.
    fn check_quota(&self, call: &CallSpec<'_>) -> Result<(), Error> {
        let (view, caller) = (self.view.borrow(), &call.caller);
        // Nodes call handlers. And whoever may not call takes nothing from those who may: that is refused in its turn.
        let takes = view.registry.quota(call.namespace).is_some() || caller.via.is_new();
        if !takes || caller.proof == Proof::Node || (self.enforces_access && allowed(&view, call).is_err()) {
            return Ok(());
        }
        let connected = quota::connect(&view, caller, call.namespace);
        let taken = connected.and_then(|()| self.quotas.call(&view, call.namespace, self.now_us()));
        taken.inspect_err(|_| {
            self.shared.metrics.over_quota.inc();
        })
    }

    fn check_hops(&self, call: &CallSpec<'_>) -> Result<(), CallError> {
        let hops_max = self.shared.config.hops_max;
        if call.hops < hops_max {
            return Ok(());
        }
        let message = format!(
            "call loop detected: the hop count is {} (calls.hops_max is {hops_max}); an instance of {} is a Weft node \
             or calls itself",
            call.hops, call.service,
        );
        Err(CallError::refused(ErrorCode::Loop, message))
    }

    /// The instance that a call goes to next: its place in the rotation.
    fn choose(
        &self,
        view: &Arc<ClusterView>,
        call: &CallSpec<'_>,
        tries: &mut Tries,
    ) -> Result<(Arc<Rotation>, usize), Error> {
        let rotation = self.rotations.get(view, call.namespace, call.service)?;
        let is_first = tries.timed.tally.is_none();
        if is_first {
            tries.timed.tally = Some(rotation.tally.clone());
            rotation.tally.calls.fetch_add(1, Ordering::Relaxed);
            rotation.tally.calls_metric.inc();
            if call.client_name().is_some_and(|client| !rotation.tally.callers.note(client)) {
                self.shared.metrics.callers_left_out.inc();
            }
        }
        let now_us = self.now_us();
        let chosen = rotation.choose(call.key, &tries.instances, self.roll(), now_us)?;
        if is_first {
            self.note_choice(call, &rotation, chosen, now_us);
        }
        Ok((rotation, chosen))
    }

    /// Waits until the view is another one: it may have an instance for the call then.
    ///
    /// # Errors
    /// `failure` if that takes too long, or too many calls wait already; `Gone` if the client does not wait.
    async fn wait<P: Protocol>(
        &self,
        view: &Arc<ClusterView>,
        call: &CallSpec<'_>,
        tries: &mut Tries,
        failure: CallError,
        client: &mut impl CallClient<P>,
    ) -> Result<(), CallError> {
        let config = &self.shared.config;
        let (now, deadline) = (Instant::now(), call.deadline);
        let until = *tries.until.get_or_insert_with(|| {
            let until = now + config.instance_wait;
            deadline.map_or(until, |deadline| deadline.min(until))
        });
        let Some(_waiting) = self.wait_in_line().filter(|_| now < until) else { return Err(failure) };
        let mut views = self.view.clone();
        let changed = pin!(timeout_at(until, async { views.wait_for(|new| !Arc::ptr_eq(new, view)).await.is_ok() }));
        match beside(client, changed).await? {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(failure),
        }
    }

    /// Waits until this node's view has all that the registry has now: what it lacks then is not there. False if that takes longer
    /// than `calls.instance_wait`, or than until `deadline`.
    ///
    /// # Errors
    /// `OVERLOADED`: too many calls wait.
    pub(super) async fn catch_up(&self, deadline: Option<Instant>) -> Result<bool, Error> {
        let config = &self.shared.config;
        let Some(_waiting) = self.wait_in_line() else {
            let max = config.waiting_max;
            let message = format!("the queue of calls waiting for an instance is full (calls.waiting_max is {max})");
            return Err(over(ErrorCode::Overloaded, "calls.waiting_max", max as u64, message));
        };
        let until = Instant::now() + config.instance_wait;
        let mut views = self.view.clone();
        let caught_up = timeout_at(deadline.map_or(until, |deadline| deadline.min(until)), async {
            let index = self.news.index().await.ok()?;
            let has = |view: &Arc<ClusterView>| view.registry.applied().map_or(0, |at| at.index) >= index;
            views.wait_for(has).await.ok().map(drop)
        });
        Ok(matches!(caught_up.await, Ok(Some(()))))
    }

    fn may_retry(
        &self,
        failed: &ProxyFailure,
        attempts: u32,
        call: &CallSpec<'_>,
        rotation: &Rotation,
        replayable: bool,
        answered: bool,
    ) -> bool {
        let idempotent = !call.once && (call.idempotent || rotation.service.is_idempotent(call.service, call.method));
        // What was refused for good will be refused again, and what is late is late.
        let hopeless = !matches!(
            failed.error.code(),
            ErrorCode::Unreachable | ErrorCode::Overloaded | ErrorCode::NotReady | ErrorCode::OutcomeUnknown
        );
        let failed = Try { attempts, not_sent: failed.not_sent, idempotent, replayable, answered };
        let budget = || rotation.tally.may_retry(self.now_us());
        !hopeless && route::may_retry(failed, self.shared.config.attempts_max, budget)
    }
}

/// A refusal of a node whose copy of the registry may be old: what it does not know may be there, so nothing is refused for
/// good.
fn unsure(refusal: Error) -> Error {
    match refusal.retry() {
        Retry::Never => {
            let message =
                format!("{}, as far as this node knows: the registry's leader is not responding", refusal.message);
            error(ErrorCode::NotReady, message)
        }
        _ => refusal,
    }
}
