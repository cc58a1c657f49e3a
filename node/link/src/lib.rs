//! Links: the QUIC connections between nodes, always with mutual TLS, and failure detection on them. Events and calls travel on
//! TCP connections that belong to the link (`tcp`), several per peer if the node has many threads (`stripe`).
//!
//! [`Links`] dials and accepts connections and sends requests. An [`InboundHandler`] serves the peers' requests. A link
//! carries several traffic classes ([`Lane`]). Small requests of a class share one long-lived ordered stream per stripe and
//! direction, and all that are queued at one wake-up leave in one write. Bulk transfers, deliveries and large calls open their own
//! streams (`multiplex`). Messages whose size grows with the cluster's contents can exceed a frame, and then travel in `pieces`.
//!
//! A connection starts with a Hello in each direction. A peer is rejected if its name differs from its certificate, if
//! it belongs to another cluster, if a running node has the same name or ID (`duplicates`), or if it runs on an old
//! copy of its data directory (`starts`). Links are redialled until the peer is forgotten, except those with edge
//! nodes, which exist only on demand. A peer that UDP does not reach is linked through a `detour`.
//!
//! Each peer has a status ([`Verdict`]): up, suspect or dead. `weft_cluster_membership::link` derives it from traffic and pings. A
//! TCP liveness connection (`tripwire`) triggers a probe as soon as the peer's process exits.
//!
//! # Invariants
//!
//! - At most one link per peer is used for new requests. If both nodes dial, both keep the link that the lower node ID
//!   dialled. Of a direct link and one in a detour, both keep the newer.
//! - Only the link in use monitors a peer's status, and it corrects a status that an earlier link left.
//! - On one link, the requests of a lane and Raft group that fit a frame reach the handler in the order in which they were first
//!   polled. One that has failed with `Lost` may still arrive after later ones. Calls have no order.
//! - [`LinkError::NotSent`] guarantees that no byte of the request left this node. After `Lost` or `Deadline` it may
//!   have run.
//! - Frames, queues and requests in progress are bounded per peer and stripe. A protocol violation closes only its
//!   stream or TCP connection.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use weft_cluster_base::ids::{Generation, NodeId, Start};
use weft_cluster_membership::lineage::Lineage;
use weft_common::rng::SeededRng;

use bytes::Bytes;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use weft_host::{BoxFuture, Host, Tasks};
use weft_tls::{Certificate, Credentials};

mod bind;
mod certificate;
mod clock;
mod config;
mod control;
mod detour;
mod dial;
mod duplicates;
mod frame;
mod gossip;
mod hello;
mod lane;
mod metrics;
mod mtu;
mod multiplex;
mod peers;
mod pieces;
mod requests;
mod serve;
mod starts;
mod stripe;
mod tcp;
#[cfg(test)]
mod tests;
mod tls;
mod transport;
mod tripwire;

use bind::{bind_both, report};
pub use config::{LinkConfig, MTU_MAX, MTU_MIN};
pub use frame::{FrameReceiver, FrameSender, count_frames};
use metrics::Metrics;
use peers::{Path, Table, code};
pub use starts::{StartHistory, StartStore, Starts};
use stripe::{Stripe, StripeCounts};
pub use weft_cluster_membership::link::Verdict;

