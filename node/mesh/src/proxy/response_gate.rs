//! Stands between an attempt and its client: reads the response's status, and holds a response that may be retried.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use weft_proto::internal::v1::CallProtocol;

use super::attempt::{AttemptContext, AttemptStart};
use crate::balance::balancer::Member;
use crate::balance::instance_stats::InFlight;
use crate::call::body::{BodyPart, BodySink, CallClient, REPLAY_BYTES_MAX};
use crate::call::failure::CallError;
use crate::call::protocol::{Head, Protocol};
use crate::call::verdict::ResponseProgress;
use crate::pool::concurrency::STREAM_AFTER;
use crate::stats::AwaitedResponse;

/// How long a response is held for its status or its end. After that it goes to the client, and is not retried.
const HOLD_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of body parts in a held response. Their size is limited to `REPLAY_BYTES_MAX`.
const HELD_PARTS_MAX: usize = 256;

/// A response, or its beginning, that the client has not received.
pub(crate) struct HeldResponse<P: Protocol> {
    head: P::Response,
    /// Whether the response has no body.
    end: bool,
    parts: Vec<BodyPart<P>>,
    bytes: usize,
}

impl<P: Protocol> HeldResponse<P> {
    /// Returns the first value of a trailer or a header.
    pub(crate) fn header(&self, name: &str) -> Option<&[u8]> {
        match self.parts.last() {
            Some(BodyPart::Trailers(trailers)) => trailers.header(name).or_else(|| self.head.header(name)),
            _ => self.head.header(name),
        }
    }

    pub(crate) fn requests_pause(&self) -> bool {
        self.header("retry-after").is_some() || self.header("grpc-retry-pushback-ms").is_some()
    }

    /// Sends the response to the client, unchanged.
    pub(crate) async fn deliver(self, client: &mut impl CallClient<P>) -> Result<(), CallError> {
        client.head(self.head, self.end).await?;
        for part in self.parts {
            client.put(part).await?;
        }
        Ok(())
    }
}

/// The client of one attempt.
pub(crate) struct ResponseGate<'a, P: Protocol, C> {
    client: &'a mut C,
    context: &'a AttemptContext<'a, P>,
    progress: &'a mut ResponseProgress,
    /// The instance, if the attempt is its probe.
    probed: Option<&'a Member>,
    /// Whether another attempt may follow this one.
    may_retry: bool,
    held: Option<HeldResponse<P>>,
    /// The attempt timeout until the response begins, then the end of `HOLD_TIMEOUT`.
    timer: Option<Instant>,
    /// Counts the attempt as load until its response begins. An open stream is mostly idle.
    load: Option<InFlight<'a>>,
    awaited: Option<AwaitedResponse>,
}

impl<'a, P: Protocol, C: CallClient<P>> ResponseGate<'a, P, C> {
    pub(crate) fn new(
        client: &'a mut C,
        context: &'a AttemptContext<'a, P>,
        progress: &'a mut ResponseProgress,
        probed: Option<&'a Member>,
        start: AttemptStart,
        load: Option<InFlight<'a>>,
        awaited: Option<AwaitedResponse>,
    ) -> Self {
        let timer = context.attempt_timeout().map(|timeout| start.at + timeout);
        ResponseGate { client, context, progress, probed, may_retry: start.may_retry, held: None, timer, load, awaited }
    }

    /// Returns the response if the client has not received it.
    pub(crate) fn take_held(&mut self) -> Option<Box<HeldResponse<P>>> {
        self.held.take().map(Box::new)
    }

    fn has_retryable_status(&self) -> bool {
        self.progress.status.is_some_and(|status| self.context.plan.retries(status))
    }

    /// Returns whether a response's status comes after its headers. A client that is still sending may be waiting for
    /// the headers, so they are not held for that.
    fn awaits_status(&self) -> bool {
        let context = self.context;
        self.progress.status.is_none() && context.head.protocol() != CallProtocol::Http && context.upload.is_complete()
    }

    async fn release(&mut self) -> Result<(), CallError> {
        self.timer = None;
        match self.held.take() {
            Some(held) => held.deliver(self.client).await,
            None => Ok(()),
        }
    }
}

