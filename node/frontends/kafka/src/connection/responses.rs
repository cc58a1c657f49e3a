//! Writes responses in the order of their requests.
//!
//! Only the oldest request's future is polled, so handlers run one at a time. Produce requests are already in progress when they
//! are queued, and the responses of those that complete together leave in one write.

use std::task::Poll;
use std::time::Duration;

use bytes::{Buf, BufMut};
use futures::future::BoxFuture;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::{SemaphorePermit, mpsc};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use weft_kafka_wire::{ApiKey, ErrorCode, Frame};
use weft_net::budget::{MemoryBudget, MemoryGrant};
use weft_telemetry::GaugeGuard;

use super::close::CloseReason;
use super::memory::{eviction, reserve};
use crate::KafkaConfig;
use crate::metrics::KafkaMetrics;

/// Responses are copied into one buffer while they fit this size. Larger ones are written from their own chunks.
pub(super) const WRITE_BUFFER_BYTES: usize = 8 << 10;
/// The time that a request other than Produce still gets when its connection is closing. Clients often disconnect right after they
/// send LeaveGroup or OffsetCommit.
const CLOSING_GRACE: Duration = Duration::from_millis(500);

pub(super) enum Response {
    /// A frame, with the grant that covers it if its handler has reserved one.
    Frame(Frame, Option<MemoryGrant>),
    /// A SASL message without a header, after version 0 of SaslHandshake.
    SaslMessage(bytes::Bytes),
    /// The first error of a Produce request with acks=0, which has no response.
    Unacknowledged(Option<ErrorCode>),
}

pub(super) struct QueuedRequest<'a> {
    pub(super) api: ApiKey,
    pub(super) response: BoxFuture<'static, Response>,
    /// Covers the request, and later its response.
    pub(super) memory: MemoryGrant,
    /// The request's share of the connection's queue.
    pub(super) _slot: SemaphorePermit<'a>,
    pub(super) _in_flight: GaugeGuard,
}

pub(super) struct ResponseWriter<'a> {
    pub(super) output: &'a mut (dyn AsyncWrite + Send + Unpin),
    /// Complete responses that have not been written.
    pub(super) buffer: Vec<u8>,
    pub(super) config: &'a KafkaConfig,
    pub(super) memory: &'a MemoryBudget,
    pub(super) metrics: &'a KafkaMetrics,
    /// Cancelled when no further request will be read.
    pub(super) closing: &'a CancellationToken,
}

impl ResponseWriter<'_> {
    /// Responds to the requests in `queue` until it is closed, or until a request is abandoned because the connection is closing.
    pub(super) async fn run(mut self, mut queue: mpsc::Receiver<QueuedRequest<'_>>) -> Result<(), CloseReason> {
        loop {
            if queue.is_empty() {
                self.flush().await?;
            }
            let next = timeout(self.config.idle_timeout, queue.recv()).await.map_err(|_| CloseReason::Idle)?;
            let Some(mut request) = next else { return Ok(()) };

            let response = match futures::poll!(&mut request.response) {
                Poll::Ready(response) => response,
                Poll::Pending => {
                    self.flush().await?;
                    let Some(response) = wait(&mut request, self.closing).await else { return Ok(()) };
                    response
                }
            };
            self.send(&mut request, response).await?;
        }
    }

    async fn send(&mut self, request: &mut QueuedRequest<'_>, response: Response) -> Result<(), CloseReason> {
        match response {
            Response::Frame(frame, grant) => {
                if let Some(code) = frame.first_error() {
                    self.metrics.count_error(request.api, code);
                }
                self.metrics.sent_bytes.inc_by(frame.remaining() as u64);
                if self.buffer.len() + frame.remaining() <= WRITE_BUFFER_BYTES {
                    self.buffer.put(frame);
                    return Ok(());
                }
                if grant.is_none() {
                    reserve(&mut request.memory, frame.remaining() as u64)?;
                }
                self.write(Some(frame)).await
            }
            Response::SaslMessage(message) => {
                self.buffer.put_u32(message.len() as u32);
                self.buffer.put_slice(&message);
                self.flush().await
            }
            Response::Unacknowledged(None) => Ok(()),
            // As in Kafka, closing the connection is the only way to make such a producer refresh its metadata.
            Response::Unacknowledged(Some(code)) => {
                self.metrics.count_error(request.api, code);
                self.flush().await?;
                Err(CloseReason::ProduceFailed(code))
            }
        }
    }

    async fn flush(&mut self) -> Result<(), CloseReason> {
        if self.buffer.is_empty() { Ok(()) } else { self.write(None).await }
    }

    /// Writes the buffer and then `frame`, for as long as the client keeps reading.
    async fn write(&mut self, mut frame: Option<Frame>) -> Result<(), CloseReason> {
        let mut nothing: &[u8] = &[];
        let last: &mut (dyn Buf + Send) = match &mut frame {
            Some(frame) => frame,
            None => &mut nothing,
        };
        let mut unwritten = self.buffer.as_slice().chain(last);
        while unwritten.has_remaining() {
            let writing = timeout(self.config.write_timeout, (&mut self.output).write_buf(&mut unwritten));
            let written = tokio::select! {
                biased;
                written = writing => written.map_err(|_| CloseReason::WriteTimeout)??,
                reason = eviction(self.memory) => return Err(reason),
            };
            if written == 0 {
                return Err(CloseReason::Disconnected);
            }
        }
        self.buffer.clear();
        Ok(timeout(self.config.write_timeout, self.output.flush()).await.map_err(|_| CloseReason::WriteTimeout)??)
    }
}

/// Waits for a request's response. Returns `None` if the request is abandoned.
///
/// A Produce request is never abandoned: a producer without idempotence would retry it and write duplicates.
async fn wait(request: &mut QueuedRequest<'_>, closing: &CancellationToken) -> Option<Response> {
    tokio::select! {
        biased;
        response = &mut request.response => Some(response),
        () = closing.cancelled(), if request.api != ApiKey::Produce => {
            timeout(CLOSING_GRACE, &mut request.response).await.ok()
        }
    }
}
