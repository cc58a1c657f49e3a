//! Receives the kernel's notification for each TCP socket that closes in this network namespace.

use tokio::sync::mpsc;
use weft_agent::SocketPair;

const QUEUE_MAX: usize = 1_024;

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
    use super::sock_diag::{DATAGRAM_BYTES_MAX, NETLINK_SOCK_DIAG, pair_of, parse};

    /// The bits of SKNLGRP_INET_TCP_DESTROY and SKNLGRP_INET6_TCP_DESTROY in the kernel's `linux/sock_diag.h`.
    const TCP_DESTROY_GROUPS: u32 = 0b101;

    let notifications = super::notifications::Notifications::subscribe(NETLINK_SOCK_DIAG, TCP_DESTROY_GROUPS)?;
    let mut message = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        notifications.await_batch().await?;
        while let Some(length) = notifications.read(&mut message)? {
            if let Some(pair) = parse(&message[..length]).as_ref().map(pair_of)
                && !pair.remote.ip().is_loopback()
                && !pair.remote.ip().is_unspecified()
                && closed.send(pair).await.is_err()
            {
                return Ok(());
            }
        }
    }
}
