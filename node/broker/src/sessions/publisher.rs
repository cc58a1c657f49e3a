//! Publish streams. Packed batches pass through, other events are validated and packed, and the answers of one wake-up
//! share a response.

mod admission;
mod answers;
mod event_batch;
mod frames;
mod settings;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::pin::pin;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, Stream, StreamExt};
use tokio::sync::mpsc::Sender;
use weft_api::{HeartbeatTimer, ProtocolError, checks};
use weft_batch::Producer;
use weft_cluster_base::caller::{Caller, Trace};
use weft_cluster_events::rejections::invalid;
use weft_cluster_registry::access::Resource;
use weft_host::Stage;
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{
    Ack, Error, ErrorCode, Permission, PublishAnswer, PublishOpen, PublishStreamRequest, PublishStreamResponse,
    publish_stream_request,
};

use super::budget::Reservation;
use super::handled::{HandledOutcome, HandledSpec};
use super::packing::TopicPacker;
use super::validation::Violations;
use super::{SessionManager, first_frame};
use crate::forward::BatchPublisher;
use admission::PendingPermit;
use answers::{PendingBatch, PendingEvent};
use settings::SettingsWatch;

/// Frames that are read before their batches are forwarded.
const FRAMES_PER_TURN: usize = 64;
/// Events that a stream packs before it yields to other tasks.
const EVENTS_PER_TURN: usize = 2_000;
/// Events that a batch packed by the client counts as, so that a full turn of such frames also yields.
const EVENTS_PER_BATCH: usize = EVENTS_PER_TURN / FRAMES_PER_TURN;

type Frame = publish_stream_request::Frame;
type Responses<E> = Sender<Result<PublishStreamResponse, E>>;

/// Serves one publish stream until the client ends it and all requests are answered.
///
/// An error ends the stream only after the accepted frames are answered, so it proves that the others were not stored.
pub(super) async fn serve<E: ProtocolError>(
    sessions: &SessionManager,
    caller: Caller,
    mut requests: impl Stream<Item = Result<PublishStreamRequest, E>> + Send + Unpin,
    responses: &Responses<E>,
) -> Result<(), E> {
    let Some(first) = first_frame(&mut requests).await? else { return Ok(()) };
    let Some(Frame::Open(open)) = first.frame else {
        return Err(E::from_api_error(invalid("the first frame of a publish stream must be `open`")));
    };
    let mut stream = PublishStream::open(sessions, caller, open).await.map_err(E::from_api_error)?;
    let mut reading = true;
    let mut failure = None;
    let mut waiting: Option<(Frame, PendingPermit)> = None;
    // A response without answers: the settings or a heartbeat.
    let mut notice = stream.changed_settings().map_err(E::from_api_error)?;
    // These are created once, because starting to wait takes locks that all streams share.
    let mut gone = pin!(responses.closed());
    let mut stopped = pin!(sessions.unavailable());
    loop {
        if stream.turn_events >= EVENTS_PER_TURN {
            stream.turn_events = 0;
            tokio::task::yield_now().await;
        }
        stream.dispatch();
        if let Some(notice) = notice.take() {
            if responses.send(Ok(notice)).await.is_err() {
                return Ok(());
            }
            stream.heartbeat.restart();
        }
        if !stream.respond(responses).await {
            return Ok(());
        }
        if !reading && waiting.is_none() && stream.is_idle() {
            return failure.map_or(Ok(()), Err);
        }
        let may_read = reading && waiting.is_none() && stream.has_capacity();
        let step = tokio::select! {
            biased;
            // This comes first so that a busy stream cannot starve it.
            () = SettingsWatch::changed(&mut stream.watch), if stream.watch.is_some() => {
                stream.changed_settings().map(|settings| notice = settings).map_err(E::from_api_error)
            }
            outcomes = Stage::Forward.of(stream.publisher.next_results()) => {
                stream.appended(outcomes);
                continue;
            }
            Some((pending, waited)) = stream.awaiting_groups.next(), if !stream.awaiting_groups.is_empty() => {
                stream.waited(pending, waited);
                continue;
            }
            () = stream.heartbeat.due() => {
                notice = Some(PublishStreamResponse::default());
                continue;
            }
            permit = async { waiting.as_mut().expect("checked below").1.as_mut().await }, if waiting.is_some() => {
                let (frame, _) = waiting.take().expect("it was just polled");
                match permit {
                    Ok(permit) => {
                        stream.reserved.add(permit);
                        stream.process(frame).map_err(E::from_api_error)
                    }
                    Err(error) => {
                        stream.reject_over_quota(frame, &error);
                        continue;
                    }
                }
            }
            violations = async { stream.validating.as_mut().expect("checked below").1.as_mut().await },
                if stream.validating.is_some() =>
            {
                let (frame, _) = stream.validating.take().expect("it was just polled");
                stream.process_validated(frame, violations).map_err(E::from_api_error)
            }
            first = requests.next(), if may_read => {
                let turn = read_turn(first.transpose(), &mut requests, |message| {
                    waiting = stream.admit(message).map_err(E::from_api_error)?;
                    let continues = waiting.is_none() && stream.turn_events < EVENTS_PER_TURN;
                    Ok(continues && stream.has_capacity())
                });
                turn.map(|has_more| reading = has_more)
            }
            () = &mut gone => return Ok(()),
            // Frames that were read are still answered. The client sends the rest to another node.
            error = &mut stopped, if reading => {
                reading = false;
                failure = Some(E::from_api_error(error));
                continue;
            }
        };
        if let Err(error) = step {
            failure = Some(error);
            reading = false;
            waiting = None;
            stream.watch = None;
        }
    }
}

