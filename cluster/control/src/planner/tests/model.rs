//! A cluster without I/O. It checks P17 after every step of every move.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_cluster_base::FEATURE_LEVEL;
use weft_cluster_base::ids::{LogPosition, NodeId, RaftGroup, ShardId};
use weft_cluster_base::testing::origin;
use weft_cluster_registry::placement::{Membership, Move, next_move};
use weft_cluster_registry::registry::{self, State, involved_replicas};
use weft_proto::internal::v1::change_placement::Change;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{
    Bootstrap, ChangePlacement, DrainNode, NodeLoad, NodeRecord, PinReplica, RegisterNode, RegistryEntry, ReplicaPin,
    SeatsTaken, ShardLoad, ShardMoved, ShardRecord,
};
use weft_proto::v1::{ErrorCode, MoveProgress, PlacementSettings};

use crate::health::ClusterLoad;
use crate::planner::{PlannerInput, ShardPlanner, rebalance};
use crate::reconcile::tests::view;
use crate::reconcile::{Absences, RegistryMembership, guards_zones, is_left_over, plan_voters, wanted, zones_of};

pub(super) const GIB: u64 = 1 << 30;
const TICK: Duration = Duration::from_secs(5);
/// `raft.forget_after`, in ticks.
pub(super) const FORGET_TICKS: u32 = 6;

/// Nodes are numbered from 1.
pub(super) struct Model {
    pub(super) state: State,
    pub(super) down: Vec<u64>,
    /// The usable bytes of the nodes whose disks are limited.
    pub(super) disks: BTreeMap<u64, u64>,
    /// By shard.
    pub(super) sizes: Vec<u64>,
    pub(super) traffic: Vec<u64>,
    /// The number of replicas that have been built.
    pub(super) copies: usize,
    /// Whether every step must keep the failures that its group tolerates.
    pub(super) checks_tolerance: bool,
    groups: BTreeMap<RaftGroup, Membership>,
    zones: Vec<char>,
    /// Whether the registry's last change was planned during an outage. It is completed even if that ends first.
    is_registry_degraded: bool,
    planner: ShardPlanner,
    absences: Absences,
    now: Instant,
}

fn record(id: u64, zone: char) -> NodeRecord {
    NodeRecord {
        id,
        name: format!("n{id}"),
        zone: zone.into(),
        generation: 1,
        weight: 100,
        level_max: FEATURE_LEVEL,
        ..NodeRecord::default()
    }
}

impl Model {
    /// Bootstraps a node for each letter of `zones`, with shards of 1 GiB.
    pub(super) fn new(zones: &str, shards: u32) -> Model {
        let mut model = Model {
            state: State::default(),
            down: Vec::new(),
            disks: BTreeMap::new(),
            sizes: vec![GIB; shards as usize],
            traffic: vec![0; shards as usize],
            copies: 0,
            checks_tolerance: true,
            groups: BTreeMap::new(),
            is_registry_degraded: false,
            zones: zones.chars().collect(),
            planner: ShardPlanner::default(),
            absences: Absences::default(),
            now: origin(),
        };
        let node = |(id, zone)| NodeRecord { registry_replica_id: if id <= 3 { id } else { 0 }, ..record(id, zone) };
        let nodes = (1..).zip(zones.chars()).map(node).collect();
        model.commit(Command::Bootstrap(Bootstrap {
            cluster_id: 1,
            shards,
            replication: zones.len().min(3) as u32,
            nodes,
            level: FEATURE_LEVEL,
        }));
        model.create_group(RaftGroup::REGISTRY);
        model.plan();
        for shard in 0..shards {
            model.create_group(RaftGroup::of(ShardId(shard)));
        }
        model.settle();
        model
    }

    fn create_group(&mut self, group: RaftGroup) {
        let replicas = wanted(&self.state, group).expect("the group is placed");
        let leader = replicas.clone().pop_first().expect("it has a replica");
        let voters = replicas.keys().copied().collect();
        self.groups.insert(
            group,
            Membership { leader, replicas, voters, zones: BTreeMap::new(), guards_zones: false, is_reported: true },
        );
    }

    fn apply(&mut self, command: Command) -> Result<(), ErrorCode> {
        let at = LogPosition { term: 1, index: self.state.applied().map_or(0, |at| at.index + 1) };
        match self.state.apply(at, &RegistryEntry { log_time_ms: 0, command: Some(registry::command(command)) }).outcome
        {
            Some(Outcome::Error(error)) => Err(error.code()),
            _ => Ok(()),
        }
    }

    pub(super) fn commit(&mut self, command: Command) {
        self.apply(command).expect("the registry accepts the command");
    }

    pub(super) fn join(&mut self, zones: &str) {
        for zone in zones.chars() {
            self.zones.push(zone);
            self.commit(Command::RegisterNode(RegisterNode { node: Some(record(self.node_count(), zone)) }));
        }
    }

