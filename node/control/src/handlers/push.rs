//! The consumer on a shard leader that pushes one group's events to its handler.
//!
//! It is a member of the group only while an instance can be called. Otherwise it leaves gracefully, so events wait without
//! using delivery attempts. An event that an instance may have received but did not respond to counts as a failure, as with any
//! consumer.

mod acks;
mod calls;
mod claims;
mod results;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weft_api::error;
use weft_batch::{handler_name, is_webhook};
use weft_broker::forward::{ConsumerOptions, DeliverySpec, DeliveryStreams};
use weft_cluster_base::ids::InstanceId;
use weft_cluster_events::delivery::Config;
pub(super) use weft_cluster_events::session::range_of;
use weft_cluster_registry::registry::takes_batches;
use weft_cluster_routing::route;
use weft_common::Backoff;
use weft_common::address::redact_webhook;
use weft_proto::internal::v1::deliver_request::Frame;
use weft_proto::internal::v1::{DeliveryHolder, RoutedOutput, deliver_response};
use weft_proto::v1::{Delivery, Error, ErrorCode, HandleResponse, HandlerState, OffsetRange};
use weft_shard::delivery_cost;
use weft_telemetry::GaugeGuard;

use super::call::{self, InvokeError};
use super::concurrency::Callee;
use super::health::HandlerHealth;
use super::outputs::RoutedResponse;
use super::pacing::ShardPacer;
use super::pending::PendingFrames;
use super::suspects::LostCalls;
use super::timeouts::TimedCall;
use super::{DispatcherState, PushSpec};

/// Backoff for rejoining the group and for retrying unreachable instances.
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(50), Duration::from_secs(2));
/// Capacity of the channel for the calls' deadline extensions.
const FRAMES_MAX: usize = 16;
/// The placeholder for an event that may go to any instance.
const ANY: InstanceId = InstanceId(0);
/// How long calls may take to finish once the handler has changed, and then how long their acks may take to be committed.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often ack deadlines are checked per deadline period.
const TICKS_PER_DEADLINE: u32 = 4;
const TICK_MAX: Duration = Duration::from_millis(500);
/// How long an event waits for a call before it returns to the group, which then notices if it was skipped or has expired.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// The batching and concurrency limits for a handler method.
#[derive(Clone, Copy)]
struct CallLimits {
    /// Maximum number of events in one call.
    events_max: usize,
    /// Maximum number of concurrent calls.
    calls_max: usize,
    /// The consumer's credit: the maximum number of unsettled events.
    credit: u64,
}

impl CallLimits {
    const SINGLE: CallLimits = CallLimits { events_max: 1, calls_max: 64, credit: 128 };
    const BATCHED: CallLimits = CallLimits { events_max: 500, calls_max: 4, credit: 4_000 };
}

/// An event that waits for a call, or is in one.
struct HeldEvent {
    delivery: Delivery,
    /// When its ack deadline began.
    since: Instant,
    arrived: Instant,
    /// The instance that the event's key maps to if the service uses keyed balancing, otherwise `ANY`.
    instance: InstanceId,
    /// The gauge that counts the event's bytes until it is dropped.
    bytes: Gauge,
}

impl HeldEvent {
    fn new(delivery: Delivery, since: Instant, instance: InstanceId, bytes: &Gauge) -> HeldEvent {
        bytes.inc_by(delivery.event.len() as i64);
        HeldEvent { delivery, since, arrived: since, instance, bytes: bytes.clone() }
    }
}

impl Drop for HeldEvent {
    fn drop(&mut self) {
        self.bytes.dec_by(self.delivery.event.len() as i64);
    }
}

/// A client's `FinishEvent` request for an accepted event.
pub(super) struct FinishRequest {
    pub(super) range: OffsetRange,
    pub(super) response: HandleResponse,
    pub(super) outputs: Vec<RoutedOutput>,
    pub(super) reply: oneshot::Sender<Result<(), Error>>,
}

/// The task that pushes one group's events on one shard.
pub(super) struct PushTask {
    pub(super) shared: Arc<DispatcherState>,
    pub(super) spec: Arc<PushSpec>,
    pub(super) health: Arc<HandlerHealth>,
    pub(super) finishes: mpsc::Receiver<FinishRequest>,
    /// Cancelled when this node should stop pushing the group.
    pub(super) stop: CancellationToken,
    pub(super) lost_calls: LostCalls,
}

