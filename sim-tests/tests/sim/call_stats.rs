//! Call statistics, taps and suggested roles cover three nodes and an edge node, whichever of them is queried.

use std::collections::BTreeMap;

use futures::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use weft_proto::v1::RegisterInstanceRequest;
use weft_proto::v1::traffic_client::TrafficClient;
use weft_sdk::traffic::{
    CallResult, Encryption, GetTrafficRequest, ListTrialDenialsRequest, SuggestRolesRequest, Tap, TapServiceRequest,
    TrafficReport,
};
use weft_sdk::{Client, ErrorCode, Permission, Role, Token};
use weft_sim::cluster::INSTANCES;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::calls::{Call, Caller, Outcome, PORT, SERVICE};
use weft_sim::workload::{Phase, WorkloadContext};

use super::instances::{channel, connect};
use super::scenarios::{ms, plan, run_scenario, seeds};

const EDGE: usize = 3;
/// The successful calls through each node. Only those through the edge node are slow.
const CALLS: [u64; 4] = [40, 30, 20, 10];
const SLOW_MS: u64 = 400;
/// Calls through the second node whose deadline passes.
const TIMED_OUT: u64 = 2;
const PAUSE_AT_MS: u64 = 20_000;

async fn grant(admin: &Client, name: &str, allows: &[Permission], to: &str) -> anyhow::Result<()> {
    let allows = allows.iter().map(|permission| i32::from(*permission)).collect();
    admin.access().set_role(Role { name: name.into(), allows, ..Role::default() }).await?;
    admin.access().grant(name, to).await?;
    Ok(())
}

fn last_minute() -> GetTrafficRequest {
    GetTrafficRequest { service: SERVICE.into(), window_ms: 60_000, ..GetTrafficRequest::default() }
}

async fn report(client: &Client) -> anyhow::Result<TrafficReport> {
    Ok(client.traffic().report(last_minute()).await?)
}

/// Connects to one node, and waits until its reports cover all nodes.
async fn connect_to(shared: &WorkloadContext, node: usize, token: &Token) -> Client {
    loop {
        if let Ok(client) = shared.connect_as(node, token).await
            && report(&client).await.is_ok_and(|report| report.nodes as usize == CALLS.len())
        {
            return client;
        }
        sleep(ms(100)).await;
    }
}

async fn make_calls(shared: &WorkloadContext) -> anyhow::Result<()> {
    for (node, count) in CALLS.into_iter().enumerate() {
        let caller = Caller::connect(&shared.servers[node]).await?;
        let call = Call { work_ms: if node == EDGE { SLOW_MS } else { 0 }, ..Call::default() };
        for outcome in join_all((0..count).map(|_| caller.call(call))).await {
            assert!(matches!(outcome, Outcome::Answered(_)), "{outcome:?}");
        }
    }
    let caller = Caller::connect(&shared.servers[1]).await?;
    for _ in 0..TIMED_OUT {
        let outcome = caller.call(Call { work_ms: 5_000, timeout: Some(ms(200)), ..Call::default() }).await;
        assert!(matches!(outcome, Outcome::Unknown(_)), "{outcome:?}");
    }
    Ok(())
}

/// Reads `count` calls from a tap, and returns how many came from each node.
async fn tapped(tap: &mut Tap, count: u64) -> anyhow::Result<Vec<u64>> {
    let mut by_node: BTreeMap<String, u64> = BTreeMap::new();
    while by_node.values().sum::<u64>() < count {
        let batch = timeout(ms(5_000), tap.next_batch()).await??;
        assert_eq!(batch.dropped, 0);
        for call in batch.calls {
            assert_eq!((call.method.as_str(), call.caller.as_str()), ("sim.Echo/Echo", "(anonymous)"));
            *by_node.entry(call.node).or_default() += 1;
        }
    }
    Ok(by_node.into_values().collect())
}

fn assert_sums(report: &TrafficReport, total: u64) {
    assert_eq!((report.nodes, report.missing_nodes.len()), (4, 0), "{report:?}");
    let service = &report.services[0];
    let stats = service.stats.unwrap_or_default();
    assert_eq!((stats.calls, stats.failures), (total, TIMED_OUT), "{stats:?}");
    // An average of the nodes' percentiles would put both near a quarter of the slow calls' latency.
    assert!(stats.p50_us < 60_000, "{stats:?}");
    assert!((SLOW_MS * 875..SLOW_MS * 1_400).contains(&stats.p99_us), "{stats:?}");

    let routes: Vec<_> =
        service.routes.iter().map(|it| (it.name.as_str(), it.stats.unwrap_or_default().calls)).collect();
    assert_eq!(routes, [("sim.Echo/Echo", total)]);
    let callers: Vec<_> = service.callers.iter().map(|it| (it.open, it.encryption())).collect();
    assert_eq!(callers, [(0, Encryption::Plaintext)]);

    let by_instance: Vec<u64> = service.instances.iter().map(|it| it.stats.unwrap_or_default().calls).collect();
    let by_subset: Vec<u64> = service.subsets.iter().map(|it| it.stats.unwrap_or_default().calls).collect();
    assert_eq!(by_instance.iter().sum::<u64>(), total, "{service:?}");
    assert_eq!(by_subset, by_instance, "each subset has one instance");
}

