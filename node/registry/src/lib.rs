//! The registry on this node: proposes its commands, follows its log, and publishes the one view that
//! all others read.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use weft_cluster::caller::Caller;
use weft_cluster::errors::error;
use weft_cluster::ids::{Generation, Millis, NodeId};
use weft_cluster::registry::{State, is_present};
use weft_cluster::view::{ClusterView, Member};
use weft_link::Links;
use weft_proto::internal::v1::{RegistryCommand, RegistryOutcome, WatchEntry};
use weft_proto::v1;
use weft_proto::v1::ErrorCode;
use weft_raft::RaftReplica;

mod follow;
mod machine;
pub mod owners;
mod propose;
mod responses;
mod view;

pub use follow::{follow, serve_watch};
pub use machine::RegistryReplica;
pub use propose::{serve as serve_propose, serve_read_index};
pub use view::compose;

use responses::Answers;

/// Why a node cannot be part of a cluster that runs at a level which it does not know.
pub fn outgrown(level: u32, known: u32) -> String {
    format!(
        "the cluster runs at feature level {level}, and this version of weft knows levels up to {known}: start a newer version; \
         after `weft cluster upgrade finalize` there is no way back to an older one"
    )
}

/// The registry, from any node. Cheap to clone.
#[derive(Clone)]
pub struct RegistryHandle {
    inner: Arc<Inner>,
}

struct Inner {
    links: Links,
    me: NodeId,
    generation: Generation,
    /// The newest state that this node has: a prefix of the log.
    state: watch::Sender<Arc<State>>,
    /// What followers are sent.
    answers: Mutex<Answers>,
    /// Whom this node follows, and since when it follows that one or nobody.
    source: watch::Sender<(Option<NodeId>, Instant)>,
    /// Edge nodes that follow this one, each as often as it does.
    followers: Mutex<Vec<NodeId>>,
    /// On an edge node: the other nodes, as the one that it follows sees them.
    told: watch::Sender<Arc<BTreeMap<NodeId, Member>>>,
    /// This node's replica, if it has one.
    group: watch::Sender<Option<RaftReplica>>,
    leader: watch::Sender<Option<NodeId>>,
    view: watch::Sender<Arc<ClusterView>>,
    /// What this node still waits for since its start; `None` once it has come to know its cluster, for good.
    awaited: watch::Sender<Option<String>>,
    /// Whether this node is where its seeds are, or has none to ask.
    placed: watch::Sender<bool>,
    turn: AtomicUsize,
    /// The next command's id: counted on from this start's number, which no other start has.
    command_ids: AtomicU64,
    /// When the proofs of callers end that the registry knows nothing of.
    ends: watch::Sender<BTreeSet<Millis>>,
}

impl RegistryHandle {
    /// `placed`: this node is part of no cluster yet, and so in no wrong one. `enforces_access`: `access.mode`. `audit_topic`:
    /// `access.audit_topic`.
    pub fn new(
        links: Links,
        me: NodeId,
        generation: Generation,
        placed: bool,
        enforces_access: bool,
        audit_topic: Arc<str>,
    ) -> RegistryHandle {
        let view = ClusterView { enforces_access, audit_topic, ..ClusterView::empty(me) };
        let command_ids = AtomicU64::new(links.me().start);
        RegistryHandle {
            inner: Arc::new(Inner {
                links,
                me,
                generation,
                state: watch::Sender::default(),
                answers: Mutex::default(),
                source: watch::Sender::new((None, Instant::now())),
                followers: Mutex::default(),
                told: watch::Sender::default(),
                group: watch::Sender::default(),
                leader: watch::Sender::default(),
                view: watch::Sender::new(Arc::new(view)),
                awaited: watch::Sender::new(Some("this node has just started".into())),
                placed: watch::Sender::new(placed),
                turn: AtomicUsize::new(0),
                command_ids,
                ends: watch::Sender::default(),
            }),
        }
    }

    /// Runs a command of `caller` at the leader, through failover, until it has an outcome or `timeout` is over.
    ///
    /// # Errors
    /// The command's own refusal; `NO_OWNER` if no leader took it in time; `OUTCOME_UNKNOWN` if one took it, and was lost
    /// until `timeout` was over.
    pub async fn propose(
        &self,
        caller: &Caller,
        command: RegistryCommand,
        timeout: Duration,
    ) -> Result<RegistryOutcome, v1::Error> {
        propose::propose(self, caller, command, Instant::now() + timeout).await
    }

    fn next_command_id(&self) -> u64 {
        self.inner.command_ids.fetch_add(1, Ordering::Relaxed).max(1)
    }

    /// The highest feature level that this node knows.
    pub fn feature_level_max(&self) -> u32 {
        self.inner.links.me().level_max
    }

    /// This node as the one that asks.
    pub fn own(&self) -> Caller {
        Caller::node(&self.inner.links.me().name)
    }

