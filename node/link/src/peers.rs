//! Which peers are known, which link to each is in use, and what is thought of them.

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use prometheus_client::metrics::counter::Counter;
use quinn::{Connection, VarInt};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weft_cluster_base::ids::NodeId;

use super::lane::LaneClient;
use super::metrics::PeerLabel;
use super::{Inner, Lane, LinkError, Parts, Peer, Verdict, lane};

/// Nodes remembered at most: far more than a cluster has.
const PEERS_MAX: usize = 16_384;
/// Tripwires watched per peer at most.
const TRIPWIRES_MAX: usize = 4;

/// Why a link was closed, as the other end reads it.
pub(super) mod code {
    use super::VarInt;

    /// The node stops.
    pub(in super::super) const STOPPING: VarInt = VarInt::from_u32(1);
    /// The peer is refused; the reason says why.
    pub(in super::super) const REFUSED: VarInt = VarInt::from_u32(2);
    /// Another link to the same node is in use, and nothing is left on this one.
    pub(in super::super) const RETIRED: VarInt = VarInt::from_u32(3);
    /// A newer generation of the node has come.
    pub(in super::super) const SUPERSEDED: VarInt = VarInt::from_u32(4);
    /// No ping was answered.
    pub(in super::super) const DEAD: VarInt = VarInt::from_u32(5);
    /// The node is no longer part of the cluster.
    pub(in super::super) const FORGOTTEN: VarInt = VarInt::from_u32(6);
    /// The peer is refused: a node of its name is there and answers. The reason says which.
    pub(in super::super) const NAMESAKE: VarInt = VarInt::from_u32(7);
    /// The peer is refused: a newer start of it is known. The reason says which.
    pub(in super::super) const OLD: VarInt = VarInt::from_u32(8);
    /// The peer is refused: its folder is of another cluster. The reason says of which.
    pub(in super::super) const FOREIGN: VarInt = VarInt::from_u32(9);
}

/// One connection to a peer whose Hello was accepted.
pub(super) struct Link {
    pub(super) connection: Connection,
    pub(super) peer: Peer,
    /// The peer's cluster when the link came up; 0 while it was empty.
    pub(super) cluster: u64,
    /// When the handshake completed.
    pub(super) opened_at: Instant,
    /// Whether this node dialled it.
    pub(super) dialled: bool,
    /// One of the two is an edge node: it ends when it is not used.
    pub(super) on_demand: bool,
    /// It is out of use, mostly for another link to the peer, and ends when nothing runs on it any more.
    pub(super) retired: AtomicBool,
    /// It is not used any more at either end, and never will be.
    pub(super) aside: AtomicBool,
    /// Wakes the watch for a probe.
    pub(super) probe: Notify,
    /// One count for each request and stream that runs on the link, and one for the link itself.
    pub(super) activity: Arc<()>,
    /// The same of the registry's watches: they only listen.
    watches: Arc<()>,
    /// Counts the requests sent, so that none has to look it up.
    pub(super) requests: Counter,
    lanes: Mutex<BTreeMap<Lane, Arc<LaneClient>>>,
}

impl Link {
    pub(super) fn new(connection: Connection, peer: Peer, cluster: u64, dialled: bool, inner: &Inner) -> Self {
        let requests = inner.metrics.requests.get_or_create_owned(&PeerLabel { peer: peer.name.clone() });
        Link {
            connection,
            on_demand: inner.me.edge || peer.edge,
            peer,
            requests,
            cluster,
            opened_at: Instant::now(),
            dialled,
            retired: AtomicBool::new(false),
            aside: AtomicBool::new(false),
            probe: Notify::new(),
            activity: Arc::new(()),
            watches: Arc::new(()),
            lanes: Mutex::default(),
        }
    }

    pub(super) fn label(&self) -> PeerLabel {
        PeerLabel { peer: self.peer.name.clone() }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.connection.close_reason().is_some()
    }

    /// What a stream of a lane holds while it runs.
    pub(super) fn stream_runs(&self, lane: Lane) -> Arc<()> {
        if lane == Lane::Control { self.watches.clone() } else { self.activity.clone() }
    }

    /// Nothing runs on it.
    pub(super) fn is_idle(&self) -> bool {
        self.is_calm() && Arc::strong_count(&self.watches) == 1
    }

    /// Nothing runs on it that waits for the peer.
    pub(super) fn is_calm(&self) -> bool {
        Arc::strong_count(&self.activity) == 1
    }

