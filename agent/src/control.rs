//! The control connection, on which one node sends the agent its table, and admits and supervises its direct connections.
//!
//! The agent owns the list of its connections, and repeats it on each new control connection. Only a denial ends one of them, so they
//! outlive any node. A new token gets a new control connection.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, split};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use weft_cluster_agent::{NodeLink, Table, TableFeed};
use weft_host::{Io, Tasks};
use weft_sdk::ErrorCode;
use weft_tunnel::messages::{
    self, AgentInstance, AgentMessage, Bypass, BypassReport, CallerIdentity, CapturedChange, DirectRoute, NodeMessage,
    PodAgent, Supervise, agent_message, node_message,
};
use weft_tunnel::{TunnelRequest, TunnelResponse};

use crate::cut_off::CutOffNodes;
use crate::nodes::{NodeDialer, RESPONSE_TIMEOUT, TunnelError};
use crate::services::IfUnknown;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a control connection has ended, in case nodes keep closing it.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);
/// The seconds between pings while no request waits. Otherwise there is one each second.
const IDLE_PING_SECONDS: u32 = 5;
/// A node that has not responded to a ping for this many seconds is left for another.
const SILENT_SECONDS_MAX: u32 = 2;
/// How often an agent whose node has no majority looks for another.
const MAJORITY_SEARCH_INTERVAL: Duration = Duration::from_secs(10);
/// The longest wait for another node by a connection that could do without one.
const NEXT_NODE_WAIT: Duration = Duration::from_secs(5);
/// A request is repeated on this many control connections.
const ATTEMPTS_MAX: usize = 3;
/// Above twice the number of connections that an agent can have. A full queue ends the control connection.
const QUEUE_MAX: usize = 1 << 20;

/// The node's address, the connection, and the node's response.
type OpenedControl = (String, Box<dyn Io>, TunnelResponse);

pub(crate) struct ControlConnection {
    pub(crate) nodes: Arc<NodeDialer>,
    pub(crate) table: watch::Sender<Table>,
    pub(crate) cut_off: CutOffNodes,
    state: Mutex<ControlState>,
    last_id: AtomicU64,
    /// The token of the last attempt to connect. Each attempt notifies it.
    attempted: watch::Sender<String>,
    attempt_wanted: Notify,
    /// Whether the last attempt has failed.
    has_failed: AtomicBool,
    /// Whether the last attempt has reached a cluster that offers only tunnels.
    is_declined: AtomicBool,
    /// The addresses that may lead into the mesh, once a node has listed them.
    pub(crate) captured: watch::Sender<Option<Captured>>,
    /// The addresses of the name aliases and of Weft's own ports, once this host has resolved them.
    pub(crate) resolved: watch::Sender<Option<BTreeSet<SocketAddr>>>,
}

#[derive(Clone, Default)]
pub(crate) struct Captured {
    pub(crate) addresses: BTreeSet<SocketAddr>,
    pub(crate) description_hash: u64,
    /// Some of the addresses that may lead to an instance or a TCP service that is down.
    pub(crate) down: BTreeSet<SocketAddr>,
}

impl Captured {
    pub(crate) fn to_change(&self, further: &BTreeSet<SocketAddr>) -> CapturedChange {
        let added = self.addresses.union(further).map(SocketAddr::to_string).collect();
        CapturedChange { added, description_hash: self.description_hash, ..CapturedChange::default() }
    }
}

/// The state of the nodes when a connection read the table.
pub(crate) struct TableUse {
    pub(crate) link: NodeLink,
    session: Option<Arc<Session>>,
}

#[derive(Default)]
struct ControlState {
    session: Option<Arc<Session>>,
    entries: BTreeMap<u64, Entry>,
    /// For each service, a connection that has ended before a node could count it. Suggested roles must not lack the service.
    uncounted: BTreeMap<(String, String), Supervise>,
}

