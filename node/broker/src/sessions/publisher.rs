//! Publish streams. Packed batches pass through, single events are batched, and responses are combined into one message per wake-up.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, Stream, StreamExt};
use prost::Message;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::mpsc::Sender;
use weft_api::ProtocolError;
use weft_api::checks;
use weft_batch::{BATCH_BYTES_MAX, Batch, Compression, Header, Producer};
use weft_cluster::access::On;
use weft_cluster::caller::{Caller, Trace};
use weft_cluster::ids::{PartitionId, TopicId};
use weft_cluster::registry::COMPRESSION;
use weft_cluster::rejections::bad_batch;
use weft_host::Stage;
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{
    Ack, Error, ErrorCode, Event, Permission, PublishAnswer, PublishBatch, PublishEvents, PublishOpen,
    PublishStreamRequest, PublishStreamResponse, Receipt, publish_answer, publish_stream_request,
};
use weft_telemetry::TraceSpan;

use super::budget::{EVENT_BYTES, Reservation};
use super::handled::{Waited, Waits};
use super::packing::{Packed, Packing};
use super::publish::each;
use super::quota::{batch_makes_room, makes_room};
use super::validation::{Validation, Violations};
use super::{SessionManager, first_frame, named, records, traces};
use crate::forward::BatchPublisher;

/// Batches of one partition under way, before single events wait to be packed together.
const PACKED_UNDER_WAY_MAX: usize = 2;
/// Frames read before what they ask for is sent out.
const FRAMES_PER_TURN: usize = 64;
/// Single events packed before others have their turn on this thread.
const EVENTS_PER_TURN: usize = 2_000;
/// What a batch that its producer has packed counts as there: after as many as a turn has frames, others have theirs.
const EVENTS_PER_BATCH: usize = EVENTS_PER_TURN / FRAMES_PER_TURN;
/// Validation steps that count as one event towards a turn.
const STEPS_PER_EVENT: u64 = 100;
/// Answers in one message.
const ANSWERS_MAX: usize = 4096;

type Frame = publish_stream_request::Frame;
/// What a frame waits for.
type PendingPermit = BoxFuture<'static, Result<OwnedSemaphorePermit, Error>>;
type Responses<E> = Sender<Result<PublishStreamResponse, E>>;

/// Serves one publish stream until the client ends it and all is answered.
pub(super) async fn serve<E: ProtocolError>(
    events: &SessionManager,
    caller: Caller,
    mut requests: impl Stream<Item = Result<PublishStreamRequest, E>> + Send + Unpin,
    responses: &Responses<E>,
) -> Result<(), E> {
    let Some(first) = first_frame(&mut requests).await? else { return Ok(()) };
    let Some(Frame::Open(open)) = first.frame else {
        return Err(E::of(invalid("the first frame of a publish stream must be `open`")));
    };
    let mut stream = Publishing::open(events, caller, open).await.map_err(E::of)?;
    let (mut reading, mut leaving) = (true, false);
    let mut waiting: Option<(Frame, PendingPermit)> = None;
    // Once for the stream: to begin to wait takes locks that all streams share.
    let (mut gone, mut stopped) = (pin!(responses.closed()), pin!(events.inner.stop.cancelled()));
    loop {
        if stream.packed >= EVENTS_PER_TURN {
            stream.packed = 0;
            tokio::task::yield_now().await;
        }
        stream.dispatch();
        if !stream.respond(responses).await {
            return Ok(());
        }
        if !reading && waiting.is_none() && stream.is_idle() {
            return if leaving { Err(E::of(events.leaving())) } else { Ok(()) };
        }
        let may_read = reading && waiting.is_none() && stream.has_capacity();
        tokio::select! {
            biased;
            answers = Stage::Forward.of(stream.publisher.answers()) => stream.answered(answers),
            Some((asked, waited)) = stream.under_way.next(), if !stream.under_way.is_empty() => {
                stream.waited(asked, waited);
            }
            permit = async { waiting.as_mut().expect("checked below").1.as_mut().await }, if waiting.is_some() => {
                let (frame, _) = waiting.take().expect("it was just polled");
                match permit {
                    Ok(permit) => {
                        stream.reserved.add(permit);
                        stream.take(frame).map_err(E::of)?;
                    }
                    Err(refusal) => stream.refuse(frame, &refusal),
                }
            }
            violations = async { stream.validating.as_mut().expect("checked below").1.as_mut().await },
                if stream.validating.is_some() =>
            {
                let (frame, _) = stream.validating.take().expect("it was just polled");
                stream.take_validated(frame, violations).map_err(E::of)?;
            }
            first = requests.next(), if may_read => {
                reading = read_turn(first.transpose(), &mut requests, |message| {
                    waiting = stream.admit(message).map_err(E::of)?;
                    let goes_on = waiting.is_none() && stream.packed < EVENTS_PER_TURN;
                    Ok(goes_on && stream.has_capacity())
                })?;
            }
            () = &mut gone => return Ok(()),
            // What was read is answered, the rest is for another node.
            () = &mut stopped, if reading => (reading, leaving) = (false, true),
        }
    }
}

