//! An HTTP service whose instances crash with requests in flight. A request is retried only if that is safe.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use http::{Method, Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use tokio::time::{sleep, timeout};
use turmoil::net::{TcpListener, TcpStream};
use weft_sim::cluster::{CLIENTS, Cluster};
use weft_sim::history::History;
use weft_sim::plan::Plan;
use weft_sim::workload::WorkloadContext;

use super::host::seeded;
use super::scenarios::{ms, seeds};

const SHOPS: [&str; 2] = ["shop-1", "shop-2"];
const PORT: u16 = 8080;
const SERVICE: &str = "http:shop";
const HOST: &str = "shop.example";
/// The work time per request. It is long, so that an instance usually has requests in flight when it crashes.
const WORK_MS: u64 = 150;
/// The number of concurrent clients, and of requests per client.
const CLIENTS_MAX: u64 = 8;
const REQUESTS: u64 = 80;

/// How often each request has reached an instance, by path.
type RunCounts = Arc<Mutex<BTreeMap<String, u32>>>;

async fn serve(ran: RunCounts) -> turmoil::Result {
    let listener = TcpListener::bind(("0.0.0.0", PORT)).await?;
    loop {
        let (stream, _) = listener.accept().await?;
        let ran = ran.clone();
        let service = tower::service_fn(move |request: Request<Incoming>| {
            *ran.lock().expect("no holder panics").entry(request.uri().path().to_owned()).or_default() += 1;
            async {
                sleep(ms(WORK_MS)).await;
                Ok::<_, http::Error>(Response::new("done".to_owned()))
            }
        });
        tokio::spawn(async move {
            let server = auto::Builder::new(TokioExecutor::new());
            // The connection fails when the node closes it.
            let _ = server.serve_connection(TokioIo::new(stream), TowerToHyperService::new(service)).await;
        });
    }
}

/// Sends a request to a node on a new connection, and returns the status.
async fn request_status(server: &str, method: Method, path: &str) -> anyhow::Result<u16> {
    let address: SocketAddr = server.parse()?;
    let stream = TcpStream::connect(address).await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(async move {
        // Connection errors surface in the response.
        let _ = connection.await;
    });
    let body = if method == Method::POST { "an order" } else { "" };
    let request = Request::builder().method(method).uri(path).header("host", HOST).body(body.to_owned())?;
    Ok(timeout(ms(20_000), sender.send_request(request)).await??.status().as_u16())
}

/// Alternates POST and GET requests and checks each response. Returns the number of POSTs with an unknown outcome.
async fn shop(servers: Vec<String>, number: u64, ran: RunCounts) -> anyhow::Result<u32> {
    let mut unknown = 0;
    for turn in 0..REQUESTS {
        let server = &servers[(number + turn) as usize % servers.len()];
        let path = format!("/{number}/{turn}");
        let method = if turn % 2 == 0 { Method::POST } else { Method::GET };
        let status = request_status(server, method.clone(), &path).await?;
        let times = ran.lock().expect("no holder panics").get(&path).copied().unwrap_or(0);
        match (method, status) {
            (Method::GET, 200) => assert!(times > 0, "{path} succeeded without reaching an instance"),
            (Method::POST, 200) => assert_eq!(times, 1, "{path} has run, and only once"),
            // An instance crashed during the request.
            (Method::POST, 502) => {
                assert!(times <= 1, "{path} has run {times} times");
                unknown += 1;
            }
            (method, status) => panic!("{method} {path}: {status}, although one instance is up"),
        }
    }
    Ok(unknown)
}

async fn client(shared: WorkloadContext, ran: RunCounts) -> turmoil::Result {
    let client = shared.connect_with_retry(0).await;
    for shop in SHOPS {
        let address = format!("{}:{PORT}", turmoil::lookup(shop));
        let instance = client.services().instance(SERVICE, &address).grpc_services([format!("http://{HOST}")]);
        let instance = instance.ttl(ms(0));
        while instance.register_once().await.is_err() {
            sleep(ms(100)).await;
        }
    }
    // Until all nodes know both.
    sleep(ms(3_000)).await;
    let clients: Vec<_> =
        (0..CLIENTS_MAX).map(|number| tokio::spawn(shop(shared.servers.clone(), number, ran.clone()))).collect();
    let mut unknown = 0;
    for client in clients {
        unknown += client.await??;
    }
    assert!(unknown > 0, "an instance crashed during a POST");
    Ok(())
}

/// The instances take turns to crash with requests in flight, and restart.
#[test]
fn posts_run_at_most_once_and_gets_succeed_while_instances_crash() {
    for seed in seeds([201, 202]) {
        seeded(seed, move || {
            let plan = Plan::calm(seed);
            let history = History::default();
            let ran = RunCounts::default();
            let mut cluster = Cluster::new(&plan, history.clone()).expect("a cluster");
            for shop in SHOPS {
                let ran = ran.clone();
                cluster.sim.host(shop, move || serve(ran.clone()));
            }
            let shared = WorkloadContext::new(&plan, cluster.client_addresses(), Vec::new(), history);
            cluster.sim.client(CLIENTS, client(shared, ran));
            let mut deaths = (0..).map(|number| (ms(7_000 + 1_500 * number), SHOPS[number as usize % 2]));
            let mut next = deaths.next();
            while !cluster.tick(false).expect("the client passes") {
                if let Some((at, shop)) = next.filter(|(at, _)| cluster.sim.elapsed() > *at) {
                    tracing::info!(?at, shop, "an instance dies");
                    cluster.sim.bounce(shop);
                    next = deaths.next();
                }
            }
        });
    }
}
