//! Serves an agent's control connection, on which the node sends its table, and admits and supervises direct
//! connections (ADR 046, ADR 055).
//!
//! Each connection has a task, which ends when the agent closes it or the control connection ends. The agent's connections do not end
//! with that: it reports them to another node.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, BufReader, split};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use weft_cluster_base::caller::Caller;
use weft_host::{BoxFuture, FairShare};
use weft_net::budget::MemoryGrant;
use weft_proto::v1::Error;
use weft_tls::PrefixedIo;
use weft_tunnel::messages::{
    self, AgentInstance, AgentMessage, Bypass, CallerIdentity, CapturedChange, DirectRoute, NodeMessage, PodAgent,
    Supervise, TableVersion, agent_message, node_message,
};
use weft_tunnel::{TunnelRequest, TunnelResponse};

use super::{ClientListener, TunnelBackend, TunnelRejection};

/// The memory of one connection's task and call.
const CONNECTION_BYTES: u64 = 16 << 10;
/// Agents ping every 5 s.
const SILENCE_MAX: Duration = Duration::from_secs(20);
/// The most messages that wait to be written. Their senders wait then.
const QUEUE_MAX: usize = 256;
const ADDRESSES_PER_MESSAGE: usize = 1_000;

/// The agent at the other end of a control connection.
pub struct ControlAgent {
    /// Its identity, with the credential that it has presented.
    pub caller: Caller,
    /// The request that opened the connection, with the agent's namespace and ID.
    pub request: TunnelRequest,
    /// When its client certificate expires.
    pub certificate_expires_at: Option<Instant>,
}

/// An admitted direct connection.
pub struct DirectConnection {
    /// The way to the instance.
    pub route: DirectRoute,
    /// Dropping this ends the call.
    pub open: oneshot::Sender<()>,
    /// Resolves after `open` is dropped, or earlier with the reason why the call has ended.
    pub ended: BoxFuture<'static, Option<Error>>,
}

/// The addresses whose connections agents must redirect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CapturedAddresses {
    /// All aliases with an IP address, and all addresses that instances claim.
    pub addresses: Arc<BTreeSet<SocketAddr>>,
    /// Changes when the nodes or the aliases with a host name do.
    pub description_hash: u64,
    /// Some of the addresses that may lead to an instance or a TCP service that is down.
    pub down: Vec<SocketAddr>,
}

/// Decides on direct connections.
pub trait ControlBackend: Send + Sync {
    /// Checks that this node's registry is recent enough to end connections by, or else that the agent `accepts_isolated`.
    ///
    /// # Errors
    /// `NOT_READY`.
    fn check_current(&self, accepts_isolated: Option<TableVersion>) -> Result<(), Error>;
    /// Sends the agent its table, and each change of it, until `outgoing` closes.
    fn send_table<'a>(&'a self, agent: &'a ControlAgent, outgoing: &'a mpsc::Sender<NodeMessage>) -> BoxFuture<'a, ()>;
    /// Counts a connection that the agents' tables have admitted.
    fn count(&self, caller: &Caller, to: &AgentInstance);
    /// Returns a caller's principal and groups.
    fn identity(&self, caller: &Caller) -> Vec<String>;
    /// Admits a direct connection, or returns `None` if the destination needs a tunnel.
    fn open_direct<'a>(
        &'a self,
        agent: &'a ControlAgent,
        caller: Caller,
        request: &'a TunnelRequest,
    ) -> BoxFuture<'a, Result<Option<DirectConnection>, TunnelRejection>>;
    /// Fails if the destination is unknown, an instance or a TCP service that is down, or a TCP service that `caller` may not reach.
    fn probe<'a>(&'a self, caller: &'a Caller, request: &'a TunnelRequest) -> BoxFuture<'a, Result<(), Error>>;
    /// Counts an open connection of the agent. Resolves when `caller` may no longer have it.
    fn adopt<'a>(&'a self, agent: &'a ControlAgent, caller: Caller, open: &'a Supervise) -> BoxFuture<'a, Error>;
    /// Resolves when `caller` may no longer reach an instance, if the agent may serve it.
    fn watch<'a>(
        &'a self,
        agent: &'a ControlAgent,
        caller: &'a CallerIdentity,
        to: &'a AgentInstance,
    ) -> BoxFuture<'a, Error>;
    /// Records the agent of the pod that the caller's token names.
    fn announce<'a>(&'a self, caller: &'a Caller, agent: PodAgent) -> BoxFuture<'a, Result<(), Error>>;
    /// Follows the addresses to redirect. They are `None` until they are known.
    fn captured_addresses(&self) -> watch::Receiver<Option<CapturedAddresses>>;
    /// Records the connections of the agent's host that bypass the mesh.
    fn record_bypasses(&self, agent: &ControlAgent, bypasses: Vec<Bypass>);
}

