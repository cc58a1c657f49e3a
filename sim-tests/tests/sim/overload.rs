//! Overload protection: a rate limit holds wherever calls enter and while nodes fail, concurrency limits queue and reject calls,
//! and a circuit opens and closes.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::ops::Range;
use std::rc::Rc;

use anyhow::{Result, ensure};
use futures::future::join_all;
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use turmoil::net::{TcpListener, TcpStream};
use weft_proto::v1::{CircuitBreaker, ConcurrencyLimit, Policy, RateLimit};
use weft_sim::cluster::CLIENTS;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{ms, plan, run_scenario, seeds};

const SERVICE: &str = "http:shop";
const CORE_NODES: usize = 3;
const EDGE: usize = CORE_NODES;
/// Calls per second. The clients of each node offer 80.
const LIMIT: u32 = 50;
const CLIENTS_PER_NODE: u64 = 8;
const CALL_INTERVAL_MS: u64 = 100;
const LOAD_MS: u64 = 30_000;

/// Serves `/shop/slow` after a second, `/shop/fail` with an error, and any other path at once.
async fn serve(listener: TcpListener) {
    while let Ok((stream, _)) = listener.accept().await {
        let service = tower::service_fn(|request: Request<Incoming>| async move {
            if request.uri().path() == "/shop/slow" {
                sleep(ms(1_000)).await;
            }
            Response::builder().status(if request.uri().path() == "/shop/fail" { 500 } else { 200 }).body(String::new())
        });
        tokio::spawn(async move {
            let server = auto::Builder::new(TokioExecutor::new());
            let _ = server.serve_connection(TokioIo::new(stream), TowerToHyperService::new(service)).await;
        });
    }
}

/// Registers one instance at each core node, and sets the sections of a policy.
async fn start_service(shared: &WorkloadContext, policy: Policy, sections: &[&str]) -> Result<()> {
    for (node, port) in (0..CORE_NODES).zip(8080_u16..) {
        spawn_local(serve(TcpListener::bind(("0.0.0.0", port)).await?));
        let client = shared.connect_with_retry(node).await;
        let instance = client.services().instance(SERVICE, &format!("{}:{port}", turmoil::lookup(CLIENTS))).ttl(ms(0));
        while instance.register_once().await.is_err() {
            sleep(ms(100)).await;
        }
    }
    shared.connect_with_retry(0).await.services().set_policy(SERVICE, policy, sections).await?;
    // Until the instances are healthy and all nodes have the policy.
    sleep(ms(1_500)).await;
    Ok(())
}

/// Makes a call. `idle` holds the connection between successful calls.
async fn post(server: &str, idle: &mut Option<SendRequest<String>>, path: &str) -> Result<Response<Incoming>> {
    let mut sender = match idle.take() {
        Some(sender) => sender,
        None => {
            let stream = TcpStream::connect(server.parse::<SocketAddr>()?).await?;
            let (sender, connection) = handshake(TokioIo::new(stream)).await?;
            tokio::spawn(connection);
            sender
        }
    };
    sender.ready().await?;
    let response = sender.send_request(Request::post(path).header("host", "a").body(String::new())?).await?;
    *idle = Some(sender);
    Ok(response)
}

/// The clients of all nodes.
struct Load {
    began: Instant,
    active_nodes: Cell<&'static [usize]>,
    /// The start of each successful call, in milliseconds, and its node.
    served: RefCell<Vec<(u64, usize)>>,
}

impl Load {
    async fn run_client(self: Rc<Self>, node: usize, server: String, offset_ms: u64) {
        let mut idle = None;
        for at_ms in (offset_ms..LOAD_MS).step_by(CALL_INTERVAL_MS as usize) {
            let at = self.began + ms(at_ms);
            if at + ms(CALL_INTERVAL_MS) < Instant::now() {
                continue;
            }
            sleep_until(at).await;
            if self.active_nodes.get().contains(&node)
                && let Ok(Ok(response)) = timeout(ms(500), post(&server, &mut idle, "/shop")).await
                && response.status().is_success()
            {
                self.served.borrow_mut().push((at_ms, node));
            }
        }
    }

    /// Sends calls to `nodes` until the end of `window_ms`, and checks that the rate of those that `nodes` serve in that window is
    /// within 10 % of `expected`.
    async fn check(&self, nodes: &'static [usize], window_ms: Range<u64>, expected: f64) -> Result<()> {
        self.active_nodes.set(nodes);
        sleep_until(self.began + ms(window_ms.end)).await;
        let served = self.served.borrow();
        let in_window = served.iter().filter(|(at_ms, node)| window_ms.contains(at_ms) && nodes.contains(node));
        let rate = in_window.count() as f64 * 1_000.0 / (window_ms.end - window_ms.start) as f64;
        let is_near = (rate - expected).abs() <= expected / 10.0;
        ensure!(is_near, "nodes {nodes:?} served {rate} calls per second in {window_ms:?}, not {expected}");
        Ok(())
    }
}

async fn reports(shared: &WorkloadContext, nodes: &[usize]) -> Result<i64> {
    let mut reports = 0;
    for node in nodes {
        reports += shared.gauge(*node, "weft_limits_reports_total").await?;
    }
    Ok(reports)
}

