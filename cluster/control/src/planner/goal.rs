//! Lists the moves that are wanted, regardless of how many may run at once.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use weft_cluster_registry::placement::rendezvous_score;

use super::balance::{Assignment, Balancer, weights};
use super::layout::{FILL_MAX, Layout, Presence, Row, SMALL_SHARD_BYTES, changed, without};

/// A rebalance starts if a node stores this share more than it would afterwards, and at least `EXCESS_BYTES_MIN` more.
const EXCESS_MAX: f64 = 0.08;
const EXCESS_BYTES_MIN: f64 = (64 << 20) as f64;
/// A node that has filled this share of its usable space gives replicas to others, whatever its weight.
const RELIEF_FILL: f64 = 0.9;

/// The purpose of a move, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    /// It lets the shard tolerate more failures.
    Repair,
    /// An operator has drained a node, moved a replica or lowered the replication factor.
    Request,
    Balance,
}

impl Purpose {
    /// Classifies the change of a row from its current nodes to `after`.
    pub(super) fn of(layout: &Layout<'_>, row: &Row<'_>, after: &[usize]) -> Purpose {
        let before = &row.current[..];
        let leaving = || without(before, after).map(|node| &layout.nodes[node]);
        if leaving().count() == 0 || after.len() > before.len() || leaving().any(|node| !node.is_up()) {
            Purpose::Repair
        } else if after.len() < before.len()
            || leaving().any(|node| !node.holds_replicas)
            || without(after, before).any(|node| row.is_pinned_to(&layout.nodes[node]))
        {
            Purpose::Request
        } else if layout.crowding(after) < layout.crowding(before) {
            Purpose::Repair
        } else {
            Purpose::Balance
        }
    }
}

/// One change of a row's nodes.
pub(super) struct WantedMove {
    pub(super) row: usize,
    pub(super) purpose: Purpose,
    pub(super) before: Vec<usize>,
    pub(super) after: Vec<usize>,
}

pub(super) struct Goal<'a> {
    layout: &'a Layout<'a>,
    /// A row's moves are in the order in which they must run.
    pub(super) moves: Vec<WantedMove>,
    /// The rows whose move in progress has to be cancelled or replaced.
    pub(super) obsolete: BTreeSet<usize>,
    /// The number of rows that need a replica which no node can take.
    pub(super) blocked: u32,
    /// Each row's nodes after all moves.
    placed: Vec<Vec<usize>>,
    weights: Vec<f64>,
    /// Each node's weight after all moves, and the space that they reserve on it.
    loads: Vec<f64>,
    reserved_bytes: Vec<f64>,
}

impl<'a> Goal<'a> {
    /// Lists the repairs and the moves that operators have requested.
    pub(super) fn required(layout: &'a Layout<'a>) -> Goal<'a> {
        let sizes = layout.rows.iter().map(|row| row.balanced_bytes);
        let mut goal = Goal {
            layout,
            moves: Vec::new(),
            obsolete: (0..layout.rows.len()).filter(|row| is_obsolete(layout, &layout.rows[*row])).collect(),
            blocked: 0,
            placed: Vec::new(),
            weights: weights(sizes, SMALL_SHARD_BYTES),
            loads: vec![0.0; layout.nodes.len()],
            reserved_bytes: vec![0.0; layout.nodes.len()],
        };
        let mut open = Vec::new();
        for (index, row) in layout.rows.iter().enumerate() {
            let is_obsolete = goal.obsolete.contains(&index);
            let nodes = if is_obsolete { &row.current } else { &row.wanted };
            for node in nodes {
                goal.loads[*node] += goal.weights[index];
            }
            goal.placed.push(nodes.clone());
            // A group without a quorum cannot change its members. After `weft recover`, a row can be empty.
            let has_quorum = nodes.is_empty() || layout.count_up(nodes) * 2 > nodes.len();
            if layout.replicas > 0 && (is_obsolete || (has_quorum && !row.is_moving())) {
                open.push(index);
            }
        }