async fn operator(shared: WorkloadContext) -> turmoil::Result {
    let admin = shared.connect_with_retry(0).await;
    while grant(&admin, "client", &[Permission::Call], "anonymous").await.is_err() {
        sleep(ms(100)).await;
    }
    grant(&admin, "server", &[Permission::Register], "anonymous").await?;
    grant(&admin, "tapper", &[Permission::Tap], "olga").await?;
    let secret = admin.access().create_token("olga", Vec::new(), None).await?.text;
    let token = Token::new(&secret)?;
    for (index, host) in INSTANCES.into_iter().enumerate() {
        let request = RegisterInstanceRequest {
            service: SERVICE.into(),
            address: format!("{}:{PORT}", turmoil::lookup(host)),
            metadata: [("version".to_owned(), format!("v{index}"))].into(),
            ..RegisterInstanceRequest::default()
        };
        connect(&shared.servers[0]).await?.register_instance(request).await?;
    }
    shared.phase.send_replace(Phase::Storm);
    let pause_at = Instant::now() + ms(PAUSE_AT_MS);
    let clients = timeout(ms(15_000), join_all([0, 1, 2, EDGE].map(|node| connect_to(&shared, node, &token)))).await?;

    let everything = TapServiceRequest { service: SERVICE.into(), ..TapServiceRequest::default() };
    let mut all_calls = clients[0].traffic().tap(everything.clone()).await?;
    let errors = TapServiceRequest { errors_only: true, ..everything.clone() };
    let mut failed_calls = clients[EDGE].traffic().tap(errors).await?;
    make_calls(&shared).await?;
    let total = CALLS.iter().sum::<u64>() + TIMED_OUT;
    assert_eq!(tapped(&mut all_calls, total).await?, [CALLS[0], CALLS[1] + TIMED_OUT, CALLS[2], CALLS[EDGE]]);
    assert_eq!(tapped(&mut failed_calls, TIMED_OUT).await?, [TIMED_OUT]);
    for client in &clients {
        assert_sums(&report(client).await?, total);
    }

    // A denied call is tapped, but does not count against the service.
    admin.access().revoke("client", "anonymous").await?;
    sleep(ms(500)).await;
    let outcome = Caller::connect(&shared.servers[2]).await?.call(Call::default()).await;
    for tap in [&mut all_calls, &mut failed_calls] {
        let batch = timeout(ms(2_000), tap.next_batch()).await??;
        assert_eq!(Vec::from_iter(batch.calls.iter().map(|call| call.result())), [CallResult::Denied], "{outcome:?}");
    }
    admin.access().grant("client", "anonymous").await?;
    let after_denial = report(&clients[0]).await?;
    assert_sums(&after_denial, total);
    let edge = after_denial.services[0].callers[0].stats.unwrap_or_default();
    assert_eq!(
        (edge.calls, edge.failures, edge.denials),
        (total + 1, TIMED_OUT + 1, 1),
        "it counts against its caller"
    );

    admin.access().revoke("tapper", "olga").await?;
    for mut tap in [all_calls, failed_calls] {
        let ended = timeout(ms(1_000), tap.next_batch()).await?;
        assert_eq!(ended.map_err(|error| error.code()), Err(ErrorCode::PermissionDenied));
    }
    let denied = clients[0].traffic().tap(everything).await.map(drop);
    assert_eq!(denied.map_err(|error| error.code()), Err(ErrorCode::PermissionDenied));
    sleep(ms(1_000)).await;
    for node in 0..CALLS.len() {
        assert_eq!(shared.gauge(node, "weft_calls_taps").await?, 0, "node {node} still collects calls");
    }

    admin.access().grant("tapper", "olga").await?;
    assert!(Instant::now() < pause_at, "the calls must end before the third node is paused");
    sleep_until(pause_at + ms(100)).await;
    // The simulator's SDK clients time out after 2 seconds, which is as long as a node waits for the paused one.
    let mut traffic = TrafficClient::new(channel(&shared.servers[0]).await?);
    let mut request = tonic::Request::new(last_minute());
    request.metadata_mut().insert("authorization", format!("Bearer {secret}").parse()?);
    let partial = timeout(ms(2_500), traffic.get_traffic(request)).await??.into_inner();
    let missing: Vec<&str> = partial.missing_nodes.iter().map(|node| node.name.as_str()).collect();
    // The edge node is missing too if it follows the paused node.
    let lost = match missing[..] {
        ["n3"] => CALLS[2],
        ["n3", "n4"] => CALLS[2] + CALLS[EDGE],
        _ => panic!("missing nodes: {missing:?}"),
    };
    assert_eq!(partial.services[0].stats.unwrap_or_default().calls, total - lost);
    Ok(())
}

