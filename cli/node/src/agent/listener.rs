//! The listener of a fixed address. No packet rules cover that of an `--upstream`, so it can hold and refuse connections by itself.

use std::io;
use std::net::{Shutdown, SocketAddr};
use std::sync::Arc;

use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use weft_agent::{Admission, Entrance};
use weft_cli_base::failure::Failure;
use weft_host::{BoxFuture, Connection, Listener};

use super::capture::KEEPALIVE;
use super::handover::Ports;

/// The connections of a pool arrive together.
const BACKLOG: i32 = 4_096;

pub(super) fn bind(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

pub(super) struct PortListener {
    address: SocketAddr,
    state: Arc<watch::Sender<ListenerState>>,
}

#[derive(Clone)]
struct ListenerState {
    socket: Arc<TcpListener>,
    /// A socket that has stopped listening stays bound, so that no outgoing connection gets its port.
    is_listening: bool,
    admission: Admission,
}

impl PortListener {
    pub(super) async fn open(ports: &mut Ports, address: SocketAddr) -> Result<PortListener, Failure> {
        let failure = |error| Failure::failed(format!("cannot listen on {address}: {error}"));
        let socket = Arc::new(ports.listen(address).await.and_then(TcpListener::from_std).map_err(failure)?);
        let address = socket.local_addr()?;
        let state = ListenerState { socket, is_listening: true, admission: Admission::Open };
        Ok(PortListener { address, state: Arc::new(watch::Sender::new(state)) })
    }

    /// Once the socket is `released`, it belongs to a successor.
    pub(super) fn entrance(&self, released: CancellationToken) -> Entrance {
        let (address, state) = (self.address, Arc::downgrade(&self.state));
        Box::new(move |admission| {
            let Some(state) = state.upgrade().filter(|_| !released.is_cancelled()) else { return };
            state.send_modify(|state| {
                state.admission = admission;
                let socket = SockRef::from(&*state.socket);
                // Other systems than Linux can do neither, and keep accepting.
                let _ = set_deaf(&socket, address, admission == Admission::Held);
                if admission == Admission::Refused && socket.shutdown(Shutdown::Read).is_ok() {
                    state.is_listening = false;
                }
            });
        })
    }
}

impl Listener for PortListener {
    fn local_addr(&self) -> SocketAddr {
        self.address
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async move {
            let mut states = self.state.subscribe();
            loop {
                let ListenerState { socket, is_listening, admission } = states.borrow_and_update().clone();
                if !is_listening && admission != Admission::Refused {
                    // The runtime takes the old descriptor for closed.
                    let copy = SockRef::from(&*socket).try_clone()?;
                    copy.listen(BACKLOG)?;
                    let socket = Arc::new(TcpListener::from_std(copy.into())?);
                    self.state.send_modify(|state| (state.socket, state.is_listening) = (socket, true));
                }
                let (stream, remote) = tokio::select! {
                    biased;
                    _ = states.changed() => continue,
                    accepted = socket.accept(), if is_listening => match accepted {
                        // A predecessor has refused connections on it.
                        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                            self.state.send_modify(|state| state.is_listening = false);
                            continue;
                        }
                        accepted => accepted?,
                    },
                };
                stream.set_nodelay(true)?;
                let options = SockRef::from(&stream);
                options.set_tcp_keepalive(&KEEPALIVE)?;
                // It has inherited that from the listener.
                set_deaf(&options, self.address, false)?;
                return Ok(Connection { io: Box::new(stream), remote });
            }
        })
    }
}

/// A deaf socket drops all packets, because none has the highest TTL.
#[cfg(target_os = "linux")]
pub(super) fn set_deaf(socket: &SockRef<'_>, address: SocketAddr, is_deaf: bool) -> io::Result<()> {
    let ttl_min = if is_deaf { u8::MAX.into() } else { 0 };
    if address.is_ipv4() { socket.set_min_ttl_v4(ttl_min) } else { socket.set_min_hopcount_v6(ttl_min) }
}

#[cfg(not(target_os = "linux"))]
pub(super) fn set_deaf(_: &SockRef<'_>, _: SocketAddr, _: bool) -> io::Result<()> {
    Ok(())
}
