//! Carries the connections that nodes have granted, or the table has admitted.
//!
//! The agent connects to its workload before it confirms a grant, so the node can still choose another instance. The caller then
//! claims that connection with the grant's secret.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncWriteExt, split};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, oneshot};
use tokio::time::{sleep, timeout};
use weft_host::{Connection, FairShare, FairShares, Host};
use weft_tunnel::messages::{self, CallerIdentity, GrantRequest, GrantResponse, PeerHello, PeerVerdict, peer_hello};

use super::caller_address::source_of;
use super::callers::{Callers, Permission};
use super::workload::WorkloadPort;
use super::{CallerDialer, PeerTls, SourceRules, proxy_protocol};
use crate::AgentTasks;
use crate::bypasses::MeshAddress;
use crate::control::ControlConnection;
use crate::heartbeats::Side;
use crate::socket::PlainSocket;

/// The most granted connections.
const CONNECTIONS_MAX: u32 = 10_000;
/// The time in which the workload must accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for which a node waits for that. A server with a full backlog is busy, and the node must not take it for dead.
pub(super) const REFUSAL_WAIT: Duration = Duration::from_millis(300);
/// The time in which the caller must claim it.
const GRANT_TTL: Duration = Duration::from_secs(15);
/// After this, the caller has probably given up, so the workload's connection is closed. It counts towards the server's limit.
const UNCLAIMED_TIME_MAX: Duration = Duration::from_secs(3);
const QUEUE_MAX: usize = 256;

/// Another agent's connection, or that of a node which relays for it.
pub(super) struct Peer {
    pub(super) io: PeerTls,
    pub(super) remote: SocketAddr,
    pub(super) is_relayed: bool,
}

impl Peer {
    /// An empty `refusal` admits the connection.
    pub(super) async fn send_verdict(&mut self, refusal: String) -> io::Result<()> {
        messages::write(&mut self.io, &PeerVerdict { refusal }).await
    }
}

/// A claimed connection, and a guard that keeps its place at the listener.
type Claim = (Peer, oneshot::Sender<()>);

pub(crate) struct Grants {
    host: Arc<dyn Host>,
    tasks: AgentTasks,
    callers: Callers,
    as_caller: Option<CallerDialer>,
    unclaimed: Mutex<BTreeMap<Vec<u8>, oneshot::Sender<Claim>>>,
    connections_max: u32,
    permits: Semaphore,
    shares: FairShares,
}

impl Grants {
    pub(crate) fn new(
        host: Arc<dyn Host>,
        tasks: AgentTasks,
        control: Arc<ControlConnection>,
        as_caller: Option<CallerDialer>,
        descriptors_max: Option<u64>,
    ) -> Grants {
        // Each connection has two descriptors, and a quarter of them stays for everything else.
        let connections_max = descriptors_max.map_or(u64::MAX, |max| max / 8 * 3).min(CONNECTIONS_MAX.into()) as u32;
        Grants {
            as_caller,
            host,
            callers: Callers::new(tasks.clone(), control),
            tasks,
            unclaimed: Mutex::default(),
            permits: Semaphore::new(connections_max as usize),
            connections_max,
            shares: FairShares::default(),
        }
    }

    /// Serves the grant channel of the node at `node`.
    pub(super) async fn serve_channel(
        self: &Arc<Self>,
        io: PeerTls,
        port: &Arc<WorkloadPort>,
        node: SocketAddr,
    ) -> io::Result<()> {
        let (mut from_node, to_node) = split(io);
        let (responses, queue) = mpsc::channel(QUEUE_MAX);
        let reading = async {
            loop {
                let request: GrantRequest = messages::read(&mut from_node).await?;
                if request.is_renewal {
                    self.callers.renew(&request, port);
                    let response = GrantResponse { id: request.id, ..GrantResponse::default() };
                    responses.send(response).await.map_err(io::Error::other)?;
                } else {
                    let granted = self.clone().grant(request, port.clone(), node, responses.clone());
                    self.tasks.all.spawn("granted connection", self.tasks.connections.track_future(granted));
                }
            }
        };
        tokio::select! {
            biased;
            () = self.tasks.released.cancelled() => Ok(()),
            ended = reading => ended,
            ended = messages::write_all(to_node, queue) => ended,
        }
    }

