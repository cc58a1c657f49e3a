//! Forms calls from a session's waiting events, and starts them within the handler's limits.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weft_cluster_base::ids::InstanceId;
use weft_cluster_registry::registry::Service;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::route;
use weft_proto::internal::v1::InstanceRecord;
use weft_proto::v1::{Balance, Delivery, HandlerState};
use weft_telemetry::GaugeGuard;

use super::{CallLimits, CallTarget, HeldEvent, PushSession, PushTask, TICKS_PER_DEADLINE, range_of, renewed};
use crate::handlers::outputs::DeadlineExtender;
use crate::handlers::{DispatcherState, PushSpec, call};

/// Bytes of events in one call; one event may exceed it.
const CALL_BYTES_MAX: usize = 1 << 20;
/// While a call to an instance is in flight, a second one starts only once this many events are waiting, so that events
/// are batched.
const EVENTS_MIN: usize = 64;

impl PushSession<'_> {
    /// Returns the instances that keys map to. Empty if calls need no grouping by instance, because they have one event
    /// each or the service is not keyed.
    pub(super) fn keyed<'v>(&self, view: &'v ClusterView) -> Vec<&'v Arc<InstanceRecord>> {
        let PushSpec { namespace, handler, .. } = &*self.push.spec;
        if self.limits.events_max == 1 {
            return Vec::new();
        }
        let service = route::service(view, namespace, &handler.service).ok();
        let service = service.filter(|service| service.record().balance() == Balance::Keyed);
        service.map_or_else(Vec::new, |service| route::callable(view, service).collect())
    }

    /// Returns the limits of the next calls. A call has one key, so an owned service gets one event per call even with
    /// `HandleBatch`.
    fn current_limits(&self) -> CallLimits {
        if self.limits.events_max == 1 {
            return self.limits;
        }
        let PushSpec { namespace, handler, .. } = &*self.push.spec;
        let view = self.push.shared.view.borrow();
        let is_owned = view.registry.service_of_grpc(namespace, &handler.service).is_some_and(Service::is_owned);
        if is_owned { CallLimits::SINGLE } else { self.limits }
    }

    /// Starts calls for the waiting events, as far as the limits allow.
    pub(super) fn call(&mut self, stopping: bool) {
        let now = Instant::now();
        if stopping || self.wait_out_pause() || self.backoff_until.is_some_and(|until| now < until) {
            return self.pacer.leave_line();
        }
        self.backoff_until = None;
        self.freed.mark_unchanged();
        let was_full = std::mem::replace(&mut self.is_full, false);
        let limits = self.current_limits();
        while self.calls.len() < limits.calls_max
            && self.pending.accepts_outputs()
            && let Some(is_suspect) = self.pass_waiting_suspects()
            && let Some(instance) = self.next(limits)
        {
            let shared = self.push.shared.clone();
            let spec = self.push.spec.clone();
            let Some(mut permit) = self.callee.try_acquire(&spec, instances(&shared, &spec)) else {
                self.is_full = true;
                if !was_full {
                    shared.metrics.full.inc();
                    weft_host::capacity::reached("handlers.calls_max", "events wait for it, or for handlers.bytes_max");
                }
                if !self.callee.serves(spec.group) {
                    let reason =
                        "other consumer groups are using all capacity (handlers.calls_max, handlers.bytes_max)"
                            .to_owned();
                    self.push.health.set(&shared, HandlerState::Waiting, reason);
                }
                break;
            };
            let ack_deadline = self.ack_deadline();
            let deadline = call::deadline(&spec, now, ack_deadline);
            // The latency of a batch follows its size, and so does not show waiting.
            let mut paced = None;
            if limits.events_max == 1 {
                paced = self.pacer.try_start(call_timeout(&shared, &spec, deadline - now), is_suspect);
                if paced.is_none() {
                    if let Some(calls) = self.pacer.stalled_calls(ack_deadline) {
                        let reason = format!(
                            "all {calls} calls to the handler have run for longer than the ack deadline; if they hang, \
                             cancel their jobs or lower the service's timeout"
                        );
                        self.push.health.set(&shared, HandlerState::Waiting, reason);
                    }
                    return;
                }
            }

            // The oldest events are the neighbours of those that hang.
            let is_untried =
                |held: &HeldEvent| held.delivery.attempt == 1 && !self.push.lost_calls.contains(&held.delivery);
            let mut probe = None;
            if let Some(paced) = paced.as_ref().filter(|paced| paced.is_probe && !is_suspect)
                && let Some(newest) = self.waiting.iter().rposition(is_untried)
            {
                self.waiting.make_contiguous()[..=newest].rotate_right(1);
                probe = Some(paced.call);
            }

            let mut events = self.take(now, instance, limits);
            permit.hold(events.iter().map(|held| held.delivery.event.len()).sum());
            let cancel = CancellationToken::new();
            self.targets.push(CallTarget {
                instance,
                first: range_of(&events[0].delivery),
                cancel: cancel.clone(),
                probe,
            });
            let period = ack_deadline / TICKS_PER_DEADLINE;
            let mut extender = DeadlineExtender { extensions: self.extension_sender.clone(), period, extended: now };
            shared.metrics.calls.inc();
            self.calls.push(Box::pin(async move {
                let _permit = permit;
                let _open = GaugeGuard::new(shared.metrics.calls_open.clone());
                let deliveries: Vec<Delivery> = events.iter().map(|held| held.delivery.clone()).collect();
                let pauses = shared.pauses.clone();
                let senders = (&shared.reply, &shared.route);
                let call = call::handle(&spec, &deliveries, deadline, &shared.invoke, senders, pauses, &mut extender);
                let outcome = cancel.run_until_cancelled(call).await;
                if let (Some(paced), Some(Ok(_))) = (paced, &outcome) {
                    paced.responded();
                }
                if extender.extended > now {
                    events.iter_mut().for_each(|held| held.since = extender.extended);
                }
                (events, outcome)
            }));
        }
        self.pacer.leave_line();
    }

    /// Moves the first event that may start to the front, and returns whether it is a suspect. Only one event of a key is in flight, so
    /// no order depends on this.
    fn pass_waiting_suspects(&mut self) -> Option<bool> {
        let max_deliveries = self.group_config().max_deliveries;
        let runs_suspect = self.pacer.runs_suspect();
        let suspects = self.waiting.iter().map(|held| self.push.lost_calls.is_suspect(&held.delivery, max_deliveries));
        let (index, is_suspect) = suspects.enumerate().find(|(_, is_suspect)| !(*is_suspect && runs_suspect))?;
        let next = self.waiting.remove(index)?;
        self.waiting.push_front(next);
        Some(is_suspect)
    }

    /// Returns whether the webhook is paused, and if so, schedules the next call for the end of the pause.
    fn wait_out_pause(&mut self) -> bool {
        let PushTask { shared, spec, health, .. } = &*self.push;
        let Some(pause) = shared.pauses.get(&spec.namespace, &spec.handler) else { return false };
        if !self.waiting.is_empty() {
            health.set(shared, HandlerState::Waiting, pause.reason);
        }
        self.backoff_until = Some(pause.until);
        true
    }

    /// Returns the instance to call next: one with waiting events and no call in flight, or any once enough events are
    /// waiting.
    fn next(&self, limits: CallLimits) -> Option<InstanceId> {
        let enough = self.waiting.len() >= EVENTS_MIN.min(limits.events_max);
        self.waiting
            .iter()
            .map(|held| held.instance)
            .find(|instance| enough || !self.targets.iter().any(|call| call.instance == *instance))
    }

    /// Takes the events for the next call to `instance`, and restarts the ack deadline of those that have waited.
    ///
    /// A failed call counts against all of its events. A poison event must not fail the others again and again, so an
    /// event is sent alone after its second failure, or after its first if failures lead to a dead letter.
    fn take(&mut self, now: Instant, instance: InstanceId, limits: CallLimits) -> Vec<HeldEvent> {
        let fresh = self.ack_deadline() / TICKS_PER_DEADLINE;
        let mut events = Vec::new();
        let mut others = Vec::new();
        let mut bytes = 0;
        let alone_from = if self.group_config().max_deliveries.is_some() { 2 } else { 3 };
        while events.len() < limits.events_max
            && let Some(held) = self.waiting.pop_front()
        {
            if held.instance != instance {
                others.push(held);
                continue;
            }
            bytes += held.delivery.event.len();
            let is_alone = held.delivery.attempt >= alone_from;
            if (bytes > CALL_BYTES_MAX || is_alone) && !events.is_empty() {
                self.waiting.push_front(held);
                break;
            }
            let range = range_of(&held.delivery);
            self.in_calls.entry((range.partition, range.first)).or_insert((range, None));
            events.push(held);
            if is_alone {
                break;
            }
        }
        others.into_iter().rev().for_each(|held| self.waiting.push_front(held));
        self.pending.extend(
            events.iter_mut().filter(|held| now.duration_since(held.since) > fresh).map(|held| renewed(held, now)),
        );
        events
    }
}

/// Returns the number of callable instances. A webhook counts as one.
fn instances(shared: &DispatcherState, spec: &PushSpec) -> usize {
    let view = shared.view.borrow().clone();
    let service = route::service(&view, &spec.namespace, &spec.handler.service);
    service.map_or(1, |service| route::callable(&view, service).count())
}

/// Returns how long a call can take: `longest`, or its service's timeout if that is shorter.
fn call_timeout(shared: &DispatcherState, spec: &PushSpec, longest: Duration) -> Duration {
    let view = shared.view.borrow().clone();
    let service = route::service(&view, &spec.namespace, &spec.handler.service).ok();
    match service.map_or(0, |service| service.record().timeout_ms) {
        0 => longest,
        timeout_ms => longest.min(Duration::from_millis(timeout_ms.into())),
    }
}