/// One control connection.
struct Session {
    credential: Arc<Credential>,
    outgoing: mpsc::Sender<AgentMessage>,
    waiting: Mutex<BTreeMap<u64, oneshot::Sender<node_message::Kind>>>,
    /// The seconds since the oldest ping without a response.
    silent_seconds: AtomicU32,
    /// `None` until the table is this node's.
    link: Mutex<Option<NodeLink>>,
    closed: CancellationToken,
}

struct Credential {
    token: String,
    /// The principal and the groups.
    identity: Vec<String>,
}

struct Entry {
    /// `None` until the connection is granted.
    request: Option<Supervise>,
    /// For a connection of this agent's workload, its latest credential with the identity that opened it.
    credential: Option<Arc<Credential>>,
    revoke: oneshot::Sender<ErrorCode>,
}

/// Keeps a connection under a node's supervision until it is dropped.
pub(crate) struct Supervised {
    control: Arc<ControlConnection>,
    id: u64,
    revoked: oneshot::Receiver<ErrorCode>,
}

/// A node's decision on a new connection.
pub(crate) enum Decision {
    Direct(DirectRoute, Supervised),
    /// Also if no node has decided.
    Tunnel,
    Failed(TunnelResponse),
}

/// The reason why an agent is not announced. A retry is safe.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AnnounceError {
    #[error("no node responds")]
    NoNode,
    #[error("{0}")]
    Unavailable(String),
    /// It takes a change of settings or policies.
    #[error("{0}")]
    Rejected(String),
}

impl Supervised {
    /// Resolves with `UNAUTHENTICATED` or `PERMISSION_DENIED`.
    pub(crate) async fn revoked(&mut self) -> ErrorCode {
        (&mut self.revoked).await.unwrap_or(ErrorCode::PermissionDenied)
    }
}

impl Drop for Supervised {
    fn drop(&mut self) {
        let mut state = self.control.state.lock();
        let uncounted = state.entries.remove(&self.id).and_then(|entry| entry.request).filter(|request| request.is_new);
        if let Some(request) = uncounted {
            let AgentInstance { namespace, service, .. } = request.instance.clone().unwrap_or_default();
            state.uncounted.insert((namespace, service), request);
        }
        if let Some(session) = &state.session {
            session.send(self.id, agent_message::Kind::Close(true));
        }
    }
}

impl ControlConnection {
    pub(crate) fn new(nodes: Arc<NodeDialer>) -> ControlConnection {
        ControlConnection {
            nodes,
            table: watch::Sender::default(),
            cut_off: CutOffNodes::default(),
            state: Mutex::default(),
            last_id: AtomicU64::new(0),
            attempted: watch::Sender::default(),
            attempt_wanted: Notify::new(),
            has_failed: AtomicBool::new(false),
            is_declined: AtomicBool::new(false),
            captured: watch::Sender::new(None),
            resolved: watch::Sender::new(None),
        }
    }

    /// Returns whether a node of a cluster with direct connections is connected.
    pub(crate) fn is_open(&self) -> bool {
        self.state.lock().session.as_ref().is_some_and(|session| !session.closed.is_cancelled())
    }

    /// Returns `None` while a node responds but has not sent the table of the current token, so that the node must decide.
    pub(crate) fn use_table(&self) -> Option<TableUse> {
        if !self.is_open() {
            return Some(TableUse { link: NodeLink::Absent, session: None });
        }
        let session = self.current()?;
        let link = (*session.link.lock())?;
        Some(TableUse { link, session: Some(session) })
    }

    pub(crate) fn link(&self) -> NodeLink {
        self.use_table().map_or(NodeLink::Current, |used| used.link)
    }

    /// Waits while the agent changes nodes, but not once it has found none.
    pub(crate) async fn await_next_node(&self) {
        if !self.has_failed.load(Ordering::Relaxed) {
            let _ = timeout(NEXT_NODE_WAIT, self.session()).await;
        }
    }

