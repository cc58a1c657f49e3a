//! Unresponsive and slow peers under load. Calls to other services continue, deadlines hold, and the calls in flight
//! stay bounded.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use weft_proto::v1::RegisterInstanceRequest;
use weft_sim::cluster::{CLIENTS, Cluster, INSTANCES};
use weft_sim::history::History;
use weft_sim::plan::Plan;
use weft_sim::workload::calls::{self, Call, Caller, Outcome, SERVICE};

use super::host::seeded;
use super::instances::{TestResult, connect};
use super::scenarios::{ms, seeds};

/// The host and port of an instance that accepts calls but never responds.
const MUTE: &str = "mute";
const PORT: u16 = 9000;
/// Streams that it allows on one connection.
const STREAMS_MAX: u32 = 4;
/// The default of `calls.connections_max`.
const CONNECTIONS_MAX: usize = 16;
/// The mute instance's service, and a service whose instance has another home node.
const MUTE_SERVICE: &str = "sim.Mute";
const OTHER_SERVICE: &str = "sim.Other";
/// The number of concurrent calls.
const LOAD: usize = 100;
const TIMEOUT: Duration = ms(400);
/// The most that a call may overrun its deadline, and the most that a call to an idle instance may take over all hops.
const LATE_MAX: Duration = ms(100);
/// The one-way latency of the slow link.
const SLOW: Duration = ms(300);

/// The current and peak number of calls at the mute instance.
#[derive(Default)]
struct ConcurrentCalls {
    now: AtomicUsize,
    most: AtomicUsize,
}

async fn mute(held: Arc<ConcurrentCalls>) -> turmoil::Result {
    let listener = turmoil::net::TcpListener::bind(("0.0.0.0", PORT)).await?;
    loop {
        let (stream, _) = listener.accept().await?;
        let held = held.clone();
        tokio::spawn(async move {
            let mut builder = h2::server::Builder::new();
            let handshake = builder.max_concurrent_streams(STREAMS_MAX).handshake::<_, bytes::Bytes>(stream);
            let Ok(mut connection) = handshake.await else { return };
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                let held = held.clone();
                tokio::spawn(async move {
                    held.most.fetch_max(held.now.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                    let _reset = poll_fn(|context| respond.poll_reset(context)).await;
                    drop(request);
                    held.now.fetch_sub(1, Ordering::SeqCst);
                });
            }
        });
    }
}

/// Registers an instance at the node that becomes its home. Retries while the cluster is bootstrapping.
async fn register(node: &str, service: &str, address: String) {
    let request = RegisterInstanceRequest { service: service.into(), address, ..Default::default() };
    let register = async || -> TestResult<()> {
        connect(node).await?.register_instance(request.clone()).await?;
        Ok(())
    };
    while register().await.is_err() {
        sleep(ms(100)).await;
    }
}

/// Makes concurrent calls to a service until the result is dropped. Each call must end by its deadline, with any
/// outcome.
fn load(caller: &Arc<Caller>, service: Option<&'static str>) -> JoinSet<()> {
    let mut loaders = JoinSet::new();
    for _ in 0..LOAD {
        let caller = caller.clone();
        loaders.spawn(async move {
            loop {
                let began = Instant::now();
                let call = Call { service, timeout: Some(TIMEOUT), ..Call::default() };
                let outcome = caller.call(call).await;
                assert!(began.elapsed() < TIMEOUT + LATE_MAX, "{outcome:?} after {:?}", began.elapsed());
            }
        });
    }
    loaders
}

/// Calls a healthy service sequentially for two seconds. The load must not delay any of these calls.
async fn assert_unaffected(node: &str, service: Option<&'static str>) -> TestResult<()> {
    let caller = Caller::connect(node).await?;
    let start = Instant::now();
    while start.elapsed() < ms(2_000) {
        let began = Instant::now();
        let outcome = caller.call(Call { service, ..Call::default() }).await;
        let answered = matches!(outcome, Outcome::Answered(_)) && began.elapsed() < LATE_MAX;
        assert!(answered, "{outcome:?} after {:?}", began.elapsed());
        sleep(ms(10)).await;
    }
    Ok(())
}

/// Waits until a call to the service succeeds.
async fn wait_until_available(node: &str, service: Option<&'static str>) -> TestResult<()> {
    let caller = Caller::connect(node).await?;
    while !matches!(caller.call(Call { service, ..Call::default() }).await, Outcome::Answered(_)) {
        sleep(ms(20)).await;
    }
    Ok(())
}

async fn client(nodes: Vec<String>, held: Arc<ConcurrentCalls>, slow: Arc<AtomicBool>) -> TestResult<()> {
    let at = |host: &str, port: u16| format!("{}:{port}", turmoil::lookup(host));
    register(&nodes[0], MUTE_SERVICE, at(MUTE, PORT)).await;
    register(&nodes[0], SERVICE, at(INSTANCES[0], calls::PORT)).await;
    register(&nodes[2], OTHER_SERVICE, at(INSTANCES[1], calls::PORT)).await;
    for service in [None, Some(OTHER_SERVICE)] {
        wait_until_available(&nodes[1], service).await?;
    }

    // Apply the load at the home node, then over its link. Another instance with the same home must keep serving.
    for node in &nodes[..2] {
        let loaders = load(&Arc::new(Caller::connect(node).await?), Some(MUTE_SERVICE));
        assert_unaffected(node, None).await?;
        stop_load(loaders).await;
        let most = held.most.swap(0, Ordering::SeqCst);
        assert!(most >= STREAMS_MAX as usize && most <= CONNECTIONS_MAX * STREAMS_MAX as usize, "{most} at one time");
        sleep(TIMEOUT).await;
        assert_eq!(held.now.load(Ordering::SeqCst), 0, "all are cancelled there");
    }

    // The link to the home node is slower than the calls' deadline.
    slow.store(true, Ordering::SeqCst);
    sleep(ms(10)).await;
    let loaders = load(&Arc::new(Caller::connect(&nodes[1]).await?), None);
    assert_unaffected(&nodes[1], Some(OTHER_SERVICE)).await?;
    stop_load(loaders).await;
    slow.store(false, Ordering::SeqCst);
    wait_until_available(&nodes[1], None).await
}

/// Stops the load, and fails the test if any of its tasks panicked.
async fn stop_load(mut loaders: JoinSet<()>) {
    loaders.abort_all();
    while let Some(ended) = loaders.join_next().await {
        assert!(ended.is_ok() || ended.as_ref().is_err_and(|error| error.is_cancelled()), "{ended:?}");
    }
}

#[test]
fn slow_or_mute_peers_do_not_delay_other_calls() {
    for seed in seeds([31, 32]) {
        seeded(seed, move || {
            let mut cluster = Cluster::new(&Plan::calm(seed), History::default()).expect("a cluster");
            let held = Arc::new(ConcurrentCalls::default());
            let slow = Arc::new(AtomicBool::new(false));
            let at_mute = held.clone();
            cluster.sim.host(MUTE, move || mute(at_mute.clone()));
            cluster.sim.client(CLIENTS, client(cluster.client_addresses(), held, slow.clone()));
            let mut was_slow = false;
            while !cluster.tick(false).expect("the client passes") {
                let now_slow = slow.load(Ordering::SeqCst);
                if std::mem::replace(&mut was_slow, now_slow) != now_slow {
                    cluster.sim.set_link_latency("n1", "n2", if now_slow { SLOW } else { ms(2) });
                }
            }
        });
    }
}
