//! Counts the work of real nodes per operation: instructions, task polls, allocations, system calls and disk bytes.
//!
//! The nodes run under Callgrind with slowed clocks, and each operation starts on idle nodes. Unlike timings, the counts
//! therefore repeat on a busy machine.

mod baseline;
mod callgrind;
mod clock;
mod nodes;
mod profile;
mod publishes;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};

use self::baseline::{Baseline, HOW_TO_BLESS};
use self::callgrind::Callgrind;
use self::nodes::{CountedNodes, STEP_TIMEOUT};
use self::publishes::{Layout, WORKLOADS};
use crate::calls::{self, Protocol, Wire};
use crate::closed_loop::LoadClient;
use crate::figure::Figure;
use crate::http1::PostClient;
use crate::parts::with_timeout;
use crate::{table, targets};

/// How far a count may exceed its baseline: by a share of it, plus an absolute amount per operation.
#[derive(Clone, Copy)]
struct Tolerance {
    share: f64,
    absolute: f64,
}

/// The counts, as (heading, measure, tolerance).
const MEASURES: [(&str, &str, Tolerance); 5] = [
    ("instructions", "instructions", Tolerance { share: 0.05, absolute: 0.0 }),
    ("task polls", "polls", Tolerance { share: 0.1, absolute: 0.2 }),
    ("allocations", "allocations", Tolerance { share: 0.05, absolute: 0.2 }),
    ("system calls", "system_calls", Tolerance { share: 0.15, absolute: 0.2 }),
    ("disk bytes", "disk_bytes", Tolerance { share: 0.1, absolute: 256.0 }),
];

const GRPC_CALL: &str = "call, gRPC";
const HTTP_REQUEST: &str = "call, HTTP/1.1";
const THRIFT_CALL: &str = "call, Thrift session";
const CALLS: usize = 100;
const WARM_UP_CALLS: usize = 20;
const CALL_BYTES: usize = 100;

/// The exit code of a check that could not run on this machine.
const SKIPPED: u8 = 77;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Count only the workloads whose name starts with this prefix: one, many, bulk, call. Can be repeated.
    #[arg(long, default_value = "")]
    only: Vec<String>,
    /// Compare the counts with the baseline, and fail if one exceeds it or there is none.
    #[arg(long)]
    check: bool,
    /// Record the counts as the baseline.
    #[arg(long, conflicts_with = "check")]
    bless: bool,
    /// The baseline's file. To compare two builds, record one and check the other, and select each with WEFT_BIN.
    #[arg(long, default_value = concat!(env!("CARGO_MANIFEST_DIR"), "/counts.json"), hide_default_value = true)]
    baseline: PathBuf,
    /// Keep each node's Callgrind profiles in this directory.
    #[arg(long)]
    profiles: Option<PathBuf>,
    /// Run twice the operations that are accounted for, to verify that the check fails.
    #[arg(long = "break", value_parser = ["slower"], requires = "check")]
    broken: Option<String>,
}

impl Args {
    fn wants(&self, name: &str) -> bool {
        self.only.iter().any(|prefix| name.starts_with(prefix))
    }

    fn repeats(&self) -> usize {
        if self.broken.is_some() { 2 } else { 1 }
    }
}

/// Counts the selected workloads. Prints JSON lines to stdout and a table to stderr.
pub(crate) async fn run(args: Args) -> Result<ExitCode> {
    // With one thread, a client sends nothing until a whole wave is buffered, so its batches are the same in every run.
    let count = move || tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(run_here(&args));
    tokio::task::spawn_blocking(count).await?
}

