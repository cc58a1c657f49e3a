//! One table of behaviours, run over every frontend.
//!
//! To add a frontend or an SDK, implement [`Frontend`] in `adapters` and list it in `adapters::ALL`. To add a behaviour, write a
//! function in `cases` and list it in `cases::ALL`.

mod adapters;
mod cases;
mod fixture;
mod frontend;
mod quiet_node;
mod relay;

use std::time::Instant;

use anyhow::{Result, anyhow};
use futures::StreamExt;
use weft_e2e::cluster::{Cluster, KAFKA_LISTENER, SMALL_DATA_DIRS};
use weft_sdk::Client;

use self::fixture::{CASE_TIMEOUT, Fixture};
use self::frontend::{Frontend, NotApplicable};
use self::quiet_node::QuietNode;
use crate::harness;
use crate::report::Report;

/// Cases that run at the same time. Most of a case is waiting.
const CONCURRENT_CASES: usize = 6;

/// Faults to inject; each must make the check fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Break {
    /// Publishers give each retry a new ID.
    Id,
    /// Consumers leave gracefully where they should crash.
    Crash,
}

/// The command line of the check.
#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    frame: harness::Args<Break>,
    /// Runs only the cases whose name, FRONTEND/CASE, contains this text.
    #[arg(long, default_value = "")]
    only: String,
}

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let mut report = harness::report("behaviour", args.frame.how);
    match Cluster::start_with(3, &[&SMALL_DATA_DIRS[..], &[KAFKA_LISTENER]].concat()).await {
        Ok(cluster) => {
            let check = async |cluster: &mut Cluster, report: &mut Report| check(cluster, &args, report).await;
            harness::run_on(cluster, args.frame.keep, &mut report, check).await;
        }
        Err(error) => report.fail(format!("{error:#}")),
    }
    report
}

async fn check(cluster: &Cluster, args: &Args, report: &mut Report) -> Result<()> {
    let admin = Client::connect([&cluster.addresses()[0]]).await?;
    let all = cases::ALL.iter().flat_map(|case| adapters::ALL.iter().map(move |frontend| (*frontend, case)));
    let named = all.map(|(frontend, case)| (format!("{}/{}", frontend.name(), case.name), frontend, case));
    let runs = named.filter(|(name, ..)| name.contains(&args.only)).map(|(name, frontend, case)| {
        let fixture = fixture(cluster, &admin, frontend, &name, args);
        async move {
            let started = Instant::now();
            let outcome = tokio::time::timeout(CASE_TIMEOUT, (case.run)(&fixture)).await;
            (name, outcome.unwrap_or_else(|_| Err(anyhow!("no result after {CASE_TIMEOUT:?}"))), started.elapsed())
        }
    });

    let mut outcomes = futures::stream::iter(runs).buffer_unordered(CONCURRENT_CASES);
    let mut ran = 0;
    let mut not_applicable = 0;
    while let Some((name, outcome, elapsed)) = outcomes.next().await {
        match outcome {
            Err(error) if error.is::<NotApplicable>() => {
                eprintln!("{name}: {}", error.root_cause());
                not_applicable += 1;
                continue;
            }
            Err(error) => {
                eprintln!("{name}: failed: {error:#}");
                report.fail(format!("case {name}: {error:#}"));
            }
            Ok(()) => eprintln!("{name}: passed in {elapsed:.1?}"),
        }
        ran += 1;
    }
    report.figure("cases", ran);
    report.figure("not_applicable", not_applicable);
    report.check(ran > 0, || format!("no applicable case matches {:?}", args.only));
    Ok(())
}

/// Clients use the first node, unless a case needs the quiet one. The leaders of their partitions are on any node.
fn fixture(cluster: &Cluster, admin: &Client, frontend: &'static dyn Frontend, name: &str, args: &Args) -> Fixture {
    Fixture {
        frontend,
        address: frontend.addresses(cluster).swap_remove(0),
        grpc_address: cluster.addresses().swap_remove(0),
        quiet_node: QuietNode {
            address: frontend.addresses(cluster).swap_remove(1),
            admin_address: cluster.admin_addresses().swap_remove(1),
            connections_gauge: frontend.connections_gauge(),
        },
        admin: admin.clone(),
        topic: name.replace('/', "."),
        fault: args.frame.how,
    }
}
