//! The consumer on a shard leader that pushes one group's events to its handler.
//!
//! It is a member of the group only while an instance can be called. Otherwise it leaves gracefully, so events wait without
//! using delivery attempts. An event that an instance may have received but did not respond to counts as a failure, as with any
//! consumer.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weft_api::error;
use weft_batch::{handler_name, is_webhook};
use weft_cluster_base::ids::InstanceId;
use weft_cluster_events::delivery::Config;
use weft_cluster_registry::registry::{HANDLE, Service};
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::route;
use weft_common::Backoff;
use weft_common::address::shown_url;
use weft_proto::internal::v1::{DeliverOpen, DeliverRequest, DeliverResponse, InstanceRecord, deliver_response};
use weft_proto::v1::{
    AckAnswer, Balance, Delivery, Error, ErrorCode, HandleResponse, HandlerState, NackFrame, OffsetRange, Verdict,
};
use weft_shard::room_of;
use weft_telemetry::GaugeGuard;

use super::call::{self, InvokeError};
use super::concurrency::Callee;
use super::health::Health;
use super::pending::Due;
use super::{Shared, Spec};

/// Between two tries to join, and to reach an instance.
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(50), Duration::from_secs(2));
/// Frames between this and the group, each way.
const FRAMES_MAX: usize = 16;
/// Bytes of events in one call; one event may exceed it.
const CALL_BYTES_MAX: usize = 1 << 20;
/// With a call under way another one to the same instance begins only for so many events: what comes meanwhile goes together.
const EVENTS_MIN: usize = 64;
/// In place of an instance: any of them.
const ANY: InstanceId = InstanceId(0);
/// How long calls may take to end when the group is to be pushed no more.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Deadlines are looked after so often within the group's ack deadline.
const TICKS_PER_DEADLINE: u32 = 4;
const TICK_MAX: Duration = Duration::from_secs(5);

/// How a method is called.
#[derive(Clone, Copy)]
struct Form {
    /// Events of one call.
    events_max: usize,
    /// Calls at a time.
    calls_max: usize,
    /// Events that are here at a time.
    credit: u64,
}

impl Form {
    fn of(method: &str) -> Form {
        match method == HANDLE {
            true => Form { events_max: 1, calls_max: 64, credit: 128 },
            false => Form { events_max: 500, calls_max: 4, credit: 4_000 },
        }
    }
}

/// An event that waits for a call, or is in one.
struct Held {
    delivery: Delivery,
    /// When its ack deadline began.
    since: Instant,
    /// Where its key leads, if the handler is balanced by keys; `ANY`: nowhere.
    instance: InstanceId,
    /// Shows its bytes for as long as it is here.
    bytes: Gauge,
}

impl Held {
    fn new(delivery: Delivery, since: Instant, instance: InstanceId, bytes: &Gauge) -> Held {
        bytes.inc_by(delivery.event.len() as i64);
        Held { delivery, since, instance, bytes: bytes.clone() }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.bytes.dec_by(self.delivery.event.len() as i64);
    }
}

/// What a client says of an event that was accepted.
pub(super) struct Finish {
    pub(super) range: OffsetRange,
    pub(super) response: HandleResponse,
    pub(super) reply: oneshot::Sender<Result<(), Error>>,
}

/// One group on one shard.
pub(super) struct Push {
    pub(super) shared: Arc<Shared>,
    pub(super) spec: Arc<Spec>,
    pub(super) health: Arc<Health>,
    pub(super) finishes: mpsc::Receiver<Finish>,
    /// The group is to be pushed here no more.
    pub(super) stop: CancellationToken,
}

impl Push {
    /// Runs until it is told to stop.
    pub(super) async fn run(mut self) {
        let shared = self.shared.clone();
        let _running = GaugeGuard::new(&shared.metrics.running);
        let mut tries = 0;
        while self.until_callable().await {
            let began = Instant::now();
            self.join().await;
            if began.elapsed() > BACKOFF.max {
                tries = 0;
            }
            let pause = BACKOFF.pause(tries, self.shared.roll());
            tries += 1;
            if self.stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_none() {
                return;
            }
        }
    }