async fn share_a_rate_limit(shared: WorkloadContext) -> turmoil::Result {
    let rate_limits = vec![RateLimit { calls_per_second: LIMIT, caller: String::new() }];
    start_service(&shared, Policy { rate_limits, ..Policy::default() }, &["rate_limits"]).await?;
    assert_eq!(reports(&shared, &[0, 1, 2]).await?, 0, "the limit is not in use yet");

    shared.phase.send_replace(Phase::Storm);
    let load = Rc::new(Load { began: Instant::now(), active_nodes: Cell::new(&[]), served: RefCell::default() });
    for (node, server) in shared.servers.iter().enumerate() {
        for client in 0..CLIENTS_PER_NODE {
            spawn_local(load.clone().run_client(node, server.clone(), client * CALL_INTERVAL_MS / CLIENTS_PER_NODE));
        }
    }
    let limit = f64::from(LIMIT);
    load.check(&[1], 2_000..4_000, limit).await?;
    load.check(&[0, 1, 2, EDGE], 6_000..8_000, limit).await?;
    load.check(&[EDGE], 10_000..12_000, limit).await?;
    // Node 0 is dead.
    load.check(&[0, 1, 2], 14_000..16_000, limit).await?;
    // Node 1 is isolated, and adds a quarter: an equal share of four nodes.
    load.check(&[0, 1, 2], 22_000..24_000, limit * 1.25).await?;
    // Node 1 is back, and node 2 is dead.
    load.check(&[0, 1, 2], 28_000..LOAD_MS, limit).await?;

    sleep(ms(3_500)).await;
    let before = reports(&shared, &[0, 1, EDGE]).await?;
    sleep(ms(1_000)).await;
    assert_eq!(reports(&shared, &[0, 1, EDGE]).await?, before, "the limit is no longer in use");
    Ok(())
}

/// Each core node fails once, so one of the faults hits the coordinator. The seed decides which, so all seeds always run.
#[test]
fn a_rate_limit_holds_wherever_calls_enter_and_while_nodes_fail() {
    for seed in [411, 412, 413] {
        let faults = vec![
            (ms(0), Fault::Join { node: EDGE }),
            (ms(12_000), Fault::Kill { node: 0, away: ms(4_000) }),
            (ms(18_000), Fault::Partition { side: vec![1], clients: false, lasts: ms(6_000) }),
            (ms(26_000), Fault::Kill { node: 2, away: ms(10_000) }),
        ];
        let plan = Plan { nodes: 4, late: 1, edges: 1, gauges: true, ..plan(seed, ms(40_000), faults) };
        run_scenario(plan, share_a_rate_limit);
    }
}

/// Returns a call's status and its `Retry-After` header.
async fn outcome(server: &str, path: &str) -> (StatusCode, Option<u64>) {
    let response = post(server, &mut None, path).await.expect("the node responds");
    let retry_after = response.headers().get("retry-after").and_then(|value| value.to_str().ok()?.parse().ok());
    (response.status(), retry_after)
}

async fn reject_and_recover(shared: WorkloadContext) -> turmoil::Result {
    let policy = Policy {
        concurrency: Some(ConcurrencyLimit { concurrent_max: 2, pending_max: 1 }),
        circuit_breaker: Some(CircuitBreaker { failure_percent: 50, calls_min: 10, open_ms: 2_000 }),
        ..Policy::default()
    };
    start_service(&shared, policy, &["concurrency", "circuit_breaker"]).await?;
    shared.phase.send_replace(Phase::Storm);
    let server = &shared.servers[0];

    let began = Instant::now();
    let timed = async |_| (outcome(server, "/shop/slow").await.0.as_u16(), began.elapsed().as_secs());
    let mut results = join_all((0..5).map(timed)).await;
    results.sort_unstable();
    assert_eq!(results, [(200, 1), (200, 1), (200, 2), (429, 0), (429, 0)]);

    for _ in 0..7 {
        assert_eq!(outcome(server, "/shop/fail").await.0, StatusCode::INTERNAL_SERVER_ERROR);
    }
    let rejected = (StatusCode::SERVICE_UNAVAILABLE, Some(2));
    assert_eq!(outcome(server, "/shop").await, rejected, "seven of ten admitted calls have failed");
    assert_eq!(outcome(&shared.servers[1], "/shop").await.0, StatusCode::OK, "each node has its own circuit");
    sleep(ms(2_000)).await;
    assert_eq!(outcome(server, "/shop/fail").await.0, StatusCode::INTERNAL_SERVER_ERROR, "the first probe");
    assert_eq!(outcome(server, "/shop").await, rejected);
    sleep(ms(2_000)).await;
    for _ in 0..3 {
        assert_eq!(outcome(server, "/shop").await.0, StatusCode::OK);
    }
    Ok(())
}

#[test]
fn concurrency_limits_and_an_open_circuit_reject_calls_until_the_service_recovers() {
    for seed in seeds([414, 415]) {
        run_scenario(plan(seed, ms(10_000), Vec::new()), reject_and_recover);
    }
}