/// The state that the tasks of one control connection share.
struct ControlSession {
    listener: ClientListener,
    backend: Arc<dyn TunnelBackend>,
    agent: ControlAgent,
    outgoing: mpsc::Sender<NodeMessage>,
}

/// A connection that the agent has not closed. Dropping it ends its task.
struct OpenEntry {
    _close: oneshot::Sender<()>,
    _held: (FairShare, MemoryGrant),
}

impl ClientListener {
    pub(super) async fn serve_control(
        &self,
        mut io: PrefixedIo,
        agent: ControlAgent,
        backend: Arc<dyn TunnelBackend>,
        stop: CancellationToken,
    ) {
        let has_table = !agent.request.fingerprint.is_empty();
        let response =
            TunnelResponse { identity: backend.identity(&agent.caller), has_table, ..TunnelResponse::default() };
        if weft_tunnel::respond(&mut io, &response).await.is_err() {
            return;
        }

        let caller = agent.caller.clone();
        let (from_agent, to_agent) = split(io);
        let (outgoing, queue) = mpsc::channel(QUEUE_MAX);
        let session = Arc::new(ControlSession { listener: self.clone(), backend, agent, outgoing });
        let no_renewals = watch::channel(String::new()).1;
        let ended = tokio::select! {
            biased;
            ended = session.read_messages(from_agent) => ended,
            ended = messages::write_all(to_agent, queue) => ended,
            () = session.send_captured_addresses(), if session.agent.request.captures => Ok(()),
            () = session.backend.send_table(&session.agent, &session.outgoing), if has_table => Ok(()),
            reason = self.inner.access.session_ended(&session.agent.request.token, caller.clone(), caller, no_renewals) => {
                Err(io::Error::other(reason.message))
            }
            () = stop.cancelled() => Ok(()),
        };
        if let Err(error) = ended {
            tracing::debug!(%error, "an agent's control connection has ended");
        }
    }
}

impl ControlSession {
    async fn read_messages(self: &Arc<Self>, from_agent: impl AsyncRead + Unpin) -> io::Result<()> {
        use agent_message::Kind;
        let mut from_agent = BufReader::with_capacity(4 << 10, from_agent);
        let mut entries = BTreeMap::new();
        loop {
            let AgentMessage { id, kind } = timeout(SILENCE_MAX, messages::read(&mut from_agent)).await??;
            match kind {
                Some(Kind::Open(request)) => match self.admit() {
                    Ok((entry, closed)) => {
                        entries.insert(id, entry);
                        self.listener.inner.tasks.spawn("direct connection", self.clone().open(id, request, closed));
                    }
                    Err(error) => self.send(id, failed(error.into())).await,
                },
                Some(Kind::Probe(request)) => match self.admit() {
                    Ok((entry, _)) => self.listener.inner.tasks.spawn("probe", self.clone().probe(id, request, entry)),
                    Err(error) => self.send(id, failed(error.into())).await,
                },
                Some(Kind::Announce(agent)) => match self.admit() {
                    Ok((entry, _)) => {
                        self.listener.inner.tasks.spawn("announcement", self.clone().announce(id, agent, entry));
                    }
                    Err(error) => self.send(id, failed(error.into())).await,
                },
                Some(Kind::Supervise(request)) => {
                    if let Some(instance) = request.instance.as_ref().filter(|_| request.is_new) {
                        self.backend.count(&self.agent.caller, instance);
                    }
                    let (entry, closed) = match self.admit() {
                        Ok(admitted) => admitted,
                        // The server's agent has the connection watched too.
                        Err(_) if request.caller.is_none() => continue,
                        // Another node may have the memory for it.
                        Err(error) => return Err(io::Error::other(error.message)),
                    };
                    entries.insert(id, entry);
                    self.listener.inner.tasks.spawn("direct connection", self.clone().supervise(id, request, closed));
                }
                Some(Kind::Close(_)) => drop(entries.remove(&id)),
                Some(Kind::Ping(_)) => {
                    self.backend
                        .check_current(self.agent.request.accepts_isolated)
                        .map_err(|error| io::Error::other(error.message))?;
                    self.send(id, node_message::Kind::Pong(true)).await;
                }
                Some(Kind::Bypasses(report)) => self.backend.record_bypasses(&self.agent, report.bypasses),
                // A later release has sent it.
                None => {}
            }
        }
    }

