//! The agent, which gives an unmodified workload an identity and TLS (ADR 036).
//!
//! It relays bytes and parses none. `outbound` carries each connection of the workload to a node in a tunnel, or in a `direct`
//! connection to another agent. Their tables admit that (ADR 055), or else a node on the `control` connection (ADR 046). `inbound` accepts
//! connections from nodes and agents, and `registration` keeps the workload's instances in the registry. In Kubernetes, `pod`
//! announces the agent instead. All sockets come from a [`Host`], so the simulator runs the same code.

mod bypasses;
mod capture;
mod control;
mod cut_off;
mod direct;
mod gate;
mod heartbeats;
mod inbound;
mod liveness;
mod lookups;
mod nodes;
mod outbound;
mod pod;
mod registration;
mod services;
mod socket;
mod socket_table;
mod state;
mod tunnel;
mod weak_map;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use weft_common::pod_status::PodStatus;
use weft_host::{AcceptMetrics, Acceptor, Connection, ConnectionLimits, ConnectionPermit, Host, Listener, Tasks};
use weft_sdk::{Client, HealthCheck, Tls};

pub use capture::{CaptureRules, RulesState, RulesUpdate, UpdateError};
pub use gate::{Admission, Entrance};
pub use inbound::{FLIPPED_PORT_BIT, ListListeners, SourceRules};
pub use outbound::Destination;
pub use pod::{Pod, ReadinessCheck, StrictPorts};
pub use socket_table::{SocketPair, listening_addresses};
pub use state::{StateStore, saved_addresses};
pub use weft_tunnel::OWN_API;

use bypasses::{BypassScope, MeshAddresses};
use capture::{CaptureRouter, NodeHosts, RuleKeeper};
use control::ControlConnection;
use direct::DirectDialer;
use gate::Gates;
use inbound::{CallerDialer, Grants, InboundRelay, ServerStarts, WorkloadPorts};
use nodes::NodeDialer;
use services::ServiceDialer;
use state::{OwnKey, StateKeeper};

/// The limits of each listener for the workload. Further connections wait in its backlog.
const UPSTREAM_LIMITS: ConnectionLimits = ConnectionLimits { connections_max: 10_000, handshakes_max: 1_000 };
/// The limits of each listener for the mesh. Granted connections leave room for calls, health checks and heartbeats.
const INBOUND_LIMITS: ConnectionLimits = ConnectionLimits { connections_max: 20_000, handshakes_max: 1_000 };
/// The time in which all nodes learn of a deregistration, and in which a successor registers.
const PROPAGATION_TIME: Duration = Duration::from_secs(1);
/// The part of the drain timeout that is left for the deregistration.
const DEREGISTRATION_TIME: Duration = Duration::from_millis(300);

/// An agent's settings, and its bound listeners.
pub struct Agent {
    /// The nodes or load balancers to contact first, as `host:port`.
    pub servers: Vec<String>,
    /// The TLS settings for them, or `None` for plaintext.
    pub tls: Option<Tls>,
    /// The workload's current token, or an empty one.
    pub token: watch::Receiver<String>,
    /// The workload's namespace.
    pub namespace: String,
    /// The workload's zone, or empty.
    pub zone: String,
    /// The listeners that the workload connects to.
    pub upstreams: Vec<(Box<dyn Listener>, Destination)>,
    /// The listeners that nodes connect to, unless the workload is only a client.
    pub inbound: Option<(Vec<Box<dyn Listener>>, Offer)>,
    /// The Kubernetes pod whose ports service discovery registers, instead of `inbound`.
    pub pod: Option<Pod>,
    /// How long open connections can delay a stop, unless a successor takes over meanwhile.
    pub drain_timeout: Duration,
    /// The agent's access to its operating system, beyond a [`Host`].
    pub platform: Platform,
}

/// The optional parts of an agent that depend on its operating system.
#[derive(Default)]
pub struct Platform {
    /// The packet rules of transparent mode. Without them, the agent assumes that all connections are redirected.
    pub rules: Option<Arc<dyn CaptureRules>>,
    /// The entrances of the listeners with fixed destinations, by address. Without one, a listener accepts every connection.
    pub entrances: BTreeMap<SocketAddr, Entrance>,
    /// The packet rules with which TCP servers see their callers' addresses.
    pub source_rules: Option<Box<dyn SourceRules>>,
    /// Whether redirected connections must not leave the mesh.
    pub closes_destinations: bool,
    /// The host's TCP connections as they close. If this is set, the agent reports the connections that bypass the mesh.
    pub closed_sockets: Option<mpsc::Receiver<SocketPair>>,
    /// Lists the host's listening sockets cheaply. Without it, the agent dials a stopped server to learn of its start.
    pub list_listeners: Option<ListListeners>,
    /// Further ports of the agent's process, whose connections are not bypasses.
    pub own_ports: Vec<u16>,
    /// The process's limit of open files, if it has one.
    pub descriptors_max: Option<u64>,
    /// Keeps the agent's key and table. Without it, a restarted agent needs a node.
    pub state: Option<Arc<dyn StateStore>>,
    /// Cancelled when another agent has taken the ports of this stopping one.
    pub successor: CancellationToken,
}