        // Scarce space goes to the shards with the fewest live replicas. Placing large shards first balances best.
        open.sort_by_cached_key(|row| (layout.count_up(&goal.placed[*row]), Reverse(goal.weights[*row] as u64)));
        for row in open {
            goal.complete(row);
        }
        goal
    }

    /// Gives a row the right number of replicas, on staying nodes and spread over the zones, in a single change. Passing through
    /// an even number of voters could give one zone half of the votes.
    fn complete(&mut self, index: usize) {
        let layout = self.layout;
        let row = &layout.rows[index];
        let (mut nodes, mut leaving): (Vec<usize>, Vec<usize>) =
            row.current.iter().partition(|node| layout.nodes[**node].stays());
        while nodes.len() > layout.replicas {
            let surplus = self.most_dispensable(row, &nodes);
            nodes.retain(|node| Some(*node) != surplus);
        }
        while nodes.len() < layout.replicas
            && let Some(node) = self.best_addition(index, &nodes)
        {
            nodes.push(node);
        }
        let is_spread = self.spread(index, &mut nodes);

        // A replica that nothing replaces stays. Even a lost node can restore a quorum when it returns.
        let vacancies = layout.replicas - nodes.len();
        let is_spare =
            |node: usize| layout.nodes[node].holds_replicas && !nodes.contains(&node) && !row.current.contains(&node);
        let mut is_blocked = !is_spread || (vacancies > 0 && (0..layout.nodes.len()).any(is_spare));
        leaving.retain(|node| layout.nodes[*node].presence != Presence::Removed);
        leaving.sort_by_key(|node| !layout.nodes[*node].is_up());
        nodes.extend(leaving.into_iter().take(vacancies));

        if changed(&row.current, &nodes).next().is_none() {
            is_blocked |= !self.follow_pin(row, &mut nodes);
        }
        let is_useful = nodes.len() == layout.replicas || without(&nodes, &row.current).next().is_some();
        if is_useful && changed(&row.current, &nodes).next().is_some() {
            match layout.is_safe(&row.current, &nodes) {
                true => self.push(index, Purpose::of(layout, row, &nodes), nodes),
                false => is_blocked = true,
            }
        }
        self.blocked += u32::from(is_blocked);
    }

    /// Swaps `nodes` until they are spread evenly over the zones. Returns false if a zone cannot take its replica.
    fn spread(&self, index: usize, nodes: &mut Vec<usize>) -> bool {
        let layout = self.layout;
        while let Some(from) = self.most_dispensable(&layout.rows[index], nodes) {
            let count = layout.in_zone_of(nodes, from);
            if count == 1 || self.outsiders(nodes).all(|other| layout.in_zone_of(nodes, other) + 1 >= count) {
                break;
            }
            let Some(to) = self.best_addition(index, nodes) else { return false };
            nodes.retain(|node| *node != from);
            nodes.push(to);
        }
        true
    }

    /// Swaps one of `nodes` if an operator has requested that. Returns false if it is not possible now.
    fn follow_pin(&self, row: &Row<'_>, nodes: &mut Vec<usize>) -> bool {
        let layout = self.layout;
        let mut pins =
            row.record.pins.iter().filter_map(|pin| layout.index_of(pin.replaces).zip(layout.index_of(pin.node)));
        let requested =
            pins.find(|(from, to)| nodes.contains(from) && !nodes.contains(to) && layout.nodes[*to].stays());
        let Some((from, to)) = requested else { return true };

        let is_possible = self.fits(row, to) && layout.keeps_spread(nodes, from, to);
        if is_possible {
            nodes.retain(|node| *node != from);
            nodes.push(to);
        }
        is_possible
    }

    fn most_dispensable(&self, row: &Row<'_>, nodes: &[usize]) -> Option<usize> {
        nodes.iter().copied().max_by_key(|index| {
            let node = &self.layout.nodes[*index];
            (self.layout.in_zone_of(nodes, *index), !node.is_up(), !row.is_pinned_to(node), self.level(*index, 0.0))
        })
    }

    /// Returns the staying nodes that are not among `nodes`.
    fn outsiders(&self, nodes: &[usize]) -> impl Iterator<Item = usize> {
        (0..self.layout.nodes.len()).filter(move |node| self.layout.nodes[*node].stays() && !nodes.contains(node))
    }

    /// Chooses the least loaded node in the zones with the fewest of `nodes`. If those zones have no space, no other is used.
    fn best_addition(&self, index: usize, nodes: &[usize]) -> Option<usize> {
        let layout = self.layout;
        let row = &layout.rows[index];
        let fewest = self.outsiders(nodes).map(|node| layout.in_zone_of(nodes, node)).min()?;
        let suitable =
            self.outsiders(nodes).filter(|node| layout.in_zone_of(nodes, *node) == fewest && self.fits(row, *node));
        suitable.max_by_key(|node| {
            let id = layout.nodes[*node].id;
            let has_begun = row.wanted.contains(node);
            let is_successor = row.current.iter().any(|old| layout.nodes[*old].successor == Some(id));
            (has_begun, is_successor, Reverse(self.level(*node, self.weights[index])), rendezvous_score(index, id))
        })
    }

    fn level(&self, node: usize, added: f64) -> u64 {
        ((self.loads[node] + added) / f64::from(self.layout.nodes[node].weight)) as u64
    }

    /// The share of a node's usable space that it would fill with all moves so far and a replica of `row`.
    fn fill_with(&self, row: &Row<'_>, index: usize) -> f64 {
        let node = &self.layout.nodes[index];
        node.fill(self.reserved_bytes[index] + row.added_bytes(node))
    }

    fn fits(&self, row: &Row<'_>, node: usize) -> bool {
        self.layout.nodes[node].is_available() && self.fill_with(row, node) <= self.layout.fill_max(row)
    }

    fn push(&mut self, row: usize, purpose: Purpose, after: Vec<usize>) {
        let before = std::mem::replace(&mut self.placed[row], after.clone());
        for node in without(&before, &after) {
            self.loads[node] -= self.weights[row];
        }
        for node in without(&after, &before) {
            self.loads[node] += self.weights[row];
            self.reserved_bytes[node] += self.layout.rows[row].added_bytes(&self.layout.nodes[node]);
        }
        self.moves.push(WantedMove { row, purpose, before, after });
    }

    /// Adds the moves that balance the stored bytes. Returns whether they are worth starting a rebalance.
    pub(super) fn balance_bytes(&mut self) -> bool {
        let layout = self.layout;
        let required = self.moves.len();
        for node in (0..layout.nodes.len()).filter(|node| layout.nodes[*node].fill(0.0) > RELIEF_FILL) {
            self.relieve(node);
        }
        let has_relieved_disk = self.moves.len() > required;

        let held = self.placed.iter().enumerate().flat_map(|(row, nodes)| nodes.iter().map(move |node| (row, *node)));
        let mut balancer = Balancer::new(layout, self.weights.clone(), held);
        let zones: BTreeSet<usize> = layout.nodes.iter().filter(|node| node.stays()).map(|node| node.zone).collect();
        if layout.replicas.is_multiple_of(zones.len()) {
            balancer.share_within_zones();
        }
        balancer.run(self);
        has_relieved_disk || balancer.has_relieved(EXCESS_MAX, EXCESS_BYTES_MIN)
    }

    /// Moves replicas from a nearly full disk to the emptiest ones.
    fn relieve(&mut self, from: usize) {
        let layout = self.layout;
        let held = (0..layout.rows.len()).filter(|row| layout.rows[*row].current.contains(&from));
        let (staying, leaving): (Vec<usize>, Vec<usize>) = held.partition(|row| self.placed[*row].contains(&from));
        let mut freed: f64 = leaving.into_iter().map(|row| layout.rows[row].bytes as f64).sum();
        for index in staying {
            let row = &layout.rows[index];
            if row.bytes < SMALL_SHARD_BYTES || layout.nodes[from].fill(-freed) <= RELIEF_FILL {
                continue;
            }
            let targets = (0..layout.nodes.len()).filter(|to| self.may_move(index, from, *to));
            if let Some(to) =
                targets.min_by(|one, other| self.fill_with(row, *one).total_cmp(&self.fill_with(row, *other)))
            {
                self.apply_move(index, from, to);
                freed += row.bytes as f64;
            }
        }
    }
}

