//! Evens out weighted shards over nodes with few moves. It serves both replicas by size and leaders by traffic.
//!
//! Every move lowers the higher load of its two nodes, so the process ends and never reverses itself. Large shards go first, and
//! ignore the small ones: otherwise two of them could be stuck on one node, because every other node is full of small ones.

use std::collections::BTreeMap;

use weft_cluster_registry::placement::rendezvous_score;

use super::layout::Layout;

/// Nodes whose loads differ by less than this share are balanced.
const TOLERANCE: f64 = 0.04;
/// A move must lower the higher load by this share of the shard's weight.
const GAIN_MIN: f64 = 0.1;
/// A shard is large if it exceeds this share of the average node's load.
const LARGE_SHARE: f64 = 0.1;
/// The large shards on a node may weigh this multiple of its fair share.
const LARGE_BOUND: f64 = 1.08;

/// The assignment that is being balanced. Rows and nodes are indexes of the layout.
pub(super) trait Assignment {
    fn may_move(&self, row: usize, from: usize, to: usize) -> bool;
    fn apply_move(&mut self, row: usize, from: usize, to: usize);
}

/// Converts measured values to weights. Empty and idle shards weigh something too, because they may not stay so.
pub(super) fn weights(values: impl ExactSizeIterator<Item = u64> + Clone, minimum: u64) -> Vec<f64> {
    let mean = values.clone().map(|value| value as f64).sum::<f64>() / values.len().max(1) as f64;
    values.map(|value| (value.max(minimum) as f64).max(mean / 32.0)).collect()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    LargeShards,
    AllShards,
}

#[derive(Clone, Default)]
struct Bin {
    rows: Vec<usize>,
    capacity: f64,
    initial_load: f64,
    load: f64,
    large_load: f64,
    large_load_max: f64,
}

impl Bin {
    fn level(&self, pass: Pass) -> f64 {
        (if pass == Pass::LargeShards { self.large_load } else { self.load }) / self.capacity
    }
}

pub(super) struct Balancer<'a> {
    layout: &'a Layout<'a>,
    weights: Vec<f64>,
    bins: Vec<Bin>,
    available: Vec<usize>,
    large_weight_min: f64,
    tolerance: f64,
}

impl<'a> Balancer<'a> {
    /// `held` yields pairs of a row and a node.
    pub(super) fn new(
        layout: &'a Layout<'a>,
        weights: Vec<f64>,
        held: impl Iterator<Item = (usize, usize)>,
    ) -> Balancer<'a> {
        let mut bins: Vec<Bin> =
            layout.nodes.iter().map(|node| Bin { capacity: node.weight.into(), ..Bin::default() }).collect();
        for (row, node) in held {
            bins[node].rows.push(row);
            bins[node].load += weights[row];
        }

        let available: Vec<usize> = (0..bins.len()).filter(|node| layout.nodes[*node].is_available()).collect();
        let load: f64 = available.iter().map(|node| bins[*node].load).sum();
        let capacity: f64 = available.iter().map(|node| bins[*node].capacity).sum();
        let large_weight_min = LARGE_SHARE * load / available.len().max(1) as f64;
        for bin in &mut bins {
            bin.initial_load = bin.load;
            bin.large_load = bin.rows.iter().map(|row| weights[*row]).filter(|weight| *weight > large_weight_min).sum();
            bin.large_load_max = LARGE_BOUND * bin.capacity * load / capacity;
        }
        // Equal weights are counts, which have no noise.
        let tolerance =
            if weights.windows(2).all(|pair| pair[0].total_cmp(&pair[1]).is_eq()) { 0.0 } else { TOLERANCE };
        Balancer { layout, weights, bins, available, large_weight_min, tolerance }
    }

    /// Derives each node's fair share from its zone's load, for replicas that cannot leave their zones.
    pub(super) fn share_within_zones(&mut self) {
        let mut zones = BTreeMap::<usize, Bin>::new();
        for node in &self.available {
            let zone = zones.entry(self.layout.nodes[*node].zone).or_default();
            zone.load += self.bins[*node].load;
            zone.capacity += self.bins[*node].capacity;
        }
        for node in &self.available {
            let level = zones[&self.layout.nodes[*node].zone].level(Pass::AllShards);
            self.bins[*node].large_load_max = LARGE_BOUND * self.bins[*node].capacity * level;
        }
    }

    /// Moves shards until no move helps.
    pub(super) fn run(&mut self, assignment: &mut impl Assignment) {
        while self.sweep(Pass::LargeShards, assignment) || self.sweep(Pass::AllShards, assignment) {}
    }

    /// Whether some node's load has fallen by more than `share` of what remains, and by more than `amount`.
    pub(super) fn has_relieved(&self, share: f64, amount: f64) -> bool {
        self.bins.iter().any(|bin| bin.initial_load - bin.load > amount.max(share * bin.load))
    }

    /// Relieves the most loaded node until each has been found to have no useful move. Returns whether anything moved.
    fn sweep(&mut self, pass: Pass, assignment: &mut impl Assignment) -> bool {
        let mut order = self.available.clone();
        let mut is_done = vec![false; self.bins.len()];
        let mut has_moved = false;
        loop {
            order.sort_by(|one, other| self.bins[*one].level(pass).total_cmp(&self.bins[*other].level(pass)));
            let Some(from) = order.iter().copied().rfind(|node| !is_done[*node]) else { return has_moved };
            let level_max = self.bins[from].level(pass) * (1.0 - self.tolerance);
            let mut lighter = order.iter().copied().take_while(|to| self.bins[*to].level(pass) < level_max);
            match lighter.find_map(|to| Some((self.best_row(pass, from, to, assignment)?, to))) {
                Some((row, to)) => {
                    self.shift(row, from, to);
                    assignment.apply_move(row, from, to);
                    has_moved = true;
                }
                None => is_done[from] = true,
            }
        }
    }

    /// Returns the shard whose move evens out two nodes best. Rendezvous hashing decides between equals.
    fn best_row(&self, pass: Pass, from: usize, to: usize, assignment: &impl Assignment) -> Option<usize> {
        let source = &self.bins[from];
        let target = &self.bins[to];
        if pass == Pass::LargeShards && source.large_load <= source.large_load_max {
            return None;
        }

        let gap = source.level(pass) - target.level(pass);
        let mut best = None;
        for row in source.rows.iter().copied() {
            let weight = self.weights[row];
            let is_large = weight > self.large_weight_min;
            let is_eligible = match pass {
                Pass::LargeShards => is_large,
                Pass::AllShards => !is_large || target.large_load + weight <= target.large_load_max,
            };
            let gain = (weight / source.capacity).min(gap - weight / target.capacity);
            if is_eligible && gain >= GAIN_MIN * weight / source.capacity {
                let candidate = Some((gain, rendezvous_score(row, self.layout.nodes[to].id), row));
                if candidate > best && assignment.may_move(row, from, to) {
                    best = candidate;
                }
            }
        }
        best.map(|(.., row)| row)
    }

    fn shift(&mut self, row: usize, from: usize, to: usize) {
        self.bins[from].rows.retain(|held| *held != row);
        self.bins[to].rows.push(row);
        for (node, weight) in [(from, -self.weights[row]), (to, self.weights[row])] {
            self.bins[node].load += weight;
            if self.weights[row] > self.large_weight_min {
                self.bins[node].large_load += weight;
            }
        }
    }
}
