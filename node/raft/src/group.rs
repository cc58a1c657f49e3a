//! One replica of one group: proposals, leadership, purging.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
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
use weft_cluster_membership::catch_up::LeaderContact;
use weft_cluster_membership::quiescence::Quiescence;
use weft_cluster_membership::quorum::is_quorum;

use super::acked::AckedIndexes;
use super::confirmations::Confirmations;
use super::convert::position;
use super::groups;
use super::log::{Log, UnsyncedBytes};
use super::machine::Machine;
use super::metrics::FencedGroups;
use super::network::Network;
use super::pipeline::PipelineDepth;
use super::snapshots::ResumeIndexes;
use super::types::{Command, LogId, Raft, TypeConfig, Vote};
use super::voting::VotingSteps;
use super::{AnyMachine, CommittedProposal, Leadership, Metrics, ProposeError, RaftGroupConfig};
use weft_host::{BoxFuture, Tasks};
use weft_storage::GroupLog;

/// How long to wait for a later leader to report which nodes have an entry.
const WITNESS_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a purge waits for openraft to advance its snapshot marker.
const MARK_TIMEOUT: Duration = Duration::from_secs(2);
/// The log is kept for a lagging replica, to spare it a snapshot, if it needs at most this many times the entries and
/// bytes that are always kept.
const LAG_FACTOR_MAX: u64 = 16;
/// How long a deposed leader waits for openraft's core task, which handles nothing while it syncs a vote.
const DEPOSED_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a stopping replica waits for the peer requests in progress.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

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
    unwritten: UnsyncedBytes,
    pub(super) config: RaftGroupConfig,
    pub(super) leadership: watch::Sender<Leadership>,
    pub(super) quiescence: Mutex<Quiescence>,
    pub(super) readers: super::readers::FollowerReaders,
    /// Index of the newest durable checkpoint.
    checkpointed: watch::Sender<Option<u64>>,
    /// Held while a snapshot is being received.
    pub(super) receiving: tokio::sync::Mutex<()>,
    /// Each proposal holds the read lock until its outcome is known. A leadership transfer takes the write lock.
    pub(super) gate: RwLock<()>,
    /// Held by the first proposal that waits for `gate`, so that waiting proposals continue in arrival order.
    gate_queue: tokio::sync::Mutex<()>,
    pub(super) transfer_hook: std::sync::OnceLock<super::TransferHook>,
    pub(super) network: Network,
    /// The newest term whose leader has contacted this process, and that leader's replica ID. A leader known only from the
    /// stored vote may be long gone.
    leader_contact: watch::Sender<(u64, u64)>,
    /// The highest commit index that a leader has sent to this process, and the time of its last message.
    pub(super) leader_commit: Mutex<Option<LeaderContact>>,
    pub(super) metrics: Metrics,
    fenced: FencedGroups,
    /// The term whose leader is known to be dead, so that its lease does not bind this voter. 0 if there is none.
    waived_term: AtomicU64,
    pub(super) stopped: CancellationToken,
    /// Tracks the peer requests in progress.
    serving: TaskTracker,
    /// Incremented on every leadership change of any group on this node.
    leaderships: watch::Sender<u64>,
}