    /// Waits for an instance, or until a webhook takes events. False when there is nothing to wait for any more.
    async fn until_callable(&mut self) -> bool {
        let shared = self.shared.clone();
        let _waiting = GaugeGuard::new(&shared.metrics.waiting);
        match is_webhook(&self.spec.handler.service) {
            true => self.until_agreed(&shared).await,
            false => self.until_registered(&shared).await,
        }
        .is_some()
    }

    async fn until_registered(&mut self, shared: &Shared) -> Option<()> {
        let mut view = shared.view.clone();
        loop {
            view.mark_unchanged();
            match callable(shared, &self.spec) {
                Ok(()) => break,
                Err(reason) => self.health.set(shared, HandlerState::Waiting, reason),
            }
            self.meanwhile(view.changed()).await?.ok()?;
        }
        self.health.callable(shared);
        (!self.stop.is_cancelled()).then_some(())
    }

    async fn until_agreed(&mut self, shared: &Shared) -> Option<()> {
        let spec = self.spec.clone();
        while let Some(pause) = shared.pauses.get(&spec.handler.service) {
            self.health.set(shared, HandlerState::Waiting, pause.reason);
            self.meanwhile(tokio::time::sleep_until(pause.until)).await?;
        }
        let mut told = false;
        while let Err(reason) = self.meanwhile(shared.consents.ask(&spec.handler.service, shared.roll())).await? {
            if !std::mem::replace(&mut told, true) {
                let Spec { namespace, topic_name: topic, group_name: group, .. } = &*spec;
                tracing::warn!(namespace, topic, group, reason, "a webhook failed validation; its events are waiting");
            }
            self.health.set(shared, HandlerState::Waiting, reason);
        }
        self.health.callable(shared);
        Some(())
    }

    /// Waits for `what` while no event is with the handler. `None` when the group is to be pushed here no more.
    async fn meanwhile<T>(&mut self, what: impl Future<Output = T>) -> Option<T> {
        tokio::pin!(what);
        loop {
            tokio::select! {
                biased;
                () = self.stop.cancelled() => return None,
                done = &mut what => return Some(done),
                Some(finish) = self.finishes.recv() => drop(finish.reply.send(Err(not_here()))),
            }
        }
    }

    async fn join(&mut self) {
        let shared = self.shared.clone();
        let form = Form::of(&self.spec.handler.method);
        let open = DeliverOpen {
            topic: self.spec.topic.0,
            partitions: self.spec.partitions.clone(),
            group: self.spec.group.0,
            consumer: shared.host.random_id(),
            credit: form.credit,
            room: Some(shared.room()),
            address: handler_name(&shown_url(&self.spec.handler.service), &self.spec.handler.method),
            ..DeliverOpen::default()
        };
        let (requests, requests_out) = mpsc::channel(FRAMES_MAX);
        let (responses, responses_out) = mpsc::channel(FRAMES_MAX);
        let me = shared.view.borrow().me;
        let serving = shared.shards.deliver(me, &shared.caller, open, requests_out, responses);
        let session = Session::new(self, form).run(requests, responses_out);
        // The group's side ends when this one has left, and this one when that has said all.
        tokio::join!(Box::pin(serving), Box::pin(session));
    }
}

/// Whether an instance can be called, or why not. A webhook has been asked before, and whether it can be reached is seen then.
fn callable(shared: &Shared, spec: &Spec) -> Result<(), String> {
    if is_webhook(&spec.handler.service) {
        return Ok(());
    }
    let view = shared.view.borrow().clone();
    let service = route::service(&view, &spec.namespace, &spec.handler.service).map_err(|error| error.message)?;
    match route::callable(&view, service).next() {
        Some(_) => Ok(()),
        None => Err(route::no_instance(&view, service).message),
    }
}

/// Instances that calls may go to; a webhook is one.
fn instances(shared: &Shared, spec: &Spec) -> usize {
    let view = shared.view.borrow().clone();
    let service = route::service(&view, &spec.namespace, &spec.handler.service);
    service.map_or(1, |service| route::callable(&view, service).count())
}

