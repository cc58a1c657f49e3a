//! One replica of one group: proposals, leadership, purging.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal, ForwardReason, ForwardToLeader, LinearizableReadError, RaftError};
use openraft::{ReadPolicy, ServerState};
use parking_lot::Mutex;
use tokio::sync::{RwLock, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use weft_cluster_base::ids::{Epoch, LogPosition, NodeId, RaftGroup, ReplicaId};
use weft_cluster_membership::quiescence::Quiescence;

use super::acked::Acked;
use super::convert::position;
use super::groups;
use super::log::{Log, Unwritten};
use super::machine::Machine;
use super::metrics::Fenced;
use super::network::Network;
use super::types::{Command, LogId, Raft, TypeConfig};
use super::{AnyMachine, Committed, Leadership, Metrics, ProposeError, RaftGroupConfig};
use weft_host::Tasks;
use weft_storage::GroupLog;

/// How long the next leader may take to say who has an entry.
const WITNESS_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a purge waits for openraft to note that a checkpoint covers more.
const MARK_TIMEOUT: Duration = Duration::from_secs(2);
/// A replica that lags is spared a snapshot, if the log that it needs is no more than so many times what is kept in any case.
const LAG_IN_TAILS: u64 = 16;
/// How long a replica that stops waits for the requests that it is serving.
const SERVED_TIMEOUT: Duration = Duration::from_secs(1);

/// One replica of a group on this node. Cheap to clone.
#[derive(Clone)]
pub struct RaftReplica {
    pub(super) inner: Arc<Inner>,
}

pub(super) struct Inner {
    pub(super) id: RaftGroup,
    pub(super) replica: ReplicaId,
    pub(super) me: NodeId,
    pub(super) raft: Raft,
    pub(super) machine: Machine,
    pub(super) log: GroupLog,
    unwritten: Unwritten,
    pub(super) config: RaftGroupConfig,
    pub(super) leadership: watch::Sender<Leadership>,
    pub(super) quiescence: Mutex<Quiescence>,
    /// Index of the newest durable checkpoint.
    checkpointed: watch::Sender<Option<u64>>,
    /// A snapshot is on its way: another one is refused.
    pub(super) receiving: AtomicBool,
    /// Passed by whoever proposes, and held until the outcome is known. Closed while leadership is handed over.
    pub(super) gate: RwLock<()>,
    /// Held by the first who waits at the gate: when it opens, those behind go on in their order.
    line: tokio::sync::Mutex<()>,
    pub(super) network: Network,
    /// The newest term whose leader this process has heard of. What the disk remembers of a leader may be over.
    heard: watch::Sender<u64>,
    pub(super) metrics: Metrics,
    fenced: Fenced,
    /// The term whose leader is known to be dead: its lease binds this voter no longer. 0: none.
    waived: AtomicU64,
    pub(super) stopped: CancellationToken,
    /// Requests of peers that are being answered.
    serving: TaskTracker,
    /// Bumped on every change of a leadership on this node.
    leaderships: watch::Sender<u64>,
}

impl RaftReplica {
    /// Starts the replica whose log and state machine are given. `tasks`: of its lane.
    pub(super) async fn start(
        groups: &groups::Inner,
        tasks: &Tasks,
        id: RaftGroup,
        log: GroupLog,
        machine: Box<dyn AnyMachine>,
    ) -> io::Result<RaftReplica> {
        let replica = ReplicaId(log.replica());
        let config = groups.machines.config(id);
        let of_openraft = Arc::new(config.of_openraft(id).map_err(io::Error::other)?);
        let metrics = groups.metrics.clone();
        let stopped = CancellationToken::new();
        let machine = Machine::new(groups.host.clone(), tasks.clone(), metrics.clone(), machine, stopped.clone());
        let network = Network {
            lane: groups.lane.clone(),
            metrics: metrics.clone(),
            group: id.0,
            from: replica.0,
            log: log.clone(),
            acked: Acked::default(),
            kept_from: Arc::default(),
            commit_linger: config.commit_linger,
            in_flight_max: config.in_flight_max,
        };
        let entries = Log::new(log.clone(), network.acked.clone(), config.append_bytes);
        let unwritten = entries.unwritten.clone();
        let built = Raft::build(replica.0, of_openraft, network.clone(), entries, machine.clone()).await;
        let raft = built.map_err(io::Error::other)?;
        machine.started();
        let group = RaftReplica {
            inner: Arc::new(Inner {
                id,
                replica,
                me: groups.me,
                raft,
                machine,
                log,
                unwritten,
                leadership: watch::Sender::default(),
                checkpointed: watch::Sender::default(),
                // As long as openraft's lease after a heartbeat.
                quiescence: Mutex::new(Quiescence::new(2 * config.election)),
                config,
                receiving: AtomicBool::new(false),
                gate: RwLock::default(),
                line: tokio::sync::Mutex::default(),
                network,
                heard: watch::Sender::default(),
                metrics,
                fenced: groups.fenced.clone(),
                waived: AtomicU64::new(0),
                stopped,
                serving: TaskTracker::new(),
                leaderships: groups.leaderships.clone(),
            }),
        };
        group.inner.raft.run();
        tasks.spawn("raft leadership", group.clone().follow(groups.host.clone()));
        tasks.spawn("raft purge", group.clone().purge());
        Ok(group)
    }

    /// Which.
    pub fn id(&self) -> RaftGroup {
        self.inner.id
    }

    /// This replica.
    pub fn replica(&self) -> ReplicaId {
        self.inner.replica
    }

    /// Who leads, published on change.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.subscribe()
    }

    /// Proposals that may be under way at a time: so many appends are on their way to a follower.
    pub fn in_flight_max(&self) -> usize {
        self.inner.config.in_flight_max
    }

    /// Whether more than `append_bytes` of this replica's entries wait for its journal. A leader's followers are a majority without it,
    /// and what is not written stays in memory: whoever proposes much waits for [`RaftReplica::disk_caught_up`] then.
    pub fn is_ahead_of_disk(&self) -> bool {
        self.inner.unwritten.is_over()
    }

    /// Resolves when it is not [ahead of its disk](RaftReplica::is_ahead_of_disk). Cancel-safe.
    pub async fn disk_caught_up(&self) {
        self.inner.unwritten.within().await;
    }

    /// Proposes a command and waits until it is applied here. While leadership is handed over it waits, to be proposed if
    /// this replica leads on. Where a group may sleep, [`RaftReplica::wake`] comes first. `A`: what the group's state machine returns.
    ///
    /// # Errors
    /// `NotLeader`: it was not proposed. `Unknown`: it was, and may or may not be committed.
    pub async fn propose<A: 'static>(&self, command: Command) -> Result<Committed<A>, ProposeError> {
        if self.inner.stopped.is_cancelled() {
            return Err(ProposeError::Stopped("the replica has stopped".into()));
        }
        self.through_gate(pin!(self.write(command))).await
    }

    async fn write<A: 'static>(&self, command: Command) -> Result<Committed<A>, ProposeError> {
        let begun = Instant::now();
        let written = self.inner.raft.client_write(command).await;
        self.inner.metrics.proposals.inc();
        self.inner.metrics.propose_seconds.observe(begun.elapsed().as_secs_f64());
        match written {
            Ok(response) => {
                let at = position(&response.log_id);
                let fsynced = self.witnesses(&response.log_id).await;
                let lag_max = self.inner.config.entries_kept.saturating_mul(LAG_IN_TAILS);
                self.inner.log.release(self.slowest(at.index, lag_max).min(at.index));
                Ok(Committed { at, applied: response.data.take(), fsynced })
            }
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => Err(self.not_leader(forward).await),
            Err(RaftError::APIError(_)) => Err(ProposeError::Unknown),
            // Whether it was taken before the core stopped cannot be told.
            Err(RaftError::Fatal(_)) => Err(ProposeError::Unknown),
        }
    }

    /// Does what must not come between a leader and its successor: a hand-over waits for its end. Not so where the disk is full:
    /// what was proposed is answered when there is room again, and the successor is to lead until then.
    pub(super) async fn through_gate<T>(&self, mut work: Pin<&mut impl Future<Output = T>>) -> T {
        let first = self.inner.line.lock().await;
        let open = self.inner.gate.read().await;
        drop(first);
        let mut paused = self.inner.machine.paused().subscribe();
        tokio::select! {
            biased;
            done = &mut work => return done,
            _ = paused.wait_for(|paused| *paused) => drop(open),
        }
        work.await
    }

    /// A read point: when it returns, all that was committed before the call is applied here. Never a lease.
    pub async fn read_index(&self) -> Result<LogPosition, ProposeError> {
        if self.inner.stopped.is_cancelled() {
            return Err(ProposeError::Stopped("the replica has stopped".into()));
        }
        match self.inner.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
            Ok(read) => Ok(position(read.log_id())),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(self.not_leader(forward).await)
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(ProposeError::NotLeader(None)),
            Err(RaftError::Fatal(error)) => Err(stopped(error)),
        }
    }

    /// A checkpoint that covers `at` is durable: the log before it may be purged, save a tail for replicas
    /// that lag. Called from the replica's `Checkpointed::checkpointed`; never blocks.
    pub fn checkpointed(&self, at: LogPosition) {
        self.inner.checkpointed.send_if_modified(|index| {
            let newer = Some(at.index) > *index;
            if newer {
                *index = Some(at.index);
            }
            newer
        });
    }

    /// Resolves when this replica does not lead in `epoch` any more, and has refused all proposals that came too late. What
    /// has no outcome then is committed by the next leader, or never; this replica may not hear of it for long.
    pub async fn deposed(&self, epoch: Epoch) {
        let me = self.inner.me;
        // An error means that the group has stopped.
        let _ = self.leadership().wait_for(|now| now.epoch != epoch || now.leader != Some(me)).await;
        // Those that wait at the gate go first, and openraft's core takes requests in order.
        drop(self.inner.gate.read().await);
        let _ = self.inner.raft.with_raft_state(|_| ()).await;
    }

    /// This replica's last entry; `None` for an empty log.
    pub fn last(&self) -> Option<LogPosition> {
        self.inner.raft.data_metrics().borrow_watched().last_log.as_ref().map(position)
    }

    /// The last position that is applied here.
    pub(super) fn applied(&self) -> Option<LogPosition> {
        self.inner.raft.data_metrics().borrow_watched().last_applied.as_ref().map(position)
    }

    /// Whether what is committed waits for room on this node's disk.
    pub fn paused(&self) -> bool {
        *self.inner.machine.paused().borrow()
    }

    /// Stands for election at once, without a pre-vote.
    pub async fn elect(&self) {
        if let Err(error) = self.inner.raft.trigger().elect(false).await {
            tracing::debug!(group = %self.inner.id, %error, "cannot stand for election");
        }
    }

    /// Releases this voter from the lease of the leader of `epoch`, which no longer leads. Returns false if it already was released.
    pub fn waive(&self, epoch: Epoch) -> bool {
        self.inner.waived.fetch_max(epoch.0, Ordering::AcqRel) < epoch.0
    }

    /// A node says that it leads in no term up to `term`.
    pub fn not_led_by(&self, node: NodeId, term: u64) {
        let known = self.inner.leadership.borrow().clone();
        if known.leader == Some(node) && known.epoch.0 <= term {
            self.waive(known.epoch);
        }
    }

    /// This replica leads in no term up to this one, whatever happens meanwhile. It may come to lead in the term in which it
    /// has voted for itself.
    pub fn not_leading_up_to(&self) -> u64 {
        let vote = self.inner.raft.server_metrics().borrow_watched().vote;
        vote.leader_id.term.saturating_sub(u64::from(vote.leader_id.voted_for == self.inner.replica.0))
    }

    /// The leader was not dead after all.
    pub fn unwaive(&self) {
        self.inner.waived.store(0, Ordering::Release);
    }

    /// Whether no leader has been heard of in this process, or the one that was is known to be dead.
    pub fn is_leaderless(&self) -> bool {
        self.inner.leadership.borrow().leader.is_none() || self.waived()
    }

    /// The leader of this term has spoken.
    pub(super) fn hear(&self, term: u64) {
        self.inner.heard.send_if_modified(|heard| {
            let newer = term > *heard;
            *heard = term.max(*heard);
            newer
        });
    }

    /// Whether the lease of this voter's present leader is waived.
    pub fn waived(&self) -> bool {
        let vote = self.inner.raft.server_metrics().borrow_watched().vote;
        vote.committed && vote.leader_id.term == self.inner.waived.load(Ordering::Acquire)
    }

    /// To be held while a peer's request is served; none once the replica stops.
    pub(super) fn serves(&self) -> Option<TaskTrackerToken> {
        // Counted before the question: a stop that comes between the two waits for it.
        let served = self.inner.serving.token();
        (!self.inner.stopped.is_cancelled()).then_some(served)
    }

    /// Stops the replica; its data stays. Peers are refused from now on, and what they have under way is answered
    /// first (at most 1 s): a core that is gone answers nobody.
    pub async fn stop(&self) {
        self.inner.stopped.cancel();
        self.inner.serving.close();
        if timeout(SERVED_TIMEOUT, self.inner.serving.wait()).await.is_err() {
            tracing::info!(group = %self.inner.id, "stopping the replica while peer requests are in progress");
        }
        if let Err(error) = self.inner.raft.shutdown().await {
            tracing::warn!(group = %self.inner.id, %error, "the replica did not shut down gracefully");
        }
        self.withdraw();
        self.stir();
    }

    async fn not_leader(&self, forward: ForwardToLeader<TypeConfig>) -> ProposeError {
        if forward.reason == ForwardReason::LeaseExpired {
            // For a leader that has heard of no majority for a while; the caller tries again.
            let _ = self.inner.raft.trigger().heartbeat().await;
        }
        ProposeError::NotLeader(forward.leader_node.map(|place| place.node))
    }

    /// Nodes known to have a committed entry fsynced; none if that cannot be found out.
    async fn witnesses(&self, id: &LogId) -> Vec<NodeId> {
        let nodes = self.fsynced(id.leader_id.term, id.index);
        if !nodes.is_empty() {
            return nodes;
        }
        // Boxed: each proposal would have room for it otherwise.
        timeout(WITNESS_TIMEOUT, Box::pin(self.ask_later_leader(id))).await.ok().flatten().unwrap_or_default()
    }

    /// A leader of a later term has committed the entry, and may do so before it is known here as the leader.
    async fn ask_later_leader(&self, id: &LogId) -> Option<Vec<NodeId>> {
        let is_later = |now: &Leadership| now.epoch.0 > id.leader_id.term && now.leader.is_some();
        let leader = self.leadership().wait_for(is_later).await.ok()?.leader?;
        if leader == self.inner.me {
            return Some(self.witnesses_as_leader(id));
        }
        self.inner.network.client(self.voter_on(leader)?, leader).fsynced(id, WITNESS_TIMEOUT).await.ok()
    }

    /// At a leader: nodes known to have a committed entry fsynced, which may be of an earlier term.
    pub(super) fn witnesses_as_leader(&self, id: &LogId) -> Vec<NodeId> {
        self.inner.log.state().vote.map(|vote| self.fsynced(vote.term, id.index)).unwrap_or_default()
    }

    fn fsynced(&self, term: u64, index: u64) -> Vec<NodeId> {
        let members = self.inner.raft.server_metrics().borrow_watched().membership_config.clone();
        self.inner.network.acked.witnesses(members.membership(), term, index)
    }

    /// Publishes the leadership until the replica stops or fails.
    async fn follow(self, host: Arc<dyn weft_host::Host>) {
        let mut metrics = self.inner.raft.server_metrics();
        let mut term = self.inner.machine.term();
        let mut heard = self.inner.heard.subscribe();
        let mut stood = 0;
        loop {
            heard.borrow_and_update();
            let now = self.present(*term.borrow_and_update());
            self.count_election(&mut stood);
            self.publish(now);
            tokio::select! {
                biased;
                () = self.inner.stopped.cancelled() => return,
                changed = metrics.changed() => if changed.is_err() { break },
                changed = term.changed() => if changed.is_err() { break },
                _ = heard.changed() => {}
            }
        }
        self.withdraw();
        if self.inner.stopped.is_cancelled() {
            return;
        }
        let state = self.inner.raft.metrics().borrow_watched().running_state.clone();
        self.inner.stopped.cancel();
        match state {
            Err(Fatal::Panicked) => {
                host.abort(&format!("replica {} of {} failed an integrity check", self.inner.replica, self.inner.id))
            }
            Err(error) => self.fence(&error.to_string()),
            Ok(()) => self.fence("its Raft task exited"),
        }
    }

    /// The replica has failed while it ran, and stays so until the node starts anew.
    fn fence(&self, reason: &str) {
        tracing::error!(group = %self.inner.id, replica = %self.inner.replica, reason, "the replica has failed");
        self.inner.fenced.insert(self.inner.id, format!("the replica failed: {reason}"));
    }

    /// Counts each term in which this replica voted for itself once.
    fn count_election(&self, stood: &mut u64) {
        let vote = self.inner.raft.server_metrics().borrow_watched().vote;
        if vote.leader_id.voted_for == self.inner.replica.0 && vote.leader_id.term > *stood {
            // What it began with is an election before its start.
            if *stood > 0 || self.inner.leadership.borrow().epoch.0 > 0 {
                self.inner.metrics.elections.inc();
            }
        }
        *stood = (*stood).max(vote.leader_id.term);
    }

    /// Nobody is known to lead, and this node does not act.
    fn withdraw(&self) {
        let epoch = self.inner.leadership.borrow().epoch;
        self.publish(Leadership { epoch, leader: None, acting: false });
    }

    fn publish(&self, now: Leadership) {
        let changed = self.inner.leadership.send_if_modified(|last| {
            assert!(now.epoch >= last.epoch, "a replica's term never goes back");
            let changed = *last != now;
            if now.leader.is_some() && (now.leader, now.epoch) != (last.leader, last.epoch) {
                self.inner.metrics.leader_changes.inc();
            }
            self.inner.metrics.groups_led.inc_by(i64::from(now.acting) - i64::from(last.acting));
            *last = now;
            changed
        });
        if changed {
            self.stir();
            self.inner.leaderships.send_modify(|count| *count = count.wrapping_add(1));
        }
    }

    fn present(&self, applied_term: u64) -> Leadership {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let place = |id: u64| metrics.membership_config.get_node(&id).map(|place| place.node);
        let term = metrics.vote.leader_id.term;
        let leads = metrics.state == ServerState::Leader && metrics.current_leader == Some(self.inner.replica.0);
        let known = metrics.current_leader.filter(|_| leads || *self.inner.heard.borrow() == term);
        Leadership {
            epoch: Epoch(term),
            leader: known.and_then(place),
            acting: leads && metrics.vote.committed && applied_term == term,
        }
    }

    /// Purges the log behind checkpoints.
    async fn purge(self) {
        let mut checkpointed = self.inner.checkpointed.subscribe();
        let raft = &self.inner.raft;
        loop {
            tokio::select! {
                biased;
                () = self.inner.stopped.cancelled() => return,
                changed = checkpointed.changed() => if changed.is_err() { return },
            }
            let Some(covered) = *checkpointed.borrow_and_update() else { continue };
            let purged = raft.data_metrics().borrow_watched().purged.as_ref().map_or(0, |id| id.index);
            let unneeded = covered.min(self.slowest(covered, self.tail(covered, LAG_IN_TAILS)));
            let upto = unneeded.saturating_sub(self.tail(unneeded, 1));
            if upto <= purged {
                continue;
            }
            if raft.trigger().snapshot().await.is_err() {
                return;
            }
            let mut data = raft.data_metrics();
            let deadline = Instant::now() + MARK_TIMEOUT;
            while data.borrow_watched().snapshot.as_ref().is_none_or(|id| id.index < upto) {
                if !matches!(timeout_at(deadline, data.changed()).await, Ok(Ok(()))) {
                    break;
                }
            }
            assert!(upto <= covered, "only what a durable checkpoint has is purged");
            let marked = data.borrow_watched().snapshot.as_ref().is_some_and(|id| id.index >= upto);
            if !marked {
                continue;
            }
            if raft.trigger().purge_log(upto).await.is_err() {
                return;
            }
            self.inner.network.kept_from.fetch_max(upto + 1, Ordering::Relaxed);
        }
    }

    /// How many entries up to index `last` are within so many `times` of what is kept behind a checkpoint.
    fn tail(&self, last: u64, times: u64) -> u64 {
        let RaftGroupConfig { entries_kept, bytes_kept, .. } = self.inner.config;
        entries_kept.saturating_mul(times).min(self.inner.log.count_within(last, bytes_kept.saturating_mul(times)))
    }

    /// At the leader, what the slowest replica has that is no more than `lag_max` entries behind index `last`.
    fn slowest(&self, last: u64, lag_max: u64) -> u64 {
        let data = self.inner.raft.data_metrics();
        let data = data.borrow_watched();
        let matched = data.replication.iter().flat_map(|map| map.values()).flatten().map(|id| id.index);
        matched.filter(|index| *index >= last.saturating_sub(lag_max)).min().unwrap_or(last)
    }
}

pub(super) fn stopped(error: Fatal<TypeConfig>) -> ProposeError {
    ProposeError::Stopped(error.to_string())
}