/// Stream kind: the Hello exchange. A bidirectional stream starts with one byte each for its kind, its lane and, unless it is
/// the Hello's, its stripe.
const KIND_HELLO: u8 = 0;
/// Stream kind: multiplexed requests of a lane.
const KIND_REQUESTS: u8 = 1;
/// Stream kind: a dedicated [`LinkStream`].
const KIND_STREAM: u8 = 2;
/// Stream kind: one request and its response, both in pieces.
const KIND_SINGLE_REQUEST: u8 = 3;
/// Stream kind: the control stream of a TCP connection for a lane's requests.
const KIND_TCP_CONTROL: u8 = 4;
/// Stream kind: the control stream of a TCP connection for a lane's dedicated streams.
const KIND_MULTIPLEXER_CONTROL: u8 = 5;
/// Stream kind: a detour that the receiver relays to a third node.
const KIND_RELAY: u8 = 6;
/// Stream kind: a detour that the sender relays from a third node.
const KIND_DETOUR: u8 = 7;
/// The largest SWIM packet.
const GOSSIP_BYTES_MAX: usize = 64 * 1024;
/// How long `open` and `gossip` wait for a link that is not up.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long `close` waits for the close notifications to be sent.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// This node's identity, as announced in its Hello, and its data directory's secret.
#[derive(Clone, Debug)]
pub struct LocalNode {
    /// Store id.
    pub id: NodeId,
    /// The node's name, which must match its certificate.
    pub name: String,
    /// The node's zone. May be empty.
    pub zone: String,
    /// Incremented at each start.
    pub generation: Generation,
    /// A random ID of this start, or 0 if there is none.
    pub start: u64,
    /// `weft_storage::Identity::secret`, for stable QUIC reset keys.
    pub secret: [u8; 32],
    /// The cluster ID, or 0 until the node has joined one. `Links::join` sets it later.
    pub cluster: u64,
    /// The address for clients, as host:port.
    pub client_address: String,
    /// The advertised address for peers. Port 0 means the bound port.
    pub peer_address: SocketAddr,
    /// The binary's version.
    pub version: String,
    /// The highest supported feature level.
    pub level_max: u32,
    /// Whether this is an edge node, which holds no replicas and opens links only on demand.
    pub edge: bool,
}

/// The traffic class of a stream, in order of decreasing priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// Hello, pings, bootstrap, failover, forwarded registry commands: `internal.v1.ControlRequest`.
    Control = 0,
    /// `internal.v1.RaftRequest`.
    Raft = 1,
    /// SWIM packets too large for a datagram.
    Gossip = 2,
    /// `internal.v1.ForwardAppend`.
    Publish = 3,
    /// Deliver streams and registry watches.
    Deliver = 4,
    /// Calls of users' services.
    Call = 5,
    /// Segment files.
    Bulk = 6,
}

/// The node at the other end of a link, according to its Hello and certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Store id.
    pub id: NodeId,
    /// The name in its certificate.
    pub name: String,
    /// Its zone.
    pub zone: String,
    /// Incremented at each of the peer's starts.
    pub generation: Generation,
    /// The random ID of the peer's current start, or 0 if it sent none.
    pub start: u64,
    /// The starts that its data directory has been through.
    pub lineage: Arc<Lineage>,
    /// The address for clients, as host:port.
    pub client_address: String,
    /// The address for peers.
    pub peer_address: SocketAddr,
    /// Whether the peer is an edge node, with which links exist only on demand.
    pub edge: bool,
    /// The highest feature level that the peer supports.
    pub level_max: u32,
}

impl Peer {
    fn current_start(&self) -> Start {
        Start { generation: self.generation, id: self.start }
    }
}

/// The reason why a request over a link got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// No byte of the request left this node, so it is safe to retry on any node.
    #[error("no link to {0}")]
    NotSent(NodeId),
    /// The link was lost. The request may or may not have been executed.
    #[error("the link to {0} was lost before the response")]
    Lost(NodeId),
    /// The deadline passed. The request may have been executed, or may still be.
    #[error("the request to {0} timed out")]
    Deadline(NodeId),
    /// The peer rejected the request without executing it.
    #[error("{0} rejected the request: {1}")]
    Refused(NodeId, String),
    /// A message over the lane's limit, which cannot be sent in pieces.
    #[error("a frame of {bytes} bytes is over the limit of {bytes_max}")]
    TooLarge {
        /// Bytes of the frame.
        bytes: usize,
        /// The lane's limit.
        bytes_max: usize,
    },
}

/// The status of each peer that has been connected, with the generation that it applies to.
pub type Verdicts = BTreeMap<NodeId, (Generation, Verdict)>;

/// Called with each status change and its reason, such as "it did not respond to pings", before watchers see the
/// change. Must not block or read the verdicts, whose lock is held.
pub type VerdictCallback = Arc<dyn Fn(&Peer, Verdict, &str) + Send + Sync>;

/// Looks up the address of a node that is linked on demand. Returns `None` for unknown nodes and for nodes with
/// permanent links. Must not block.
pub type AddressLookup = Arc<dyn Fn(NodeId) -> Option<SocketAddr> + Send + Sync>;

/// One frame as parts, so that headers and payloads are joined without a copy.
pub type FrameParts = Vec<Bytes>;

