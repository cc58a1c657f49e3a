//! The protocol of a handover. The old agent sends one byte with each socket, one without, and its state after its length. The new one
//! confirms with a byte, and the old one closes the stream.

use std::collections::BTreeMap;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::AsFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, UnixDatagram, UnixListener, UnixStream};
use std::sync::Arc;
use std::time::Duration;

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use tokio_util::sync::CancellationToken;
use weft_agent::StateStore;

const TIMEOUT: Duration = Duration::from_secs(10);

type Sockets = BTreeMap<SocketAddr, TcpListener>;

pub(super) struct Predecessor {
    stream: UnixStream,
    pub(super) sockets: Sockets,
    state: Vec<u8>,
}

impl Predecessor {
    /// Fails unless a stopping agent has this address. Blocks.
    pub(super) fn at(address: SocketAddr) -> io::Result<Predecessor> {
        // An agent of release 0.6 closes its ports at this datagram.
        let datagrams = UnixDatagram::unbound()?;
        datagrams.set_nonblocking(true)?;
        let _ = datagrams.send_to_addr(&[0], &name(address)?);

        let mut stream = prepare(UnixStream::connect_addr(&name(address)?)?)?;
        let mut sockets = Sockets::new();
        loop {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut attached = RecvAncillaryBuffer::new(&mut space);
            recvmsg(&stream, &mut [IoSliceMut::new(&mut [0])], &mut attached, RecvFlags::CMSG_CLOEXEC)?;
            let Some(RecvAncillaryMessage::ScmRights(descriptors)) = attached.drain().next() else { break };
            for socket in descriptors.map(TcpListener::from) {
                sockets.insert(socket.local_addr()?, socket);
            }
        }
        let mut length = [0; 8];
        stream.read_exact(&mut length)?;
        let mut state = Vec::new();
        (&stream).take(u64::from_le_bytes(length)).read_to_end(&mut state)?;
        Ok(Predecessor { stream, sockets, state })
    }

    /// Returns its state once it has released the sockets. Blocks.
    pub(super) fn replace(mut self) -> Vec<u8> {
        // This fails if it has exited.
        let _ = self.stream.write_all(&[0]).and_then(|()| self.stream.read(&mut [0]));
        self.state
    }
}

/// Cancels `released` when a successor has taken the sockets. One that fails first changes nothing.
pub(super) async fn offer(
    address: SocketAddr,
    sockets: Arc<Sockets>,
    store: Arc<dyn StateStore>,
    released: CancellationToken,
) -> io::Result<()> {
    let listener = UnixListener::bind_addr(&name(address)?)?;
    listener.set_nonblocking(true)?;
    let listener = tokio::net::UnixListener::from_std(listener)?;
    while !released.is_cancelled() {
        let stream = listener.accept().await?.0.into_std()?;
        let (sockets, store, released) = (sockets.clone(), store.clone(), released.clone());
        let giving = move || give(prepare(stream)?, &sockets, &store.load().unwrap_or_default(), &released);
        if let Err(error) = tokio::task::spawn_blocking(giving).await? {
            tracing::warn!(%error, "another agent has failed to take over");
        }
    }
    Ok(())
}

fn give(mut stream: UnixStream, sockets: &Sockets, state: &[u8], released: &CancellationToken) -> io::Result<()> {
    for socket in sockets.values() {
        let descriptors = [socket.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut attached = SendAncillaryBuffer::new(&mut space);
        attached.push(SendAncillaryMessage::ScmRights(&descriptors));
        sendmsg(&stream, &[IoSlice::new(&[0])], &mut attached, SendFlags::NOSIGNAL)?;
    }
    stream.write_all(&[&[0][..], &(state.len() as u64).to_le_bytes(), state].concat())?;
    stream.read_exact(&mut [0])?;
    released.cancel();
    Ok(())
}

fn name(address: SocketAddr) -> io::Result<net::SocketAddr> {
    net::SocketAddr::from_abstract_name(format!("weft-agent/{address}"))
}

/// Any user can bind or dial an abstract socket, and the state has the agent's private key.
fn prepare(stream: UnixStream) -> io::Result<UnixStream> {
    if rustix::net::sockopt::socket_peercred(&stream)?.uid != rustix::process::geteuid() {
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, "it runs as another user"));
    }
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    Ok(stream)
}