    pub(super) async fn serve_peer(&self, peer: Peer, hello: PeerHello) -> io::Result<()> {
        match hello.kind {
            Some(peer_hello::Kind::Secret(secret)) => {
                let claim = self.unclaimed.lock().remove(&secret[..]);
                let (open, closed) = oneshot::channel();
                if claim.is_none_or(|claim| claim.send((peer, open)).is_err()) {
                    return Err(io::Error::new(
                        io::ErrorKind::PermissionDenied,
                        "its grant is unknown, used or expired",
                    ));
                }
                // Nothing is sent on the channel.
                let _ = closed.await;
                Ok(())
            }
            Some(peer_hello::Kind::HeartbeatsOf(caller_id)) => {
                // A successor needs them for its own connections.
                let returning = self.callers.return_heartbeats(peer, caller_id.to_vec());
                self.tasks.released.run_until_cancelled(returning).await.unwrap_or(Ok(()))
            }
            Some(peer_hello::Kind::Identified(_)) | None => Err(io::Error::other("its first message is unknown")),
        }
    }

    /// Runs from a grant to the end of its connection.
    async fn grant(
        self: Arc<Self>,
        request: GrantRequest,
        port: Arc<WorkloadPort>,
        node: SocketAddr,
        responses: mpsc::Sender<GrantResponse>,
    ) {
        let response = GrantResponse { id: request.id, ..GrantResponse::default() };
        let identity = request.caller.clone().unwrap_or_default();
        let _place = match self.take_place(&identity) {
            Ok(place) => place,
            Err(failure) => {
                let connections_max = self.connections_max;
                return drop(responses.send(GrantResponse { failure, connections_max, ..response }).await);
            }
        };

        let permission = self.callers.admit(&request, &port);
        let seen_by_node = identity.address.parse().ok().map(|address: SocketAddr| address.ip());
        let dialled = request.dialled_ip.parse().ok();
        // Only the caller's own connection shows from where it reaches another address. No other instance could take that one anyway.
        let mut connecting = Box::pin(self.connect(&port, node, seen_by_node, None));
        let mut server = None;
        if dialled.is_none() {
            match timeout(REFUSAL_WAIT, &mut connecting).await {
                Ok(Err(error)) => {
                    return drop(responses.send(GrantResponse { failure: error.to_string(), ..response }).await);
                }
                connected => server = connected.ok(),
            }
        }
        let mut claiming = pin!(self.await_claim(response, responses));
        let mut reconnects = dialled.is_some();
        let claim = tokio::select! {
            biased;
            claim = &mut claiming => claim,
            () = sleep(UNCLAIMED_TIME_MAX), if server.is_some() => {
                (server, reconnects) = (None, true);
                claiming.await
            }
        };
        let Some((peer, _open)) = claim else { return };
        if reconnects {
            let caller = if peer.is_relayed { seen_by_node } else { Some(peer.remote.ip()) };
            connecting = Box::pin(self.connect(&port, node, caller, dialled));
        }
        let connected = match server {
            Some(connected) => connected,
            None => connecting.await,
        };
        let (server, _in_mesh) = match connected {
            Ok(connected) => connected,
            Err(error) => return tracing::debug!(%error, "cannot connect to the workload"),
        };

        let remote = peer.remote;
        if let Err(error) = self.carry(&request, &port, peer, server, permission).await {
            tracing::debug!(%remote, %error, "an inbound connection failed");
        }
    }