/// A dedicated bidirectional stream of length-delimited frames.
pub struct LinkStream {
    /// Sends frames. Those over `Lane::frame_bytes_max` need a lane and a peer that support pieces.
    pub send: FrameSender,
    /// Receives frames.
    pub receive: FrameReceiver,
}

/// Handles requests, streams and gossip from peers. A slow response does not delay others. Each request runs as its own
/// task, except on the Raft, publish and call lanes, whose requests mostly wait and share one task per peer and stripe.
pub trait InboundHandler: Send + Sync + 'static {
    /// Handles a request. The response is sent as one frame. `Err` becomes `LinkError::Refused` at the sender.
    fn request(&self, from: NodeId, lane: Lane, body: Bytes) -> BoxFuture<'static, Result<FrameParts, String>>;
    /// Serves a dedicated stream, which ends when the future does.
    fn stream(&self, from: NodeId, lane: Lane, stream: LinkStream) -> BoxFuture<'static, ()>;
    /// Handles a SWIM packet. Must not block.
    fn gossip(&self, from: SocketAddr, packet: Bytes);
}

/// The links of this node. Cheap to clone.
#[derive(Clone)]
pub struct Links {
    // Private: the state shared with the link tasks.
    inner: Arc<Inner>,
}

impl Lane {
    const COUNT: usize = 7;
    const ALL: [Lane; Lane::COUNT] =
        [Lane::Control, Lane::Raft, Lane::Gossip, Lane::Publish, Lane::Deliver, Lane::Call, Lane::Bulk];

    fn from_byte(byte: u8) -> Option<Lane> {
        Lane::ALL.get(usize::from(byte)).copied()
    }

    /// QUIC sends streams of a greater priority first.
    fn priority(self) -> i32 {
        Lane::COUNT as i32 - self as i32
    }

    /// Whether the lane's messages can exceed a frame. The other lanes carry data that has its own limits or chunks.
    fn has_pieces(self) -> bool {
        matches!(self, Lane::Control | Lane::Raft | Lane::Deliver)
    }

    /// The largest frame of the lane, requests and answers, in bytes.
    pub const fn frame_bytes_max(self) -> usize {
        match self {
            Lane::Control | Lane::Call | Lane::Bulk => 4 << 20,
            Lane::Raft => 16 << 20,
            Lane::Gossip => GOSSIP_BYTES_MAX,
            Lane::Publish | Lane::Deliver => 10 << 20,
        }
    }
}

/// The state shared by all link tasks.
struct Inner {
    host: Arc<dyn Host>,
    config: LinkConfig,
    me: LocalNode,
    stripes: StripeCounts,
    cluster: AtomicU64,
    /// The cluster's feature level, as far as this node knows it.
    level: AtomicU32,
    endpoint: quinn::Endpoint,
    client: Mutex<quinn::ClientConfig>,
    server: Mutex<quinn::ServerConfig>,
    tcp_tls: Mutex<tls::TcpSettings>,
    tickets: tcp::Tickets,
    certificate: Mutex<Certificate>,
    tasks: Tasks,
    metrics: Metrics,
    clock: clock::Clock,
    duplicates: duplicates::DuplicateDetector,
    ledger: starts::StartLedger,
    table: Mutex<Table>,
    verdicts: watch::Sender<Arc<Verdicts>>,
    on_verdict: OnceLock<VerdictCallback>,
    locate: OnceLock<AddressLookup>,
    handler: watch::Sender<Option<Arc<dyn InboundHandler>>>,
    rng: Mutex<SeededRng>,
    reasons: Mutex<BTreeSet<String>>,
    /// The address and rejection reason of the last dialled node that belongs to another cluster.
    foreign: Mutex<Option<String>>,
    /// The names of the other registered nodes, by their peer addresses.
    members: Mutex<BTreeMap<SocketAddr, String>>,
    /// The last other cluster that has dialled this node as one of its members.
    claimant: watch::Sender<u64>,
    /// Cancelled by `close`, so that the end of the endpoint is not treated as a failure.
    closing: CancellationToken,
}

