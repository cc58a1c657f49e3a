//! The agent, which gives an unmodified workload an identity and TLS (ADR 036).
//!
//! It relays bytes and knows no policies. `outbound` carries each connection of the workload to a node in a tunnel. `inbound` accepts
//! connections from nodes only, and `registration` keeps the workload's instances in the registry. All sockets come from a [`Host`], so
//! the simulator runs the same code.

mod captured;
mod inbound;
mod listeners;
mod liveness;
mod name_aliases;
mod nodes;
mod outbound;
mod registration;
mod socket;
mod workload;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use weft_host::{AcceptMetrics, Acceptor, Connection, ConnectionLimits, ConnectionPermit, Host, Listener, Tasks};
use weft_sdk::{Client, HealthCheck, Tls};

pub use outbound::Destination;
pub use weft_tunnel::OWN_API;

use captured::CaptureRouter;
use inbound::InboundRelay;
use nodes::NodeDialer;

/// The limits of each listener. Further connections wait in its backlog.
const LIMITS: ConnectionLimits = ConnectionLimits { connections_max: 10_000, handshakes_max: 1_000 };
/// The time in which all nodes learn of a deregistration.
const PROPAGATION_TIME: Duration = Duration::from_secs(1);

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
    /// How long open connections can delay a stop.
    pub drain_timeout: Duration,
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
    /// Set while all instances are registered.
    pub registered: watch::Sender<bool>,
}

/// A port of the workload.
pub struct ServedPort {
    /// The service's name, such as `http:reviews`.
    pub service: String,
    /// The port, with its loopback address.
    pub address: SocketAddr,
    /// Whether connections use that address even if the server also listens on the host's own.
    pub is_loopback_forced: bool,
    /// The health check, which nodes run through the agent.
    pub check: HealthCheck,
    /// The metadata of this port's instance, in addition to [`Offer::metadata`].
    pub metadata: Vec<(String, String)>,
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
    /// Runs until `stop`, and then deregisters the workload and waits for its connections.
    ///
    /// # Errors
    /// Only for wrong settings. An unreachable cluster is retried.
    pub async fn run(self, host: Arc<dyn Host>, stop: CancellationToken) -> Result<(), AgentError> {
        let listeners = Listeners { tasks: Tasks::new(host.clone()), connections: TaskTracker::new() };
        let result = self.serve(host, &listeners, stop).await;
        listeners.tasks.stop(PROPAGATION_TIME).await;
        result
    }

    async fn serve(
        self,
        host: Arc<dyn Host>,
        listeners: &Listeners,
        stop: CancellationToken,
    ) -> Result<(), AgentError> {
        let nodes = Arc::new(NodeDialer::new(host.clone(), &self)?);
        listeners.tasks.spawn("nodes", nodes.clone().refresh_periodically());
        listeners.tasks.spawn("node liveness", liveness::check_periodically(nodes.clone()));
        listeners.tasks.spawn("token renewals", nodes.clone().renew_tokens());
        let router = Arc::new(CaptureRouter::new(nodes.clone(), self.servers));
        for (listener, destination) in self.upstreams {
            let upstream = Arc::new(outbound::Upstream {
                nodes: nodes.clone(),
                router: router.clone(),
                address: listener.local_addr(),
                destination,
            });
            listeners.serve(listener, move |connection, permit| upstream.clone().relay(connection, permit));
        }

        let mut registrations = Vec::new();
        if let Some((sockets, offer)) = self.inbound {
            let inbound = Arc::new(InboundRelay::new(host, &offer)?);
            listeners.tasks.spawn("node CAs", inbound.clone().trust(nodes.node_cas.subscribe()));
            for listener in sockets {
                let relay = inbound.clone();
                listeners.serve(listener, move |connection, permit| relay.clone().relay(connection, permit));
            }
            registrations = registration::follow(&offer, &inbound, &self.zone, &stop).await?;
        }
        stop.cancelled().await;

        // The listeners stay open, because a workload that finishes its requests may still make calls.
        let draining = async {
            if !registrations.is_empty() {
                registration::close_all(registrations).await;
                sleep(PROPAGATION_TIME).await;
            }
            listeners.connections.close();
            listeners.connections.wait().await;
        };
        if timeout(self.drain_timeout, draining).await.is_err() {
            tracing::warn!(connections = listeners.connections.len(), "closing connections after the drain timeout");
        }
        Ok(())
    }
}

struct Listeners {
    tasks: Tasks,
    connections: TaskTracker,
}

impl Listeners {
    fn serve<F>(&self, listener: Box<dyn Listener>, relay: impl Fn(Connection, ConnectionPermit) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let acceptor =
            Acceptor::new("agent", listener, LIMITS, AcceptMetrics::default(), self.tasks.stopping().clone());
        let connections = self.connections.clone();
        let tracked = move |connection, permit, _| connections.track_future(relay(connection, permit));
        self.tasks.spawn("accept", acceptor.serve(self.tasks.clone(), "connection", tracked));
    }
}
