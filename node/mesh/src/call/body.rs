//! Sources and sinks of bodies.
//!
//! Connections and links implement the same two traits, so one loop (`transfer`) relays between any pair with backpressure.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::{Future, pending};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use tokio::time::Instant;
use weft_cluster_registry::policy::ResponseStatus;
use weft_proto::v1::ErrorCode;

use super::failure::CallError;
use super::protocol::{Head, Protocol};
use super::run_limits::{RunLimits, RunTimer};

/// Bytes of a request body that are buffered for a retry. A complete request of at most this size goes to another node
/// as a single frame.
pub(crate) const REPLAY_BYTES_MAX: usize = 64 << 10;

/// The smallest timeout that can be sent to an instance.
const TIME_LEFT_MIN: Duration = Duration::from_micros(1);

/// A part of a body.
pub enum BodyPart<P: Protocol> {
    /// Data. The flag is true if it ends the body.
    Data(Bytes, bool),
    /// The end of the body, with trailers.
    Trailers(P::Trailers),
    /// The end of the body, without trailers.
    End,
}

/// The reading end of a body.
pub trait BodySource<P: Protocol>: Send {
    /// Returns the next part. Cancel-safe.
    ///
    /// # Errors
    /// Fails if the body cannot be completed.
    fn next(&mut self) -> impl Future<Output = Result<BodyPart<P>, CallError>> + Send;

    /// Releases flow-control credit for `bytes` that have been forwarded.
    fn release(&mut self, bytes: usize);

    /// Buffers incoming data while the sink is blocked. Resolves only if the body fails. Cancel-safe.
    fn read_ahead(&mut self) -> impl Future<Output = CallError> + Send {
        pending()
    }
}

/// The writing end of a body.
pub trait BodySink<P: Protocol>: Send {
    /// Sends a part, waiting for capacity.
    ///
    /// # Errors
    /// Fails if the receiver accepts no more data.
    fn put(&mut self, part: BodyPart<P>) -> impl Future<Output = Result<(), CallError>> + Send;

    /// Resolves when `attend` must be called, or with an error if the receiver accepts no more data.
    /// Cancel-safe.
    fn due(&mut self) -> impl Future<Output = Result<(), CallError>> + Send;

    /// Performs the pending work. Not cancel-safe.
    fn attend(&mut self) -> impl Future<Output = Result<(), CallError>> + Send {
        async { Ok(()) }
    }
}

/// The client of a call, which receives the response.
pub trait CallClient<P: Protocol>: BodySink<P> {
    /// Sends the response headers. `end` means that there is no body.
    fn head(&mut self, head: P::Response, end: bool) -> impl Future<Output = Result<(), CallError>> + Send;

    /// Sends an interim (1xx) response, which precedes the response headers and does not prevent a retry. By default it is dropped.
    fn interim(&mut self, _head: P::Response) -> impl Future<Output = Result<(), CallError>> + Send {
        async { Ok(()) }
    }

    /// Returns whether [`set_waiting`](Self::set_waiting) has any effect.
    fn times_attempt(&self) -> bool {
        false
    }

    /// Stops the attempt timeout while the call waits for its key, or starts it again from the beginning.
    fn set_waiting(&mut self, _is_waiting: bool) {}

    /// Returns the limits that replace the call's deadline. Such a call is not hedged.
    fn run_limits(&self) -> Option<RunLimits> {
        None
    }

    /// Reports an attempt that may have reached an instance, and that was interrupted or returned an error to be retried.
    fn attempt_failed(&mut self, _status: Option<ResponseStatus>, _requests_pause: bool) {}

    /// Returns whether any part of the final response has been sent.
    fn is_answered(&self) -> bool;
}

/// The end of a body transfer that failed.
#[derive(Debug)]
pub(crate) enum TransferError {
    Source(CallError),
    Target,
}

/// Relays a body from `source` to `target`, with backpressure.
///
/// # Errors
/// Identifies the end that failed.
pub(crate) async fn transfer<P: Protocol>(
    source: &mut impl BodySource<P>,
    target: &mut impl BodySink<P>,
) -> Result<(), TransferError> {
    loop {
        let part = tokio::select! {
            biased;
            part = source.next() => part.map_err(TransferError::Source)?,
            due = target.due() => {
                due.map_err(|_| TransferError::Target)?;
                target.attend().await.map_err(|_| TransferError::Target)?;
                continue;
            }
        };
        let (bytes, end) = match &part {
            BodyPart::Data(data, end) => (data.len(), *end),
            BodyPart::Trailers(_) | BodyPart::End => (0, true),
        };
        tokio::select! {
            biased;
            done = target.put(part) => done.map_err(|_| TransferError::Target)?,
            failure = source.read_ahead() => return Err(TransferError::Source(failure)),
        }
        if bytes > 0 {
            source.release(bytes);
        }
        if end {
            return Ok(());
        }
    }
}

