//! Consumes the queues, and makes their calls.
//!
//! The consumer group delivers the requests of one key one at a time. It may deliver a request again, or to two nodes; the call's
//! record decides whether it runs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};
use weft_broker::sessions::polled::{SessionFrames, SubscriptionOpener};
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_cluster_registry::registry::{CALL_QUEUE_GROUP, call_queue_topic};
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::durable::{self, AttemptOutcome, CLAIM_LEASE, DeliveryStep};
use weft_cluster_routing::route;
use weft_common::Backoff;
use weft_host::instants::interval;
use weft_proto::internal::v1::{KeyedCallRecord, QueuedRequest};
use weft_proto::v1::{
    AckFrame, CallState, Delivery, Error, Event, ExtendFrame, OffsetRange, SubscribeOpen, subscribe_request,
    subscribe_response,
};

use crate::DurableCalls;
use crate::claim::KeyClaim;
use crate::request::BufferedCall;
use crate::store::{POLL_BACKOFF, RecordChange, RecordKey, STORE_TIMEOUT};

/// The calls of one queue that a node makes at a time, and the size of their requests.
const CALLS_MAX: u32 = 32;
const REQUEST_BYTES_MAX: u64 = 4 << 20;
/// The pauses before a consumer joins again, and before a call that reached no instance is tried again.
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(100), Duration::from_secs(5));
/// The number of tries after which a call that keeps waiting is logged.
const WARN_AFTER_TRIES: u32 = 10;

/// The namespace and the registered name of a service with a queue.
type QueueName = (String, String);

/// Returns the queues with a partition that this node leads, and whose service can be called.
fn wanted(view: &ClusterView) -> BTreeSet<QueueName> {
    let queues = view.registry.call_queues().filter(|(topic, service)| {
        let leads =
            |index| view.owner_of(PartitionId { topic: TopicId(topic.id), index }).is_some_and(|it| it.node == view.me);
        (0..topic.partitions).any(leads) && route::callable(view, service).next().is_some()
    });
    queues.map(|(topic, service)| (topic.namespace.clone(), service.record().name.clone())).collect()
}

/// What a worker has seen of one call.
#[derive(Default)]
struct DeliveryProgress {
    /// The offset of the record, and since when it has been there.
    seen: Option<(u64, Instant)>,
    polls: u32,
    tries: u32,
}

impl DurableCalls {
    /// Starts and stops consumers as the view changes, until the node drains.
    pub(crate) async fn follow_queues(self) {
        let mut views = self.0.view.clone();
        let mut running = BTreeMap::<QueueName, DropGuard>::new();
        loop {
            let wanted = wanted(&views.borrow_and_update());
            running.retain(|name, _| wanted.contains(name));
            for name in wanted {
                running.entry(name.clone()).or_insert_with(|| {
                    let stop = self.0.parts.draining.child_token();
                    self.0.parts.tasks.spawn("call queue", self.clone().consume(name, stop.clone()));
                    stop.drop_guard()
                });
            }
            if !matches!(self.0.parts.draining.run_until_cancelled(views.changed()).await, Some(Ok(()))) {
                return;
            }
        }
    }

    async fn consume(self, queue: QueueName, stop: CancellationToken) {
        let mut tries = 0;
        while !stop.is_cancelled() {
            let began = Instant::now();
            // Dropping the session leaves the group, which then delivers the unacked requests to other nodes.
            if let Some(Err(failure)) = stop.run_until_cancelled(self.join(&queue, &stop)).await {
                let (namespace, service) = &queue;
                tracing::debug!(namespace, service, reason = failure.message, "rejoining a call queue");
            }
            if began.elapsed() > BACKOFF.max {
                tries = 0;
            }
            self.pause(BACKOFF, &mut tries).await;
        }
    }

    /// Works on a queue until its subscription fails.
    async fn join(&self, queue: &QueueName, stop: &CancellationToken) -> Result<(), Error> {
        let parts = &self.0.parts;
        let opener = SubscriptionOpener { sessions: parts.sessions.clone(), tasks: parts.tasks.clone() };
        let open = SubscribeOpen {
            topic: call_queue_topic(&queue.1),
            namespace: queue.0.clone(),
            group: CALL_QUEUE_GROUP.into(),
            prefetch: CALLS_MAX,
            prefetch_bytes: REQUEST_BYTES_MAX,
            ..SubscribeOpen::default()
        };
        let (mut frames, opened) = SessionFrames::open(&opener, parts.caller.clone(), open).await?;
        let mut extensions = interval(Duration::from_millis((opened.ack_deadline_ms / 3).max(10).into()));
        let (finished, mut finishes) = mpsc::channel::<OffsetRange>(CALLS_MAX as usize);
        // Dropping an entry stops its task, unless that is making the call.
        let mut held = BTreeMap::<(u32, u64), (OffsetRange, DropGuard)>::new();
        loop {
            let request = tokio::select! {
                biased;
                Some(first) = finishes.recv() => {
                    let ranges: Vec<_> = std::iter::once(first).chain(std::iter::from_fn(|| finishes.try_recv().ok())).collect();
                    held.retain(|_, (range, _)| !ranges.contains(range));
                    subscribe_request::Frame::Ack(AckFrame { ranges, ..AckFrame::default() })
                }
                _ = extensions.tick(), if !held.is_empty() => {
                    subscribe_request::Frame::Extend(ExtendFrame { ranges: held.values().map(|(range, _)| *range).collect() })
                }
                frame = frames.next() => {
                    match frame? {
                        subscribe_response::Frame::Deliveries(frame) => {
                            for Delivery { partition, offset, epoch, dispatch, event, .. } in frame.deliveries {
                                let range = OffsetRange { partition, epoch, first: offset, last: offset, dispatch };
                                let stop = stop.child_token();
                                self.spawn_delivery(queue, event, range, finished.clone(), stop.clone());
                                held.insert((partition, offset), (range, stop.drop_guard()));
                            }
                        }
                        subscribe_response::Frame::Epoch(new) => {
                            held.retain(|_, (range, _)| range.partition != new.partition || range.epoch >= new.epoch);
                        }
                        _ => {}
                    }
                    continue;
                }
            };
            frames.send(request).await;
        }
    }

