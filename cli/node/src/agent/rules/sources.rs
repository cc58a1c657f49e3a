//! Connects to a server of this host with its caller's address, without any privilege.
//!
//! The agent dials the caller's address with a TTL of 1. The rules recognise such a connection, and exchange its two IP addresses.

use std::io;
use std::net::{IpAddr, SocketAddr};

use socket2::SockRef;
use tokio::net::TcpSocket;
use weft_agent::{FLIPPED_PORT_BIT, SourceRules};
use weft_host::{BoxFuture, Connection};

use super::MarkerSender;
use super::updates::Marker;
use crate::agent::capture::KEEPALIVE;

impl MarkerSender {
    fn require_source_rules(&self) -> io::Result<()> {
        let are_confirmed = self.are_installed() && !self.is_dropped(Marker::Ignored);
        if are_confirmed { Ok(()) } else { Err(io::ErrorKind::Unsupported.into()) }
    }
}

impl SourceRules for MarkerSender {
    fn are_installed(&self) -> bool {
        self.is_dropped(Marker::TranslatesSources)
    }

    fn probe(&self, server: SocketAddr) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let socket = if server.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            // The kernel delays the last packet of the handshake, and closing sends a reset in its place.
            #[cfg(target_os = "linux")]
            SockRef::from(&socket).set_tcp_quickack(false)?;
            socket.set_zero_linger()?;
            socket.connect(server).await.map(drop)
        })
    }

    fn connect_as(&self, caller: IpAddr, server: SocketAddr) -> BoxFuture<'_, io::Result<(Connection, SocketAddr)>> {
        Box::pin(async move {
            self.require_source_rules()?;
            let socket = if caller.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            let options = SockRef::from(&socket);
            if caller.is_ipv4() { options.set_ttl_v4(1) } else { options.set_unicast_hops_v6(1) }?;
            options.set_tcp_keepalive(&KEEPALIVE)?;
            options.set_tcp_nodelay(true)?;
            // Otherwise `bind` would reserve a port for all destinations.
            #[cfg(target_os = "linux")]
            nix::sys::socket::setsockopt(&socket, nix::sys::socket::sockopt::IpBindAddressNoPort, &true)?;
            socket.bind(SocketAddr::new(server.ip(), 0))?;

            let stream = socket.connect(SocketAddr::new(caller, server.port() ^ FLIPPED_PORT_BIT)).await?;
            // If the rules were deleted in between, this has reached the caller's host.
            self.require_source_rules()?;
            let source = SocketAddr::new(caller, stream.local_addr()?.port());
            Ok((Connection { io: Box::new(stream), remote: server }, source))
        })
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[tokio::test]
    #[allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "the kernel must do the handshake")]
    async fn a_probe_gives_the_server_no_connection() -> io::Result<()> {
        let server = std::net::TcpListener::bind("127.0.0.1:0")?;
        server.set_nonblocking(true)?;
        let address = server.local_addr()?;
        let rules = MarkerSender::new(1)?;
        for _ in 0..20 {
            rules.probe(address).await?;
        }
        // A handshake completes if this process pauses for the whole delay.
        assert!(server.incoming().take_while(Result::is_ok).count() < 10);
        drop(server);
        assert!(rules.probe(address).await.is_err());
        Ok(())
    }
}
