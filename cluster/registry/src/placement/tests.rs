//! First plans for even and uneven clusters.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use weft_proto::internal::v1::ReplicaRecord;

use super::*;

struct Table(BTreeMap<u32, ShardRecord>);

impl Table {
    fn plan(nodes: &[Candidate], shards: u32, replication: u32) -> Table {
        let record = |row: PlannedShard| {
            let replicas = row.nodes.iter().map(|node| ReplicaRecord { replica_id: 0, node: *node }).collect();
            (row.shard, ShardRecord { shard: row.shard, replicas, preferred: row.preferred, ..Default::default() })
        };
        Table(first_plan(nodes, shards, replication).into_iter().map(record).collect())
    }

    fn pairs(&self) -> BTreeSet<(u32, u64)> {
        self.0.values().flat_map(|row| row.replicas.iter().map(|replica| (row.shard, replica.node))).collect()
    }

    /// Peak over weight-proportional average, of replicas and of preferred leaders.
    fn peaks(&self, nodes: &[Candidate]) -> (f64, f64) {
        let weight: u32 = nodes.iter().map(|node| node.weight).sum();
        let peak = |count: &dyn Fn(u64) -> usize, total: usize| {
            let share = |node: &Candidate| total as f64 * f64::from(node.weight) / f64::from(weight);
            nodes.iter().map(|node| count(node.id.0) as f64 / share(node)).fold(0.0, f64::max)
        };
        let pairs = self.pairs();
        let replicas = peak(&|id| pairs.iter().filter(|(_, node)| *node == id).count(), pairs.len());
        let leaders = peak(&|id| self.0.values().filter(|row| row.preferred == id).count(), self.0.len());
        (replicas, leaders)
    }
}

fn nodes(count: u64, zones: u64, weights: &[u32]) -> Vec<Candidate> {
    (0..count)
        .map(|index| Candidate {
            id: NodeId(rendezvous_score(7, index)),
            zone: format!("z{}", index % zones),
            weight: weights[(index / zones) as usize % weights.len()],
            available: true,
        })
        .collect()
}

/// Each row has nodes, zones, shards and weights, and then the limits of the peaks of replicas and of leaders.
const FIGURES: [(u64, u64, u32, &[u32], f64, f64); 5] = [
    (5, 1, 256, &[100], 1.01, 1.02),
    (12, 3, 256, &[100], 1.02, 1.04),
    (100, 3, 1024, &[100], 1.05, 1.08),
    (100, 3, 1024, &[100, 200, 400], 1.12, 1.20),
    (1_000, 5, 2_048, &[100, 300], 1.35, 2.0),
];

#[test]
fn replicas_and_leaders_follow_the_weights() {
    for (count, zones, shards, weights, replicas_max, leaders_max) in FIGURES {
        let nodes = nodes(count, zones, weights);
        let table = Table::plan(&nodes, shards, 3);
        let (replicas, leaders) = table.peaks(&nodes);
        assert_eq!(table.pairs().len(), shards as usize * 3);
        assert!(replicas <= replicas_max && leaders <= leaders_max, "{count}: {replicas} {leaders}");
    }
}

#[test]
fn leaders_are_spread_evenly_on_request() {
    let three = nodes(3, 1, &[100]);
    let mut table = Table::plan(&three, 9, 3);
    let chosen = three[0].id.0;
    table.0.values_mut().for_each(|row| row.preferred = chosen);
    let spread = spread_leaders(table.0.values(), &three);
    assert_eq!(spread.len(), 6, "its share stays: {spread:?}");
    for row in &spread {
        let held: Vec<u64> = table.0[&row.shard].replicas.iter().map(|replica| replica.node).collect();
        assert!(held == row.nodes && held.contains(&row.preferred), "no replica moves");
    }
    for node in &three[1..] {
        assert_eq!(spread.iter().filter(|row| row.preferred == node.id.0).count(), 3);
    }
    let mut drained = three.clone();
    drained[1].available = false;
    assert!(spread_leaders(table.0.values(), &drained).iter().all(|row| row.preferred == three[2].id.0));
    table.0.values_mut().for_each(|row| row.target = row.replicas.clone());
    assert!(spread_leaders(table.0.values(), &three).is_empty(), "these move");
}

fn candidates() -> impl Strategy<Value = Vec<Candidate>> {
    let node = (1..30u64, 0..4u8, prop::sample::select(vec![1, 50, 100, 400]), prop::bool::weighted(0.9));
    prop::collection::vec(node, 1..14).prop_map(|nodes| {
        let by_id: BTreeMap<u64, Candidate> = nodes
            .into_iter()
            .map(|(id, zone, weight, available)| {
                (id, Candidate { id: NodeId(id), zone: format!("z{zone}"), weight, available })
            })
            .collect();
        by_id.into_values().collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn any_membership_is_planned_well(nodes in candidates(), bits in 0..7u32, replication in 1..6u32) {
        let shards = 1 << bits;
        let table = Table::plan(&nodes, shards, replication);
        let mut shuffled = nodes.clone();
        shuffled.reverse();
        prop_assert_eq!(&Table::plan(&shuffled, shards, replication).0, &table.0, "deterministic");

        let available: Vec<_> = nodes.into_iter().filter(|node| node.available).collect();
        if available.is_empty() {
            prop_assert!(table.0.is_empty());
            return Ok(());
        }
        let zone_of = |id| available.iter().find(|node| node.id.0 == id).map(|node| node.zone.clone());
        let zones: BTreeSet<_> = available.iter().map(|node| &node.zone).collect();
        let wanted = (replication as usize).min(available.len());
        for row in table.0.values() {
            let distinct: BTreeSet<_> = row.replicas.iter().map(|replica| replica.node).collect();
            prop_assert_eq!(row.replicas.len(), wanted);
            prop_assert_eq!(distinct.len(), wanted, "never two on one node");
            prop_assert!(distinct.contains(&row.preferred));
            let spread: BTreeSet<_> = distinct.iter().map(|id| zone_of(*id).expect("only available nodes")).collect();
            prop_assert_eq!(spread.len(), zones.len().min(wanted), "spread over zones");
        }
        let refs: BTreeMap<u64, &Candidate> = available.iter().map(|node| (node.id.0, node)).collect();
        let slots = quota::slots(refs.into_values(), shards as usize, wanted);
        for slot in &slots.nodes {
            let held = table.pairs().iter().filter(|(_, node)| *node == slot.id).count();
            let led = table.0.values().filter(|row| row.preferred == slot.id).count();
            prop_assert!(held <= slot.ceil, "{held} replicas for a quota of at most {}", slot.ceil);
            prop_assert!(led <= held.div_ceil(wanted));
        }
    }
}
