//! Consumes the queues, and starts a task for each request (`delivery`).
//!
//! The consumer group delivers the requests of one key one at a time. It may deliver a request again, or to two nodes; the call's
//! record decides whether it runs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use weft_broker::sessions::polled::{SessionFrames, SubscriptionOpener};
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_cluster_registry::registry::{CALL_QUEUE_GROUP, call_queue_topic};
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::durable::QUEUED_CALLS_MAX;
use weft_host::instants::interval;
use weft_proto::internal::v1::QueuedRequest;
use weft_proto::v1::{
    AckFrame, Delivery, Error, Event, ExtendFrame, NackFrame, OffsetRange, SubscribeOpen, subscribe_request,
    subscribe_response,
};

use crate::DurableCalls;
use crate::call_id::CallId;
use crate::delivery::{BACKOFF, QueuedDelivery, Settlement};
use crate::pacing::QueuePacer;
use crate::request::BufferedCall;
use crate::store::RecordKey;

/// The size of the requests that the consumer of one queue holds.
const REQUEST_BYTES_MAX: u64 = 8 << 20;

/// The namespace and the registered name of a service with a queue.
type QueueName = (String, String);

/// Returns the queues whose first available partition this node leads. With one consumer, one limit covers all calls of a queue.
fn wanted(view: &ClusterView) -> BTreeSet<QueueName> {
    let queues = view.registry.call_queues().filter(|(topic, _)| {
        let leader =
            (0..topic.partitions).find_map(|index| view.owner_of(PartitionId { topic: TopicId(topic.id), index }));
        leader.is_some_and(|leader| leader.node == view.me)
    });
    queues.map(|(topic, service)| (topic.namespace.clone(), service.record().name.clone())).collect()
}

fn range_of(delivery: &Delivery) -> OffsetRange {
    let Delivery { partition, offset, epoch, dispatch, .. } = *delivery;
    OffsetRange { partition, epoch, first: offset, last: offset, dispatch }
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
        let pacer = Arc::new(QueuePacer::new());
        let mut tries = 0;
        while !stop.is_cancelled() {
            let began = Instant::now();
            // Dropping the session leaves the group, which then delivers the unacked requests to other nodes.
            if let Some(Err(failure)) = stop.run_until_cancelled(self.join(&queue, &pacer, &stop)).await {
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
    async fn join(&self, queue: &QueueName, pacer: &Arc<QueuePacer>, stop: &CancellationToken) -> Result<(), Error> {
        let parts = &self.0.parts;
        let opener = SubscriptionOpener { sessions: parts.sessions.clone(), tasks: parts.tasks.clone() };
        let open = SubscribeOpen {
            topic: call_queue_topic(&queue.1),
            namespace: queue.0.clone(),
            group: CALL_QUEUE_GROUP.into(),
            prefetch: QUEUED_CALLS_MAX,
            prefetch_bytes: REQUEST_BYTES_MAX,
            ..SubscribeOpen::default()
        };
        let (mut frames, opened) = SessionFrames::open(&opener, parts.caller.clone(), open).await?;
        let mut extensions = interval(Duration::from_millis((opened.ack_deadline_ms / 3).max(10).into()));
        let (finished, mut finishes) = mpsc::channel::<(OffsetRange, Settlement)>(QUEUED_CALLS_MAX as usize);
        // Dropping an entry stops its task, unless that is making the call.
        let mut held = BTreeMap::<(u32, u64), (OffsetRange, DropGuard)>::new();
        loop {
            let request = tokio::select! {
                biased;
                Some((range, settlement)) = finishes.recv() => {
                    held.retain(|_, (other, _)| *other != range);
                    let ranges = vec![range];
                    match settlement {
                        Settlement::Ack => subscribe_request::Frame::Ack(AckFrame { ranges, ..AckFrame::default() }),
                        Settlement::Postpone(delay) => {
                            let delay_ms = delay.as_millis() as u32;
                            subscribe_request::Frame::Nack(NackFrame { ranges, delay_ms, ..NackFrame::default() })
                        }
                    }
                }
                _ = extensions.tick(), if !held.is_empty() => {
                    subscribe_request::Frame::Extend(ExtendFrame { ranges: held.values().map(|(range, _)| *range).collect() })
                }
                frame = frames.next() => {
                    match frame? {
                        subscribe_response::Frame::Deliveries(frame) => {
                            for delivery in frame.deliveries {
                                let range = range_of(&delivery);
                                let stop = stop.child_token();
                                self.spawn_delivery(queue, pacer.clone(), delivery, finished.clone(), stop.clone());
                                held.insert((range.partition, range.first), (range, stop.drop_guard()));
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
        pacer: Arc<QueuePacer>,
        delivery: Delivery,
        finished: mpsc::Sender<(OffsetRange, Settlement)>,
        stop: CancellationToken,
    ) {
        let durable = self.clone();
        let (namespace, service) = queue.clone();
        self.0.parts.tasks.spawn("queued call", async move {
            let range = range_of(&delivery);
            let settlement = match Event::decode(delivery.event).and_then(|event| QueuedRequest::decode(event.data)) {
                // A copy of the queue in another namespace must not make the calls again.
                Ok(QueuedRequest { digest, secret, call: Some(call) })
                    if call.namespace == namespace && !digest.is_empty() =>
                {
                    let id = CallId { key: RecordKey { namespace, service, digest }, secret };
                    let call = BufferedCall::from_stored(call);
                    QueuedDelivery { durable, pacer, id, call, stop }.run(delivery.attempt.saturating_sub(1)).await
                }
                _ => {
                    tracing::warn!(
                        namespace,
                        service,
                        offset = range.first,
                        "skipping an event that is not a queued call"
                    );
                    Some(Settlement::Ack)
                }
            };
            if let Some(settlement) = settlement {
                // The consumer may have left. The request is then delivered again.
                let _ = finished.send((range, settlement)).await;
            }
        });
    }
}