    fn lane(&self, inner: &Arc<Inner>, lane: Lane) -> Arc<LaneClient> {
        let mut lanes = self.lanes.lock();
        if let Some(client) = lanes.get(&lane).filter(|client| client.is_open()) {
            return client.clone();
        }
        let client = LaneClient::start(inner, self, lane);
        lanes.insert(lane, client.clone());
        client
    }

    /// The smaller node id's dial is kept, so that both ends choose the same link.
    fn preferred(&self, me: NodeId) -> bool {
        self.dialled == (me < self.peer.id)
    }
}

/// What is known of one peer.
pub(super) struct Slot {
    pub(super) id: NodeId,
    pub(super) address: Mutex<SocketAddr>,
    /// Its link is there while it is used, and not kept up.
    on_demand: AtomicBool,
    /// Somebody has asked for a link on demand, or it is being dialled.
    pub(super) wanted: AtomicBool,
    /// The link in use.
    pub(super) link: watch::Sender<Option<Arc<Link>>>,
    /// Open links that are not in use any more.
    retired: Mutex<Vec<Arc<Link>>>,
    /// No link, and the verdict is dead: nothing waits for a link to come.
    pub(super) dead: AtomicBool,
    /// The last dial on demand was in vain: nothing waits either.
    pub(super) in_vain: AtomicBool,
    /// Since when dials have given no link, and why the last one did not.
    pub(super) missing: Mutex<Option<(Instant, String)>>,
    /// Wakes the dialler before its pause is over.
    pub(super) wake: Notify,
    pub(super) forgotten: CancellationToken,
    pub(super) tripwires: Arc<Semaphore>,
    /// One request at a time waits for a link and for room, per lane: so they stay in order.
    gates: [Semaphore; Lane::COUNT],
    pub(super) calls: lane::CallWindow,
}

impl Slot {
    fn new(id: NodeId, address: SocketAddr, on_demand: bool) -> Self {
        Slot {
            id,
            address: Mutex::new(address),
            on_demand: AtomicBool::new(on_demand),
            wanted: AtomicBool::new(false),
            link: watch::Sender::new(None),
            retired: Mutex::default(),
            dead: AtomicBool::new(false),
            in_vain: AtomicBool::new(false),
            missing: Mutex::default(),
            wake: Notify::new(),
            forgotten: CancellationToken::new(),
            tripwires: Arc::new(Semaphore::new(TRIPWIRES_MAX)),
            gates: [const { Semaphore::const_new(1) }; Lane::COUNT],
            calls: lane::CallWindow::new(),
        }
    }

    pub(super) fn current(&self) -> Option<Arc<Link>> {
        self.link.borrow().clone()
    }

    pub(super) fn is_on_demand(&self) -> bool {
        self.on_demand.load(Ordering::Acquire)
    }

    /// Has a link on demand dialled.
    pub(super) fn want(&self) {
        if self.is_on_demand() && !self.wanted.swap(true, Ordering::AcqRel) {
            self.wake.notify_one();
        }
    }

    /// A link on demand is not used any more: what comes next gets another one.
    pub(super) fn set_aside(&self, link: &Link) {
        link.aside.store(true, Ordering::Release);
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
            // Before it may be given up: the next one to ask finds a link then, if the peer is back.
            self.want();
            let is_away = self.dead.load(Ordering::Acquire) || self.in_vain.load(Ordering::Acquire);
            if is_away || self.forgotten.is_cancelled() {
                return Err(LinkError::NotSent(self.id));
            }
            tokio::select! {
                changed = links.changed() => changed.map_err(|_| LinkError::NotSent(self.id))?,
                () = self.forgotten.cancelled() => {}
            }
        }
    }

    /// Queues a request on the link in use, after those that came before it.
    pub(super) async fn push(
        &self,
        inner: &Arc<Inner>,
        lane: Lane,
        body: &Parts,
        bytes: usize,
    ) -> Result<(lane::Pending, Arc<Link>), LinkError> {
        let _turn = self.gates[lane as usize].acquire().await.map_err(|_| LinkError::NotSent(self.id))?;
        loop {
            let link = self.linked().await?;
            if let Ok(pending) = link.lane(inner, lane).push(body, bytes).await {
                return Ok((pending, link));
            }
            // The lane has just ended. If the link has too, its watch will say so.
            tokio::task::yield_now().await;
        }
    }
}

/// All peers.
#[derive(Default)]
pub(super) struct Table {
    pub(super) slots: BTreeMap<NodeId, Arc<Slot>>,
    /// Who answered last at an address.
    pub(super) at: BTreeMap<SocketAddr, NodeId>,
    /// One dial at a time per address.
    pub(super) dials: BTreeMap<SocketAddr, Arc<Semaphore>>,
}

