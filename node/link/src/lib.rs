//! Links: the QUIC connections that carry all traffic between nodes, always with mutual TLS.
//!
//! A link carries several traffic classes (`Lane`). Small requests of a class share one long-lived ordered stream per direction, and
//! all that are queued at one wake-up leave in one flush. Bulk transfers and deliveries open their own streams.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use weft_cluster_base::ids::{Generation, NodeId, Start};
use weft_cluster_membership::lineage::Lineage;
use weft_common::rng::SeededRng;

use weft_host::{BoxFuture, Host, Tasks, Workers};
use weft_tls::{Certificate, Credentials};

mod bind;
mod certificate;
mod clock;
mod config;
mod control;
mod dial;
mod frame;
mod gossip;
mod hello;
mod lane;
mod metrics;
mod mtu;
mod namesake;
mod peers;
mod serve;
mod starts;
#[cfg(test)]
mod tests;
mod tls;
mod tripwire;

use bind::{bind_both, report};
pub use config::{LinkConfig, MTU_MAX, MTU_MIN};
pub use frame::{FrameReceiver, FrameSender, count_frames};
use metrics::Metrics;
use peers::{Table, code};
pub use starts::{StartHistory, StartStore, Starts};
pub use weft_cluster_membership::link::Verdict;

/// The first byte of a bidirectional stream; the lane follows.
const KIND_HELLO: u8 = 0;
/// Requests of a lane, many at a time.
const KIND_REQUESTS: u8 = 1;
/// A stream of its own.
const KIND_STREAM: u8 = 2;
/// The largest SWIM packet.
const GOSSIP_BYTES_MAX: usize = 64 * 1024;
/// How long `open` and `gossip` wait for a link that is not up.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the goodbye of `close` may take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// What this node says of itself in its Hello, and the secret of its data folder.
#[derive(Clone, Debug)]
pub struct Me {
    /// Store id.
    pub id: NodeId,
    /// Its name; must be the name in its certificate.
    pub name: String,
    /// Its zone; may be empty.
    pub zone: String,
    /// Grows at each start.
    pub generation: Generation,
    /// Drawn at each start; 0: not told.
    pub start: u64,
    /// `storage::Identity::secret`, for stable QUIC reset keys.
    pub secret: [u8; 32],
    /// The cluster; 0 while the node is empty. `Links::join` sets it later.
    pub cluster: u64,
    /// Where clients reach it, host:port.
    pub client_address: String,
    /// Where links reach it, as others see it. Port 0: the bound port.
    pub peer_address: SocketAddr,
    /// The binary's version.
    pub version: String,
    /// The highest feature level it speaks.
    pub level_max: u32,
    /// It is an edge node, and holds no replicas: its links are there on demand.
    pub edge: bool,
}

/// What a stream carries; also its priority, first to last.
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

/// The node at the other end, as its Hello and its certificate say.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Store id.
    pub id: NodeId,
    /// The name in its certificate.
    pub name: String,
    /// Its zone.
    pub zone: String,
    /// Grows at each of its starts.
    pub generation: Generation,
    /// Drawn at its start; 0: not told.
    pub start: u64,
    /// The starts that its data directory has been through.
    pub lineage: Arc<Lineage>,
    /// Where clients reach it, host:port.
    pub client_address: String,
    /// Where links reach it.
    pub peer_address: SocketAddr,
    /// It is an edge node: links with it are there on demand.
    pub edge: bool,
    /// The newest link protocol that both speak.
    pub protocol: u32,
}

impl Peer {
    /// Its present start.
    fn begun(&self) -> Start {
        Start { generation: self.generation, id: self.start }
    }
}

/// Why a request over a link has no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// Not a byte of it has left this node: it may be sent again, here or elsewhere.
    #[error("no link to {0}")]
    NotSent(NodeId),
    /// It may or may not have been acted on.
    #[error("the link to {0} was lost before the response")]
    Lost(NodeId),
    /// It may or may not be acted on yet.
    #[error("the request to {0} timed out")]
    Deadline(NodeId),
    /// The peer's door refused it before acting on it.
    #[error("{0} rejected the request: {1}")]
    Refused(NodeId, String),
    /// A frame over the lane's limit.
    #[error("a frame of {bytes} bytes is over the limit of {bytes_max}")]
    TooLarge {
        /// Bytes of the frame.
        bytes: usize,
        /// The lane's limit.
        bytes_max: usize,
    },
}

/// Verdicts of all peers ever met, by node.
pub type Verdicts = BTreeMap<NodeId, (Generation, Verdict)>;