impl Links {
    /// Binds `bind` (UDP for QUIC and TCP, the same port) and starts accepting.
    ///
    /// # Errors
    /// Fails if a setting is out of range, if the certificate does not match the key or the name, or if the address is
    /// in use.
    pub async fn start(
        host: Arc<dyn Host>,
        config: LinkConfig,
        bind: SocketAddr,
        me: LocalNode,
        credentials: Credentials,
        tasks: &Tasks,
    ) -> io::Result<Links> {
        Links::resume(host, config, bind, me, credentials, StartHistory::default(), tasks).await
    }

    /// Like [`Links::start`], for a node with a data directory. `history` applies from the first connection on.
    ///
    /// # Errors
    /// As for [`Links::start`].
    pub async fn resume(
        host: Arc<dyn Host>,
        config: LinkConfig,
        bind: SocketAddr,
        mut me: LocalNode,
        credentials: Credentials,
        history: StartHistory,
        tasks: &Tasks,
    ) -> io::Result<Links> {
        config.check().map_err(|reason| io::Error::new(io::ErrorKind::InvalidInput, reason))?;
        if me.peer_address.ip().is_unspecified() {
            let reason =
                format!("peers cannot reach {}; set the address that this node advertises to them", me.peer_address);
            return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
        }
        let certificate = credentials.certificate();
        let settings = tls::settings(&host, &config, &me, credentials)?;
        let server = settings.server.clone();
        let (endpoint, listener, granted) = bind_both(&host, &config, bind, settings.endpoint, server).await?;
        if me.peer_address.port() == 0 {
            me.peer_address.set_port(endpoint.local_addr()?.port());
        }
        let metrics = Metrics::default();
        report(&config, granted, &metrics);
        metrics.set_authorities(&certificate, host.wall());
        let rng = Mutex::new(SeededRng::new(host.random_id()));
        let inner = Arc::new(Inner {
            cluster: AtomicU64::new(me.cluster),
            level: AtomicU32::new(0),
            stripes: StripeCounts::new(host.threads()),
            host,
            config,
            me,
            endpoint,
            client: Mutex::new(settings.client),
            server: Mutex::new(settings.server),
            tcp_tls: Mutex::new(settings.tcp),
            tickets: tcp::Tickets::default(),
            certificate: Mutex::new(certificate),
            tasks: tasks.clone(),
            metrics,
            clock: clock::Clock::new(),
            duplicates: duplicates::DuplicateDetector::new(),
            ledger: starts::StartLedger::new(history),
            table: Mutex::default(),
            verdicts: watch::Sender::default(),
            on_verdict: OnceLock::new(),
            locate: OnceLock::new(),
            handler: watch::Sender::new(None),
            rng,
            reasons: Mutex::default(),
            foreign: Mutex::default(),
            members: Mutex::default(),
            claimant: watch::Sender::new(0),
            closing: CancellationToken::new(),
        });
        tasks.spawn_vital("link accept", dial::accept(inner.clone()));
        tasks.spawn_vital("link tripwires", tripwire::accept(inner.clone(), listener));
        Ok(Links { inner })
    }

    /// This node as it was started, with the bound port filled in.
    pub fn me(&self) -> &LocalNode {
        &self.inner.me
    }

    /// Sets the cluster ID. Nodes of other clusters are disconnected and rejected from then on.
    pub fn join(&self, cluster: u64) {
        self.inner.cluster.store(cluster, Ordering::Release);
        let slots: Vec<_> = self.inner.table().slots.values().cloned().collect();
        for link in slots.iter().filter_map(|slot| slot.current()) {
            if link.cluster != 0 && link.cluster != cluster {
                link.connection.close(code::REFUSED, b"it is part of another cluster");
            }
        }
    }

    /// Registers the metrics of all links.
    pub fn register(&self, registry: &mut prometheus_client::registry::Registry) {
        self.inner.metrics.register(registry);
    }

