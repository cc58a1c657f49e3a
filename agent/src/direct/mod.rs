//! The caller's end of a direct connection: TLS to the instance's agent, or a tunnel to it if that path is blocked.

mod server;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, sleep};
use weft_cluster_agent::{Load, Target};
use weft_host::Tasks;
use weft_tls::self_issued;
use weft_tunnel::messages::{AgentInstance, DirectRoute, IdentifiedRequest, peer_hello};

use crate::bypasses::MeshAddresses;
use crate::control::Supervised;
use crate::heartbeats::{HostWatch, Side};
use crate::nodes::NodeDialer;
use crate::socket::PlainSocket;
use server::{PeerStream, ServerAgent};

/// How long an unused agent's TLS sessions, and the state of the path to it, are kept.
const KEPT_FOR: Duration = Duration::from_secs(600);
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct DirectDialer {
    context: Arc<DialContext>,
    servers: Mutex<BTreeMap<ServerKey, KnownServer>>,
}

/// The agent's address on the direct path, the namespace and the service.
type ServerKey = (String, String, String);

fn server_key(instance: &AgentInstance, dialled_ip: Option<IpAddr>) -> ServerKey {
    let port = weft_common::address::host_and_port(&instance.address).map(|(_, port)| port);
    let address = dialled_ip.zip(port).map_or_else(|| instance.address.clone(), |it| SocketAddr::from(it).to_string());
    (address, instance.namespace.clone(), instance.service.clone())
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

/// A connection that an agent has admitted, or whose grant has been sent.
pub(crate) struct AdmittedStream {
    stream: PeerStream,
    host: Arc<HostWatch>,
    /// Counts for load balancing.
    _open: Arc<()>,
}

impl AdmittedStream {
    fn new(server: &Arc<ServerAgent>, stream: PeerStream) -> AdmittedStream {
        AdmittedStream { host: server.watch_host(stream.path()), stream, _open: server.open.clone() }
    }

    pub(crate) fn supervised_by(self, supervised: Supervised) -> DirectConnection {
        DirectConnection { admitted: self, supervised }
    }
}

/// A connection that ends when a node revokes it.
pub(crate) struct DirectConnection {
    admitted: AdmittedStream,
    supervised: Supervised,
}

impl DirectDialer {
    pub(crate) fn new(nodes: Arc<NodeDialer>, tasks: Tasks, mesh_addresses: Arc<MeshAddresses>) -> DirectDialer {
        DirectDialer { context: Arc::new(DialContext { nodes, tasks, mesh_addresses }), servers: Mutex::default() }
    }

    /// Connects to the agent that a node has granted a connection to. After an error, none of the workload's bytes were sent.
    pub(crate) async fn connect(&self, route: DirectRoute) -> io::Result<AdmittedStream> {
        let fingerprint =
            self_issued::fingerprint(&route.ca_pem).ok_or_else(|| io::Error::other("its CA is invalid"))?;
        let server = self.server(&route.instance.unwrap_or_default(), route.dialled_ip.parse().ok(), &fingerprint)?;
        server.trust(&route.ca_pem)?;
        let mut stream = server.connect().await?;
        stream.send_hello(peer_hello::Kind::Secret(route.secret)).await?;
        Ok(AdmittedStream::new(&server, stream))
    }

    /// Asks an agent to admit a connection by its table. The last target may take longer.
    pub(crate) async fn connect_identified(
        &self,
        target: &Target,
        hello: IdentifiedRequest,
        is_last: bool,
    ) -> io::Result<AdmittedStream> {
        let server = self.server(&target.instance, target.dialled_ip, &target.endpoint.fingerprint)?;
        Ok(AdmittedStream::new(&server, server.connect_identified(hello, is_last).await?))
    }

    /// Returns whether a target's host responds, but has no agent.
    pub(crate) async fn lacks_agent(&self, target: &Target) -> bool {
        match self.server(&target.instance, target.dialled_ip, &target.endpoint.fingerprint) {
            Ok(server) => server.refuses_connections().await,
            Err(_) => false,
        }
    }

    /// Returns whether a target's host responds on neither path.
    pub(crate) async fn is_silent(&self, target: &Target) -> bool {
        match self.server(&target.instance, target.dialled_ip, &target.endpoint.fingerprint) {
            Ok(server) => server.is_silent().await,
            Err(_) => false,
        }
    }

    pub(crate) fn load(&self, target: &Target) -> Load {
        let servers = self.servers.lock();
        let known = servers.get(&server_key(&target.instance, target.dialled_ip));
        known
            .filter(|it| it.agent.fingerprint == target.endpoint.fingerprint)
            .map(|it| it.agent.load())
            .unwrap_or_default()
    }

    fn server(
        &self,
        instance: &AgentInstance,
        dialled_ip: Option<IpAddr>,
        fingerprint: &[u8],
    ) -> io::Result<Arc<ServerAgent>> {
        let key = server_key(instance, dialled_ip);
        let mut servers = self.servers.lock();
        let agent = match servers.get(&key).filter(|known| known.agent.fingerprint == fingerprint) {
            Some(known) => known.agent.clone(),
            None => Arc::new(ServerAgent::new(self.context.clone(), instance.clone(), key.0.clone(), fingerprint)?),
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
    /// Relays the stream of the workload's socket until both directions have ended.
    pub(crate) async fn relay(mut self, socket: &PlainSocket, workload: impl AsyncRead + AsyncWrite) -> io::Result<()> {
        let revoked = async {
            self.supervised.revoked().await;
        };
        let AdmittedStream { stream, host, _open } = self.admitted;
        match stream {
            PeerStream::Direct(io, _in_mesh) => {
                host.supervise(socket, Side::Client, revoked, weft_tunnel::relay(workload, io)).await
            }
            PeerStream::Relayed(tunnel) => {
                host.supervise(socket, Side::Client, revoked, Box::pin(tunnel.relay(workload))).await
            }
        }
    }
}
