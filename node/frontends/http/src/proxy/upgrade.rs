//! The client side of a proxied WebSocket or other HTTP upgrade, after the instance has accepted it.

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::header::{CONNECTION, CONTENT_LENGTH, HeaderMap, TRANSFER_ENCODING, UPGRADE};
use http::{StatusCode, Version, request};
use http_body_util::BodyExt;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncWriteExt, ReadHalf};
use tokio::sync::oneshot;
use tokio_util::io::ReaderStream;
use weft_host::Tasks;
use weft_mesh::PendingResponse;

/// Bytes that are read at once.
const READ_BYTES: usize = 16 << 10;

/// A client connection that has requested an upgrade and awaits the instance's response.
pub(super) struct PendingUpgrade {
    connection: OnUpgrade,
    opened: oneshot::Sender<ReadHalf<TokioIo<Upgraded>>>,
}

/// Whether a request is an upgrade that may be proxied.
///
/// Upgrades to HTTP or TLS are excluded, because the client could then bypass this node's routing and reach any path of
/// the instance. Requests with a body are excluded, because the body would be mistaken for data of the new protocol.
fn is_upgrade(version: Version, headers: &HeaderMap) -> bool {
    let words = |name| {
        let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
        values.flat_map(|value| value.split(',')).map(|word| word.trim().to_ascii_lowercase())
    };
    let is_http = |word: String| ["http", "h2", "tls"].iter().any(|start| word.starts_with(start));
    let has_body = headers.contains_key(TRANSFER_ENCODING)
        || headers.get(CONTENT_LENGTH).is_some_and(|length| length.as_bytes() != b"0");
    version == Version::HTTP_11
        && !has_body
        && headers.contains_key(UPGRADE)
        && !words(UPGRADE).any(is_http)
        && words(CONNECTION).any(|word| word == "upgrade")
}

/// If the request is an upgrade, returns its pending connection and the body for the call. That body yields the
/// client's data once the upgrade completes.
pub(super) fn intercept(head: &mut request::Parts) -> Option<(PendingUpgrade, Body)> {
    if !is_upgrade(head.version, &head.headers) {
        return None;
    }
    let connection = head.extensions.remove::<OnUpgrade>()?;
    let (opened, read) = oneshot::channel();
    let data = stream::once(read).filter_map(|read| async { read.ok() });
    let data = data.flat_map(|read| ReaderStream::with_capacity(read, READ_BYTES));
    Some((PendingUpgrade { connection, opened }, Body::from_stream(data)))
}

impl PendingUpgrade {
    /// Returns the instance's response. If it accepts the upgrade, spawns a task that relays data until either side
    /// closes.
    pub(super) fn respond(self, response: http::Response<PendingResponse>, tasks: &Tasks) -> Response {
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return response.map(Body::new);
        }
        let (head, body) = response.into_parts();
        tasks.spawn("http upgrade", self.relay(body));
        Response::from_parts(head, Body::empty())
    }

    async fn relay(self, mut body: PendingResponse) {
        let Ok(connection) = self.connection.await else { return };
        let (read, mut write) = tokio::io::split(TokioIo::new(connection));
        // `body` owns the call, which reads the client's data from this half while it is polled.
        let _ = self.opened.send(read);
        while let Some(Ok(frame)) = body.frame().await {
            let data: Bytes = frame.into_data().unwrap_or_default();
            if write.write_all(&data).await.is_err() || write.flush().await.is_err() {
                return;
            }
        }
        // If this fails, the client has already disconnected.
        let _ = write.shutdown().await;
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, HeaderValue};

    use super::*;

    #[test]
    fn other_protocols_pass_and_http_does_not() {
        let upgrades = |headers: &[(HeaderName, &'static str)]| {
            let headers = headers.iter().map(|(name, value)| (name.clone(), HeaderValue::from_static(value)));
            is_upgrade(Version::HTTP_11, &headers.collect())
        };
        let connection = (CONNECTION, "keep-alive, Upgrade");
        assert!(upgrades(&[connection.clone(), (UPGRADE, "WebSocket")]));
        assert!(upgrades(&[connection.clone(), (UPGRADE, "echo"), (CONTENT_LENGTH, "0")]));
        assert!(!upgrades(&[(UPGRADE, "websocket")]), "the Connection header does not list the upgrade");
        for protocol in ["h2c", "websocket, H2C", "HTTP/2.0", "TLS/1.2"] {
            assert!(!upgrades(&[connection.clone(), (UPGRADE, protocol)]), "{protocol}");
        }
        assert!(!upgrades(&[connection.clone(), (UPGRADE, "echo"), (CONTENT_LENGTH, "5")]));
        assert!(!upgrades(&[connection, (UPGRADE, "echo"), (TRANSFER_ENCODING, "chunked")]));
    }
}