impl PushTask {
    /// Runs until `stop` is cancelled.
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
            let pause = BACKOFF.pause(tries, self.shared.jitter());
            tries += 1;
            if self.stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_none() {
                return;
            }
        }
    }

    /// Waits until the service has an instance, or the webhook is validated and not paused. Returns false if the task
    /// must stop.
    async fn until_callable(&mut self) -> bool {
        let shared = self.shared.clone();
        let _waiting = GaugeGuard::new(&shared.metrics.waiting);
        match is_webhook(&self.spec.handler.service) {
            true => self.until_validated(&shared).await,
            false => self.until_registered(&shared).await,
        }
        .is_some()
    }

    async fn until_registered(&mut self, shared: &DispatcherState) -> Option<()> {
        let mut view = shared.view.clone();
        loop {
            view.mark_unchanged();
            match callable(shared, &self.spec) {
                Ok(()) => break,
                Err(reason) => self.health.set(shared, HandlerState::Waiting, reason),
            }
            self.wait_outside_group(view.changed()).await?.ok()?;
        }
        self.health.callable(shared);
        (!self.stop.is_cancelled()).then_some(())
    }

    async fn until_validated(&mut self, shared: &DispatcherState) -> Option<()> {
        let spec = self.spec.clone();
        while let Some(pause) = shared.pauses.get(&spec.namespace, &spec.handler) {
            self.health.set(shared, HandlerState::Waiting, pause.reason);
            self.wait_outside_group(tokio::time::sleep_until(pause.until)).await?;
        }
        let mut warned = false;
        while !spec.handler.skip_handshake
            && let Err(reason) =
                self.wait_outside_group(shared.validations.validate(&spec.handler.service, shared.jitter())).await?
        {
            if !std::mem::replace(&mut warned, true) {
                let PushSpec { namespace, topic_name: topic, group_name: group, .. } = &*spec;
                tracing::warn!(namespace, topic, group, reason, "a webhook failed validation; its events are waiting");
            }
            self.health.set(shared, HandlerState::Waiting, reason);
        }
        self.health.callable(shared);
        Some(())
    }

    /// Awaits `future` while outside the group, and rejects `FinishEvent` requests meanwhile. Returns `None` if the
    /// task must stop.
    async fn wait_outside_group<T>(&mut self, future: impl Future<Output = T>) -> Option<T> {
        tokio::pin!(future);
        loop {
            tokio::select! {
                biased;
                () = self.stop.cancelled() => return None,
                done = &mut future => return Some(done),
                Some(finish) = self.finishes.recv() => drop(finish.reply.send(Err(not_assigned()))),
            }
        }
    }

    async fn join(&mut self) {
        let shared = self.shared.clone();
        let limits = if takes_batches(&self.spec.handler) { CallLimits::BATCHED } else { CallLimits::SINGLE };
        let consumer = shared.host.random_id();
        let spec = DeliverySpec {
            caller: shared.caller.clone(),
            topic: self.spec.topic,
            partitions: BTreeMap::from([(self.spec.first_partition, 0)]),
            group: Some(self.spec.group),
            consumer,
            credit: limits.credit,
            allowance_bytes: shared.allowance_bytes().unsigned_abs(),
            filter: String::new(),
            live_from: None,
            shared: false,
            name: String::new(),
            deletions_from: BTreeMap::new(),
            key_hash: None,
        };
        let options = ConsumerOptions {
            holder: Some(DeliveryHolder { id: consumer, stream: 0, uses_tokens: true }),
            claims: Vec::new(),
            handler: Some(handler_name(&redact_webhook(&self.spec.handler.service), &self.spec.handler.method)),
            shares_tokens: false,
        };
        let streams = shared.forward.consume(&spec, options);
        Box::pin(PushSession::new(self, limits).run(streams)).await;
    }
}

/// Checks that the handler has an instance to call. A webhook always passes: it was validated earlier, and only a call
/// shows whether it is reachable.
fn callable(shared: &DispatcherState, spec: &PushSpec) -> Result<(), String> {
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

fn not_assigned() -> Error {
    let message = "the event is no longer assigned to its handler: its ack deadline has passed or its \
                   partition's leader has changed; it will be redelivered";
    error(ErrorCode::FailedPrecondition, message)
}

/// One membership in the group, from joining to leaving.
struct PushSession<'a> {
    push: &'a mut PushTask,
    limits: CallLimits,
    waiting: VecDeque<HeldEvent>,
    calls: FuturesUnordered<BoxFuture<'static, FinishedCall>>,
    /// The calls in flight.
    targets: Vec<CallTarget>,
    /// The `FinishEvent` requests whose events are being claimed, by request ID.
    claims: BTreeMap<u64, FinishRequest>,
    /// The concurrency limit that this session shares with other groups and shards.
    callee: Arc<Callee>,
    /// Notified when the callee has free capacity.
    freed: watch::Receiver<()>,
    pacer: ShardPacer,
    /// Whether the last attempt to start a call found no capacity.
    is_full: bool,
    /// The accepted events by partition and offset, each with its ack deadline.
    accepted: BTreeMap<(u32, u64), (OffsetRange, Instant)>,
    /// The events in calls, each with the `FinishEvent` response that overtook the call's own response, if any.
    in_calls: BTreeMap<(u32, u64), (OffsetRange, Option<HandleResponse>)>,
    /// The clients that wait for an ack to be committed, by request ID.
    confirms: BTreeMap<u64, oneshot::Sender<Result<(), Error>>>,
    pending: PendingFrames,
    /// The events whose ack deadlines a call needs restarted.
    extensions: mpsc::Receiver<Vec<OffsetRange>>,
    extension_sender: mpsc::Sender<Vec<OffsetRange>>,
    /// No call starts before this time, after an instance was unreachable or while a webhook is paused.
    backoff_until: Option<Instant>,
    backoffs: u32,
    tick_at: Instant,
    /// The credit of released events. It is withheld while no call can start, or they would come back at once.
    released: u64,
    /// Whether the calls were cancelled because the node must stop.
    is_interrupted: bool,
    left: bool,
}

