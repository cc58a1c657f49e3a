//! Seeded histories of faults and operations, and the balance of large clusters.

use weft_cluster_base::hashing::shard_of;
use weft_cluster_base::ids::{NodeId, PartitionId, TopicId};
use weft_common::rng::SeededRng;
use weft_proto::v1::PlacementSettings;

use super::model::{GIB, Model};

fn random_event(model: &mut Model, rng: &mut SeededRng) {
    let node = 1 + rng.below(model.node_count());
    let zone: Vec<u64> = (1..=model.node_count()).filter(|other| model.zone(*other) == model.zone(node)).collect();
    let staying =
        |model: &Model, zone| model.state.nodes().filter(|it| !it.draining && model.zone(it.id) == zone).count();
    // With fewer nodes in a zone, the replicas could not be spread.
    let staying_min = model.state.replication() as usize / 2;
    match rng.below(24) {
        0 | 1 if model.down.is_empty() && model.tolerates_zone_loss() => model.down = zone,
        2 if model.down.is_empty() => model.down = vec![node],
        3 | 4 => model.down.clear(),
        5 if model.node_count() < 12 => {
            model.join(&model.zone(node).to_string());
            model.disks.insert(model.node_count(), (1 + rng.below(60)) * GIB);
        }
        6 | 7 if staying(model, model.zone(node)) > staying_min => model.drain(node, false),
        8..12 if model.state.drains(NodeId(node)) => model.drain(node, true),
        12 => model.rebalance(),
        13 => model.replace_planner(),
        14 | 15 => drop(model.move_replica(rng.below(16) as u32, node, 1 + rng.below(model.node_count()))),
        16 if "abc".chars().all(|zone| staying(model, zone) > 1) => {
            let replication = Some(3 + 2 * rng.below(2) as u32);
            model.configure(PlacementSettings { replication, ..PlacementSettings::default() }).expect("valid settings");
        }
        _ => {}
    }
}

/// `WEFT_PLANNER_SEEDS` sets the number of histories.
#[test]
fn no_step_of_any_plan_lowers_zone_tolerance_or_fills_a_disk() {
    let seeds = std::env::var("WEFT_PLANNER_SEEDS").map_or(60, |count| count.parse().expect("a number"));
    // In history 310, a partial target follows a cancelled move that has completed.
    for seed in [310].into_iter().chain(0..seeds) {
        println!("seed {seed}");
        let mut rng = SeededRng::new(seed);
        let mut model = Model::new(["abc", "abca", "abcab", "abcaa", "abcabc", "abcabcabc"][seed as usize % 6], 16);
        model.sizes.fill_with(|| rng.below(4) * rng.below(GIB));
        for node in 1..=model.node_count() {
            model.disks.insert(node, GIB + model.stored(node) * 100 / (20 + rng.below(55)));
        }
        for _ in 0..120 {
            random_event(&mut model, &mut rng);
            // The groups can act on a plan that the event has made obsolete.
            model.advance(|| rng.below(3));
            model.plan();
            model.assert_serving();
        }

        model.down.clear();
        model.disks.clear();
        model.rebalance();
        model.settle();
        assert!(model.tolerates_zone_loss());
        assert_eq!(model.progress(), Default::default(), "{}", model.describe_moves());
        assert!(model.state.shards().all(|row| row.replicas.len() == model.state.replication() as usize));
        assert!(model.state.nodes().all(|node| !node.draining || model.stored(node.id) == 0));
    }
}

/// Returns the highest load over the average, or over the largest shard if that alone exceeds `target` times the average.
fn peak(loads: &[u64], shards: &[u64], target: f64) -> f64 {
    let average = loads.iter().sum::<u64>() as f64 / loads.len() as f64;
    let largest = *shards.iter().max().expect("a shard") as f64;
    *loads.iter().max().expect("a node") as f64 / if largest > target * average { largest } else { average }
}

fn peaks(model: &Model) -> (f64, f64) {
    let stored: Vec<u64> = (1..=model.node_count()).map(|node| model.stored(node)).collect();
    let mut led = vec![0; stored.len()];
    for row in model.state.shards() {
        led[row.preferred as usize - 1] += model.traffic[row.shard as usize];
    }
    (peak(&stored, &model.sizes, 1.15), peak(&led, &model.traffic, 1.35))
}

#[test]
fn zipf_distributed_topics_are_balanced_and_then_stay() {
    for (nodes, shards, partitions) in [(30, 128, 12), (30, 256, 6), (30, 256, 12), (100, 1_024, 48)] {
        let mut model = Model::new(&"abc".repeat(34)[..nodes as usize], shards);
        model.sizes.fill(0);
        for topic in 1..=nodes {
            for index in 0..partitions {
                let shard = shard_of(PartitionId { topic: TopicId(topic), index }, shards);
                model.sizes[shard.0 as usize] += 1_000 * GIB / u64::from(topic * partitions);
            }
        }
        model.traffic = model.sizes.iter().map(|bytes| bytes / 3_600).collect();
        let before = peaks(&model);
        model.run(30);
        model.settle();
        let (bytes, traffic) = peaks(&model);
        let largest =
            model.sizes.iter().max().expect("a shard") * u64::from(nodes) * 100 / model.sizes.iter().sum::<u64>();
        println!(
            "{nodes} nodes, {shards} shards, {partitions} partitions, busiest shard at {largest}% of a node's share:"
        );
        println!("  from {before:.2?} to ({bytes:.2}, {traffic:.2}) in {} moves", model.copies);
        assert!(before.0 > 1.15 && bytes <= 1.15 && traffic <= 1.35);

        // A steady load, with 5% of noise, under another leader.
        let mut rng = SeededRng::new(1);
        let applied = model.state.applied();
        let sizes = model.sizes.clone();
        model.replace_planner();
        for _ in 0..16 {
            model.sizes = sizes.iter().map(|bytes| bytes / 100 * (95 + rng.below(11))).collect();
            model.traffic = model.sizes.iter().map(|bytes| bytes / 3_600).collect();
            model.run(2);
        }
        assert_eq!(model.state.applied(), applied);
    }
}
