//! The protocol between an agent and a node, which carries one connection of a workload.
//!
//! The agent sends [`PREFACE`] and a [`TunnelRequest`], and the node sends a [`TunnelResponse`]. After that the node's bytes are
//! plain. The agent's stay in frames, so that it can renew its token on the same connection, whichever node a load balancer chose.
//! A frame has one byte for its kind, and a big-endian length of three bytes.
//!
//! Control connections and grant channels carry only [`messages`], in both directions (ADR 046).

pub mod messages;
mod node_end;
mod relay;
#[cfg(test)]
mod tests;

use std::io;

use prost::Message;
use sha2::{Digest, Sha256};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

pub use node_end::{TunnelControl, TunnelIo};
pub use relay::{relay, relay_to_node};
pub use weft_common::instance_metadata::AGENT_DOMAIN;
pub use weft_proto::internal::v1::{TunnelRequest, TunnelResponse};

/// The first bytes of a tunnel, ending with its version. Neither HTTP nor TLS starts with the first.
pub const PREFACE: [u8; 4] = *b"\xf7WT\x01";
/// The destination of clients that use Weft's own API.
pub const OWN_API: &str = "weft";
/// The destination of Kafka clients.
pub const KAFKA_API: &str = "weft-kafka";
/// The destination of clients of the Thrift listener. `/NAME` after it sets the service of calls that name none.
pub const THRIFT_API: &str = "weft-thrift";
/// The destination of an agent's control connection.
pub const CONTROL_API: &str = "weft-control";
/// The destination of a tunnel to another agent, if the direct path is blocked.
pub const AGENT_RELAY: &str = "weft-agent";
/// The ALPN identifier of a node's grant channel to an agent.
pub const GRANTS_ALPN: &[u8] = b"weft-grants";
/// The ALPN identifier of a connection that a node relays to an agent. It starts with a `PeerHello`.
pub const RELAYED_ALPN: &[u8] = b"weft-relayed";
/// The ALPN identifier with which a node only checks that an agent's workload accepts connections. Older agents ignore it.
pub const CHECK_ALPN: &[u8] = b"weft-check";
/// The ALPN identifier of a connection between two agents. It starts with a `PeerHello`.
pub const DIRECT_ALPN: &[u8] = b"weft-direct";
/// The same for a connection that their tables admit. Both agents present their certificates.
pub const IDENTIFIED_ALPN: &[u8] = b"weft-identified";
/// The byte that an agent sends to a node after TLS, once it has verified the node and connected to its workload.
pub const WORKLOAD_CONNECTED: u8 = 1;
/// The port of the agent in a Kubernetes pod.
pub const POD_AGENT_PORT: u16 = 7410;

const MESSAGE: u8 = 0;
const DATA: u8 = 1;
const HEADER_BYTES: usize = 4;
const REQUEST_BYTES_MAX: usize = 20 << 10;
const RESPONSE_BYTES_MAX: usize = (1 << 24) - 1;

/// Returns the TLS name with which a node selects a service's port at an agent.
///
/// Both sides derive it, so registering an agent's address under another service does not bypass the roles of its own.
pub fn agent_tls_name(namespace: &str, service: &str) -> String {
    let namespace = if namespace.is_empty() { "default" } else { namespace };
    let digest = Sha256::digest(format!("{namespace}/{service}").as_bytes());
    let label = digest.iter().take(16).fold(0_u128, |label, byte| (label << 8) | u128::from(*byte));
    format!("{label:032x}{AGENT_DOMAIN}")
}

/// Returns the TLS name with which a node selects a port at the agent of a Kubernetes pod.
pub fn pod_tls_name(port: u16) -> String {
    format!("port-{port}{AGENT_DOMAIN}")
}

/// The inverse of [`pod_tls_name`].
pub fn pod_port(tls_name: &str) -> Option<u16> {
    tls_name.strip_prefix("port-")?.strip_suffix(AGENT_DOMAIN)?.parse().ok()
}

/// Returns the name under which other agents know the one with this secret ID.
pub fn caller_id(agent_id: &[u8]) -> Vec<u8> {
    Sha256::digest(agent_id)[..16].to_vec()
}

/// Sends `bytes` as the workload's data on an open tunnel.
///
/// # Errors
/// The connection failed.
pub async fn send_data(io: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    send(io, &[&header(DATA, bytes.len())[..], bytes].concat()).await
}

/// Sends the preface and `request`, and returns the node's response.
///
/// # Errors
/// The connection failed, or the peer does not use this protocol.
pub async fn open(
    io: &mut (impl AsyncRead + AsyncWrite + Unpin),
    request: &TunnelRequest,
) -> io::Result<TunnelResponse> {
    send(io, &[&PREFACE[..], &message_frame(request)].concat()).await?;
    read_message(io, RESPONSE_BYTES_MAX).await
}

/// Reads an agent's preface and request.
///
/// # Errors
/// As for [`open`].
pub async fn read_request(io: &mut (impl AsyncRead + Unpin)) -> io::Result<TunnelRequest> {
    if io.read_u32().await?.to_be_bytes() != PREFACE {
        return Err(malformed());
    }
    read_message(io, REQUEST_BYTES_MAX).await
}

/// Sends the response to an agent's request.
///
/// # Errors
/// The connection failed.
pub async fn respond(io: &mut (impl AsyncWrite + Unpin), response: &TunnelResponse) -> io::Result<()> {
    send(io, &message_frame(response)).await
}

async fn send(io: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    io.write_all(bytes).await?;
    io.flush().await
}

async fn read_message<M: Message + Default>(io: &mut (impl AsyncRead + Unpin), bytes_max: usize) -> io::Result<M> {
    let (kind, length) = parse_header(io.read_u32().await?.to_be_bytes());
    if kind != MESSAGE || length > bytes_max {
        return Err(malformed());
    }
    let mut bytes = vec![0; length];
    io.read_exact(&mut bytes).await?;
    Ok(M::decode(&*bytes)?)
}

/// Returns a message with its frame's header.
pub fn message_frame(message: &impl Message) -> Vec<u8> {
    [&header(MESSAGE, message.encoded_len())[..], &message.encode_to_vec()].concat()
}

fn header(kind: u8, length: usize) -> [u8; HEADER_BYTES] {
    let [.., high, middle, low] = length.to_be_bytes();
    [kind, high, middle, low]
}

fn parse_header([kind, high, middle, low]: [u8; HEADER_BYTES]) -> (u8, usize) {
    (kind, u32::from_be_bytes([0, high, middle, low]) as usize)
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the peer sent an unknown or oversized tunnel frame")
}
