//! The registry: the cluster's metadata store, replicated as Raft group 0.
//!
//! [`RegistryHandle`] proposes commands and reads the state from any node. A node gets the state in one of two ways:
//!
//! - It holds a replica ([`RegistryReplica`]), which applies the Raft log.
//! - It runs [`follow()`], which streams a state and the following entries from another node. Edge nodes also receive
//!   members and shard leaders this way.
//!
//! [`compose`] combines the state with membership, peer statuses, shard leaders and health reports into the `ClusterView` that all
//! other crates read. Both are immutable snapshots, published through `watch` channels, so any thread can read them.
//!
//! Invariants:
//!
//! - The published state is the result of a prefix of the log, and its position only advances. It may be stale, so use
//!   [`RegistryHandle::read`] for a linearizable read.
//! - A command with an unknown outcome is retried only if it is idempotent, or has an ID by which the registry
//!   deduplicates it.
//! - A replica stops applying entries if the cluster's feature level exceeds what this version supports.
//! - A node that receives no updates itself stops serving followers, so that stale nodes cannot follow each other.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{Generation, Millis, NodeId};
use weft_cluster_registry::health::HealthReports;
use weft_cluster_registry::registry::{State, is_present};
use weft_cluster_registry::view::{ClusterView, Member};
use weft_host::BoxFuture;
use weft_link::Links;
use weft_proto::internal::v1::{RegistryCommand, RegistryOutcome, WatchEntry};
use weft_proto::v1;
use weft_proto::v1::ErrorCode;
use weft_raft::RaftReplica;
use weft_storage::Storage;

mod follow;
mod leader;
mod machine;
pub mod owners;
mod propose;
mod responses;
mod view;

pub use follow::{follow, serve_watch};
pub use machine::RegistryReplica;
pub use propose::{serve as serve_propose, serve_read_index};
pub use view::compose;

use responses::ResponseCache;

/// Returns the error message for a cluster whose feature level this node does not support.
pub fn unsupported_level_message(level: u32, known: u32) -> String {
    format!(
        "the cluster runs at feature level {level}, but this version of weft supports levels up to {known}; start a newer version (a \
         downgrade is not possible after `weft cluster upgrade finalize`)"
    )
}

/// Access to the registry from any node. Cheap to clone.
#[derive(Clone)]
pub struct RegistryHandle {
    inner: Arc<HandleState>,
}

struct HandleState {
    links: Links,
    storage: Storage,
    me: NodeId,
    generation: Generation,
    /// The newest state that this node has: a prefix of the log.
    state: watch::Sender<Arc<State>>,
    /// Encoded responses, shared by all followers.
    responses: Mutex<ResponseCache>,
    /// The size of the state in the latest checkpoint of this node's replica.
    encoded_bytes: Arc<AtomicUsize>,
    /// The node that this node follows, if any, and when that last changed.
    source: watch::Sender<(Option<NodeId>, Instant)>,
    /// The edge nodes that follow this node, with one entry per open watch.
    followers: Mutex<Vec<NodeId>>,
    /// On an edge node: the members, as reported by the node that it follows.
    reported_members: watch::Sender<Arc<BTreeMap<NodeId, Member>>>,
    /// The health reports that this node has built or received.
    health: watch::Sender<Arc<HealthReports>>,
    /// On an edge node: the health reports that the followed node has relayed.
    relayed_health: watch::Sender<HealthReports>,
    /// The peers that have announced their shutdown, each with its generation at that time.
    stopping: watch::Sender<BTreeMap<NodeId, Generation>>,
    /// This node's replica, if it has one.
    group: watch::Sender<Option<RaftReplica>>,
    leader: watch::Sender<Option<NodeId>>,
    view: watch::Sender<Arc<ClusterView>>,
    /// The reason why this node is not ready yet. `None` once it has caught up with its cluster, unless it withdraws.
    not_ready_reason: watch::Sender<Option<String>>,
    /// Whether the data directory is known to belong to the seeds' cluster, or there are no seeds to check it against.
    cluster_verified: watch::Sender<bool>,
    /// Whether this node has stopped serving clients until it restarts.
    withdrawn: watch::Sender<bool>,
    turn: AtomicUsize,
    /// The next command ID. It starts at a number that is unique to this start of the node.
    command_ids: AtomicU64,
    /// The expiry times of credentials that are not in the registry, such as JSON Web Tokens.
    credential_expiries: watch::Sender<BTreeSet<Millis>>,
}