/// Hands the first message and what else has arrived to `take`, while it says that it takes more, up to
/// [`FRAMES_PER_TURN`]. Nothing is read that is not handed over. False at the stream's end.
fn read_turn<T, E>(
    first: Result<Option<T>, E>,
    requests: &mut (impl Stream<Item = Result<T, E>> + Unpin),
    mut take: impl FnMut(T) -> Result<bool, E>,
) -> Result<bool, E> {
    let mut next = first;
    for turn in 1.. {
        let Some(message) = next? else { return Ok(false) };
        if !take(message)? || turn == FRAMES_PER_TURN {
            break;
        }
        let Some(ready) = requests.next().now_or_never() else { break };
        next = ready.transpose();
    }
    Ok(true)
}

fn invalid(message: &str) -> Error {
    weft_api::error(ErrorCode::InvalidArgument, message)
}

fn packing(events: &SessionManager, topic: &TopicRecord) -> Packing<Name> {
    let batch_bytes = usize::try_from(events.inner.config.batch_bytes_max.as_u64()).unwrap_or(usize::MAX);
    Packing::new(topic.clone(), batch_bytes, events.compression(), 0)
}

/// What an event takes while it has no answer.
fn bytes_of(event: &Event) -> usize {
    EVENT_BYTES + event.encoded_len()
}

/// What an answer of the publisher is for, and the room that it gives back.
struct PendingBatch {
    ids: Ids,
    bytes: usize,
    /// Of the batch, or of the first of its single events that has one.
    span: Option<Arc<TraceSpan>>,
}

impl PendingBatch {
    fn trace(&self) -> Option<&Trace> {
        self.span.as_deref().map(TraceSpan::trace)
    }
}

enum Ids {
    Batch(u64),
    Events(Vec<Name>),
}

impl Ids {
    fn count(&self) -> usize {
        match self {
            Ids::Batch(_) => 1,
            Ids::Events(names) => names.len(),
        }
    }
}

/// A single event: its request id, and the room that it has taken.
struct Name {
    id: u64,
    bytes: usize,
    /// That of its frame, which ends when all of the frame is answered.
    span: Option<Arc<TraceSpan>>,
}

/// One stream of publishes.
struct Publishing<'a> {
    events: &'a SessionManager,
    caller: Caller,
    topic: TopicRecord,
    ack: Ack,
    publisher: BatchPublisher<PendingBatch>,
    /// With HANDLED.
    waits: Option<Waits>,
    /// Committed; groups are waited for.
    under_way: FuturesUnordered<BoxFuture<'static, (PendingBatch, Waited)>>,
    packing: Packing<Name>,
    /// The frame that another thread is validating. Later frames wait, which preserves their order.
    validating: Option<(Frame, BoxFuture<'static, Violations>)>,
    reserved: Reservation,
    bytes_max: usize,
    /// Single events since others had their turn.
    packed: usize,
    answers: Vec<PublishAnswer>,
    /// The last batch of each partition that was refused for the quota, if it had numbers, and why.
    refused: BTreeMap<u32, (Producer, Error)>,
}

