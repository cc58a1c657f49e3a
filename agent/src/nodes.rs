//! Opens tunnels: to a node in the agent's zone if possible, and to any other if that fails.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;
use weft_common::address::{connect_first, host_without_port};
use weft_common::rng::SeededRng;
use weft_host::{Host, Io};
use weft_sdk::{ErrorCode, Tls};
use weft_tunnel::messages::{AgentInstance, TableVersion};
use weft_tunnel::{AGENT_RELAY, CONTROL_API, TunnelRequest, TunnelResponse};

use crate::capture::NameAliases;
use crate::liveness::ActiveNodes;
use crate::lookups::LastLookups;
use crate::state::OwnKey;
pub(crate) use crate::tunnel::{Tunnel, TunnelError};
use crate::{Agent, socket};

/// The timeout for connecting to a node, including TLS.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for a node's response, before which it may try several instances.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between updates of the nodes, their CAs and the TLS files.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// The interval between attempts after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The number of nodes that one tunnel tries in the agent's zone, in the other zones, and among the configured servers.
const ATTEMPTS_PER_RANK: usize = 3;
/// How often a new token is sent to each address, at doubling intervals from 1 s. A load balancer may choose another node each time.
const RENEWAL_ROUNDS: u32 = 10;

pub(crate) struct NodeDialer {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) token: watch::Receiver<String>,
    pub(crate) node_cas: watch::Sender<Vec<CertificateDer<'static>>>,
    pub(crate) destinations: Mutex<KnownDestinations>,
    pub(crate) name_aliases: NameAliases,
    pub(crate) key: Arc<OwnKey>,
    /// A node's last description of the cluster.
    pub(crate) description: watch::Sender<Option<TunnelResponse>>,
    /// What open tunnels tell their nodes.
    updates: watch::Sender<TunnelRequest>,
    pub(crate) active: ActiveNodes,
    /// The fields that all requests share.
    template: TunnelRequest,
    tls_files: Option<Tls>,
    tls: Mutex<Option<Arc<ClientConfig>>>,
    nodes: Mutex<NodeList>,
    lookups: LastLookups,
    /// Notified after a move to another cluster, whose CAs the agent does not know yet.
    refresh_wanted: Notify,
}

/// The destinations of redirected connections, as a node last described them.
#[derive(Default)]
pub(crate) struct KnownDestinations {
    pub(crate) aliases: BTreeSet<SocketAddr>,
    pub(crate) own_ports: BTreeMap<u32, String>,
}

#[derive(Default)]
struct NodeList {
    zone: String,
    servers: Vec<String>,
    /// The nodes' zones, by address.
    members: BTreeMap<String, String>,
    /// These come last until a probe succeeds, so that the workload waits for each only once.
    failed: BTreeSet<String>,
    /// The addresses at which tunnels may be open.
    used: BTreeSet<String>,
    /// Counts the moves to a cluster that has taken over.
    moves: u64,
}

impl NodeList {
    /// Returns the addresses to try, in order.
    fn candidates(&self, seed: u64) -> Vec<String> {
        let mut rng = SeededRng::new(seed);
        let in_zone =
            |is_own: bool| self.members.iter().filter(move |(_, zone)| (**zone == self.zone) == is_own).map(|it| it.0);
        let ranks: [Vec<&String>; 3] =
            [in_zone(true).collect(), in_zone(false).collect(), self.servers.iter().collect()];
        let mut candidates = Vec::new();
        for mut rank in ranks {
            rank.retain(|address| !candidates.contains(*address));
            rank.sort_by_cached_key(|address| (self.failed.contains(*address), rng.below(1 << 32)));
            candidates.extend(rank.into_iter().take(ATTEMPTS_PER_RANK).cloned());
        }
        candidates.sort_by_key(|address| self.failed.contains(address));
        candidates
    }

    /// Returns a random failed node, after forgetting those that have left.
    fn next_probe(&mut self, seed: u64) -> Option<String> {
        self.failed.retain(|address| self.members.contains_key(address) || self.servers.contains(address));
        self.failed.iter().nth((seed as usize).checked_rem(self.failed.len())?).cloned()
    }
}

