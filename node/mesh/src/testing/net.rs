//! A test host with in-memory connections.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::io::{DuplexStream, copy_bidirectional};
use tokio::sync::{mpsc, watch};
use weft_host::testing::{MemoryDisk, TestHost};
use weft_host::{BlockingWork, BoxFuture, Connection, Disk, Host, Listener, SocketBuffers, Workers};

use super::PIPE_BYTES;

type Listeners = Arc<Mutex<BTreeMap<SocketAddr, mpsc::UnboundedSender<DuplexStream>>>>;

/// A host whose connections are in-memory pipes.
pub struct MemoryNet {
    host: Arc<TestHost>,
    listeners: Listeners,
    names: Mutex<BTreeMap<String, Vec<SocketAddr>>>,
}

/// Connecting to this port or a higher one hangs forever.
pub const SILENT: u16 = 1_000;

impl MemoryNet {
    pub fn new() -> Arc<MemoryNet> {
        Arc::new(MemoryNet {
            host: TestHost::new(MemoryDisk::default(), 7),
            listeners: Listeners::default(),
            names: Mutex::default(),
        })
    }

    /// Makes `name` resolve to the addresses of `ports`.
    pub fn name(&self, name: &str, ports: &[u16]) {
        let addresses = ports.iter().copied().map(address).collect();
        self.names.lock().insert(name.to_owned(), addresses);
    }

    /// Listens on a port and returns its connections. Dropping the receiver closes the port.
    pub fn take(&self, port: u16) -> mpsc::UnboundedReceiver<DuplexStream> {
        let (listener, accepted) = mpsc::unbounded_channel();
        self.listeners.lock().insert(address(port), listener);
        accepted
    }

    /// Relays connections from one port to another. Each send on the returned sender makes the open connections go
    /// silent, and dropping it closes all.
    pub fn relay(self: &Arc<Self>, from: u16, to: u16) -> watch::Sender<()> {
        let net = self.clone();
        let mut accepted = self.take(from);
        let (relay, mut signal) = watch::channel(());
        tokio::spawn(async move {
            loop {
                let mut near = tokio::select! {
                    biased;
                    changed = signal.changed() => if changed.is_ok() { continue } else { return },
                    near = accepted.recv() => near.expect("the port is this one's"),
                };
                let mut far = net.connect(address(to)).await.expect("it is served").io;
                let mut signal = signal.clone();
                tokio::spawn(async move {
                    tokio::select! {
                        biased;
                        _ = signal.changed() => while signal.changed().await.is_ok() {},
                        _ = copy_bidirectional(&mut near, &mut far) => {}
                    }
                });
            }
        });
        relay
    }
}

pub fn address(port: u16) -> SocketAddr {
    ([10, 0, 0, 1], port).into()
}

impl Host for MemoryNet {
    fn disk(&self) -> Arc<dyn Disk> {
        self.host.disk()
    }
    fn quic<'a>(
        &'a self,
        bind: SocketAddr,
        buffers: SocketBuffers,
        config: quinn::EndpointConfig,
        server: quinn::ServerConfig,
    ) -> BoxFuture<'a, io::Result<(quinn::Endpoint, SocketBuffers)>> {
        self.host.quic(bind, buffers, config, server)
    }
    fn listen<'a>(&'a self, bind: SocketAddr) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        self.host.listen(bind)
    }
    fn connect<'a>(&'a self, to: SocketAddr) -> BoxFuture<'a, io::Result<Connection>> {
        let listener = self.listeners.lock().get(&to).cloned();
        Box::pin(async move {
            if to.port() >= SILENT {
                return std::future::pending().await;
            }
            let (near, far) = tokio::io::duplex(PIPE_BYTES);
            let refused = |_| io::Error::from(io::ErrorKind::ConnectionRefused);
            listener.ok_or(()).and_then(|listener| listener.send(far).map_err(drop)).map_err(refused)?;
            Ok(Connection { io: Box::new(near), remote: to })
        })
    }
    fn resolve<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        let known = self.names.lock().get(name).cloned();
        let is_address = || name.parse().map(|address| vec![address]).map_err(io::Error::other);
        Box::pin(std::future::ready(known.map_or_else(is_address, Ok)))
    }
    fn wall(&self) -> weft_cluster_base::ids::Millis {
        self.host.wall()
    }
    fn entropy(&self, buffer: &mut [u8]) {
        self.host.entropy(buffer);
    }
    fn blocking(&self, work: BlockingWork) -> BoxFuture<'static, ()> {
        self.host.blocking(work)
    }
    fn spawn(&self, on: Workers, task: BoxFuture<'static, ()>) -> tokio::task::JoinHandle<()> {
        self.host.spawn(on, task)
    }
    fn abort(&self, reason: &str) -> ! {
        self.host.abort(reason)
    }
}
