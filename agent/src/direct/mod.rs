//! The caller's end of a direct connection: TLS to the instance's agent, or a tunnel to it if that path is blocked.

mod server;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, sleep};
use weft_host::Tasks;
use weft_tunnel::messages::{AgentInstance, DirectRoute, peer_hello};

use crate::bypasses::MeshAddresses;
use crate::control::Supervised;
use crate::heartbeats::{HostWatch, PeerIo};
use crate::nodes::NodeDialer;
use server::{PeerStream, ServerAgent};

/// How long an unused agent's TLS sessions, and the state of the path to it, are kept.
const KEPT_FOR: Duration = Duration::from_secs(600);
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct DirectDialer {
    context: Arc<DialContext>,
    /// By address, namespace and service.
    servers: Mutex<BTreeMap<(String, String, String), KnownServer>>,
}

/// The dependencies of connections to agents.
struct DialContext {
    nodes: Arc<NodeDialer>,
    tasks: Tasks,
    mesh_addresses: Arc<MeshAddresses>,
}

struct KnownServer {
    agent: Arc<ServerAgent>,
    used_at: Instant,
}

/// A connection whose grant has been sent.
pub(crate) struct DirectConnection {
    stream: PeerStream,
    host: Arc<HostWatch>,
    supervised: Supervised,
}

impl DirectDialer {
    pub(crate) fn new(nodes: Arc<NodeDialer>, tasks: Tasks, mesh_addresses: Arc<MeshAddresses>) -> DirectDialer {
        DirectDialer { context: Arc::new(DialContext { nodes, tasks, mesh_addresses }), servers: Mutex::default() }
    }

    /// Connects to the agent that a node has granted a connection to. After an error, none of the workload's bytes were sent.
    pub(crate) async fn connect(&self, route: DirectRoute, supervised: Supervised) -> io::Result<DirectConnection> {
        let instance = route.instance.unwrap_or_default();
        let address = match (route.dialled_ip.parse(), instance.address.parse::<SocketAddr>()) {
            (Ok(ip), Ok(registered)) => SocketAddr::new(ip, registered.port()).to_string(),
            _ => instance.address.clone(),
        };
        let server = self.server(instance, address, route.ca_pem)?;
        let mut stream = server.connect().await?;
        stream.send_hello(peer_hello::Kind::Secret(route.secret)).await?;
        Ok(DirectConnection { host: server.watch_host(stream.path()), stream, supervised })
    }

    fn server(&self, instance: AgentInstance, address: String, ca_pem: String) -> io::Result<Arc<ServerAgent>> {
        let key = (address.clone(), instance.namespace.clone(), instance.service.clone());
        let mut servers = self.servers.lock();
        let agent = match servers.get(&key).filter(|known| known.agent.ca_pem == ca_pem) {
            Some(known) => known.agent.clone(),
            None => Arc::new(ServerAgent::new(self.context.clone(), instance, address, ca_pem)?),
        };
        servers.insert(key, KnownServer { agent: agent.clone(), used_at: Instant::now() });
        Ok(agent)
    }

    /// Never returns.
    pub(crate) async fn forget_unused(self: Arc<Self>) {
        loop {
            sleep(SWEEP_INTERVAL).await;
            self.servers.lock().retain(|_, known| known.used_at.elapsed() < KEPT_FOR);
        }
    }
}

impl DirectConnection {
    /// Relays the workload's connection until both directions have ended.
    pub(crate) async fn relay(mut self, workload: impl AsyncRead + AsyncWrite) -> io::Result<()> {
        let is_lost = &AtomicBool::new(false);
        let revoked = async {
            self.supervised.revoked().await;
        };
        match self.stream {
            PeerStream::Direct(io, _in_mesh) => {
                self.host.supervise(is_lost, revoked, weft_tunnel::relay(workload, PeerIo { io, is_lost })).await
            }
            PeerStream::Relayed(tunnel) => {
                let relay = Box::pin(tunnel.relay(workload, is_lost));
                self.host.supervise(is_lost, revoked, relay).await
            }
        }
    }
}
