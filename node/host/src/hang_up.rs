//! Closes a byte stream gracefully, so that the other end can read everything that was sent.

use std::any::Any;
use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::Io;

/// How long the other end may take to read the remaining data and close its side.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Shuts down the write side, then discards incoming data until the other end closes too.
///
/// TCP resets a connection that is closed while incoming bytes are unread or in flight, and the other end may then
/// never read the last data sent.
pub async fn hang_up(io: &mut (impl AsyncRead + AsyncWrite + Unpin + ?Sized)) {
    let ending = async {
        io.shutdown().await?;
        let mut unread = [0; 1024];
        while io.read(&mut unread).await? > 0 {}
        io::Result::Ok(())
    };
    // An error also ends the connection, so it is ignored.
    let _ = tokio::time::timeout(TIMEOUT, ending).await;
}

/// Returns whether the other end of a plain TCP socket has shut down its side, although data may be unread. False except on Linux.
pub fn has_peer_finished(io: &dyn Io) -> bool {
    (io as &dyn Any).downcast_ref().is_some_and(has_received_fin)
}

#[cfg(target_os = "linux")]
#[allow(clippy::disallowed_types, reason = "only the kernel's sockets can be asked")]
fn has_received_fin(stream: &tokio::net::TcpStream) -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    let mut events = [PollFd::new(stream, PollFlags::RDHUP)];
    poll(&mut events, Some(&Timespec::default())).is_ok() && events[0].revents() == PollFlags::RDHUP
}

#[cfg(not(target_os = "linux"))]
fn has_received_fin(_: &()) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::Host;
    use crate::production::Production;
    use crate::testing::MemoryDisk;

    #[tokio::test]
    async fn final_data_is_read_despite_unread_input() {
        let host = Production::new(Arc::new(MemoryDisk::default()));
        let mut listener = host.listen(([127, 0, 0, 1], 0).into()).await.expect("a port");
        let (near, far) = tokio::join!(host.connect(listener.local_addr()), listener.accept());
        let mut near = near.expect("connected").io;
        let mut far = far.expect("accepted").io;
        near.write_all(b"nobody reads this").await.expect("sent");
        far.write_all(b"the last words").await.expect("sent");
        let client = async {
            for _ in 0..20 {
                near.write_all(b"nor this").await.expect("the other end still listens");
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            let mut read = String::new();
            near.read_to_string(&mut read).await.expect("no reset");
            drop(near);
            read
        };
        let ended = async {
            hang_up(&mut far).await;
            drop(far);
        };
        assert_eq!(tokio::join!(client, ended).0, "the last words");
    }
}
