//! Multiplexes a lane's small requests on one ordered stream per stripe and direction.
//!
//! A frame is a big-endian u64 request number, a u8 of flags, and the body. Frames queued at one wake-up leave in one
//! write. A response that exceeds a frame is sent in pieces, which repeat its number.
//!
//! Lanes with users' data move to a TCP connection once one is ready (`tcp`). A barrier frame keeps their order.
//!
//! On the call lane, a request that is dropped before its response is cancelled at the peer, as are all calls when the
//! link ends. No more calls are sent than the peer serves at a time, because the excess would block the stream ahead of
//! the cancellations that free capacity.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};
use weft_cluster_base::ids::NodeId;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weft_host::{BoxFuture, Stage, Subtask};

use super::frame::{COPIED_BYTES_MAX, FrameReader, StreamError};
use super::peers::Link;
use super::pieces::{self, MESSAGE_BYTES_MAX, PartialMessage};
use super::stripe::Stripe;
use super::{FrameParts, InboundHandler, Inner, KIND_REQUESTS, KIND_TCP_CONTROL, Lane, LinkError, tcp};

mod inline;
mod writer;

pub(super) use writer::FrameWriter;
use writer::WriteBuffer;
pub(super) use writer::WriteFailed;

/// The size of the request number and flags.
pub(super) const HEAD_BYTES: usize = 9;
/// The maximum number of frames per write.
const BATCH_FRAMES: usize = 256;
/// The maximum number of requests in progress per peer and stripe. Further ones stay in the peer's queue.
pub(super) const ANSWERING_MAX: usize = 4_096;
/// The maximum bytes of requests in progress per peer and stripe. Must be at least the largest frame.
pub(super) const ANSWERING_BYTES_MAX: usize = 64 << 20;
/// Calls use one more stripe for each this many in flight. Fewer calls would rarely share a write.
const CALLS_PER_STRIPE: usize = 16;
/// The response is a rejection, and its body is the reason.
pub(super) const FLAG_REFUSED: u8 = 1;
/// The sender has cancelled the request with this number.
pub(super) const FLAG_CANCEL: u8 = 2;
/// The frame is a piece of a response, and another piece follows.
const FLAG_CONTINUED: u8 = 4;
/// The request is empty, and gets an empty response once all earlier requests have reached the handler.
const FLAG_BARRIER: u8 = 8;

const QUEUED: u8 = 0;
const WRITTEN: u8 = 1;
const CANCELLED: u8 = 2;

/// A frame that is queued for writing.
pub(super) struct Outgoing {
    number: u64,
    flags: u8,
    parts: FrameParts,
    bytes: usize,
    // For requests: moves from `QUEUED` to `WRITTEN` or `CANCELLED`, whichever happens first. This makes `NotSent`
    // reliable.
    claim: Option<Arc<AtomicU8>>,
    _permit: Option<OwnedSemaphorePermit>,
    // For requests: the frame's share of the queue metric.
    _queued: Option<QueuedBytes>,
}

impl Outgoing {
    /// Creates a frame that is not a request. `permit` is released once it is written.
    pub(super) fn new(number: u64, flags: u8, parts: FrameParts, permit: Option<OwnedSemaphorePermit>) -> Outgoing {
        Outgoing { number, flags, bytes: bytes_of(&parts), parts, claim: None, _permit: permit, _queued: None }
    }
}

/// Counts a queued request's bytes in the metric until it is dropped.
struct QueuedBytes {
    gauge: Gauge,
    bytes: i64,
}

impl QueuedBytes {
    fn new(gauge: &Gauge, bytes: usize) -> QueuedBytes {
        let bytes = i64::try_from(bytes).expect("limits of frames are below 4 GiB");
        gauge.inc_by(bytes);
        QueuedBytes { gauge: gauge.clone(), bytes }
    }
}

impl Drop for QueuedBytes {
    fn drop(&mut self) {
        self.gauge.dec_by(self.bytes);
    }
}