/// The instances that a workload offers.
pub struct Offer {
    /// Registers them.
    pub client: Client,
    /// The agent's `host:port`, as reachable from the nodes.
    pub address: String,
    /// The metadata of all instances.
    pub metadata: Vec<(String, String)>,
    /// The workload's ports.
    pub ports: Vec<ServedPort>,
    /// The instances are registered while this is true. As long as it has a sender, a denied registration is retried, because the
    /// permission may be granted later.
    pub serving: watch::Receiver<bool>,
    /// Whether the workload's addresses end with the agent, as a pod's do.
    pub is_ephemeral: bool,
    /// Set while all instances are registered.
    pub registered: watch::Sender<bool>,
}

/// A port of the workload.
pub struct ServedPort {
    /// The service's name, such as `http:reviews`.
    pub service: String,
    /// The port, with the address that `--serve` names, or else the loopback address.
    pub address: SocketAddr,
    /// Whether `--serve` names that address, so that callers may appear local.
    pub names_address: bool,
    /// The health check, which nodes run through the agent.
    pub check: HealthCheck,
    /// The metadata of this port's instance, in addition to [`Offer::metadata`]. A change registers the instance again.
    pub metadata: watch::Receiver<Vec<(String, String)>>,
    /// Whether each connection starts with a header of the PROXY protocol.
    pub has_proxy_protocol: bool,
}

