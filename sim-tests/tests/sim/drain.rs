//! Draining a node under load moves its replicas and instances to the other nodes, even during faults.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use weft_sim::cluster::CLIENTS;
use weft_sim::history::{History, HistoryEvent};
use weft_sim::plan::{Fault, Plan};
use weft_sim::run::RunReport;
use weft_sim::workload::calls::{self, Call, Caller, Outcome, PORT, SERVICE};
use weft_sim::workload::{Phase, WorkloadContext};

use crate::dead_letters::{connect, eventually};
use crate::scenarios::{fault_time, longest_gap, ms, plan, run_checked, run_scenario, seeds};

/// Runs four nodes under load, and after 2 s drains n1, a bootstrap node that is the home of the instances.
fn drained(load: Plan) -> RunReport {
    let seed = load.seed;
    let mut faults = vec![(ms(2_000), Fault::Drain { node: 0 })];
    faults.extend(load.faults);
    let verdict = run_checked(Plan { nodes: 4, shards: 8, partitions: 6, one_home: true, faults, ..load });
    assert!(fault_time(&verdict, "n1 is drained").is_some(), "seed {seed}: the drain ends");
    let mut owners: BTreeMap<u32, (u64, &str)> = BTreeMap::new();
    for entry in &verdict.history {
        if let HistoryEvent::Owner { shard, owner, epoch, .. } = &entry.what {
            let newest = owners.entry(*shard).or_default();
            *newest = (*newest).max((*epoch, owner));
        }
    }
    assert!(owners.len() == 8 && owners.values().all(|(_, owner)| *owner != "n1"), "seed {seed}: {owners:?}");
    verdict
}

/// P10: clients do not notice the drain.
#[test]
fn drain_fails_no_publish_or_call() {
    for seed in seeds([111, 112]) {
        let verdict = drained(plan(seed, ms(12_000), Vec::new()));
        let began = fault_time(&verdict, "Drain").expect("it begins");
        let gap = longest_gap(&verdict, began);
        assert!(gap < ms(1_000), "seed {seed}: a leadership transfer must be faster than a failover: {gap:?}");
        let mut since = verdict.history.iter().filter(|entry| Duration::from_micros(entry.at_us) >= began);
        let failed = since.find(|entry| {
            matches!(
                entry.what,
                HistoryEvent::PublishFail { .. } | HistoryEvent::PublishUnknown { .. } | HistoryEvent::CallFail { .. }
            )
        });
        assert!(failed.is_none(), "seed {seed}: {failed:?}");
    }
}

/// The drain completes without loss or duplicates, whether the fault hits a receiving node, the draining node, or all
/// nodes.
#[test]
#[ignore = "for `cargo xtask proof`"]
fn drain_completes_despite_node_failures() {
    let cases = [
        (113, Fault::Kill { node: 3, away: ms(2_000) }),
        (114, Fault::Kill { node: 0, away: ms(2_000) }),
        (115, Fault::PowerLoss { nodes: vec![0, 1, 2, 3], away: ms(500) }),
        (116, Fault::Partition { side: vec![0, 1], clients: true, lasts: ms(3_000) }),
    ];
    for (seed, fault) in cases {
        drained(Plan { producers: 1, ..plan(seed, ms(14_000), vec![(ms(2_400), fault)]) });
    }
}

/// P10: the calls are still running long after the instance has moved to another home node.
#[test]
fn a_stopping_home_node_finishes_the_calls_of_other_nodes() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        connect(&shared).await;
        tokio::task::spawn_local(calls::instance(History::default(), "slow".into()));
        let address = format!("{}:{PORT}", turmoil::lookup(CLIENTS));
        let home = shared.connect_pinned(0).await;
        home.services().instance(SERVICE, &address).ttl(Duration::ZERO).register_once().await?;
        let caller = Caller::connect(&shared.servers[1]).await?;
        let is_answered = |outcome: &Outcome| matches!(outcome, Outcome::Answered(_));
        eventually("the instance responds", async || Some(caller.call(Call::default()).await).filter(is_answered))
            .await;

        shared.phase.send_replace(Phase::Storm);
        let call = async |id: u64| {
            tokio::time::sleep(ms(id * 100)).await;
            caller.call(Call { id, work_ms: 6_000, ..Call::default() }).await
        };
        let outcomes = join_all((0..40).map(call)).await;
        assert!(outcomes.iter().all(is_answered), "{outcomes:?}");
        Ok(())
    }
    run_scenario(plan(117, ms(12_000), vec![(ms(500), Fault::Stop { node: 0 })]), client);
}

/// P10: a node with an outdated registry would reject new tokens, and call instances that have left.
#[test]
fn a_node_keeps_its_registry_current_when_it_loses_its_replica() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        connect(&shared).await;
        let members = shared.connect_pinned(1).await.cluster().members().await?;
        // These two nodes share a zone.
        let is_voter = |name: &str| members.iter().any(|member| member.name == name && member.voter);
        let (node, name) = if is_voter("n1") { (0, "n1") } else { (3, "n4") };
        assert!(is_voter(name), "{members:?}");
        let drained = shared.connect_pinned(node).await;
        let admin = shared.connect_pinned(1).await;

        shared.phase.send_replace(Phase::Storm);
        admin.cluster().drain(name).await?;
        for number in 0..10 {
            admin.topics().create(&format!("topic-{number}"), 1).await?;
            let written = admin.cluster().status().await?.registry_index;
            tokio::time::sleep(ms(600)).await;
            let known = drained.cluster().status().await?.registry_index;
            assert!(known >= written, "round {number}: {name} has entry {known} of {written}");
        }
        assert!(admin.cluster().members().await?.iter().any(|member| member.name == name && !member.voter));
        Ok(())
    }
    run_scenario(Plan { nodes: 4, ..Plan::calm(118) }, client);
}
