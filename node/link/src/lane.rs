//! Small requests of a lane: many at a time on one ordered stream per direction, each with a number.
//!
//! Frame: u64 number, big endian; u8 flags; body. What is queued at one wake-up leaves in one write. On the call lane a
//! request that is dropped before its answer is cancelled at the peer, and so are all when the link ends. No more calls are sent than the
//! peer answers at a time: those would stand in the stream before the cancels that make room for them.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prometheus_client::metrics::gauge::Gauge;
use quinn::Connection;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weft_cluster_base::ids::NodeId;
use weft_host::Stage;

use super::frame::{Broken, COPIED_BYTES_MAX, FrameReader};
use super::peers::Link;
use super::{Inner, KIND_REQUESTS, Lane, LinkError, Parts};

mod inline;

/// Bytes before a body.
pub(super) const HEAD_BYTES: usize = 9;
/// Frames that leave in one write at most.
const BATCH_FRAMES: usize = 256;
/// Requests of one peer and lane that are being answered at a time; more stay in the peer's queue.
pub(super) const ANSWERING_MAX: usize = 4_096;
/// Bytes of requests of one peer and lane that are being answered at a time. At least the largest frame.
pub(super) const ANSWERING_BYTES_MAX: usize = 64 << 20;
/// The answer is the reason of a refusal.
const FLAG_REFUSED: u8 = 1;
/// Nobody waits for the answer to this request any more.
pub(super) const FLAG_CANCEL: u8 = 2;

const QUEUED: u8 = 0;
const WRITTEN: u8 = 1;
const CANCELLED: u8 = 2;

/// A frame that waits for its write.
pub(super) struct Outgoing {
    number: u64,
    flags: u8,
    parts: Parts,
    bytes: usize,
    // Requests: whether it was written or given up, whichever came first.
    claim: Option<Arc<AtomicU8>>,
    _room: Option<OwnedSemaphorePermit>,
    // Requests only: what the limits of the queue hold, in the metric.
    _queued: Option<Queued>,
}

/// Bytes of a request that waits for its write.
struct Queued {
    gauge: Gauge,
    bytes: i64,
}

impl Queued {
    fn new(gauge: &Gauge, bytes: usize) -> Queued {
        let bytes = i64::try_from(bytes).expect("limits of frames are below 4 GiB");
        gauge.inc_by(bytes);
        Queued { gauge: gauge.clone(), bytes }
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        self.gauge.dec_by(self.bytes);
    }
}

type Answer = Result<Bytes, String>;

struct Waiting {
    open: bool,
    next: u64,
    answers: BTreeMap<u64, oneshot::Sender<Answer>>,
}

/// This node's requests on one lane of one link.
pub(super) struct LaneClient {
    to: NodeId,
    queue: mpsc::Sender<Outgoing>,
    room: Arc<Semaphore>,
    queue_bytes: Gauge,
    bytes_max: usize,
    cost_min: usize,
    waiting: Mutex<Waiting>,
    down: CancellationToken,
}

/// A request that is queued or on its way.
pub(super) struct Pending {
    lane: Arc<LaneClient>,
    number: u64,
    claim: Arc<AtomicU8>,
    answer: oneshot::Receiver<Answer>,
    /// Of a call: its part of the peer's `CallWindow`.
    pub(super) window: Option<OwnedSemaphorePermit>,
}

/// What a peer has room for on the call lane. A call has its part until it is answered, or its cancel is written.
pub(super) struct CallWindow(Arc<Semaphore>);

impl CallWindow {
    pub(super) fn new() -> CallWindow {
        CallWindow(Arc::new(Semaphore::new(ANSWERING_BYTES_MAX)))
    }

    /// The part for a call of `bytes`, if there is room now and no other call waits.
    pub(super) fn try_take(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.0.clone().try_acquire_many_owned(Self::cost(bytes)).ok()
    }

