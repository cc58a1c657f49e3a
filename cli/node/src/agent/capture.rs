//! Transparent mode: the listener that receives a workload's redirected connections.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use weft_cli_base::failure::Failure;
use weft_host::{BoxFuture, Connection, Listener};

use super::handover::Ports;

/// Connection tracking forgets a half-closed connection after 60 s of silence, and its late response would be lost.
pub(super) const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(20)).with_interval(Duration::from_secs(20));

/// Listens on the loopback address of each IP version that the system has.
pub(super) async fn listen(ports: &mut Ports, port: u16) -> Result<Vec<Box<dyn Listener>>, Failure> {
    let mut listeners: Vec<Box<dyn Listener>> = Vec::new();
    for address in [SocketAddr::from((Ipv4Addr::LOCALHOST, port)), (Ipv6Addr::LOCALHOST, port).into()] {
        match ports.listen(address).await.and_then(TcpListener::from_std) {
            Ok(socket) => listeners.push(Box::new(CaptureListener { socket, address })),
            Err(error) if address.is_ipv6() && error.kind() != io::ErrorKind::AddrInUse => {}
            Err(error) => return Err(Failure::failed(format!("cannot listen on {address}: {error}"))),
        }
    }
    Ok(listeners)
}

/// Reports the address that each connection was meant for as its remote one.
struct CaptureListener {
    socket: TcpListener,
    address: SocketAddr,
}

impl Listener for CaptureListener {
    fn local_addr(&self) -> SocketAddr {
        self.address
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async move {
            let (stream, _) = self.socket.accept().await?;
            stream.set_nodelay(true)?;
            SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE)?;
            // The agent would relay a direct connection to itself, without end.
            let remote = original_destination(&stream).filter(|original| !original.ip().is_loopback());
            let remote = remote.ok_or_else(|| io::Error::other("a connection to --capture was not redirected"))?;
            Ok(Connection { io: Box::new(stream), remote })
        })
    }
}

#[cfg(target_os = "linux")]
fn original_destination(stream: &TcpStream) -> Option<SocketAddr> {
    let socket = SockRef::from(stream);
    let original =
        if stream.local_addr().ok()?.is_ipv4() { socket.original_dst_v4() } else { socket.original_dst_v6() };
    original.ok()?.as_socket()
}

#[cfg(not(target_os = "linux"))]
fn original_destination(_: &TcpStream) -> Option<SocketAddr> {
    None
}