impl NodeDialer {
    pub(crate) fn new(host: Arc<dyn Host>, agent: &Agent, key: OwnKey) -> Result<NodeDialer, weft_sdk::Error> {
        Ok(NodeDialer {
            host,
            token: agent.token.clone(),
            node_cas: watch::Sender::default(),
            destinations: Mutex::default(),
            name_aliases: NameAliases::default(),
            description: watch::Sender::new(None),
            updates: watch::Sender::default(),
            active: ActiveNodes::default(),
            template: TunnelRequest {
                namespace: agent.namespace.clone(),
                agent_id: key.agent_id.clone().into(),
                captures: agent.captures(),
                serves_pod: agent.pod.is_some(),
                follows_redirects: true,
                ..TunnelRequest::default()
            },
            key: Arc::new(key),
            lookups: LastLookups::default(),
            refresh_wanted: Notify::new(),
            tls_files: agent.tls.clone(),
            tls: Mutex::new(agent.tls.as_ref().map(|files| files.config(&[])).transpose()?),
            nodes: Mutex::new(NodeList {
                zone: agent.zone.clone(),
                servers: agent.servers.clone(),
                ..NodeList::default()
            }),
        })
    }

    /// Returns the client addresses of the usable nodes.
    pub(crate) fn members(&self) -> Vec<String> {
        self.nodes.lock().members.keys().cloned().collect()
    }

    /// Returns whether the cluster has listed a usable node at this address.
    pub(crate) fn is_member(&self, address: &str) -> bool {
        self.nodes.lock().members.contains_key(address)
    }

    /// Returns whether a node responds on a new connection, or refuses it, as it does while it finishes its last calls.
    pub(crate) async fn responds(&self, address: &str) -> bool {
        let request = TunnelRequest { captures: false, ..self.template.clone() };
        let responds = match timeout(CONNECT_TIMEOUT, self.request(address, &request)).await {
            Ok(Ok(_)) => true,
            Ok(Err(error)) => error.kind() == io::ErrorKind::ConnectionRefused,
            Err(_) => false,
        };
        if !responds {
            self.mark_failed(address);
        }
        responds
    }

    /// Returns false if a node confirms that it has a majority, or all changes that a table at `version` has.
    pub(crate) async fn may_be_behind(&self, address: &str, version: TableVersion) -> bool {
        let request = TunnelRequest { captures: false, accepts_isolated: Some(version), ..self.template.clone() };
        match timeout(CONNECT_TIMEOUT, self.request(address, &request)).await {
            Ok(Ok((_, response))) => response.error.is_some_and(|error| error.code() == ErrorCode::NotReady),
            Ok(Err(_)) | Err(_) => true,
        }
    }

    /// Tries a node last until a probe finds that it works.
    pub(crate) fn mark_failed(&self, address: &str) {
        self.nodes.lock().failed.insert(address.to_owned());
    }

    /// Returns the name under which other agents know this one.
    pub(crate) fn caller_id(&self) -> Vec<u8> {
        weft_tunnel::caller_id(&self.template.agent_id)
    }

    /// Opens a tunnel to the destination of `request`. `failure` is the error with which one node has already failed to reach it.
    pub(crate) async fn open(
        &self,
        request: &TunnelRequest,
        failure: Option<TunnelError>,
    ) -> Result<Tunnel, TunnelError> {
        let TunnelRequest { namespace, agent_id, captures, serves_pod, follows_redirects, .. } = self.template.clone();
        let request = TunnelRequest { namespace, agent_id, captures, serves_pod, follows_redirects, ..request.clone() };
        let updates = self.updates.subscribe();
        let (address, io, response) = self.open_at_any(&request, failure).await?;
        self.nodes.lock().used.insert(address.clone());
        // A load balancer must detect the loss of the nodes behind it.
        let node = if self.is_member(&address) { self.active.get_or_insert(&address) } else { Arc::default() };
        Ok(Tunnel { io, is_tcp_service: response.is_tcp_service, node, updates })
    }

    /// Opens a tunnel to the agent of an instance.
    pub(crate) async fn open_to_agent(
        &self,
        instance: AgentInstance,
        is_heartbeat: bool,
    ) -> Result<Tunnel, TunnelError> {
        let destination = AGENT_RELAY.to_owned();
        self.open(&TunnelRequest { destination, instance: Some(instance), is_heartbeat, ..Default::default() }, None)
            .await
    }

