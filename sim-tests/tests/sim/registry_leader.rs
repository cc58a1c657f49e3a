//! Nodes without a registry replica know the registry's leader, although they take no part in its elections.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext};

use super::dead_letters::{connect, eventually};
use super::scenarios::{ms, plan, run_scenario, seeds};

/// The node that joins three voters, and so gets no replica.
const FOLLOWER: usize = 3;
/// The time for the join, and the interval between faults.
const ROUND: Duration = ms(12_000);

/// Returns the leader in a node's own status.
async fn leader_at(shared: &WorkloadContext, node: usize) -> String {
    let client = shared.connect_pinned(node).await;
    eventually("the node returns its status", async || client.cluster().status().await.ok()).await.registry_leader
}

/// Applies a fault to each voter in turn. No client writes to the registry, because a proposal would find the leader.
fn follows_elections(seed: u64, fault: fn(usize) -> Fault) {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        let _client = connect(&shared).await;
        shared.phase.send_replace(Phase::Storm);
        let start = Instant::now();
        let mut leaders = Vec::new();
        for round in 1..=4 {
            sleep_until(start + ROUND * round - ms(1_000)).await;
            let leader = leader_at(&shared, 0).await;
            assert_ne!(leader, "");
            assert_eq!(leader_at(&shared, FOLLOWER).await, leader, "after the leaders {leaders:?}");
            leaders.push(leader);
        }
        leaders.dedup();
        assert!(leaders.len() > 1, "no fault caused an election");
        Ok(())
    }
    let mut faults = vec![(ms(0), Fault::Join { node: FOLLOWER })];
    faults.extend((1..=3).zip(0..).map(|(round, node)| (ROUND * round, fault(node))));
    run_scenario(Plan { nodes: 4, late: 1, ..plan(seed, ROUND * 5, faults) }, client);
}

#[test]
fn a_core_node_learns_the_successor_of_a_killed_leader() {
    for seed in seeds([5801, 5802]) {
        follows_elections(seed, |node| Fault::Kill { node, away: ms(2_000) });
    }
}

#[test]
fn a_core_node_learns_the_successor_of_a_stopped_leader() {
    follows_elections(5803, |node| Fault::Stop { node });
}

#[test]
fn a_core_node_learns_the_successor_of_a_paused_leader() {
    follows_elections(5804, |node| Fault::Pause { node, lasts: ms(7_000) });
}

/// A request that fails makes a node forget the leader, and no election follows.
#[test]
fn a_node_knows_the_leader_again_after_its_proposal_has_failed() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        let _client = connect(&shared).await;
        shared.phase.send_replace(Phase::Storm);
        let start = Instant::now();
        sleep(ROUND - ms(1_000)).await;
        let follower = shared.connect_pinned(FOLLOWER).await;
        sleep_until(start + ROUND + ms(100)).await;
        assert!(follower.topics().create("orders", 1).await.is_err());

        sleep_until(start + ROUND * 3).await;
        let leader = leader_at(&shared, 0).await;
        assert_ne!(leader, "");
        assert_eq!(leader_at(&shared, FOLLOWER).await, leader);
        Ok(())
    }
    for (seed, edges) in [(5811, 0), (5812, 1)] {
        let faults = vec![
            (ms(0), Fault::Join { node: FOLLOWER }),
            (ROUND, Fault::Partition { side: vec![FOLLOWER], clients: false, lasts: ROUND }),
        ];
        run_scenario(Plan { nodes: 4, late: 1, edges, ..plan(seed, ROUND * 4, faults) }, client);
    }
}

/// The voter is replaced while it is unreachable, so no leader sends it the entry that removes it.
#[test]
fn a_voter_that_missed_its_removal_catches_up_without_a_restart() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        let client = connect(&shared).await;
        shared.phase.send_replace(Phase::Storm);
        sleep(ROUND * 3).await;
        eventually("a topic is created", async || client.topics().create("later", 1).await.ok()).await;
        sleep(ms(1_000)).await;
        for node in 0..=FOLLOWER {
            let status = shared.connect_pinned(node).await.cluster().status().await?;
            assert_eq!(status.topics, 1, "node {node} has a stale registry");
        }
        Ok(())
    }
    // At least one of the two is a follower.
    for node in [1, 2] {
        let cut = Fault::Partition { side: vec![node], clients: true, lasts: ms(18_000) };
        let faults = vec![(ms(0), Fault::Join { node: FOLLOWER }), (ms(6_000), cut)];
        run_scenario(Plan { nodes: 4, late: 1, forget_after: ms(2_000), ..plan(5810, ROUND * 4, faults) }, client);
    }
}
