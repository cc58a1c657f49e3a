//! The table of known peers, with each one's current link and status.

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use weft_cluster_base::ids::{Generation, NodeId};

use prometheus_client::metrics::counter::Counter;
use quinn::{Connection, VarInt};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::lane::LaneClient;
use super::metrics::PeerLabel;
use super::multiplex::Multiplexers;
use super::stripe::{Stripe, StripeCounts};
use super::{FrameParts, Inner, Lane, LinkError, Peer, Verdict, lane, open_stream, tcp};

/// The maximum number of known peers, far more than a cluster has.
const PEERS_MAX: usize = 16_384;
/// The maximum number of TCP liveness connections accepted per peer.
const TRIPWIRES_MAX: usize = 4;

/// QUIC application codes that give the peer the reason for closing a link.
pub(super) mod code {
    use super::VarInt;

    /// The node is shutting down.
    pub(in super::super) const STOPPING: VarInt = VarInt::from_u32(1);
    /// The peer is rejected. The close reason has the details.
    pub(in super::super) const REFUSED: VarInt = VarInt::from_u32(2);
    /// The link is retired and idle.
    pub(in super::super) const RETIRED: VarInt = VarInt::from_u32(3);
    /// A newer generation of the peer has connected.
    pub(in super::super) const SUPERSEDED: VarInt = VarInt::from_u32(4);
    /// No ping was answered.
    pub(in super::super) const DEAD: VarInt = VarInt::from_u32(5);
    /// The peer was removed from the cluster.
    pub(in super::super) const FORGOTTEN: VarInt = VarInt::from_u32(6);
    /// The peer is rejected, because a running node has the same name or ID.
    pub(in super::super) const DUPLICATE: VarInt = VarInt::from_u32(7);
    /// The peer is rejected, because it runs on an old copy of its data directory.
    pub(in super::super) const OLD: VarInt = VarInt::from_u32(8);
    /// The peer is rejected, because it belongs to another cluster.
    pub(in super::super) const FOREIGN: VarInt = VarInt::from_u32(9);
    /// The link's path has failed, although the peer may be running.
    pub(in super::super) const SILENT: VarInt = VarInt::from_u32(10);
}

/// How the packets of a link travel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Path {
    Udp,
    Detour,
}

/// One connection to a peer whose Hello was accepted.
pub(super) struct Link {
    pub(super) connection: Connection,
    pub(super) peer: Peer,
    /// The peer's cluster ID when the link was opened, or 0 if it had none.
    pub(super) cluster: u64,
    /// When the handshake completed.
    pub(super) opened_at: Instant,
    /// Whether this node dialled it.
    pub(super) dialled: bool,
    pub(super) path: Path,
    /// Whether either node is an edge node, in which case the link is closed when unused.
    pub(super) on_demand: bool,
    /// Whether the link takes no new requests, usually because another link to the peer replaced it. It is closed once
    /// idle.
    pub(super) retired: AtomicBool,
    /// Whether an on-demand link is being closed by both ends. Unlike other retired links, it is never used again.
    pub(super) draining: AtomicBool,
    /// Wakes the link's task to start a probe.
    pub(super) probe: Notify,
    /// Each request and stream in progress holds a clone, so the reference count is their number plus one.
    pub(super) activity: Arc<()>,
    /// Like `activity`, for registry watches, which only listen.
    watches: Arc<()>,
    /// The peer's request counter, cached to avoid a lookup per request.
    pub(super) requests: Counter,
    lanes: Mutex<BTreeMap<Stripe, Arc<LaneClient>>>,
    pub(super) multiplexers: Multiplexers,
    pub(super) tcp_failures: tcp::Failures,
}

impl Link {
    pub(super) fn new(
        connection: Connection,
        peer: Peer,
        cluster: u64,
        dialled: bool,
        path: Path,
        inner: &Inner,
    ) -> Self {
        let requests = inner.metrics.requests.get_or_create_owned(&PeerLabel { peer: peer.name.clone() });
        Link {
            connection,
            on_demand: inner.me.edge || peer.edge,
            peer,
            requests,
            cluster,
            opened_at: Instant::now(),
            dialled,
            path,
            retired: AtomicBool::new(false),
            draining: AtomicBool::new(false),
            probe: Notify::new(),
            activity: Arc::new(()),
            watches: Arc::new(()),
            lanes: Mutex::default(),
            multiplexers: Multiplexers::new(&inner.config),
            tcp_failures: tcp::Failures::default(),
        }
    }