    /// Opens a control connection, and also returns the node's address. With `accepts_isolated`, the node needs no majority.
    pub(crate) async fn open_control(
        &self,
        token: String,
        accepts_isolated: Option<TableVersion>,
    ) -> Result<(String, Box<dyn Io>, TunnelResponse), TunnelError> {
        let destination = CONTROL_API.to_owned();
        let fingerprint = self.key.fingerprint.to_vec().into();
        let request = TunnelRequest { destination, token, fingerprint, accepts_isolated, ..self.template.clone() };
        self.open_at_any(&request, None).await
    }

    async fn open_at_any(
        &self,
        request: &TunnelRequest,
        service_failure: Option<TunnelError>,
    ) -> Result<(String, Box<dyn Io>, TunnelResponse), TunnelError> {
        let moves = self.nodes.lock().moves;
        match self.open_at_candidates(request, service_failure).await {
            Err(_) if self.nodes.lock().moves != moves => self.open_at_candidates(request, None).await,
            result => result,
        }
    }

    async fn open_at_candidates(
        &self,
        request: &TunnelRequest,
        mut service_failure: Option<TunnelError>,
    ) -> Result<(String, Box<dyn Io>, TunnelResponse), TunnelError> {
        let candidates = self.nodes.lock().candidates(self.host.random_id());
        let mut failures = Vec::new();
        let mut denial = None;
        for address in candidates {
            match self.open_at(&address, request).await {
                Ok((io, response)) => return Ok((address, io, response)),
                Err(TunnelError::NodeFailed(reason)) => failures.push(reason),
                // A new token may not have reached this node yet.
                Err(error @ TunnelError::Unauthenticated(_)) => denial = Some(error),
                // If two nodes cannot call the service, more attempts would only add to its load.
                Err(error) if !error.is_final() && service_failure.is_none() => service_failure = Some(error),
                Err(error) => return Err(error),
            }
        }
        Err(service_failure.or(denial).unwrap_or_else(|| TunnelError::NodeFailed(failures.join("; "))))
    }

