//! Builds a node's report from samples of its replicas, and decides when a starting node has caught up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weft_cluster_base::ids::{Generation, NodeId, RaftGroup, ShardId};
use weft_cluster_membership::catch_up::{CatchUp, ReplicaProgress, SyncState};
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::{
    DamagedReplica, HealthNotice, LagCause, LaggingReplica, LimitReport, NodeHealth, NodeLoad, RepairState,
    ReplicaRecord, ShardRecord,
};
use weft_proto::v1::MoveProgress;

use super::{REPEAT_INTERVAL, RegistryStaleness};
use crate::reconcile::replica_on;

/// A longer time between two samples means that the process was paused.
const SAMPLE_GAP_MAX: Duration = Duration::from_secs(2);
/// A disk is stalled while one journal write takes longer than this.
const WRITE_DURATION_MAX: Duration = Duration::from_secs(1);
/// A starting node gives up on a repair that has been blocked for this long. The planner also reports a repair as blocked until
/// gossip has introduced the node that can take it.
const BLOCKED_DURATION_MAX: Duration = Duration::from_secs(15);

/// The state of a node at one moment.
#[derive(Clone, Debug, Default)]
pub struct NodeSample {
    /// The replicas that are running.
    pub replicas: BTreeMap<RaftGroup, ReplicaSample>,
    /// Whether the node's copy of the registry includes the record of this start.
    pub knows_cluster: bool,
    /// How long the current write to the disk has taken.
    pub write_duration: Duration,
    /// Bytes of segment files that the node has fetched since it started.
    pub fetched_bytes: u64,
    pub limits: Vec<LimitReport>,
    /// In the order of their groups.
    pub damaged: Vec<DamagedReplica>,
    /// See `NodeHealth.verified_replicas`.
    pub verified_replicas: Vec<u64>,
    pub load: Option<NodeLoad>,
    /// The planner's progress, on the registry's leader.
    pub moves: Option<MoveProgress>,
    /// The highest registry index that a peer has reported.
    pub peers_registry_index: u64,
    /// See `NodeHealth.clock_jump_ms`.
    pub clock_jump_ms: i64,
    /// See `NodeHealth.log_time_lead_ms`.
    pub log_time_lead_ms: u64,
    /// See `NodeHealth.is_certificate_expired`.
    pub is_certificate_expired: bool,
    /// The peers that are linked only through a detour, which may depend on a third node.
    pub detoured: BTreeSet<NodeId>,
}

/// The state of one running replica.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaSample {
    pub replica_id: u64,
    pub leader: Option<NodeId>,
    pub progress: ReplicaProgress,
}

/// Builds the reports of one start of a node.
#[derive(Debug)]
pub struct HealthReporter {
    generation: Generation,
    /// The progress of each running replica, by group and replica ID.
    replicas: BTreeMap<(RaftGroup, u64), CatchUp>,
    /// While the node is starting: the groups whose replica has been in sync. They need not all be in sync at the same moment, which
    /// might never come on a busy node with thousands of them.
    starting: Option<BTreeSet<RaftGroup>>,
    /// The nodes that have been usable. A leader can make contact before gossip has introduced it, which is not an interruption.
    met: BTreeSet<NodeId>,
    /// Since when the planner has had only moves that no node can take.
    blocked_since: Option<Instant>,
    /// The fetched bytes when no replica was lagging.
    fetched_before: u64,
    sampled_at: Option<Instant>,
    staleness: RegistryStaleness,
    /// The last notice, and when it was built.
    notice: Option<(Instant, HealthNotice)>,
}

impl HealthReporter {
    /// Creates the reporter of a node that has just started.
    pub fn new(generation: Generation) -> HealthReporter {
        HealthReporter {
            generation,
            replicas: BTreeMap::new(),
            starting: Some(BTreeSet::new()),
            met: BTreeSet::new(),
            blocked_since: None,
            fetched_before: 0,
            sampled_at: None,
            staleness: RegistryStaleness::default(),
            notice: None,
        }
    }