impl RegistryHandle {
    /// Creates the handle. `enforces_access` and `audit_topic` come from `access.mode` and `access.audit_topic`.
    pub fn new(
        links: Links,
        storage: Storage,
        me: NodeId,
        generation: Generation,
        enforces_access: bool,
        audit_topic: Arc<str>,
    ) -> RegistryHandle {
        let view = ClusterView { enforces_access, audit_topic, ..ClusterView::empty(me) };
        let identity = storage.identity();
        links.raise_level(identity.level);
        let command_ids = AtomicU64::new(links.me().start);
        RegistryHandle {
            inner: Arc::new(HandleState {
                links,
                storage,
                me,
                generation,
                state: watch::Sender::default(),
                responses: Mutex::default(),
                encoded_bytes: Arc::default(),
                source: watch::Sender::new((None, Instant::now())),
                followers: Mutex::default(),
                reported_members: watch::Sender::default(),
                health: watch::Sender::default(),
                relayed_health: watch::Sender::default(),
                stopping: watch::Sender::default(),
                group: watch::Sender::default(),
                leader: watch::Sender::default(),
                view: watch::Sender::new(Arc::new(view)),
                not_ready_reason: watch::Sender::new(Some("this node has just started".into())),
                // A node without a cluster cannot be in the wrong one.
                cluster_verified: watch::Sender::new(identity.cluster.is_none()),
                withdrawn: watch::Sender::new(false),
                turn: AtomicUsize::new(0),
                command_ids,
                credential_expiries: watch::Sender::default(),
            }),
        }
    }

