//! Firewall rules between nodes, and random plans in which they never end.

use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};

use crate::plan::{Expectation, Fault, Plan, STORM};

/// What a rule drops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// Datagrams, in the rule's direction.
    Udp,
    /// Connections, in both directions, because each needs the other's acknowledgements.
    Tcp,
}

/// Drops traffic from one node to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The sending node.
    pub from: usize,
    /// The receiving node.
    pub to: usize,
    /// What is dropped.
    pub traffic: Traffic,
}

/// The destinations to which one node's traffic is dropped.
#[derive(Default)]
pub(crate) struct Firewall(Mutex<Vec<(IpAddr, Traffic)>>);

impl Firewall {
    pub(crate) fn add(&self, to: IpAddr, traffic: Traffic) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push((to, traffic));
    }

    pub(crate) fn drops(&self, to: IpAddr, traffic: Traffic) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).contains(&(to, traffic))
    }
}

/// Returns the rules that drop all traffic from one node to another.
pub fn one_way(from: usize, to: usize) -> Vec<Rule> {
    [Traffic::Udp, Traffic::Tcp].map(|traffic| Rule { from, to, traffic }).into()
}

/// Returns the rules that drop all traffic between two nodes.
pub fn broken_link(one: usize, other: usize) -> Vec<Rule> {
    [one_way(one, other), one_way(other, one)].concat()
}

/// Returns the rules that drop one kind of traffic from all of `nodes` to `to`.
pub fn closed_port(nodes: usize, to: usize, traffic: Traffic) -> Vec<Rule> {
    (0..nodes).filter(|from| *from != to).map(|from| Rule { from, to, traffic }).collect()
}

/// Whether a seed runs [`lasting_plan`].
pub fn is_lasting_seed(seed: u64) -> bool {
    seed % 5 == 1
}

/// Derives a plan whose only fault is a firewall that leaves each node a majority. `guarantees::p20_progress` applies to it.
pub fn lasting_plan(seed: u64) -> Plan {
    let mut rng = StdRng::seed_from_u64(seed ^ 0xF12E);
    let nodes = [3, 3, 3, 4, 5, 7][rng.random_range(0..6)];
    let node = rng.random_range(0..nodes);
    let other = (node + rng.random_range(1..nodes)) % nodes;
    let traffic = [Traffic::Udp, Traffic::Tcp][rng.random_range(0..2)];
    let rules = match rng.random_range(0..6) {
        0 => broken_link(node, other),
        1 => one_way(node, other),
        2 => closed_port(nodes, node, traffic),
        3 => (0..nodes).flat_map(|to| closed_port(nodes, to, traffic)).collect(),
        _ => draw_sparse_network(nodes, &mut rng),
    };

    let start = Duration::from_millis(rng.random_range(2_000..4_000));
    let Plan { shards, partitions, in_flight_max, mut settings, .. } = Plan::of(seed);
    // The guarantee's time limit assumes the default timeouts of failure detection.
    settings.retain(|(key, _)| !key.starts_with("link.") && !key.starts_with("gossip."));
    Plan {
        nodes,
        shards,
        partitions,
        in_flight_max,
        settings,
        faults: vec![(start, Fault::Firewall(rules))],
        storm: start + STORM,
        one_home: rng.random_bool(0.5),
        expects: Expectation::Progress,
        ..Plan::calm(seed)
    }
}

/// Damages as many links as possible, each in its own way, while every node reaches a majority directly or through one other node.
fn draw_sparse_network(nodes: usize, rng: &mut StdRng) -> Vec<Rule> {
    let mut works = vec![vec![true; nodes]; nodes];
    let mut rules = Vec::new();
    for _ in 0..nodes * nodes {
        let one = rng.random_range(0..nodes);
        let other = (one + rng.random_range(1..nodes)) % nodes;
        let mut without = works.clone();
        (without[one][other], without[other][one]) = (false, false);
        let reached =
            |from: usize| (0..nodes).filter(|to| (0..nodes).any(|via| without[from][via] && without[via][*to])).count();
        if works[one][other] && (0..nodes).all(|from| reached(from) * 2 > nodes) {
            works = without;
            rules.extend(if rng.random_bool(0.5) { broken_link(one, other) } else { one_way(one, other) });
        }
    }
    rules
}