impl RaftReplica {
    /// Starts a replica from its log and state machine. `tasks` spawns on the group's Raft thread.
    pub(super) async fn start(
        groups: &groups::Inner,
        tasks: &Tasks,
        id: RaftGroup,
        log: GroupLog,
        machine: Box<dyn AnyMachine>,
    ) -> io::Result<RaftReplica> {
        let replica = ReplicaId(log.replica());
        let config = groups.machines.config(id);
        let openraft_config = Arc::new(config.to_openraft(id).map_err(io::Error::other)?);
        let metrics = groups.metrics.clone();
        let stopped = CancellationToken::new();
        let machine = Machine::new(groups.host.clone(), tasks.clone(), metrics.clone(), machine, stopped.clone());
        let network = Network {
            voting: VotingSteps::default(),
            lane: groups.lane.clone(),
            metrics: metrics.clone(),
            group: id.0,
            from: replica.0,
            log: log.clone(),
            acked: AckedIndexes::default(),
            confirmations: Confirmations::default(),
            machine: machine.clone(),
            snapshots: groups.snapshots.clone(),
            resume_indexes: ResumeIndexes::default(),
            kept_from: Arc::default(),
            commit_linger: config.commit_linger,
            depth: Arc::new(PipelineDepth::new(config.in_flight_max)),
        };
        let entries = Log::new(log.clone(), network.acked.clone(), network.voting.clone(), config.append_bytes);
        let unwritten = entries.unwritten.clone();
        let built = Raft::build(replica.0, openraft_config, network.clone(), entries, machine.clone()).await;
        let raft = built.map_err(io::Error::other)?;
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
                readers: Default::default(),
                checkpointed: watch::Sender::default(),
                // The same duration as openraft's lease after a heartbeat.
                quiescence: Mutex::new(Quiescence::new(2 * config.election)),
                config,
                receiving: tokio::sync::Mutex::default(),
                gate: RwLock::default(),
                transfer_hook: std::sync::OnceLock::new(),
                gate_queue: tokio::sync::Mutex::default(),
                network,
                leader_contact: watch::Sender::default(),
                leader_commit: Mutex::default(),
                metrics,
                fenced: groups.fenced.clone(),
                waived_term: AtomicU64::new(0),
                stopped,
                serving: TaskTracker::new(),
                leaderships: groups.leaderships.clone(),
            }),
        };
        group.inner.raft.run();
        tasks.spawn("raft leadership", group.clone().track_leadership(groups.host.clone()));
        tasks.spawn("raft purge", group.clone().purge());
        Ok(group)
    }

    pub fn id(&self) -> RaftGroup {
        self.inner.id
    }

    pub fn replica(&self) -> ReplicaId {
        self.inner.replica
    }

    /// Watches the group's leadership.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.subscribe()
    }

    /// The maximum number of proposals in flight, which equals the number of appends in flight to a follower.
    pub fn in_flight_max(&self) -> usize {
        self.inner.network.depth.deepest()
    }

    /// Whether more than `append_bytes` of this replica's entries are queued in the journal. The followers can commit
    /// without the leader's disk, and unwritten entries stay in memory, so heavy proposers must then wait for
    /// [`RaftReplica::disk_caught_up`].
    pub fn is_ahead_of_disk(&self) -> bool {
        self.inner.unwritten.is_over_limit()
    }

    /// Waits until the replica is not [ahead of its disk](RaftReplica::is_ahead_of_disk). Cancel-safe.
    pub async fn disk_caught_up(&self) {
        self.inner.unwritten.wait_within_limit().await;
    }

    /// Proposes a command and waits until it is applied on this node. During a leadership transfer the command waits,
    /// and is proposed only if this replica remains the leader. If the group can be quiescent, call
    /// [`RaftReplica::wake`] first. `A` is the state machine's result type.
    ///
    /// # Errors
    /// `NotLeader` or `Stopped` if the command was not proposed. `Unknown` if it may or may not be committed.
    pub async fn propose<A: 'static>(&self, command: Command) -> Result<CommittedProposal<A>, ProposeError> {
        if self.inner.stopped.is_cancelled() {
            return Err(ProposeError::Stopped("the replica has stopped".into()));
        }
        self.through_gate(pin!(self.write(command))).await
    }

    async fn write<A: 'static>(&self, command: Command) -> Result<CommittedProposal<A>, ProposeError> {
        self.check_not_superseded()?;
        let begun = Instant::now();
        let written = self.inner.raft.client_write(command).await;
        self.inner.metrics.proposals.inc();
        self.inner.metrics.propose_seconds.observe(begun.elapsed().as_secs_f64());
        match written {
            Ok(response) => {
                let at = position(&response.log_id);
                let fsynced = self.witnesses(&response.log_id).await;
                let lag_max = self.inner.config.entries_kept.saturating_mul(LAG_FACTOR_MAX);
                self.inner.log.release(self.slowest_match_index(at.index, lag_max).min(at.index));
                Ok(CommittedProposal { at, applied: response.data.take(), fsynced })
            }
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => Err(self.not_leader(forward).await),
            Err(RaftError::APIError(_)) => Err(ProposeError::Unknown),
            // The core task may have accepted the command before it stopped.
            Err(RaftError::Fatal(_)) => Err(ProposeError::Unknown),
        }
    }

    /// Fails if this replica knows of a later leader than openraft's core task does. That task is then syncing the leader's vote,
    /// and a request would wait for as long as the disk does.
    fn check_not_superseded(&self) -> Result<(), ProposeError> {
        let term = self.inner.raft.server_metrics().borrow_watched().vote.leader_id.term;
        let known = self.inner.leadership.borrow();
        if known.epoch.0 > term { Err(ProposeError::NotLeader(known.leader)) } else { Ok(()) }
    }

    /// Runs `work` under the gate, so that a leadership transfer waits for it to finish. If the replica pauses on a
    /// full disk the gate is released early: `work` cannot finish until there is space, and leadership must be able to
    /// move.
    pub(super) async fn through_gate<T>(&self, mut work: Pin<&mut impl Future<Output = T>>) -> T {
        let first = self.inner.gate_queue.lock().await;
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

    /// Performs a linearizable read barrier with ReadIndex, never with a lease. On return, all entries committed before
    /// the call are applied on this node.
    pub fn read_index(&self) -> BoxFuture<'_, Result<LogPosition, ProposeError>> {
        Box::pin(async move {
            if self.inner.stopped.is_cancelled() {
                return Err(ProposeError::Stopped("the replica has stopped".into()));
            }
            self.check_not_superseded()?;
            let began = self.inner.network.confirmations.next_number();
            match self.inner.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
                Ok(read) => {
                    // A read position is never before the leader's first entry, so it has the leader's term.
                    let at = position(read.log_id());
                    self.confirm_leadership(at.term, began).await.map(|()| at)
                }
                Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                    Err(self.not_leader(forward).await)
                }
                Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                    Err(ProposeError::NotLeader(None))
                }
                Err(RaftError::Fatal(error)) => Err(stopped(error)),
            }
        })
    }

    /// Waits until a quorum has accepted appends of `term` that were sent after the number `began` was taken. Usually it
    /// already has, through the heartbeats that openraft sends for each read.
    async fn confirm_leadership(&self, term: u64, began: u64) -> Result<(), ProposeError> {
        let confirmations = &self.inner.network.confirmations;
        let confirmed = confirmations.wait_until(|| {
            let members = self.inner.raft.server_metrics().borrow_watched().membership_config.clone();
            let confirms =
                |replica| replica == self.inner.replica.0 || confirmations.has_confirmed(replica, term, began);
            is_quorum(members.get_joint_config(), confirms)
        });
        let mut leadership = self.leadership();
        tokio::select! {
            biased;
            () = confirmed => Ok(()),
            _ = leadership.wait_for(|now| now.epoch.0 > term) => Err(ProposeError::NotLeader(None)),
            () = tokio::time::sleep(self.inner.config.election) => Err(ProposeError::NotLeader(None)),
        }
    }

    /// Reports that a checkpoint covering `at` is durable, so the log may be purged up to it, except for a tail for
    /// lagging replicas. Called from `Checkpointed::checkpointed`. Never blocks.
    pub fn checkpointed(&self, at: LogPosition) {
        self.inner.checkpointed.send_if_modified(|index| {
            let newer = Some(at.index) > *index;
            if newer {
                *index = Some(at.index);
            }
            newer
        });
    }

    /// Waits until this replica has stopped leading in `epoch` and has rejected all proposals that arrived too late. A
    /// proposal that is still pending then is committed by the next leader or never, and this replica may not learn the
    /// outcome for a long time.
    pub async fn deposed(&self, epoch: Epoch) {
        let me = self.inner.me;
        // An error means that the group has stopped.
        let _ = self.leadership().wait_for(|now| now.epoch != epoch || now.leader != Some(me)).await;
        // Queue behind the proposals that wait at the gate, then behind those in openraft's core, which handles
        // requests in order.
        drop(self.inner.gate.read().await);
        let _ = timeout(DEPOSED_TIMEOUT, self.inner.raft.with_raft_state(|_| ())).await;
    }

    /// This replica's last entry; `None` for an empty log.
    pub fn last(&self) -> Option<LogPosition> {
        self.inner.raft.data_metrics().borrow_watched().last_log.as_ref().map(position)
    }

    /// The last position that is applied here.
    pub(super) fn applied(&self) -> Option<LogPosition> {
        self.inner.raft.data_metrics().borrow_watched().last_applied.as_ref().map(position)
    }

    /// Whether applying committed entries is paused because this node's disk is full.
    pub fn paused(&self) -> bool {
        *self.inner.machine.paused().borrow()
    }

    /// Stands for election at once, without a pre-vote.
    pub async fn elect(&self) {
        if let Err(error) = self.inner.raft.trigger().elect(false).await {
            tracing::debug!(group = %self.inner.id, %error, "cannot start an election");
        }
    }

    /// Whether an election is waiting for this replica to sync a vote, or to receive its votes. Another campaign would cancel it.
    pub fn is_voting(&self) -> bool {
        self.inner.network.voting.is_in_progress()
    }

    /// Releases this voter from the lease of the leader of `epoch`, which has stopped leading. Returns false if it was
    /// already released.
    pub fn waive_lease(&self, epoch: Epoch) -> bool {
        self.inner.waived_term.fetch_max(epoch.0, Ordering::AcqRel) < epoch.0
    }

    /// Handles a report that `node` does not lead in any term up to `term`, by waiving its lease if it is the known
    /// leader.
    pub fn record_not_leading(&self, node: NodeId, term: u64) {
        let known = self.inner.leadership.borrow().clone();
        if known.leader == Some(node) && known.epoch.0 <= term {
            self.waive_lease(known.epoch);
        }
    }

    /// Returns a term such that this replica is not, and never will be, the leader in that term or an earlier one. It
    /// excludes the current term if the replica voted for itself in it.
    pub fn not_leading_up_to(&self) -> u64 {
        let vote = self.inner.raft.server_metrics().borrow_watched().vote;
        vote.leader_id.term.saturating_sub(u64::from(vote.leader_id.voted_for == self.inner.replica.0))
    }

    /// Makes the leader's lease binding again, because the leader turned out to be alive.
    pub fn restore_lease(&self) {
        self.inner.waived_term.store(0, Ordering::Release);
    }

    /// Whether this replica has had no contact with the current term's leader since it started, or has waived that
    /// leader's lease.
    pub fn is_leaderless(&self) -> bool {
        self.inner.leadership.borrow().leader.is_none() || self.is_lease_waived()
    }

    /// Records a message from the leader that was elected with `vote`.
    pub(super) fn record_leader_contact(&self, vote: &Vote) {
        self.inner.leader_contact.send_if_modified(|latest| {
            let is_newer = vote.leader_id.term > latest.0;
            if is_newer {
                *latest = (vote.leader_id.term, vote.leader_id.voted_for);
            }
            is_newer
        });
    }

    /// Whether this replica has voted, or is about to vote, in a term after `term`.
    pub(super) fn has_voted_after(&self, term: u64) -> bool {
        self.inner.log.state().vote.is_some_and(|vote| vote.term > term)
    }

    /// Whether the lease of this voter's current leader is waived.
    pub fn is_lease_waived(&self) -> bool {
        let vote = self.inner.raft.server_metrics().borrow_watched().vote;
        vote.committed && vote.leader_id.term == self.inner.waived_term.load(Ordering::Acquire)
    }

    /// Returns a token to hold while serving a peer's request, or `None` if the replica is stopping.
    pub(super) fn begin_request(&self) -> Option<TaskTrackerToken> {
        // Take the token before the check, so that a concurrent `stop` waits for this request.
        let served = self.inner.serving.token();
        (!self.inner.stopped.is_cancelled()).then_some(served)
    }

    /// Stops the replica and keeps its data. New peer requests are rejected. Those in progress get up to 1 s to finish
    /// first, because a stopped core task would never answer them.
    pub async fn stop(&self) {
        self.inner.stopped.cancel();
        self.inner.serving.close();
        if timeout(DRAIN_TIMEOUT, self.inner.serving.wait()).await.is_err() {
            tracing::info!(group = %self.inner.id, "stopping the replica while peer requests are in progress");
        }
        if let Err(error) = self.inner.raft.shutdown().await {
            tracing::warn!(group = %self.inner.id, %error, "the replica did not shut down gracefully");
        }
        self.withdraw();
        self.mark_active();
    }

    async fn not_leader(&self, forward: ForwardToLeader<TypeConfig>) -> ProposeError {
        if forward.reason == ForwardReason::LeaseExpired {
            // The leader has had no recent response from a majority. A heartbeat renews its lease for the caller's
            // retry.
            let _ = self.inner.raft.trigger().heartbeat().await;
        }
        ProposeError::NotLeader(forward.leader_node.map(|address| address.node))
    }

    /// Returns the nodes known to have fsynced a committed entry, or nothing if they cannot be determined.
    async fn witnesses(&self, id: &LogId) -> Vec<NodeId> {
        let nodes = self.fsynced(id.leader_id.term, id.index);
        if !nodes.is_empty() {
            return nodes;
        }
        // Boxed, so that this rare path does not enlarge the future of every proposal.
        timeout(WITNESS_TIMEOUT, Box::pin(self.query_later_leader(id))).await.ok().flatten().unwrap_or_default()
    }

    /// Queries the leader of a later term that committed the entry. The commit may be applied here before that leader
    /// is known.
    async fn query_later_leader(&self, id: &LogId) -> Option<Vec<NodeId>> {
        let is_later = |now: &Leadership| now.epoch.0 > id.leader_id.term && now.leader.is_some();
        let leader = self.leadership().wait_for(is_later).await.ok()?.leader?;
        if leader == self.inner.me {
            return Some(self.witnesses_as_leader(id));
        }
        self.inner.network.client(self.voter_on(leader)?, leader).fsynced(id, WITNESS_TIMEOUT).await.ok()
    }

    /// On the leader, returns the nodes known to have fsynced a committed entry, which may be from an earlier term.
    pub(super) fn witnesses_as_leader(&self, id: &LogId) -> Vec<NodeId> {
        self.inner.log.state().vote.map(|vote| self.fsynced(vote.term, id.index)).unwrap_or_default()
    }

    fn fsynced(&self, term: u64, index: u64) -> Vec<NodeId> {
        let members = self.inner.raft.server_metrics().borrow_watched().membership_config.clone();
        self.inner.network.acked.witnesses(members.membership(), term, index)
    }

    /// Publishes the leadership until the replica stops or fails.
    async fn track_leadership(self, host: Arc<dyn weft_host::Host>) {
        let mut metrics = self.inner.raft.server_metrics();
        let mut term = self.inner.machine.term();
        let mut leader_contact = self.inner.leader_contact.subscribe();
        let mut counted_term = 0;
        loop {
            leader_contact.borrow_and_update();
            let now = self.current_leadership(*term.borrow_and_update());
            self.count_election(&mut counted_term);
            self.publish(now);
            tokio::select! {
                biased;
                () = self.inner.stopped.cancelled() => return,
                changed = metrics.changed() => if changed.is_err() { break },
                changed = term.changed() => if changed.is_err() { break },
                _ = leader_contact.changed() => {}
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

    /// Marks a replica that failed at runtime as fenced. The mark is not persisted, so it does not survive a restart.
    fn fence(&self, reason: &str) {
        tracing::error!(group = %self.inner.id, replica = %self.inner.replica, reason, "the replica has failed");
        self.inner.fenced.insert(self.inner.id, format!("the replica failed: {reason}"));
    }

    /// Counts one election for each term in which this replica voted for itself.
    fn count_election(&self, counted_term: &mut u64) {
        let vote = self.inner.raft.server_metrics().borrow_watched().vote;
        if vote.leader_id.voted_for == self.inner.replica.0 && vote.leader_id.term > *counted_term {
            // The vote found at startup belongs to an election before this process started.
            if *counted_term > 0 || self.inner.leadership.borrow().epoch.0 > 0 {
                self.inner.metrics.elections.inc();
            }
        }
        *counted_term = (*counted_term).max(vote.leader_id.term);
    }

    /// Publishes that no leader is known and that this node is not acting as one.
    fn withdraw(&self) {
        let epoch = self.inner.leadership.borrow().epoch;
        self.publish(Leadership { epoch, leader: None, acting: false });
    }

    fn publish(&self, now: Leadership) {
        let changed = self.inner.leadership.send_if_modified(|last| {
            assert!(now.epoch >= last.epoch, "a replica's term must not decrease");
            let changed = *last != now;
            if now.leader.is_some() && (now.leader, now.epoch) != (last.leader, last.epoch) {
                self.inner.metrics.leader_changes.inc();
            }
            self.inner.metrics.groups_led.inc_by(i64::from(now.acting) - i64::from(last.acting));
            *last = now;
            changed
        });
        if changed {
            self.mark_active();
            self.inner.leaderships.send_modify(|count| *count = count.wrapping_add(1));
        }
    }

    fn current_leadership(&self, applied_term: u64) -> Leadership {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let node_of = |id: u64| metrics.membership_config.get_node(&id).map(|address| address.node);
        let term = metrics.vote.leader_id.term;
        let (contact_term, contact) = *self.inner.leader_contact.borrow();
        if contact_term > term {
            // openraft reports a new term only once its vote is durable, and the disk may be stalled.
            return Leadership { epoch: Epoch(contact_term), leader: node_of(contact), acting: false };
        }

        let leads = metrics.state == ServerState::Leader && metrics.current_leader == Some(self.inner.replica.0);
        let known = metrics.current_leader.filter(|_| leads || contact_term == term);
        Leadership {
            epoch: Epoch(term),
            leader: known.and_then(node_of),
            acting: leads && metrics.vote.committed && applied_term == term,
        }
    }

    /// Purges the log after each checkpoint, keeping a tail for lagging replicas. openraft purges only up to its last
    /// snapshot, so a snapshot marker is built first.
    async fn purge(self) {
        let mut checkpointed = self.inner.checkpointed.subscribe();
        let mut unreadable = self.inner.log.unreadable();
        let raft = &self.inner.raft;
        loop {
            tokio::select! {
                biased;
                () = self.inner.stopped.cancelled() => return,
                changed = checkpointed.changed() => if changed.is_err() { return },
                changed = unreadable.changed() => if changed.is_err() { return },
            }
            let damaged = *unreadable.borrow_and_update();
            let Some(covered) = damaged.max(*checkpointed.borrow_and_update()) else { continue };
            let purged = raft.data_metrics().borrow_watched().purged.as_ref().map_or(0, |id| id.index);
            let unneeded = covered.min(self.slowest_match_index(covered, self.tail(covered, LAG_FACTOR_MAX)));
            // If the log moved on during each transfer, the receiver would need one snapshot after another.
            let affordable =
                self.inner.log.count_within(covered, self.inner.config.bytes_kept.saturating_mul(LAG_FACTOR_MAX));
            let resumed = self.inner.network.resume_indexes.lowest_from(covered.saturating_sub(affordable));
            let unneeded = resumed.map_or(unneeded, |index| index.min(unneeded));
            let upto = unneeded.saturating_sub(self.tail(unneeded, 1)).max(damaged.unwrap_or(0));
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
            assert!(upto <= covered, "the log must not be purged past a durable checkpoint");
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

    /// Counts the entries up to index `last` that fit within `times` times the limits `entries_kept` and `bytes_kept`.
    fn tail(&self, last: u64, times: u64) -> u64 {
        let RaftGroupConfig { entries_kept, bytes_kept, .. } = self.inner.config;
        entries_kept.saturating_mul(times).min(self.inner.log.count_within(last, bytes_kept.saturating_mul(times)))
    }

    /// Returns the lowest match index among replicas at most `lag_max` entries behind index `last`, or `last` if there
    /// are none or this is not the leader.
    fn slowest_match_index(&self, last: u64, lag_max: u64) -> u64 {
        let data = self.inner.raft.data_metrics();
        let data = data.borrow_watched();
        let matched = data.replication.iter().flat_map(|map| map.values()).flatten().map(|id| id.index);
        matched.filter(|index| *index >= last.saturating_sub(lag_max)).min().unwrap_or(last)
    }
}

pub(super) fn stopped(error: Fatal<TypeConfig>) -> ProposeError {
    ProposeError::Stopped(error.to_string())
}
