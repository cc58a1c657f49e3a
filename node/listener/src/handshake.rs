//! The start of a connection: protocol detection and the optional TLS handshake.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::uri::Scheme;
use weft_cluster_base::connections::Via;
use weft_host::{Connection, Io};
use weft_tls::ServerTls;

use super::sniff::{First, Protocol, sniff};

/// A client that has begun to speak.
pub(super) struct Client {
    pub(super) io: Box<dyn Io>,
    pub(super) peer: Peer,
    pub(super) protocol: Protocol,
    /// What has been read to know that.
    pub(super) first: First,
}

/// The other end of a connection.
#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub(super) remote: SocketAddr,
    /// It speaks within TLS.
    pub(super) is_encrypted: bool,
    /// The name in the certificate that it has shown.
    pub(super) certified: Option<Arc<str>>,
    /// What its requests know of the connection.
    pub(super) via: Via,
}

impl Peer {
    /// That of the addresses which its requests are for.
    pub(super) fn scheme(&self) -> Scheme {
        if self.is_encrypted { Scheme::HTTPS } else { Scheme::HTTP }
    }
}

/// Why no client has begun to speak.
#[derive(Debug)]
pub(super) enum Silence {
    /// The client disconnected.
    Gone(io::Error),
    /// The TLS handshake failed.
    Tls(io::Error),
}

/// Waits until it is clear what a client speaks, within TLS if it begins with that and the port has it.
pub(super) async fn greet(connection: Connection, tls: Option<&ServerTls>) -> Result<Client, Silence> {
    let Connection { mut io, remote } = connection;
    let (protocol, first) = sniff(&mut io).await.map_err(Silence::Gone)?;
    let (Protocol::Tls, Some(tls)) = (protocol, tls) else {
        let peer = Peer { remote, is_encrypted: false, certified: None, via: Via::default() };
        return Ok(Client { io, peer, protocol, first });
    };
    let (mut io, certified) = tls.accept(Bytes::copy_from_slice(first.bytes()), io).await.map_err(Silence::Tls)?;
    let (protocol, first) = match sniff(&mut io).await.map_err(Silence::Gone)? {
        (Protocol::Tls, first) => (Protocol::Unknown, first),
        known => known,
    };
    Ok(Client { io, peer: Peer { remote, is_encrypted: true, certified, via: Via::default() }, protocol, first })
}