    async fn open_at(
        &self,
        address: &str,
        request: &TunnelRequest,
    ) -> Result<(Box<dyn Io>, TunnelResponse), TunnelError> {
        let response = self.request(address, request).await;
        if let Ok((_, response)) = &response {
            self.follow_redirect(address, &response.redirect_addresses);
        }
        let result = match response {
            Ok((io, response)) if response.error.is_none() => Ok((io, response)),
            Ok((_, response)) => Err(match TunnelError::of(response).expect("it has an error") {
                TunnelError::NodeFailed(reason) => TunnelError::NodeFailed(format!("{address}: {reason}")),
                error => error,
            }),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                Err(TunnelError::NodeFailed(format!("nothing listens on {address}")))
            }
            Err(error) => Err(TunnelError::NodeFailed(weft_sdk::explain(address, &error))),
        };
        match result {
            Err(TunnelError::NodeFailed(_)) => self.mark_failed(address),
            _ => drop(self.nodes.lock().failed.remove(address)),
        }
        result
    }

    /// Replaces the members with the nodes of the cluster that has taken over from the node at `from`.
    fn follow_redirect(&self, from: &str, addresses: &[String]) {
        let mut nodes = self.nodes.lock();
        // After the move, the configured servers still redirect.
        let has_moved = !nodes.members.contains_key(from) && addresses.iter().any(|it| nodes.members.contains_key(it));
        if addresses.is_empty() || has_moved {
            return;
        }
        tracing::info!(?addresses, "moving to the cluster that has taken over");
        nodes.members = addresses.iter().map(|address| (address.clone(), String::new())).collect();
        nodes.failed.retain(|address| !addresses.contains(address));
        nodes.moves += 1;
        self.refresh_wanted.notify_one();
    }

    /// Sends the current token, unless the request has one.
    async fn request(&self, address: &str, request: &TunnelRequest) -> io::Result<(Box<dyn Io>, TunnelResponse)> {
        // The kernel would deliver abandoned requests after an outage, and each opens a connection to a server.
        let resets = request.destination == CONTROL_API;
        let connected =
            timeout(CONNECT_TIMEOUT, self.connect(address, resets)).await.unwrap_or_else(|late| Err(late.into()));
        let mut io = connected.inspect_err(|_| self.lookups.forget(address))?;
        let mut request = request.clone();
        if request.token.is_empty() {
            request.token = self.token.borrow().clone();
        }
        let response = timeout(RESPONSE_TIMEOUT, weft_tunnel::open(&mut io, &request)).await??;
        Ok((io, response))
    }

    async fn connect(&self, address: &str, resets: bool) -> io::Result<Box<dyn Io>> {
        match self.connect_once(address, resets).await {
            // The node may have a certificate from a CA that was added to the file since it was read.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                self.read_tls_files().await;
                self.connect_once(address, resets).await
            }
            result => result,
        }
    }

    async fn read_tls_files(&self) {
        let Some(files) = self.tls_files.clone() else { return };
        match self.host.run_blocking(move || files.config(&[])).await {
            Ok(config) => *self.tls.lock() = Some(config),
            Err(error) => tracing::warn!(%error, "keeping the previous TLS certificates"),
        }
    }

    async fn connect_once(&self, address: &str, resets: bool) -> io::Result<Box<dyn Io>> {
        let resolved = self.lookups.resolve(address, self.host.resolve(address)).await?;
        let io = connect_first(resolved, |at| self.host.connect(at), sleep).await?.io;
        weft_host::set_reset_on_close(&*io, resets);
        let Some(config) = self.tls.lock().clone() else { return Ok(io) };
        let name = ServerName::try_from(host_without_port(address).to_owned()).map_err(io::Error::other)?;
        Ok(Box::new(TlsConnector::from(config).connect(name, socket::for_tls(io)).await?))
    }

    /// Has the open tunnels send each new token, and ask their clients to reconnect once the ports are `released`.
    pub(crate) async fn update_tunnels(self: Arc<Self>, released: CancellationToken) {
        let mut token = self.token.clone();
        let mut is_draining = false;
        loop {
            tokio::select! {
                biased;
                Ok(()) = token.changed() => {}
                () = released.cancelled(), if !is_draining => is_draining = true,
                else => return,
            }
            self.updates.send_replace(TunnelRequest {
                token: token.borrow().clone(),
                is_draining,
                ..Default::default()
            });
        }
    }

    /// Sends each new token to the nodes on connections of its own, because a half-closed or blocked tunnel cannot carry it.
    pub(crate) async fn renew_tokens(self: Arc<Self>) {
        let mut token = self.token.clone();
        let request = TunnelRequest { captures: false, ..self.template.clone() };
        let mut round = RENEWAL_ROUNDS;
        loop {
            tokio::select! {
                biased;
                Ok(()) = token.changed() => round = 0,
                () = sleep(Duration::from_secs(1 << round)), if round + 1 < RENEWAL_ROUNDS => round += 1,
                else => return,
            }
            let used = self.nodes.lock().used.clone();
            let results = join_all(used.iter().map(|address| self.request(address, &request))).await;
            for (address, result) in used.iter().zip(results) {
                if result.is_err() && round + 1 == RENEWAL_ROUNDS {
                    self.nodes.lock().used.remove(address);
                }
            }
        }
    }

    /// Follows the cluster's nodes and CAs, and probes the nodes that have failed. Never returns.
    pub(crate) async fn refresh_periodically(self: Arc<Self>) {
        let mut due = Instant::now();
        loop {
            if due <= Instant::now() {
                match self.refresh().await {
                    Ok(()) => due = Instant::now() + REFRESH_INTERVAL,
                    Err(error) => tracing::warn!(%error, "cannot list the cluster's nodes; retrying"),
                }
            }
            if timeout(RETRY_INTERVAL, self.refresh_wanted.notified()).await.is_ok() {
                due = Instant::now();
                continue;
            }

            let probed = self.nodes.lock().next_probe(self.host.random_id());
            if let Some(address) = probed
                && let Err(error) = self.open_at(&address, &self.template).await
            {
                tracing::debug!(%error, "a node is still unavailable");
            }
        }
    }

    pub(crate) async fn refresh(&self) -> Result<(), TunnelError> {
        self.read_tls_files().await;
        let (.., cluster) = self.open_at_any(&self.template, None).await?;
        self.describe(cluster);
        Ok(())
    }

    pub(crate) fn describe(&self, mut cluster: TunnelResponse) {
        // Only an alias at one of Weft's own ports is ever looked up.
        let is_at_own_port = |alias: SocketAddr| cluster.own_ports.contains_key(&alias.port().into());
        cluster.captured_aliases.retain(|alias| alias.parse().is_ok_and(is_at_own_port));
        let aliases = cluster.captured_aliases.iter().filter_map(|alias| alias.parse().ok()).collect();
        self.name_aliases.replace(cluster.name_aliases.clone());
        *self.destinations.lock() = KnownDestinations { aliases, own_ports: cluster.own_ports.clone() };
        self.nodes.lock().members.clone_from(&cluster.zones);
        self.node_cas.send_replace(cluster.node_cas.iter().map(|ca| ca.to_vec().into()).collect());
        self.description.send_if_modified(|last| last.replace(cluster) != *last);
    }
}