/// A call in flight.
struct CallTarget {
    instance: InstanceId,
    /// Its first event.
    first: OffsetRange,
    cancel: CancellationToken,
    /// Present if it is a probe, which may time out in the server's queue without having run.
    probe: Option<TimedCall>,
}

/// The events of a finished call, and the handler's response for each unless the call was cancelled.
type FinishedCall = (Vec<HeldEvent>, Option<Result<Vec<RoutedResponse>, InvokeError>>);

impl<'a> PushSession<'a> {
    fn new(push: &'a mut PushTask, limits: CallLimits) -> PushSession<'a> {
        let callee = push.shared.limiter.callee(&push.spec);
        let (extension_sender, extensions) = mpsc::channel(FRAMES_MAX);
        PushSession {
            pacer: callee.pacers.join(push.spec.group, push.spec.first_partition),
            push,
            limits,
            waiting: VecDeque::new(),
            calls: FuturesUnordered::new(),
            targets: Vec::new(),
            claims: BTreeMap::new(),
            freed: callee.freed(),
            callee,
            is_full: false,
            accepted: BTreeMap::new(),
            in_calls: BTreeMap::new(),
            confirms: BTreeMap::new(),
            pending: PendingFrames::default(),
            extensions,
            extension_sender,
            backoff_until: None,
            backoffs: 0,
            tick_at: Instant::now(),
            released: 0,
            is_interrupted: false,
            left: false,
        }
    }

    async fn run(mut self, mut streams: DeliveryStreams) {
        let mut view = self.push.shared.view.clone();
        let mut leave_by = None;
        let mut confirmed_by = None;
        loop {
            let stopping = self.push.stop.is_cancelled();
            // With a successor, the calls take as long as they need. They have deadlines of their own.
            if stopping && leave_by.is_none() && !self.has_successor() {
                leave_by = Some(Instant::now() + LEAVE_TIMEOUT);
            }
            let interrupt_at = self.interrupt_calls_if_due();
            if !self.left {
                if stopping || self.group_config().paused {
                    self.release_waiting();
                } else if self.released > 0 {
                    self.pending.credit(std::mem::take(&mut self.released));
                }
                self.call(stopping);
                self.leave(stopping, leave_by);
            }
            if stopping || self.left {
                self.pending.withhold_credit();
            }
            self.send(&mut streams);
            if self.left && *confirmed_by.get_or_insert_with(|| Instant::now() + LEAVE_TIMEOUT) <= Instant::now() {
                return;
            }

            // Ignore deadlines that have stopped mattering, because one in the past would wake the loop continuously.
            let backoff_until = self.backoff_until.filter(|_| !stopping && !self.left);
            let wake = [Some(self.tick_at), backoff_until, confirmed_by.or(leave_by), interrupt_at]
                .into_iter()
                .flatten()
                .min();
            tokio::select! {
                biased;
                () = streams.request_capacity(), if !self.pending.is_empty() => {}
                Some(call) = self.calls.next(), if !self.calls.is_empty() => {
                    self.on_call_finished(call);
                    // The acks of calls that end together share a frame.
                    while let Some(Some(call)) = self.calls.next().now_or_never() {
                        self.on_call_finished(call);
                    }
                }
                frame = streams.next() => match frame {
                    Some((_, frame)) => self.on_shard_frame(frame),
                    None => return,
                },
                Some(ranges) = self.extensions.recv(), if !self.left => self.pending.extend(ranges.into_iter()),
                Some(finish) = self.push.finishes.recv(), if !self.left => self.claim_and_finish(finish),
                Ok(()) = self.freed.changed(), if self.is_full && !self.left => {}
                () = self.pacer.ready() => {}
                () = self.push.stop.cancelled(), if !stopping => {}
                changed = view.changed(), if !self.left => if changed.is_err() { return },
                () = tokio::time::sleep_until(wake.unwrap_or(self.tick_at)) => self.tick(),
            }
        }
    }

    /// Passes the pending frames to the shard, as far as its queue allows.
    fn send(&mut self, streams: &mut DeliveryStreams) {
        while streams.has_request_capacity()
            && let Some(frame) = self.pending.next()
        {
            let ranges = match &frame {
                Frame::Ack(ack) => ack.ranges.len(),
                Frame::Nack(nack) => nack.ranges.len(),
                Frame::Extend(extend) => extend.ranges.len(),
                Frame::AckPublish(all) => all.acks.len(),
                _ => 1,
            };
            match frame {
                Frame::Credit(events) => streams.grant(0, events),
                Frame::Room(bytes) => streams.grant_bytes(0, bytes),
                Frame::Leave(_) | Frame::Depart(_) => streams.leave_with(&frame),
                frame => drop(streams.request(0, frame, ranges)),
            }
        }
    }

    /// Leaves the group gracefully if the handler has no instance and no work, or if the task is stopping and its calls
    /// have finished or timed out. Waiting events return to the group.
    fn leave(&mut self, stopping: bool, leave_by: Option<Instant>) {
        let idle = self.calls.is_empty();
        let over = (stopping && idle) || leave_by.is_some_and(|by| Instant::now() >= by);
        let is_unused = idle && self.accepted.is_empty() && self.claims.is_empty();
        if over || (is_unused && callable(&self.push.shared, &self.push.spec).is_err()) {
            self.release_waiting();
            self.pending.leave(self.farewell());
            self.pacer.leave_line();
            self.left = true;
        }
    }

    fn on_shard_frame(&mut self, frame: deliver_response::Frame) {
        match frame {
            deliver_response::Frame::Deliveries(frame) if !self.left => {
                let since = Instant::now();
                let view = self.push.shared.view.borrow().clone();
                let keyed = self.keyed(&view);
                for delivery in frame.deliveries {
                    // If the event was accepted earlier, this redelivery means that its deadline has passed.
                    self.forget((delivery.partition, delivery.offset));
                    let event = (!keyed.is_empty()).then(|| call::decoded(&delivery.event));
                    let instance = event.and_then(|event| route::of_key(&keyed, call::key_of(&event)?));
                    let bytes = &self.push.shared.metrics.bytes;
                    self.waiting.push_back(HeldEvent::new(delivery, since, instance.unwrap_or(ANY), bytes));
                }
            }
            deliver_response::Frame::Ack(answer) => self.on_ack_answer(answer),
            deliver_response::Frame::Epoch(frame) => self.on_epoch(&frame),
            deliver_response::Frame::Cancelled(job) => self.on_cancelled((job.partition, job.offset)),
            deliver_response::Frame::Gone(error) => {
                let PushSpec { topic_name: topic, group_name: group, .. } = &*self.push.spec;
                tracing::debug!(topic, group, reason = error.message, "the shard ended the handler's delivery stream");
            }
            _ => {}
        }
    }

    /// Releases or extends waiting events, and forgets accepted events whose deadline has passed.
    fn tick(&mut self) {
        let now = Instant::now();
        let deadline = self.ack_deadline();
        if now < self.tick_at {
            return;
        }
        self.tick_at = now + (deadline / TICKS_PER_DEADLINE).min(TICK_MAX);
        let fresh = deadline / TICKS_PER_DEADLINE;
        if !self.left {
            // All go together, so that they come back in the same order.
            if self.waiting.front().is_some_and(|held| now >= held.arrived + WAIT_MAX) {
                self.release_waiting();
            }
            self.pending.extend(
                self.waiting
                    .iter_mut()
                    .filter(|held| now.duration_since(held.since) > fresh)
                    .map(|held| renewed(held, now)),
            );
        }
        let expired: Vec<_> =
            self.accepted.iter().filter(|(_, (_, until))| *until <= now).map(|(position, _)| *position).collect();
        expired.into_iter().for_each(|position| self.forget(position));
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

impl Drop for PushSession<'_> {
    fn drop(&mut self) {
        self.push.shared.metrics.accepted.dec_by(self.accepted.len() as i64);
    }
}

/// Returns the byte allowance that an event uses.
fn cost_of(held: &HeldEvent) -> u64 {
    delivery_cost(u32::try_from(held.delivery.event.len()).unwrap_or(u32::MAX)).into()
}

fn renewed(held: &mut HeldEvent, now: Instant) -> OffsetRange {
    held.since = now;
    range_of(&held.delivery)
}
