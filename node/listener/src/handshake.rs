//! The start of a connection: protocol detection and the optional TLS handshake.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::uri::Scheme;
use tokio_util::sync::CancellationToken;
use weft_cluster_base::connections::ConnectionHandle;
use weft_host::{Connection, Io};
use weft_net::forwarding::ForwardingCache;
use weft_tls::ServerTls;

use super::origin::Origin;
use super::sniff::{FirstBytes, Protocol, sniff};

/// A client connection whose protocol has been detected.
pub(super) struct DetectedConnection {
    pub(super) io: Box<dyn Io>,
    pub(super) peer: Peer,
    pub(super) protocol: Protocol,
    /// The bytes that detection has consumed.
    pub(super) first: FirstBytes,
}

/// The other end of a connection.
#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub(super) remote: SocketAddr,
    /// Whether the connection uses TLS.
    pub(super) is_encrypted: bool,
    /// The name in the client's certificate, if it presented one.
    pub(super) certified: Option<Arc<str>>,
    /// The connection's handle, which is attached to the caller of each request.
    pub(super) via: ConnectionHandle,
    /// With HTTP/2, cancelling this closes the connection gracefully.
    pub(super) closing: Option<Arc<CancellationToken>>,
    pub(super) forwarding: ForwardingCache,
    pub(super) origin: Origin,
}

impl Peer {
    fn new(remote: SocketAddr, is_encrypted: bool, certified: Option<Arc<str>>) -> Peer {
        let via = ConnectionHandle::default();
        Peer {
            remote,
            is_encrypted,
            certified,
            via,
            closing: None,
            forwarding: ForwardingCache::default(),
            origin: Origin::ClientPort,
        }
    }

    /// Returns the URI scheme of this connection's requests.
    pub(super) fn scheme(&self) -> Scheme {
        if self.is_encrypted { Scheme::HTTPS } else { Scheme::HTTP }
    }
}

/// A failure before the client's protocol was detected.
#[derive(Debug)]
pub(super) enum HandshakeError {
    /// The client disconnected.
    Gone(io::Error),
    /// The TLS handshake failed.
    Tls(io::Error),
}

/// Detects the client's protocol. If the client starts with TLS and the port supports it, completes the handshake
/// first.
pub(super) async fn detect_protocol(
    connection: Connection,
    tls: Option<&ServerTls>,
) -> Result<DetectedConnection, HandshakeError> {
    let Connection { mut io, remote } = connection;
    let (protocol, first) = sniff(&mut io).await.map_err(HandshakeError::Gone)?;
    let (Protocol::Tls, Some(tls)) = (protocol, tls) else {
        let peer = Peer::new(remote, false, None);
        return Ok(DetectedConnection { io, peer, protocol, first });
    };
    let (mut io, certified) =
        tls.accept(Bytes::copy_from_slice(first.bytes()), io).await.map_err(HandshakeError::Tls)?;
    let (protocol, first) = match sniff(&mut io).await.map_err(HandshakeError::Gone)? {
        (Protocol::Tls, first) => (Protocol::Unknown, first),
        known => known,
    };
    Ok(DetectedConnection { io, peer: Peer::new(remote, true, certified), protocol, first })
}