/// Relays a request body unless it has already `ended`, and then keeps serving both ends until the future is dropped
/// with the call.
///
/// Resolves only if the source fails. A target that stops accepting data gives the reason in its response. The source
/// is still read meanwhile, because it also carries the flow-control credit for that response.
pub(crate) async fn send_request_body<P: Protocol>(
    source: &mut impl BodySource<P>,
    target: &mut impl BodySink<P>,
    ended: bool,
) -> CallError {
    match transfer_then_watch(source, target, ended).await {
        Err(TransferError::Source(failure)) => failure,
        Err(TransferError::Target) => source.read_ahead().await,
    }
}

async fn transfer_then_watch<P: Protocol>(
    source: &mut impl BodySource<P>,
    target: &mut impl BodySink<P>,
    ended: bool,
) -> Result<Infallible, TransferError> {
    if !ended {
        transfer(source, target).await?;
    }
    loop {
        tokio::select! {
            biased;
            failure = source.read_ahead() => return Err(TransferError::Source(failure)),
            due = target.due() => due.map_err(|_| TransferError::Target)?,
        }
        target.attend().await.map_err(|_| TransferError::Target)?;
    }
}

/// Keeps a client from setting in its trailers the headers that only nodes may set.
fn without_trusted_headers<P: Protocol>(mut part: BodyPart<P>) -> BodyPart<P> {
    if let BodyPart::Trailers(trailers) = &mut part {
        trailers.remove_trusted();
    }
    part
}

/// How the buffered part of a body ends.
enum End<T> {
    /// More data may follow.
    Open,
    /// The body ends with the buffered data.
    Plain,
    /// Trailers follow the buffered data.
    Trailers(T),
}

/// A request that buffers up to 64 KiB of its body, so that it can be retried.
pub struct ReplayableRequest<'a, P: Protocol, S> {
    head: &'a P::Request,
    deadline: Option<Instant>,
    /// Replaces `deadline` for a call with [`RunLimits`].
    pub(crate) timer: Option<Arc<RunTimer>>,
    source: S,
    buffered: VecDeque<Bytes>,
    buffered_bytes: usize,
    /// The number of buffered parts that the current attempt has read.
    replayed: usize,
    /// Whether the body has outgrown the buffer, so that it cannot be replayed.
    overflowed: bool,
    /// Bytes forwarded by the current attempt. `released_bytes` is the maximum over all attempts, so that credit is
    /// released once.
    passed_bytes: usize,
    released_bytes: usize,
    end: End<P::Trailers>,
}

impl<'a, P: Protocol, S: BodySource<P>> ReplayableRequest<'a, P, S> {
    pub(crate) fn new(head: &'a P::Request, deadline: Option<Instant>, source: S) -> Self {
        ReplayableRequest {
            head,
            deadline,
            timer: None,
            source,
            buffered: VecDeque::new(),
            buffered_bytes: 0,
            replayed: 0,
            overflowed: false,
            end: End::Open,
            passed_bytes: 0,
            released_bytes: 0,
        }
    }

