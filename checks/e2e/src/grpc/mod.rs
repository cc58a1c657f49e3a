//! Unmodified gRPC programs through three nodes: every kind of call, an instance killed, the client's node killed.

pub(crate) mod calls;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use weft_e2e::cluster::{Cluster, weft};

use crate::python::{Call, Client, Python, Server};
use crate::python_harness;
use crate::report::Report;
use calls::{ServerRecords, under_load};

/// The service, as the programs name it.
pub(crate) const SERVICE: &str = "e2e.Echo";
/// How long the instances may take to be callable from every node.
pub(crate) const CALLABLE_MAX: Duration = Duration::from_secs(120);

/// Cases of `conform` in the client's program.
const CASES: usize = 19;

/// Faults to inject into an instance; each must make the check fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// The instance records each call twice, as if it had run twice.
    Twice,
    /// The instance omits the first metadata value.
    Metadata,
    /// The instance omits the first byte of the data.
    Data,
}

/// The command-line arguments of the check.
pub(crate) type Args = crate::harness::Args<Break>;

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let fault = args.fault_name();
    python_harness::python("grpc", args.how, args.keep, async |python, directory, cluster, report| {
        check(python, directory, &fault, cluster, report).await
    })
    .await
}

async fn check(
    python: &Python,
    directory: &Path,
    fault: &str,
    cluster: &mut Cluster,
    report: &mut Report,
) -> Result<()> {
    let nodes = cluster.addresses();
    let mut first = python.server("first", directory, fault)?;
    // The instances' home is node 2, and the clients start at node 1.
    register(&nodes[1], &first, "grpc")?;
    callable(&nodes, SERVICE, 1).await?;
    conform(python, directory, &nodes, report)?;

    let second = python.server("second", directory, fault)?;
    // This will be the only instance under load, so use a TCP check, which does not fail when it is busy.
    register(&nodes[1], &second, "tcp")?;
    callable(&nodes, SERVICE, 2).await?;
    let calls = under_load(load(python, &nodes[..1], "instance")?, || first.kill()).await?;
    let records = ServerRecords::read(directory)?;
    records.check(&calls.0, report);
    calls::check_instance_killed(&calls.0, &records, calls.1, report);

    let calls = under_load(load(python, &nodes[..2], "node")?, || cluster.kill(0)).await?;
    let records = ServerRecords::read(directory)?;
    records.check(&calls.0, report);
    calls::check_node_killed(&calls.0, calls.1, report);
    Ok(())
}

fn register(node: &str, server: &Server, check: &str) -> Result<()> {
    let command = ["--server", node, "service", "register", SERVICE, "--address", &server.address, "--check", check];
    weft(&command).map(drop)
}

/// Waits until each of `nodes` sees `count` healthy instances of a service.
pub(crate) async fn callable(nodes: &[String], service: &str, count: u64) -> Result<()> {
    let deadline = Instant::now() + CALLABLE_MAX;
    for node in nodes {
        loop {
            let described = weft(&["--server", node, "service", "describe", service, "--json"]);
            let healthy = described.and_then(|text| {
                let service: serde_json::Value = serde_json::from_str(&text)?;
                service["service"]["instances_healthy"].as_u64().context("instances_healthy")
            });
            if matches!(healthy, Ok(healthy) if healthy == count) {
                break;
            }
            ensure!(
                Instant::now() < deadline,
                "{node} does not see {count} healthy instances of {service}: {healthy:?}"
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    Ok(())
}

/// Every kind of call, through node 1; reflection and health through node 3.
fn conform(python: &Python, folder: &Path, nodes: &[String], report: &mut Report) -> Result<()> {
    let directory = folder.to_str().context("the path is not UTF-8")?;
    let client = python.client(&["conform", "--server", &nodes[0], "--other", &nodes[2], "--directory", directory])?;
    report.cases(client.lines()?, CASES);
    Ok(())
}

/// Starts a client that calls continuously through `nodes`.
fn load(python: &Python, nodes: &[String], prefix: &str) -> Result<Client> {
    let mut arguments = vec!["load", "--prefix", prefix];
    for node in nodes {
        arguments.extend(["--server", node]);
    }
    python.client(&arguments)
}

/// Calls by status and detail.
pub(crate) fn outcomes(calls: &[Call]) -> BTreeMap<String, usize> {
    let mut outcomes = BTreeMap::new();
    for call in calls {
        *outcomes.entry(format!("{} {}", call.status, call.detail).trim().to_owned()).or_default() += 1;
    }
    outcomes
}