type Answer = Result<Bytes, String>;
type Answering = BoxFuture<'static, Result<FrameParts, String>>;

struct PendingResponses {
    open: bool,
    next: u64,
    answers: BTreeMap<u64, oneshot::Sender<Answer>>,
}

/// This node's requests on one stripe of one link.
pub(super) struct LaneClient {
    to: NodeId,
    queue: mpsc::Sender<Outgoing>,
    capacity: Arc<Semaphore>,
    queue_bytes: Gauge,
    bytes_max: usize,
    cost_min: usize,
    waiting: Mutex<PendingResponses>,
    down: CancellationToken,
}

/// A request that is queued or in flight.
pub(super) struct PendingRequest {
    lane: Arc<LaneClient>,
    number: u64,
    claim: Arc<AtomicU8>,
    answer: oneshot::Receiver<Answer>,
    /// For a call, its share of the peer's `CallWindow`.
    pub(super) window: Option<OwnedSemaphorePermit>,
}

/// The peer's capacity for calls. A call holds its share until its response arrives or its cancellation is written.
pub(super) struct CallWindow {
    free: Arc<Semaphore>,
    calls: AtomicUsize,
}

impl CallWindow {
    pub(super) fn new() -> CallWindow {
        CallWindow { free: Arc::new(Semaphore::new(ANSWERING_BYTES_MAX)), calls: AtomicUsize::new(0) }
    }

    /// Chooses the stripe of a call. Calls take turns among as many stripes as those in flight can keep busy.
    pub(super) fn next_stripe(&self, stripes: usize) -> u8 {
        let in_flight = (ANSWERING_BYTES_MAX - self.free.available_permits()) / Self::cost(0) as usize;
        match in_flight.div_ceil(CALLS_PER_STRIPE).min(stripes) {
            0 | 1 => 0,
            used => (self.calls.fetch_add(1, Ordering::Relaxed) % used) as u8,
        }
    }

    /// Reserves the share for a call of `bytes`, if it is free and no other call is waiting.
    pub(super) fn try_take(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.free.clone().try_acquire_many_owned(Self::cost(bytes)).ok()
    }

    /// Waits for the share for a call of `bytes`.
    pub(super) async fn take(&self, bytes: usize) -> OwnedSemaphorePermit {
        self.free.clone().acquire_many_owned(Self::cost(bytes)).await.expect("it is never closed")
    }

    fn cost(bytes: usize) -> u32 {
        (HEAD_BYTES + bytes).clamp(ANSWERING_BYTES_MAX / ANSWERING_MAX, ANSWERING_BYTES_MAX) as u32
    }
}

impl LaneClient {
    /// Opens the stripe's stream in a task. The stripes of a lane divide its queue limits.
    pub(super) fn start(inner: &Arc<Inner>, link: &Arc<Link>, stripe: Stripe) -> Arc<LaneClient> {
        let stripes = if link.has_stripes() { inner.stripes.of_requests(stripe.lane) } else { 1 };
        let requests_max = inner.config.queue_requests_max.div_ceil(stripes);
        let bytes_max = (inner.config.queue_bytes_max.as_u64() as usize).div_ceil(stripes).min(Semaphore::MAX_PERMITS);
        let cancels_max = if stripe.lane == Lane::Call { ANSWERING_MAX } else { 0 };
        let (queue, queued) = mpsc::channel(requests_max + cancels_max);
        let client = Arc::new(LaneClient {
            to: link.peer.id,
            queue,
            capacity: Arc::new(Semaphore::new(bytes_max)),
            queue_bytes: inner.metrics.queue_bytes.get_or_create_owned(&link.label()),
            bytes_max,
            cost_min: bytes_max.div_ceil(requests_max),
            waiting: Mutex::new(PendingResponses { open: true, next: 1, answers: BTreeMap::new() }),
            down: CancellationToken::new(),
        });
        let run = run(inner.clone(), client.clone(), link.clone(), stripe, queued);
        inner.tasks.spawn_on(stripe.client_workers(), "link lane", Stage::LinkOut.of(run));
        client
    }