    /// Notifies all peers that this node is stopping and closes all links. Waits up to 1 s for the notifications to be
    /// sent.
    pub async fn close(&self) {
        self.inner.closing.cancel();
        self.inner.endpoint.close(code::STOPPING, b"the node is shutting down");
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.inner.endpoint.wait_idle()).await;
    }

    /// Records a node's address, so that a link to it is opened and maintained. An edge node opens it only on demand.
    pub fn learn_address(&self, node: NodeId, at: SocketAddr) {
        self.inner.upsert_slot(node, at, self.inner.me.edge);
    }

    /// Enables links on demand: a link to a node that `locate` knows is opened when needed and closed when unused. Only
    /// the first call has an effect.
    pub fn open_on_demand(&self, locate: AddressLookup) {
        let _ = self.inner.locate.set(locate);
    }

    /// Opens a link to an address whose node is not known yet, such as a seed, and returns the peer.
    ///
    /// # Errors
    /// `NotSent(NodeId(0))` if no node responded, or `Refused` if either node rejects the other.
    pub async fn dial(&self, at: SocketAddr) -> Result<Peer, LinkError> {
        match self.inner.link_at(at) {
            Some(link) if link.path == Path::Detour => Ok(link.peer.clone()),
            _ => Ok(dial::dial(&self.inner, at).await?),
        }
    }

    /// Forgets a node and closes its link.
    pub fn forget(&self, node: NodeId) {
        self.inner.forget(node);
    }

    /// Opens a dedicated stream. Waits up to 2 s for a link, unless the peer is dead.
    ///
    /// # Errors
    /// `NotSent` if there is no link.
    pub fn open(&self, to: NodeId, lane: Lane) -> BoxFuture<'_, Result<LinkStream, LinkError>> {
        Box::pin(async move {
            let slot = self.inner.reach(to).ok_or(LinkError::NotSent(to))?;
            let opened = tokio::time::timeout(OPEN_TIMEOUT, async {
                let link = slot.linked().await?;
                let halves = match multiplex::open(&self.inner, &link, lane).await {
                    Some(halves) => halves.into(),
                    None => {
                        link.open_stream(KIND_STREAM, Stripe::first(lane)).await.ok_or(LinkError::NotSent(to))?.into()
                    }
                };
                Ok(serve::dedicated_stream(&self.inner, &link, lane, halves))
            });
            opened.await.unwrap_or(Err(LinkError::NotSent(to)))
        })
    }

    /// Sends a SWIM packet: a datagram, or a uni stream if it is larger. Dropped if the queue is full.
    pub fn gossip(&self, to: SocketAddr, packet: Bytes) {
        self.inner.gossip_out(to, packet);
    }

    /// Peers with a link that is up.
    pub fn peers(&self) -> Vec<Peer> {
        let slots: Vec<_> = self.inner.table().slots.values().cloned().collect();
        slots.iter().filter_map(|slot| slot.current()).map(|link| link.peer.clone()).collect()
    }

    /// Records the cluster's feature level. A peer that does not support it gets no more Raft requests, because it would store entries
    /// that it cannot apply. Such a peer was down while the upgrade was finalized, and exits when the registry rejects it.
    pub fn raise_level(&self, level: u32) {
        // Called for every Raft request, so the usual case must not write to shared memory.
        if level > self.level() {
            self.inner.level.fetch_max(level, Ordering::AcqRel);
        }
    }

    /// Returns the highest level that was passed to [`Links::raise_level`].
    pub fn level(&self) -> u32 {
        self.inner.level()
    }

    /// Returns the shortest round-trip time on the link to a peer, which load does not inflate.
    pub fn round_trip(&self, node: NodeId) -> Option<Duration> {
        Some(self.inner.slot(node)?.current()?.connection.stats().path.min_rtt)
    }

    /// Returns the peers whose dials have been failing for at least `least`, each with the last error.
    pub fn unreachable_peers(&self, least: Duration) -> Vec<(NodeId, String)> {
        let slots: Vec<_> = self.inner.table().slots.values().cloned().collect();
        let of = |slot: Arc<peers::PeerSlot>| {
            let missing = slot.failing_since.lock().clone();
            missing.filter(|(since, _)| since.elapsed() >= least).map(|(_, reason)| (slot.id, reason))
        };
        slots.into_iter().filter(|slot| slot.current().is_none()).filter_map(of).collect()
    }

    /// Returns the peers that are linked only through a detour.
    pub fn detoured_peers(&self) -> BTreeSet<NodeId> {
        let slots: Vec<_> = self.inner.table().slots.values().cloned().collect();
        let links = slots.iter().filter_map(|slot| slot.current());
        links.filter(|link| link.path == Path::Detour).map(|link| link.peer.id).collect()
    }

    /// Watches the status of all peers.
    pub fn verdicts(&self) -> watch::Receiver<Arc<Verdicts>> {
        self.inner.verdicts.subscribe()
    }

    /// Sets the callback for status changes. Only the first call has an effect.
    pub fn set_verdict_callback(&self, callback: VerdictCallback) {
        let _ = self.inner.on_verdict.set(callback);
    }

    /// Resolves with the reason once peers have rejected this node for 10 s because another running node has its name
    /// or ID.
    pub async fn wait_until_duplicate(&self) -> String {
        self.inner.duplicates.confirmed().await
    }

    /// Records in the data directory that other nodes can learn of this start. Links do so before their first Hello. Call it before
    /// the start becomes known in any other way.
    pub async fn announce_start(&self) {
        self.inner.announce().await;
    }

    /// Adopts the starts that the registry records, and closes links to peers that contradict them.
    pub fn adopt_starts(&self, starts: impl IntoIterator<Item = (NodeId, Start)>) {
        self.inner.adopt_starts(starts);
    }

    /// Resolves with the reason once a peer rejects this node because its data directory is an old copy.
    pub async fn wait_until_outdated(&self) -> String {
        self.inner.ledger.wait_until_outdated().await
    }

    /// Sets the names of the other registered nodes, by their peer addresses. A dial tells the node there whom it expects.
    pub fn set_members(&self, members: BTreeMap<SocketAddr, String>) {
        *self.inner.members.lock() = members;
    }

    /// Resolves with the ID of the next other cluster that dials this node as its member, by name and address.
    pub async fn wait_until_claimed(&self) -> u64 {
        let mut claimant = self.inner.claimant.subscribe();
        // This node holds the sender.
        let _ = claimant.changed().await;
        *claimant.borrow()
    }

    /// Describes the last dialled node that belongs to another cluster, if any.
    pub fn foreign_peer(&self) -> Option<String> {
        self.inner.foreign.lock().clone()
    }

    /// Probes `node` immediately with three pings, 20 ms apart, for example because a peer reported it dead. A node whose
    /// link is lost cannot answer, and is dead at once.
    ///
    /// Ignores a report about an earlier `generation`. Every restart causes those, and a starting node can be too busy for a probe.
    pub fn probe(&self, node: NodeId, generation: Generation) {
        let Some(slot) = self.inner.slot(node) else { return };
        match slot.current() {
            Some(link) if link.peer.generation <= generation => link.probe.notify_one(),
            Some(_) => {}
            None => self.inner.confirm_death(&slot, generation),
        }
    }

    /// Sets the handler for peers' requests. Requests that arrive earlier wait for it.
    pub fn set_handler(&self, inbound: Arc<dyn InboundHandler>) {
        self.inner.handler.send_replace(Some(inbound));
    }
}