/// The reason why an agent cannot run.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// A TLS file is unusable, or the cluster has rejected a registration permanently.
    #[error(transparent)]
    Client(#[from] weft_sdk::Error),
    /// The agent's own certificate cannot be generated.
    #[error(transparent)]
    Certificate(#[from] weft_tls::PkiError),
}

impl Agent {
    /// Runs until `stop`, and then withdraws the workload and waits for its connections.
    ///
    /// # Errors
    /// Only for wrong settings. An unreachable cluster is retried.
    pub async fn run(self, host: Arc<dyn Host>, stop: CancellationToken) -> Result<(), AgentError> {
        let tasks = AgentTasks {
            all: Tasks::new(host.clone()),
            connections: TaskTracker::new(),
            released: CancellationToken::new(),
            starts: Arc::new(ServerStarts::new(host.clone(), self.platform.list_listeners)),
        };
        let result = self.serve(host, &tasks, stop).await;
        tasks.all.stop(PROPAGATION_TIME).await;
        result
    }

    async fn serve(
        mut self,
        host: Arc<dyn Host>,
        tasks: &AgentTasks,
        stop: CancellationToken,
    ) -> Result<(), AgentError> {
        let ports = match (&self.pod, &self.inbound) {
            (Some(pod), _) => WorkloadPorts::of_pod(pod),
            (None, Some((listeners, offer))) => WorkloadPorts::of_offer(offer, listeners),
            (None, None) => WorkloadPorts::Served(Default::default()),
        };
        let control = self.start_control(&host, tasks, &ports.tls_names()).await?;
        let mesh_addresses = Arc::<MeshAddresses>::default();
        let services = self.start_outbound(control, tasks, mesh_addresses.clone());
        let as_caller = self.platform.source_rules.map(|rules| CallerDialer {
            rules,
            mesh_addresses,
            translated_ports: Default::default(),
        });
        let control = services.control.clone();
        let grants = Grants::new(host, tasks.clone(), control, as_caller, self.platform.descriptors_max);
        let new_relay = || InboundRelay::new(services.control.clone(), ports, tasks.clone(), grants);
        let mut served = None;
        // A pod's agent has no successor.
        let successor_wait = if self.pod.is_some() { Duration::ZERO } else { PROPAGATION_TIME };
        if let Some(pod) = self.pod {
            let inbound = Arc::new(new_relay()?);
            let agent = pod.announcement(inbound.key.ca_pem.clone());
            inbound.start(vec![pod.listener], &services.nodes);
            let announcing =
                pod::announce_periodically(agent, pod.listening_ports, inbound, services.control.clone(), pod.status);
            tasks.all.spawn("announcements", announcing);
        } else if let Some((listeners, offer)) = self.inbound {
            let inbound = Arc::new(new_relay()?);
            inbound.start(listeners, &services.nodes);
            let registrations = registration::follow(&offer, &inbound, &self.zone, &stop).await?;
            let stays_member = registration::stays_member(&offer, &inbound);
            served = Some(ServedWorkload { offer, inbound, zone: self.zone, registrations, stays_member });
        }
        stop.cancelled().await;

        // The listeners stay open, because a workload that finishes its requests may still make calls.
        tasks.connections.close();
        let stopping = async {
            if timeout(self.drain_timeout, self.platform.successor.cancelled()).await.is_ok() {
                tracing::info!("releasing the ports to another agent; running until the open connections have ended");
                tasks.released.cancel();
                std::future::pending().await
            }
        };
        let draining = async {
            match served.filter(|served| !served.registrations.is_empty()) {
                Some(served) => served.withdraw(tasks, &services.control, self.drain_timeout).await,
                None => {
                    tasks.released.run_until_cancelled(sleep(successor_wait)).await;
                    tasks.connections.wait().await;
                }
            }
        };
        tokio::select! {
            biased;
            () = draining => {}
            () = stopping => {}
        }
        if !tasks.connections.is_empty() {
            tracing::warn!(connections = tasks.connections.len(), "closing connections after the drain timeout");
        }
        Ok(())
    }

    /// Starts the connections to nodes, with the last state if there is one.
    async fn start_control(
        &mut self,
        host: &Arc<dyn Host>,
        tasks: &AgentTasks,
        tls_names: &[String],
    ) -> Result<Arc<ControlConnection>, AgentError> {
        let owner = Vec::from_iter(self.servers.iter().map(|server| format!("{}@{server}", self.namespace)));
        let keeper = self.platform.state.take().map(|store| StateKeeper { host: host.clone(), store, owner });
        let (key, last) = match &keeper {
            Some(keeper) => keeper.load(tls_names).await,
            None => (None, None),
        };
        let key = key.map_or_else(|| OwnKey::generate(host, tls_names), Ok)?;
        let nodes = Arc::new(NodeDialer::new(host.clone(), self, key)?);
        let control = Arc::new(ControlConnection::new(nodes.clone()));
        if let Some(last) = last {
            state::restore(last, &control);
        }
        // Nodes know the restored key, so its pod stays ready without one.
        if let Some(pod) = self.pod.as_ref().filter(|_| control.table.borrow().identity().is_some()) {
            let has_served = control.table.borrow().has_instances();
            pod.status.send_replace(PodStatus { is_announced: true, has_served, failure: None });
        }

        let all = &tasks.all;
        all.spawn("nodes", nodes.clone().refresh_periodically());
        all.spawn("node liveness", liveness::check_periodically(control.clone()));
        all.spawn("token renewals", nodes.clone().renew_tokens());
        all.spawn("tunnel updates", nodes.update_tunnels(tasks.released.clone()));
        all.spawn("control", control.clone().run(all.clone()));
        if let Some(keeper) = keeper {
            tasks.spawn_until_released("state", keeper.keep(control.clone()));
        }
        Ok(control)
    }

    /// Starts the listeners for the workload.
    fn start_outbound(
        &mut self,
        control: Arc<ControlConnection>,
        tasks: &AgentTasks,
        mesh_addresses: Arc<MeshAddresses>,
    ) -> Arc<ServiceDialer> {
        let all = &tasks.all;
        let nodes = control.nodes.clone();
        let direct = Arc::new(DirectDialer::new(nodes.clone(), all.clone(), mesh_addresses.clone()));
        all.spawn("known agents", direct.clone().forget_unused());
        let services = Arc::new(ServiceDialer { nodes, control, direct, history: Default::default() });

        let hosts = Arc::new(NodeHosts::new(services.nodes.clone(), self.servers.clone()));
        let rules = self.platform.rules.take();
        let gates = Arc::new(Gates::new(services.clone(), rules.clone(), mesh_addresses.clone(), tasks.clone()));
        let router = Arc::new(CaptureRouter {
            services: services.clone(),
            rules: rules.map(|rules| RuleKeeper::start(rules, services.clone(), hosts.clone(), gates.clone(), tasks)),
            hosts,
            gates,
            closes_destinations: self.platform.closes_destinations,
            mesh_addresses,
        });
        if let Some(closed) = self.platform.closed_sockets.take() {
            let reporting = bypasses::report_periodically(self.bypass_scope(), closed, router.clone());
            tasks.spawn_until_released("bypasses", reporting);
        }

        for (listener, destination) in std::mem::take(&mut self.upstreams) {
            let address = listener.local_addr();
            let upstream = Arc::new(outbound::Upstream {
                services: services.clone(),
                router: router.clone(),
                starts: tasks.starts.clone(),
                address,
                destination,
                gate: router.gates.of_listener(address, self.platform.entrances.remove(&address)),
            });
            let connections = tasks.connections.clone();
            tasks.accept(listener, UPSTREAM_LIMITS, move |connection, permit| {
                connections.track_future(upstream.clone().relay(connection, permit))
            });
        }
        services
    }

    fn bypass_scope(&self) -> BypassScope {
        let mut scope = BypassScope {
            own_ports: self.platform.own_ports.iter().copied().collect(),
            is_whole_host: self.captures(),
            ..BypassScope::default()
        };
        if let Some((listeners, offer)) = &self.inbound {
            scope.own_ports.extend(listeners.iter().map(|listener| listener.local_addr().port()));
            scope.served.extend(offer.ports.iter().map(|port| (port.address.port(), port.service.clone())));
        }
        let capturing = self.upstreams.iter().filter(|(_, to)| matches!(to, Destination::Original));
        scope.own_ports.extend(capturing.map(|(listener, _)| listener.local_addr().port()));
        scope.own_ports.extend(self.pod.iter().map(|pod| pod.listener.local_addr().port()));
        scope
    }

    fn captures(&self) -> bool {
        self.upstreams.iter().any(|(_, to)| matches!(to, Destination::Original))
    }
}

/// A workload whose instances may be registered.
struct ServedWorkload {
    offer: Offer,
    inbound: Arc<InboundRelay>,
    zone: String,
    registrations: Vec<registration::Lease>,
    stays_member: bool,
}

impl ServedWorkload {
    /// Waits for the instances' connections, and deregisters them unless the host stays a member of the mesh.
    ///
    /// They stay as a last resort until just before the exit, because a restart cannot replace a service's only instance until then.
    async fn withdraw(mut self, tasks: &AgentTasks, control: &ControlConnection, drain_timeout: Duration) {
        if self.stays_member {
            tracing::info!(
                "the host has packet rules, so its instances stay in the mesh for an hour; `weft service deregister` removes them"
            );
        }
        // Older nodes would keep sending new calls to a draining instance.
        if control.is_open() {
            let within = drain_timeout.saturating_sub(DEREGISTRATION_TIME);
            let _ = timeout(within, tasks.released.run_until_cancelled(self.stay_as_last_resort(tasks))).await;
        }
        let is_released = tasks.released.is_cancelled();
        let has_drained = self.registrations.len() > self.offer.ports.len() && !is_released;

        if self.stays_member {
            self.registrations.into_iter().for_each(|mut lease| lease.stays_member = true);
            return tasks.connections.wait().await;
        }
        // If the successor has registered first, the instance stays.
        if is_released {
            sleep(PROPAGATION_TIME).await;
        }
        registration::close_all(self.registrations).await;
        if has_drained {
            // A connection that has just arrived must not keep the only instance away for long.
            let _ = timeout(PROPAGATION_TIME, tasks.connections.wait()).await;
        } else {
            sleep(PROPAGATION_TIME).await;
            tasks.connections.wait().await;
        }
    }

    async fn stay_as_last_resort(&mut self, tasks: &AgentTasks) {
        let flag = Some(weft_common::instance_metadata::DRAINING_KEY);
        let registering = registration::register_all(&self.offer, &self.inbound, &self.zone, flag);
        if let Ok(Ok(draining)) = timeout(PROPAGATION_TIME * 3, registering).await {
            self.registrations.extend(draining);
            sleep(PROPAGATION_TIME).await;
            tasks.connections.wait().await;
        }
    }
}

/// The tasks of a running agent. Cheap to clone.
#[derive(Clone)]
struct AgentTasks {
    all: Tasks,
    /// The workload's connections, for which a stop waits.
    connections: TaskTracker,
    /// Closes the listeners.
    released: CancellationToken,
    starts: Arc<ServerStarts>,
}

impl AgentTasks {
    /// Spawns work that a successor takes over, and that two agents must not do at once.
    fn spawn_until_released(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let task = self.released.clone().run_until_cancelled_owned(task);
        self.all.spawn(name, async move { task.await.unwrap_or_default() });
    }

    fn accept<F>(
        &self,
        listener: Box<dyn Listener>,
        limits: ConnectionLimits,
        serve: impl Fn(Connection, ConnectionPermit) -> F + Send + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let acceptor = Acceptor::new("agent", listener, limits, AcceptMetrics::default(), self.released.clone());
        let serve = move |connection, permit, _| serve(connection, permit);
        self.all.spawn("accept", acceptor.serve(self.all.clone(), "connection", serve));
    }
}
