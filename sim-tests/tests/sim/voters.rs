//! The voters of the registry and of shards follow the membership as nodes join and fail.

use std::time::Duration;

use weft_sim::history::HistoryEvent;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::Phase;
use weft_sim::workload::queries::{connect, eventually};

use crate::scenarios::{fault_time, longest_gap, ms, plan, run_checked, run_scenario, seeds, settings, without_relays};

/// Three nodes grow to five. Then two of the original nodes are down for a while, and later the third is killed.
#[test]
fn grown_cluster_survives_loss_of_two_bootstrap_nodes() {
    for seed in seeds([81, 82]) {
        let faults = vec![
            (ms(1_000), Fault::Join { node: 3 }),
            (ms(3_000), Fault::Join { node: 4 }),
            (ms(14_000), Fault::Kill { node: 0, away: ms(6_000) }),
            (ms(14_100), Fault::Kill { node: 1, away: ms(6_000) }),
            (ms(24_000), Fault::Kill { node: 2, away: ms(1_000) }),
        ];
        run_checked(Plan { nodes: 5, late: 2, producers: 1, ..plan(seed, ms(27_000), faults) });
    }
}

/// Each join replans the shards while the previous plan's moves are in progress. With only two replicas, both are
/// needed for a majority.
#[test]
fn near_simultaneous_joins_keep_every_shards_majority() {
    for (seed, late, apart) in seeds([(83, 3, 150), (84, 3, 20), (85, 3, 0)]) {
        let joins = (0..late as u64).map(|number| {
            let node = 5 - late + number as usize;
            (ms(1_000 + number * apart), Fault::Join { node })
        });
        run_checked(Plan { nodes: 5, late, ..plan(seed, ms(10_000), joins.collect()) });
    }
}

/// Three of four nodes vote. One stays down for longer than `forget_after`, and then another is killed. A majority
/// remains because the fourth node has replaced the first.
#[test]
fn voter_that_is_down_for_too_long_is_replaced() {
    for seed in seeds([86, 87]) {
        let faults = vec![
            (ms(2_000), Fault::Kill { node: 0, away: ms(33_000) }),
            (ms(15_000), Fault::Kill { node: 1, away: ms(20_000) }),
        ];
        let forgets = Plan { nodes: 4, forget_after: ms(3_000), producers: 0, ..plan(seed, ms(36_000), faults) };
        let verdict = run_checked(forgets);
        let second = fault_time(&verdict, "Kill { node: 1").expect("the second dies");
        let back = fault_time(&verdict, "n2 starts").expect("it comes back");
        // A rejection also requires a committed command.
        let decided = verdict.history.iter().filter(|entry| {
            let at = Duration::from_micros(entry.at_us);
            let answered = matches!(entry.what, HistoryEvent::RegistryOk { .. } | HistoryEvent::RegistryRefused { .. });
            answered && at > second + ms(3_000) && at < back
        });
        assert!(decided.count() > 3, "seed {seed}: the registry commits while two of its first three voters are down");
    }
}

/// n3 restarts with an empty data directory. Its request to join reaches the registry's leader, which has no majority until the request
/// has timed out. The request is then committed, and n3 gets a registry replica before its next attempt. Later, writes depend on n3.
#[test]
fn node_whose_join_times_out_does_not_bootstrap_another_cluster() {
    let faults = vec![
        (ms(500), Fault::Replace { node: 2, away: ms(500) }),
        (ms(900), Fault::Cut { nodes: [0, 1], lasts: ms(5_000) }),
        (ms(10_000), Fault::Kill { node: 0, away: ms(5_000) }),
    ];
    let verdict = run_checked(without_relays(Plan { producers: 1, ..plan(89, ms(15_000), faults) }));
    let gap = longest_gap(&verdict, fault_time(&verdict, "Kill { node: 0").expect("n1 is killed"));
    assert!(gap < ms(3_000), "n2 and n3 are not a majority of one cluster: {gap:?}");
}

