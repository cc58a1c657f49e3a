//! Calls that bypass their instance's home node: when they do, their limits, and the failure of either path.

use anyhow::Result;
use futures::future::try_join_all;
use tokio::time::{Instant, sleep};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext};

use super::service::{Call, Protocol, Reply, TestService};
use crate::scenarios::{ms, plan, run_scenario, settings};

const DIRECT: &str = "weft_calls_direct_total";
const LIMIT: usize = 24;

fn direct_plan(seed: u64, faults: Vec<Fault>) -> Plan {
    let settings = settings(&[("calls.direct", "all"), ("calls.http_connections_max", &LIMIT.to_string())]);
    Plan {
        shards: 1,
        gauges: true,
        thrift: true,
        settings,
        ..plan(seed, ms(20_000), faults.into_iter().map(|fault| (ms(0), fault)).collect())
    }
}

/// Starts a service with one instance, whose home is the first node.
async fn start(shared: &WorkloadContext, protocol: Protocol) -> Result<TestService> {
    // While the cluster starts, the registration could fail over to another node.
    shared.connect_pinned(0).await;
    sleep(ms(1_000)).await;
    let service = TestService::new(shared, protocol, 3 * protocol as u16);
    service.add_instance(shared, 0, "v1", 100, Reply::Succeed).await?;
    sleep(ms(200)).await;
    Ok(service)
}

async fn repeat(service: &TestService, node: usize, calls: usize, work_ms: u64) -> Result<()> {
    let mut client = service.client(node);
    for _ in 0..calls {
        client.call(Call { work_ms, ..Call::default() }).await?;
    }
    Ok(())
}

#[test]
fn plaintext_stays_on_the_links_by_default() {
    run_scenario(Plan { settings: Vec::new(), ..direct_plan(791, Vec::new()) }, |shared| async move {
        shared.phase.send_replace(Phase::Storm);
        repeat(&start(&shared, Protocol::Http).await?, 1, 10, 20).await?;
        assert_eq!(shared.gauges(1, [DIRECT]).await?, [0]);
        assert_eq!(shared.gauges(0, ["weft_calls_served_total"]).await?, [10]);
        Ok(())
    });
}

#[test]
fn long_calls_survive_the_crash_of_the_home_node() {
    run_scenario(direct_plan(792, vec![Fault::Kill { node: 0, away: ms(20_000) }]), |shared| async move {
        repeat(&start(&shared, Protocol::Thrift).await?, 1, 5, 20).await?;
        let services = [start(&shared, Protocol::Grpc).await?, start(&shared, Protocol::Http).await?];
        let crash = async {
            sleep(ms(300)).await;
            shared.phase.send_replace(Phase::Storm);
        };
        tokio::join!(try_join_all(services.iter().map(|service| repeat(service, 1, 1, 5_000))), crash).0?;
        assert_eq!(shared.gauges(1, [DIRECT]).await?, [2]);

        try_join_all(services.iter().flat_map(|service| [1, 2].map(|node| repeat(service, node, 5, 20)))).await?;
        Ok(())
    });
}

#[test]
fn all_nodes_together_keep_an_instances_limit_and_one_can_use_all_of_it() {
    const WORK_MS: u64 = 300;
    run_scenario(direct_plan(793, Vec::new()), |shared| async move {
        let service = start(&shared, Protocol::Http).await?;
        shared.phase.send_replace(Phase::Storm);
        let take_peak = || {
            let starts: Vec<Instant> = service.runs().drain(..).map(|run| run.at).collect();
            starts.iter().map(|at| starts.iter().filter(|other| (*at..*at + ms(WORK_MS)).contains(other)).count()).max()
        };
        try_join_all([1, 2].map(|node| repeat(&service, node, 3, WORK_MS))).await?;
        assert_eq!(shared.gauges(1, [DIRECT]).await?, [3]);
        try_join_all((0..2 * LIMIT).map(|client| repeat(&service, client, 2, WORK_MS))).await?;
        assert!(take_peak() <= Some(LIMIT));

        try_join_all((0..2 * LIMIT).map(|_| repeat(&service, 1, 4, WORK_MS))).await?;
        assert_eq!(take_peak(), Some(LIMIT));

        sleep(ms(5_000)).await;
        let [before] = shared.gauges(1, [DIRECT]).await?;
        repeat(&service, 1, 3, 0).await?;
        assert_eq!(shared.gauges(1, [DIRECT]).await?, [before + 3]);
        Ok(())
    });
}

#[test]
fn direct_calls_use_at_most_half_of_a_nodes_connections() {
    let settings = settings(&[("calls.direct", "all"), ("calls.connections_total_max", "4")]);
    for seed in [794, 795] {
        run_scenario(Plan { settings: settings.clone(), ..direct_plan(seed, Vec::new()) }, |shared| async move {
            let protocol = [Protocol::Http, Protocol::Grpc][shared.seed() as usize % 2];
            let service = start(&shared, protocol).await?;
            service.add_instance(&shared, 2, "v1", 100, Reply::Succeed).await?;
            service.add_instance(&shared, 3, "v1", 100, Reply::Succeed).await?;
            shared.phase.send_replace(Phase::Storm);
            repeat(&service, 1, 40, 0).await?;
            let [direct, open] = shared.gauges(1, [DIRECT, "weft_calls_connections_open"]).await?;
            assert!((1..40).contains(&direct) && open == 2, "{direct} direct calls on {open} connections");
            Ok(())
        });
    }
}