    /// Returns the request's headers.
    pub(crate) fn head(&self) -> &'a P::Request {
        self.head
    }

    /// Returns the client's deadline.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Returns the time until the deadline, if there is one. It is at least a microsecond.
    ///
    /// # Errors
    /// `DEADLINE` if the deadline has passed.
    pub(crate) fn time_left(&self, now: Instant) -> Result<Option<Duration>, CallError> {
        let left = self.deadline.map(|deadline| deadline.saturating_duration_since(now));
        match left {
            Some(left) if left < TIME_LEFT_MIN => Err(CallError::refused(
                ErrorCode::Deadline,
                "the call's deadline passed before it was sent to an instance",
            )),
            Some(left) => Ok(Some(left)),
            None => Ok(self.timer.as_ref().map(|timer| timer.timeout)),
        }
    }

    /// Starts the timer, if there is one, because the request waits no longer.
    pub(crate) fn start_timer(&self) {
        if let Some(timer) = &self.timer {
            timer.start();
        }
    }

    /// Buffers the part of the body that has arrived, without waiting.
    pub(crate) fn gather(&mut self) -> Result<(), CallError> {
        self.buffer().now_or_never().unwrap_or(Ok(()))
    }

    /// Buffers the body until it ends or the buffer is full. Cancel-safe.
    pub(crate) async fn buffer(&mut self) -> Result<(), CallError> {
        while matches!(self.end, End::Open) && self.buffered_bytes < REPLAY_BYTES_MAX && !self.overflowed {
            let part = without_trusted_headers(self.source.next().await?);
            self.keep(part);
        }
        Ok(())
    }

    /// Releases the flow-control credit of the buffered data. Only for use before an attempt has sent any of it.
    pub(crate) fn release_buffered(&mut self) {
        self.release(self.buffered_bytes);
        self.passed_bytes = 0;
    }

    fn keep(&mut self, part: BodyPart<P>) {
        match part {
            BodyPart::Data(data, end) => {
                self.buffered_bytes += data.len();
                self.buffered.push_back(data);
                self.end = if end { End::Plain } else { End::Open };
            }
            BodyPart::Trailers(trailers) => self.end = End::Trailers(trailers),
            BodyPart::End => self.end = End::Plain,
        }
    }

    /// Returns the whole body if it is completely buffered, small and without trailers.
    pub(crate) fn take_whole(&mut self) -> Option<Vec<Bytes>> {
        let whole = !self.overflowed && matches!(self.end, End::Plain) && self.buffered_bytes <= REPLAY_BYTES_MAX;
        if !whole {
            return None;
        }
        self.replayed = self.buffered.len();
        // Release the credit now, so that other calls can use the connection's window while this one runs.
        self.release(self.buffered_bytes);
        Some(self.buffered.iter().cloned().collect())
    }

    /// Whether no data or trailers remain to be read.
    pub(crate) fn is_empty(&self) -> bool {
        self.replayed == self.buffered.len() && matches!(self.end, End::Plain)
    }

    /// Whether everything read so far is still buffered.
    pub(crate) fn is_replayable(&self) -> bool {
        !self.overflowed
    }

    /// Restarts the body for another attempt.
    pub(crate) fn rewind(&mut self) {
        if let Some(timer) = &self.timer {
            timer.stop();
        }
        assert!(!self.overflowed, "cannot replay a body that outgrew its buffer");
        (self.replayed, self.passed_bytes) = (0, 0);
    }

    /// Returns the next buffered part, or the end of the body if it is known.
    fn next_buffered(&mut self) -> Option<BodyPart<P>> {
        if self.replayed < self.buffered.len() {
            let data = self.buffered[self.replayed].clone();
            self.replayed += 1;
            let last = self.replayed == self.buffered.len() && matches!(self.end, End::Plain);
            return Some(BodyPart::Data(data, last));
        }
        match &self.end {
            End::Trailers(trailers) => Some(BodyPart::Trailers(trailers.clone())),
            End::Plain => Some(BodyPart::End),
            End::Open => None,
        }
    }
}

impl<P: Protocol, S: BodySource<P>> BodySource<P> for ReplayableRequest<'_, P, S> {
    async fn next(&mut self) -> Result<BodyPart<P>, CallError> {
        if let Some(part) = self.next_buffered() {
            return Ok(part);
        }
        let part = without_trusted_headers(self.source.next().await?);
        if self.overflowed {
            return Ok(part);
        }
        if let BodyPart::Data(data, _) = &part
            && self.buffered_bytes + data.len() > REPLAY_BYTES_MAX
        {
            self.overflowed = true;
            self.buffered.clear();
            self.replayed = 0;
            return Ok(part);
        }
        self.keep(part);
        Ok(self.next_buffered().expect("a part was just buffered"))
    }

    fn release(&mut self, bytes: usize) {
        self.passed_bytes += bytes;
        if self.passed_bytes > self.released_bytes {
            self.source.release(self.passed_bytes - self.released_bytes);
            self.released_bytes = self.passed_bytes;
        }
    }

    fn read_ahead(&mut self) -> impl Future<Output = CallError> + Send {
        self.source.read_ahead()
    }
}
