//! The sockets of links.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use weft_host::{Host, Listener, SocketBuffers};

use super::LinkConfig;
use super::metrics::Metrics;

/// Binds UDP and TCP on the same port. If the system chooses the port, it may be in use for TCP, so several are tried.
pub(super) async fn bind_both(
    host: &Arc<dyn Host>,
    config: &LinkConfig,
    bind: SocketAddr,
    endpoint: quinn::EndpointConfig,
    server: quinn::ServerConfig,
) -> io::Result<(quinn::Endpoint, Box<dyn Listener>, SocketBuffers)> {
    const TRIES: usize = 8;
    let bytes = config.socket_buffer.as_u64() as usize;
    let buffers = SocketBuffers { receive_bytes: bytes, send_bytes: bytes };
    let named = |context: &str, error: io::Error| io::Error::new(error.kind(), format!("{context} {bind}: {error}"));
    let mut tries = 0;
    loop {
        let bound = host.quic(bind, buffers, endpoint.clone(), server.clone()).await;
        let (endpoint, granted) = bound.map_err(|error| named("cannot bind UDP for peer connections on", error))?;
        tries += 1;
        match host.listen(endpoint.local_addr()?).await {
            Ok(listener) => return Ok((endpoint, listener, granted)),
            Err(_) if bind.port() == 0 && tries < TRIES => {}
            Err(error) => return Err(named("cannot bind TCP for peer connections on", error)),
        }
    }
}

pub(super) fn report(config: &LinkConfig, granted: SocketBuffers, metrics: &Metrics) {
    let receive = granted.receive_bytes;
    let send = granted.send_bytes;
    metrics.socket_receive_bytes.set(receive as i64);
    metrics.socket_send_bytes.set(send as i64);
    metrics.mtu_bytes.set(config.mtu.into());
    let requested = config.socket_buffer.as_u64() as usize;
    if receive < requested || send < requested {
        tracing::warn!(
            asked = requested,
            receive,
            send,
            "the kernel limited the UDP buffers for peer connections, so bursts will be dropped and retransmitted; raise the sysctls \
             net.core.rmem_max and net.core.wmem_max"
        );
    } else {
        tracing::debug!(receive, send, "UDP buffer sizes for peer connections");
    }
}