impl<'a> Publishing<'a> {
    async fn open(events: &'a SessionManager, caller: Caller, open: PublishOpen) -> Result<Publishing<'a>, Error> {
        let ack = checks::ack(open.ack)?;
        let topic = events.topic(&open.namespace, &open.topic).await?;
        events.check(&caller, Permission::Publish, On::Topic(&topic.namespace, &topic.name))?;
        let waits = events.waits(&caller, &topic, ack, (&open.groups, open.handled_timeout_ms)).await?;
        let groups = waits.as_ref().map_or_else(Vec::new, |waits| waits.groups.clone());
        // A stream outlives the request that has opened it: its events have traces of their own.
        let publisher = events.inner.forward.publisher(caller.traced(Trace::default())).traced_by(PendingBatch::trace);
        Ok(Publishing {
            events,
            ack,
            publisher: publisher.waits_for(groups),
            caller,
            waits,
            under_way: FuturesUnordered::new(),
            packing: packing(events, &topic),
            reserved: events.inner.budget.reservation(),
            validating: None,
            bytes_max: usize::try_from(events.inner.config.stream_bytes_max.as_u64()).unwrap_or(usize::MAX),
            packed: 0,
            answers: Vec::new(),
            refused: BTreeMap::new(),
            topic,
        })
    }

    fn has_capacity(&self) -> bool {
        self.validating.is_none() && self.reserved.bytes() < self.bytes_max
    }

    fn is_idle(&self) -> bool {
        self.publisher.is_idle()
            && self.validating.is_none()
            && self.under_way.is_empty()
            && self.answers.is_empty()
            && self.packing.partitions().is_empty()
    }

    /// Takes a frame if there is room for it; else returns it with the wait for room.
    fn admit(&mut self, message: PublishStreamRequest) -> Result<Option<(Frame, PendingPermit)>, Error> {
        let frame = message.frame.ok_or_else(|| invalid("a frame of the publish stream is empty"))?;
        let bytes = match &frame {
            Frame::Open(_) => return Err(invalid("`open` may be sent only once")),
            Frame::Batch(batch) => {
                self.packed += EVENTS_PER_BATCH;
                if let Some(refusal) = self.missing_before(batch) {
                    self.answer(batch.request_id, Err(refusal));
                    return Ok(None);
                }
                EVENT_BYTES + batch.packed.len()
            }
            Frame::Events(frame) => frame.events.iter().map(bytes_of).sum(),
        };
        // One frame of a stream waits at a time: its client is not read on.
        let makes_room = || match &frame {
            Frame::Open(_) => false,
            Frame::Batch(batch) => batch_makes_room(&self.topic, &batch.packed),
            Frame::Events(frame) => makes_room(&self.topic, &frame.events),
        };
        let quota = self.events.quota(&self.caller, &self.topic.namespace, bytes, makes_room);
        if quota == Ok(Duration::ZERO) && self.reserved.try_add(bytes) {
            self.take(frame)?;
            return Ok(None);
        }
        let room = self.events.clone().room(self.caller.clone(), self.topic.namespace.clone(), bytes, quota);
        Ok(Some((frame, room.boxed())))
    }

    /// Why the batch before this one was refused, if it was: the shard would refuse this one for the gap, and its client has sent it
    /// before it knew. It takes nothing of the quota.
    fn missing_before(&mut self, batch: &PublishBatch) -> Option<Error> {
        let (missing, refusal) = self.refused.get(&batch.partition)?;
        let producer = Header::read(&batch.packed).ok().and_then(|header| header.producer);
        let is_behind = |it: Producer| {
            (it.id, it.epoch) == (missing.id, missing.epoch) && it.first_sequence > missing.first_sequence
        };
        if producer.is_some_and(is_behind) {
            return Some(refusal.clone());
        }
        self.refused.remove(&batch.partition);
        None
    }

    /// Answers all that a frame holds: its namespace has no quota left for it.
    fn refuse(&mut self, frame: Frame, refusal: &Error) {
        match frame {
            Frame::Batch(batch) => {
                if batch.partition < self.topic.partitions
                    && let Ok(Header { producer: Some(producer), .. }) = Header::read(&batch.packed)
                {
                    self.refused.insert(batch.partition, (producer, refusal.clone()));
                }
                self.answer(batch.request_id, Err(refusal.clone()));
            }
            Frame::Events(PublishEvents { first_request_id, events }) => {
                let ids = (0..events.len() as u64).filter_map(|place| first_request_id.checked_add(place));
                ids.for_each(|id| self.answer(id, Err(refusal.clone())));
            }
            Frame::Open(_) => {}
        }
    }

    fn take(&mut self, frame: Frame) -> Result<(), Error> {
        let TopicRecord { namespace, name, .. } = &self.topic;
        self.events.check(&self.caller, Permission::Publish, On::Topic(namespace, name))?;
        let topic = TopicId(self.topic.id);
        let validation = match &frame {
            Frame::Batch(batch) => match self.check(batch) {
                Ok(plain) => self.events.validate_batch(topic, &plain),
                Err(error) => {
                    self.reject_batch(batch, error);
                    return Ok(());
                }
            },
            Frame::Events(frame) => self.events.validate_events(topic, &frame.events),
            Frame::Open(_) => return Err(invalid("`open` may be sent only once")),
        };
        match validation {
            Validation::Done { violations, steps } => {
                self.packed += (steps / STEPS_PER_EVENT) as usize;
                self.take_validated(frame, violations)?;
            }
            Validation::Pending(pending) => self.validating = Some((frame, pending)),
        }
        Ok(())
    }

    fn take_validated(&mut self, frame: Frame, mut violations: Violations) -> Result<(), Error> {
        match frame {
            Frame::Batch(batch) => match violations.pop_first() {
                Some((index, error)) => self.reject_batch(&batch, records::in_batch(index, error)),
                None => self.take_batch(batch),
            },
            Frame::Events(frame) => self.take_events(frame, violations)?,
            Frame::Open(_) => {}
        }
        Ok(())
    }

    fn reject_batch(&mut self, batch: &PublishBatch, error: Error) {
        self.reserved.release(EVENT_BYTES + batch.packed.len());
        self.answer(batch.request_id, Err(error));
    }

    fn take_batch(&mut self, batch: PublishBatch) {
        let bytes = EVENT_BYTES + batch.packed.len();
        let partition = PartitionId { topic: TopicId(self.topic.id), index: batch.partition };
        // What came before goes before.
        self.send_packed(partition);
        let span = traces::begin_batch(self.events.inner.forward.tracer(), &self.topic.name, &batch.packed);
        let asked = PendingBatch { ids: Ids::Batch(batch.request_id), bytes, span: span.map(Arc::new) };
        let deadline = self.events.inner.forward.publish_deadline();
        self.publisher.push(partition, batch.packed, self.ack, deadline, asked);
    }

    /// Checks a batch's partition and records, and returns it without compression. The shard leader checks the rest.
    fn check(&mut self, batch: &PublishBatch) -> Result<Batch, Error> {
        let (partitions, bytes) = (self.topic.partitions, batch.packed.len());
        if batch.partition >= partitions {
            let message =
                format!("the topic's partition count is {partitions}, so partition {} does not exist", batch.partition);
            return Err(weft_api::error(ErrorCode::UnknownPartition, message));
        }
        if bytes > BATCH_BYTES_MAX {
            let message = format!("the batch has {bytes} bytes; the limit is {BATCH_BYTES_MAX}");
            return Err(weft_api::over(ErrorCode::TooLarge, "batch_bytes_max", BATCH_BYTES_MAX as u64, message));
        }
        let batch = Batch::parse(batch.packed.clone()).map_err(bad_batch)?;
        if batch.header().compression != Compression::None {
            self.events.inner.forward.view().registry.knows(COMPRESSION)?;
            // Decompression takes as long as many small frames, so it ends the turn.
            self.packed = EVENTS_PER_TURN;
        }
        records::check(&batch)
    }

    /// Applies the topic's current settings to single events. A stream can outlive a change, such as a new deduplication window.
    fn follow_settings(&mut self) {
        let view = self.events.inner.forward.view();
        let Some(topic) = view.registry.topic_by_id(TopicId(self.topic.id)).filter(|topic| **topic != self.topic)
        else {
            return;
        };
        for partition in self.packing.partitions() {
            self.send_packed(partition);
        }
        self.topic = topic.clone();
        self.packing = packing(self.events, topic);
    }

    fn take_events(&mut self, mut frame: PublishEvents, mut violations: Violations) -> Result<(), Error> {
        self.follow_settings();
        let now = self.events.inner.host.wall();
        self.packed += frame.events.len().max(1);
        let span =
            traces::begin_events(self.events.inner.forward.tracer(), &self.topic.name, &frame.events).map(Arc::new);
        for (place, event) in frame.events.iter_mut().enumerate() {
            let id = frame.first_request_id.checked_add(place as u64);
            let id = id.ok_or_else(|| invalid("the request IDs overflow; use a lower first_request_id"))?;
            let name = Name { id, bytes: bytes_of(event), span: span.clone() };
            if let Some(span) = &span {
                traces::go_on(span.trace(), event, self.topic.event_bytes_max);
            }
            let packed = match violations.remove(&place) {
                None => self.packing.push(event, now, name),
                Some(error) => Err((name, error)),
            };
            match packed {
                Ok(Some(full)) => self.push(full),
                Ok(None) => {}
                Err((name, error)) => {
                    self.reserved.release(name.bytes);
                    self.answer(name.id, Err(error));
                }
            }
        }
        Ok(())
    }

    /// Sends what is packed, unless enough of its partition is under way: then more may join it.
    fn dispatch(&mut self) {
        for partition in self.packing.partitions() {
            if self.publisher.waiting(partition) < PACKED_UNDER_WAY_MAX {
                self.send_packed(partition);
            }
        }
    }

    fn send_packed(&mut self, partition: PartitionId) {
        if let Some(packed) = self.packing.take(partition.index) {
            self.push(packed);
        }
    }

    fn push(&mut self, packed: Packed<Name>) {
        let bytes = packed.names.iter().map(|name| name.bytes).sum();
        let span = packed.names.iter().find_map(|name| name.span.clone());
        let asked = PendingBatch { ids: Ids::Events(packed.names), bytes, span };
        let deadline = self.events.inner.forward.publish_deadline();
        self.publisher.push(packed.partition, packed.batch, self.ack, deadline, asked);
    }

    fn answered(&mut self, answers: Vec<(PendingBatch, Result<Receipt, Error>)>) {
        for (mut asked, outcome) in answers {
            match (outcome, &self.waits) {
                (Ok(receipt), Some(waits)) => {
                    // Its events are stored, and take no room here any more; what they are named by does.
                    let left = asked.ids.count() * EVENT_BYTES;
                    self.reserved.release(asked.bytes.saturating_sub(left));
                    asked.bytes = asked.bytes.min(left);
                    let outcome = self.events.outcome(waits, receipt);
                    self.under_way.push(outcome.map(|waited| (asked, waited)).boxed());
                }
                (outcome, _) => self.told(asked, outcome),
            }
        }
    }

    fn waited(&mut self, asked: PendingBatch, waited: Waited) {
        if waited.leaving && matches!(asked.ids, Ids::Batch(_)) {
            // Without an answer its producer sends it again, to a node that can tell what became of it.
            return self.reserved.release(asked.bytes);
        }
        self.told(asked, Ok(waited.receipt));
    }

    fn told(&mut self, asked: PendingBatch, outcome: Result<Receipt, Error>) {
        self.reserved.release(asked.bytes);
        match asked.ids {
            Ids::Batch(id) => self.answer(id, outcome),
            Ids::Events(names) => {
                let mut each = each(outcome);
                for (place, name) in names.into_iter().enumerate() {
                    self.answer(name.id, each(place));
                }
            }
        }
    }

    fn answer(&mut self, request_id: u64, outcome: Result<Receipt, Error>) {
        let metrics = &self.events.inner.metrics;
        let result = match outcome {
            Ok(receipt) => {
                metrics.receipts.inc();
                publish_answer::Result::Receipt(receipt)
            }
            Err(error) => {
                metrics.errors.inc();
                publish_answer::Result::Error(named(error, &self.topic.name))
            }
        };
        self.answers.push(PublishAnswer { request_id, result: Some(result) });
    }

    /// Sends the answers that there are. False when the client has gone.
    async fn respond<E>(&mut self, responses: &Responses<E>) -> bool {
        while !self.answers.is_empty() {
            let rest = self.answers.split_off(self.answers.len().min(ANSWERS_MAX));
            let answers = std::mem::replace(&mut self.answers, rest);
            if responses.send(Ok(PublishStreamResponse { answers })).await.is_err() {
                return false;
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use weft_host::testing::MemoryDisk;
    use weft_proto::internal::v1::ConfigureTopic;
    use weft_proto::internal::v1::registry_command::Command;

    use super::*;
    use crate::forward::testing::node;
    use crate::sessions::tests::sessions;

    #[tokio::test]
    async fn an_open_stream_follows_a_new_deduplication_window() {
        let node = node(&MemoryDisk::default()).await;
        let topic = node.topic(8).await;
        let sessions = sessions(&node);
        let open = PublishOpen { topic: "t".into(), ..PublishOpen::default() };
        let mut stream = Publishing::open(&sessions, Caller::anonymous(), open).await.expect("the topic exists");

        let window = ConfigureTopic {
            namespace: "default".into(),
            name: "t".into(),
            dedup_window_ms: Some(60_000),
            ..ConfigureTopic::default()
        };
        node.propose(Command::ConfigureTopic(window)).await;
        let mut view = node.registry.view();
        view.wait_for(|view| view.registry.topic_by_id(topic).is_some_and(|topic| topic.dedup_window_ms > 0))
            .await
            .expect("the node runs");

        let events = vec![Event { id: "order".into(), ..Event::default() }; 3];
        let frame = Some(Frame::Events(PublishEvents { first_request_id: 0, events }));
        assert!(stream.admit(PublishStreamRequest { frame }).is_ok_and(|waiting| waiting.is_none()));
        assert_eq!(stream.packing.partitions().len(), 1, "all retries go to one partition");
        drop(stream);
        node.stop().await;
    }

    #[test]
    fn every_frame_that_is_read_is_taken() {
        let frames = FRAMES_PER_TURN * 2 + 3;
        let mut requests = futures::stream::iter((0..frames).map(Ok::<_, Error>));
        let mut taken = Vec::new();
        let mut turns = 0;
        loop {
            turns += 1;
            let first = requests.next().now_or_never().expect("an iterator is ready").transpose();
            let more = read_turn(first, &mut requests, |frame| {
                taken.push(frame);
                Ok(frame != 10)
            });
            if !more.expect("no frame is an error") {
                break;
            }
        }
        assert_eq!(taken, (0..frames).collect::<Vec<_>>());
        assert_eq!(turns, 3, "0..=10, then FRAMES_PER_TURN, and the rest with the end");
    }
}
