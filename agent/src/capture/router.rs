//! Decides whether a redirected connection goes to a service, to Weft itself, or out of the mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use weft_host::Tasks;
use weft_tunnel::TunnelRequest;

use super::redirection::Redirection;
use super::{CaptureRules, RulesState, RulesUpdate};
use crate::bypasses::MeshAddresses;
use crate::nodes::TunnelError;
use crate::services::{MeshConnection, ServiceDialer};

/// How long the nodes' IP addresses are cached for a connection to one of their ports.
const LOOKUP_TTL: Duration = Duration::from_secs(5);
/// How long they are cached for the rules, unless a node has restarted.
const RULES_LOOKUP_TTL: Duration = Duration::from_secs(30);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of addresses that are remembered as belonging to the mesh.
const REACHED_MAX: usize = 4_096;
/// The interval between checks for new rules, and for names that resolve differently.
const RULES_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of addresses that are refused at one time.
const REFUSED_MAX: usize = 64;
/// The interval at which a node is asked whether a refused address has an instance again.
const REFUSAL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) struct CaptureRouter {
    services: Arc<ServiceDialer>,
    tasks: Tasks,
    servers: Vec<String>,
    rules: Option<Box<dyn CaptureRules>>,
    closes_destinations: bool,
    pub(crate) mesh_addresses: Arc<MeshAddresses>,
    hosts: Mutex<Option<Arc<NodeHosts>>>,
    /// The addresses that led to a service when they were last dialled. The nodes do not list all of an instance's addresses.
    reached: Mutex<BTreeSet<SocketAddr>>,
    /// Locked during an update. It has the hash of the description that the rules follow.
    redirection: tokio::sync::Mutex<(Redirection, Option<u64>)>,
    /// The addresses of TCP services without an instance, each with the request that reaches it.
    refused: Mutex<BTreeMap<SocketAddr, TunnelRequest>>,
}

/// The addresses of the configured servers and then of the nodes, each with its host name.
struct NodeHosts {
    addresses: Vec<(SocketAddr, String)>,
    resolved_at: Instant,
}

/// One of Weft's own ports.
pub(crate) struct OwnPort {
    pub(crate) destination: String,
    /// The same port of a configured server, which the agent still recognises after the dialled node has left.
    pub(crate) stable_address: String,
}

impl CaptureRouter {
    pub(crate) fn new(
        services: Arc<ServiceDialer>,
        tasks: Tasks,
        servers: Vec<String>,
        rules: Option<Box<dyn CaptureRules>>,
        closes_destinations: bool,
        mesh_addresses: Arc<MeshAddresses>,
    ) -> CaptureRouter {
        CaptureRouter {
            services,
            tasks,
            servers,
            rules,
            closes_destinations,
            mesh_addresses,
            hosts: Mutex::new(None),
            reached: Mutex::default(),
            redirection: tokio::sync::Mutex::default(),
            refused: Mutex::default(),
        }
    }

    fn rules_state(&self) -> RulesState {
        self.rules.as_ref().map_or(RulesState::Fixed, |rules| rules.state())
    }

    /// Returns the port of Weft at `address`, if there is one.
    ///
    /// Fails if no node has ever described the cluster, unless all are down and the rules show that no earlier agent knew more.
    pub(crate) async fn own_port(&self, address: SocketAddr) -> Result<Option<OwnPort>, TunnelError> {
        let nodes = &self.services.nodes;
        if nodes.destinations.lock().own_ports.is_empty() {
            let may_leave = self.rules_state() == RulesState::Unloaded;
            if may_leave && nodes.is_cut_off.load(Ordering::Relaxed) {
                return Ok(None);
            }
            match nodes.refresh().await {
                Err(TunnelError::NodeFailed(_)) if may_leave => return Ok(None),
                result => result?,
            }
        }
        let destination = nodes.destinations.lock().own_ports.get(&address.port().into()).cloned();
        let Some(destination) = destination.filter(|_| !self.is_known_alias(address)) else { return Ok(None) };

        let hosts = self.node_hosts(LOOKUP_TTL).await;
        let is_node = hosts.addresses.iter().any(|(node, _)| node.ip() == address.ip());
        let first = hosts.addresses.first().filter(|_| is_node);
        Ok(first.map(|(_, host)| OwnPort { destination, stable_address: format!("{host}:{}", address.port()) }))
    }

