//! The nodes and the shard table by index, and the rules that every move must keep.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::placement::{Candidate, can_survive_zone_loss, rendezvous_score, survives_zone_loss};
use weft_cluster_registry::registry::{State, holds_replicas, involved_replicas, wanted_replicas};
use weft_proto::internal::v1::{NodeLoad, PlannedShard, ReplicaRecord, ShardLoad, ShardRecord};

use crate::health::ClusterLoad;

/// A smaller shard is balanced as if it had this size, and its moves are cheap.
pub(super) const SMALL_SHARD_BYTES: u64 = 1 << 20;
/// A move may fill this share of a node's usable space.
pub(super) const FILL_MAX: f64 = 0.8;
/// The upper bound of the exceptions to `FILL_MAX`.
const FILL_CEILING: f64 = 0.97;
/// The difference between equal disks with the same replicas, from their journals and checkpoints.
const FILL_SLACK: f64 = 0.05;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    Up,
    /// It keeps its replicas, and gets no new ones.
    Down,
    /// Down for longer than `raft.forget_after`. It keeps the replicas that no other node can take.
    Lost,
    /// No longer registered, but still in the shard table.
    Removed,
}

pub(super) struct Node<'a> {
    pub(super) id: u64,
    pub(super) zone: usize,
    pub(super) weight: u32,
    pub(super) presence: Presence,
    /// False for draining, edge and removed nodes.
    pub(super) holds_replicas: bool,
    /// The ID of the node that replaces it.
    pub(super) successor: Option<u64>,
    /// `None` for a node that is down.
    pub(super) load: Option<&'a NodeLoad>,
    /// The space that its replicas take or could take. Copying does not change it, so the report's age does not matter.
    usable_bytes: f64,
    /// The size of its replicas once all incoming moves are complete, and before any outgoing one is.
    pub(super) committed_bytes: f64,
}

impl Node<'_> {
    pub(super) fn is_up(&self) -> bool {
        self.presence == Presence::Up
    }

    pub(super) fn is_gone(&self) -> bool {
        matches!(self.presence, Presence::Lost | Presence::Removed)
    }

    /// Whether it should have replicas, now or when it is back.
    pub(super) fn stays(&self) -> bool {
        self.holds_replicas && !self.is_gone()
    }

    /// Whether it can receive replicas now.
    pub(super) fn is_available(&self) -> bool {
        self.holds_replicas && self.is_up()
    }

    /// The share of its usable space that it would fill with `added_bytes`. 0 if it is unknown.
    pub(super) fn fill(&self, added_bytes: f64) -> f64 {
        self.load.map_or(0.0, |_| (self.committed_bytes + added_bytes + 1.0) / (self.usable_bytes + 1.0))
    }
}

pub(super) struct Row<'a> {
    pub(super) record: &'a ShardRecord,
    pub(super) current: Vec<usize>,
    /// The target of the move in progress, or else `current`.
    pub(super) wanted: Vec<usize>,
    pub(super) bytes: u64,
    /// The size by which it is balanced: during a rebalance, its size when that began.
    pub(super) balanced_bytes: u64,
    pub(super) bytes_per_second: u64,
    pub(super) is_leader_pinned: bool,
}

impl Row<'_> {
    pub(super) fn is_moving(&self) -> bool {
        !self.record.target.is_empty()
    }

    /// Whether an operator has chosen this node for a replica or as the leader.
    pub(super) fn is_pinned_to(&self, node: &Node<'_>) -> bool {
        (self.is_leader_pinned && self.record.preferred == node.id)
            || self.record.pins.iter().any(|pin| pin.node == node.id)
    }

    /// The space that a replica on `node` would take beyond its `committed_bytes`.
    pub(super) fn added_bytes(&self, node: &Node<'_>) -> f64 {
        if involved_replicas(self.record).any(|replica| replica.node == node.id) { 0.0 } else { self.bytes as f64 }
    }
}

/// Returns the nodes of `these` that are not among `those`.
pub(super) fn without<'a>(these: &'a [usize], those: &'a [usize]) -> impl Iterator<Item = usize> + 'a {
    these.iter().copied().filter(|node| !those.contains(node))
}

/// Returns the nodes that are in only one of the two sets.
pub(super) fn changed<'a>(before: &'a [usize], after: &'a [usize]) -> impl Iterator<Item = usize> + 'a {
    without(before, after).chain(without(after, before))
}

