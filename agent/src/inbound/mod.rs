//! Accepts TLS connections from nodes and from other agents, and relays them to the workload.

mod caller_address;
mod callers;
mod grants;
mod identified;
mod listeners;
mod ports;
mod proxy_protocol;
mod starts;
mod workload;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use rustls::{RootCertStore, ServerConfig};
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::io::InspectWriter;
use weft_host::{Connection, ConnectionPermit, Host, Io, Listener};
use weft_tls::{ClientAuth, Credentials, PkiError};
use weft_tunnel::messages::{self, IdentifiedRequest, PeerHello, peer_hello};
use weft_tunnel::{CHECK_ALPN, DIRECT_ALPN, GRANTS_ALPN, IDENTIFIED_ALPN, RELAYED_ALPN, WORKLOAD_CONNECTED};

use crate::bypasses::MeshAddress;
use crate::control::ControlConnection;
use crate::nodes::NodeDialer;
use crate::socket::{self, PlainSocket};
use crate::state::OwnKey;
use crate::{AgentTasks, INBOUND_LIMITS, heartbeats};
pub(crate) use caller_address::CallerDialer;
pub use caller_address::{FLIPPED_PORT_BIT, SourceRules};
pub(crate) use grants::Grants;
use grants::{Peer, REFUSAL_WAIT};
use identified::Signatures;
pub(crate) use ports::WorkloadPorts;
pub use starts::ListListeners;
pub(crate) use starts::ServerStarts;
use workload::WorkloadPort;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

type PeerTls = Box<TlsStream<Box<dyn Io>>>;

pub(crate) struct InboundRelay {
    host: Arc<dyn Host>,
    pub(crate) tasks: AgentTasks,
    pub(crate) key: Arc<OwnKey>,
    pub(crate) control: Arc<ControlConnection>,
    ports: WorkloadPorts,
    /// `None` until the cluster's CAs are known.
    for_nodes: watch::Sender<Option<NodeConfigs>>,
    /// Requests no certificate, because a grant authenticates the caller. It shares no TLS sessions with `for_nodes`.
    for_agents: Arc<ServerConfig>,
    grants: Arc<Grants>,
}

/// rustls rejects a client that offers only other ALPN identifiers than the server's, so calls need a configuration without any.
#[derive(Clone)]
pub(crate) struct NodeConfigs {
    for_calls: Arc<ServerConfig>,
    for_grants: Arc<ServerConfig>,
    signatures: Arc<Signatures>,
}

/// The purpose of a connection.
enum Purpose {
    /// A node's calls or health check.
    Calls,
    /// A node's check whether the workload accepts connections.
    Check,
    /// A node's grant channel.
    Grants,
    /// Another agent's request for a connection by the table.
    Identified(IdentifiedRequest),
    /// Another agent's granted connection, or its heartbeats.
    Peer { hello: PeerHello, is_relayed: bool },
}

impl InboundRelay {
    pub(crate) fn new(
        control: Arc<ControlConnection>,
        ports: WorkloadPorts,
        tasks: AgentTasks,
        grants: Grants,
    ) -> Result<InboundRelay, PkiError> {
        let (host, key) = (control.nodes.host.clone(), control.nodes.key.clone());
        let credentials = weft_tls::credentials(&key.ca_pem, &key.certificate)?;
        let mut for_agents =
            weft_tls::server(&host, &credentials, ClientAuth::Disabled, &[DIRECT_ALPN]).map_err(invalid)?;
        for_agents.send_tls13_tickets = 2;
        Ok(InboundRelay {
            grants: Arc::new(grants),
            host,
            tasks,
            key,
            control,
            ports,
            for_nodes: watch::Sender::new(None),
            for_agents: Arc::new(for_agents),
        })
    }

    /// Accepts connections until the agent releases its ports.
    pub(crate) fn start(self: &Arc<Self>, listeners: Vec<Box<dyn Listener>>, nodes: &NodeDialer) {
        self.tasks.all.spawn("node CAs", self.clone().trust(nodes.node_cas.subscribe()));
        for listener in listeners {
            let relay = self.clone();
            self.tasks
                .accept(listener, INBOUND_LIMITS, move |connection, permit| relay.clone().relay(connection, permit));
        }
    }

    /// Accepts the certificates of each new value of `node_cas`.
    async fn trust(self: Arc<Self>, mut node_cas: watch::Receiver<Vec<CertificateDer<'static>>>) {
        node_cas.mark_changed();
        while node_cas.changed().await.is_ok() {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(node_cas.borrow().iter().cloned());
            if roots.is_empty() {
                continue;
            }
            match self.node_configs(roots) {
                Ok(configs) => drop(self.for_nodes.send_replace(Some(configs))),
                Err(error) => tracing::warn!(%error, "cannot use the cluster's CAs"),
            }
        }
    }

