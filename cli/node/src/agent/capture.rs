//! Transparent mode: nftables rules that redirect a workload's connections, and the listener that receives them.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use tokio::net::{TcpListener, TcpStream};
use weft_cli_base::args::Agent;
use weft_cli_base::failure::Failure;
use weft_host::{BoxFuture, Connection, Listener};

/// Returns the commands for `nft -f`. They replace those of an earlier run. `user` runs the agent, and is not redirected.
pub(super) fn rules(args: &Agent, user: u32) -> Vec<String> {
    let mut rules = ["add", "delete", "add"].map(|verb| format!("{verb} table inet weft")).to_vec();
    if let Some(port) = args.capture {
        rules.extend([
            "add chain inet weft outbound { type nat hook output priority -100; }".to_owned(),
            format!("add rule inet weft outbound meta skuid {user} return"),
            format!("add rule inet weft outbound oifname != lo meta l4proto tcp redirect to :{port}"),
        ]);
    }
    if !args.permissive {
        rules.push("add chain inet weft inbound { type filter hook input priority 0; }".to_owned());
        let ports = args.ports.iter().map(|port| port.address.port());
        rules
            .extend(ports.map(|port| {
                format!("add rule inet weft inbound iifname != lo tcp dport {port} reject with tcp reset")
            }));
    }
    rules
}

/// Listens on the loopback address of each IP version that the system has.
pub(super) async fn listen(port: u16) -> Result<Vec<Box<dyn Listener>>, Failure> {
    let mut listeners: Vec<Box<dyn Listener>> = Vec::new();
    for address in [SocketAddr::from((Ipv4Addr::LOCALHOST, port)), (Ipv6Addr::LOCALHOST, port).into()] {
        match TcpListener::bind(address).await {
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
            // The agent would relay a direct connection to itself, without end.
            let remote = original_destination(&stream).filter(|original| !original.ip().is_loopback());
            let remote = remote.ok_or_else(|| io::Error::other("a connection to --capture was not redirected"))?;
            Ok(Connection { io: Box::new(stream), remote })
        })
    }
}

#[cfg(target_os = "linux")]
fn original_destination(stream: &TcpStream) -> Option<SocketAddr> {
    let socket = socket2::SockRef::from(stream);
    let original =
        if stream.local_addr().ok()?.is_ipv4() { socket.original_dst_v4() } else { socket.original_dst_v6() };
    original.ok()?.as_socket()
}

#[cfg(not(target_os = "linux"))]
fn original_destination(_: &TcpStream) -> Option<SocketAddr> {
    None
}