impl Assignment for Goal<'_> {
    fn may_move(&self, index: usize, from: usize, to: usize) -> bool {
        let layout = self.layout;
        let row = &layout.rows[index];
        let nodes = &self.placed[index];
        !nodes.contains(&to)
            && layout.keeps_spread(nodes, from, to)
            && row.current.contains(&from)
            && !row.current.contains(&to)
            && !row.is_pinned_to(&layout.nodes[from])
            && layout.are_available(nodes)
            && layout.nodes[to].is_available()
            && self.fill_with(row, to) <= FILL_MAX
    }

    fn apply_move(&mut self, row: usize, from: usize, to: usize) {
        let after = self.placed[row].iter().map(|node| if *node == from { to } else { *node }).collect();
        self.push(row, Purpose::Balance, after);
    }
}

/// Whether a row's move in progress cannot finish, would do harm, or delays a repair.
fn is_obsolete(layout: &Layout<'_>, row: &Row<'_>) -> bool {
    if !row.is_moving() {
        return false;
    }
    let arriving = || without(&row.wanted, &row.current).map(|node| &layout.nodes[node]);
    let needs_repair = row.wanted.iter().any(|node| layout.nodes[*node].is_gone());
    if arriving().any(|node| node.is_gone()) || (needs_repair && arriving().count() == 0) {
        return true;
    }
    // For example, a zone has returned while its replicas were being rebuilt in the other two.
    let is_harmful = layout.count_up(&row.current) == row.current.len()
        && arriving().all(|node| node.is_up())
        && !layout.is_safe(&row.current, &row.wanted);
    // The group may have completed a cancelled move, and its leader then refuses a target that depends on one zone.
    // A partial target can include the replicas of that move again, so that none is listed as abandoned.
    let is_partial = row.wanted.len() < layout.replicas;
    let may_be_refused = (is_partial || !row.record.abandoned.is_empty()) && layout.lacks_zone_tolerance(&row.wanted);
    is_harmful
        || may_be_refused
        || arriving().any(|node| !node.holds_replicas || node.fill(0.0) > 1.0)
        || (needs_repair && Purpose::of(layout, row, &row.wanted) == Purpose::Balance)
}