#[test]
fn statistics_and_taps_add_up_the_calls_of_all_nodes() {
    for seed in seeds([331, 332, 333]) {
        let faults =
            vec![(ms(100), Fault::Join { node: EDGE }), (ms(PAUSE_AT_MS), Fault::Pause { node: 2, lasts: ms(4_000) })];
        run_scenario(
            Plan { nodes: 4, late: 1, edges: 1, enforces_access: true, gauges: true, ..plan(seed, ms(30_000), faults) },
            operator,
        );
    }
}

/// The only instance passes its checks, but hangs on every call. Its clients set no deadline, and disconnect after 12 s.
async fn hanging_instance(shared: WorkloadContext) -> turmoil::Result {
    let client = super::dead_letters::connect(&shared).await;
    let address = format!("{}:{PORT}", turmoil::lookup(INSTANCES[0]));
    client.services().instance(SERVICE, &address).ttl(ms(0)).register_once().await?;
    shared.phase.send_replace(Phase::Storm);
    sleep(ms(1_000)).await;
    let callers = try_join_all(shared.servers.iter().map(|server| Caller::connect(server))).await?;
    let hanging = Call { work_ms: 600_000, ..Call::default() };
    let abandoned = join_all(callers.iter().map(|caller| timeout(ms(12_000), caller.call(hanging)))).await;
    assert!(abandoned.iter().all(Result::is_err), "{abandoned:?}");

    sleep(ms(500)).await;
    let service = report(&client).await?.services.remove(0);
    assert!(service.unresponsive && service.instances[0].unresponsive_ms >= 10_000, "{service:?}");
    assert_eq!(service.stats.map(|stats| (stats.failures, stats.cancellations)), Some((0, 3)));

    let outcome = callers[1].call(Call::default()).await;
    assert!(matches!(outcome, Outcome::Answered(_)), "it still gets calls: {outcome:?}");
    let service = report(&client).await?.services.remove(0);
    assert!(!service.unresponsive && service.instances[0].unresponsive_ms == 0, "{service:?}");
    Ok(())
}

#[test]
fn an_instance_that_hangs_on_every_call_is_reported_until_it_responds() {
    run_scenario(plan(341, ms(30_000), Vec::new()), hanging_instance);
}

const POWER_LOSS_AT_MS: u64 = 14_000;
const AWAY_MS: u64 = 6_000;

/// One client of each node observes a topic once. Then the second node restarts, and the third loses power.
async fn rare_clients(shared: WorkloadContext) -> turmoil::Result {
    let admin = shared.connect_with_retry(0).await;
    while grant(&admin, "learning", &[Permission::Subscribe], "group:jobs").await.is_err() {
        sleep(ms(100)).await;
    }
    let trial = |topics: &[&str]| Role {
        name: "next".into(),
        allows: vec![Permission::Subscribe.into()],
        topics: topics.iter().map(|topic| (*topic).to_owned()).collect(),
        trial: true,
        ..Role::default()
    };
    admin.access().set_role(trial(&["job0"])).await?;
    admin.access().grant("next", "group:jobs").await?;
    for node in [0, 2, 1] {
        let name = format!("job{node}");
        admin.topics().create(&name, 1).await?;
        let token = Token::new(&admin.access().create_token(&name, vec!["jobs".into()], None).await?.text)?;
        sleep(ms(500)).await;
        shared.connect_as(node, &token).await?.subscriber(&name).observe().await?;
    }
    shared.phase.send_replace(Phase::Storm);

    sleep(ms(POWER_LOSS_AT_MS + AWAY_MS - 1_000)).await;
    let partial = admin.traffic().suggest_roles(SuggestRolesRequest::default()).await?;
    assert!(!partial.complete && partial.notes[0].contains("node n3"), "{partial:?}");

    sleep(ms(10_000)).await;
    let suggested = admin.traffic().suggest_roles(SuggestRolesRequest::default()).await?;
    assert!(suggested.complete, "{suggested:?}");
    for name in ["job0", "job1", "job2"] {
        let roles = suggested.roles.iter().filter(|it| it.granted_to == [name]).flat_map(|it| &it.role);
        assert_eq!(roles.flat_map(|role| &role.topics).collect::<Vec<_>>(), [name], "{suggested:?}");
    }

    for (topics, denied) in [(&["job0"][..], &["job1", "job2"][..]), (&["job0", "job2"], &["job1"]), (&["job*"], &[])] {
        admin.access().set_role(trial(topics)).await?;
        sleep(ms(200)).await;
        let listed = admin.traffic().trial_denials(ListTrialDenialsRequest::default()).await?;
        assert_eq!(Vec::from_iter(listed.denials.iter().map(|it| &it.principal)), denied, "{listed:?}");
        assert!(listed.complete && listed.principals.len() == 3, "{listed:?}");
    }
    Ok(())
}

#[test]
fn suggested_and_trial_roles_cover_rare_clients_after_their_nodes_restart() {
    for seed in seeds([334]) {
        let power_loss = Fault::PowerLoss { nodes: vec![2], away: ms(AWAY_MS) };
        let faults = vec![(ms(10), Fault::Stop { node: 1 }), (ms(POWER_LOSS_AT_MS), power_loss)];
        run_scenario(Plan { enforces_access: true, ..plan(seed, ms(32_000), faults) }, rare_clients);
    }
}
