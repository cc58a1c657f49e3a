//! Busy and draining HTTP instances, which accept only their site's host name, serve visitors through every node.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use turmoil::net::{TcpListener, TcpStream};
use weft_proto::v1::health_check::Kind;
use weft_proto::v1::{Balance, ConfigureServiceRequest, DescribeServiceRequest, HealthCheck, RegisterInstanceRequest};
use weft_sim::cluster::CLIENTS;
use weft_sim::workload::{Phase, WorkloadContext};

use super::instances::{TestResult, connect};
use super::scenarios::{ms, plan, run_scenario, seeds};

const SERVICE: &str = "http:shop";
const PORTS: [u16; 2] = [8001, 8002];

/// Responds with its port. While it is busy, only its health checks take too long.
async fn serve(listener: TcpListener, port: u16, is_busy: Arc<AtomicBool>) {
    while let Ok((mut stream, _)) = listener.accept().await {
        let is_busy = is_busy.load(Ordering::Relaxed);
        tokio::spawn(async move {
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await?);
            }
            let request = String::from_utf8_lossy(&request).to_lowercase();
            if is_busy && request.starts_with("get /health") {
                sleep(ms(2_000)).await;
            }
            let status = if request.contains("\r\nhost: shop.example\r\n") { 200 } else { 400 };
            let response = format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: 4\r\n\r\n{port}");
            stream.write_all(response.as_bytes()).await
        });
    }
}

async fn register(node: &str, port: u16, metadata: &[&str]) -> TestResult<bool> {
    let kind = Some(Kind::HttpPath("/health".into()));
    let request = RegisterInstanceRequest {
        service: SERVICE.into(),
        grpc_services: vec!["http://shop.example".into()],
        address: format!("{}:{port}", turmoil::lookup(CLIENTS)),
        check: Some(HealthCheck { kind, interval_ms: 500, timeout_ms: 300, ..HealthCheck::default() }),
        metadata: metadata.iter().map(|key| ((*key).to_owned(), "true".to_owned())).collect(),
        ..RegisterInstanceRequest::default()
    };
    Ok(connect(node).await?.register_instance(request).await?.into_inner().healthy)
}

async fn visit(node: &str, cookie: &str) -> TestResult<String> {
    let mut stream = TcpStream::connect(node.parse::<SocketAddr>()?).await?;
    let request = format!("GET /page HTTP/1.1\r\nhost: shop.example\r\ncookie: {cookie}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    timeout(ms(2_000), stream.read_to_string(&mut response)).await??;
    Ok(response)
}

/// Waits for the checks. Returns the instances' states, and the ports that respond to visitors through all nodes.
async fn observe(nodes: &[String]) -> TestResult<String> {
    sleep(ms(3_000)).await;
    let request = DescribeServiceRequest { service: SERVICE.into(), ..DescribeServiceRequest::default() };
    let instances = connect(&nodes[2]).await?.describe_service(request).await?.into_inner().instances;
    let states = instances.iter().map(|it| match (it.healthy, it.busy, it.draining) {
        (true, false, false) => "healthy",
        (false, true, false) => "busy",
        (false, false, true) => "draining",
        _ => "out",
    });

    let mut responders = BTreeSet::new();
    for node in nodes.iter().cycle().take(30) {
        let response = visit(node, "").await?;
        let is_ok = response.starts_with("HTTP/1.1 200");
        responders.insert(if is_ok { &response[response.len() - 4..] } else { &response[9..12] }.to_owned());
    }
    Ok(Vec::from_iter(states.map(str::to_owned).chain(responders)).join(" "))
}

/// Starts and registers the servers. Returns the flags that make them busy, and their tasks.
async fn start(shared: &WorkloadContext) -> TestResult<([Arc<AtomicBool>; 2], Vec<JoinHandle<()>>)> {
    let nodes = &shared.servers[..3];
    let is_busy = PORTS.map(|_| Arc::<AtomicBool>::default());
    let mut servers = Vec::new();
    for (port, is_busy) in PORTS.into_iter().zip(&is_busy) {
        let listener = TcpListener::bind((IpAddr::from([0, 0, 0, 0]), port)).await?;
        servers.push(tokio::spawn(serve(listener, port, is_busy.clone())));
    }
    for (node, port) in nodes.iter().zip(PORTS) {
        let mut registered = register(node, port, &[]).await.ok();
        while registered.is_none() {
            sleep(ms(100)).await;
            registered = register(node, port, &[]).await.ok();
        }
        assert_eq!(registered, Some(true), "the first check finds the host name");
    }
    shared.phase.send_replace(Phase::Storm);
    Ok((is_busy, servers))
}

async fn operator(shared: WorkloadContext) -> turmoil::Result {
    let nodes = &shared.servers[..3];
    let (is_busy, servers) = start(&shared).await?;
    assert_eq!(observe(nodes).await?, "healthy healthy 8001 8002");

    is_busy[0].store(true, Ordering::Relaxed);
    assert_eq!(observe(nodes).await?, "busy healthy 8002");
    register(&nodes[0], PORTS[0], &[]).await?;
    register(&nodes[1], PORTS[1], &["weft.draining"]).await?;
    assert_eq!(observe(nodes).await?, "busy draining 8001 8002");
    is_busy[0].store(false, Ordering::Relaxed);
    assert_eq!(observe(nodes).await?, "healthy draining 8001");

    is_busy[0].store(true, Ordering::Relaxed);
    servers[1].abort();
    assert_eq!(observe(nodes).await?, "busy out 8001");
    servers[0].abort();
    assert_eq!(observe(nodes).await?, "out out 503");
    Ok(())
}

#[test]
fn busy_and_draining_instances_take_calls_only_as_a_last_resort() {
    for seed in seeds([971, 972]) {
        run_scenario(plan(seed, ms(40_000), Vec::new()), operator);
    }
}

#[test]
fn a_session_stays_with_its_busy_instance() {
    run_scenario(plan(973, ms(40_000), Vec::new()), |shared| async move {
        let nodes = &shared.servers[..3];
        let (is_busy, _servers) = start(&shared).await?;
        let request = ConfigureServiceRequest {
            service: SERVICE.into(),
            balance: Balance::Keyed.into(),
            call_keys: vec![format!("{SERVICE}=cookie:weft-affinity")],
            set_call_keys: true,
            ..Default::default()
        };
        connect(&nodes[0]).await?.configure_service(request).await?;
        sleep(ms(1_000)).await;
        let first = visit(&nodes[0], "").await?;
        let cookie = first.split("set-cookie: ").nth(1).and_then(|it| it.split(';').next()).expect("a cookie");
        let own = PORTS.iter().position(|port| first.ends_with(&port.to_string())).expect("a port");

        is_busy[own].store(true, Ordering::Relaxed);
        assert_eq!(observe(nodes).await?, ["busy healthy 8002", "healthy busy 8001"][own]);
        for node in nodes {
            let response = visit(node, cookie).await?;
            assert!(response.ends_with(&PORTS[own].to_string()) && !response.contains("set-cookie"), "{response}");
        }
        Ok(())
    });
}
