//! An HTTP service with ordinary servers, whose homes are two of three nodes, and clients at the third. Covers every
//! kind of request, and a killed instance.

use std::path::Path;

use anyhow::Result;
use weft_e2e::cluster::{Cluster, weft};

use crate::grpc::callable;
use crate::grpc::calls::{ServerRecords, check_instance_killed, under_load};
use crate::python::{Call, Python, Server};
use crate::python_harness;
use crate::report::{Case, Report};

/// The number of cases in `web_client.py`, `web_client.js` and `proxy_client.py`.
const CASES: usize = 10 + 1 + 6;

/// Faults to inject. Each must make the check fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// Instances record each request twice, as if it had run twice.
    Twice,
    /// Instances drop the first byte of each response.
    Data,
}

/// The command-line arguments of the check.
pub(crate) type Args = crate::harness::Args<Break>;

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let fault = args.fault_name();
    python_harness::python("web", args.how, args.keep, async |python, directory, cluster, report| {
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
    let mut first = python.start("web_server.py", "first", directory, fault, &[])?;
    let second = python.start("web_server.py", "second", directory, fault, &[])?;
    // The second server takes all the load after the kill. Its TCP health check cannot fail just because it is busy.
    for (node, server, check) in [(&nodes[1], &first, "http:/healthz"), (&nodes[2], &second, "tcp")] {
        register(node, "http:shop", server, &["--host", "shop.example", "--check", check])?;
        register(node, "http:cart", server, &[])?;
    }
    let keyed = ["--balance", "keyed", "--key", "http:cart=header:x-user"];
    weft(&[&["--server", &nodes[0], "service", "configure", "http:cart"], &keyed[..]].concat())?;
    // Nothing listens on this port.
    weft(&["--server", &nodes[1], "service", "register", "http:gone", "--address", "127.0.0.1:1"])?;
    let unusual = python.start("proxy_server.py", "unusual", directory, fault, &[])?;
    let gunicorn = python.start("proxy_gunicorn.py", "gunicorn", directory, fault, &[])?;
    for (service, server) in [("http:unusual", &unusual), ("http:gunicorn", &gunicorn)] {
        register(&nodes[1], service, server, &["--metadata", "weft-direct=off"])?;
        callable(&nodes, service, 1).await?;
    }
    for service in ["http:shop", "http:cart"] {
        callable(&nodes, service, 2).await?;
    }
    let mut cases: Vec<Case> = python.program("web_client.py", &["conform", "--address", &nodes[0]])?.lines()?;
    cases.extend(python.node("web_client.js", &[&nodes[0]])?.lines::<Case>()?);
    // Through the home node, and through another one.
    cases.extend(python.program("proxy_client.py", &[&nodes[1], &nodes[0]])?.lines::<Case>()?);
    report.cases(cases, CASES);

    let client = python.program("web_client.py", &["load", "--address", &nodes[0]])?;
    let (calls, killed_ms) = under_load(client, || first.kill()).await?;
    // Idempotent requests are retried, so none may fail.
    let (idempotent, calls): (Vec<Call>, Vec<Call>) = calls.into_iter().partition(|call| call.id.starts_with("GET"));
    for call in idempotent.iter().filter(|call| call.status != "OK") {
        report.fail(format!("{} failed: {} {}", call.id, call.status, call.detail));
    }
    let records = ServerRecords::read(directory)?;
    records.check(&calls, report);
    check_instance_killed(&calls, &records, killed_ms, report);
    Ok(())
}

fn register(node: &str, service: &str, server: &Server, more: &[&str]) -> Result<()> {
    let command = ["--server", node, "service", "register", service, "--address", &server.address];
    weft(&[&command[..], more].concat()).map(drop)
}
