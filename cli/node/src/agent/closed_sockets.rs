//! Receives the kernel's notification for each TCP socket that closes in this network namespace.
//!
//! Source: the kernel's `linux/sock_diag.h` and `linux/inet_diag.h`.

use std::net::{IpAddr, SocketAddr};

use tokio::sync::mpsc;
use weft_agent::SocketPair;

const QUEUE_MAX: usize = 1_024;
/// The netlink header, and an `inet_diag_msg` up to the end of its addresses.
const MESSAGE_BYTES: usize = 56;
pub(super) const AF_INET: u8 = 2;
pub(super) const AF_INET6: u8 = 10;

/// Returns `None` on systems other than Linux. If the kernel lacks the notifications, the receiver gets none.
pub(super) fn follow() -> Option<mpsc::Receiver<SocketPair>> {
    let (closed, receiver) = mpsc::channel(QUEUE_MAX);
    #[cfg(target_os = "linux")]
    tokio::spawn(async move {
        if let Err(error) = receive(closed).await {
            tracing::warn!(%error, "cannot follow closed sockets, so brief connections that bypass the mesh are not reported");
        }
    });
    cfg!(target_os = "linux").then_some(receiver)
}

#[cfg(target_os = "linux")]
async fn receive(closed: mpsc::Sender<SocketPair>) -> std::io::Result<()> {
    const NETLINK_SOCK_DIAG: i32 = 4;
    /// The bits of SKNLGRP_INET_TCP_DESTROY and SKNLGRP_INET6_TCP_DESTROY.
    const TCP_DESTROY_GROUPS: u32 = 0b101;

    let notifications = super::notifications::Notifications::subscribe(NETLINK_SOCK_DIAG, TCP_DESTROY_GROUPS)?;
    let mut message = [0; MESSAGE_BYTES];
    loop {
        notifications.await_batch().await?;
        while let Some(length) = notifications.read(&mut message)? {
            if let Some(pair) = parse(&message[..length])
                && closed.send(pair).await.is_err()
            {
                return Ok(());
            }
        }
    }
}

/// Returns `None` for a malformed message, and for a connection on loopback.
#[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only Linux has the notifications"))]
fn parse(message: &[u8]) -> Option<SocketPair> {
    socket_pair(message).filter(|pair| !pair.remote.ip().is_loopback() && !pair.remote.ip().is_unspecified())
}

/// Returns the addresses in the kernel's message about a socket.
pub(super) fn socket_pair(message: &[u8]) -> Option<SocketPair> {
    let body = message.get(16..MESSAGE_BYTES)?;
    let address = |port_at: usize, ip_at: usize| {
        let ip = match body[0] {
            AF_INET => IpAddr::from(*body[ip_at..].first_chunk::<4>()?),
            AF_INET6 => IpAddr::from(*body[ip_at..].first_chunk::<16>()?),
            _ => return None,
        };
        Some(SocketAddr::new(ip.to_canonical(), u16::from_be_bytes(*body[port_at..].first_chunk()?)))
    };
    Some(SocketPair { local: address(4, 8)?, remote: address(6, 24)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_notifications() {
        let mut message = [0; MESSAGE_BYTES];
        message[16..28].copy_from_slice(&[AF_INET, 7, 0, 0, 1, 0, 0, 80, 10, 0, 0, 1]);
        message[40..44].copy_from_slice(&[10, 0, 0, 2]);
        let expected = SocketPair { local: ([10, 0, 0, 1], 256).into(), remote: ([10, 0, 0, 2], 80).into() };
        assert_eq!(parse(&message), Some(expected));

        weft_fuzz::run(&[message.to_vec()], |input| {
            assert!(parse(input).is_none_or(|pair| input.len() >= MESSAGE_BYTES && !pair.remote.ip().is_loopback()));
        });
    }
}