    /// Runs a command at the leader, retrying through failovers until it has a result or `timeout` expires.
    ///
    /// # Errors
    ///
    /// The command's own error, `NO_OWNER` if no leader accepted it, or `OUTCOME_UNKNOWN` if a leader accepted it and was lost until
    /// the timeout.
    pub fn propose<'a>(
        &'a self,
        caller: &'a Caller,
        command: RegistryCommand,
        timeout: Duration,
    ) -> Pin<Box<dyn Future<Output = Result<RegistryOutcome, v1::Error>> + Send + 'a>> {
        // Boxed, because an `async fn` is compiled again in each crate that awaits it.
        Box::pin(async move { propose::propose(self, caller, command, Instant::now() + timeout).await })
    }

    fn next_command_id(&self) -> u64 {
        self.inner.command_ids.fetch_add(1, Ordering::Relaxed).max(1)
    }

    /// Returns the highest feature level that this node supports.
    pub fn feature_level_max(&self) -> u32 {
        self.inner.links.me().level_max
    }

    /// Returns this node's identity as a caller.
    pub fn node_caller(&self) -> Caller {
        Caller::node(&self.inner.links.me().name)
    }

    /// Performs a linearizable read: the state includes all commits before the call.
    ///
    /// # Errors
    ///
    /// `NO_OWNER` if no leader with a quorum responded before the timeout.
    pub fn read(&self, timeout: Duration) -> BoxFuture<'_, Result<Arc<State>, v1::Error>> {
        Box::pin(async move {
            let deadline = Instant::now() + timeout;
            let index = propose::read_index(self, deadline).await?;
            let mut state = self.inner.state.subscribe();
            let caught_up = state.wait_for(|state| state.applied().is_some_and(|at| at.index >= index));
            match timeout_at(deadline, caught_up).await {
                Ok(Ok(state)) => Ok(state.clone()),
                _ => Err(error(ErrorCode::NoOwner, "this node's copy of the registry is too far behind")),
            }
        })
    }

    /// The cluster as this node knows it, published on change.
    pub fn view(&self) -> watch::Receiver<Arc<ClusterView>> {
        self.inner.view.subscribe()
    }

    /// Waits until this node has the registry and its current start is recorded there. It may then serve clients.
    pub async fn ready(&self) {
        let me = self.inner.me;
        let generation = self.inner.generation;
        let known =
            |state: &Arc<State>| state.node(me).is_some_and(|it| it.generation >= generation.0 && is_present(it));
        let mut view = self.view();
        // The sender lives as long as this handle.
        let _ = view.wait_for(|view| known(&view.registry)).await;
    }

    /// Schedules a recheck of permissions at `time`, when a caller's credential expires.
    pub fn recheck_access_at(&self, time: Millis) {
        self.inner.credential_expiries.send_if_modified(|ends| ends.insert(time));
    }

    /// Checks that this node has caught up with its cluster since it started, and that the cluster needs no migration. Until
    /// then it serves no cluster queries, because its data may be stale and its member list incomplete.
    ///
    /// # Errors
    ///
    /// `NOT_READY`, with the reason.
    pub fn check_caught_up(&self) -> Result<(), v1::Error> {
        match &*self.inner.not_ready_reason.borrow() {
            None => Ok(()),
            Some(awaited) => Err(error(ErrorCode::NotReady, awaited.clone())),
        }
    }

    /// Returns whether the data directory is known to belong to the cluster that the seeds lead to.
    pub fn is_cluster_verified(&self) -> bool {
        *self.inner.cluster_verified.borrow()
    }

    /// Waits until [`Self::is_cluster_verified`] is true.
    pub async fn wait_cluster_verified(&self) {
        let _ = self.inner.cluster_verified.subscribe().wait_for(|placed| *placed).await;
    }

    /// Records that the data directory belongs to the seeds' cluster, or that this cannot be determined.
    pub fn mark_cluster_verified(&self) {
        self.inner.cluster_verified.send_replace(true);
    }

    /// Stops serving until the process ends: requests get `NOT_READY` with `reason`, and clients leave as from an isolated node.
    pub fn withdraw(&self, reason: String) {
        self.inner.withdrawn.send_replace(true);
        self.inner.not_ready_reason.send_replace(Some(reason));
    }

    /// Whether [`Self::withdraw`] was called.
    pub fn is_withdrawn(&self) -> bool {
        *self.inner.withdrawn.borrow()
    }

    /// Updates the reason why this node is not ready. Does nothing once it has caught up or withdrawn.
    pub fn set_not_ready_reason(&self, reason: impl Into<String>) {
        self.inner.not_ready_reason.send_if_modified(|awaited| {
            awaited.as_mut().filter(|_| !self.is_withdrawn()).is_some_and(|awaited| {
                *awaited = reason.into();
                true
            })
        });
    }

    /// Replaces the health reports in the view.
    pub fn publish_health(&self, reports: HealthReports) {
        self.inner.health.send_replace(Arc::new(reports));
    }

    /// Records in the view that a peer is shutting down.
    pub fn mark_stopping(&self, node: NodeId) {
        let generation = self.inner.view.borrow().members.get(&node).map(|member| member.generation);
        if let Some(generation) = generation {
            self.inner.stopping.send_modify(|stopping| {
                stopping.insert(node, generation);
            });
        }
    }

    /// The newest state that this node has.
    pub fn state(&self) -> Arc<State> {
        self.inner.state.borrow().clone()
    }

    /// Returns the newest state, published on change.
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

    /// Whether this node is the registry's leader, and ready to accept proposals.
    pub fn acting(&self) -> bool {
        self.inner.group.borrow().as_ref().is_some_and(|group| group.leadership().borrow().acting)
    }

    /// Returns the registry leader, if known.
    pub fn leader(&self) -> Option<NodeId> {
        let group = self.inner.group.borrow().clone();
        let led = group.and_then(|group| group.leadership().borrow().leader);
        led.or(*self.inner.leader.borrow())
    }

    /// Records a hint about the current leader.
    pub fn hint(&self, leader: Option<NodeId>) {
        self.inner.leader.send_if_modified(|known| std::mem::replace(known, leader) != leader);
    }

    /// Returns the node that this node follows, published on change.
    pub fn source(&self) -> watch::Receiver<(Option<NodeId>, Instant)> {
        self.inner.source.subscribe()
    }

    /// Edge nodes that follow this one.
    pub fn followers(&self) -> BTreeSet<NodeId> {
        self.inner.followers.lock().iter().copied().collect()
    }

    /// Publishes a state if it is newer than the current one. `entries` are the entries since the last state, if complete.
    pub fn publish(&self, state: &State, entries: Vec<WatchEntry>) {
        // Before the state is visible, so that nothing on this node uses a level that storage and links do not know.
        self.inner.storage.require_level(state.level());
        self.inner.links.raise_level(state.level());
        self.inner.state.send_if_modified(|known| {
            if state.applied() <= known.applied() {
                return false;
            }
            self.inner.responses.lock().publish(state.applied().map_or(0, |at| at.index), entries);
            *known = Arc::new(state.clone());
            true
        });
    }

    /// Returns the next peer to try if no leader is known, in round-robin order.
    fn next_peer(&self) -> Option<NodeId> {
        let state = self.state();
        let mut peers: Vec<NodeId> =
            state.registry_members().map(|(node, _)| node).filter(|node| *node != self.inner.me).collect();
        if peers.is_empty() {
            peers = self.inner.links.peers().iter().filter(|peer| !peer.edge).map(|peer| peer.id).collect();
            peers.sort_unstable();
        }
        let turn = self.inner.turn.fetch_add(1, Ordering::Relaxed);
        (!peers.is_empty()).then(|| peers[turn % peers.len()])
    }
}