pub(super) struct Layout<'a> {
    pub(super) state: &'a State,
    /// In the order of their IDs.
    pub(super) nodes: Vec<Node<'a>>,
    pub(super) rows: Vec<Row<'a>>,
    /// Replicas per shard: the replication factor, or the number of nodes if that is lower.
    pub(super) replicas: usize,
    /// Whether every node has to hold every shard.
    is_fully_replicated: bool,
    /// Whether the registered nodes allow shards to survive the loss of a zone.
    has_enough_zones: bool,
}

impl<'a> Layout<'a> {
    pub(super) fn new(state: &'a State, load: &'a ClusterLoad, presence: impl Fn(NodeId) -> Presence) -> Layout<'a> {
        let core = state.nodes().filter(|node| !node.edge).map(|node| node.id);
        let ids: BTreeSet<u64> =
            core.chain(state.shards().flat_map(involved_replicas).map(|replica| replica.node)).collect();
        let zones: BTreeSet<&str> = state.nodes().map(|node| node.zone.as_str()).collect();
        let zones: BTreeMap<&str, usize> = zones.into_iter().zip(0..).collect();
        let shards = load.of_shards(state.shards_total());
        let node = |id: u64| {
            let record = state.node(NodeId(id));
            let load = load.0.get(&NodeId(id)).map(AsRef::as_ref);
            Node {
                id,
                zone: record.map_or(usize::MAX, |record| zones[record.zone.as_str()]),
                weight: record.map_or(1, |record| record.weight.max(1)),
                presence: record.map_or(Presence::Removed, |_| presence(NodeId(id))),
                holds_replicas: record.is_some_and(holds_replicas),
                successor: record.and_then(|record| state.node_by_name(&record.successor)).map(|node| node.id),
                load,
                usable_bytes: load.map_or(0.0, |load| usable_bytes(load, &shards)),
                committed_bytes: 0.0,
            }
        };
        let nodes: Vec<Node<'a>> = ids.into_iter().map(node).collect();

