//! Sources and sinks of bodies.
//!
//! Connections and links implement the same two traits, so one loop (`pass`) relays between any pair with backpressure.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::{Future, pending};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use tokio::time::Instant;
use weft_proto::v1::ErrorCode;

use super::failure::CallError;
use super::protocol::{Head, Protocol};

/// Bytes of a request that are kept until its answer begins, so that it can be sent again. A request that is all here
/// and not larger goes to another node as one frame.
pub(super) const KEPT_BYTES_MAX: usize = 64 << 10;

/// Less than this cannot be said to an instance.
const LEFT_MIN: Duration = Duration::from_micros(1);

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

    /// Returns whether any part of the final response has been sent.
    fn is_answered(&self) -> bool;
}

/// Which end of a body has failed, and why.
#[derive(Debug)]
pub(super) enum Cut {
    Source(CallError),
    Target,
}

/// Carries a body from one end to the other.
///
/// # Errors
/// What kept it from coming to its end.
pub(super) async fn pass<P: Protocol>(
    source: &mut impl BodySource<P>,
    target: &mut impl BodySink<P>,
) -> Result<(), Cut> {
    loop {
        let part = tokio::select! {
            biased;
            part = source.next() => part.map_err(Cut::Source)?,
            due = target.due() => {
                due.map_err(|_| Cut::Target)?;
                target.attend().await.map_err(|_| Cut::Target)?;
                continue;
            }
        };
        let (bytes, end) = match &part {
            BodyPart::Data(data, end) => (data.len(), *end),
            BodyPart::Trailers(_) | BodyPart::End => (0, true),
        };
        tokio::select! {
            biased;
            done = target.put(part) => done.map_err(|_| Cut::Target)?,
            failure = source.read_ahead() => return Err(Cut::Source(failure)),
        }
        if bytes > 0 {
            source.release(bytes);
        }
        if end {
            return Ok(());
        }
    }
}

/// Carries a request's body, unless it has `ended`; then looks after both ends until it is dropped with the call.
/// Ends only when the request will not come to its end. A target that takes no more says why in its answer, and what the client
/// says meanwhile is still heard: room for that answer, too.
pub(super) async fn pass_and_stay<P: Protocol>(
    source: &mut impl BodySource<P>,
    target: &mut impl BodySink<P>,
    ended: bool,
) -> CallError {
    match carry_and_stay(source, target, ended).await {
        Err(Cut::Source(failure)) => failure,
        Err(Cut::Target) => source.read_ahead().await,
    }
}

async fn carry_and_stay<P: Protocol>(
    source: &mut impl BodySource<P>,
    target: &mut impl BodySink<P>,
    ended: bool,
) -> Result<Infallible, Cut> {
    if !ended {
        pass(source, target).await?;
    }
    loop {
        tokio::select! {
            biased;
            failure = source.read_ahead() => return Err(Cut::Source(failure)),
            due = target.due() => due.map_err(|_| Cut::Target)?,
        }
        target.attend().await.map_err(|_| Cut::Target)?;
    }
}

/// Keeps a client from setting in its trailers the headers that only nodes may set.
fn without_trusted_headers<P: Protocol>(mut part: BodyPart<P>) -> BodyPart<P> {
    if let BodyPart::Trailers(trailers) = &mut part {
        trailers.remove_trusted();
    }
    part
}

/// What is known of the end of a body whose beginning is kept.
enum End<T> {
    /// More may come.
    Open,
    /// Nothing follows what is kept.
    Plain,
    /// These follow.
    Trailers(T),
}

/// A request that buffers up to 64 KiB of its body, so that it can be retried.
pub struct ReplayableRequest<'a, P: Protocol, S> {
    head: &'a P::Request,
    deadline: Option<Instant>,
    source: S,
    kept: VecDeque<Bytes>,
    kept_bytes: usize,
    /// Parts of `kept` that this attempt has had.
    given: usize,
    /// More than is kept has gone.
    lost: bool,
    /// Bytes passed on by this attempt, and by the best one so far: those are released once.
    passed_bytes: usize,
    released_bytes: usize,
    end: End<P::Trailers>,
}