    pub(super) fn label(&self) -> PeerLabel {
        PeerLabel { peer: self.peer.name.clone() }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.connection.close_reason().is_some()
    }

    /// Returns the token that a stream of `lane` holds while it is open.
    pub(super) fn stream_token(&self, lane: Lane) -> Arc<()> {
        if lane == Lane::Control { self.watches.clone() } else { self.activity.clone() }
    }

    /// Whether the link has no requests, streams or watches.
    pub(super) fn is_idle(&self) -> bool {
        self.is_calm() && Arc::strong_count(&self.watches) == 1
    }

    /// Whether the link has no requests or streams, except for registry watches.
    pub(super) fn is_calm(&self) -> bool {
        Arc::strong_count(&self.activity) == 1
    }

    /// Whether traffic is divided into stripes. That of edge nodes is not, because a node can have thousands of links with them.
    pub(super) fn has_stripes(&self) -> bool {
        !self.on_demand
    }

    /// Opens a QUIC stream. Returns `None` if the link has ended.
    pub(super) async fn open_stream(&self, kind: u8, stripe: Stripe) -> Option<(quinn::SendStream, quinn::RecvStream)> {
        open_stream(&self.connection, stripe.lane, &[kind, stripe.lane as u8, stripe.index]).await
    }

    fn lane(self: &Arc<Self>, inner: &Arc<Inner>, stripe: Stripe) -> Arc<LaneClient> {
        let stripe = stripe.on(self);
        let mut lanes = self.lanes.lock();
        if let Some(client) = lanes.get(&stripe).filter(|client| client.is_open()) {
            return client.clone();
        }
        let client = LaneClient::start(inner, self, stripe);
        lanes.insert(stripe, client.clone());
        client
    }

    /// Whether the node with the lower ID dialled this link. Both ends prefer that link, so they choose the same one.
    fn preferred(&self, me: NodeId) -> bool {
        self.dialled == (me < self.peer.id)
    }
}

/// The state of one peer.
pub(super) struct PeerSlot {
    pub(super) id: NodeId,
    pub(super) address: Mutex<SocketAddr>,
    /// Whether the link is opened only when needed, rather than maintained.
    on_demand: AtomicBool,
    /// Whether a request needs the on-demand link, or it is being dialled.
    pub(super) wanted: AtomicBool,
    /// The link in use.
    pub(super) link: watch::Sender<Option<Arc<Link>>>,
    /// The peer as its last link described it.
    last_peer: Mutex<Option<Peer>>,
    /// Open links that take no new requests.
    retired: Mutex<Vec<Arc<Link>>>,
    /// Whether the peer's status is `Up`.
    pub(super) is_up: AtomicBool,
    /// Whether the peer is dead, in which case requests do not wait for a link.
    pub(super) dead: AtomicBool,
    /// Whether the last on-demand dial failed, in which case requests do not wait either.
    pub(super) dial_failed: AtomicBool,
    /// When dials started failing, and the last error.
    pub(super) failing_since: Mutex<Option<(Instant, String)>>,
    /// Wakes the dialler before its pause is over.
    pub(super) wake: Notify,
    pub(super) forgotten: CancellationToken,
    pub(super) tripwires: Arc<Semaphore>,
    /// Per lane and stripe, only one request at a time waits for a link and for queue capacity, which preserves their order.
    gates: [Box<[Semaphore]>; Lane::COUNT],
    pub(super) calls: lane::CallWindow,
}

impl PeerSlot {
    fn new(id: NodeId, address: SocketAddr, on_demand: bool, stripes: StripeCounts) -> Self {
        PeerSlot {
            id,
            address: Mutex::new(address),
            on_demand: AtomicBool::new(on_demand),
            wanted: AtomicBool::new(false),
            link: watch::Sender::new(None),
            last_peer: Mutex::default(),
            retired: Mutex::default(),
            is_up: AtomicBool::new(false),
            dead: AtomicBool::new(false),
            dial_failed: AtomicBool::new(false),
            failing_since: Mutex::default(),
            wake: Notify::new(),
            forgotten: CancellationToken::new(),
            tripwires: Arc::new(Semaphore::new(TRIPWIRES_MAX)),
            gates: Lane::ALL.map(|lane| (0..stripes.of_requests(lane)).map(|_| Semaphore::new(1)).collect()),
            calls: lane::CallWindow::new(),
        }
    }