    /// A linearizable read: the state here, at least as new as all that was committed before the call.
    ///
    /// # Errors
    /// `NO_OWNER` if no leader with a majority answered in time.
    pub async fn read(&self, timeout: Duration) -> Result<Arc<State>, v1::Error> {
        let deadline = Instant::now() + timeout;
        let index = propose::read_index(self, deadline).await?;
        let mut state = self.inner.state.subscribe();
        let caught_up = state.wait_for(|state| state.applied().is_some_and(|at| at.index >= index));
        match timeout_at(deadline, caught_up).await {
            Ok(Ok(state)) => Ok(state.clone()),
            _ => Err(error(ErrorCode::NoOwner, "this node's copy of the registry is too far behind")),
        }
    }

    /// The cluster as this node knows it, published on change.
    pub fn view(&self) -> watch::Receiver<Arc<ClusterView>> {
        self.inner.view.subscribe()
    }

    /// Waits until this node has a record of its present start in the registry, and has the registry: it may serve.
    pub async fn ready(&self) {
        let (me, generation) = (self.inner.me, self.inner.generation);
        let known =
            |state: &Arc<State>| state.node(me).is_some_and(|it| it.generation >= generation.0 && is_present(it));
        let mut view = self.view();
        // The sender lives as long as this handle.
        let _ = view.wait_for(|view| known(&view.registry)).await;
    }

    /// Has everybody look again at who may do what once this time has come: a caller's proof ends then.
    pub fn look_again_at(&self, time: Millis) {
        self.inner.ends.send_if_modified(|ends| ends.insert(time));
    }

    /// Whether this node has come to know its cluster since its start. Until then it answers no questions about it:
    /// what it has on its disk may be old, and whom it has met may not be all.
    ///
    /// # Errors
    /// `NOT_READY`, with what it waits for.
    pub fn settled(&self) -> Result<(), v1::Error> {
        match &*self.inner.awaited.borrow() {
            None => Ok(()),
            Some(awaited) => Err(error(ErrorCode::NotReady, awaited.clone())),
        }
    }

    /// Whether it is known that this node's data folder is of the cluster that its seeds lead to.
    pub fn is_placed(&self) -> bool {
        *self.inner.placed.borrow()
    }

    /// Notes that it is, or that nobody can tell.
    pub fn place(&self) {
        self.inner.placed.send_replace(true);
    }

    /// Notes what this node waits for, if it still does.
    pub fn waits_for(&self, what: impl Into<String>) {
        self.inner.awaited.send_if_modified(|awaited| {
            awaited.as_mut().is_some_and(|awaited| {
                *awaited = what.into();
                true
            })
        });
    }

    /// The newest state that this node has.
    pub fn state(&self) -> Arc<State> {
        self.inner.state.borrow().clone()
    }

    /// The same, published on change.
    pub fn states(&self) -> watch::Receiver<Arc<State>> {
        self.inner.state.subscribe()
    }

    /// This node's replica of group 0.
    pub fn group(&self) -> Option<RaftReplica> {
        self.inner.group.borrow().clone()
    }

    /// Sets or removes this node's replica.
    pub fn attach(&self, group: Option<RaftReplica>) {
        self.inner.group.send_replace(group);
    }

    /// Whether this node leads the registry and may act.
    pub fn acting(&self) -> bool {
        self.inner.group.borrow().as_ref().is_some_and(|group| group.leadership().borrow().acting)
    }

    /// Who leads, if known.
    pub fn leader(&self) -> Option<NodeId> {
        let group = self.inner.group.borrow().clone();
        let led = group.and_then(|group| group.leadership().borrow().leader);
        led.or(*self.inner.leader.borrow())
    }

    /// Notes who is said to lead.
    pub fn hint(&self, leader: Option<NodeId>) {
        self.inner.leader.send_if_modified(|known| std::mem::replace(known, leader) != leader);
    }

    /// Whom this node follows, published on change.
    pub fn source(&self) -> watch::Receiver<(Option<NodeId>, Instant)> {
        self.inner.source.subscribe()
    }

    /// Edge nodes that follow this one.
    pub fn followers(&self) -> BTreeSet<NodeId> {
        self.inner.followers.lock().iter().copied().collect()
    }

    /// Publishes a state if it is newer than what is known. `entries`: those since the last, if none is left out.
    pub fn publish(&self, state: &State, entries: Vec<WatchEntry>) {
        self.inner.state.send_if_modified(|known| {
            if state.applied() <= known.applied() {
                return false;
            }
            self.inner.answers.lock().publish(state.applied().map_or(0, |at| at.index), entries);
            *known = Arc::new(state.clone());
            true
        });
    }

    /// The node to try when no leader is known: each in turn.
    fn next_peer(&self) -> Option<NodeId> {
        let state = self.state();
        let mut peers: Vec<NodeId> =
            state.registry_seats().map(|(node, _)| node).filter(|node| *node != self.inner.me).collect();
        if peers.is_empty() {
            peers = self.inner.links.peers().iter().filter(|peer| !peer.edge).map(|peer| peer.id).collect();
            peers.sort_unstable();
        }
        let turn = self.inner.turn.fetch_add(1, Ordering::Relaxed);
        (!peers.is_empty()).then(|| peers[turn % peers.len()])
    }
}