impl Inner {
    fn cluster(&self) -> u64 {
        self.cluster.load(Ordering::Acquire)
    }

    fn level(&self) -> u32 {
        self.level.load(Ordering::Acquire)
    }

    /// Whether the peer may receive requests on a lane. See [`Links::raise_level`].
    fn may_send(&self, link: &peers::Link, lane: Lane) -> bool {
        lane != Lane::Raft || link.peer.level_max >= self.level()
    }

    /// Waits until the handler is set, and returns it.
    async fn handler(&self) -> Option<Arc<dyn InboundHandler>> {
        let mut handler = self.handler.subscribe();
        handler.wait_for(Option::is_some).await.ok()?.clone()
    }

    /// Logs and counts a protocol violation on a stream, which the caller closes.
    fn broken_stream(&self, peer: NodeId, lane: Lane, reason: &str) {
        let name = self.slot(peer).and_then(|slot| slot.current()).map(|link| link.label());
        let label = name.unwrap_or(metrics::PeerLabel { peer: peer.to_string() });
        self.metrics.streams_broken.get_or_create(&label).inc();
        tracing::warn!(peer = label.peer, ?lane, reason, "stream closed: the peer violated the protocol");
    }
}

/// Opens a stream and writes its header. QUIC does not show a stream to the peer until it carries data.
async fn open_stream(
    connection: &quinn::Connection,
    lane: Lane,
    header: &[u8],
) -> Option<(quinn::SendStream, quinn::RecvStream)> {
    let (mut send, receive) = connection.open_bi().await.ok()?;
    let _ = send.set_priority(lane.priority());
    send.write_all(header).await.ok()?;
    Some((send, receive))
}