    fn spawn_delivery(
        &self,
        queue: &QueueName,
        event: Bytes,
        range: OffsetRange,
        finished: mpsc::Sender<OffsetRange>,
        stop: CancellationToken,
    ) {
        let durable = self.clone();
        let (namespace, service) = queue.clone();
        self.0.parts.tasks.spawn("queued call", async move {
            match Event::decode(event).and_then(|event| QueuedRequest::decode(event.data)) {
                // A copy of the queue in another namespace must not make the calls again.
                Ok(QueuedRequest { digest, secret, call: Some(call) })
                    if call.namespace == namespace && !digest.is_empty() =>
                {
                    let key = RecordKey { namespace, service, digest };
                    if !durable.finish_call(&key, &secret, &BufferedCall::from_stored(call), &stop).await {
                        return;
                    }
                }
                _ => tracing::warn!(
                    namespace,
                    service,
                    offset = range.first,
                    "skipping an event that is not a queued call"
                ),
            }
            // The consumer may have left. The request is then delivered again.
            let _ = finished.send(range).await;
        });
    }

    /// Works on a call until it has ended. Returns false if `stop` is cancelled first.
    async fn finish_call(
        &self,
        key: &RecordKey,
        secret: &Bytes,
        call: &BufferedCall,
        stop: &CancellationToken,
    ) -> bool {
        let mut progress = DeliveryProgress::default();
        while !stop.is_cancelled() {
            let pause = match self.step(key, secret, call, &mut progress).await {
                Ok(None) => return true,
                Ok(Some(pause)) => pause,
                Err(failure) => {
                    self.0.metrics.postponed.inc();
                    if progress.tries == WARN_AFTER_TRIES {
                        let RecordKey { namespace, service, .. } = key;
                        tracing::warn!(namespace, service, reason = failure.message, "a queued call is still waiting");
                    }
                    let asked_for = Duration::from_millis(failure.retry_after_ms.into()).min(BACKOFF.max);
                    self.next_pause(BACKOFF, &mut progress.tries).max(asked_for)
                }
            };
            stop.run_until_cancelled(sleep(pause)).await;
        }
        false
    }

    /// Advances a call by one state. Returns the pause before the next step, or `None` if the call has ended.
    ///
    /// # Errors
    /// The reason why the call has to wait.
    async fn step(
        &self,
        key: &RecordKey,
        secret: &Bytes,
        call: &BufferedCall,
        progress: &mut DeliveryProgress,
    ) -> Result<Option<Duration>, Error> {
        let host = &self.0.parts.host;
        let _open = self.0.open.subscribe();
        let read = self.read(key).await?;
        let since = Instant::now();
        // Measured on this node's clock alone, because giving up on a running call lets the next call of its key start.
        let seen =
            read.as_ref().map(|read| progress.seen.filter(|it| it.0 == read.offset).unwrap_or((read.offset, since)));
        progress.seen = seen;
        let abandoned =
            read.as_ref().filter(|_| seen.is_some_and(|it| since - it.1 >= CLAIM_LEASE)).map(|it| it.record.clone());

        let id = host.random_id();
        let is_idempotent = call.options.idempotent;
        let mut is_replaced = false;
        let mut decide = |record: Option<&KeyedCallRecord>| {
            let now = host.wall();
            match durable::on_delivery(record, secret, is_idempotent, record == abandoned.as_ref(), now) {
                DeliveryStep::Claim => RecordChange::put(record.map(|record| durable::claimed(record, id, now))),
                DeliveryStep::Replace(record) => {
                    is_replaced = true;
                    RecordChange::Put(record)
                }
                DeliveryStep::Ack | DeliveryStep::Wait => RecordChange::Keep,
            }
        };
        // A claim whose commit is unconfirmed must not be left behind, or the call would count as lost.
        let stored = self.update(key, read, since + 6 * STORE_TIMEOUT, &mut decide).await?;
        let Some(stored) = stored.filter(|it| durable::submission_of(&it.record, secret).is_some()) else {
            return Ok(None);
        };
        if durable::is_final(stored.record.state()) {
            if is_replaced {
                self.0.metrics.count_queued(stored.record.state());
            }
            return Ok(None);
        }
        if !durable::is_claimed_by(&stored.record, id) {
            return Ok(Some(self.next_pause(POLL_BACKOFF, &mut progress.polls)));
        }

        let settle = |claim: &KeyedCallRecord, outcome: &AttemptOutcome| {
            Some(durable::after_queued_attempt(claim, outcome, is_idempotent, host.wall()))
        };
        let (outcome, recorded) = self.call_under(KeyClaim { key, stored, since }, call, &settle).await;
        match (recorded?.map(|stored| stored.record), outcome) {
            (Some(record), _) if record.claim == id && durable::is_final(record.state()) => {
                self.0.metrics.count_queued(record.state());
                Ok(None)
            }
            (Some(record), AttemptOutcome::NotSent(failure) | AttemptOutcome::Unknown(failure))
                if record.state() == CallState::Queued =>
            {
                Err(failure)
            }
            _ => Ok(Some(Duration::ZERO)),
        }
    }
}