    /// Connects to the service at `address`, or returns `None` if there is no such service and the connection may leave the mesh.
    pub(crate) async fn open(self: &Arc<Self>, address: SocketAddr) -> Result<Option<MeshConnection>, TunnelError> {
        let connection = self.open_in_mesh(address).await?;
        if connection.is_none() && self.closes_destinations {
            return Err(TunnelError::Rejected("it is outside the mesh, and --close-destinations is set".into()));
        }
        // New rules redirect everything, and the workload's next connection may follow at once.
        if connection.is_none() && self.rules_state() == RulesState::Unloaded && self.services.control.is_open() {
            let mut captured = self.services.control.captured.subscribe();
            let _ = timeout(LOOKUP_TIMEOUT, async { captured.wait_for(Option::is_some).await.is_ok() }).await;
            self.update_rules().await;
        }
        Ok(connection)
    }

    /// The nodes decide, so that a new alias applies at once. If none can, their last responses do.
    async fn open_in_mesh(self: &Arc<Self>, address: SocketAddr) -> Result<Option<MeshConnection>, TunnelError> {
        let nodes = &self.services.nodes;
        let name_aliases = nodes.name_aliases.resolving_to(&nodes.host, address).await;
        let is_known = !name_aliases.is_empty()
            || self.is_known_alias(address)
            || self.reached.lock().contains(&address)
            || self.rules_state() == RulesState::Loaded;
        if !is_known && nodes.is_cut_off.load(Ordering::Relaxed) {
            return Ok(None);
        }

        let request = TunnelRequest { destination: address.to_string(), name_aliases, ..TunnelRequest::default() };
        match self.services.open(&request).await {
            Err(TunnelError::UnknownDestination(_)) => {
                self.reached.lock().remove(&address);
                Ok(None)
            }
            Err(TunnelError::NodeFailed(error) | TunnelError::Unauthenticated(error)) if !is_known => {
                nodes.mark_cut_off(&error);
                Ok(None)
            }
            result => {
                if result.as_ref().err().is_none_or(TunnelError::concerns_service) {
                    self.remember(address);
                }
                if let Err(TunnelError::ServiceDown { .. }) = result {
                    self.refuse(address, request);
                }
                result.map(Some)
            }
        }
    }

    fn remember(&self, address: SocketAddr) {
        let mut reached = self.reached.lock();
        if reached.len() >= REACHED_MAX && !reached.contains(&address) {
            reached.pop_first();
        }
        reached.insert(address);
    }

    fn is_known_alias(&self, address: SocketAddr) -> bool {
        self.services.nodes.destinations.lock().aliases.contains(&address)
    }

    /// Has the rules refuse an address until its service is back. Clients try their next server after a refusal, but not after a reset.
    fn refuse(self: &Arc<Self>, address: SocketAddr, request: TunnelRequest) {
        let Some(rules) = self.rules.as_deref().filter(|rules| rules.state() != RulesState::Fixed) else { return };
        let mut refused = self.refused.lock();
        if refused.len() >= REFUSED_MAX || refused.contains_key(&address) {
            return;
        }
        if rules.update(RulesUpdate::Refuse(address)).is_ok() {
            refused.insert(address, request.clone());
            self.tasks.spawn("refusal", self.clone().refuse_while_down(address, request));
        }
    }

    async fn refuse_while_down(self: Arc<Self>, address: SocketAddr, request: TunnelRequest) {
        let Some(rules) = self.rules.as_deref() else { return };
        let _in_mesh = self.mesh_addresses.track(address);
        loop {
            sleep(REFUSAL_INTERVAL).await;
            if !self.services.control.lacks_instance(&request).await
                || rules.update(RulesUpdate::Refuse(address)).is_err()
            {
                break;
            }
        }
        // Otherwise the refusal expires by itself.
        let _ = rules.update(RulesUpdate::Admit(address));
        self.refused.lock().remove(&address);
    }