    /// Has a node count and supervise a connection that the tables have admitted, without waiting for it.
    pub(crate) fn report(self: &Arc<Self>, instance: AgentInstance, used: &TableUse) -> Supervised {
        let request = Supervise { instance: Some(instance), is_new: true, ..Supervise::default() };
        let session = used.session.clone().or_else(|| self.state.lock().session.clone());
        let supervised = self.insert(Some(request), session.map(|session| session.credential.clone()));

        let ControlState { session, entries, .. } = &mut *self.state.lock();
        let open = session.as_ref().filter(|session| !session.closed.is_cancelled());
        if let Some((session, entry)) = open.zip(entries.get_mut(&supervised.id))
            && entry.request.as_ref().is_some_and(|request| request.is_new)
        {
            session.take_over(supervised.id, entry, used.session.as_ref().is_some_and(|it| Arc::ptr_eq(it, session)));
        }
        supervised
    }

    /// Asks a node for a connection to a destination.
    pub(crate) async fn open(self: &Arc<Self>, destination: &TunnelRequest) -> Decision {
        for _ in 0..ATTEMPTS_MAX {
            let Some(session) = self.session().await else { break };
            let supervised = self.insert(None, Some(session.credential.clone()));
            match session.request(supervised.id, agent_message::Kind::Open(destination.clone())).await {
                Some(node_message::Kind::Granted(route)) => {
                    self.record_grant(supervised.id, route.instance.clone(), &session);
                    return Decision::Direct(route, supervised);
                }
                Some(node_message::Kind::Failed(response)) => return Decision::Failed(response),
                None if session.closed.is_cancelled() => {}
                _ => break,
            }
        }
        Decision::Tunnel
    }

    /// Returns whether a node confirms that a destination is an instance or a TCP service that is down.
    pub(crate) async fn lacks_instance(&self, destination: &TunnelRequest) -> bool {
        self.probe(destination).await == Some(Err(ErrorCode::NoInstance))
    }

    /// Returns whether a connection would fail now, because its destination is down, the caller is denied, or no node responds.
    pub(crate) async fn would_fail(&self, destination: &TunnelRequest, if_unknown: IfUnknown) -> bool {
        use ErrorCode::{NoInstance, PermissionDenied, Unauthenticated, UnknownService};
        match self.probe(destination).await {
            Some(Err(UnknownService)) => if_unknown == IfUnknown::Fails,
            Some(result) => matches!(result, Err(NoInstance | PermissionDenied | Unauthenticated)),
            None => !self.is_declined.load(Ordering::Relaxed),
        }
    }

    /// Returns `None` if no node responds.
    async fn probe(&self, destination: &TunnelRequest) -> Option<Result<(), ErrorCode>> {
        match self.current()?.request(self.next_id(), agent_message::Kind::Probe(destination.clone())).await? {
            node_message::Kind::Failed(response) => Some(Err(response.error.unwrap_or_default().code())),
            _ => Some(Ok(())),
        }
    }

    /// Has a node record this agent for the pod that its token names.
    pub(crate) async fn announce(&self, agent: &PodAgent) -> Result<(), AnnounceError> {
        let session = self.session().await.ok_or(AnnounceError::NoNode)?;
        match session.request(self.next_id(), agent_message::Kind::Announce(agent.clone())).await {
            Some(node_message::Kind::Failed(response)) => {
                let error = response.error.unwrap_or_default();
                match error.code() {
                    ErrorCode::Unreachable | ErrorCode::PermissionDenied | ErrorCode::FailedPrecondition => {
                        Err(AnnounceError::Rejected(error.message))
                    }
                    _ => Err(AnnounceError::Unavailable(error.message)),
                }
            }
            Some(_) => Ok(()),
            None => Err(AnnounceError::NoNode),
        }
    }

