//! One HTTP/1.1 connection to an instance, with one request at a time.
//!
//! The connection has no task of its own and is driven by the request that waits on it. A task would cost each request two
//! wake-ups of another thread.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_LENGTH, HeaderMap, TRANSFER_ENCODING};
use http::{Request, Response, Version};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::time::Instant;
use weft_host::{BoxFuture, Subtask};
use weft_net::endpoint::OpenConnection;
use weft_net::http1::{DEFAULT_IDLE_TIMEOUT, RESPONSE_HEADERS_MAX};
use weft_telemetry::GaugeGuard;

use super::handshakes::{HandshakeClient, is_challenge};
use super::instance_io::{InstanceIo, RequestLineRewriter};
use super::keep_alive;
use super::pool::Http1Pool;
use super::request_body::RequestBody;
use crate::call::protocol::DivisibleLimit;
use crate::pool::idle::ConnectionAge;

/// A new connection that has no response after this long may be waiting for another node to close an idle one.
const BLOCKED_AFTER: Duration = Duration::from_millis(400);

/// An established connection.
pub(super) struct Connection {
    requests: SendRequest<RequestBody>,
    /// hyper's connection future. `None` once the connection has ended.
    driver: Option<BoxFuture<'static, hyper::Result<()>>>,
    /// Skips the polls of `driver` for which nothing has woken it, which are most.
    subtask: Subtask,
    rewriter: RequestLineRewriter,
    age: ConnectionAge,
    /// Set by the last response.
    idle_timeout: Duration,
}

impl Connection {
    /// Starts HTTP/1.1 on `wire`. `head_bytes_max` limits the size of response headers.
    ///
    /// # Errors
    /// hyper's handshake error.
    pub(super) async fn new(
        wire: OpenConnection<GaugeGuard>,
        head_bytes_max: usize,
        age: ConnectionAge,
    ) -> hyper::Result<Connection> {
        let rewriter = RequestLineRewriter::default();
        // The client receives re-encoded headers and framing, so these deviations end here.
        let (requests, connection) = http1::Builder::new()
            .max_buf_size(head_bytes_max)
            .max_headers(RESPONSE_HEADERS_MAX)
            .allow_spaces_after_header_name_in_responses(true)
            .allow_obsolete_multiline_headers_in_responses(true)
            .ignore_invalid_headers_in_responses(true)
            .handshake(TokioIo::new(InstanceIo { wire, rewriter: rewriter.clone() }))
            .await?;
        let driver: BoxFuture<'static, hyper::Result<()>> = Box::pin(connection.with_upgrades());
        Ok(Connection {
            requests,
            driver: Some(driver),
            subtask: Subtask::default(),
            rewriter,
            age,
            idle_timeout: DEFAULT_IDLE_TIMEOUT,
        })
    }

    /// Returns whether the connection is too old for another request, or the instance may be about to close it.
    pub(super) fn is_expired(&self, now: Instant) -> bool {
        self.age.is_expired(now, self.idle_timeout)
    }

    /// Whether the connection can take another request: the instance has neither closed it nor sent unsolicited data.
    pub(super) fn is_quiet(&mut self) -> bool {
        self.poll(&mut Context::from_waker(Waker::noop()));
        self.requests.is_ready() && self.rewriter.is_between_requests()
    }

    fn poll(&mut self, cx: &mut Context<'_>) {
        let Some(driver) = &mut self.driver else { return };
        if self.subtask.poll(cx, |cx| driver.as_mut().poll(cx)).is_ready() {
            // hyper reports any error to the request.
            self.driver = None;
        }
    }
}

impl AsRef<ConnectionAge> for Connection {
    fn as_ref(&self) -> &ConnectionAge {
        &self.age
    }
}

/// A connection in use by one request. On drop, it returns to the pool if the response is complete, and is closed
/// otherwise.
pub(super) struct Lease {
    connection: Option<Connection>,
    pool: Arc<Http1Pool>,
    /// Whether the connection must be closed after this response, because trailing bytes could be mistaken for the next
    /// one.
    is_last: bool,
    /// When the connection was opened, unless it has responded promptly.
    opened: Option<Instant>,
    /// Set if the request authenticates the connection.
    client: Option<Box<HandshakeClient>>,
}

impl Lease {
    pub(super) fn new(
        connection: Connection,
        pool: Arc<Http1Pool>,
        opened: Option<Instant>,
        client: Option<Box<HandshakeClient>>,
    ) -> Lease {
        Lease { connection: Some(connection), pool, is_last: false, opened, client }
    }

    /// Sends a request and waits for its response headers.
    ///
    /// # Errors
    /// hyper's error, which is `is_canceled` if no byte was sent.
    pub(super) async fn send_request(&mut self, request: Request<RequestBody>) -> hyper::Result<Response<Incoming>> {
        let connection = self.connection.as_mut().expect("the connection is present until drop");
        self.is_last = request.headers().get(CONNECTION).is_some_and(|word| word == "close");
        connection.rewriter.prepare(&request);
        let pending = connection.requests.send_request(request);
        let response = self.drive(pending).await?;
        // A server that closes each connection leaves none idle.
        let closes = || {
            response.version() < Version::HTTP_11
                || response.headers().get(CONNECTION).is_some_and(|word| word == "close")
        };
        self.opened.take_if(|opened| opened.elapsed() < BLOCKED_AFTER || closes());
        self.is_last |= response.body().is_end_stream() && announces_body(response.headers());
        self.is_last |= self.client.is_some() && !is_challenge(response.status(), response.headers());
        if let Some(connection) = &mut self.connection {
            connection.idle_timeout = keep_alive::idle_timeout(response.headers());
        }
        Ok(response)
    }

    /// Drives the connection until `work` completes.
    pub(super) async fn drive<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        poll_fn(|cx| {
            self.poll(cx);
            work.as_mut().poll(cx)
        })
        .await
    }

    fn poll(&mut self, cx: &mut Context<'_>) {
        if let Some(connection) = &mut self.connection {
            connection.poll(cx);
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if self.opened.is_some_and(|opened| opened.elapsed() >= BLOCKED_AFTER) {
            self.pool.suspect_serial();
        }
        let Some(mut connection) = self.connection.take().filter(|_| !self.is_last) else { return };
        // After a response without a body, hyper has not been polled since it ended. `is_quiet` does that.
        if connection.is_quiet() {
            connection.age.mark_idle(Instant::now());
            match self.client.take() {
                Some(client) => self.pool.handshakes.keep(client, connection),
                None => self.pool.keep(connection),
            }
        }
    }
}

/// Whether response headers announce a body. Some instances then send one even where it is forbidden: for HEAD, 204 or
/// 304.
fn announces_body(headers: &HeaderMap) -> bool {
    headers.contains_key(TRANSFER_ENCODING) || headers.get(CONTENT_LENGTH).is_some_and(|length| length != "0")
}

/// A response body, with the connection that it arrives on.
pub(super) struct ResponseBody {
    pub(super) body: Incoming,
    pub(super) lease: Lease,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        self.lease.poll(cx);
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
