//! Streams of messages: an agent's control connection to a node, and a node's grant channel to an agent.

use std::io;

use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
pub use weft_proto::internal::v1::{
    AgentInstance, AgentMessage, BypassReport, CallerIdentity, CapturedChange, DirectRoute, GrantRequest,
    GrantResponse, IdentifiedRequest, IssuedIdentity, NodeMessage, PeerHello, PeerVerdict, PodAgent, SignedIdentity,
    Supervise, TableChange, TableVersion, agent_message, node_message, peer_hello,
};
pub use weft_proto::v1::{Bypass, Error};

use crate::{RESPONSE_BYTES_MAX, message_frame, read_message, send};

/// The size of the largest message.
const BYTES_MAX: usize = 128 << 10;
/// The most messages in one write.
const BATCH_MAX: usize = 256;

/// Reads one message. Dropping the future loses a part of it.
///
/// # Errors
/// The connection failed or ended, or the message is malformed or too large.
pub async fn read<M: Message + Default>(io: &mut (impl AsyncRead + Unpin)) -> io::Result<M> {
    read_message(io, BYTES_MAX).await
}

/// Like [`read`] for a node's message, in which one entry of a table can list all tokens.
///
/// # Errors
/// As for [`read`].
pub async fn read_from_node(io: &mut (impl AsyncRead + Unpin)) -> io::Result<NodeMessage> {
    read_message(io, RESPONSE_BYTES_MAX).await
}

/// Writes one message.
///
/// # Errors
/// The connection failed.
pub async fn write(io: &mut (impl AsyncWrite + Unpin), message: &impl Message) -> io::Result<()> {
    send(io, &message_frame(message)).await
}

/// Writes the messages of `queue` until all its senders are dropped.
///
/// # Errors
/// The connection failed.
pub async fn write_all<M: Message>(mut io: impl AsyncWrite + Unpin, mut queue: mpsc::Receiver<M>) -> io::Result<()> {
    let mut batch = Vec::new();
    while queue.recv_many(&mut batch, BATCH_MAX).await > 0 {
        let frames: Vec<u8> = batch.drain(..).flat_map(|message| message_frame(&message)).collect();
        send(&mut io, &frames).await?;
    }
    Ok(())
}