    /// Has a node report when `caller` may no longer reach one of this agent's instances.
    pub(crate) fn watch(self: &Arc<Self>, caller: CallerIdentity, instance: AgentInstance) -> Supervised {
        let request = Supervise { instance: Some(instance), caller: Some(caller), ..Supervise::default() };
        let supervised = self.insert(Some(request.clone()), None);
        if let Some(session) = &self.state.lock().session {
            session.send(supervised.id, agent_message::Kind::Supervise(request));
        }
        supervised
    }

    /// Returns false if no node is connected.
    pub(crate) fn report_bypasses(&self, bypasses: Vec<Bypass>) -> bool {
        let Some(session) = self.current() else { return false };
        session.send(0, agent_message::Kind::Bypasses(BypassReport { bypasses }));
        true
    }

    fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn insert(self: &Arc<Self>, request: Option<Supervise>, credential: Option<Arc<Credential>>) -> Supervised {
        let id = self.next_id();
        let (revoke, revoked) = oneshot::channel();
        self.state.lock().entries.insert(id, Entry { request, credential, revoke });
        Supervised { control: self.clone(), id, revoked }
    }

    fn record_grant(&self, id: u64, instance: Option<AgentInstance>, granted_by: &Arc<Session>) {
        let ControlState { session, entries, .. } = &mut *self.state.lock();
        let Some(entry) = entries.get_mut(&id) else { return };
        entry.request = Some(Supervise { instance, ..Supervise::default() });
        if let Some(session) = session.as_ref().filter(|session| !Arc::ptr_eq(session, granted_by)) {
            session.take_over(id, entry, false);
        }
    }

    /// Returns the control connection, if it is open and has the current token.
    fn current(&self) -> Option<Arc<Session>> {
        let session = self.state.lock().session.clone()?;
        (!session.closed.is_cancelled() && session.credential.token == *self.nodes.token.borrow()).then_some(session)
    }

    /// Without a control connection, waits for one attempt. A tunnel would end with its node.
    async fn session(&self) -> Option<Arc<Session>> {
        let mut attempted = self.attempted.subscribe();
        let mut has_waited = false;
        loop {
            let session = self.current();
            let has_failed = has_waited && *attempted.borrow() == *self.nodes.token.borrow();
            if session.is_some() || has_failed {
                return session;
            }
            self.attempt_wanted.notify_one();
            attempted.changed().await.ok()?;
            has_waited = true;
        }
    }

    /// Keeps a control connection open. Never returns.
    pub(crate) async fn run(self: Arc<Self>, tasks: Tasks) {
        let mut tokens = self.nodes.token.clone();
        let mut found = None;
        loop {
            let token = tokens.borrow_and_update().clone();
            let opened = match found.take() {
                Some((used, opened)) if used == token => Ok(opened),
                _ => self.open_at_any_node(&token).await,
            };
            let is_declined = matches!(opened, Err(TunnelError::UnknownDestination(_)));
            self.is_declined.store(is_declined, Ordering::Relaxed);
            self.has_failed.store(opened.is_err(), Ordering::Relaxed);
            let next_attempt = async {
                match opened {
                    Ok((address, io, TunnelResponse { identity, has_table, .. })) => {
                        let session = self.start(&tasks, address, io, Credential { token: token.clone(), identity });
                        if !has_table {
                            // A node of release 0.6 would leave it out of date.
                            self.table.send_modify(Table::clear);
                        }
                        self.attempted.send_replace(token.clone());
                        match session.closed.run_until_cancelled(self.find_majority(&session)).await {
                            Some(opened) => found = Some((token, opened)),
                            None => sleep(RECONNECT_PAUSE).await,
                        }
                    }
                    Err(error) => self.pause_after(error, token).await,
                }
            };
            tokio::select! {
                biased;
                () = next_attempt => {}
                Ok(()) = tokens.changed() => {}
            }
        }
    }

