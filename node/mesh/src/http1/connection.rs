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
use http::{Request, Response};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::time::Instant;
use weft_host::BoxFuture;
use weft_net::endpoint::OpenConnection;
use weft_net::http1::{DEFAULT_IDLE_TIMEOUT, RESPONSE_HEADERS_MAX};
use weft_telemetry::GaugeGuard;

use super::instance_io::{InstanceIo, RequestLineRewriter};
use super::keep_alive;
use super::pool::Http1Pool;
use super::request_body::Sent;
use crate::idle::Age;

/// A connection that is up.
pub(super) struct Connection {
    requests: SendRequest<Sent>,
    /// hyper's side of it, until it ends.
    driver: Option<BoxFuture<'static, hyper::Result<()>>>,
    rewriter: RequestLineRewriter,
    age: Age,
    /// Set by the last response.
    idle_timeout: Duration,
}

impl Connection {
    /// Speaks HTTP/1.1 over `wire`; `head_bytes_max`: of an answer's head.
    ///
    /// # Errors
    /// hyper's own.
    pub(super) async fn new(
        wire: OpenConnection<GaugeGuard>,
        head_bytes_max: usize,
        age: Age,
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
        Ok(Connection { requests, driver: Some(driver), rewriter, age, idle_timeout: DEFAULT_IDLE_TIMEOUT })
    }

    /// Returns whether the connection is too old for another request, or the instance may be about to close it.
    pub(super) fn is_expired(&self, now: Instant) -> bool {
        self.age.is_over(now, self.idle_timeout)
    }

    /// Whether it can take another request: the instance has neither closed it nor said anything that nobody asked for.
    pub(super) fn is_quiet(&mut self) -> bool {
        self.poll(&mut Context::from_waker(Waker::noop()));
        self.requests.is_ready() && self.rewriter.is_between_requests()
    }

    fn poll(&mut self, cx: &mut Context<'_>) {
        if self.driver.as_mut().is_some_and(|driver| driver.as_mut().poll(cx).is_ready()) {
            // What went wrong is told to its request.
            self.driver = None;
        }
    }
}

impl AsRef<Age> for Connection {
    fn as_ref(&self) -> &Age {
        &self.age
    }
}

/// A request's connection. Dropped, it is there for the next one if all of the answer has come, and closed otherwise.
pub(super) struct Lease {
    connection: Option<Connection>,
    pool: Arc<Http1Pool>,
    /// Something may come behind the answer that would be taken for the next one: the connection is closed then.
    is_last: bool,
}

impl Lease {
    pub(super) fn new(connection: Connection, pool: Arc<Http1Pool>) -> Lease {
        Lease { connection: Some(connection), pool, is_last: false }
    }

    /// Sends a request and waits for the head of its answer.
    ///
    /// # Errors
    /// hyper's own: canceled if not a byte was sent.
    pub(super) async fn ask(&mut self, request: Request<Sent>) -> hyper::Result<Response<Incoming>> {
        let connection = self.connection.as_mut().expect("it is taken when this drops");
        self.is_last = request.headers().get(CONNECTION).is_some_and(|word| word == "close");
        connection.rewriter.prepare(&request);
        let asked = connection.requests.send_request(request);
        let answer = self.drive(asked).await?;
        self.is_last |= answer.body().is_end_stream() && announces_body(answer.headers());
        if let Some(connection) = &mut self.connection {
            connection.idle_timeout = keep_alive::idle_timeout(answer.headers());
        }
        Ok(answer)
    }

    /// Waits for `work`, which needs the connection to go on.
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
        let Some(mut connection) = self.connection.take().filter(|_| !self.is_last) else { return };
        // After an answer without a body nobody has let hyper see that it is over.
        if connection.is_quiet() {
            connection.age.rest(Instant::now());
            self.pool.keep(connection);
        }
    }
}

/// Whether an answer's head speaks of a body. Some instances send it also where none may be: to HEAD, with a 204 or a 304.
fn announces_body(headers: &HeaderMap) -> bool {
    headers.contains_key(TRANSFER_ENCODING) || headers.get(CONTENT_LENGTH).is_some_and(|length| length != "0")
}

/// An answer's body, and the connection that it comes on.
pub(super) struct Answer {
    pub(super) body: Incoming,
    pub(super) lease: Lease,
}

impl Body for Answer {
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
