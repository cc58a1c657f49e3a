//! Receives the notifications that Linux sends over netlink. That needs no privilege.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use nix::sys::socket::{NetlinkAddr, bind};
use socket2::{Socket, Type};

const AF_NETLINK: i32 = 16;
const ENOBUFS: i32 = 105;
/// Notifications are read in batches, so that each of them does not wake the agent.
const BATCH_PAUSE: Duration = Duration::from_millis(20);

/// The standard library's type can receive from any datagram socket.
pub(super) struct Notifications(UnixDatagram);

impl Notifications {
    /// `groups` has a bit for each multicast group of the netlink `protocol`.
    pub(super) fn subscribe(protocol: i32, groups: u32) -> io::Result<Notifications> {
        let socket = Socket::new(AF_NETLINK.into(), Type::DGRAM, Some(protocol.into()))?;
        socket.set_nonblocking(true)?;
        socket.set_recv_buffer_size(1 << 20)?;
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, groups))?;
        Ok(Notifications(OwnedFd::from(socket).into()))
    }

    pub(super) async fn await_batch(&self) -> io::Result<()> {
        tokio::net::UnixDatagram::from_std(self.0.try_clone()?)?.readable().await?;
        tokio::time::sleep(BATCH_PAUSE).await;
        Ok(())
    }

    /// Reads the start of the next notification and returns its length, or `None` at the end of a batch.
    pub(super) fn read(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        match self.0.recv(buffer) {
            Ok(length) => Ok(Some(length)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            // The kernel has dropped some.
            Err(error) if error.raw_os_error() == Some(ENOBUFS) => Ok(Some(0)),
            Err(error) => Err(error),
        }
    }
}