    /// Restarts a node with an empty data directory, which gives it the next number.
    pub(super) fn wipe(&mut self, node: u64) {
        self.zones.push(self.zone(node));
        self.down.push(node);
        let node = Some(NodeRecord { id: self.node_count(), ..record(node, self.zone(node)) });
        self.commit(Command::RegisterNode(RegisterNode { node }));
    }

    pub(super) fn drain(&mut self, id: u64, undo: bool) {
        self.commit(Command::DrainNode(DrainNode { id, undo, successor: String::new() }));
    }

    pub(super) fn configure(&mut self, settings: PlacementSettings) -> Result<(), ErrorCode> {
        self.apply(Command::ChangePlacement(ChangePlacement { change: Some(Change::Settings(settings)) }))
    }

    pub(super) fn move_replica(&mut self, shard: u32, replaces: u64, node: u64) -> Result<(), ErrorCode> {
        let pin = PinReplica { shard, pin: Some(ReplicaPin { node, replaces }) };
        self.apply(Command::ChangePlacement(ChangePlacement { change: Some(Change::Pin(pin)) }))
    }

    pub(super) fn rebalance(&mut self) {
        if let (Some(command), _) = rebalance(&view(&self.state, &self.down), &self.load()) {
            self.commit(command);
        }
    }

    /// A new leader of the registry starts from a snapshot, and remembers nothing else.
    pub(super) fn replace_planner(&mut self) {
        let restored = State::from_proto(self.state.to_proto()).expect("a valid state");
        assert_eq!(restored, self.state);
        self.planner = ShardPlanner::default();
        self.absences = Absences::default();
    }

    pub(super) fn node_count(&self) -> u64 {
        self.zones.len() as u64
    }

    pub(super) fn zone(&self, node: u64) -> char {
        self.zones[node as usize - 1]
    }

    pub(super) fn progress(&self) -> MoveProgress {
        self.planner.progress().unwrap_or_default()
    }

    pub(super) fn describe_moves(&self) -> String {
        let moving = self.state.shards().filter(|row| !row.target.is_empty());
        let moves: Vec<_> = moving.map(|row| (row, &self.groups[&RaftGroup::of(ShardId(row.shard))])).collect();
        format!("{moves:?} in {:?}", self.zones)
    }

    pub(super) fn shards_on(&self, node: u64) -> Vec<u32> {
        let rows = self.state.shards().filter(|row| row.replicas.iter().any(|replica| replica.node == node));
        rows.map(|row| row.shard).collect()
    }

    /// Includes the replicas that are being built or removed.
    pub(super) fn stored(&self, node: u64) -> u64 {
        let rows = self.state.shards().filter(|row| involved_replicas(row).any(|replica| replica.node == node));
        rows.map(|row| self.sizes[row.shard as usize]).sum()
    }

    pub(super) fn moves_to(&self, node: u64) -> Vec<&ShardRecord> {
        let arrives = |row: &&ShardRecord| row.target.iter().any(|it| it.node == node && !row.replicas.contains(it));
        self.state.shards().filter(arrives).collect()
    }

    /// The reports show no part of a new replica until its move is complete.
    fn load(&self) -> ClusterLoad {
        let empty =
            |node| NodeLoad { spare_bytes: self.disks.get(&node).copied().unwrap_or(1 << 60), ..NodeLoad::default() };
        let mut loads: Vec<NodeLoad> = (1..=self.node_count()).map(empty).collect();
        for (row, (&bytes, &traffic)) in self.state.shards().zip(self.sizes.iter().zip(&self.traffic)) {
            for (position, replica) in row.replicas.iter().enumerate() {
                let load = &mut loads[replica.node as usize - 1];
                let bytes_per_second = if position == 0 { traffic } else { 0 };
                load.shards.push(ShardLoad { shard: row.shard, bytes, bytes_per_second, is_incoming: false });
                load.spare_bytes = load.spare_bytes.saturating_sub(bytes);
            }
        }
        let live = (1..).zip(loads).filter(|(node, _)| !self.down.contains(node));
        ClusterLoad(live.map(|(node, load)| (NodeId(node), Arc::new(load))).collect())
    }

    /// Advances the time by one tick, and runs the planner.
    pub(super) fn plan(&mut self) {
        self.now += TICK;
        let mut view = view(&self.state, &self.down);
        view.me = NodeId(0);
        self.absences.observe(self.now, &self.state, &view);
        let gone = self.absences.gone(self.now, TICK * FORGET_TICKS);

        let Membership { replicas, voters, .. } = self.groups[&RaftGroup::REGISTRY].clone();
        let group = RegistryMembership { voters: voters.iter().map(|id| (*id, replicas[id])).collect(), replicas };
        if let Some(plan) = plan_voters(&self.state, &group, &self.absences, &gone, 5) {
            self.is_registry_degraded = !gone.is_empty();
            self.commit(Command::PlanSeats(plan));
        }
        let input = PlannerInput { state: &self.state, load: &self.load(), absences: &self.absences, gone: &gone };
        if let Some(command) = self.planner.plan(self.now, input) {
            self.commit(command);
        }
        for (node, disk) in &self.disks {
            assert!(self.stored(*node) < *disk, "the disk of n{node} is full");
        }
    }

