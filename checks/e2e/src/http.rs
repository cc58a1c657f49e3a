//! Events over HTTP through three nodes, with the CloudEvents SDKs of Python and JavaScript, Node's fetch, clients that
//! violate HTTP, and webhooks.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_e2e::cluster::{Cluster, weft};

use crate::python::Python;
use crate::python_harness;
use crate::report::{Case, Report};

/// Cases of `http_client.py`, `http_client.js`, `webhooks.py`, `webhook_pauses.py`, `http_handlers.py`, `tus_client.js` and
/// `uploads.py`.
const CASES: usize = 7 + 2 + 9 + 2 + 2 + 5 + 1;
/// The packages that `http_client.js` and `tus_client.js` import.
pub(crate) const PACKAGES: [&str; 2] = ["cloudevents@10.0.0", "tus-js-client@4.3.1"];
/// How long a killed node may take to exit.
const ENDED_MAX: Duration = Duration::from_secs(10);
/// How long the nodes may take to agree again.
const HEALTHY_MAX: Duration = Duration::from_secs(180);

/// Faults to inject into the clients; each must make the check fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// The events that are read back are compared with different ones.
    Data,
    /// A browser reconnects without the ID of its last event.
    Resume,
    /// A webhook reports success for an event that it has not handled.
    Webhook,
}

/// The command-line arguments of the check.
#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    frame: crate::harness::Args<Break>,
    /// The size in MiB of the upload during which a node is killed.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(64..=4096))]
    upload_mib: u32,
}

/// Runs the check.
pub(crate) async fn run(Args { frame: args, upload_mib }: Args) -> Report {
    let fault = args.fault_name();
    python_harness::python("http", args.how, args.keep, async |python, _, cluster, report| {
        check(python, cluster, &fault, upload_mib, report).await
    })
    .await
}

async fn check(
    python: &Python,
    cluster: &mut Cluster,
    fault: &str,
    upload_mib: u32,
    report: &mut Report,
) -> Result<()> {
    let nodes = cluster.addresses();
    for (topic, partitions) in [("web", "1"), ("fetched", "4"), ("sent", "1"), ("files", "4"), ("tus", "1")] {
        weft(&["--server", &nodes[0], "topic", "create", topic, "--partitions", partitions])?;
    }
    let fault_flag = format!("--spoil={fault}");
    let mut cases: Vec<Case> = python.program("http_client.py", &["--address", &nodes[0], &fault_flag])?.lines()?;
    cases.extend(python.node_with(&PACKAGES, "http_client.js", &[&nodes[1], &nodes[2], fault])?.lines::<Case>()?);
    let to_hook: Vec<&str> = std::iter::once(&fault_flag).chain(&nodes).map(String::as_str).collect();
    cases.extend(python.program("webhooks.py", &to_hook)?.lines::<Case>()?);
    cases.extend(python.program("webhook_pauses.py", &[&nodes[0]])?.lines::<Case>()?);
    cases.extend(python.program("http_handlers.py", &[&nodes[0]])?.lines::<Case>()?);
    cases.extend(python.node_with(&PACKAGES, "tus_client.js", &[&nodes[1]])?.lines::<Case>()?);
    // `uploads.py` kills the first node.
    let pid = cluster.pids().first().context("the first node runs")?.to_string();
    let size = format!("--mib={upload_mib}");
    let upload = ["--pid", &pid, &size, &fault_flag, &nodes[0], &nodes[1], &nodes[2]];
    cases.extend(python.program("uploads.py", &upload)?.lines::<Case>()?);
    ensure!(cluster.wait_for_exit(0, ENDED_MAX).await.is_err(), "the node was not killed");
    cluster.start_node(0)?;
    cluster.wait_healthy(HEALTHY_MAX).await?;
    report.cases(cases, CASES);
    Ok(())
}
