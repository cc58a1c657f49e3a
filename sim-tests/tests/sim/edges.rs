//! Edge nodes serve clients like any other node, but hold no replicas.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use weft_proto::v1::events_client::EventsClient;
use weft_proto::v1::publish_result::Result as Published;
use weft_proto::v1::{PublishRequest, RegisterInstanceRequest};
use weft_sdk::StartAt;
use weft_sim::cluster::INSTANCES;
use weft_sim::history::HistoryEvent;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::calls::{Call, Caller, Outcome, PORT, SERVICE};
use weft_sim::workload::{Phase, WorkloadContext};

use crate::instances::{TestResult, channel, connect};
use crate::scenarios::{fault_time, ms, plan, run_checked, run_scenario, seeds};

/// An edge node joins. Then a core node is down for long enough to be replaced, and the edge node crashes too.
#[test]
fn an_edge_node_serves_clients_and_owns_nothing() {
    for seed in seeds([131, 132]) {
        let faults = vec![
            (ms(1_000), Fault::Join { node: 3 }),
            (ms(5_000), Fault::Kill { node: 0, away: ms(8_000) }),
            (ms(10_000), Fault::Kill { node: 3, away: ms(1_000) }),
        ];
        let usual = plan(seed, ms(14_000), faults);
        let verdict = run_checked(Plan { nodes: 4, late: 1, edges: 1, forget_after: ms(2_000), producers: 0, ..usual });
        assert!(fault_time(&verdict, "n4 starts").is_some(), "seed {seed}: it joins");
        let owners = verdict.history.iter().filter_map(|entry| match &entry.what {
            HistoryEvent::Owner { owner, .. } => Some(owner.as_str()),
            _ => None,
        });
        let owners: Vec<&str> = owners.collect();
        assert!(!owners.is_empty() && !owners.contains(&"n4"), "seed {seed}: {owners:?}");
    }
}

/// Nodes that hold replicas. All others are edge nodes.
const CORES: usize = 3;
/// The length of an idle period during which traffic is measured.
const REST: Duration = ms(5_000);
/// The maximum bytes per second that core nodes exchange with one idle edge node.
const EDGE_BYTES_MAX: i64 = 400;
const TOPIC: &str = "clicks";
/// When an instance's home node, other edge nodes and a core node are killed, counted from the first edge node's join.
const DEATHS: Duration = ms(15_000);
const HOME: usize = CORES;
const DEAD: [usize; 5] = [HOME, 6, 9, 12, 15];
/// The number of hosts for edge nodes. All further edge nodes share the last host.
const HOSTS: usize = 14;
/// An edge node that is never killed.
const STAYS: usize = CORES + 1;
/// Far longer than any step should take.
const TIMEOUT: Duration = ms(15_000);

/// Publishes an event through one node, and retries until it is stored. Returns the time taken.
async fn publish(when: &str, server: &str) -> Duration {
    let began = Instant::now();
    let events = vec![weft_sdk::event(format!("{when} {server}"), "x")];
    let request = PublishRequest { topic: TOPIC.into(), events, ..Default::default() };
    while !stored(server, &request).await.unwrap_or(false) {
        assert!(began.elapsed() < TIMEOUT, "nothing is stored through {server}");
        sleep(ms(50)).await;
    }
    began.elapsed()
}

async fn stored(server: &str, request: &PublishRequest) -> TestResult<bool> {
    let mut events = EventsClient::new(channel(server).await?);
    let response = timeout(ms(5_000), events.publish(request.clone())).await??.into_inner();
    Ok(response.results.iter().all(|result| matches!(result.result, Some(Published::Receipt(_)))))
}

/// Calls the service through one node until a call succeeds. Returns the time taken.
async fn call(server: &str) -> Duration {
    let began = Instant::now();
    loop {
        if let Ok(caller) = Caller::connect(server).await {
            let call = Call { id: 1, timeout: Some(ms(3_000)), ..Call::default() };
            if let Outcome::Answered(_) = caller.call(call).await {
                return began.elapsed();
            }
        }
        assert!(began.elapsed() < TIMEOUT, "no call succeeds through {server}");
        sleep(ms(50)).await;
    }
}

/// Waits until each edge node has one link, and core nodes link only to each other and to the edge nodes that follow
/// them.
async fn at_rest(shared: &WorkloadContext) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        // A node may be down.
        let queries = (0..shared.servers.len()).map(|node| timeout(ms(1_000), shared.gauge(node, "weft_link_open")));
        let links = join_all(queries).await.into_iter();
        let links: Vec<i64> = links.map(|links| links.ok().and_then(Result::ok).unwrap_or(-1)).collect();
        let (cores, edges) = links.split_at(CORES);
        let of_cores = (CORES * (CORES - 1) + edges.len()) as i64;
        if edges.iter().all(|links| *links == 1) && cores.iter().sum::<i64>() == of_cores {
            return Ok(());
        }
        anyhow::ensure!(began.elapsed() < TIMEOUT, "open links: {links:?}");
        sleep(ms(500)).await;
    }
}