/// Why a peer whose certificate is good is refused all the same.
#[derive(Debug)]
pub(super) enum Refusal {
    /// A node of its name is there and answers.
    Namesake(String),
    /// It runs on an old copy of its folder.
    Old(String),
    /// Its folder is of another cluster.
    Foreign(String),
    Other(String),
}

impl Refusal {
    pub(super) fn reason(&self) -> &str {
        let (Refusal::Namesake(reason) | Refusal::Old(reason) | Refusal::Foreign(reason) | Refusal::Other(reason)) =
            self;
        reason
    }

    /// What a link that is refused is closed with.
    pub(super) fn code(&self) -> VarInt {
        match self {
            Refusal::Namesake(_) => code::NAMESAKE,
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

    pub(super) fn slot(&self, node: NodeId) -> Option<Arc<Slot>> {
        self.table().slots.get(&node).cloned()
    }

    /// The slot of a node that something is to be sent to: made now if links with it are there on demand.
    pub(super) fn reach(self: &Arc<Self>, node: NodeId) -> Option<Arc<Slot>> {
        self.slot(node).or_else(|| self.learn(node, self.located(node)?, true))
    }

    /// Where a node is with which there are links on demand.
    pub(super) fn located(&self, node: NodeId) -> Option<SocketAddr> {
        self.locate.get().and_then(|locate| locate(node))
    }

    /// Drops what is known of a peer whose link is there on demand, unless there is one or somebody is about to use it. `name`: its
    /// name, if there was a link.
    pub(super) fn let_go(&self, slot: &Arc<Slot>, name: Option<&str>) -> bool {
        let mut table = self.table();
        // The table holds one, its dialler one: nobody else can have it now.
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

    /// The open link in use to whoever answered last at `address`.
    pub(super) fn link_at(&self, address: SocketAddr) -> Option<Arc<Link>> {
        let slot = {
            let table = self.table();
            table.slots.get(table.at.get(&address)?)?.clone()
        };
        slot.current().filter(|link| !link.is_closed())
    }

    /// The slot of a node, made if it is new, at its newest address. `on_demand`: its link is not kept up.
    pub(super) fn learn(self: &Arc<Self>, node: NodeId, address: SocketAddr, on_demand: bool) -> Option<Arc<Slot>> {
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
            let slot = Arc::new(Slot::new(node, address, on_demand));
            table.slots.insert(node, slot.clone());
            slot
        };
        self.tasks.spawn("link connection", super::dial::keep(self.clone(), slot.clone()));
        Some(slot)
    }

    /// Puts an accepted link into use, or beside the one in use.
    ///
    /// # Errors
    /// The peer must be refused, for the reason given.
    pub(super) async fn register(self: &Arc<Self>, link: Arc<Link>) -> Result<(), Refusal> {
        let id = link.peer.id;
        let generation = link.peer.generation;
        // The name first: a copy under another name must not make the start of the real node an old one.
        self.check_name(&link)?;
        self.admit(&link.peer).await?;
        let slot = self.learn(id, link.peer.peer_address, link.on_demand);
        let slot = slot.ok_or_else(|| Refusal::Other("too many peers are known".into()))?;
        self.table().at.insert(link.peer.peer_address, id);
        let me = self.me.id;
        let mut superseded = None;
        slot.link.send_modify(|current| match current.take() {
            Some(old) if old.is_closed() => *current = Some(link.clone()),
            Some(old) if old.peer.generation < generation => {
                superseded = Some(old);
                *current = Some(link.clone());
            }
            // Both have dialled: both ends keep the same one. If one end has dialled twice, it has lost its first.
            Some(old) if old.preferred(me) && !link.preferred(me) => {
                slot.retire(link.clone());
                *current = Some(old);
            }
            Some(old) => {
                slot.retire(old);
                *current = Some(link.clone());
            }
            None => *current = Some(link.clone()),
        });
        if let Some(old) = superseded {
            old.connection.close(code::SUPERSEDED, b"a newer generation of this node has come");
        }
        self.metrics.connects.get_or_create(&link.label()).inc();
        tracing::info!(
            peer = link.peer.name, node = %id, %generation, address = %link.peer.peer_address,
            dialled = link.dialled, "link up"
        );
        self.set_verdict(&slot, &link.peer, Verdict::Up, "it is connected");
        self.tasks.spawn("link", super::serve::run(self.clone(), slot.clone(), link.clone()));
        if link.dialled {
            self.tasks.spawn("link tripwire", super::tripwire::keep(self.clone(), link));
        }
        Ok(())
    }

    /// Two nodes with one name, or one folder: the one that is here and answers stays.
    fn check_name(&self, link: &Link) -> Result<(), Refusal> {
        let name = &link.peer.name;
        let id = link.peer.id;
        if *name == self.me.name {
            let reason = format!("its name `{name}` is this node's own: two nodes have one name");
            return Err(Refusal::Namesake(reason));
        }
        let slots: Vec<Arc<Slot>> = self.table().slots.values().cloned().collect();
        let verdicts = self.verdicts.borrow().clone();
        let up = |other: &NodeId| verdicts.get(other).is_some_and(|(_, verdict)| *verdict == Verdict::Up);
        let same = slots.iter().filter(|slot| slot.id == id && up(&id)).find_map(|slot| slot.current());
        if let Some(same) = same.filter(|same| same.peer.name != *name && !same.is_closed()) {
            same.probe.notify_one();
            let reason = format!("its data directory is that of node `{}`, which is running", same.peer.name);
            return Err(Refusal::Namesake(reason));
        }
        let mut others = slots.iter().filter(|slot| slot.id != id && up(&slot.id)).filter_map(|slot| slot.current());
        let Some(other) = others.find(|other| other.peer.name == *name && !other.is_closed()) else { return Ok(()) };
        // It may be the one whose place the newcomer takes: then it will not answer.
        other.probe.notify_one();
        Err(Refusal::Namesake(format!("its name `{name}` is used by node {}, which is running", other.peer.id)))
    }

    /// A peer says that another node has this one's name or folder. While any peer has a link with this one, it is the
    /// other that is refused by most: a copy that runs at a third node's address must not end the real one.
    pub(super) fn refused_for_name(&self, reason: &str) {
        let slots: Vec<Arc<Slot>> = self.table().slots.values().cloned().collect();
        if !slots.iter().filter_map(|slot| slot.current()).any(|link| !link.is_closed()) {
            self.namesake.refused(reason);
        }
    }

    /// A link has ended. Answers whether it was the one in use and no other is left.
    pub(super) fn unlink(&self, slot: &Slot, link: &Arc<Link>) -> bool {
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

    /// Publishes what is thought of a peer, and why, unless a newer generation of it is known. Answers whether that is news.
    pub(super) fn set_verdict(&self, slot: &Slot, peer: &Peer, verdict: Verdict, because: &str) -> bool {
        self.set_verdict_if(slot, peer, verdict, because, || true)
    }

    /// The same after the end of a link, unless another has come up meanwhile.
    pub(super) fn set_verdict_unlinked(&self, slot: &Slot, peer: &Peer, verdict: Verdict, because: &str) -> bool {
        self.set_verdict_if(slot, peer, verdict, because, || slot.current().is_none())
    }

    fn set_verdict_if(
        &self,
        slot: &Slot,
        peer: &Peer,
        verdict: Verdict,
        because: &str,
        holds: impl FnOnce() -> bool,
    ) -> bool {
        let is_news = self.verdicts.send_if_modified(|verdicts| {
            // Under the lock of the verdicts: who puts a link into use says so after it has.
            if !holds() {
                return false;
            }
            slot.dead.store(verdict == Verdict::Dead, Ordering::Release);
            if !verdict.is_news(peer.generation, verdicts.get(&peer.id).copied()) {
                return false;
            }
            Arc::make_mut(verdicts).insert(peer.id, (peer.generation, verdict));
            // Before anybody acts on it.
            if let Some(tell) = self.on_verdict.get() {
                tell(peer, verdict, because);
            }
            true
        });
        if verdict == Verdict::Dead {
            // Those that wait for a link are told.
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

    /// A peer does not answer any more.
    pub(super) fn mark_dead(&self, slot: &Slot, peer: &Peer) {
        if self.set_verdict(slot, peer, Verdict::Dead, "it did not respond to pings") {
            told_dead(peer);
        }
    }

    /// Drops what is known of a node. One whose link is there on demand is let go when nobody uses that: gossip may remember only
    /// now that it was no edge node before.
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

pub(super) fn told_dead(peer: &Peer) {
    tracing::warn!(peer = peer.name, generation = %peer.generation, "dead");
}

impl Slot {
    fn retire(&self, link: Arc<Link>) {
        link.retired.store(true, Ordering::Release);
        self.retired.lock().push(link);
    }

    /// The newest open link among the retired, back in use.
    fn promote(&self) -> Option<Arc<Link>> {
        let mut retired = self.retired.lock();
        let at = retired.iter().rposition(|link| !link.is_closed() && !link.aside.load(Ordering::Acquire))?;
        let link = retired.remove(at);
        link.retired.store(false, Ordering::Release);
        Some(link)
    }
}