    fn admit(&self) -> Result<(OpenEntry, oneshot::Receiver<()>), Error> {
        const LIMIT: &str = "api.memory_max";
        let listener = &self.listener.inner;
        let max = listener.config.memory_max.as_u64();
        let free = listener.budget.left().max(0).unsigned_abs() / CONNECTION_BYTES;
        let share = listener.direct_shares.take_for(&self.agent.caller, free, LIMIT, max)?;
        let memory = listener.budget.take(CONNECTION_BYTES).ok_or_else(|| {
            weft_host::capacity::overloaded(
                LIMIT,
                max,
                format!("this node cannot take another connection ({LIMIT} is {max})"),
            )
        })?;
        let (close, closed) = oneshot::channel();
        Ok((OpenEntry { _close: close, _held: (share, memory) }, closed))
    }

    async fn send(&self, id: u64, kind: node_message::Kind) {
        // After the end of the control connection, the agent repeats its requests at another node.
        let _ = self.outgoing.send(NodeMessage { id, kind: Some(kind) }).await;
    }

    /// Takes only the destination and its last pod from the agent's message.
    fn complete(&self, request: TunnelRequest) -> TunnelRequest {
        TunnelRequest {
            destination: request.destination,
            name_aliases: request.name_aliases,
            instance: request.instance,
            namespace: self.agent.request.namespace.clone(),
            serves_pod: self.agent.request.serves_pod,
            ..TunnelRequest::default()
        }
    }

    async fn open(self: Arc<Self>, id: u64, request: TunnelRequest, mut closed: oneshot::Receiver<()>) {
        let request = self.complete(request);
        let connected = self.listener.inner.access.connected();
        let caller = Caller { via: connected.via(), ..self.agent.caller.clone() };
        let opened = tokio::select! {
            biased;
            opened = self.backend.open_direct(&self.agent, caller.clone(), &request) => opened,
            _ = &mut closed => return,
        };
        let DirectConnection { route, open, mut ended } = match opened {
            Ok(Some(connection)) => connection,
            Ok(None) => return self.send(id, node_message::Kind::Relay(true)).await,
            Err(rejection) => return self.send(id, failed(rejection)).await,
        };

        let granted = Supervise { instance: route.instance.clone(), ..Supervise::default() };
        self.send(id, node_message::Kind::Granted(route)).await;
        let reason = tokio::select! {
            biased;
            _ = &mut closed => {
                drop(open);
                return drop(ended.await);
            }
            reason = &mut ended => reason,
        };
        // A call also ends if this node can no longer tell whether it is permitted. Only a denial ends the connection.
        match reason.filter(weft_auth::is_refusal) {
            Some(denial) => self.send(id, node_message::Kind::Revoked(denial)).await,
            None => self.report_denial(id, self.backend.adopt(&self.agent, caller, &granted), closed).await,
        }
    }

    async fn probe(self: Arc<Self>, id: u64, request: TunnelRequest, _entry: OpenEntry) {
        let response = match self.backend.probe(&self.agent.caller, &self.complete(request)).await {
            Ok(()) => node_message::Kind::Relay(true),
            Err(error) => failed(TunnelRejection::of_tcp_service(error)),
        };
        self.send(id, response).await;
    }