async fn run_here(args: &Args) -> Result<ExitCode> {
    let baseline = args.check.then(|| Baseline::read(&args.baseline)).transpose()?;
    let callgrind = Callgrind::find()?;
    let conditions = callgrind.conditions();
    if let Some(differences) = baseline.as_ref().map(|it| it.differences(&conditions)).filter(|it| !it.is_empty()) {
        let reason = format!("the baseline is for another build: {}", differences.join("; "));
        ensure!(!weft_e2e::machine::in_ci(), "cannot skip the check when CI=true: {reason}; {HOW_TO_BLESS}");
        eprintln!("SKIPPED: {reason}");
        return Ok(ExitCode::from(SKIPPED));
    }

    let mut figures = Box::pin(count_publishes(args, &callgrind)).await?;
    figures.extend(Box::pin(count_calls(args, &callgrind)).await?);
    ensure!(!figures.is_empty(), "--only selects no workload; use one, many, bulk or call");
    print(&figures, baseline.as_ref());
    targets::print(&figures);
    if args.bless {
        Baseline::new(conditions, &figures).write(&args.baseline)?;
    }
    let failures = baseline.map(|baseline| baseline.regressions(&figures)).unwrap_or_default();
    failures.iter().for_each(|failure| eprintln!("FAILED: {failure}"));
    ensure!(failures.is_empty(), "the counts exceed the baseline; if that is intended, {HOW_TO_BLESS}");
    Ok(ExitCode::SUCCESS)
}

async fn count_publishes(args: &Args, callgrind: &Callgrind) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    if !WORKLOADS.iter().any(|workload| args.wants(workload.name)) {
        return Ok(figures);
    }
    let mut nodes = CountedNodes::start(3, callgrind, args.profiles.as_deref()).await?;
    let layout = Layout::create(&nodes).await?;
    nodes.slow_down().await?;
    for workload in &WORKLOADS {
        if args.wants(workload.name) {
            let counting = Box::pin(workload.count(&mut nodes, &layout, args.repeats()));
            figures.push(reported(with_timeout(STEP_TIMEOUT, counting).await.context(workload.name)?));
        }
    }
    Ok(figures)
}

/// Counts calls through one node, which is the echo servers' home node.
async fn count_calls(args: &Args, callgrind: &Callgrind) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    if ![GRPC_CALL, HTTP_REQUEST, THRIFT_CALL].iter().any(|name| args.wants(name)) {
        return Ok(figures);
    }
    let mut nodes = CountedNodes::start(1, callgrind, args.profiles.as_deref()).await?;
    let _grpc_echo = calls::start_echo_behind(&nodes.cluster, Protocol::Grpc).await?;
    let _http_echo = calls::start_echo_behind(&nodes.cluster, Protocol::Http).await?;
    let _thrift_echo = calls::start_echo_behind(&nodes.cluster, Protocol::Thrift).await?;
    nodes.slow_down().await?;
    let address = nodes.cluster.addresses().remove(0);
    if args.wants(GRPC_CALL) {
        let client = calls::callers(&address, 1, 1, CALL_BYTES).await?.remove(0);
        figures.push(reported(count_requests(&mut nodes, GRPC_CALL, client, args.repeats()).await?));
    }
    if args.wants(HTTP_REQUEST) {
        let client = PostClient::to_echo(&address, CALL_BYTES).await?;
        figures.push(reported(count_requests(&mut nodes, HTTP_REQUEST, client, args.repeats()).await?));
    }
    if args.wants(THRIFT_CALL) {
        let client = calls::thrift_caller(&nodes.cluster.thrift_addresses()[0], Wire::FramedBinary, CALL_BYTES).await?;
        figures.push(reported(count_requests(&mut nodes, THRIFT_CALL, client, args.repeats()).await?));
    }
    Ok(figures)
}

async fn count_requests(
    nodes: &mut CountedNodes<'_>,
    name: &str,
    mut client: impl LoadClient,
    repeats: usize,
) -> Result<Figure> {
    for turn in 0..WARM_UP_CALLS + CALLS * repeats {
        if turn == WARM_UP_CALLS {
            nodes.begin().await?;
        }
        nodes.settle().await?;
        with_timeout(STEP_TIMEOUT, client.send_request(turn)).await.context(name.to_owned())?;
    }
    nodes.end(name, CALLS).await
}

fn reported(figure: Figure) -> Figure {
    println!("{}", figure.to_json());
    figure
}

fn print(figures: &[Figure], baseline: Option<&Baseline>) {
    table::print_with(figures, &MEASURES.map(|(heading, measure, _)| (heading, measure)), |figure, measure| {
        let count = figure.get(measure)?;
        let before = baseline.and_then(|baseline| baseline.get(figure, measure)).filter(|before| *before > 0.0);
        let change = before.map(|before| format!(" ({:+.1}%)", 100.0 * (count / before - 1.0)));
        Some(table::number(count) + &change.unwrap_or_default())
    });
}