    /// Waits for it.
    pub(super) async fn take(&self, bytes: usize) -> OwnedSemaphorePermit {
        self.0.clone().acquire_many_owned(Self::cost(bytes)).await.expect("it is never closed")
    }

    fn cost(bytes: usize) -> u32 {
        (HEAD_BYTES + bytes).clamp(ANSWERING_BYTES_MAX / ANSWERING_MAX, ANSWERING_BYTES_MAX) as u32
    }
}

impl LaneClient {
    /// Opens the lane's stream in a task.
    pub(super) fn start(inner: &Arc<Inner>, link: &Link, lane: Lane) -> Arc<LaneClient> {
        let cancels_max = if lane == Lane::Call { ANSWERING_MAX } else { 0 };
        let (queue, queued) = mpsc::channel(inner.config.queue_requests_max + cancels_max);
        let bytes_max = (inner.config.queue_bytes_max.as_u64() as usize).min(Semaphore::MAX_PERMITS);
        let client = Arc::new(LaneClient {
            to: link.peer.id,
            queue,
            room: Arc::new(Semaphore::new(bytes_max)),
            queue_bytes: inner.metrics.queue_bytes.get_or_create_owned(&link.label()),
            bytes_max,
            cost_min: bytes_max.div_ceil(inner.config.queue_requests_max),
            waiting: Mutex::new(Waiting { open: true, next: 1, answers: BTreeMap::new() }),
            down: CancellationToken::new(),
        });
        let run = run(inner.clone(), client.clone(), link.connection.clone(), lane, queued);
        inner.tasks.spawn_on(lane.workers(), "link lane", Stage::LinkOut.of(run));
        client
    }

    /// Queues a request, in the order of first polls. `Err`: the lane is gone, nothing was queued.
    pub(super) async fn push(self: &Arc<Self>, parts: &Parts, bytes: usize) -> Result<Pending, ()> {
        let cost = bytes.clamp(self.cost_min, self.bytes_max) as u32;
        let room = self.room.clone().acquire_many_owned(cost).await.map_err(drop)?;
        let (answered, answer) = oneshot::channel();
        let claim = Arc::new(AtomicU8::new(QUEUED));
        let number = {
            let mut waiting = self.waiting();
            if !waiting.open {
                return Err(());
            }
            let number = waiting.next;
            waiting.next += 1;
            waiting.answers.insert(number, answered);
            number
        };
        let pending = Pending { lane: self.clone(), number, claim: claim.clone(), answer, window: None };
        let parts = parts.clone();
        let claim = Some(claim);
        let queued = Some(Queued::new(&self.queue_bytes, bytes));
        let out = Outgoing { number, flags: 0, parts, bytes, claim, _room: Some(room), _queued: queued };
        // Each permit is at least `cost_min`, so there is a place for whoever holds one.
        self.queue.try_send(out).map_err(drop)?;
        Ok(pending)
    }

    /// Tells the peer that nobody waits for an answer any more.
    fn cancel(&self, number: u64, window: OwnedSemaphorePermit) {
        let parts = Parts::new();
        let room = Some(window);
        let out = Outgoing { number, flags: FLAG_CANCEL, parts, bytes: 0, claim: None, _room: room, _queued: None };
        // There is a place for whoever holds a permit, unless the lane has ended.
        let _ = self.queue.try_send(out);
    }

    /// All that waits fails: written ones as lost, the others as not sent.
    fn fail(&self) {
        let answers = {
            let mut waiting = self.waiting();
            waiting.open = false;
            std::mem::take(&mut waiting.answers)
        };
        drop(answers);
        self.room.close();
        self.down.cancel();
    }

    /// Whether requests can still be queued.
    pub(super) fn is_open(&self) -> bool {
        !self.down.is_cancelled()
    }

    fn waiting(&self) -> parking_lot::MutexGuard<'_, Waiting> {
        self.waiting.lock()
    }
}

