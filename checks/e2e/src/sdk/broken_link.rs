//! Clients of all SDKs and of Kafka stay on one node each, while a firewall permanently separates two of three nodes.
//!
//! The check replaces itself with a process in a new network namespace, so its rules do not affect the machine.

use std::cell::Cell;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::{join_all, try_join_all};
use serde_json::json;
use tokio::time::sleep;
use weft_e2e::cluster::{Cluster, KAFKA_LISTENER, SMALL_DATA_DIRS};
use weft_e2e::machine;
use weft_sdk::Client;

use super::failover::{LOAD_MARGIN, Workload, WorkloadOptions};
use super::services::{LEASE_DEFAULT_MS, service_name};
use crate::report::Report;
use crate::{harness, kafka};
use weft_e2e::driver::{Driver, DriverClient, Language, encoded};

/// Set in the process that runs inside the namespace.
const INSIDE: &str = "WEFT_E2E_BROKEN_LINK";
/// Runs node `nN` in group N, by which the firewall recognises its packets. Kafka clients of port 909N see only that node.
const WRAPPER: &str = r#"n=${4#n}; exec setpriv --regid "$n" --clear-groups "$@" \
    --set "kafka.load_balancer_listen=127.0.0.1:909$n" --set "kafka.load_balancer=127.0.0.1:909$n""#;
/// The indexes of the nodes at the two ends of the link.
const ENDS: [usize; 2] = [1, 2];
const KAFKA_ADDRESS: &str = "127.0.0.1:9092";
/// Longer than the lease of an instance, and than every timeout between nodes.
const BROKEN_LOAD: Duration = Duration::from_secs(15);
const WORKLOAD: WorkloadOptions =
    WorkloadOptions { interval: Duration::from_millis(250), lease_ms: LEASE_DEFAULT_MS, has_long_jobs: false };

/// Runs the check.
pub(crate) async fn run() -> Report {
    let mut report = Report::new("broken-link");
    let outcome = match std::env::var_os(INSIDE) {
        Some(_) => run_inside(&mut report).await,
        None => enter_namespace(&mut report).await,
    };
    if let Err(error) = outcome {
        report.fail(format!("{error:#}"));
    }
    report
}

async fn enter_namespace(report: &mut Report) -> Result<()> {
    let probe = "ip link set lo up && nft list ruleset && setpriv --regid 1 --clear-groups true";
    if machine::run(Command::new("unshare").args(["--net", "sh", "-c", probe])).is_err() {
        report.skip("it needs root, and the packages iproute2 and nftables");
        return Ok(());
    }
    // The namespace has no route to the package registries.
    kafka::prepare().context("install the Kafka clients")?;
    for language in Language::ALL {
        language.driver_command().await?;
    }
    let mut inside = Command::new("unshare");
    inside.arg("--net").arg(std::env::current_exe()?).arg("broken-link").env(INSIDE, "1");
    Err(inside.exec()).context("run unshare")
}

async fn run_inside(report: &mut Report) -> Result<()> {
    machine::run(Command::new("ip").args(["link", "set", "lo", "up"]))?;
    let drivers = try_join_all(Language::ALL.map(|language| Driver::start(language, None))).await?;
    let variables = [&[KAFKA_LISTENER][..], &SMALL_DATA_DIRS].concat();
    let cluster = Cluster::start_wrapped(3, &variables, &["sh", "-c", WRAPPER, "sh"]).await?;
    harness::run_on(cluster, false, report, async |cluster, report| {
        kafka::failover::check_through(KAFKA_ADDRESS, Box::pin(check_sdks(&drivers, cluster, report))).await
    })
    .await;
    Ok(())
}

async fn check_sdks(drivers: &[Driver], cluster: &Cluster, report: &mut Report) -> Result<()> {
    let nodes = cluster.addresses();
    let admin = Client::connect([&nodes[0]]).await?;
    let mut clients = Vec::new();
    for driver in drivers {
        for end in ENDS {
            let options = json!({ "servers": [nodes[end]], "seeds_only": true });
            clients.push(driver.connect(&cluster.names()[end], options).await?);
        }
    }
    let mut workloads = try_join_all(clients.iter().map(|client| Workload::start(client, WORKLOAD))).await?;

    let is_running = Cell::new(true);
    let inject = async {
        sleep(LOAD_MARGIN).await;
        let injected = break_link(cluster);
        sleep(BROKEN_LOAD).await;
        is_running.set(false);
        injected
    };
    let load = join_all(workloads.iter_mut().map(|workload| workload.run(&is_running, false)));
    let (injected, loads) = tokio::join!(inject, load);
    injected?;

    // Each client has its language's other client beside it in the list.
    let crossing = clients.iter().enumerate().map(|(index, client)| use_other_end(client, &clients[index ^ 1]));
    let crossings = join_all(crossing).await;
    for ((workload, load), crossing) in workloads.into_iter().zip(loads).zip(crossings) {
        let name = workload.client.name.clone();
        let outcome = match load.and(crossing) {
            Ok(()) => workload.finish(&admin).await,
            Err(error) => Err(error),
        };
        if let Err(error) = outcome {
            report.fail(format!("{name}: {error:#}"));
        }
    }
    Ok(())
}

/// Drops the UDP and TCP packets that either end sends to the other's peer port.
fn break_link(cluster: &Cluster) -> Result<()> {
    let peers = cluster.peer_addresses();
    let mut rules =
        String::from("add table inet weft; add chain inet weft out { type filter hook output priority 0; }");
    for (from, to) in [(ENDS[0], ENDS[1]), (ENDS[1], ENDS[0])] {
        let (_, port) = peers[to].rsplit_once(':').context("a peer address has no port")?;
        rules += &format!("; add rule inet weft out meta skgid {} th dport {port} drop", from + 1);
    }
    machine::run(Command::new("nft").arg(rules))
}

/// Reads the counter of the client at the link's other end, and calls its instance.
async fn use_other_end(client: &DriverClient<'_>, other: &DriverClient<'_>) -> Result<()> {
    let lookup = json!({ "topic": format!("{}-kv", other.name), "key": encoded("counter") });
    let counter = client.call("kv_get", lookup).await?;
    ensure!(counter["found"] == true, "the counter of {} is {counter}", other.name);
    let echo = client.call("call", json!({ "service": service_name(other), "data": encoded("hello") })).await?;
    ensure!(echo["data"] == encoded("hello"), "the instance of {} responded with {echo}", other.name);
    Ok(())
}