fn not_here() -> Error {
    let message = "the event is no longer assigned to its handler: its ack deadline has passed or its \
                   partition's leader has changed; it will be redelivered";
    error(ErrorCode::FailedPrecondition, message)
}

/// One membership in the group.
struct Session<'a> {
    push: &'a mut Push,
    form: Form,
    waiting: VecDeque<Held>,
    calls: FuturesUnordered<BoxFuture<'static, Called>>,
    /// Where they go.
    callees: Vec<InstanceId>,
    /// Whom they share the handler with.
    callee: Arc<Callee>,
    /// Changes when there is more room at the handler.
    freed: watch::Receiver<()>,
    /// There was none.
    is_full: bool,
    /// Accepted, and when they are given up.
    accepted: BTreeMap<(u32, u64), (OffsetRange, Instant)>,
    /// In calls, each with what a client has said of it that was faster than the answer.
    in_calls: BTreeMap<(u32, u64), (OffsetRange, Option<HandleResponse>)>,
    /// Who waits for the commit of an ack.
    confirms: BTreeMap<u64, oneshot::Sender<Result<(), Error>>>,
    due: Due,
    /// No instance was reached: nothing is called before.
    rest_until: Option<Instant>,
    rests: u32,
    tick_at: Instant,
    left: bool,
}

/// Events, and what their handler says of each.
type Called = (Vec<Held>, Result<Vec<HandleResponse>, InvokeError>);

