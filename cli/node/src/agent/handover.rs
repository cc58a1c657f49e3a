//! Passes the listening sockets and the state of a stopping agent to its successor, so that no connection is refused meanwhile.
//!
//! A stopping agent listens on an abstract Unix socket for each of its addresses. It accepts connections until a successor has all its
//! ports. An agent that is not stopping has no such socket, so a second one that is started by mistake fails.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use weft_agent::StateStore;

use super::listener;

#[cfg(target_os = "linux")]
mod unix;
#[cfg(target_os = "linux")]
use unix::{Predecessor, offer};

const RETRY_INTERVAL: Duration = Duration::from_millis(2);
/// Covers a predecessor that gets its signal at the same time, on a busy host.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The agent's listening sockets.
#[derive(Default)]
pub(super) struct Ports {
    own: BTreeMap<SocketAddr, TcpListener>,
    predecessor: Option<Predecessor>,
    /// Cancelled when a successor has taken over.
    pub(super) released: CancellationToken,
}

impl Ports {
    /// Binds a socket, or takes it from a stopping agent.
    pub(super) async fn listen(&mut self, address: SocketAddr) -> io::Result<TcpListener> {
        let started_at = Instant::now();
        let socket = loop {
            let inherited = self.predecessor.as_mut().and_then(|predecessor| predecessor.sockets.remove(&address));
            match inherited.map_or_else(|| listener::bind(address), Ok) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse && started_at.elapsed() < WAIT_MAX => {}
                result => break result?,
            }
            if self.predecessor.is_none() {
                self.predecessor = tokio::task::spawn_blocking(move || Predecessor::at(address)).await?.ok();
            }
            sleep(RETRY_INTERVAL).await;
        };
        self.own.insert(socket.local_addr()?, socket.try_clone()?);
        Ok(socket)
    }

    pub(super) fn has_predecessor(&self) -> bool {
        self.predecessor.is_some()
    }

    /// Takes over from a predecessor, and offers the sockets to a successor after `stop`.
    pub(super) async fn start(self, store: Arc<dyn StateStore>, stop: CancellationToken) -> io::Result<()> {
        let Ports { own, predecessor, released } = self;
        if let Some(predecessor) = predecessor {
            let store = store.clone();
            if let Err(error) = tokio::task::spawn_blocking(move || store.save(&predecessor.replace())).await? {
                tracing::warn!(%error, "cannot keep the state of the previous agent");
            }
            own.iter().try_for_each(|(address, socket)| listener::set_deaf(&socket.into(), *address, false))?;
        }

        let own = Arc::new(own);
        for address in own.keys().copied() {
            let (own, store, stop, released) = (own.clone(), store.clone(), stop.clone(), released.clone());
            tokio::spawn(released.clone().run_until_cancelled_owned(async move {
                stop.cancelled().await;
                if let Err(error) = offer(address, own, store, released).await {
                    tracing::debug!(%address, %error, "another agent can have this port only after the exit");
                }
            }));
        }
        Ok(())
    }
}

#[cfg(not(target_os = "linux"))]
struct Predecessor {
    sockets: BTreeMap<SocketAddr, TcpListener>,
}

#[cfg(not(target_os = "linux"))]
impl Predecessor {
    fn at(_: SocketAddr) -> io::Result<Predecessor> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn replace(self) -> Vec<u8> {
        Vec::new()
    }
}

#[cfg(not(target_os = "linux"))]
async fn offer<T>(_: SocketAddr, _: T, _: Arc<dyn StateStore>, _: CancellationToken) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