    pub(super) fn current(&self) -> Option<Arc<Link>> {
        self.link.borrow().clone()
    }

    pub(super) fn is_on_demand(&self) -> bool {
        self.on_demand.load(Ordering::Acquire)
    }

    /// Requests a dial, if the link is on demand.
    pub(super) fn want(&self) {
        if self.is_on_demand() && !self.wanted.swap(true, Ordering::AcqRel) {
            self.wake.notify_one();
        }
    }

    /// Permanently retires an on-demand link. Later requests use another link.
    pub(super) fn drain(&self, link: &Link) {
        link.draining.store(true, Ordering::Release);
        self.link.send_if_modified(|current| match current.take() {
            Some(used) if std::ptr::eq(Arc::as_ptr(&used), link) => {
                *current = self.promote();
                self.retire(used);
                true
            }
            other => {
                *current = other;
                false
            }
        });
    }

    /// Waits for a link; `NotSent` if the peer is dead or forgotten.
    pub(super) async fn linked(&self) -> Result<Arc<Link>, LinkError> {
        let mut links = self.link.subscribe();
        loop {
            if let Some(link) = links.borrow_and_update().clone().filter(|link| !link.is_closed()) {
                return Ok(link);
            }
            // Request the dial even if this call fails below, so that the next request finds a link if the peer is
            // back.
            self.want();
            let is_unreachable = self.dead.load(Ordering::Acquire) || self.dial_failed.load(Ordering::Acquire);
            if is_unreachable || self.forgotten.is_cancelled() {
                return Err(LinkError::NotSent(self.id));
            }
            tokio::select! {
                changed = links.changed() => changed.map_err(|_| LinkError::NotSent(self.id))?,
                () = self.forgotten.cancelled() => {}
            }
        }
    }

    /// Queues a request on the current link, behind all earlier requests of its stripe.
    pub(super) async fn push(
        &self,
        inner: &Arc<Inner>,
        stripe: Stripe,
        body: &FrameParts,
        bytes: usize,
    ) -> Result<(lane::PendingRequest, Arc<Link>), LinkError> {
        let gate = &self.gates[stripe.lane as usize][usize::from(stripe.index)];
        let _turn = gate.acquire().await.map_err(|_| LinkError::NotSent(self.id))?;
        loop {
            let link = self.linked().await?;
            if !inner.may_send(&link, stripe.lane) {
                return Err(LinkError::NotSent(self.id));
            }
            if let Ok(pending) = link.lane(inner, stripe).push(body, bytes).await {
                return Ok((pending, link));
            }
            // The lane has just ended. If the link has too, yielding lets its task remove it.
            tokio::task::yield_now().await;
        }
    }
}

/// All peers.
#[derive(Default)]
pub(super) struct Table {
    pub(super) slots: BTreeMap<NodeId, Arc<PeerSlot>>,
    /// The node that last responded at each address.
    pub(super) at: BTreeMap<SocketAddr, NodeId>,
    /// One dial at a time per address.
    pub(super) dials: BTreeMap<SocketAddr, Arc<Semaphore>>,
}

/// The reason for rejecting a peer that has a valid certificate.
#[derive(Debug)]
pub(super) enum Refusal {
    /// A running node has the same name or ID.
    Duplicate(String),
    /// The peer runs on an old copy of its data directory.
    Old(String),
    /// The peer belongs to another cluster.
    Foreign(String),
    Other(String),
}

impl Refusal {
    pub(super) fn reason(&self) -> &str {
        let (Refusal::Duplicate(reason) | Refusal::Old(reason) | Refusal::Foreign(reason) | Refusal::Other(reason)) =
            self;
        reason
    }

    /// The code with which the rejected link is closed.
    pub(super) fn code(&self) -> VarInt {
        match self {
            Refusal::Duplicate(_) => code::DUPLICATE,
            Refusal::Old(_) => code::OLD,
            Refusal::Foreign(_) => code::FOREIGN,
            Refusal::Other(_) => code::REFUSED,
        }
    }
}

