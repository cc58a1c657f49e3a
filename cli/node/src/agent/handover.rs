//! Passes the ports of a stopping agent to its successor, so that new connections need not wait for the old ones to end.
//!
//! A stopping agent binds an abstract Unix socket for each of its addresses, and releases all ports at the first datagram. An agent
//! that is not stopping has no such socket, so a second one that is started by mistake fails.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Covers a predecessor that gets its signal at the same time.
const RETRIES_MAX: u32 = 100;

/// Runs `listen`, and repeats it for 2 s while `address` is in use.
pub(super) async fn bind<T, F: Future<Output = io::Result<T>>>(
    address: SocketAddr,
    listen: impl Fn() -> F,
) -> io::Result<T> {
    for _ in 0..RETRIES_MAX {
        match listen().await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            result => return result,
        }
        // This fails unless a stopping agent has the port.
        let _ = sockets::request(address);
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    listen().await
}

/// Returns a token that is cancelled when, after `stop`, another agent asks for one of `addresses`.
pub(super) fn await_successor(addresses: Vec<SocketAddr>, stop: &CancellationToken) -> CancellationToken {
    let successor = CancellationToken::new();
    for address in addresses {
        let stop = stop.clone();
        let successor = successor.clone();
        tokio::spawn(async move {
            stop.cancelled().await;
            match sockets::await_request(address).await {
                Ok(()) => successor.cancel(),
                Err(error) => tracing::debug!(%address, %error, "another agent can have this port only after the exit"),
            }
        });
    }
    successor
}

#[cfg(target_os = "linux")]
mod sockets {
    use std::io;
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    fn name(address: std::net::SocketAddr) -> io::Result<SocketAddr> {
        SocketAddr::from_abstract_name(format!("weft-agent/{address}"))
    }

    pub(super) fn request(address: std::net::SocketAddr) -> io::Result<usize> {
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(true)?;
        socket.send_to_addr(&[0], &name(address)?)
    }

    pub(super) async fn await_request(address: std::net::SocketAddr) -> io::Result<()> {
        let socket = UnixDatagram::bind_addr(&name(address)?)?;
        socket.set_nonblocking(true)?;
        tokio::net::UnixDatagram::from_std(socket)?.recv(&mut [0]).await.map(drop)
    }
}

#[cfg(not(target_os = "linux"))]
mod sockets {
    use std::io;
    use std::net::SocketAddr;

    pub(super) fn request(_: SocketAddr) -> io::Result<usize> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(super) async fn await_request(_: SocketAddr) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