    /// Queues a request, in the order of first polls. Returns `Err` without queueing if the lane is closed.
    pub(super) async fn push(self: &Arc<Self>, parts: &FrameParts, bytes: usize) -> Result<PendingRequest, ()> {
        let cost = bytes.clamp(self.cost_min, self.bytes_max) as u32;
        let permit = self.capacity.clone().acquire_many_owned(cost).await.map_err(drop)?;
        let (number, answer) = self.expect_response().ok_or(())?;
        let claim = Arc::new(AtomicU8::new(QUEUED));
        let pending = PendingRequest { lane: self.clone(), number, claim: claim.clone(), answer, window: None };
        let parts = parts.clone();
        let claim = Some(claim);
        let queued = Some(QueuedBytes::new(&self.queue_bytes, bytes));
        let out = Outgoing { number, flags: 0, parts, bytes, claim, _permit: Some(permit), _queued: queued };
        // Each permit costs at least `cost_min`, so the channel has a free slot for every permit.
        self.queue.try_send(out).map_err(drop)?;
        Ok(pending)
    }

    /// Assigns the next request number. Returns `None` if the lane is closed.
    fn expect_response(&self) -> Option<(u64, oneshot::Receiver<Answer>)> {
        let (answered, answer) = oneshot::channel();
        let mut waiting = self.waiting();
        if !waiting.open {
            return None;
        }
        let number = waiting.next;
        waiting.next += 1;
        waiting.answers.insert(number, answered);
        Some((number, answer))
    }

    /// Waits until the peer's handler has received all requests that were written to `writer`. Returns a number above theirs.
    async fn barrier(&self, writer: &mut FrameWriter) -> Option<u64> {
        let (number, answer) = self.expect_response()?;
        let barrier = Outgoing::new(number, FLAG_BARRIER, FrameParts::new(), None);
        WriteBuffer::default().write_all(&[barrier], writer).await.ok()?;
        answer.await.ok().map(|_| number)
    }

    /// Sends a cancellation for a call.
    fn cancel(&self, number: u64, window: OwnedSemaphorePermit) {
        let out = Outgoing::new(number, FLAG_CANCEL, FrameParts::new(), Some(window));
        // The channel has a free slot for every permit, so this fails only if the lane has ended.
        let _ = self.queue.try_send(out);
    }

    /// Fails all pending requests: written ones as `Lost`, the others as `NotSent`.
    fn fail(&self) {
        let answers = {
            let mut waiting = self.waiting();
            waiting.open = false;
            std::mem::take(&mut waiting.answers)
        };
        drop(answers);
        self.capacity.close();
        self.down.cancel();
    }

    /// Whether requests can still be queued.
    pub(super) fn is_open(&self) -> bool {
        !self.down.is_cancelled()
    }

    fn waiting(&self) -> parking_lot::MutexGuard<'_, PendingResponses> {
        self.waiting.lock()
    }
}

impl PendingRequest {
    /// Waits for the response, until the deadline if there is one. Returns `NotSent` only if the request was never
    /// written.
    pub(super) async fn answer(mut self, deadline: Option<Instant>) -> Result<Bytes, LinkError> {
        let to = self.lane.to;
        match until(deadline, &mut self.answer).await {
            Some(Ok(Ok(body))) => Ok(body),
            Some(Ok(Err(reason))) => Err(LinkError::Refused(to, reason)),
            _ if self.cancel_if_queued() => Err(LinkError::NotSent(to)),
            Some(Err(_)) => Err(LinkError::Lost(to)),
            None => Err(LinkError::Deadline(to)),
        }
    }

