//! Proxy loops. Registering a node's address as an instance is rejected, and a loop through a load balancer fails the
//! call.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_proto::v1::RegisterInstanceRequest;
use weft_sim::cluster::{CLIENTS, Cluster};
use weft_sim::history::History;
use weft_sim::plan::Plan;
use weft_sim::workload::calls::{Call, Caller, Outcome, SERVICE};

use super::host::seeded;
use super::instances::{TestResult, connect};

/// The host and port of a load balancer in front of a node.
const BALANCER: &str = "balancer";
const PORT: u16 = 9000;

/// Forwards every connection to a node.
async fn balance(node: String) -> turmoil::Result {
    let node: std::net::SocketAddr = node.parse()?;
    let listener = turmoil::net::TcpListener::bind(("0.0.0.0", PORT)).await?;
    loop {
        let (mut near, _) = listener.accept().await?;
        tokio::spawn(async move {
            let mut far = turmoil::net::TcpStream::connect(node).await?;
            tokio::io::copy_bidirectional(&mut near, &mut far).await
        });
    }
}

/// Registers an instance. The inner error is the message of a permanent rejection.
async fn register(node: &str, address: &str) -> TestResult<Result<(), String>> {
    let request =
        RegisterInstanceRequest { service: SERVICE.into(), address: address.to_owned(), ..Default::default() };
    match connect(node).await?.register_instance(request).await {
        Ok(_) => Ok(Ok(())),
        Err(status) if status.code() == tonic::Code::InvalidArgument => Ok(Err(status.message().to_owned())),
        Err(status) => Err(status.into()),
    }
}

async fn client(nodes: Vec<String>) -> TestResult<()> {
    // Retry while the cluster is bootstrapping.
    let balancer = format!("{}:{PORT}", turmoil::lookup(BALANCER));
    while register(&nodes[0], &balancer).await.is_err() {
        sleep(Duration::from_millis(100)).await;
    }
    for (node, name) in nodes.iter().zip(["n1", "n2", "n3"]) {
        let refusal = register(&nodes[0], node).await?.expect_err("the address is a node's");
        assert!(refusal.contains(name), "{refusal}");
    }
    for node in &nodes {
        let began = Instant::now();
        let Outcome::NotRun(error) = Caller::connect(node).await?.call(Call::default()).await else {
            return Err("the call was not rejected as a loop".into());
        };
        assert!(error.starts_with("Loop: "), "{error}");
        // Each pass through the loop takes a few message latencies, and nothing is retried.
        assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
    }
    Ok(())
}

#[test]
fn rejects_calls_that_loop_back_to_a_node() {
    seeded(21, || {
        let mut cluster = Cluster::new(&Plan::calm(21), History::default()).expect("a cluster");
        let nodes = cluster.client_addresses();
        let node = nodes[1].clone();
        cluster.sim.host(BALANCER, move || balance(node.clone()));
        cluster.sim.client(CLIENTS, client(nodes));
        while !cluster.tick(false).expect("the client passes") {}
    });
}