    /// Has each group take up to `steps()` steps towards the table.
    pub(super) fn advance(&mut self, mut steps: impl FnMut() -> u64) {
        for id in self.groups.keys().copied().collect::<Vec<_>>() {
            for _ in 0..steps() {
                if (id.shard().is_some() && self.state.is_settled(id)) || !self.step(id) {
                    break;
                }
            }
            let group = &self.groups[&id];
            let is_deleted = |voter: &u64| is_left_over(&self.state, id, group.replicas[voter], *voter);
            let is_protected = id.shard().is_some();
            assert!(!is_protected || !group.voters.iter().any(is_deleted), "a voter of {id} is deleted: {group:?}");
        }
    }

    fn step(&mut self, id: RaftGroup) -> bool {
        let wanted = wanted(&self.state, id).expect("the group is placed");
        let mut group = self.groups[&id].clone();
        let live: Vec<u64> =
            group.replicas.iter().filter(|(_, node)| !self.down.contains(&node.0)).map(|(id, _)| *id).collect();
        let electable: Vec<u64> = group.voters.iter().copied().filter(|voter| live.contains(voter)).collect();
        if electable.len() * 2 <= group.voters.len() {
            return false;
        }
        if !electable.contains(&group.leader.0) {
            group.leader = (electable[0], group.replicas[&electable[0]]);
        }
        group.zones = zones_of(&self.state, &group.replicas);
        group.guards_zones = guards_zones(&self.state, id);
        group.is_reported = self.state.is_settled(id);

        match next_move(&group, &wanted, |replica| live.contains(&replica)) {
            None => return false,
            Some(Move::TransferLeadership) => {
                let others = electable.into_iter().filter(|voter| *voter != group.leader.0);
                let next = others.max_by_key(|voter| wanted.contains_key(voter)).expect("another voter");
                group.leader = (next, group.replicas[&next]);
            }
            Some(Move::AddLearner(replica, node)) => {
                self.copies += usize::from(id.shard().is_some());
                group.replicas.insert(replica, node);
            }
            Some(Move::ChangeVoters(voters)) => {
                let is_exempt = id == RaftGroup::REGISTRY && self.is_registry_degraded;
                let must_survive = self.checks_tolerance && !is_exempt && self.survives_any_zone(&group);
                let before = std::mem::replace(&mut group.voters, voters);
                assert!(
                    !must_survive || self.survives_any_zone(&group),
                    "{id}: from {before:?} to {group:?}, without {:?} of {:?}",
                    self.down,
                    self.zones
                );
            }
            Some(Move::DropLearners(idle)) => group.replicas.retain(|replica, _| !idle.contains(replica)),
            Some(Move::ReportMoved) => {
                let replica_ids = wanted.into_keys().collect();
                self.commit(match id.shard() {
                    Some(shard) => Command::ShardMoved(ShardMoved { shard: shard.0, replica_ids }),
                    None => Command::SeatsTaken(SeatsTaken { replica_ids }),
                });
            }
        }
        self.groups.insert(id, group);
        true
    }

    fn has_quorum_without(&self, group: &Membership, zone: Option<char>) -> bool {
        let nodes = group.voters.iter().map(|voter| group.replicas[voter].0);
        nodes.filter(|node| !self.down.contains(node) && Some(self.zone(*node)) != zone).count() * 2
            > group.voters.len()
    }

    fn survives_any_zone(&self, group: &Membership) -> bool {
        group.replicas.values().all(|node| self.has_quorum_without(group, Some(self.zone(node.0))))
    }

    pub(super) fn tolerates_zone_loss(&self) -> bool {
        (!self.is_registry_degraded || self.state.is_settled(RaftGroup::REGISTRY))
            && self.groups.values().all(|group| self.survives_any_zone(group))
    }

    pub(super) fn assert_serving(&self) {
        for (id, group) in &self.groups {
            assert!(self.has_quorum_without(group, None), "{id} has no quorum without {:?}: {group:?}", self.down);
        }
    }

    pub(super) fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.plan();
            self.advance(|| 12);
        }
    }

    /// Runs until the registry has not changed for longer than `raft.forget_after`.
    pub(super) fn settle(&mut self) {
        for _ in 0..100 {
            let applied = self.state.applied();
            self.run(FORGET_TICKS + 2);
            if self.state.applied() == applied {
                return;
            }
        }
        panic!("the planner does not come to rest: {:?}", self.progress());
    }
}