/// Told of each verdict that is news, and why, before others see it: "it answered no ping". Must not block, nor ask for verdicts.
pub type OnVerdict = Arc<dyn Fn(&Peer, Verdict, &str) + Send + Sync>;

/// Says where a node is with which there are links on demand; `None`: it is none, or not known. Must not block.
pub type Locate = Arc<dyn Fn(NodeId) -> Option<SocketAddr> + Send + Sync>;

/// One frame as parts, so that headers and payloads are joined without a copy.
pub type Parts = Vec<Bytes>;

/// A bidirectional stream of its own, as length-delimited frames.
pub struct LinkStream {
    /// Sends frames; each is at most `FRAME_BYTES_MAX`.
    pub send: FrameSender,
    /// Receives frames.
    pub receive: FrameReceiver,
}

/// Takes what peers send. It may answer slowly without holding up others: requests run as tasks of their own, save those of the
/// Raft, publish and call lanes, which mostly wait, and share one task per peer and lane.
pub trait Inbound: Send + Sync + 'static {
    /// A request of a lane; the answer goes back as one frame. `Err` becomes `LinkError::Refused`.
    fn request(&self, from: NodeId, lane: Lane, body: Bytes) -> BoxFuture<'static, Result<Parts, String>>;
    /// A stream of its own; ends when the future does.
    fn stream(&self, from: NodeId, lane: Lane, stream: LinkStream) -> BoxFuture<'static, ()>;
    /// A SWIM packet. Must not block.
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

    fn from_byte(byte: u8) -> Option<Lane> {
        [Lane::Control, Lane::Raft, Lane::Gossip, Lane::Publish, Lane::Deliver, Lane::Call, Lane::Bulk]
            .get(usize::from(byte))
            .copied()
    }

    /// QUIC sends streams of a greater priority first.
    fn priority(self) -> i32 {
        Lane::COUNT as i32 - self as i32
    }

    /// Who carries it: what clients cause must not hold up what nodes wait for.
    fn workers(self) -> Workers {
        match self {
            Lane::Deliver | Lane::Call => Workers::Clients,
            Lane::Control | Lane::Raft | Lane::Gossip | Lane::Publish | Lane::Bulk => Workers::Core,
        }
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

/// What all tasks of the links share.
struct Inner {
    host: Arc<dyn Host>,
    config: LinkConfig,
    me: Me,
    cluster: AtomicU64,
    endpoint: quinn::Endpoint,
    client: Mutex<quinn::ClientConfig>,
    certificate: Mutex<Certificate>,
    tasks: Tasks,
    metrics: Metrics,
    clock: clock::Clock,
    namesake: namesake::Namesake,
    ledger: starts::Ledger,
    table: Mutex<Table>,
    verdicts: watch::Sender<Arc<Verdicts>>,
    on_verdict: OnceLock<OnVerdict>,
    locate: OnceLock<Locate>,
    door: watch::Sender<Option<Arc<dyn Inbound>>>,
    rng: Mutex<SeededRng>,
    reasons: Mutex<BTreeSet<String>>,
    /// The last node of another cluster that was dialled, and what was said.
    foreign: Mutex<Option<String>>,
    /// `close` was called: the endpoint ends, and that is no fault.
    closing: CancellationToken,
}

impl Links {
    /// Binds `bind` (UDP for QUIC and TCP for the tripwire, the same port) and starts accepting.
    ///
    /// # Errors
    /// A setting out of range, a certificate that does not fit the key or the name, an address in use:
    /// one sentence that names it.
    pub async fn start(
        host: Arc<dyn Host>,
        config: LinkConfig,
        bind: SocketAddr,
        me: Me,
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
        mut me: Me,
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
        let (endpoint, listener, granted) = bind_both(&host, &config, bind, settings.endpoint, settings.server).await?;
        if me.peer_address.port() == 0 {
            me.peer_address.set_port(endpoint.local_addr()?.port());
        }
        let metrics = Metrics::default();
        report(&config, granted, &metrics);
        metrics.tell_authorities(&certificate, host.wall());
        let rng = Mutex::new(SeededRng::new(host.random_id()));
        let inner = Arc::new(Inner {
            cluster: AtomicU64::new(me.cluster),
            host,
            config,
            me,
            endpoint,
            client: Mutex::new(settings.client),
            certificate: Mutex::new(certificate),
            tasks: tasks.clone(),
            metrics,
            clock: clock::Clock::new(),
            namesake: namesake::Namesake::new(),
            ledger: starts::Ledger::new(history),
            table: Mutex::default(),
            verdicts: watch::Sender::default(),
            on_verdict: OnceLock::new(),
            locate: OnceLock::new(),
            door: watch::Sender::new(None),
            rng,
            reasons: Mutex::default(),
            foreign: Mutex::default(),
            closing: CancellationToken::new(),
        });
        tasks.spawn_vital("link accept", dial::accept(inner.clone()));
        tasks.spawn_vital("link tripwires", tripwire::accept(inner.clone(), listener));
        Ok(Links { inner })
    }

    /// This node as it was started, with the bound port filled in.
    pub fn me(&self) -> &Me {
        &self.inner.me
    }

    /// The node has joined a cluster: from now on nodes of others are refused.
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

    /// Tells all peers that this node stops, closes all links and waits until that is sent (at most 1 s).
    pub async fn close(&self) {
        self.inner.closing.cancel();
        self.inner.endpoint.close(code::STOPPING, b"the node is shutting down");
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.inner.endpoint.wait_idle()).await;
    }

    /// Tells where a node is, so that a link can be opened and kept up.
    pub fn learn(&self, node: NodeId, at: SocketAddr) {
        self.inner.learn(node, at, self.inner.me.edge);
    }

    /// Has links opened when something is to be sent to a node that `locate` knows, and closed when they are not used. Only the
    /// first call counts.
    pub fn open_on_demand(&self, locate: Locate) {
        let _ = self.inner.locate.set(locate);
    }

    /// Opens a link to an address whose node is not known yet (a seed) and says who answered.
    ///
    /// # Errors
    /// `NotSent(NodeId(0))`: nobody answered. `Refused`: one of the two refuses the other.
    pub async fn dial(&self, at: SocketAddr) -> Result<Peer, LinkError> {
        Ok(dial::dial(&self.inner, at).await?)
    }

    /// Drops what is known of a node and closes its link.
    pub fn forget(&self, node: NodeId) {
        self.inner.forget(node);
    }

    /// Sends one request and waits for its answer. Opens the link if its address is known.
    ///
    /// Requests to one peer and lane leave in the order in which they were first polled. While the link or its
    /// queue has no room, the request waits, at most for `timeout`. A peer that is dead is not waited for.
    ///
    /// # Errors
    /// See `LinkError`; `NotSent` is said only if no byte has left this node.
    pub async fn request(&self, to: NodeId, lane: Lane, body: Parts, timeout: Duration) -> Result<Bytes, LinkError> {
        let deadline = tokio::time::Instant::now() + timeout;
        self.request_by(to, lane, body, deadline, Some(deadline)).await
    }

    /// Like `request`; waits for the link and for room until `sent_by`, and for the answer until `deadline`, if there
    /// is one. Dropped before the answer, a request on the call lane is cancelled at the peer. While the peer has 4,096 of those or
    /// 64 MiB to answer, more wait here as for their answer, and `sent_by` is put off by that time.
    ///
    /// # Errors
    /// As those of `request`.
    pub async fn request_by(
        &self,
        to: NodeId,
        lane: Lane,
        body: Parts,
        mut sent_by: tokio::time::Instant,
        deadline: Option<tokio::time::Instant>,
    ) -> Result<Bytes, LinkError> {
        let bytes = body.iter().map(Bytes::len).sum();
        if bytes > lane.frame_bytes_max() {
            return Err(LinkError::TooLarge { bytes, bytes_max: lane.frame_bytes_max() });
        }
        let slot = self.inner.reach(to).ok_or(LinkError::NotSent(to))?;
        let window = match (lane == Lane::Call).then(|| slot.calls.try_take(bytes)) {
            Some(None) => {
                let begun = tokio::time::Instant::now();
                self.inner.metrics.calls_held.inc();
                let window = lane::until(deadline, slot.calls.take(bytes)).await.ok_or(LinkError::Deadline(to))?;
                sent_by += begun.elapsed();
                Some(window)
            }
            window => window.flatten(),
        };
        let pushed = tokio::time::timeout_at(sent_by, slot.push(&self.inner, lane, &body, bytes)).await;
        let (mut pending, link) = match pushed {
            Ok(Ok(pushed)) => pushed,
            Ok(Err(error)) => return Err(error),
            Err(_) => return Err(LinkError::NotSent(to)),
        };
        drop(body);
        pending.window = window;
        let _activity = link.activity.clone();
        link.requests.inc();
        let result = pending.answer(deadline).await;
        let metrics = &self.inner.metrics;
        let failures = match &result {
            Err(LinkError::NotSent(_)) => &metrics.requests_not_sent,
            Err(LinkError::Lost(_)) => &metrics.requests_lost,
            Err(LinkError::Deadline(_)) => &metrics.requests_late,
            _ => return result,
        };
        failures.get_or_create(&link.label()).inc();
        result
    }

    /// Opens a stream of its own; waits up to 2 s for a link, unless the peer is dead.
    ///
    /// # Errors
    /// `NotSent`: there is no link.
    pub async fn open(&self, to: NodeId, lane: Lane) -> Result<LinkStream, LinkError> {
        let slot = self.inner.reach(to).ok_or(LinkError::NotSent(to))?;
        let opened = tokio::time::timeout(OPEN_TIMEOUT, async {
            let link = slot.linked().await?;
            let opened = open_stream(&link.connection, KIND_STREAM, lane).await;
            let (send, receive) = opened.ok_or(LinkError::NotSent(to))?;
            Ok(serve::own_stream(&self.inner, &link, lane, send, receive))
        });
        opened.await.unwrap_or(Err(LinkError::NotSent(to)))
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

    /// The newest link protocol that this node and a peer both speak; `None` without a link.
    pub fn protocol_with(&self, node: NodeId) -> Option<u32> {
        Some(self.inner.slot(node)?.current()?.peer.protocol)
    }

    /// Peers that this node has dialled in vain for longer than `least`, and why the last dial failed.
    pub fn missing(&self, least: Duration) -> Vec<(NodeId, String)> {
        let slots: Vec<_> = self.inner.table().slots.values().cloned().collect();
        let of = |slot: Arc<peers::Slot>| {
            let missing = slot.missing.lock().clone();
            missing.filter(|(since, _)| since.elapsed() >= least).map(|(_, reason)| (slot.id, reason))
        };
        slots.into_iter().filter(|slot| slot.current().is_none()).filter_map(of).collect()
    }

    /// The verdicts, published on change.
    pub fn verdicts(&self) -> watch::Receiver<Arc<Verdicts>> {
        self.inner.verdicts.subscribe()
    }

    /// Has each new verdict told with its reason. Only the first call counts.
    pub fn tell_verdicts(&self, to: OnVerdict) {
        let _ = self.inner.on_verdict.set(to);
    }

    /// Resolves when peers have refused this node for 10 s because another of its name answers them; with what they say.
    pub async fn doubled(&self) -> String {
        self.inner.namesake.stays().await
    }

    /// Records in the data directory that other nodes can learn of this start. Links do so before their first Hello. Call it before
    /// the start becomes known in any other way.
    pub async fn announce_start(&self) {
        self.inner.announce().await;
    }

    /// Adopts the starts that the registry records, and closes links to peers that contradict them.
    pub fn met(&self, starts: impl IntoIterator<Item = (NodeId, Start)>) {
        self.inner.met(starts);
    }

    /// Resolves when a peer refuses this node because it has met a newer start of it: this node's folder is an old copy.
    pub async fn outdated(&self) -> String {
        self.inner.ledger.is_over().await
    }

    /// A node that was dialled and is of another cluster than this one, if there was any, and which.
    pub fn foreign(&self) -> Option<String> {
        self.inner.foreign.lock().clone()
    }

    /// A peer says that `node` is dead: ask it at once (three pings 20 ms apart) instead of waiting.
    pub fn probe(&self, node: NodeId) {
        if let Some(link) = self.inner.slot(node).and_then(|slot| slot.current()) {
            link.probe.notify_one();
        }
    }

    /// Sets the door for what peers send. Requests that come before it is set wait for it.
    pub fn serve(&self, inbound: Arc<dyn Inbound>) {
        self.inner.door.send_replace(Some(inbound));
    }
}

impl Inner {
    fn cluster(&self) -> u64 {
        self.cluster.load(Ordering::Acquire)
    }

    /// The door, once it is set.
    async fn door(&self) -> Option<Arc<dyn Inbound>> {
        let mut door = self.door.subscribe();
        door.wait_for(Option::is_some).await.ok()?.clone()
    }

    /// A peer broke the rules on a stream, which is closed.
    fn broken_stream(&self, peer: NodeId, lane: Lane, reason: &str) {
        let name = self.slot(peer).and_then(|slot| slot.current()).map(|link| link.label());
        let label = name.unwrap_or(metrics::PeerLabel { peer: peer.to_string() });
        self.metrics.streams_broken.get_or_create(&label).inc();
        tracing::warn!(peer = label.peer, ?lane, reason, "stream closed: the peer violated the protocol");
    }
}

/// Opens a stream and writes its head, without which the peer would not see it.
async fn open_stream(
    connection: &quinn::Connection,
    kind: u8,
    lane: Lane,
) -> Option<(quinn::SendStream, quinn::RecvStream)> {
    let (mut send, receive) = connection.open_bi().await.ok()?;
    let _ = send.set_priority(lane.priority());
    send.write_all(&[kind, lane as u8]).await.ok()?;
    Some((send, receive))
}