    /// A node without a majority is better than none, because it follows Kubernetes. Its rejections could be wrong.
    async fn open_at_any_node(&self, token: &str) -> Result<OpenedControl, TunnelError> {
        let with_version = || self.nodes.open_control(token.to_owned(), Some(self.table.borrow().version()));
        match self.nodes.open_control(token.to_owned(), None).await {
            Err(failure @ TunnelError::NodeFailed(_)) => with_version().await.or(Err(failure)),
            // A rejection does not count if its node belongs to another cluster than the table.
            Err(rejection) if self.table.borrow().identity().is_some() => match with_version().await {
                Err(failure @ TunnelError::NodeFailed(_)) => Err(failure),
                _ => Err(rejection),
            },
            result => result,
        }
    }

    /// Resolves with a connection to a node that has a majority, if that of `session` has none.
    async fn find_majority(&self, session: &Session) -> OpenedControl {
        loop {
            sleep(MAJORITY_SEARCH_INTERVAL).await;
            let is_isolated = *session.link.lock() == Some(NodeLink::Absent);
            if is_isolated && let Ok(opened) = self.nodes.open_control(session.credential.token.clone(), None).await {
                return opened;
            }
        }
    }

    async fn pause_after(&self, error: TunnelError, token: String) {
        tracing::debug!(%error, "cannot open a control connection");
        match error {
            TunnelError::Unauthenticated(_) => self.revoke_all(&token, ErrorCode::Unauthenticated),
            TunnelError::Rejected(_) => self.revoke_all(&token, ErrorCode::PermissionDenied),
            _ => {}
        }
        self.attempted.send_replace(token);
        let _ = timeout(RETRY_INTERVAL, self.attempt_wanted.notified()).await;
    }

    /// Ends the workload's connections that depend on `token`. No node will update the table either.
    fn revoke_all(&self, token: &str, code: ErrorCode) {
        self.table.send_modify(Table::clear);
        let depends = |_: &u64, entry: &mut Entry| entry.credential.as_ref().is_some_and(|it| it.token == token);
        for (_, entry) in self.state.lock().entries.extract_if(.., depends) {
            // Its connection may have just ended.
            let _ = entry.revoke.send(code);
        }
    }

    fn start(
        self: &Arc<Self>,
        tasks: &Tasks,
        address: String,
        io: Box<dyn Io>,
        credential: Credential,
    ) -> Arc<Session> {
        let (outgoing, queue) = mpsc::channel(QUEUE_MAX);
        let session = Arc::new(Session {
            credential: Arc::new(credential),
            outgoing,
            waiting: Mutex::default(),
            silent_seconds: AtomicU32::new(0),
            link: Mutex::default(),
            closed: CancellationToken::new(),
        });
        let mut state = self.state.lock();
        if let Some(previous) = state.session.replace(session.clone()) {
            previous.closed.cancel();
        }
        for (id, entry) in &mut state.entries {
            session.take_over(*id, entry, false);
        }
        for request in std::mem::take(&mut state.uncounted).into_values() {
            let id = self.next_id();
            session.send(id, agent_message::Kind::Supervise(request));
            session.send(id, agent_message::Kind::Close(true));
        }
        tasks.spawn("control connection", self.clone().serve(session.clone(), address, io, queue));
        session
    }

    async fn serve(
        self: Arc<Self>,
        session: Arc<Session>,
        address: String,
        io: Box<dyn Io>,
        queue: mpsc::Receiver<AgentMessage>,
    ) {
        let (from_node, to_node) = split(io);
        let ended = tokio::select! {
            biased;
            ended = messages::write_all(to_node, queue) => ended,
            ended = self.read_messages(&session, from_node) => ended,
            () = session.ping_until_silent() => Err(io::ErrorKind::TimedOut.into()),
            () = session.closed.cancelled() => Ok(()),
        };
        if let Err(error) = ended {
            tracing::debug!(address, %error, "the control connection has ended");
            self.nodes.mark_failed(&address);
        }
        session.closed.cancel();
        session.waiting.lock().clear();
    }

