//! Faults of the network that are partial, and last.

use tokio::time::sleep;
use weft_sim::firewall::{Rule, Traffic, broken_link, closed_port, one_way};
use weft_sim::plan::{Expectation, Fault, Plan};
use weft_sim::workload::Phase;
use weft_sim::workload::queries::{connect, eventually};

use crate::scenarios::{ms, plan, run_checked, run_scenario, run_unchecked, without_relays};

fn behind(rules: Vec<Rule>, nodes: usize, seed: u64) -> Plan {
    let plan = plan(seed, ms(13_000), vec![(ms(2_000), Fault::Firewall(rules))]);
    Plan { nodes, producers: 0, one_home: true, expects: Expectation::Progress, ..plan }.with_activities([])
}

#[test]
fn every_node_serves_despite_a_broken_link() {
    run_checked(behind(broken_link(0, 1), 3, 8801));
}

#[test]
fn every_node_serves_although_one_receives_no_udp() {
    run_checked(behind(closed_port(3, 0, Traffic::Udp), 3, 8802));
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn every_node_serves_despite_a_one_way_link_or_the_loss_of_tcp() {
    run_checked(behind(one_way(1, 0), 3, 8803));
    run_checked(behind(closed_port(3, 0, Traffic::Tcp), 3, 8804));
}

/// Each end reaches a majority through its neighbour, but needs three nodes to reach the other end.
#[test]
#[ignore = "for `cargo xtask proof`"]
fn every_node_of_a_chain_serves() {
    let distant = (0..5).flat_map(|one| (one + 2..5).map(move |other| broken_link(one, other)));
    run_checked(behind(distant.flatten().collect(), 5, 8805));
}

/// Negative test: the checker notices what a broken link does to nodes that cannot relay.
#[test]
#[ignore = "for `cargo xtask proof`"]
fn p20_breaks_without_relays() {
    // The link heals with the storm, because the run could not end otherwise.
    let faults = vec![(ms(2_000), Fault::Cut { nodes: [0, 1], lasts: ms(15_000) })];
    let plan = Plan { faults, storm: ms(17_000), ..behind(Vec::new(), 3, 8801) };
    let report = run_unchecked(without_relays(plan));
    assert!(report.broken.iter().any(|it| it.starts_with("P20: ")), "{:#?}", report.broken);
}

#[test]
fn a_detour_is_reported_and_is_left_once_the_link_works_again() {
    let cut = Fault::Cut { nodes: [1, 2], lasts: ms(9_000) };
    run_scenario(plan(8806, ms(30_000), vec![(ms(0), cut)]), |shared| async move {
        connect(&shared).await;
        let cluster = shared.connect_pinned(1).await.cluster();
        shared.phase.send_replace(Phase::Storm);
        sleep(ms(7_000)).await;

        let status = cluster.status().await?;
        assert_eq!(status.shards_owned, status.shards_total, "{:?}", status.problems);
        assert!(status.problems.contains(&"n2 cannot reach n3 directly".to_owned()), "{:?}", status.problems);
        eventually("the link is direct again", async || cluster.status().await.ok().filter(|it| it.healthy)).await;
        Ok(())
    });
}