impl<'a, P: Protocol, S: BodySource<P>> ReplayableRequest<'a, P, S> {
    pub(super) fn new(head: &'a P::Request, deadline: Option<Instant>, source: S) -> Self {
        ReplayableRequest {
            head,
            deadline,
            source,
            kept: VecDeque::new(),
            kept_bytes: 0,
            given: 0,
            lost: false,
            end: End::Open,
            passed_bytes: 0,
            released_bytes: 0,
        }
    }

    /// What goes before the body.
    pub(super) fn head(&self) -> &'a P::Request {
        self.head
    }

    /// When its client stops waiting.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// What is left of the deadline, if there is one; at least a microsecond.
    ///
    /// # Errors
    /// Nothing is left.
    pub(super) fn left(&self, now: Instant) -> Result<Option<Duration>, CallError> {
        let left = self.deadline.map(|deadline| deadline.saturating_duration_since(now));
        match left {
            Some(left) if left < LEFT_MIN => Err(CallError::refused(
                ErrorCode::Deadline,
                "the call's deadline passed before it was sent to an instance",
            )),
            left => Ok(left),
        }
    }

    /// Buffers the part of the body that has arrived, without waiting.
    pub(super) fn gather(&mut self) -> Result<(), CallError> {
        self.buffer().now_or_never().unwrap_or(Ok(()))
    }

    /// Buffers the body until it ends or the buffer is full. Cancel-safe.
    pub(super) async fn buffer(&mut self) -> Result<(), CallError> {
        while matches!(self.end, End::Open) && self.kept_bytes < KEPT_BYTES_MAX && !self.lost {
            let part = without_trusted_headers(self.source.next().await?);
            self.keep(part);
        }
        Ok(())
    }

    /// Releases the flow-control credit of the buffered data. Only for use before an attempt has sent any of it.
    pub(super) fn release_buffered(&mut self) {
        self.release(self.kept_bytes);
        self.passed_bytes = 0;
    }

    fn keep(&mut self, part: BodyPart<P>) {
        match part {
            BodyPart::Data(data, end) => {
                self.kept_bytes += data.len();
                self.kept.push_back(data);
                self.end = if end { End::Plain } else { End::Open };
            }
            BodyPart::Trailers(trailers) => self.end = End::Trailers(trailers),
            BodyPart::End => self.end = End::Plain,
        }
    }

    /// Gives the whole body at once, if it is all here, small and without trailers.
    pub(super) fn take_whole(&mut self) -> Option<Vec<Bytes>> {
        let whole = !self.lost && matches!(self.end, End::Plain) && self.kept_bytes <= KEPT_BYTES_MAX;
        if !whole {
            return None;
        }
        self.given = self.kept.len();
        // It has left its connection's window: others may use that while this call takes its time.
        self.release(self.kept_bytes);
        Some(self.kept.iter().cloned().collect())
    }

    /// Nothing follows: no data, no trailers.
    pub(super) fn is_empty(&self) -> bool {
        self.given == self.kept.len() && matches!(self.end, End::Plain)
    }

    /// Whether all that was given can be given again.
    pub(super) fn is_replayable(&self) -> bool {
        !self.lost
    }

    /// Gives all of it again.
    pub(super) fn rewind(&mut self) {
        assert!(!self.lost, "a body that is not kept is not sent again");
        (self.given, self.passed_bytes) = (0, 0);
    }

    /// The next part that is kept, or the end if it is known.
    fn next_kept(&mut self) -> Option<BodyPart<P>> {
        if self.given < self.kept.len() {
            let data = self.kept[self.given].clone();
            self.given += 1;
            let last = self.given == self.kept.len() && matches!(self.end, End::Plain);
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
        if let Some(part) = self.next_kept() {
            return Ok(part);
        }
        let part = without_trusted_headers(self.source.next().await?);
        if self.lost {
            return Ok(part);
        }
        if let BodyPart::Data(data, _) = &part
            && self.kept_bytes + data.len() > KEPT_BYTES_MAX
        {
            self.lost = true;
            self.kept.clear();
            self.given = 0;
            return Ok(part);
        }
        self.keep(part);
        Ok(self.next_kept().expect("a part was just kept"))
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
