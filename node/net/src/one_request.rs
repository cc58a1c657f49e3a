//! Sends one HTTP/1.1 request on a connection of its own, for health checks, probes and small downloads.

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

/// Sends a request without a body, and returns what `read` makes of the response. The connection is closed afterwards.
///
/// # Errors
/// The connection failed before the head of the response.
pub async fn send<T, F: Future<Output = T>>(
    io: impl AsyncRead + AsyncWrite + Unpin,
    request: Request<Empty<Bytes>>,
    read: impl FnOnce(Response<Incoming>) -> F,
) -> hyper::Result<T> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(io)).await?;
    let mut exchange = std::pin::pin!(async move { Ok(read(sender.send_request(request).await?).await) });
    tokio::select! {
        biased;
        result = &mut exchange => result,
        // The response may have arrived just before the connection closed.
        _ = connection => exchange.await,
    }
}
