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