    /// Takes a sample, and returns the current notice. Its sequence number increases if anything but a count has changed, and every
    /// [`REPEAT_INTERVAL`].
    pub fn observe(&mut self, now: Instant, view: &ClusterView, sample: NodeSample) -> &HealthNotice {
        let lagging = self.lagging(now, view, &sample);
        self.update_starting(now, view, &sample, &lagging);
        if lagging.is_empty() {
            self.fetched_before = sample.fetched_bytes;
        }
        let unreachable = view.cut_off.union(&sample.detoured).filter(|node| !view.registry.is_outside_gossip(**node));
        let applied = view.registry.applied().map_or(0, |at| at.index);
        let is_registry_stale =
            sample.knows_cluster && self.staleness.observe(now, applied, sample.peers_registry_index);
        let health = NodeHealth {
            node: view.me.0,
            generation: self.generation.0,
            is_starting: self.starting.is_some(),
            is_disk_stalled: sample.write_duration > WRITE_DURATION_MAX,
            lagging,
            fetched_bytes: sample.fetched_bytes.saturating_sub(self.fetched_before),
            unreachable: unreachable.map(|node| node.0).collect(),
            limits: sample.limits,
            damaged: sample.damaged,
            verified_replicas: sample.verified_replicas,
            moves: sample.moves,
            is_registry_stale,
            clock_jump_ms: sample.clock_jump_ms,
            log_time_lead_ms: sample.log_time_lead_ms,
            is_certificate_expired: sample.is_certificate_expired,
        };

        let sequence = self.notice.as_ref().map_or(0, |(_, notice)| notice.sequence) + 1;
        self.notice.take_if(|(at, notice)| {
            now >= *at + REPEAT_INTERVAL || notice.health.as_ref().map(without_counts) != Some(without_counts(&health))
        });
        let registry_index = if reaches_registry_quorum(view) { applied } else { 0 };
        let notice = HealthNotice { sequence, health: Some(health), load: sample.load, registry_index };
        &self.notice.get_or_insert((now, notice)).1
    }

    /// Returns the replicas that the registry assigns to this node and that are not in sync, in the order of their groups.
    fn lagging(&mut self, now: Instant, view: &ClusterView, sample: &NodeSample) -> Vec<LaggingReplica> {
        let was_paused = self.sampled_at.replace(now).is_some_and(|last| now > last + SAMPLE_GAP_MAX);
        let is_interrupted = was_paused || (sample.knows_cluster && !view.has_majority());
        self.met.retain(|node| view.members.contains_key(node));
        self.met.extend(view.members.keys().filter(|node| view.usable(**node)));
        self.replicas.retain(|(group, id), _| sample.replicas.get(group).is_some_and(|it| it.replica_id == *id));

        let shards = view.registry.shards().map(|row| RaftGroup::of(ShardId(row.shard)));
        let mut lagging = Vec::new();
        for group in std::iter::once(RaftGroup::REGISTRY).chain(shards) {
            let Some(assigned) = replica_on(&view.registry, group, view.me) else { continue };
            let state = sample.replicas.get(&group).filter(|replica| replica.replica_id == assigned).map(|replica| {
                let catch_up = self.replicas.entry((group, assigned)).or_default();
                if is_interrupted
                    || replica.leader.is_some_and(|leader| !view.usable(leader) && self.met.contains(&leader))
                {
                    catch_up.interrupt(now);
                }
                catch_up.observe(now, replica.progress)
            });
            let (cause, entries) = match state {
                Some(SyncState::InSync) => continue,
                Some(SyncState::Behind(entries)) => (LagCause::Behind, entries),
                Some(SyncState::NoLeader) => (LagCause::NoLeader, 0),
                None => (LagCause::NotRunning, 0),
            };
            lagging.push(LaggingReplica { group: group.0, cause: cause.into(), entries });
        }
        lagging
    }