        let holders = || nodes.iter().filter(|node| node.holds_replicas);
        let replicas = holders().count().min(state.replication() as usize);
        let is_fully_replicated = replicas == holders().count();
        let has_enough_zones = can_survive_zone_loss(replicas, holders().map(|node| node.zone));
        let mut layout = Layout { state, nodes, rows: Vec::new(), replicas, is_fully_replicated, has_enough_zones };
        layout.add_rows(&shards);
        layout
    }

    fn add_rows(&mut self, shards: &[ShardLoad]) {
        let is_leader_pinned = self.state.leader_pins();
        for record in self.state.shards() {
            let shard = shards[record.shard as usize];
            for node in self.indexes(involved_replicas(record)) {
                self.nodes[node].committed_bytes += shard.bytes as f64;
            }
            self.rows.push(Row {
                record,
                current: self.indexes(record.replicas.iter()),
                wanted: self.indexes(wanted_replicas(record).iter()),
                bytes: shard.bytes,
                balanced_bytes: shard.bytes,
                bytes_per_second: shard.bytes_per_second,
                is_leader_pinned: is_leader_pinned(record),
            });
        }
    }

    /// Returns the nodes of replicas in their order, each once.
    fn indexes(&self, replicas: impl Iterator<Item = &'a ReplicaRecord>) -> Vec<usize> {
        let mut nodes = Vec::new();
        for node in replicas.filter_map(|replica| self.index_of(replica.node)) {
            if !nodes.contains(&node) {
                nodes.push(node);
            }
        }
        nodes
    }

    pub(super) fn index_of(&self, id: u64) -> Option<usize> {
        self.nodes.binary_search_by_key(&id, |node| node.id).ok()
    }

    /// Returns the nodes for placement by count.
    pub(super) fn candidates(&self) -> Vec<Candidate> {
        let candidate = |node: &Node<'_>| {
            let id = NodeId(node.id);
            let zone = self.state.node(id).map(|record| record.zone.clone()).unwrap_or_default();
            Candidate { id, zone, weight: node.weight, available: node.stays() }
        };
        self.nodes.iter().map(candidate).collect()
    }

    /// Hashes everything but the load that a balanced placement depends on. Never 0.
    pub(super) fn fingerprint(&self) -> u64 {
        let mut hash = self.replicas as u64;
        for node in self.candidates().into_iter().filter(|node| node.available) {
            hash = rendezvous_score(node.weight as usize, hash ^ node.id.0);
            hash = node.zone.bytes().fold(hash, |hash, byte| rendezvous_score(byte.into(), hash));
        }
        hash.max(1)
    }

    /// A node that is down or full gets its share later.
    pub(super) fn can_finish_rebalance(&self) -> bool {
        let mut staying = self.nodes.iter().filter(|node| node.stays());
        staying.all(|node| node.is_up() && node.load.is_none_or(|load| load.spare_bytes > 0))
    }

    pub(super) fn count_up(&self, nodes: &[usize]) -> usize {
        nodes.iter().filter(|node| self.nodes[**node].is_up()).count()
    }

    pub(super) fn are_available(&self, nodes: &[usize]) -> bool {
        nodes.iter().all(|node| self.nodes[*node].is_available())
    }

    /// Counts the staying `nodes` in the zone of `node`.
    pub(super) fn in_zone_of(&self, nodes: &[usize], node: usize) -> usize {
        nodes.iter().map(|it| &self.nodes[*it]).filter(|it| it.stays() && it.zone == self.nodes[node].zone).count()
    }

    /// A measure that is lower if `nodes` are spread more evenly over the zones.
    pub(super) fn crowding(&self, nodes: &[usize]) -> usize {
        nodes.iter().map(|node| self.in_zone_of(nodes, *node)).sum()
    }

    /// Whether `nodes` are spread over the zones at least as evenly with `to` in place of `from`.
    pub(super) fn keeps_spread(&self, nodes: &[usize], from: usize, to: usize) -> bool {
        self.nodes[from].zone == self.nodes[to].zone || self.in_zone_of(nodes, to) < self.in_zone_of(nodes, from)
    }

    /// Whether `nodes` would not survive the loss of a zone, although other nodes could.
    pub(super) fn lacks_zone_tolerance(&self, nodes: &[usize]) -> bool {
        let left = nodes.iter().map(|node| &self.nodes[*node]).filter(|node| !node.is_gone());
        self.has_enough_zones && !survives_zone_loss(nodes.len(), left.map(|node| node.zone))
    }

    /// Whether a shard tolerates the same failures with the voters `after`, as far as the registered nodes and the replication
    /// factor allow.
    pub(super) fn is_safe(&self, before: &[usize], after: &[usize]) -> bool {
        let spare = |nodes: &[usize]| self.count_up(nodes).checked_sub(nodes.len() / 2 + 1);
        let keeps_zones = |counts: fn(&Node<'_>) -> bool| {
            let survives = |nodes: &[usize]| {
                let live = nodes.iter().map(|node| &self.nodes[*node]).filter(|node| counts(node));
                survives_zone_loss(nodes.len(), live.map(|node| node.zone))
            };
            !self.has_enough_zones || survives(after) || !survives(before)
        };
        spare(after) >= spare(before).min(Some(self.replicas.saturating_sub(1) / 2))
            && keeps_zones(|node| node.is_up())
            && keeps_zones(|node| !node.is_gone())
    }

    /// The share of a node's space that a new replica of `row` may fill. A disk may get as full as all those that have the shard,
    /// so that a cluster above `FILL_MAX` can still replace one.
    pub(super) fn fill_max(&self, row: &Row<'_>) -> f64 {
        let holders = row.current.iter().map(|node| &self.nodes[*node]).filter(|node| node.load.is_some());
        let emptiest = holders.map(|node| node.fill(0.0)).min_by(f64::total_cmp).unwrap_or(0.0);
        let slack = if self.is_fully_replicated { FILL_SLACK } else { 0.0 };
        (emptiest + slack).clamp(FILL_MAX, FILL_CEILING)
    }

    /// Returns a row for the registry. If the preferred leader leaves, a new replica takes its place.
    pub(super) fn planned(&self, row: &Row<'_>, nodes: &[usize]) -> PlannedShard {
        let rank = |node: &usize| {
            let it = &self.nodes[*node];
            (it.id == row.record.preferred, it.is_available(), !row.wanted.contains(node))
        };
        let preferred = nodes.iter().copied().max_by_key(rank).expect("a planned row has a node");
        let nodes = nodes.iter().map(|node| self.nodes[*node].id).collect();
        PlannedShard { shard: row.record.shard, nodes, preferred: self.nodes[preferred].id }
    }
}

fn usable_bytes(load: &NodeLoad, shards: &[ShardLoad]) -> f64 {
    let stored = load
        .shards
        .iter()
        .filter_map(|replica| Some(replica.bytes.min(shards.get(replica.shard as usize)?.bytes) as f64));
    load.spare_bytes as f64 + stored.sum::<f64>()
}