/// n1 founded the cluster alone, and is still its own only seed when it loses its disk.
#[test]
fn founder_of_a_grown_cluster_rejoins_with_an_empty_disk() {
    let faults = vec![
        (ms(0), Fault::Join { node: 1 }),
        (ms(0), Fault::Join { node: 2 }),
        (ms(15_000), Fault::Replace { node: 0, away: ms(5_000) }),
    ];
    let grown = Plan { late: 2, settings: settings(&[("node.seeds", "n1:7401")]), ..plan(91, ms(60_000), faults) };
    run_scenario(grown, |shared| async move {
        let founded = connect(&shared).await.cluster().status().await?;
        shared.phase.send_replace(Phase::Storm);
        tokio::time::sleep(ms(20_000)).await;

        let founder = shared.connect_pinned(0).await.cluster();
        let is_healthy = async || founder.status().await.ok().filter(|status| status.healthy);
        let status = eventually("n1 is healthy", is_healthy).await;
        assert_eq!(status.cluster_id, founded.cluster_id);
        Ok(())
    });
}

/// After a power cut, n1 has an empty disk and founds another cluster before the others start.
#[test]
fn intact_nodes_outlast_a_founder_that_has_started_over() {
    let faults = vec![
        (ms(0), Fault::Join { node: 1 }),
        (ms(0), Fault::Join { node: 2 }),
        (ms(15_000), Fault::Replace { node: 0, away: ms(100) }),
        (ms(15_000), Fault::PowerLoss { nodes: vec![1], away: ms(9_000) }),
        (ms(15_000), Fault::PowerLoss { nodes: vec![2], away: ms(11_000) }),
    ];
    let grown = Plan { late: 2, settings: settings(&[("node.seeds", "n1:7401")]), ..plan(94, ms(60_000), faults) };
    run_scenario(grown, |shared| async move {
        let founded = connect(&shared).await.cluster().status().await?;
        shared.phase.send_replace(Phase::Storm);
        tokio::time::sleep(ms(19_500)).await;
        let founder = shared.connect_pinned(0).await;
        eventually("n1 serves its own cluster", async || founder.topics().create("split", 1).await.ok()).await;
        let publish = || founder.publish("split", vec![weft_sdk::event("", "lost")], weft_sdk::Ack::Committed);
        assert!(publish().await?[0].is_ok());
        tokio::time::sleep(ms(15_000)).await;

        let accepted = tokio::time::timeout(ms(5_000), publish()).await;
        assert!(!matches!(&accepted, Ok(Ok(receipts)) if receipts[0].is_ok()), "n1 still stores events");

        let intact = shared.connect_pinned(1).await;
        eventually("n2 and n3 commit", async || intact.topics().create("later", 1).await.ok()).await;
        assert_eq!(intact.cluster().status().await?.cluster_id, founded.cluster_id);
        Ok(())
    });
}

/// n1 and n2 restart after n3 has been replaced. They must not wait for the previous n3 to accept them.
#[test]
fn restarted_nodes_do_not_wait_for_a_replaced_peer() {
    let faults = vec![
        (ms(500), Fault::PowerLoss { nodes: vec![0, 1], away: ms(1_000) }),
        (ms(510), Fault::Replace { node: 2, away: ms(500) }),
    ];
    let verdict = run_checked(Plan { producers: 1, accept_timeout: Some(ms(60_000)), ..plan(90, ms(8_000), faults) });
    let gap = longest_gap(&verdict, fault_time(&verdict, "PowerLoss").expect("both lose power"));
    assert!(gap < ms(6_000), "{gap:?}");
}

