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

/// A client that wants to speak another protocol.
pub(super) struct Wanted {
    connection: OnUpgrade,
    opened: oneshot::Sender<ReadHalf<TokioIo<Upgraded>>>,
}

/// Whether a request asks for another protocol, as a WebSocket is one. HTTP itself is none: a client could speak past this node with
/// it, to any path of the instance. And a body that comes first would be taken for what is said.
fn is_asked(version: Version, headers: &HeaderMap) -> bool {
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

/// The client's end of a request that asks for another protocol, and the body of its call: what the client says once it is open.
pub(super) fn want(head: &mut request::Parts) -> Option<(Wanted, Body)> {
    if !is_asked(head.version, &head.headers) {
        return None;
    }
    let connection = head.extensions.remove::<OnUpgrade>()?;
    let (opened, read) = oneshot::channel();
    let said = stream::once(read).filter_map(|read| async { read.ok() });
    let said = said.flat_map(|read| ReaderStream::with_capacity(read, READ_BYTES));
    Some((Wanted { connection, opened }, Body::from_stream(said)))
}

impl Wanted {
    /// The instance's answer; if it has agreed, the connection carries what both say until one of them ends it.
    pub(super) fn answer(self, answer: http::Response<PendingResponse>, tasks: &Tasks) -> Response {
        if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
            return answer.map(Body::new);
        }
        let (head, said) = answer.into_parts();
        tasks.spawn("http upgrade", self.talk(said));
        Response::from_parts(head, Body::empty())
    }

    async fn talk(self, mut said: PendingResponse) {
        let Ok(connection) = self.connection.await else { return };
        let (read, mut write) = tokio::io::split(TokioIo::new(connection));
        // The call that reads it is in `said`.
        let _ = self.opened.send(read);
        while let Some(Ok(frame)) = said.frame().await {
            let data: Bytes = frame.into_data().unwrap_or_default();
            if write.write_all(&data).await.is_err() || write.flush().await.is_err() {
                return;
            }
        }
        // Who has gone needs no end.
        let _ = write.shutdown().await;
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, HeaderValue};

    use super::*;

    #[test]
    fn other_protocols_pass_and_http_does_not() {
        let asked = |headers: &[(HeaderName, &'static str)]| {
            let headers = headers.iter().map(|(name, value)| (name.clone(), HeaderValue::from_static(value)));
            is_asked(Version::HTTP_11, &headers.collect())
        };
        let connection = (CONNECTION, "keep-alive, Upgrade");
        assert!(asked(&[connection.clone(), (UPGRADE, "WebSocket")]));
        assert!(asked(&[connection.clone(), (UPGRADE, "echo"), (CONTENT_LENGTH, "0")]));
        assert!(!asked(&[(UPGRADE, "websocket")]), "it is not for this connection");
        for protocol in ["h2c", "websocket, H2C", "HTTP/2.0", "TLS/1.2"] {
            assert!(!asked(&[connection.clone(), (UPGRADE, protocol)]), "{protocol}");
        }
        assert!(!asked(&[connection.clone(), (UPGRADE, "echo"), (CONTENT_LENGTH, "5")]));
        assert!(!asked(&[connection, (UPGRADE, "echo"), (TRANSFER_ENCODING, "chunked")]));
    }
}