    async fn announce(self: Arc<Self>, id: u64, agent: PodAgent, _entry: OpenEntry) {
        let response = match self.backend.announce(&self.agent.caller, agent).await {
            Ok(()) => node_message::Kind::Relay(true),
            Err(error) => failed(error.into()),
        };
        self.send(id, response).await;
    }

    async fn supervise(self: Arc<Self>, id: u64, request: Supervise, closed: oneshot::Receiver<()>) {
        if let Some(caller) = &request.caller {
            let instance = request.instance.clone().unwrap_or_default();
            return self.report_denial(id, self.backend.watch(&self.agent, caller, &instance), closed).await;
        }

        let connected = self.listener.inner.access.connected();
        match self.caller_with(&request.token).await {
            Ok(caller) => {
                let caller = Caller { via: connected.via(), ..caller };
                self.report_denial(id, self.backend.adopt(&self.agent, caller, &request), closed).await
            }
            Err(denial) if weft_auth::is_refusal(&denial) && self.backend.check_current(None).is_ok() => {
                self.send(id, node_message::Kind::Revoked(denial)).await;
            }
            Err(error) => tracing::debug!(error = error.message, "only the server's agent supervises a connection"),
        }
    }

    /// Returns the agent's caller with an earlier token, or with its current credential if `token` is empty.
    async fn caller_with(&self, token: &str) -> Result<Caller, Error> {
        let own = &self.agent.caller;
        let (false, Some(remote)) = (token.is_empty(), own.remote) else { return Ok(own.clone()) };
        let access = &self.listener.inner.access;
        if let Some(refresh) = access.pending_refresh(Some(token)) {
            refresh.await;
        }
        let Caller { principal, credential, .. } = access.caller(Some(token), None, remote)?;
        Ok(Caller { principal, credential, ..own.clone() })
    }

    async fn report_denial(&self, id: u64, denial: BoxFuture<'_, Error>, closed: oneshot::Receiver<()>) {
        tokio::select! {
            biased;
            _ = closed => {}
            denial = denial => self.send(id, node_message::Kind::Revoked(denial)).await,
        }
    }

    async fn send_captured_addresses(&self) {
        let mut updates = self.backend.captured_addresses();
        let mut sent = Arc::<BTreeSet<SocketAddr>>::default();
        updates.mark_changed();
        while updates.changed().await.is_ok() {
            let Some(current) = updates.borrow_and_update().clone() else { continue };
            for change in changes(&sent, &current) {
                self.send(0, node_message::Kind::Captured(change)).await;
            }
            sent = current.addresses;
        }
    }
}

fn failed(rejection: TunnelRejection) -> node_message::Kind {
    node_message::Kind::Failed(rejection.into_response())
}

/// Returns at least one message.
fn changes(sent: &BTreeSet<SocketAddr>, current: &CapturedAddresses) -> Vec<CapturedChange> {
    let empty = CapturedChange { description_hash: current.description_hash, ..CapturedChange::default() };
    let mut changes = Vec::new();
    let mut change = empty.clone();
    for address in current.addresses.symmetric_difference(sent) {
        if change.added.len() + change.removed.len() == ADDRESSES_PER_MESSAGE {
            changes.push(CapturedChange { continues: true, ..std::mem::replace(&mut change, empty.clone()) });
        }
        let list = if sent.contains(address) { &mut change.removed } else { &mut change.added };
        list.push(address.to_string());
    }
    changes.push(CapturedChange { down: current.down.iter().map(SocketAddr::to_string).collect(), ..change });
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sends_only_the_difference_and_in_pieces() {
        let addresses =
            |ports: std::ops::Range<u16>| ports.map(|port| SocketAddr::from(([10, 0, 0, 1], port))).collect();
        let current = CapturedAddresses { addresses: Arc::new(addresses(10..2_500)), ..CapturedAddresses::default() };
        let summary = |sent: BTreeSet<SocketAddr>| -> Vec<_> {
            changes(&sent, &current).iter().map(|it| (it.removed.len(), it.added.len(), it.continues)).collect()
        };
        assert_eq!(summary(addresses(0..1_000)), [(10, 990, true), (0, 510, false)]);
        assert_eq!(summary(addresses(10..2_500)), [(0, 0, false)]);
    }
}