impl Pending {
    /// Waits for the answer, until the deadline if there is one. The error is honest about what left this node.
    pub(super) async fn answer(mut self, deadline: Option<Instant>) -> Result<Bytes, LinkError> {
        let to = self.lane.to;
        match until(deadline, &mut self.answer).await {
            Some(Ok(Ok(body))) => Ok(body),
            Some(Ok(Err(reason))) => Err(LinkError::Refused(to, reason)),
            _ if self.give_up() => Err(LinkError::NotSent(to)),
            Some(Err(_)) => Err(LinkError::Lost(to)),
            None => Err(LinkError::Deadline(to)),
        }
    }

    /// True if not a byte has left and none will.
    fn give_up(&self) -> bool {
        self.claim.compare_exchange(QUEUED, CANCELLED, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        let written = !self.give_up() && self.claim.load(Ordering::Acquire) == WRITTEN;
        let unanswered = self.lane.waiting().answers.remove(&self.number).is_some();
        if let Some(window) = self.window.take().filter(|_| written && unanswered) {
            self.lane.cancel(self.number, window);
        }
    }
}

/// `None` if there is a deadline, and it comes first.
pub(super) async fn until<T>(deadline: Option<Instant>, work: impl Future<Output = T>) -> Option<T> {
    match deadline {
        Some(deadline) => tokio::time::timeout_at(deadline, work).await.ok(),
        None => Some(work.await),
    }
}

async fn run(
    inner: Arc<Inner>,
    client: Arc<LaneClient>,
    connection: Connection,
    lane: Lane,
    queued: mpsc::Receiver<Outgoing>,
) {
    let opened = tokio::select! {
        opened = super::open_stream(&connection, KIND_REQUESTS, lane) => opened,
        _ = connection.closed() => None,
    };
    if let Some((send, receive)) = opened {
        let answers = read_answers(inner.clone(), client.clone(), receive, lane);
        inner.tasks.spawn_on(lane.workers(), "link answers", Stage::LinkIn.of(answers));
        tokio::select! {
            () = pump(send, queued) => {}
            () = client.down.cancelled() => {}
            _ = connection.closed() => {}
        }
    }
    client.fail();
}

async fn read_answers(inner: Arc<Inner>, client: Arc<LaneClient>, receive: quinn::RecvStream, lane: Lane) {
    let mut reader = FrameReader::new(receive, lane.frame_bytes_max() + HEAD_BYTES);
    let reason = loop {
        let mut frame = match reader.next().await {
            Ok(Some(frame)) if frame.len() >= HEAD_BYTES => frame,
            Ok(Some(_)) => break Some("a response is shorter than its header".to_owned()),
            Ok(None) | Err(Broken::Lost) => break None,
            Err(Broken::Rules(reason)) => break Some(reason),
        };
        let number = frame.get_u64();
        let flags = frame.get_u8();
        let answered = client.waiting().answers.remove(&number);
        if let Some(answered) = answered {
            let refused = flags & FLAG_REFUSED != 0;
            // Nobody may be waiting any more: the deadline has passed.
            let _ = answered.send(if refused { Err(String::from_utf8_lossy(&frame).into_owned()) } else { Ok(frame) });
        }
    };
    if let Some(reason) = reason {
        inner.broken_stream(client.to, lane, &reason);
    }
    client.fail();
}

/// Writes frames as they are queued, all that wait in one write. Tasks that are ready at the same time queue theirs first, so that
/// one datagram carries what they all say.
async fn pump(mut stream: quinn::SendStream, mut queue: mpsc::Receiver<Outgoing>) {
    let mut batch = Vec::with_capacity(BATCH_FRAMES);
    let mut chunks = Vec::new();
    while queue.recv_many(&mut batch, BATCH_FRAMES).await > 0 {
        tokio::task::yield_now().await;
        while batch.len() < BATCH_FRAMES
            && let Ok(more) = queue.try_recv()
        {
            batch.push(more);
        }
        join(&batch, &mut chunks);
        if stream.write_all_chunks(&mut chunks).await.is_err() {
            return;
        }
        // Only now is there room for more.
        batch.clear();
        chunks.clear();
    }
    let _ = stream.finish();
}

fn join(batch: &[Outgoing], chunks: &mut Vec<Bytes>) {
    let mut joined = BytesMut::with_capacity(batch.len() * (4 + HEAD_BYTES));
    for out in batch {
        let taken = |claim: &Arc<AtomicU8>| {
            claim.compare_exchange(QUEUED, WRITTEN, Ordering::AcqRel, Ordering::Acquire).is_ok()
        };
        if !out.claim.as_ref().is_none_or(taken) {
            continue;
        }
        let length = u32::try_from(HEAD_BYTES + out.bytes).expect("limits of frames are below 4 GiB");
        joined.put_u32(length);
        joined.put_u64(out.number);
        joined.put_u8(out.flags);
        for part in &out.parts {
            if part.len() <= COPIED_BYTES_MAX {
                joined.extend_from_slice(part);
            } else {
                chunks.push(joined.split().freeze());
                chunks.push(part.clone());
            }
        }
    }
    if !joined.is_empty() {
        chunks.push(joined.freeze());
    }
}

/// Answers a peer's requests on one lane. The door is called in the order of arrival, on this task; only
/// the futures that it returns run elsewhere, if they do more than wait.
pub(super) async fn serve(
    inner: Arc<Inner>,
    link: Arc<Link>,
    lane: Lane,
    send: quinn::SendStream,
    receive: quinn::RecvStream,
) {
    if matches!(lane, Lane::Raft | Lane::Publish | Lane::Call) {
        return inline::serve(inner, link, lane, send, receive).await;
    }
    let Some(door) = inner.door().await else { return };
    let (answers, queue) = mpsc::channel(ANSWERING_MAX);
    inner.tasks.spawn_on(lane.workers(), "link answering", Stage::LinkOut.of(pump(send, queue)));
    let from = link.peer.id;
    let room = Arc::new(Semaphore::new(ANSWERING_BYTES_MAX));
    let mut reader = FrameReader::new(receive, lane.frame_bytes_max() + HEAD_BYTES);
    let reason = loop {
        let mut frame = match reader.next().await {
            Ok(Some(frame)) if frame.len() >= HEAD_BYTES => frame,
            Ok(Some(_)) => break "a request is shorter than its header".to_owned(),
            Ok(None) | Err(Broken::Lost) => return,
            Err(Broken::Rules(reason)) => break reason,
        };
        let cost = frame.len().clamp(ANSWERING_BYTES_MAX / ANSWERING_MAX, ANSWERING_BYTES_MAX) as u32;
        let number = frame.get_u64();
        let flags = frame.get_u8();
        // Only calls are cancelled.
        if flags & FLAG_CANCEL != 0 {
            continue;
        }
        let Ok(room) = room.clone().acquire_many_owned(cost).await else { return };
        let answer = door.request(from, lane, frame);
        let answers = answers.clone();
        let activity = link.activity.clone();
        let answering = async move {
            let answered = answer.await;
            // The link may be gone: then nobody waits for this answer.
            let _ = answers.send(outgoing(number, answered, lane, Some(room))).await;
            drop(activity);
        };
        inner.tasks.spawn_on(lane.workers(), "link request", answering);
    };
    inner.broken_stream(from, lane, &reason);
}

fn outgoing(number: u64, answered: Result<Parts, String>, lane: Lane, room: Option<OwnedSemaphorePermit>) -> Outgoing {
    let (flags, parts) = match answered {
        Ok(parts) => (0, parts),
        Err(reason) => (FLAG_REFUSED, vec![reason.into()]),
    };
    let bytes = parts.iter().map(Bytes::len).sum();
    if bytes > lane.frame_bytes_max() {
        let reason = format!("the response of {bytes} bytes is over the limit of {}", lane.frame_bytes_max());
        return outgoing(number, Err(reason), lane, room);
    }
    Outgoing { number, flags, parts, bytes, claim: None, _room: room, _queued: None }
}

#[cfg(test)]
mod tests;
