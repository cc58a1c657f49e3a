//! The listener of `--upstream`. No packet rules cover it, so it holds and refuses connections by itself.

use std::io;
use std::net::{Shutdown, SocketAddr};
use std::sync::Arc;

use socket2::SockRef;
use tokio::net::TcpListener;
use tokio::sync::watch;
use weft_agent::{Admission, Entrance};
use weft_host::{BoxFuture, Connection, Listener};

use super::capture::{KEEPALIVE, bind};

pub(super) struct UpstreamListener {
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

impl UpstreamListener {
    pub(super) fn bind(address: SocketAddr) -> io::Result<UpstreamListener> {
        let socket = Arc::new(bind(address)?);
        let address = socket.local_addr()?;
        let state = ListenerState { socket, is_listening: true, admission: Admission::Open };
        Ok(UpstreamListener { address, state: Arc::new(watch::Sender::new(state)) })
    }

    /// The entrance does not keep the port from a successor.
    pub(super) fn entrance(&self) -> Entrance {
        let (address, state) = (self.address, Arc::downgrade(&self.state));
        Box::new(move |admission| {
            let Some(state) = state.upgrade() else { return };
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

impl Listener for UpstreamListener {
    fn local_addr(&self) -> SocketAddr {
        self.address
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async move {
            let mut states = self.state.subscribe();
            loop {
                let ListenerState { socket, is_listening, admission } = states.borrow_and_update().clone();
                if !is_listening && admission != Admission::Refused {
                    // The runtime takes the old socket for closed.
                    let socket = Arc::new(bind(self.address)?);
                    self.state.send_modify(|state| (state.socket, state.is_listening) = (socket, true));
                }
                let (stream, remote) = tokio::select! {
                    biased;
                    _ = states.changed() => continue,
                    accepted = socket.accept(), if is_listening => accepted?,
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
fn set_deaf(socket: &SockRef<'_>, address: SocketAddr, is_deaf: bool) -> io::Result<()> {
    let ttl_min = if is_deaf { u8::MAX.into() } else { 0 };
    if address.is_ipv4() { socket.set_min_ttl_v4(ttl_min) } else { socket.set_min_hopcount_v6(ttl_min) }
}

#[cfg(not(target_os = "linux"))]
fn set_deaf(_: &SockRef<'_>, _: SocketAddr, _: bool) -> io::Result<()> {
    Ok(())
}