    fn node_configs(&self, roots: RootCertStore) -> Result<NodeConfigs, PkiError> {
        let credentials =
            Credentials { roots: Arc::new(roots), ..weft_tls::credentials(&self.key.ca_pem, &self.key.certificate)? };
        let mut for_calls =
            weft_tls::server(&self.host, &credentials, ClientAuth::RequiredWithTls13, &[]).map_err(invalid)?;
        // Nodes do not resume sessions with instances.
        for_calls.send_tls13_tickets = 0;
        let mut for_grants = for_calls.clone();
        for_grants.alpn_protocols = vec![GRANTS_ALPN.to_vec(), RELAYED_ALPN.to_vec()];
        let signatures = Arc::new(Signatures::new(credentials.roots));
        Ok(NodeConfigs { for_calls: Arc::new(for_calls), for_grants: Arc::new(for_grants), signatures })
    }

    pub(crate) fn has_packet_rules(&self) -> bool {
        self.grants.source_rules().is_some_and(SourceRules::are_installed)
    }

    /// Waits until nodes can be recognised.
    pub(crate) async fn ready(&self) -> NodeConfigs {
        let configs = self.for_nodes.subscribe().wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        configs.expect("the sender outlives the wait")
    }

    async fn relay(self: Arc<Self>, connection: Connection, permit: ConnectionPermit) {
        let Connection { io, remote } = connection;
        let ended = match permit.handshake(HANDSHAKE_TIMEOUT, Box::pin(self.accept(io))).await {
            Some(Ok((io, purpose))) => {
                let node = node_name(&io);
                tokio::select! {
                    biased;
                    () = self.control.cut_off.await_outdated(node.as_deref().unwrap_or_default()), if node.is_some() => {
                        Err(io::Error::other("its node is cut off from the cluster"))
                    }
                    ended = self.serve(io, remote, purpose) => ended,
                }
            }
            Some(Err(error)) => Err(error),
            None => Err(io::ErrorKind::TimedOut.into()),
        };
        if let Err(error) = ended {
            tracing::debug!(%remote, %error, "an inbound connection failed");
        }
    }