impl<'a> Session<'a> {
    fn new(push: &'a mut Push, form: Form) -> Session<'a> {
        let callee = push.shared.rooms.callee(&push.spec);
        Session {
            push,
            form,
            waiting: VecDeque::new(),
            calls: FuturesUnordered::new(),
            callees: Vec::new(),
            freed: callee.freed(),
            callee,
            is_full: false,
            accepted: BTreeMap::new(),
            in_calls: BTreeMap::new(),
            confirms: BTreeMap::new(),
            due: Due::default(),
            rest_until: None,
            rests: 0,
            tick_at: Instant::now(),
            left: false,
        }
    }

    async fn run(mut self, requests: mpsc::Sender<DeliverRequest>, mut responses: mpsc::Receiver<DeliverResponse>) {
        let mut view = self.push.shared.view.clone();
        let mut leave_by = None;
        loop {
            let stopping = self.push.stop.is_cancelled();
            if stopping && leave_by.is_none() {
                leave_by = Some(Instant::now() + LEAVE_TIMEOUT);
            }
            if !self.left {
                self.call(stopping);
                self.leave(leave_by);
            }
            // What is over already, or does not matter any more, must not wake this again and again.
            let rest_until = self.rest_until.filter(|_| !stopping && !self.left);
            let wake = [Some(self.tick_at), rest_until, leave_by.filter(|_| !self.left)].into_iter().flatten().min();
            tokio::select! {
                biased;
                permit = requests.reserve(), if !self.due.is_empty() => match permit {
                    Ok(permit) => permit.send(DeliverRequest { frame: self.due.next() }),
                    Err(_) => return,
                },
                Some((events, said)) = self.calls.next(), if !self.calls.is_empty() => self.called(events, said),
                response = responses.recv() => match response.and_then(|response| response.frame) {
                    Some(frame) => self.heard(frame),
                    None => return,
                },
                Some(finish) = self.push.finishes.recv(), if !self.left => self.finish(finish),
                Ok(()) = self.freed.changed(), if self.is_full && !self.left => {}
                () = self.push.stop.cancelled(), if !stopping => {}
                changed = view.changed(), if !self.left => if changed.is_err() { return },
                () = tokio::time::sleep_until(wake.unwrap_or(self.tick_at)) => self.tick(),
            }
        }
    }

    /// Leaves the group in order if there is nobody to call, or nothing to wait for: what waits here goes back to it.
    fn leave(&mut self, leave_by: Option<Instant>) {
        let idle = self.calls.is_empty();
        let over = leave_by.is_some_and(|by| idle || Instant::now() >= by);
        if over || (idle && self.accepted.is_empty() && callable(&self.push.shared, &self.push.spec).is_err()) {
            self.waiting.clear();
            self.due.leave();
            self.left = true;
        }
    }

    fn heard(&mut self, frame: deliver_response::Frame) {
        match frame {
            deliver_response::Frame::Deliveries(frame) if !self.left => {
                let since = Instant::now();
                let view = self.push.shared.view.borrow().clone();
                let keyed = self.keyed(&view);
                for delivery in frame.deliveries {
                    // It was accepted, and its deadline has passed.
                    self.forget((delivery.partition, delivery.offset));
                    let event = (!keyed.is_empty()).then(|| call::decoded(&delivery.event));
                    let instance = event.and_then(|event| route::of_key(&keyed, call::key_of(&event)?));
                    let bytes = &self.push.shared.metrics.bytes;
                    self.waiting.push_back(Held::new(delivery, since, instance.unwrap_or(ANY), bytes));
                }
            }
            deliver_response::Frame::Ack(AckAnswer { request_id, refused }) => {
                if let Some(reply) = self.confirms.remove(&request_id) {
                    let refused = refused.into_iter().find_map(|refusal| refusal.error);
                    // A client that has gone does not want to know.
                    let _ = reply.send(refused.map_or(Ok(()), Err));
                }
            }
            deliver_response::Frame::Gone(error) => {
                let Spec { topic_name: topic, group_name: group, .. } = &*self.push.spec;
                tracing::debug!(topic, group, reason = error.message, "a group is pushed elsewhere");
            }
            _ => {}
        }
    }

    /// The instances among which keys choose; none where it does not matter to which of them the events of a call go together.
    fn keyed<'v>(&self, view: &'v ClusterView) -> Vec<&'v Arc<InstanceRecord>> {
        let Spec { namespace, handler, .. } = &*self.push.spec;
        if self.form.events_max == 1 {
            return Vec::new();
        }
        let service = route::service(view, namespace, &handler.service).ok();
        let service = service.filter(|service| service.record().balance() == Balance::Keyed);
        service.map_or_else(Vec::new, |service| route::callable(view, service).collect())
    }

    /// Returns the limits of the next calls. A call has one key, so an owned service gets one event per call even with
    /// `HandleBatch`.
    fn current_form(&self) -> Form {
        if self.form.events_max == 1 {
            return self.form;
        }
        let Spec { namespace, handler, .. } = &*self.push.spec;
        let view = self.push.shared.view.borrow();
        let is_owned = view.registry.service_of_grpc(namespace, &handler.service).is_some_and(Service::is_owned);
        if is_owned { Form::of(HANDLE) } else { self.form }
    }

    /// Calls the handler with what waits, as far as it may.
    fn call(&mut self, stopping: bool) {
        let now = Instant::now();
        if stopping || self.wait_out_pause() || self.rest_until.is_some_and(|until| now < until) {
            return;
        }
        self.rest_until = None;
        self.freed.mark_unchanged();
        let was_full = std::mem::replace(&mut self.is_full, false);
        let form = self.current_form();
        while self.calls.len() < form.calls_max
            && let Some(instance) = self.next(form)
        {
            let shared = self.push.shared.clone();
            let spec = self.push.spec.clone();
            let Some(mut taken) = self.callee.take(&spec, instances(&shared, &spec)) else {
                self.is_full = true;
                if !was_full {
                    shared.metrics.full.inc();
                }
                if !self.callee.serves(spec.group) {
                    let reason =
                        "other consumer groups are using all capacity (handlers.calls_max, handlers.bytes_max)"
                            .to_owned();
                    self.push.health.set(&shared, HandlerState::Waiting, reason);
                }
                break;
            };
            let events = self.take(now, instance, form);
            taken.hold(events.iter().map(|held| held.delivery.event.len()).sum());
            self.callees.push(instance);
            let deadline = now + self.ack_deadline().mul_f64(0.9);
            shared.metrics.calls.inc();
            self.calls.push(Box::pin(async move {
                let _taken = taken;
                let _open = GaugeGuard::new(shared.metrics.calls_open.clone());
                let deliveries: Vec<Delivery> = events.iter().map(|held| held.delivery.clone()).collect();
                let pauses = shared.pauses.clone();
                let said = call::handle(&spec, &deliveries, deadline, &shared.invoke, &shared.reply, pauses).await;
                (events, said)
            }));
        }
    }

    /// Returns whether the webhook is paused, and if so, schedules the next call for the end of the pause.
    fn wait_out_pause(&mut self) -> bool {
        let Push { shared, spec, health, .. } = &*self.push;
        let Some(pause) = shared.pauses.get(&spec.handler.service) else { return false };
        if !self.waiting.is_empty() {
            health.set(shared, HandlerState::Waiting, pause.reason);
        }
        self.rest_until = Some(pause.until);
        true
    }

    /// The instance that is called next, if there is something for one that is worth a call.
    fn next(&self, form: Form) -> Option<InstanceId> {
        let enough = self.waiting.len() >= EVENTS_MIN.min(form.events_max);
        self.waiting.iter().map(|held| held.instance).find(|instance| enough || !self.callees.contains(instance))
    }

    /// Takes the events for the next call to `instance`, and restarts the ack deadline of those that have waited.
    ///
    /// A failed call counts against all of its events. If the group dead-letters events, a redelivered event is therefore sent
    /// alone, so that a poison event does not use up the deliveries of the others.
    fn take(&mut self, now: Instant, instance: InstanceId, form: Form) -> Vec<Held> {
        let fresh = self.ack_deadline() / TICKS_PER_DEADLINE;
        let mut events = Vec::new();
        let mut others = Vec::new();
        let mut bytes = 0;
        let isolates_retries = self.group_config().max_deliveries.is_some();
        while events.len() < form.events_max
            && let Some(held) = self.waiting.pop_front()
        {
            if held.instance != instance {
                others.push(held);
                continue;
            }
            bytes += held.delivery.event.len();
            let is_alone = isolates_retries && held.delivery.attempt > 1;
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
        self.due.extend(
            events.iter_mut().filter(|held| now.duration_since(held.since) > fresh).map(|held| renewed(held, now)),
        );
        events
    }

    /// What the handler says of some events, or that it says nothing.
    fn called(&mut self, events: Vec<Held>, said: Result<Vec<HandleResponse>, InvokeError>) {
        let shared = self.push.shared.clone();
        let instance = events.first().map(|held| held.instance);
        if let Some(at) = self.callees.iter().position(|callee| Some(*callee) == instance) {
            self.callees.swap_remove(at);
        }
        match said {
            Ok(responses) => {
                self.rests = 0;
                self.push.health.set(&shared, HandlerState::Ready, String::new());
                events.into_iter().zip(responses).for_each(|(held, response)| self.settle(&held, response));
            }
            Err(InvokeError { sent: false, reason }) => {
                self.push.health.set(&shared, HandlerState::Waiting, reason);
                self.rest_until = Some(Instant::now() + BACKOFF.pause(self.rests, shared.roll()));
                self.rests = self.rests.saturating_add(1);
                events.into_iter().rev().for_each(|held| self.waiting.push_front(held));
            }
            Err(InvokeError { sent: true, reason }) => {
                shared.metrics.failures.inc();
                self.push.health.set(&shared, HandlerState::Failing, reason.clone());
                let again = HandleResponse { verdict: Verdict::Retry.into(), reason, ..HandleResponse::default() };
                events.iter().for_each(|held| self.settle(held, again.clone()));
            }
        }
    }

    /// Tells the group what has become of an event.
    fn settle(&mut self, held: &Held, response: HandleResponse) {
        let metrics = &self.push.shared.metrics;
        let range = range_of(&held.delivery);
        let place = (range.partition, range.first);
        self.due.room(u64::from(room_of(u32::try_from(held.delivery.event.len()).unwrap_or(u32::MAX))));
        let said = self.in_calls.remove(&place).and_then(|(_, said)| said);
        match response.verdict() {
            // Whoever says what has become of it has accepted it, also if that answer was lost.
            verdict if verdict == Verdict::Accepted || said.is_some() => {
                metrics.accepted.inc();
                let until = held.since + self.ack_deadline();
                self.accepted.insert(place, (range, until));
                return said.into_iter().for_each(|said| self.finished(range, said));
            }
            Verdict::Handled => {
                metrics.handled.inc();
                // Publishers that wait for the group are told it, too, or that it is too long.
                self.due.ack(range, response.result.map(|event| event.data).unwrap_or_default());
            }
            _ => {
                metrics.refused.inc();
                self.due.nack(nack(range, response));
            }
        }
        self.due.credit(1);
    }

    /// A client says what has become of an event that was accepted.
    fn finish(&mut self, Finish { range, response, reply }: Finish) {
        let place = (range.partition, range.first);
        let accepted = self.accepted.get(&place).is_some_and(|(known, _)| *known == range);
        let is_open = |said: &Option<HandleResponse>| said.as_ref().is_none_or(|it| it.verdict() == Verdict::Accepted);
        let called = self.in_calls.get_mut(&place).filter(|(known, said)| *known == range && is_open(said));
        if response.verdict() == Verdict::Handled {
            // The group knows best, also if it was said before, to whomever.
            let request_id = self.due.confirmed(range);
            self.confirms.insert(request_id, reply);
        } else {
            let _ = reply.send(if accepted || called.is_some() { Ok(()) } else { Err(not_here()) });
        }
        match called {
            // The group gives it out again, or parks it, when the call is over.
            Some((_, said)) => *said = Some(response),
            None if accepted => self.finished(range, response),
            None => {}
        }
    }

    /// What has become of an accepted event.
    fn finished(&mut self, range: OffsetRange, response: HandleResponse) {
        let place = (range.partition, range.first);
        let metrics = &self.push.shared.metrics;
        match response.verdict() {
            Verdict::Accepted => {
                let until = Instant::now() + self.ack_deadline();
                self.due.extend([range].into_iter());
                self.accepted.insert(place, (range, until));
                return;
            }
            Verdict::Handled => _ = metrics.handled.inc(),
            _ => {
                metrics.refused.inc();
                self.due.nack(nack(range, response));
            }
        }
        self.forget(place);
    }

    /// Waits for no word of an accepted event any more: another may come in its place.
    fn forget(&mut self, place: (u32, u64)) {
        if self.accepted.remove(&place).is_some() {
            self.push.shared.metrics.accepted.dec();
            self.due.credit(1);
        }
    }

    /// Keeps what waits here from running out of time, and forgets what has.
    fn tick(&mut self) {
        let now = Instant::now();
        let deadline = self.ack_deadline();
        if now < self.tick_at {
            return;
        }
        self.tick_at = now + (deadline / TICKS_PER_DEADLINE).min(TICK_MAX);
        let fresh = deadline / TICKS_PER_DEADLINE;
        if !self.left {
            self.due.extend(
                self.waiting
                    .iter_mut()
                    .filter(|held| now.duration_since(held.since) > fresh)
                    .map(|held| renewed(held, now)),
            );
        }
        let over: Vec<_> =
            self.accepted.iter().filter(|(_, (_, until))| *until <= now).map(|(place, _)| *place).collect();
        over.into_iter().for_each(|place| self.forget(place));
    }

    fn ack_deadline(&self) -> Duration {
        self.group_config().ack_deadline
    }

    fn group_config(&self) -> Config {
        let view = self.push.shared.view.borrow();
        let group = view.registry.group_by_id(self.push.spec.group);
        let settings = group.and_then(|group| group.settings.as_ref());
        settings.map_or_else(Config::default, Config::of)
    }
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        self.push.shared.metrics.accepted.dec_by(self.accepted.len() as i64);
    }
}

fn range_of(delivery: &Delivery) -> OffsetRange {
    let Delivery { partition, epoch, offset, dispatch, .. } = *delivery;
    OffsetRange { partition, epoch, first: offset, last: offset, dispatch }
}

fn renewed(held: &mut Held, now: Instant) -> OffsetRange {
    held.since = now;
    range_of(&held.delivery)
}

fn nack(range: OffsetRange, response: HandleResponse) -> NackFrame {
    let HandleResponse { verdict, delay_ms, reason, .. } = response;
    NackFrame { ranges: vec![range], delay_ms, park: verdict == Verdict::Park as i32, reason, ..NackFrame::default() }
}