impl<P: Protocol, C: CallClient<P>> BodySink<P> for ResponseGate<'_, P, C> {
    async fn put(&mut self, part: BodyPart<P>) -> Result<(), CallError> {
        let mut bytes = 0;
        match &part {
            BodyPart::Data(data, _) => {
                bytes = data.len();
                self.progress.status = self.progress.status.or_else(|| self.context.head.status_in_response(data));
            }
            BodyPart::Trailers(trailers) => self.progress.status = trailers.response_status().or(self.progress.status),
            BodyPart::End => {}
        }
        if self.held.is_some() {
            if self.has_retryable_status()
                && let Some(held) = &mut self.held
                && held.bytes + bytes <= REPLAY_BYTES_MAX
                && held.parts.len() < HELD_PARTS_MAX
            {
                held.bytes += bytes;
                held.parts.push(part);
                return Ok(());
            }
            self.release().await?;
        }
        self.client.put(part).await
    }

    async fn due(&mut self) -> Result<(), CallError> {
        while let Some(timer) = self.timer {
            tokio::select! {
                biased;
                due = self.client.due() => return due,
                // Boxed, so that calls without a timer stay small.
                () = Box::pin(sleep_until(timer)) => {}
            }
            if self.held.is_some() {
                return Ok(());
            }
            // The time that the client takes to send its request does not count.
            let now = Instant::now();
            let upload = self.context.upload;
            let waited = if upload.is_complete() { upload.idle_at(now) } else { Duration::ZERO };
            let left = self.context.attempt_timeout().unwrap_or_default().saturating_sub(waited);
            if left.is_zero() {
                // Pools cancel the call at the instance when its client is gone. The attempt then reports the timeout.
                self.progress.timed_out = true;
                return Err(CallError::Gone);
            }
            self.timer = Some(now + left);
        }
        // A gRPC server sends no headers on a bidirectional stream before its first message.
        let AttemptContext { upload, head, .. } = self.context;
        if self.awaited.is_some() && !upload.is_complete() && head.protocol() == CallProtocol::Unspecified {
            tokio::select! {
                biased;
                due = self.client.due() => return due,
                () = Box::pin(sleep_until(upload.began() + STREAM_AFTER)) => {}
            }
            if !upload.is_complete() {
                self.load = None;
                self.awaited = None;
            }
        }
        self.client.due().await
    }

    async fn attend(&mut self) -> Result<(), CallError> {
        if self.held.is_some() && self.timer.is_some_and(|timer| timer <= Instant::now()) {
            return self.release().await;
        }
        self.client.attend().await
    }
}

impl<P: Protocol, C: CallClient<P>> CallClient<P> for ResponseGate<'_, P, C> {
    async fn head(&mut self, head: P::Response, end: bool) -> Result<(), CallError> {
        let now = Instant::now();
        self.load = None;
        if let Some(awaited) = self.awaited.take() {
            awaited.arrived(now - self.context.upload.began());
        }
        let status = head.response_status();
        let upload_idle = self.context.upload.idle_at(now);
        *self.progress = ResponseProgress { began: Some(now), upload_idle, status, timed_out: false };
        if let Some(member) = self.probed.filter(|_| status.is_none_or(|status| !status.is_failure())) {
            self.context.rotation.state.ejections.probe_responded(member, self.context.router.micros(now));
        }
        if self.may_retry && (self.has_retryable_status() || (!end && self.awaits_status())) {
            self.held = Some(HeldResponse { head, end, parts: Vec::new(), bytes: 0 });
            self.timer = Some(now + HOLD_TIMEOUT);
            return Ok(());
        }
        self.timer = None;
        self.client.head(head, end).await
    }

    fn interim(&mut self, head: P::Response) -> impl Future<Output = Result<(), CallError>> + Send {
        self.client.interim(head)
    }

    fn times_attempt(&self) -> bool {
        self.context.attempt_timeout().is_some()
    }

    fn set_waiting(&mut self, is_waiting: bool) {
        self.timer = self.context.attempt_timeout().filter(|_| !is_waiting).map(|timeout| Instant::now() + timeout);
    }

    /// Pools use this to learn whether the instance has responded, so a held response counts.
    fn is_answered(&self) -> bool {
        self.held.is_some() || self.client.is_answered()
    }
}