#[cfg(test)]
mod tests {
    use tokio_rustls::TlsAcceptor;
    use weft_host::disk::OsDisk;
    use weft_host::production::Production;
    use weft_tls::{Authority, ClientAuth};

    use super::*;

    #[tokio::test]
    async fn trusts_a_ca_as_soon_as_it_is_in_the_file() {
        let host: Arc<dyn Host> = Arc::new(Production::new(Arc::new(OsDisk)));
        let [first, second] = ["first", "second"].map(|name| Authority::create(&*host, name).expect("a valid setup"));
        let certificate = second.issue(&*host, "node", &[], &[[127, 0, 0, 1].into()]).expect("a valid setup");
        let credentials = weft_tls::credentials(&second.issued().cert_pem, &certificate).expect("a valid setup");
        let acceptor = TlsAcceptor::from(Arc::new(
            weft_tls::server(&host, &credentials, ClientAuth::Disabled, &[]).expect("a valid setup"),
        ));
        let mut listener = host.listen(([127, 0, 0, 1], 0).into()).await.expect("a valid setup");
        let address = listener.local_addr().to_string();
        tokio::spawn(async move {
            while let Ok(connection) = listener.accept().await {
                let _ = acceptor.accept(connection.io).await;
            }
        });

        let file = std::env::temp_dir().join(format!("weft-agent-ca-{:x}.pem", host.random_id()));
        std::fs::write(&file, first.issued().cert_pem).expect("a valid setup");
        let agent = Agent {
            servers: Vec::new(),
            tls: Some(Tls::default().ca_file(&file)),
            token: watch::channel(String::new()).1,
            namespace: String::new(),
            zone: String::new(),
            upstreams: Vec::new(),
            inbound: None,
            pod: None,
            drain_timeout: Duration::ZERO,
            platform: crate::Platform::default(),
        };
        let key = OwnKey::generate(&host, &[]).expect("a valid setup");
        let nodes = NodeDialer::new(host, &agent, key).expect("a valid setup");
        let before = nodes.connect(&address, false).await.is_ok();
        std::fs::write(&file, first.issued().cert_pem + &second.issued().cert_pem).expect("a valid setup");
        let after = nodes.connect(&address, false).await.is_ok();
        std::fs::remove_file(&file).expect("a valid setup");
        assert_eq!((before, after), (false, true));
    }

    #[test]
    fn tries_its_zone_first_and_failed_nodes_last() {
        let members =
            [("a1", "a"), ("a2", "a"), ("b1", "b")].map(|(address, zone)| (address.into(), zone.into())).into();
        let mut nodes =
            NodeList { zone: "a".into(), servers: vec!["lb".into(), "b1".into()], members, ..NodeList::default() };
        let orders = |nodes: &NodeList| {
            Vec::from_iter((0..20).map(|seed| nodes.candidates(seed).join(" ")).collect::<BTreeSet<_>>())
        };
        assert_eq!(orders(&nodes), ["a1 a2 b1 lb", "a2 a1 b1 lb"]);

        nodes.failed = ["a1".into(), "gone".into()].into();
        assert_eq!(orders(&nodes), ["a2 b1 lb a1"]);
        assert_eq!(nodes.next_probe(1).as_deref(), Some("a1"));
    }
}