    fn update_starting(&mut self, now: Instant, view: &ClusterView, sample: &NodeSample, lagging: &[LaggingReplica]) {
        let is_blocked = view.move_progress().is_some_and(|moves| moves.blocked > 0 && moves.waiting == 0);
        self.blocked_since = is_blocked.then(|| self.blocked_since.unwrap_or(now));
        // A repair that no node can take needs an operator, who needs ready nodes.
        let needs_operator = self.blocked_since.is_some_and(|since| now >= since + BLOCKED_DURATION_MAX);

        if view.health.is_isolated {
            self.starting = Some(BTreeSet::new());
            return;
        }
        let Some(caught_up) = &mut self.starting else { return };
        let is_in_sync = |group: &RaftGroup| lagging.binary_search_by_key(&group.0, |it| it.group).is_err();
        caught_up.extend(self.replicas.keys().map(|(group, _)| *group).filter(is_in_sync));

        let has_registry = replica_on(&view.registry, RaftGroup::REGISTRY, view.me).is_none()
            || caught_up.contains(&RaftGroup::REGISTRY);
        let is_placed = view.registry.shards().count() >= view.registry.shards_total() as usize;
        let has_shard = |row: &ShardRecord| {
            let is_awaited = is_staying_voter(view, row) && !caught_up.contains(&RaftGroup::of(ShardId(row.shard)));
            !is_awaited && !is_restored_here(view, row, needs_operator)
        };
        // A repair that has failed may need an operator, who needs a ready node.
        let is_repairing = sample.damaged.iter().any(|replica| replica.state() == RepairState::Pending);
        // The view can be older than the sample, and then lacks this node's replicas.
        let is_registered = view.registry.node(view.me).is_some_and(|record| record.generation >= self.generation.0);
        let knows_cluster = sample.knows_cluster && is_registered;
        if knows_cluster && !is_repairing && has_registry && is_placed && view.registry.shards().all(has_shard) {
            self.starting = None;
        }
    }
}

fn reaches_registry_quorum(view: &ClusterView) -> bool {
    let usable = view.registry.registry_voters().filter(|node| view.usable(*node));
    usable.count() * 2 > view.registry.registry_voters().count()
}

/// Whether this node is a voter of the shard and remains one. A node that only adds capacity need not wait for its new replicas.
fn is_staying_voter(view: &ClusterView, row: &ShardRecord) -> bool {
    let is_here = |replica: &ReplicaRecord| replica.node == view.me.0;
    row.replicas.iter().any(is_here) && (row.target.is_empty() || row.target.iter().any(is_here))
}

/// Whether a shard has lost a replica that is being rebuilt on this node, or may be once the move is planned. Until the new replica
/// votes, the shard would not survive the restart of the next node.
fn is_restored_here(view: &ClusterView, row: &ShardRecord, needs_operator: bool) -> bool {
    let voters = || row.replicas.iter().map(|replica| NodeId(replica.node));
    let holds_replicas = view.registry.node(view.me).is_some_and(weft_cluster_registry::registry::holds_replicas);
    let is_target = if row.target.is_empty() {
        holds_replicas && !needs_operator
    } else {
        row.target.iter().any(|it| it.node == view.me.0)
    };
    let replaces_lost_disk = is_target
        && voters().all(|node| node != view.me)
        && voters().any(|node| view.registry.node(node).is_none())
        // A shard that has lost most of its disks cannot be repaired by waiting. A voter that is only silent can return.
        && voters().filter(|node| view.registry.node(*node).is_some()).count() * 2 > row.replicas.len();
    replaces_lost_disk || view.rebuilding_node(ShardId(row.shard)) == Some(view.me)
}

fn without_counts(health: &NodeHealth) -> NodeHealth {
    let lagging = health.lagging.iter().map(|replica| LaggingReplica { entries: 0, ..*replica }).collect();
    let moves = health.moves.map(|it| MoveProgress {
        waiting: it.waiting.min(1),
        blocked: it.blocked.min(1),
        ..MoveProgress::default()
    });
    let clock_jump_ms = health.clock_jump_ms.signum();
    let log_time_lead_ms = health.log_time_lead_ms.min(1);
    NodeHealth { lagging, moves, fetched_bytes: 0, clock_jump_ms, log_time_lead_ms, ..health.clone() }
}

/// Returns the nodes that this node sends its report to, each with its current start. `linked` are the peers whose link is up, which
/// gossip may not know yet.
///
/// Edge nodes get the reports from the node that they follow. They send their own only while it lists a limit, because links to them
/// are opened on demand.
pub fn recipients(
    view: &ClusterView,
    linked: impl Iterator<Item = (NodeId, Generation)>,
    health: &NodeHealth,
) -> BTreeMap<NodeId, Generation> {
    let is_registered = |node: NodeId| view.registry.node(node).is_some();
    if !is_registered(view.me) || (view.registry.is_outside_gossip(view.me) && health.limits.is_empty()) {
        return BTreeMap::new();
    }
    let usable = view.members.values().filter(|member| view.usable(member.id));
    let peers = usable.map(|member| (member.id, member.generation)).chain(linked);
    peers
        .filter(|(node, _)| *node != view.me && is_registered(*node) && !view.registry.is_outside_gossip(*node))
        .collect()
}