/// Passes the first message and others that have already arrived to `take`, while it returns true, up to
/// [`FRAMES_PER_TURN`]. Every message that is read is passed on. Returns false at the end of the stream.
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

fn packing(sessions: &SessionManager, topic: &TopicRecord) -> TopicPacker<PendingEvent> {
    let batch_bytes = usize::try_from(sessions.inner.config.batch_bytes_max.as_u64()).unwrap_or(usize::MAX);
    TopicPacker::new(topic.clone(), batch_bytes, sessions.compression(), 0)
        .with_ids_alone(sessions.needs_ids_alone(topic))
}

fn check_partition(topic: &TopicRecord, partition: u32) -> Result<(), Error> {
    if partition < topic.partitions {
        return Ok(());
    }
    let message =
        format!("the topic's partition count is {}, so partition {partition} does not exist", topic.partitions);
    Err(weft_api::error(ErrorCode::UnknownPartition, message))
}

/// The state of one publish stream.
struct PublishStream<'a> {
    sessions: &'a SessionManager,
    caller: Caller,
    topic: TopicRecord,
    ack: Ack,
    /// The session of `batches` frames. Its ID is 0 if the client named none.
    producer: Producer,
    watch: Option<SettingsWatch>,
    heartbeat: HeartbeatTimer,
    publisher: BatchPublisher<PendingBatch>,
    /// Present with HANDLED.
    waits: Option<HandledSpec>,
    /// Committed batches that wait for consumer groups.
    awaiting_groups: FuturesUnordered<BoxFuture<'static, (PendingBatch, HandledOutcome)>>,
    packing: TopicPacker<PendingEvent>,
    /// The frame that another thread is validating. Later frames wait, which preserves their order.
    validating: Option<(Frame, BoxFuture<'static, Violations>)>,
    reserved: Reservation,
    bytes_max: usize,
    /// Events processed since the stream last yielded.
    turn_events: usize,
    answers: Vec<PublishAnswer>,
    /// For each partition, the first sequenced batch that the quota rejected and that was not resent yet, and the error.
    gaps: BTreeMap<u32, (Producer, Error)>,
}

impl<'a> PublishStream<'a> {
    async fn open(sessions: &'a SessionManager, caller: Caller, open: PublishOpen) -> Result<PublishStream<'a>, Error> {
        let ack = checks::ack(open.ack)?;
        let heartbeat = HeartbeatTimer::new(open.heartbeat_ms)?;
        let topic = settings::find_topic(sessions, &open).await?;
        sessions.check(&caller, Permission::Publish, Resource::Topic(&topic.namespace, &topic.name))?;
        settings::check_topic_id(&topic, open.topic_id)?;
        let waits = sessions.handled_spec(&caller, &topic, ack, (&open.groups, open.handled_timeout_ms)).await?;
        let groups = waits.as_ref().map_or_else(Vec::new, |waits| waits.groups.clone());
        // A stream outlives the request that opened it, so its events have their own traces.
        let publisher = sessions.inner.forward.publisher(caller.traced(Trace::default()));
        Ok(PublishStream {
            sessions,
            ack,
            producer: Producer { id: open.producer_id, epoch: open.producer_epoch, first_sequence: 0 },
            watch: open.watch_settings.then(|| SettingsWatch::new(sessions, open.follows_partitions)),
            heartbeat,
            publisher: publisher.traced_by(PendingBatch::trace).with_options(PendingBatch::options).waits_for(groups),
            caller,
            waits,
            awaiting_groups: FuturesUnordered::new(),
            packing: packing(sessions, &topic),
            reserved: sessions.inner.budget.reservation(),
            validating: None,
            bytes_max: usize::try_from(sessions.inner.config.stream_bytes_max.as_u64()).unwrap_or(usize::MAX),
            turn_events: 0,
            answers: Vec::new(),
            gaps: BTreeMap::new(),
            topic,
        })
    }

    fn producer_at(&self, first_sequence: u64) -> Producer {
        Producer { first_sequence, ..self.producer }
    }

    fn has_capacity(&self) -> bool {
        self.validating.is_none() && self.reserved.bytes() < self.bytes_max
    }

    fn is_idle(&self) -> bool {
        self.publisher.is_idle()
            && self.validating.is_none()
            && self.awaiting_groups.is_empty()
            && self.answers.is_empty()
            && self.packing.partitions().is_empty()
    }
}
