//! The sockets of links.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use weft_host::{Host, Listener, SocketBuffers};

use super::LinkConfig;
use super::metrics::Metrics;

/// UDP and TCP on one port. If the system chooses the port, the one it chose for UDP may be taken for TCP.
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
    let named = |what: &str, error: io::Error| io::Error::new(error.kind(), format!("{what} {bind}: {error}"));
    let mut tries = 0;
    loop {
        let bound = host.quic(bind, buffers, endpoint.clone(), server.clone()).await;
        let (endpoint, granted) = bound.map_err(|error| named("cannot bind UDP for peer connections on", error))?;
        tries += 1;
        match host.listen(endpoint.local_addr()?).await {
            Ok(listener) => return Ok((endpoint, listener, granted)),
            Err(_) if bind.port() == 0 && tries < TRIES => {}
            Err(error) => return Err(named("cannot bind TCP for liveness connections on", error)),
        }
    }
}

pub(super) fn report(config: &LinkConfig, granted: SocketBuffers, metrics: &Metrics) {
    let receive = granted.receive_bytes;
    let send = granted.send_bytes;
    metrics.socket_receive_bytes.set(receive as i64);
    metrics.socket_send_bytes.set(send as i64);
    metrics.mtu_bytes.set(config.mtu.into());
    let asked = config.socket_buffer.as_u64() as usize;
    if receive < asked || send < asked {
        tracing::warn!(
            asked,
            receive,
            send,
            "the kernel limited the UDP buffers for peer connections, so bursts will be dropped and retransmitted; raise the sysctls \
             net.core.rmem_max and net.core.wmem_max"
        );
    } else {
        tracing::debug!(receive, send, "UDP buffers of links");
    }
}
