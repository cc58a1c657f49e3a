//! Closes TCP connections without TIME_WAIT, which holds the local port for a minute.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "this module implements the I/O abstraction")]

use std::any::Any;

use tokio::net::TcpStream;

use crate::Io;

/// Makes a plain TCP socket free its port as soon as it is dropped. Has no effect on any other stream.
///
/// On Linux, the peer reads the orderly end of the stream, and gets a reset only after it has acknowledged that. Other systems send
/// only the reset.
pub fn skip_time_wait(io: &dyn Io) {
    if let Some(stream) = (io as &dyn Any).downcast_ref::<TcpStream>() {
        // This fails only if the connection has already ended.
        let _ = reset_after_close(stream);
    }
}

/// A shutdown followed by a reset is not enough: a peer on the same machine often closes its side between the two calls.
#[cfg(target_os = "linux")]
fn reset_after_close(stream: &TcpStream) -> std::io::Result<()> {
    use nix::{libc, setsockopt_impl, sockopt_impl};

    sockopt_impl!(FinWait2Seconds, SetOnly, libc::IPPROTO_TCP, libc::TCP_LINGER2, libc::c_int);
    Ok(nix::sys::socket::setsockopt(stream, FinWait2Seconds, &-1)?)
}

#[cfg(not(target_os = "linux"))]
fn reset_after_close(stream: &TcpStream) -> std::io::Result<()> {
    socket2::SockRef::from(stream).set_linger(Some(std::time::Duration::ZERO))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::SocketAddr;

    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn frees_the_port_after_an_orderly_end() -> std::io::Result<()> {
        let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0))).await?;
        let client = TcpStream::connect(listener.local_addr()?).await?;
        let (mut server, from) = listener.accept().await?;

        skip_time_wait(&client);
        drop(client);
        assert_eq!(server.read(&mut [0]).await?, 0, "the server reads an orderly end");
        drop(server);

        // TIME_WAIT would last a minute.
        let client = format!(":{:04X} 0100007F:{:04X} ", from.port(), listener.local_addr()?.port());
        for _ in 0..1_000 {
            if !std::fs::read_to_string("/proc/net/tcp")?.contains(&client) {
                return Ok(());
            }
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
        panic!("the client's socket still exists");
    }
}