impl Inner {
    pub(super) fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }

    pub(super) fn slot(&self, node: NodeId) -> Option<Arc<PeerSlot>> {
        self.table().slots.get(&node).cloned()
    }

    /// Returns the slot of a request's destination, creating it if the node is linked on demand.
    pub(super) fn reach(self: &Arc<Self>, node: NodeId) -> Option<Arc<PeerSlot>> {
        self.slot(node).or_else(|| self.upsert_slot(node, self.located(node)?, true))
    }

    /// Looks up the address of a node that is linked on demand.
    pub(super) fn located(&self, node: NodeId) -> Option<SocketAddr> {
        self.locate.get().and_then(|locate| locate(node))
    }

    /// Forgets an on-demand peer, unless it has a link or a request is about to use it. Returns whether it did. `name`
    /// is the peer's name, if it was ever linked.
    pub(super) fn evict_if_unused(&self, slot: &Arc<PeerSlot>, name: Option<&str>) -> bool {
        let mut table = self.table();
        // The table and the dial task hold one reference each. A third means that the slot is in use.
        if Arc::strong_count(slot) > 2 || !slot.is_on_demand() || slot.current().is_some() {
            return false;
        }
        table.at.retain(|_, at| *at != slot.id);
        table.slots.remove(&slot.id);
        self.verdicts.send_if_modified(|verdicts| {
            verdicts.contains_key(&slot.id) && Arc::make_mut(verdicts).remove(&slot.id).is_some()
        });
        self.clock.forget(slot.id);
        if let Some(name) = name {
            self.metrics.forget(name);
        }
        true
    }

    /// The current open link to the node that last responded at `address`.
    pub(super) fn link_at(&self, address: SocketAddr) -> Option<Arc<Link>> {
        let slot = {
            let table = self.table();
            table.slots.get(table.at.get(&address)?)?.clone()
        };
        slot.current().filter(|link| !link.is_closed())
    }

    /// Returns a node's slot, creating it if necessary, and updates its address and mode.
    pub(super) fn upsert_slot(
        self: &Arc<Self>,
        node: NodeId,
        address: SocketAddr,
        on_demand: bool,
    ) -> Option<Arc<PeerSlot>> {
        if node == self.me.id || node == NodeId(0) {
            return None;
        }
        let slot = {
            let mut table = self.table();
            if let Some(slot) = table.slots.get(&node) {
                let before = std::mem::replace(&mut *slot.address.lock(), address);
                let is_kept_now = slot.on_demand.swap(on_demand, Ordering::AcqRel) && !on_demand;
                if before != address || is_kept_now {
                    slot.wake.notify_one();
                }
                return Some(slot.clone());
            }
            if table.slots.len() >= PEERS_MAX {
                tracing::error!(%node, "more than {PEERS_MAX} peers are known; ignoring this one");
                return None;
            }
            let slot = Arc::new(PeerSlot::new(node, address, on_demand, self.stripes));
            table.slots.insert(node, slot.clone());
            slot
        };
        self.tasks.spawn("link connection", super::dial::maintain(self.clone(), slot.clone()));
        Some(slot)
    }

    /// Makes an accepted link the peer's current link, or retires it if the current one is preferred.
    ///
    /// # Errors
    /// The reason why the peer must be rejected.
    pub(super) async fn register(self: &Arc<Self>, link: Arc<Link>) -> Result<(), Refusal> {
        let id = link.peer.id;
        let generation = link.peer.generation;
        // Check the name first, so that a copy running under another name cannot record a start that makes the original
        // look outdated.
        self.check_name(&link)?;
        self.admit(&link.peer).await?;
        let slot = self.upsert_slot(id, link.peer.peer_address, link.on_demand);
        let slot = slot.ok_or_else(|| Refusal::Other("too many peers are known".into()))?;
        self.table().at.insert(link.peer.peer_address, id);
        *slot.last_peer.lock() = Some(link.peer.clone());
        let me = self.me.id;
        let mut superseded = None;
        slot.link.send_modify(|current| match current.take() {
            Some(old) if old.is_closed() => *current = Some(link.clone()),
            Some(old) if old.peer.generation < generation => {
                superseded = Some((old, code::SUPERSEDED, "a newer generation of this node has connected"));
                *current = Some(link.clone());
            }
            // A direct link can look healthy from one end.
            Some(old) if (old.path, link.path) == (Path::Udp, Path::Detour) => {
                superseded = Some((old, code::SILENT, "it responds only on another path"));
                *current = Some(link.clone());
            }
            // If both nodes dialled, both ends keep the same link. If one node dialled twice, it has lost its first
            // link.
            Some(old) if old.path == link.path && old.preferred(me) && !link.preferred(me) => {
                slot.retire(link.clone());
                *current = Some(old);
            }
            Some(old) => {
                slot.retire(old);
                *current = Some(link.clone());
            }
            None => *current = Some(link.clone()),
        });
        if let Some((old, code, reason)) = superseded {
            old.connection.close(code, reason.as_bytes());
        }
        self.metrics.connects.get_or_create(&link.label()).inc();
        tracing::info!(
            peer = link.peer.name, node = %id, %generation, address = %link.peer.peer_address,
            dialled = link.dialled, "link up"
        );
        if link.path == Path::Detour {
            tracing::warn!(peer = link.peer.name, "UDP does not reach the peer, so its link uses a slower detour");
        }
        self.set_verdict(&slot, &link.peer, Verdict::Up, "it is connected");
        self.tasks.spawn("link", super::serve::run(self.clone(), slot.clone(), link.clone()));
        if link.dialled {
            self.tasks.spawn("link tripwire", super::tripwire::maintain(self.clone(), link));
        }
        Ok(())
    }

    /// Rejects a peer that has the name or data directory of a running node. The node that is already connected stays.
    fn check_name(&self, link: &Link) -> Result<(), Refusal> {
        let name = &link.peer.name;
        let id = link.peer.id;
        if *name == self.me.name {
            let reason = format!("its name `{name}` is this node's own: two nodes have one name");
            return Err(Refusal::Duplicate(reason));
        }
        let slots: Vec<Arc<PeerSlot>> = self.table().slots.values().cloned().collect();
        let verdicts = self.verdicts.borrow().clone();
        let up = |other: &NodeId| verdicts.get(other).is_some_and(|(_, verdict)| *verdict == Verdict::Up);
        let same = slots.iter().filter(|slot| slot.id == id && up(&id)).find_map(|slot| slot.current());
        if let Some(same) = same.filter(|same| same.peer.name != *name && !same.is_closed()) {
            same.probe.notify_one();
            let reason = format!("its data directory is that of node `{}`, which is running", same.peer.name);
            return Err(Refusal::Duplicate(reason));
        }
        let mut others = slots.iter().filter(|slot| slot.id != id && up(&slot.id)).filter_map(|slot| slot.current());
        let Some(other) = others.find(|other| other.peer.name == *name && !other.is_closed()) else { return Ok(()) };
        // The newcomer may be replacing that node, in which case the probe declares the old one dead.
        other.probe.notify_one();
        Err(Refusal::Duplicate(format!("its name `{name}` is used by node {}, which is running", other.peer.id)))
    }

    /// Handles a peer's report that another node has this node's name or data directory. It is ignored while this node
    /// has any link, because the other node is then the likely duplicate: a copy running at a third node's address must
    /// not stop the original.
    pub(super) fn record_duplicate_rejection(&self, reason: &str) {
        let slots: Vec<Arc<PeerSlot>> = self.table().slots.values().cloned().collect();
        if !slots.iter().filter_map(|slot| slot.current()).any(|link| !link.is_closed()) {
            self.duplicates.refused(reason);
        }
    }

    /// Removes a closed link. Returns whether it was the current link and no other can replace it.
    pub(super) fn unlink(&self, slot: &PeerSlot, link: &Arc<Link>) -> bool {
        slot.retired.lock().retain(|other| !Arc::ptr_eq(other, link));
        let mut alone = false;
        slot.link.send_if_modified(|current| {
            if !current.as_ref().is_some_and(|current| Arc::ptr_eq(current, link)) {
                return false;
            }
            *current = slot.promote();
            alone = current.is_none();
            true
        });
        alone
    }

    /// Publishes a peer's status with its reason, unless a newer generation of the peer is known. Returns whether the
    /// status changed.
    pub(super) fn set_verdict(&self, slot: &PeerSlot, peer: &Peer, verdict: Verdict, because: &str) -> bool {
        self.set_verdict_if(slot, peer, verdict, because, || true)
    }

    /// Like `set_verdict`, after a link has closed. Does nothing if another link has opened meanwhile.
    pub(super) fn set_verdict_unlinked(&self, slot: &PeerSlot, peer: &Peer, verdict: Verdict, because: &str) -> bool {
        self.set_verdict_if(slot, peer, verdict, because, || slot.current().is_none())
    }

    /// Declares a suspect peer dead if it has no link, and no later start than `generation` is known.
    pub(super) fn confirm_death(&self, slot: &PeerSlot, generation: Generation) {
        let Some(peer) = slot.last_peer.lock().clone() else { return };
        let is_suspect = self.verdicts.borrow().get(&peer.id) == Some(&(peer.generation, Verdict::Suspect));
        if is_suspect
            && peer.generation <= generation
            && self.set_verdict_unlinked(slot, &peer, Verdict::Dead, "it has no link, and is reported to be down")
        {
            log_dead(&peer);
        }
    }

    /// Like `set_verdict`, for a link's failure detector. Does nothing if the link is no longer in use.
    pub(super) fn set_verdict_from(&self, slot: &PeerSlot, link: &Link, verdict: Verdict, because: &str) -> bool {
        let is_in_use = || slot.current().is_some_and(|current| std::ptr::eq(&*current, link));
        self.set_verdict_if(slot, &link.peer, verdict, because, is_in_use)
    }

    fn set_verdict_if(
        &self,
        slot: &PeerSlot,
        peer: &Peer,
        verdict: Verdict,
        because: &str,
        holds: impl FnOnce() -> bool,
    ) -> bool {
        let is_news = self.verdicts.send_if_modified(|verdicts| {
            // Checked under the verdicts' lock. `register` installs a link before it publishes `Up`, so that verdict
            // cannot be overwritten.
            if !holds() {
                return false;
            }
            slot.is_up.store(verdict == Verdict::Up, Ordering::Release);
            slot.dead.store(verdict == Verdict::Dead, Ordering::Release);
            if !verdict.is_news(peer.generation, verdicts.get(&peer.id).copied()) {
                return false;
            }
            Arc::make_mut(verdicts).insert(peer.id, (peer.generation, verdict));
            // Call back before any watcher can act on the change.
            if let Some(callback) = self.on_verdict.get() {
                callback(peer, verdict, because);
            }
            true
        });
        if is_news || verdict == Verdict::Dead {
            // Wake the search for a detour, and the requests that are waiting for a dead peer's link, so that they fail.
            slot.link.send_modify(|_| {});
        }
        if !is_news {
            return false;
        }
        let label = PeerLabel { peer: peer.name.clone() };
        self.metrics.verdict.get_or_create(&label).set(verdict as i64);
        match verdict {
            Verdict::Up => tracing::debug!(peer = peer.name, "up"),
            Verdict::Suspect => {
                self.metrics.suspicions.get_or_create(&label).inc();
                tracing::warn!(peer = peer.name, "peer is suspect; sending it no new requests");
            }
            Verdict::Dead => {
                self.metrics.deaths.get_or_create(&label).inc();
            }
        }
        true
    }

    /// Forgets a node. An on-demand peer is left to be evicted when unused, because gossip may only now be removing the
    /// record from before it became an edge node.
    pub(super) fn forget(&self, node: NodeId) {
        let slot = {
            let mut table = self.table();
            if table.slots.get(&node).is_some_and(|slot| slot.is_on_demand()) {
                return;
            }
            table.at.retain(|_, at| *at != node);
            table.slots.remove(&node)
        };
        let Some(slot) = slot else { return };
        self.clock.forget(node);
        self.forget_start(node);
        slot.forgotten.cancel();
        let current = slot.current();
        for link in current.into_iter().chain(slot.retired.lock().drain(..)) {
            link.connection.close(code::FORGOTTEN, b"this node is no longer part of the cluster");
            self.metrics.forget(&link.peer.name);
        }
        self.verdicts.send_if_modified(|verdicts| Arc::make_mut(verdicts).remove(&node).is_some());
    }
}

pub(super) fn log_dead(peer: &Peer) {
    tracing::warn!(peer = peer.name, generation = %peer.generation, "dead");
}

impl PeerSlot {
    fn retire(&self, link: Arc<Link>) {
        link.retired.store(true, Ordering::Release);
        self.retired.lock().push(link);
    }

    /// Takes the newest open retired link that is not draining, to make it current again.
    fn promote(&self) -> Option<Arc<Link>> {
        let mut retired = self.retired.lock();
        let at = retired.iter().rposition(|link| !link.is_closed() && !link.draining.load(Ordering::Acquire))?;
        let link = retired.remove(at);
        link.retired.store(false, Ordering::Release);
        Some(link)
    }
}
