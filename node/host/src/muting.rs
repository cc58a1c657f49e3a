//! Makes a socket drop what its peer sends, so that the peer's kernel treats this end like a host that has gone.
//!
//! A socket filter would need a privilege. A minimum TTL that no packet has needs none.

#![allow(clippy::disallowed_types, reason = "this module implements the I/O abstraction")]

use std::any::Any;
use std::io;

use tokio::net::TcpStream;

use crate::Io;

/// Mutes or unmutes a plain TCP socket on Linux. Returns whether it is muted now.
///
/// One with unsent data is not muted, because it would miss the peer's window updates.
pub fn set_muted(io: &dyn Io, is_muted: bool) -> bool {
    (io as &dyn Any).downcast_ref().is_some_and(|stream| apply(stream, is_muted).unwrap_or(false))
}

#[cfg(target_os = "linux")]
fn apply(stream: &TcpStream, is_muted: bool) -> io::Result<bool> {
    if is_muted && has_unsent_data(stream)? {
        return Ok(false);
    }
    let socket = socket2::SockRef::from(stream);
    // Its own probes would get no response.
    socket.set_keepalive(!is_muted)?;
    let ttl_min = if is_muted { u8::MAX.into() } else { 0 };
    if stream.local_addr()?.ip().to_canonical().is_ipv4() {
        socket.set_min_ttl_v4(ttl_min)?;
    } else {
        socket.set_min_hopcount_v6(ttl_min)?;
    }
    Ok(is_muted)
}

#[cfg(target_os = "linux")]
fn has_unsent_data(stream: &TcpStream) -> io::Result<bool> {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    let socket = socket2::SockRef::from(stream);
    let limit = socket.tcp_notsent_lowat()?;
    socket.set_tcp_notsent_lowat(1)?;
    let writable = poll(&mut [PollFd::new(stream, PollFlags::OUT)], Some(&Timespec::default()));
    socket.set_tcp_notsent_lowat(limit)?;
    Ok(writable? == 0)
}

#[cfg(not(target_os = "linux"))]
fn apply(_: &TcpStream, _: bool) -> io::Result<bool> {
    Ok(false)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    async fn pair() -> io::Result<(TcpStream, TcpStream)> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let peer = TcpStream::connect(listener.local_addr()?).await?;
        Ok((listener.accept().await?.0, peer))
    }

    #[tokio::test]
    async fn the_peer_of_a_muted_socket_meets_its_own_timeout() -> io::Result<()> {
        let (socket, mut peer) = pair().await?;
        crate::set_user_timeout(&peer, Some(Duration::from_millis(100)));
        assert!(set_muted(&socket, true));
        peer.write_u8(7).await?;
        assert_eq!(peer.read_u8().await.map_err(|error| error.kind()), Err(io::ErrorKind::TimedOut));
        Ok(())
    }

    #[tokio::test]
    async fn data_arrives_once_the_socket_is_unmuted() -> io::Result<()> {
        let (mut socket, mut peer) = pair().await?;
        assert!(set_muted(&socket, true));
        peer.write_u8(7).await?;
        assert!(!set_muted(&socket, false));
        assert_eq!(socket.read_u8().await?, 7);
        Ok(())
    }

    #[tokio::test]
    async fn a_socket_with_unsent_data_is_not_muted() -> io::Result<()> {
        let (socket, _slow_reader) = pair().await?;
        socket.writable().await?;
        assert!((0..10_000).any(|_| socket.try_write(&[0; 1 << 14]).is_err()));
        assert!(!set_muted(&socket, true));
        Ok(())
    }
}