    /// Runs from the table's admission of a connection to its end. The caller tries another instance if the workload refuses it.
    pub(super) async fn serve_admitted(
        &self,
        request: GrantRequest,
        port: Arc<WorkloadPort>,
        mut peer: Peer,
        is_probe: bool,
    ) -> io::Result<()> {
        let _place = match self.take_place(&request.caller.clone().unwrap_or_default()) {
            Ok(place) => place,
            Err(failure) => return peer.send_verdict(failure).await,
        };
        // The route to the registered address leads to the same server as the route to a node.
        let registered = request.instance.as_ref().and_then(|instance| instance.address.parse().ok());
        let route = registered.unwrap_or(peer.remote);
        let mut connecting =
            Box::pin(self.connect(&port, route, Some(peer.remote.ip()), request.dialled_ip.parse().ok()));
        let prompt = match timeout(REFUSAL_WAIT, &mut connecting).await.ok().transpose() {
            Ok(prompt) => prompt,
            Err(error) => {
                return peer.send_verdict(format!("the agent cannot connect to its application: {error}")).await;
            }
        };
        peer.send_verdict(String::new()).await?;
        if is_probe {
            return Ok(());
        }
        let (server, _in_mesh) = match prompt {
            Some(connected) => connected,
            None => connecting.await?,
        };
        self.carry(&request, &port, peer, server, self.callers.admit(&request, &port)).await
    }

    fn take_place(&self, caller: &CallerIdentity) -> Result<(FairShare, SemaphorePermit<'_>), String> {
        let workload = workload_name(caller);
        let share = self.shares.take(&workload, self.permits.available_permits() as u64);
        let place = share.zip(self.permits.try_acquire().ok());
        place.ok_or_else(|| format!("{workload} holds its share of the agent's {} connections", self.connections_max))
    }

    /// Without a `permission`, a node relays the connection and supervises it.
    async fn carry(
        &self,
        request: &GrantRequest,
        port: &WorkloadPort,
        peer: Peer,
        server: Connection,
        permission: Option<Arc<Permission>>,
    ) -> io::Result<()> {
        let host = permission.as_ref().map(|_| self.callers.watch_host(request, &peer));
        let mut io = server.io;
        if port.has_proxy_protocol {
            let identity = request.caller.clone().unwrap_or_default();
            let seen_by_node = identity.address.parse().ok().filter(|_| peer.is_relayed);
            let header =
                proxy_protocol::header(seen_by_node.unwrap_or(peer.remote), server.remote, &identity.principal);
            io.write_all(&header).await?;
        }
        let workload = PlainSocket::new(io);
        let relay = weft_tunnel::relay(peer.io, &workload);
        match permission.zip(host) {
            Some((permission, host)) => {
                host.supervise(&workload, Side::Server, permission.revoked.cancelled(), relay).await?;
            }
            None => relay.await?,
        }
        workload.close();
        Ok(())
    }

    pub(super) fn source_rules(&self) -> Option<&dyn SourceRules> {
        self.as_caller.as_ref().map(|dialer| &*dialer.rules)
    }

    pub(super) fn check_rules(&self, port: &WorkloadPort, node: SocketAddr) -> io::Result<()> {
        port.check_rules(self.as_caller.as_ref(), node)
    }

    /// Connects from the address of the caller, or else of the node. Apache treats a connection from its own address as local.
    pub(super) async fn connect(
        &self,
        port: &WorkloadPort,
        node: SocketAddr,
        caller: Option<IpAddr>,
        dialled: Option<IpAddr>,
    ) -> io::Result<(Connection, Option<MeshAddress>)> {
        self.check_rules(port, node)?;
        let source =
            self.as_caller.as_ref().map(|dialer| (dialer, caller.unwrap_or_else(|| source_of(&*self.host, node))));
        timeout(CONNECT_TIMEOUT, port.connect_as(&self.host, node, source, dialled)).await?
    }

    async fn await_claim(&self, response: GrantResponse, responses: mpsc::Sender<GrantResponse>) -> Option<Claim> {
        let mut secret = vec![0; 32];
        self.host.entropy(&mut secret);
        let (claim, claimed) = oneshot::channel();
        self.unclaimed.lock().insert(secret.clone(), claim);

        let claiming = async {
            responses.send(GrantResponse { secret: secret.clone().into(), ..response }).await.ok()?;
            claimed.await.ok()
        };
        let claim = timeout(GRANT_TTL, claiming).await.ok().flatten();
        self.unclaimed.lock().remove(&secret);
        claim
    }
}

/// Returns a caller's principal, or its IP address if it has none.
fn workload_name(identity: &CallerIdentity) -> String {
    match identity.address.parse::<SocketAddr>() {
        Ok(address) if identity.principal == "anonymous" => address.ip().to_string(),
        _ => identity.principal.clone(),
    }
}
