//! A polling consumer in a group. Acks return once they are committed.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use weft_api::error;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_cluster_events::delivery::{split_dispatch, survives};
use weft_cluster_events::session::UnsettledDeliveries;
use weft_host::BoxFuture;
use weft_proto::v1::subscribe_request::Frame as Request;
use weft_proto::v1::subscribe_response::Frame as Response;
use weft_proto::v1::{
    AckFrame, AckRefusal, Claims, Delivery, Error, ErrorCode, ExtendFrame, NackFrame, OffsetRange, Retry,
    SubscribeOpen, SubscribeRequest,
};

use super::frames::SessionFrames;
use super::prefetched::Prefetched;
use super::tokens::{self, DeliveryPosition, delivery_position};
use super::{RESPONSE_BYTES_MAX, SubscriptionOpener};
use crate::sessions::PreparedAcks;
use crate::sessions::subscribe::{ClientKind, LocalRequest};

/// How long a response that is not full waits for more events.
const GATHER_TIME: Duration = Duration::from_millis(5);
/// How often it asks the shards for more, and how long it waits for them in all.
const GATHER_ROUNDS_MAX: usize = 3;
const SHARDS_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a response waits for released events to come back.
const RETURN_TIME: Duration = Duration::from_millis(25);
/// How long prefetched events are kept for the client's next poll before other consumers get them.
const HOLD_TIME: Duration = Duration::from_millis(250);
/// How long an ack waits to be committed, failover included.
const ACK_TIMEOUT: Duration = Duration::from_secs(30);

/// A consumer of a group.
pub struct PolledConsumer {
    /// The topic's ID.
    pub topic: u32,
    frames: SessionFrames,
    waiting: Prefetched,
    /// How long `waiting` is kept after a poll.
    hold_time: Duration,
    /// When the last poll ended.
    polled_at: Instant,
    /// Events that the session may still send.
    credit: u64,
    /// The prefetch limit: the most that the client has polled for, and at least one event per shard. With less, the session would
    /// hold events back where they cannot be released from here.
    prefetch_limit: u64,
    ack_deadline: Duration,
    /// Fetched by the client and not settled.
    fetched: UnsettledDeliveries,
    /// The number of ack frames sent, which is also the last request ID.
    acks: u64,
}

