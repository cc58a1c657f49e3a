//! Assigns each shard its first replicas.

use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};

use super::quota::Slots;
use super::rendezvous_score;

/// Returns each shard's row, as indexes into `slots.nodes`.
pub(super) fn place(slots: &Slots, shards: usize, replicas: usize) -> Vec<Vec<usize>> {
    let mut board = Board { slots, rows: vec![Vec::new(); shards], held: vec![BTreeSet::new(); slots.nodes.len()] };
    for shard in 0..board.rows.len() {
        while board.rows[shard].len() < replicas && board.fill(shard) {}
    }
    for node in 0..slots.nodes.len() {
        while board.held[node].len() > slots.nodes[node].ceil && board.relieve(node) {}
    }
    for node in 0..slots.nodes.len() {
        while board.fullness(node) == 0 && board.feed(node) {}
    }
    board.rows
}

struct Board<'a> {
    slots: &'a Slots,
    rows: Vec<Vec<usize>>,
    held: Vec<BTreeSet<usize>>,
}

/// How a search reached a node: `shard` would move to it from `from`.
#[derive(Clone, Copy)]
struct Step {
    from: usize,
    shard: usize,
}

impl Board<'_> {
    fn add(&mut self, shard: usize, node: usize) {
        if self.held[node].insert(shard) {
            self.rows[shard].push(node);
        }
    }

    fn remove(&mut self, shard: usize, node: usize) {
        assert!(self.held[node].remove(&shard), "only an existing replica is removed");
        self.rows[shard].retain(|held| *held != node);
    }

    fn in_zone(&self, shard: usize, zone: usize) -> usize {
        self.rows[shard].iter().filter(|node| self.slots.nodes[**node].zone == zone).count()
    }

    /// Whether `node` may get a replica of `shard`, optionally in place of the one on `leaving`.
    fn allowed(&self, shard: usize, node: usize, leaving: Option<usize>) -> bool {
        if self.held[node].contains(&shard) {
            return false;
        }
        let to = self.slots.nodes[node].zone;
        let from = leaving.map(|leaving| self.slots.nodes[leaving].zone);
        if from == Some(to) {
            return true;
        }
        let count = self.in_zone(shard, to);
        let zone = &self.slots.zones[to];
        // Moving a replica that exceeds its zone's base lets another zone exceed its own.
        let gone = from.is_some_and(|from| self.in_zone(shard, from) > self.slots.zones[from].base);
        count < zone.base || (count < zone.max && self.extras(shard) - usize::from(gone) < self.slots.extras)
    }

    /// How many replicas of a row are beyond the bases of their zones.
    fn extras(&self, shard: usize) -> usize {
        let zones = self.slots.zones.iter().enumerate();
        zones.map(|(index, zone)| self.in_zone(shard, index).saturating_sub(zone.base)).sum()
    }

    /// Returns the nodes that can lose a replica without falling below their quota.
    fn sated(&self) -> Vec<usize> {
        (0..self.held.len()).filter(|node| self.held[*node].len() > self.slots.nodes[*node].floor).collect()
    }

    /// Returns 0 if the node is below its quota, 1 if it is below its rounded-up quota, and 2 if it is full.
    fn fullness(&self, node: usize) -> u8 {
        let held = self.held[node].len();
        let slot = &self.slots.nodes[node];
        u8::from(held >= slot.floor) + u8::from(held >= slot.ceil)
    }

    /// Fills one vacancy with the emptiest allowed node, by score. If all are full, first frees capacity along a
    /// shortest path.
    fn fill(&mut self, shard: usize) -> bool {
        let nodes: Vec<usize> = (0..self.slots.nodes.len()).filter(|node| self.allowed(shard, *node, None)).collect();
        let like = |node: usize| rendezvous_score(shard, self.slots.nodes[node].id);
        let Some(best) = nodes.iter().copied().min_by_key(|node| (self.fullness(*node), Reverse(like(*node)))) else {
            return false;
        };
        if self.fullness(best) < 2 {
            self.add(shard, best);
            return true;
        }
        // The quotas add up to all replicas, so a path should exist. If not, accept an imbalance rather than a missing
        // replica.
        let start = self.free_capacity(&nodes, 2).unwrap_or(best);
        self.add(shard, start);
        true
    }

    /// Moves one replica away from a node over its quota; false if nothing can.
    fn relieve(&mut self, node: usize) -> bool {
        let mut best = None;
        for to in (0..self.held.len()).filter(|to| self.fullness(*to) < 2) {
            for shard in self.held[node].iter().copied().filter(|shard| self.allowed(*shard, to, Some(node))) {
                let rendezvous_score = rendezvous_score(shard, self.slots.nodes[to].id);
                best = best.max(Some((Reverse(self.fullness(to)), rendezvous_score, shard, to)));
            }
        }
        if let Some((.., shard, to)) = best {
            self.remove(shard, node);
            self.add(shard, to);
        }
        best.is_some() || self.free_capacity(&[node], 2).is_some()
    }

    /// Moves one replica to a node below its quota, or, failing that, to another such node.
    fn feed(&mut self, to: usize) -> bool {
        let mut best = None;
        let sated = self.sated();
        for from in sated.iter().copied() {
            let excess = self.held[from].len() - self.slots.nodes[from].floor;
            for shard in self.held[from].iter().copied().filter(|shard| self.allowed(*shard, to, Some(from))) {
                best = best.max(Some((excess, rendezvous_score(shard, self.slots.nodes[to].id), shard, from)));
            }
        }
        if let Some((.., shard, from)) = best {
            self.remove(shard, from);
            self.add(shard, to);
        }
        best.is_some() || self.free_capacity(&sated, 1).is_some()
    }

    /// Frees capacity for one replica on one of `starts` with the fewest moves, the last to a node whose fullness is
    /// below `full`. This is a breadth-first search for an augmenting path. The moves of a shortest path do not
    /// interfere with each other.
    fn free_capacity(&mut self, starts: &[usize], full: u8) -> Option<usize> {
        let mut steps: Vec<Option<Step>> = vec![None; self.slots.nodes.len()];
        let mut seen: BTreeSet<usize> = starts.iter().copied().collect();
        let mut queue: VecDeque<usize> = starts.iter().copied().collect();
        while let Some(from) = queue.pop_front() {
            for shard in self.held[from].iter().copied() {
                for to in 0..self.slots.nodes.len() {
                    if seen.contains(&to) || !self.allowed(shard, to, Some(from)) {
                        continue;
                    }
                    steps[to] = Some(Step { from, shard });
                    if self.fullness(to) < full {
                        return Some(self.shift(&steps, to));
                    }
                    seen.insert(to);
                    queue.push_back(to);
                }
            }
        }
        None
    }

    /// Applies the moves of the path that ends at `to`, and returns its start.
    fn shift(&mut self, steps: &[Option<Step>], mut to: usize) -> usize {
        while let Some(Step { from, shard }) = steps[to] {
            self.remove(shard, from);
            self.add(shard, to);
            to = from;
        }
        to
    }
}