    /// The purpose follows from the configuration that the handshake has used, and so from how the client has authenticated.
    async fn accept(&self, io: Box<dyn Io>) -> io::Result<(PeerTls, Purpose)> {
        weft_host::set_keepalive(&*io, heartbeats::KEEPALIVE_IDLE, heartbeats::NODE_SILENCE_MAX);
        let start = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), socket::for_tls(io)).await?;
        let alpn = start.client_hello().alpn().and_then(|mut offered| offered.next()).unwrap_or_default().to_vec();
        let config = match &alpn[..] {
            DIRECT_ALPN => self.for_agents.clone(),
            IDENTIFIED_ALPN => self.key.server.clone(),
            GRANTS_ALPN | RELAYED_ALPN => self.ready().await.for_grants,
            _ => self.ready().await.for_calls,
        };

        let mut io = Box::new(start.into_stream(config).await?);
        if let (DIRECT_ALPN | IDENTIFIED_ALPN, Some(socket)) = (&alpn[..], socket::beneath_tls(&**io.get_ref().0)) {
            weft_host::set_keepalive(socket, heartbeats::KEEPALIVE_IDLE, heartbeats::AGENT_SILENCE_MAX);
        }
        let purpose = match &alpn[..] {
            DIRECT_ALPN => Purpose::Peer { hello: messages::read(&mut io).await?, is_relayed: false },
            IDENTIFIED_ALPN => match messages::read(&mut io).await? {
                PeerHello { kind: Some(peer_hello::Kind::Identified(request)) } => Purpose::Identified(request),
                hello => Purpose::Peer { hello, is_relayed: false },
            },
            RELAYED_ALPN => Purpose::Peer { hello: messages::read(&mut io).await?, is_relayed: true },
            GRANTS_ALPN => Purpose::Grants,
            CHECK_ALPN => Purpose::Check,
            _ => Purpose::Calls,
        };
        Ok((io, purpose))
    }

    async fn serve(&self, io: PeerTls, remote: SocketAddr, purpose: Purpose) -> io::Result<()> {
        let port = io.get_ref().1.server_name().and_then(|name| self.ports.select(name));
        let port = port.ok_or_else(|| io::Error::other("unknown TLS server name"));
        match purpose {
            Purpose::Calls => self.tasks.connections.track_future(self.relay_calls(io, &*port?, remote)).await,
            Purpose::Check => tokio::time::timeout(HANDSHAKE_TIMEOUT, self.check(io, &*port?, remote)).await?,
            Purpose::Grants => Box::pin(self.grants.serve_channel(io, &port?, remote)).await,
            Purpose::Identified(request) => {
                self.serve_identified(Peer { io, remote, is_relayed: false }, request).await
            }
            // Its grant has selected the port.
            Purpose::Peer { hello, is_relayed } => self.grants.serve_peer(Peer { io, remote, is_relayed }, hello).await,
        }
    }

    /// The guard keeps the connection out of the bypass reports.
    async fn connect(&self, port: &WorkloadPort, node: SocketAddr) -> io::Result<(Box<dyn Io>, Option<MeshAddress>)> {
        let connected = self.grants.connect(port, node, None, None).await;
        match &connected {
            // A port that the host forwards to a container has no listener.
            Ok((connection, _)) => self.tasks.starts.mark_started(connection.remote.port()),
            Err(error) if port.is_of_pod() || error.kind() == io::ErrorKind::PermissionDenied => {}
            Err(_) => self.tasks.starts.mark_stopped(port.addresses(&self.host, node)),
        }
        connected.map(|(connection, in_mesh)| (connection.io, in_mesh))
    }

    /// Confirms that the workload accepts connections, and relays nothing.
    async fn check(&self, mut node: PeerTls, port: &WorkloadPort, remote: SocketAddr) -> io::Result<()> {
        self.grants.check_rules(port, remote)?;
        // The kubelet's probes decide whether a pod's application gets calls, so only its agent is checked.
        // Connections would fill a busy server's backlog, and MySQL blocks an address after 100 of them without a login.
        if port.is_of_pod() || port.has_listener(&self.host, remote).await {
            return confirm(&mut node).await;
        }
        // The host may forward the port to a container. A server that starts just now must not get a connection.
        if let Some((rules, address)) = self.grants.source_rules().zip(port.host_address(&self.host, remote)) {
            let probed = if self.tasks.starts.is_listening(address) { Ok(()) } else { rules.probe(address).await };
            probed.inspect_err(|_| self.tasks.starts.mark_stopped(port.addresses(&self.host, remote)))?;
            self.tasks.starts.mark_started(address.port());
            return confirm(&mut node).await;
        }

        let (mut io, _in_mesh) = self.connect(port, remote).await?;
        confirm(&mut node).await?;
        announce(port, &mut io).await?;
        drop(node);
        // Closing with an unread greeting would send a reset, which servers log.
        io.shutdown().await?;
        tokio::io::copy(&mut io, &mut tokio::io::sink()).await.map(drop)
    }

    /// The node sends nothing before the confirmation. If the workload is down, health checks therefore fail, and calls are retried.
    async fn relay_calls(&self, mut node: PeerTls, port: &WorkloadPort, remote: SocketAddr) -> io::Result<()> {
        let mut connecting = Box::pin(self.connect(port, remote));
        let prompt = tokio::time::timeout(REFUSAL_WAIT, &mut connecting).await.ok().transpose()?;
        confirm(&mut node).await?;
        let (mut io, _in_mesh) = match prompt {
            Some(connected) => connected,
            None => connecting.await?,
        };
        announce(port, &mut io).await?;

        if !port.is_tcp() {
            return weft_tunnel::relay(node, io).await.map(drop);
        }

        // An older node's health check sends nothing, and a reset after each would fill the server's log.
        let workload = PlainSocket::new(io);
        let mut has_sent = false;
        let relayed = weft_tunnel::relay(node, InspectWriter::new(&workload, |_| has_sent = true)).await;
        if relayed.is_ok() || !has_sent {
            workload.close();
        }
        relayed.map(drop)
    }
}

/// Returns the name of the node at the other end, or `None` for another agent.
fn node_name(io: &PeerTls) -> Option<String> {
    let tls = io.get_ref().1;
    if tls.alpn_protocol() == Some(IDENTIFIED_ALPN) {
        return None;
    }
    weft_tls::name_of(tls.peer_certificates()?.first()?)
}

/// Tells the node that the workload has not refused its connection.
async fn confirm(node: &mut PeerTls) -> io::Result<()> {
    node.write_u8(WORKLOAD_CONNECTED).await?;
    node.flush().await
}

/// Starts a connection that has no caller of its own.
async fn announce(port: &WorkloadPort, workload: &mut Box<dyn Io>) -> io::Result<()> {
    if port.has_proxy_protocol {
        workload.write_all(&proxy_protocol::local_header()).await?;
    }
    Ok(())
}

fn invalid(error: weft_tls::RustlsConfigError) -> PkiError {
    PkiError::Invalid(error.to_string())
}
