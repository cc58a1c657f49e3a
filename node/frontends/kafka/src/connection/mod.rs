//! Serves one client connection.
//!
//! Three futures share the connection's task: `requests` reads and queues requests, `responses` answers them in order, and
//! `identity::supervise` closes the connection if its client does not authenticate or loses its access. An isolated node closes
//! all its connections.

mod close;
mod dispatch;
mod frames;
mod identity;
mod memory;
mod redirect;
mod requests;
mod responses;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use tokio::io::AsyncReadExt;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;
use weft_cluster_base::SERVING_LEVEL_MIN;
use weft_cluster_base::caller::Caller;
use weft_host::{Connection, ConnectionPermit, Io, hang_up};
use weft_tls::{PrefixedIo, ServerTls, begins_tls};

use crate::context::Frontend;
use crate::produce::ProduceSession;
use crate::transactions::ConnectionBinding;
use close::CloseReason;
use frames::{FrameReader, READ_BUFFER_BYTES};
use identity::{Identity, Security};
use requests::{QUEUED_BYTES_MAX, QUEUED_REQUESTS_MAX, RequestReader, SaslState};
use responses::{ResponseWriter, WRITE_BUFFER_BYTES};

/// Estimated memory of a connection without requests: its buffers, its task and its TLS state.
const CONNECTION_BYTES: u64 = (READ_BUFFER_BYTES + WRITE_BUFFER_BYTES + (16 << 10)) as u64;

/// State that the connections of one port share.
pub(crate) struct PortState {
    pub(crate) frontend: Arc<Frontend>,
    pub(crate) tls: Option<Arc<ServerTls>>,
    /// The `host:port` at which clients reach this node.
    pub(crate) advertised: Arc<str>,
    pub(crate) load_balancer: Option<Arc<str>>,
    /// Set for a connection that arrives through an agent.
    pub(crate) agent: Option<weft_auth::AgentIdentity>,
}

/// Serves a connection until either side closes it. After `stop`, no further request is read.
pub(crate) async fn serve(
    port: &PortState,
    connection: Connection,
    permit: &ConnectionPermit,
    stop: &CancellationToken,
) {
    let Connection { mut io, remote } = connection;
    let (admitted, admission) = watch::channel(None);
    let closing = stop.child_token();
    let mut views = port.frontend.backends.view.clone();
    let reason = tokio::select! {
        biased;
        // A client that loses its connection requests metadata from another broker.
        Ok(_) = views.wait_for(|view| view.health.is_isolated) => CloseReason::Isolated,
        reason = identity::supervise(&port.frontend, permit, admission) => reason,
        Err(reason) = Box::pin(run(port, &mut io, remote, &admitted, &closing)) => reason,
    };

    if let Some(label) = reason.label() {
        port.frontend.metrics.closed_connections(label).inc();
        match reason {
            CloseReason::Idle | CloseReason::NotReady | CloseReason::Isolated | CloseReason::Redirected => {
                tracing::debug!(%remote, %reason, "closing a Kafka client's connection");
            }
            _ => tracing::info!(%remote, %reason, "closing a Kafka client's connection"),
        }
    }
    // After these timeouts the client has nothing left to read, and other connections may be waiting for the slot.
    if !matches!(reason, CloseReason::HandshakeTimeout | CloseReason::WriteTimeout | CloseReason::Evicted) {
        hang_up(&mut io).await;
    }
}

async fn run(
    port: &PortState,
    io: &mut Box<dyn Io>,
    remote: SocketAddr,
    admitted: &watch::Sender<Option<Caller>>,
    closing: &CancellationToken,
) -> Result<Infallible, CloseReason> {
    let frontend = &*port.frontend;
    let Frontend { backends, config, metrics, .. } = frontend;
    check_cluster(port)?;
    let _memory = backends.memory.take(CONNECTION_BYTES).ok_or(CloseReason::Memory)?;
    let security = match &port.tls {
        Some(tls) => closing.run_until_cancelled(negotiate_tls(tls, io)).await.ok_or(CloseReason::Shutdown)??,
        None => Security::Plaintext,
    };

    let (mut input, mut output) = tokio::io::split(io);
    let queue_bytes = Semaphore::new(QUEUED_BYTES_MAX as usize);
    let (queue, queued) = mpsc::channel(QUEUED_REQUESTS_MAX);
    let binding = Arc::new(ConnectionBinding::new(&backends.view.borrow()));
    let reader = RequestReader {
        port,
        identity: Identity::new(port, remote, &security, admitted),
        codecs: Default::default(),
        sasl: SaslState::Idle,
        producer: ProduceSession::default(),
        binding: binding.clone(),
        read_ahead: Default::default(),
        forgets_epochs: false,
        survives_redirects: false,
        redirect: Default::default(),
        queue,
        queue_bytes: &queue_bytes,
    };
    let reading = async {
        let frames = FrameReader::new(&mut input, &backends.memory, config.read_timeout);
        let reason = tokio::select! {
            biased;
            Err(reason) = reader.run(frames, closing) => reason,
            () = binding.awaited_offsets.overdue(frontend) => CloseReason::OffsetsOverdue,
        };
        if !matches!(reason, CloseReason::Shutdown) {
            binding.disconnected.cancel();
        }
        closing.cancel();
        Ok(reason)
    };
    let writer =
        ResponseWriter { output: &mut output, buffer: Vec::new(), config, memory: &backends.memory, metrics, closing };

    // The writer is polled first, so that a client that sends without pause cannot delay its own responses.
    let ((), reason) = futures::future::try_join(writer.run(queued), reading).await?;
    Err(reason)
}

/// Checks that this node can serve Kafka clients. A client whose connection is closed tries another broker.
fn check_cluster(port: &PortState) -> Result<(), CloseReason> {
    let backends = &port.frontend.backends;
    let level = backends.view.borrow().registry.level();
    // A stale registry would reject new tokens, which clients treat as fatal.
    if backends.topics.store().settled().is_err() || level < SERVING_LEVEL_MIN {
        return Err(CloseReason::NotReady);
    }
    Ok(())
}

/// Replaces `io` with a TLS stream if the client starts a handshake.
async fn negotiate_tls(tls: &ServerTls, io: &mut Box<dyn Io>) -> Result<Security, CloseReason> {
    let first_byte = io.read_u8().await?;
    if !begins_tls(first_byte) && !tls.allows_plaintext() {
        return Err(CloseReason::TlsRequired);
    }
    let received = Bytes::from(vec![first_byte]);
    let socket = std::mem::replace(io, Box::new(tokio::io::empty()));
    if !begins_tls(first_byte) {
        *io = Box::new(PrefixedIo::new(received, socket));
        return Ok(Security::Plaintext);
    }
    let (stream, certified) = tls.accept(received, socket).await.map_err(CloseReason::TlsFailed)?;
    *io = stream;
    Ok(Security::Tls { certified })
}
