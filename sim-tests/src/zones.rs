//! Random plans in which a zone fails for longer than `raft.forget_after`, while nodes join and drain and disks are small.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};

use crate::plan::{Expectation, Fault, Plan};

/// A node's zone is its number modulo this.
const ZONES: usize = 3;
/// The data that moves have to copy.
const BURST_BYTES: usize = 6 << 20;
/// The data if disks are small. The fifth of a disk that moves leave free must hold what the workloads write during the run.
const SMALL_DISK_BURST_BYTES: usize = 24 << 20;
/// The time for publishing the data.
const BURST_TIME: Duration = Duration::from_secs(8);
/// How long the workload continues after the zone has returned.
const RECOVERY_TIME: Duration = Duration::from_secs(10);

/// Whether a seed runs [`outage_plan`] instead of [`Plan::of`].
pub fn is_outage_seed(seed: u64) -> bool {
    seed % 11 == 8
}

/// Derives a plan with one long outage from a seed. `guarantees::p17_zone_loss` applies to it.
pub fn outage_plan(seed: u64) -> Plan {
    let mut rng = StdRng::seed_from_u64(seed ^ 0x20E5);
    let ms = Duration::from_millis;
    let nodes: usize = rng.random_range(4..=7);
    let late = rng.random_range(0..=(nodes - ZONES).min(2));
    let start = BURST_TIME + ms(rng.random_range(3_000..5_000));
    let lasts = ms(rng.random_range(16_000..22_000));
    let storm = start + lasts + RECOVERY_TIME;

    let zone: Vec<usize> = (rng.random_range(0..ZONES)..nodes).step_by(ZONES).collect();
    let mut faults = vec![(ms(0), Fault::Burst { bytes: BURST_BYTES })];
    match rng.random_range(0..3) {
        0 => faults.push((start, Fault::Partition { side: zone.clone(), clients: true, lasts })),
        1 => faults.push((start, Fault::PowerLoss { nodes: zone.clone(), away: lasts })),
        _ => faults.extend(zone.iter().map(|node| (start, Fault::Kill { node: *node, away: lasts }))),
    }

    // Operations begin either just before the outage, so that it interrupts their moves, or during it.
    let mut operation_time = |is_before: bool| match is_before || rng.random_bool(0.5) {
        true => start - ms(rng.random_range(200..2_500)),
        false => start + ms(rng.random_range(0..10_000)),
    };
    for node in nodes - late..nodes {
        faults.push((operation_time(zone.contains(&node)), Fault::Join { node }));
    }
    // The drained node is never the only one of its zone.
    if nodes - late > ZONES && seed.is_multiple_of(2) {
        faults.push((operation_time(false), Fault::Drain { node: 0 }));
    }
    if rng.random_bool(0.5) {
        faults[0].1 = Fault::Burst { bytes: SMALL_DISK_BURST_BYTES };
        for node in 0..nodes - late {
            faults.push((
                BURST_TIME,
                Fault::FullDisk { node, free_bytes: rng.random_range(9 << 20..13 << 20), lasts: storm },
            ));
        }
    }

    faults.sort_by_key(|(at, _)| *at);
    let forget_after = ms(rng.random_range(1_000..5_000));
    // New replicas are built from files, as they are in a cluster with much data.
    let settings = vec![("raft.bytes_kept".to_owned(), "64 KiB".to_owned())];
    Plan {
        nodes,
        late,
        shards: 8,
        partitions: 6,
        producers: 0,
        faults,
        storm,
        forget_after,
        settings,
        expects: Expectation::ZoneTolerance,
        ..Plan::calm(seed)
    }
}