/// Measures the idle core nodes together: link bytes per second, and total proposals. Returns the median of five
/// periods, because the nodes do occasional background work, and a link's counters are removed when its peer is
/// forgotten.
async fn idle_cost(shared: &WorkloadContext) -> anyhow::Result<(i64, i64)> {
    let counted = async || {
        let mut bytes = 0;
        let mut proposals = 0;
        for node in 0..CORES {
            bytes += shared.gauge(node, "weft_link_sent_bytes_total").await?;
            bytes += shared.gauge(node, "weft_link_received_bytes_total").await?;
            proposals += shared.gauge(node, "weft_raft_proposals_total").await?;
        }
        anyhow::Ok((bytes, proposals))
    };
    let mut before = counted().await?;
    let mut rests = [(0, 0); 5];
    for rest in &mut rests {
        sleep(REST).await;
        let after = counted().await?;
        *rest = ((after.0 - before.0) / REST.as_secs() as i64, after.1 - before.1);
        before = after;
    }
    println!("bytes per second, and proposals: {rests:?}");
    rests.sort_unstable();
    Ok(rests[2])
}

/// Observes through an edge node until events with all these keys have arrived.
async fn observe(shared: WorkloadContext, mut keys: BTreeSet<String>) -> anyhow::Result<()> {
    let client = shared.connect_with_retry(STAYS).await;
    let mut observer = client.subscriber(TOPIC).start(StartAt::Earliest).observe().await?;
    while !keys.is_empty() {
        let next = timeout(ms(60_000), observer.next()).await?;
        let observed = next?.ok_or_else(|| anyhow::anyhow!("it has ended without {keys:?}"))?;
        keys.remove(&*String::from_utf8_lossy(&observed.event()?.key));
    }
    Ok(())
}

async fn exercise_edge_nodes(shared: WorkloadContext) -> turmoil::Result {
    let client = shared.connect_with_retry(0).await;
    while client.topics().create(TOPIC, 4).await.is_err() && client.topics().describe(TOPIC).await.is_err() {
        sleep(ms(100)).await;
    }
    drop(client);
    let alone = idle_cost(&shared).await?;
    shared.phase.send_replace(Phase::Storm);
    let storm = Instant::now();
    let edges = &shared.servers[CORES..];
    join_all(edges.iter().map(|server| publish("before", server))).await;
    at_rest(&shared).await?;

    // The instance's home is an edge node, which has no link yet to the other edge nodes or to every shard leader.
    let address = format!("{}:{PORT}", turmoil::lookup(INSTANCES[0]));
    let request = RegisterInstanceRequest { service: SERVICE.into(), address, ..Default::default() };
    let registered = connect(&shared.servers[HOME]).await?.register_instance(request).await?.into_inner();
    assert_eq!((registered.home.as_str(), registered.healthy), ("n4", true));
    for took in join_all([0, STAYS, STAYS + 1].map(|node| call(&shared.servers[node]))).await {
        assert!(took < ms(1_000), "the first call took {took:?}");
    }
    let keys = |when: &str| edges.iter().map(|server| format!("{when} {server}")).collect::<Vec<_>>();
    let keys = [keys("before"), keys("after")].concat().into_iter().collect();
    let observing = tokio::spawn(observe(shared.clone(), keys));

    assert!(storm.elapsed() < DEATHS, "{:?} is later than the deaths", storm.elapsed());
    sleep_until(storm + DEATHS + ms(200)).await;
    let took = call(&shared.servers[STAYS]).await;
    assert!(took < ms(6_000), "the instance had no home for {took:?}");
    let alive = (CORES..shared.servers.len()).filter(|node| !DEAD.contains(node));
    for took in join_all(alive.map(|node| publish("after", &shared.servers[node]))).await {
        assert!(took < ms(8_000), "an edge node was cut off for {took:?}");
    }
    // The killed nodes restart.
    join_all(DEAD.map(|node| publish("after", &shared.servers[node]))).await;
    observing.await??;
    at_rest(&shared).await?;

    let (bytes, proposals) = idle_cost(&shared).await?;
    let each = (bytes - alone.0) / edges.len() as i64;
    println!("core nodes alone: {} B/s; with {} edge nodes: {bytes} B/s, {each} for each", alone.0, edges.len());
    assert!((1..=EDGE_BYTES_MAX).contains(&each), "an edge node at rest costs {each} bytes per second");
    assert_eq!(proposals, 0, "idle edge nodes cause no proposals");
    assert_eq!(shared.gauge(0, "weft_cluster_registry_voters").await?, CORES as i64);
    Ok(())
}

/// Returns a plan in which `edges` edge nodes join. Later some of them are killed, along with a core node that they
/// follow.
fn with_edges(edges: usize) -> Plan {
    let joins = |edge: usize| (ms(800) * edge as u32 / HOSTS as u32, Fault::Join { node: CORES + edge });
    let mut faults: Vec<(Duration, Fault)> = (0..HOSTS).map(joins).collect();
    faults.extend(DEAD.map(|node| (DEATHS, Fault::Kill { node, away: ms(4_000) })));
    faults.push((DEATHS + ms(100), Fault::Kill { node: 1, away: ms(4_000) }));
    let nodes = CORES + edges;
    let guests = edges - HOSTS;
    Plan { nodes, late: edges, edges, guests, gauges: true, ..plan(161, DEATHS, faults) }
}

/// An idle edge node has one link, and costs the voters only a few pings.
#[test]
#[ignore = "for `cargo xtask proof`"]
fn edge_nodes_use_one_link_each_and_survive_node_failures() {
    run_scenario(with_edges(16), exercise_edge_nodes);
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn three_hundred_edge_nodes_use_one_link_each() {
    run_scenario(with_edges(300), exercise_edge_nodes);
}

/// Negative test: the first edge node is started as a core node.
#[test]
#[ignore = "for `cargo xtask proof`"]
#[should_panic(expected = "open links")]
fn check_fails_if_an_edge_node_is_a_core_node() {
    run_scenario(Plan { edges: 15, ..with_edges(16) }, exercise_edge_nodes);
}