/// n3 rejoins under a new ID, and its replicas are rebuilt. A shard leader is partitioned just before it promotes them
/// to voters, so only it has that entry. Then all nodes lose power. Only that leader can win: the other bootstrap node
/// lacks the entry, and the new replica does not know that it is a voter.
#[test]
fn a_leader_that_alone_knows_of_new_voters_is_elected_again() {
    for (seed, leader, cut) in seeds([(88, 0, 3_400), (88, 1, 3_350), (88, 1, 3_450)]) {
        let faults = vec![
            (ms(200), Fault::OldDisk { node: 2, later: ms(1_800), away: ms(200), forged: false }),
            (ms(500), Fault::Kill { node: 2, away: ms(200) }),
            (ms(cut), Fault::Partition { side: vec![leader], clients: true, lasts: ms(600) }),
            (ms(cut + 500), Fault::PowerLoss { nodes: vec![0, 1, 2], away: ms(300) }),
        ];
        let verdict = run_checked(Plan { producers: 1, ..plan(seed, ms(cut + 6_000), faults) });
        let gap = longest_gap(&verdict, fault_time(&verdict, "PowerLoss").expect("all lose power"));
        assert!(
            gap < ms(4_000),
            "n{} cut off at {cut} ms: the election must not wait for Raft's own timeout: {gap:?}",
            leader + 1
        );
    }
}

/// n3 is down for longer than `forget_after`, and n2 fails just before it returns.
#[test]
fn node_that_nothing_can_replace_keeps_its_votes() {
    let faults = vec![
        (ms(500), Fault::Kill { node: 2, away: ms(12_000) }),
        (ms(12_000), Fault::Kill { node: 1, away: ms(14_000) }),
    ];
    let verdict = run_checked(Plan { forget_after: ms(2_000), producers: 1, ..plan(91, ms(26_000), faults) });
    let gap = longest_gap(&verdict, fault_time(&verdict, "Kill { node: 1").expect("n2 is killed"));
    assert!(gap < ms(10_000), "n1 and n3 are a quorum: {gap:?}");
}

/// All three original nodes are replaced while n1 is isolated, so none of its followers can tell it that it no longer leads.
#[test]
fn isolated_leader_returns_after_all_its_followers_were_replaced() {
    let faults = vec![
        (ms(500), Fault::Partition { side: vec![0], clients: false, lasts: ms(25_000) }),
        (ms(3_000), Fault::Join { node: 3 }),
        (ms(3_500), Fault::Join { node: 4 }),
        (ms(4_000), Fault::Join { node: 5 }),
        (ms(10_000), Fault::Drain { node: 1 }),
        (ms(15_000), Fault::Drain { node: 2 }),
    ];
    let replaced = Plan { nodes: 6, late: 3, shards: 4, forget_after: ms(2_000), ..plan(93, ms(60_000), faults) };
    run_scenario(replaced, |shared| async move {
        connect(&shared).await;
        shared.phase.send_replace(Phase::Storm);
        tokio::time::sleep(ms(30_000)).await;

        let client = shared.connect_pinned(3).await;
        let has_returned = async || {
            let is_healthy = client.cluster().status().await.ok()?.healthy;
            let members = client.cluster().members().await.ok()?;
            (is_healthy && members.iter().any(|member| member.name == "n1" && member.replicas > 0)).then_some(())
        };
        eventually("n1 holds shards again", has_returned).await;
        Ok(())
    });
}

/// n1 is the only seed, and is down when the others restart.
#[test]
fn restarted_nodes_find_each_other_without_a_seed() {
    let faults = vec![
        (ms(3_000), Fault::Kill { node: 0, away: ms(27_000) }),
        (ms(5_000), Fault::PowerLoss { nodes: vec![1, 2], away: ms(500) }),
    ];
    let settings = settings(&[("node.seeds", "n1:7401")]);
    let verdict = run_checked(Plan { settings, producers: 1, ..plan(92, ms(30_000), faults) });
    let gap = longest_gap(&verdict, fault_time(&verdict, "PowerLoss").expect("both lose power"));
    assert!(gap < ms(20_000), "n2 and n3 waited for their seed: {gap:?}");
}