impl PolledConsumer {
    /// Joins a group. `open` carries no credit, because each poll grants its own.
    ///
    /// # Errors
    ///
    /// Fails if the subscription cannot be opened.
    pub fn join(
        opener: &SubscriptionOpener,
        caller: Caller,
        open: SubscribeOpen,
        events_max: usize,
    ) -> BoxFuture<'_, Result<PolledConsumer, Error>> {
        PolledConsumer::join_for(opener, caller, open, events_max, ClientKind::Polling)
    }

    /// Joins a group for a kind of client.
    pub(super) fn join_for(
        opener: &SubscriptionOpener,
        caller: Caller,
        open: SubscribeOpen,
        events_max: usize,
        client: ClientKind,
    ) -> BoxFuture<'_, Result<PolledConsumer, Error>> {
        Box::pin(async move {
            let topic = opener.sessions.topic(&open.namespace, &open.topic).await?;
            let view = opener.sessions.inner.forward.view();
            let shard_of = |index| view.shard_of(PartitionId { topic: TopicId(topic.id), index });
            let shards: BTreeSet<_> = (0..topic.partitions).filter_map(shard_of).collect();
            let credit = events_max.max(shards.len()) as u64;

            let open = SubscribeOpen { credit, claims: Some(Claims::default()), ..open };
            let (frames, opened) = SessionFrames::open_for(opener, caller, open, client).await?;
            let ack_deadline = Duration::from_millis(opened.ack_deadline_ms.into());
            Ok(PolledConsumer {
                topic: opened.topic.map_or(0, |topic| topic.id),
                frames,
                waiting: Prefetched::default(),
                hold_time: HOLD_TIME.min(ack_deadline / 2),
                polled_at: Instant::now(),
                credit,
                prefetch_limit: credit,
                ack_deadline,
                fetched: UnsettledDeliveries::default(),
                acks: 0,
            })
        })
    }

    /// Buffers deliveries between polls. If the client does not poll again soon, they are released to other consumers without
    /// counting as failures. Cancel-safe.
    pub async fn buffer_between_polls(&mut self) -> Infallible {
        self.buffer_until_ended().await;
        std::future::pending().await
    }

    /// Like `buffer_between_polls`, but resolves when the subscription has ended. The next poll returns the reason.
    pub(super) async fn buffer_until_ended(&mut self) {
        loop {
            let is_full = self.bytes() > RESPONSE_BYTES_MAX;
            let release_at = if is_full { self.polled_at } else { self.polled_at + self.hold_time };
            tokio::select! {
                biased;
                () = sleep_until(release_at), if !self.waiting.is_empty() => self.release().await,
                frame = self.frames.next_if_open() => match frame {
                    Some(frame) => self.handle_frame(frame),
                    None => return,
                },
            }
        }
    }

    async fn release(&mut self) {
        let permit = self.frames.reserve().await;
        let frame = Some(release(self.waiting.release()));
        if let Some(permit) = permit {
            permit.send(Ok(SubscribeRequest { frame }));
        }
    }

    /// Leaves the group after the client has vanished. The events that it fetched and did not settle count as failed deliveries.
    pub fn abandon(mut self) {
        self.fetched.expire(Instant::now().into_std());
        if !self.fetched.is_empty() {
            while let Some(frame) = self.frames.ready() {
                self.handle_frame(frame);
            }
            let unseen = (!self.waiting.is_empty()).then(|| release(self.waiting.release()));
            self.frames.abandon(unseen);
        } else {
            self.leave();
        }
    }

    /// Leaves the group gracefully. Events that the client never saw use no delivery attempt.
    pub fn leave(mut self) {
        while let Some(frame) = self.frames.ready() {
            self.handle_frame(frame);
        }
        if !self.waiting.is_empty() {
            self.frames.try_send(release(self.waiting.release()));
        }
    }

    /// Leaves the group. Clients can settle the events that they have fetched through another node, until their ack deadline.
    pub fn lend(self) {
        self.frames.lend(self.fetched.ranges());
        self.leave();
    }

    /// Claims those of the deliveries that this consumer has not handed out, and waits for the result.
    async fn claim(&mut self, positions: &[DeliveryPosition]) -> Result<(), Error> {
        // The token of a waiting delivery is that of an earlier attempt.
        let mut unknown: Vec<_> =
            positions.iter().copied().filter(|it| !self.waiting.contains(*it)).map(range_of).collect();
        unknown.retain(|range| !self.fetched.contains(range));
        if unknown.is_empty() {
            return Ok(());
        }
        self.acks += 1;
        self.frames.send_local(LocalRequest::Claim(self.acks, unknown.clone())).await;
        let refused: Vec<_> = self.refusals(self.acks).await?.into_iter().filter_map(|refusal| refusal.range).collect();
        let until = Instant::now() + self.ack_deadline;
        unknown.iter().for_each(|range| self.fetched.insert(range, 0, until.into_std()));
        self.fetched.settle(&refused);
        Ok(())
    }

    /// Returns the bytes of events buffered for the client.
    pub fn bytes(&self) -> usize {
        self.waiting.bytes()
    }

    /// Waits for events and returns at most `events_max`. Returns none at `until`, or at shutdown, when they could no longer be acked.
    ///
    /// # Errors
    ///
    /// Fails if the subscription has ended.
    pub fn poll<'a>(
        &'a mut self,
        events_max: usize,
        until: Instant,
        stop: &'a CancellationToken,
    ) -> BoxFuture<'a, Result<Vec<Delivery>, Error>> {
        Box::pin(async move {
            self.wait(events_max, until, stop).await?;
            Ok(self.fetch(events_max).await)
        })
    }

    /// Waits for an event, until `until` or shutdown. Cancel-safe.
    ///
    /// # Errors
    ///
    /// Fails if the subscription has ended.
    pub fn wait<'a>(
        &'a mut self,
        events_max: usize,
        until: Instant,
        stop: &'a CancellationToken,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            // Drop deliveries that were buffered past their ack deadline, because the leader has taken them back.
            let now = Instant::now();
            self.waiting.retain(|arrived, _| now.duration_since(arrived) < self.ack_deadline);
            self.fetched.expire(now.into_std());
            self.prefetch_limit = self.prefetch_limit.max(events_max as u64);
            let more = self.prefetch_limit.saturating_sub(self.credit + self.waiting.len() as u64);
            if more > 0 {
                self.frames.send(Request::Credit(more)).await;
                self.credit += more;
            }
            while self.waiting.is_empty() {
                tokio::select! {
                    biased;
                    () = stop.cancelled() => return Ok(()),
                    frame = self.frames.next() => self.handle_frame(frame?),
                    () = sleep_until(until) => return Ok(()),
                }
            }
            Ok(())
        })
    }

    /// Returns at most `events_max` events, waiting briefly for more because each shard leader responds separately. Call it once an
    /// event is available.
    pub fn fetch(&mut self, events_max: usize) -> BoxFuture<'_, Vec<Delivery>> {
        Box::pin(async move {
            let until = Instant::now() + SHARDS_TIMEOUT;
            for _ in 0..GATHER_ROUNDS_MAX {
                let before = self.waiting.len();
                // A shard without a leader must not delay the events of the others for long.
                let _ = timeout_at(until, self.await_shards(events_max)).await;
                self.gather(events_max).await;
                if self.waiting.len() == before || self.is_response_full(events_max) {
                    break;
                }
            }
            self.waiting.restore_order();

            let now = Instant::now();
            self.polled_at = now;
            let mut events = Vec::new();
            let mut bytes = 0;
            let mut waited = Vec::new();
            while events.len() < events_max
                && bytes < RESPONSE_BYTES_MAX
                && let Some((arrived, delivery)) = self.waiting.pop_beside(events.first())
            {
                bytes += delivery.event.len();
                if now.duration_since(arrived) > self.ack_deadline / 10 {
                    waited.push(delivery_position(&delivery));
                }
                self.fetched.insert(&range_of(delivery_position(&delivery)), 0, (now + self.ack_deadline).into_std());
                events.push(delivery);
            }
            // Extend deliveries that were buffered for long, so that the client gets the full ack deadline.
            if !waited.is_empty() {
                self.frames.send(Request::Extend(ExtendFrame { ranges: tokens::ranges(waited) })).await;
            }
            events
        })
    }

    fn is_response_full(&self, events_max: usize) -> bool {
        self.waiting.len() >= events_max || self.bytes() >= RESPONSE_BYTES_MAX
    }

    /// Receives events until the response is full, or every shard has had a round trip to use its credit.
    async fn await_shards(&mut self, events_max: usize) {
        if self.waiting.is_empty() || self.is_response_full(events_max) {
            return;
        }
        self.acks += 1;
        self.frames.send_local(LocalRequest::Ping(self.acks)).await;
        while !self.is_response_full(events_max) {
            match self.frames.next_if_open().await {
                Some(Response::Ack(answer)) if answer.request_id == self.acks => return,
                Some(frame) => self.handle_frame(frame),
                None => return,
            }
        }
    }

    /// Receives the events that arrive within a short time.
    async fn gather(&mut self, events_max: usize) {
        let began = Instant::now();
        while self.bytes() < RESPONSE_BYTES_MAX {
            let until = match self.waiting.expects_return() {
                true => began + RETURN_TIME,
                false if self.waiting.len() < events_max => began + GATHER_TIME,
                false => break,
            };
            let frame = match self.frames.ready() {
                Some(frame) => frame,
                None if self.waiting.is_empty() => break,
                None => tokio::select! {
                    biased;
                    frame = self.frames.next_if_open() => match frame {
                        Some(frame) => frame,
                        None => break,
                    },
                    () = sleep_until(until) => break,
                },
            };
            self.handle_frame(frame);
        }
    }

    /// Releases fetched events that never reached a client. Other consumers get them, and no failure is counted.
    pub(crate) async fn release_fetched(&mut self, events: &[Delivery]) {
        let positions: Vec<_> = events.iter().map(delivery_position).collect();
        self.fetched.settle(&tokens::ranges(positions.clone()));
        self.frames.send(release(positions)).await;
    }

    /// Returns the time allowed between fetching an event and acking it.
    pub fn ack_deadline(&self) -> Duration {
        self.ack_deadline
    }

    fn handle_frame(&mut self, frame: Response) {
        match frame {
            Response::Deliveries(frame) => {
                let now = Instant::now();
                self.credit = self.credit.saturating_sub(frame.deliveries.len() as u64);
                self.waiting.extend(now, frame.deliveries);
            }
            Response::Epoch(frame) => self.waiting.retain(|_, it| survives(&frame, &range_of(delivery_position(it)))),
            _ => {}
        }
    }

    /// Acks events and waits for the commit.
    ///
    /// # Errors
    ///
    /// Returns the first rejection. All other events are acked.
    pub fn ack(&mut self, positions: Vec<DeliveryPosition>, result: Bytes) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let ranges = tokens::ranges(positions);
            self.fetched.settle(&ranges);
            self.acks += 1;
            let request_id = self.acks;
            self.frames.send(Request::Ack(AckFrame { request_id, ranges, result, continued: false })).await;
            first_error(self.refusals(request_id).await?)
        })
    }

    /// Acks events with outputs and waits for the commit.
    ///
    /// # Errors
    ///
    /// Returns the first rejection. The other acks have taken effect, and the events of a rejected one can still be settled.
    pub fn ack_publish(&mut self, acks: PreparedAcks) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let mut ranges: Vec<OffsetRange> = acks.acks.iter().flat_map(|ack| &ack.ranges).copied().collect();
            self.acks += 1;
            let request_id = self.acks;
            self.frames.send_local(LocalRequest::AckPublish(request_id, acks)).await;
            let refused = self.refusals(request_id).await?;
            let is_postponed = |range: &OffsetRange| {
                let is_retried = |error: &Error| error.retry() == Retry::Same;
                refused.iter().any(|it| it.range == Some(*range) && it.error.as_ref().is_some_and(is_retried))
            };
            ranges.retain(|range| !is_postponed(range));
            self.fetched.settle(&ranges);
            first_error(refused)
        })
    }

    /// Waits for the response to an ack.
    async fn refusals(&mut self, request_id: u64) -> Result<Vec<AckRefusal>, Error> {
        let confirmed = async {
            loop {
                match self.frames.next().await? {
                    Response::Ack(answer) if answer.request_id == request_id => return Ok::<_, Error>(answer.refused),
                    frame => self.handle_frame(frame),
                }
            }
        };
        let timed_out = |_| error(ErrorCode::Deadline, "the ack is not committed yet; it is safe to retry");
        timeout(ACK_TIMEOUT, confirmed).await.map_err(timed_out)?
    }

    /// Nacks, dead-letters or extends in-flight events, and notifies the shard leader immediately.
    ///
    /// # Errors
    ///
    /// `FAILED_PRECONDITION` if some events are no longer in flight. The others are still processed.
    pub async fn update_deliveries(
        &mut self,
        positions: Vec<DeliveryPosition>,
        request: impl Fn(Vec<OffsetRange>) -> Request,
    ) -> Result<(), Error> {
        self.fetched.expire(Instant::now().into_std());
        self.claim(&positions).await?;
        let (held, gone): (Vec<_>, Vec<_>) =
            positions.into_iter().partition(|it| self.fetched.contains(&range_of(*it)));
        if !held.is_empty() {
            let ranges = tokens::ranges(held);
            let request = request(ranges.clone());
            match request {
                Request::Extend(_) => self.fetched.extend(&ranges, (Instant::now() + self.ack_deadline).into_std()),
                _ => self.fetched.settle(&ranges),
            }
            self.frames.send(request).await;
        }
        let Some((partition, _, offset)) = gone.first() else { return Ok(()) };
        let message = format!(
            "the event at offset {offset} of partition {partition} is no longer in flight for this client: it was settled, or its ack \
             deadline has passed"
        );
        Err(error(ErrorCode::FailedPrecondition, message))
    }
}

fn range_of((partition, epoch, offset): DeliveryPosition) -> OffsetRange {
    let (epoch, dispatch) = split_dispatch(epoch);
    OffsetRange { partition, epoch, dispatch, first: offset, last: offset }
}

fn first_error(refused: Vec<AckRefusal>) -> Result<(), Error> {
    refused.into_iter().next().map_or(Ok(()), |refusal| Err(refusal.error.unwrap_or_default()))
}

fn release(positions: Vec<DeliveryPosition>) -> Request {
    Request::Nack(NackFrame { ranges: tokens::ranges(positions), release: true, ..NackFrame::default() })
}