    async fn read_messages(&self, session: &Session, mut from_node: impl AsyncRead + Unpin) -> io::Result<()> {
        let mut captured = Captured::default();
        let mut feed = TableFeed::default();
        loop {
            let NodeMessage { id, kind } = messages::read_from_node(&mut from_node).await?;
            session.silent_seconds.store(0, Ordering::Relaxed);
            match kind {
                Some(node_message::Kind::Revoked(denial)) => {
                    tracing::debug!(reason = denial.message, "a connection is no longer permitted");
                    if let Some(entry) = self.state.lock().entries.remove(&id) {
                        // Its connection may have just ended.
                        let _ = entry.revoke.send(denial.code());
                    }
                }
                Some(node_message::Kind::Captured(change)) => self.apply(&mut captured, change),
                // The feed of a later connection has taken over.
                Some(node_message::Kind::Table(_)) if session.closed.is_cancelled() => {}
                Some(node_message::Kind::Table(change)) => {
                    if !change.is_isolated && !change.continues {
                        self.cut_off.set_unreachable(&change.unreachable_nodes);
                    }
                    let link = if change.is_isolated { NodeLink::Absent } else { NodeLink::Current };
                    if self.table.send_if_modified(|table| feed.receive(change, table)) {
                        *session.link.lock() = Some(link);
                    }
                }
                Some(node_message::Kind::Pong(_)) | None => {}
                Some(response) => {
                    if let Some(waiting) = session.waiting.lock().remove(&id) {
                        // The request may have timed out.
                        let _ = waiting.send(response);
                    }
                }
            }
        }
    }

    pub(crate) fn apply(&self, captured: &mut Captured, change: CapturedChange) {
        captured.addresses.extend(change.added.iter().filter_map(|address| address.parse::<SocketAddr>().ok()));
        for address in change.removed.iter().filter_map(|address| address.parse().ok()) {
            captured.addresses.remove(&address);
        }
        captured.description_hash = change.description_hash;
        captured.down = change.down.iter().filter_map(|address| address.parse().ok()).collect();
        if !change.continues {
            self.captured.send_replace(Some(captured.clone()));
        }
    }
}

impl Session {
    fn send(&self, id: u64, kind: agent_message::Kind) {
        if self.outgoing.try_send(AgentMessage { id, kind: Some(kind) }).is_err() {
            self.closed.cancel();
        }
    }

    /// Returns `None` after a timeout, or if the control connection ends first.
    async fn request(&self, id: u64, kind: agent_message::Kind) -> Option<node_message::Kind> {
        let (respond, response) = oneshot::channel();
        self.waiting.lock().insert(id, respond);
        self.send(id, kind);
        let response = timeout(RESPONSE_TIMEOUT, self.closed.run_until_cancelled(response)).await;
        self.waiting.lock().remove(&id);
        response.ok()??.ok()
    }

    /// Reports an open connection. It stays with its earlier token if this connection's has another identity.
    fn take_over(&self, id: u64, entry: &mut Entry, has_current_identity: bool) {
        let Some(stored) = &mut entry.request else { return };
        let mut request = Supervise { has_current_identity, ..stored.clone() };
        stored.is_new = false;
        match &mut entry.credential {
            Some(credential) if credential.identity == self.credential.identity => {
                *credential = self.credential.clone()
            }
            Some(credential) => request.token = credential.token.clone(),
            None => {}
        }
        self.send(id, agent_message::Kind::Supervise(request));
    }

    async fn ping_until_silent(&self) {
        let mut idle_seconds = 0;
        loop {
            sleep(Duration::from_secs(1)).await;
            idle_seconds += 1;
            let is_awaited = self.silent_seconds.load(Ordering::Relaxed) > 0;
            if !is_awaited && idle_seconds < IDLE_PING_SECONDS && self.waiting.lock().is_empty() {
                continue;
            }
            if self.silent_seconds.fetch_add(1, Ordering::Relaxed) >= SILENT_SECONDS_MAX {
                return;
            }
            idle_seconds = 0;
            self.send(0, agent_message::Kind::Ping(true));
        }
    }
}
