//! Idempotency keys (P14) and queued calls (P15) with real processes, in front of a bank that contains no Weft code.

mod bank;
mod callers;
mod faults;
mod http_rules;
mod restore;
mod thrift;

use anyhow::{Context, Result};
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS};

use crate::harness;
use crate::peer_network::PeerNetwork;
use crate::report::Report;
use bank::Bank;

const NODES: usize = 3;

/// Mistakes that the check must notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Break {
    /// The client uses a new key for each retry.
    Key,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    /// The rules of `Idempotency-Key` and `Prefer`.
    Http,
    Thrift,
    /// Keys and queued calls in a backup.
    Restore,
    /// The bank's totals through kills, a pause and a partition.
    Faults,
}

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Runs only these parts.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Part>,
    #[command(flatten)]
    frame: harness::Args<Break>,
}

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let mut report = harness::report("durable-calls", args.frame.how);
    if let Err(error) = check(&args, &mut report).await {
        report.fail(format!("{error:#}"));
    }
    report
}

async fn check(args: &Args, report: &mut Report) -> Result<()> {
    let network = PeerNetwork::start(NODES).await?;
    let cluster = Cluster::start_relayed(network.peers.clone(), &SMALL_DATA_DIRS).await?;
    let runs = |part| args.only.is_empty() || args.only.contains(&part);
    harness::run_on(cluster, args.frame.keep, report, async |cluster, report| {
        let nodes = cluster.addresses();
        if runs(Part::Http) {
            Box::pin(http_rules::check(&nodes, &Bank::start("rules", &nodes[0])?)).await.context("HTTP")?;
            Box::pin(callers::check(&nodes, &Bank::start("callers", &nodes[0])?)).await.context("callers")?;
        }
        if runs(Part::Thrift) {
            Box::pin(thrift::check(cluster)).await.context("Thrift")?;
        }
        if runs(Part::Restore) {
            Box::pin(restore::check(&nodes[0])).await.context("backup and restore")?;
        }
        if runs(Part::Faults) {
            Box::pin(faults::check(cluster, &network, args.frame.how, report)).await.context("faults")?;
        }
        Ok(())
    })
    .await;
    Ok(())
}