    /// Has a node count a connection that the rules have refused. The kernel reports its port as 0 if the socket was blocking.
    pub(crate) fn count_refusal(&self, remote: SocketAddr) {
        let is_meant =
            |address: &SocketAddr| address.ip() == remote.ip() && [0, address.port()].contains(&remote.port());
        let request = self.refused.lock().iter().find(|(address, _)| is_meant(address)).map(|(_, it)| it.clone());
        if let Some(request) = request {
            let control = self.services.control.clone();
            self.tasks.spawn("refused connection", async move { drop(control.open(&request).await) });
        }
    }

    /// Never returns.
    pub(crate) async fn follow_addresses(self: Arc<Self>) {
        let mut captured = self.services.control.captured.subscribe();
        loop {
            captured.mark_unchanged();
            self.update_rules().await;
            let _ = timeout(RULES_INTERVAL, captured.changed()).await;
        }
    }

    async fn update_rules(&self) {
        let Some(rules) = self.rules.as_deref() else { return };
        let (redirection, described) = &mut *self.redirection.lock().await;
        let Some(hash) = self.services.control.captured.borrow().as_ref().map(|it| it.description_hash) else { return };
        if rules.state() == RulesState::Fixed {
            return redirection.update(rules, &BTreeSet::new());
        }

        let nodes = &self.services.nodes;
        if *described != Some(hash) && self.services.control.is_open() && nodes.refresh().await.is_ok() {
            *described = Some(hash);
            self.hosts.lock().take();
        }
        if described.is_none() {
            return;
        }
        let mut wanted: BTreeSet<SocketAddr> = nodes.name_aliases.addresses(&nodes.host).await.into_iter().collect();
        wanted.extend(self.node_addresses().await);
        wanted.extend(self.services.control.captured.borrow().iter().flat_map(|captured| &captured.addresses));
        wanted.retain(|address| !address.ip().is_loopback() && !address.ip().is_unspecified());
        redirection.update(rules, &wanted);
    }

    /// Returns the addresses of Weft's own ports.
    async fn node_addresses(&self) -> Vec<SocketAddr> {
        let hosts = self.node_hosts(RULES_LOOKUP_TTL).await;
        let destinations = self.services.nodes.destinations.lock();
        let ports = destinations.own_ports.keys().filter_map(|port| u16::try_from(*port).ok());
        ports.flat_map(|port| hosts.addresses.iter().map(move |(node, _)| SocketAddr::new(node.ip(), port))).collect()
    }

    /// Returns the IP addresses of the configured servers and of the nodes.
    pub(crate) async fn node_ips(&self) -> Vec<IpAddr> {
        self.node_hosts(RULES_LOOKUP_TTL).await.addresses.iter().map(|(node, _)| node.ip()).collect()
    }

    async fn node_hosts(&self, ttl: Duration) -> Arc<NodeHosts> {
        let cached = self.hosts.lock().clone();
        if let Some(hosts) = cached.filter(|hosts| hosts.resolved_at.elapsed() < ttl) {
            return hosts;
        }
        let names = [self.servers.clone(), self.services.nodes.members()].concat();
        let addresses = join_all(names.iter().map(|name| self.look_up(name))).await.concat();
        self.hosts.lock().insert(Arc::new(NodeHosts { addresses, resolved_at: Instant::now() })).clone()
    }

    async fn look_up(&self, address: &str) -> Vec<(SocketAddr, String)> {
        let resolving = timeout(LOOKUP_TIMEOUT, self.services.nodes.host.resolve(address));
        let Ok(Ok(found)) = resolving.await else { return Vec::new() };
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        // Connections to loopback are not redirected.
        found.iter().filter(|it| !it.ip().is_loopback()).map(|it| (*it, host.to_owned())).collect()
    }
}