    /// Cancels the request if it is still queued. Returns true if no byte was or will be sent.
    fn cancel_if_queued(&self) -> bool {
        self.claim.compare_exchange(QUEUED, CANCELLED, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }
}

impl Drop for PendingRequest {
    fn drop(&mut self) {
        let written = !self.cancel_if_queued() && self.claim.load(Ordering::Acquire) == WRITTEN;
        let unanswered = self.lane.waiting().answers.remove(&self.number).is_some();
        if let Some(window) = self.window.take().filter(|_| written && unanswered) {
            self.lane.cancel(self.number, window);
        }
    }
}

/// Runs `work`, or returns `None` if the deadline passes first.
pub(super) async fn until<T>(deadline: Option<Instant>, work: impl Future<Output = T>) -> Option<T> {
    match deadline {
        Some(deadline) => tokio::time::timeout_at(deadline, work).await.ok(),
        None => Some(work.await),
    }
}

async fn run(
    inner: Arc<Inner>,
    client: Arc<LaneClient>,
    link: Arc<Link>,
    stripe: Stripe,
    queued: mpsc::Receiver<Outgoing>,
) {
    // With a waker of its own, this is not polled for every frame.
    let mut ended = pin!(async {
        tokio::select! {
            () = client.down.cancelled() => {}
            _ = link.connection.closed() => {}
        }
    });
    let mut subtask = Subtask::default();
    tokio::select! {
        biased;
        () = poll_fn(|cx| subtask.poll(cx, |cx| ended.as_mut().poll(cx))) => {}
        _ = send_requests(&inner, &client, &link, stripe, queued) => {}
    }
    client.fail();
}

/// Sends the queued requests on a QUIC stream, and then on a TCP connection if one can be opened. Returns if either fails.
async fn send_requests(
    inner: &Arc<Inner>,
    client: &Arc<LaneClient>,
    link: &Arc<Link>,
    stripe: Stripe,
    mut queued: mpsc::Receiver<Outgoing>,
) -> Option<()> {
    let lane = stripe.lane;
    let read_from = |reader| {
        let answers = read_answers(inner.clone(), client.clone(), reader, lane);
        inner.tasks.spawn_on(stripe.client_workers(), "link answers", Stage::LinkIn.of(answers));
    };
    let (send, receive) = link.open_stream(KIND_REQUESTS, stripe).await?;
    read_from(FrameReader::new(receive, lane.frame_bytes_max() + HEAD_BYTES));
    // The QUIC stream stays open after the move, for the responses to its requests and their cancellations.
    let mut quic = FrameWriter::Quic(send);
    let (connected, connection) = oneshot::channel();
    if tcp::is_allowed(inner, link, lane) {
        tcp::start_client(inner, link, KIND_TCP_CONTROL, stripe, connected);
    } else {
        drop(connected);
    }
    let connection = async {
        match connection.await {
            Ok(halves) => halves,
            Err(_) => pending().await,
        }
    };
    let (mut tcp, reader) = write_frames(&mut quic, &mut queued, None, connection).await.ok()?;
    let numbers_end = client.barrier(&mut quic).await?;
    read_from(reader);
    write_frames(&mut tcp, &mut queued, Some(FormerStream { writer: quic, numbers_end }), pending()).await.ok()
}

/// The stream from which a lane has moved. The peer cancels a call only on the stream that carried it.
pub(super) struct FormerStream {
    writer: FrameWriter,
    /// A request below this number may have been written to either stream.
    numbers_end: u64,
}

impl FormerStream {
    async fn repeat_cancellations(&mut self, batch: &[Outgoing]) -> Result<(), WriteFailed> {
        let earlier = batch.iter().filter(|out| out.flags & FLAG_CANCEL != 0 && out.number < self.numbers_end);
        let frames = Vec::from_iter(earlier.map(|out| Outgoing::new(out.number, FLAG_CANCEL, FrameParts::new(), None)));
        if frames.is_empty() {
            return Ok(());
        }
        WriteBuffer::default().write_all(&frames, &mut self.writer).await
    }
}

async fn read_answers(inner: Arc<Inner>, client: Arc<LaneClient>, mut reader: FrameReader, lane: Lane) {
    let mut partial = BTreeMap::<u64, PartialMessage>::new();
    let reason = loop {
        let mut frame = match reader.next().await {
            Ok(Some(frame)) if frame.len() >= HEAD_BYTES => frame,
            Ok(Some(_)) => break Some("a response is shorter than its header".to_owned()),
            Ok(None) | Err(StreamError::Lost) => break None,
            Err(StreamError::Protocol(reason)) => break Some(reason),
        };
        let number = frame.get_u64();
        let flags = frame.get_u8();
        let has_more = flags & FLAG_CONTINUED != 0;
        if has_more || partial.contains_key(&number) {
            let mut message = partial.remove(&number).unwrap_or_default();
            // The pieces of a response that nobody waits for are dropped.
            if !client.waiting().answers.contains_key(&number) {
                continue;
            }
            match message.push(frame, has_more) {
                Ok(Some(whole)) => frame = whole,
                Ok(None) => {
                    partial.insert(number, message);
                    continue;
                }
                Err(bytes) => break Some(format!("a response has over {bytes} bytes")),
            }
        }
        let answered = client.waiting().answers.remove(&number);
        if let Some(answered) = answered {
            let refused = flags & FLAG_REFUSED != 0;
            // The caller may have timed out.
            let _ = answered.send(if refused { Err(String::from_utf8_lossy(&frame).into_owned()) } else { Ok(frame) });
        }
    };
    if let Some(reason) = reason {
        inner.broken_stream(client.to, lane, &reason);
    }
    client.fail();
}

/// Writes queued frames in batches, until `interrupt` resolves between two of them. It yields before each write, so that other ready
/// tasks can add their frames to the same packet.
///
/// # Errors
/// Fails if the stream or the queue has ended.
pub(super) async fn write_frames<T>(
    writer: &mut FrameWriter,
    queue: &mut mpsc::Receiver<Outgoing>,
    mut former: Option<FormerStream>,
    interrupt: impl Future<Output = T>,
) -> Result<T, WriteFailed> {
    let mut interrupt = pin!(interrupt);
    let mut batch = Vec::with_capacity(BATCH_FRAMES);
    let mut buffer = WriteBuffer::default();
    loop {
        tokio::select! {
            biased;
            result = &mut interrupt => return Ok(result),
            count = queue.recv_many(&mut batch, BATCH_FRAMES) => if count == 0 { return Err(WriteFailed) },
        }
        tokio::task::yield_now().await;
        while batch.len() < BATCH_FRAMES
            && let Ok(more) = queue.try_recv()
        {
            batch.push(more);
        }
        if let Some(former) = &mut former {
            former.repeat_cancellations(&batch).await?;
        }
        buffer.write_all(&batch, writer).await?;
        // Dropping the frames releases their permits, which must not happen before the write.
        batch.clear();
    }
}

pub(super) fn encode_frames(batch: &[Outgoing], chunks: &mut Vec<Bytes>) {
    let copied = batch.iter().flat_map(|out| &out.parts).map(Bytes::len).filter(|bytes| *bytes <= COPIED_BYTES_MAX);
    let mut joined = BytesMut::with_capacity(batch.len() * (4 + HEAD_BYTES) + copied.sum::<usize>());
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

/// Serves a peer's requests on one stripe. The handler is called in arrival order on this task. Its futures run on their
/// own tasks, except on lanes whose requests mostly wait.
pub(super) async fn serve(
    inner: Arc<Inner>,
    link: Arc<Link>,
    stripe: Stripe,
    mut writer: FrameWriter,
    mut reader: FrameReader,
) {
    let lane = stripe.lane;
    if matches!(lane, Lane::Raft | Lane::Publish | Lane::Call) {
        return inline::serve(inner, link, lane, writer, reader).await;
    }
    let Some(handler) = inner.handler().await else { return };
    let (answers, mut queue) = mpsc::channel(ANSWERING_MAX);
    let writing = async move { drop(write_frames(&mut writer, &mut queue, None, pending::<()>()).await) };
    inner.tasks.spawn_on(stripe.server_workers(), "link answering", Stage::LinkOut.of(writing));
    let from = link.peer.id;
    let piece_bytes = inner.piece_bytes(lane);
    let capacity = Arc::new(Semaphore::new(ANSWERING_BYTES_MAX));
    let reason = loop {
        let mut frame = match reader.next().await {
            Ok(Some(frame)) if frame.len() >= HEAD_BYTES => frame,
            Ok(Some(_)) => break "a request is shorter than its header".to_owned(),
            Ok(None) | Err(StreamError::Lost) => return,
            Err(StreamError::Protocol(reason)) => break reason,
        };
        let cost = frame.len().clamp(ANSWERING_BYTES_MAX / ANSWERING_MAX, ANSWERING_BYTES_MAX) as u32;
        let number = frame.get_u64();
        let flags = frame.get_u8();
        // Only calls are cancelled.
        if flags & FLAG_CANCEL != 0 {
            continue;
        }
        let Ok(permit) = capacity.clone().acquire_many_owned(cost).await else { return };
        let answer = respond(&*handler, from, lane, flags, frame);
        let answers = answers.clone();
        let activity = link.activity.clone();
        let answering = async move {
            match (answer.await, piece_bytes) {
                (Ok(parts), Some(piece_bytes)) if (piece_bytes + 1..=MESSAGE_BYTES_MAX).contains(&bytes_of(&parts)) => {
                    respond_in_pieces(&answers, number, parts, piece_bytes).await;
                }
                // If the link is lost, the response is discarded.
                (answered, _) => drop(answers.send(outgoing(number, answered, lane, Some(permit))).await),
            }
            drop(activity);
        };
        inner.tasks.spawn_on(stripe.server_workers(), "link request", answering);
    };
    inner.broken_stream(from, lane, &reason);
}

/// Passes a request to the handler, unless it is a barrier.
fn respond(handler: &dyn InboundHandler, from: NodeId, lane: Lane, flags: u8, body: Bytes) -> Answering {
    match flags & FLAG_BARRIER {
        0 => handler.request(from, lane, body),
        _ => Box::pin(std::future::ready(Ok(FrameParts::new()))),
    }
}

/// Queues each piece of a response once the previous one is written, so that other responses can pass in between.
async fn respond_in_pieces(answers: &mpsc::Sender<Outgoing>, number: u64, response: FrameParts, piece_bytes: usize) {
    let unwritten = Arc::new(Semaphore::new(1));
    for pieces::Piece { parts, bytes, has_more } in pieces::split(response, piece_bytes) {
        let permit = unwritten.clone().acquire_owned().await.ok();
        let flags = if has_more { FLAG_CONTINUED } else { 0 };
        let piece = Outgoing { number, flags, parts, bytes, claim: None, _permit: permit, _queued: None };
        if answers.send(piece).await.is_err() {
            return;
        }
    }
}

fn bytes_of(parts: &[Bytes]) -> usize {
    parts.iter().map(Bytes::len).sum()
}

fn outgoing(
    number: u64,
    answered: Result<FrameParts, String>,
    lane: Lane,
    permit: Option<OwnedSemaphorePermit>,
) -> Outgoing {
    let (flags, parts) = match answered {
        Ok(parts) => (0, parts),
        Err(reason) => (FLAG_REFUSED, vec![reason.into()]),
    };
    let bytes = bytes_of(&parts);
    if bytes > lane.frame_bytes_max() {
        let reason = format!("the response of {bytes} bytes is over the limit of {}", lane.frame_bytes_max());
        return outgoing(number, Err(reason), lane, permit);
    }
    Outgoing { number, flags, parts, bytes, claim: None, _permit: permit, _queued: None }
}

#[cfg(test)]
mod tests;
