//! Unusual faults, each on its own cluster of real processes.
//!
//! Each file has one check, whose `check` function returns measurements for the report or an error. To add one, add a
//! file, a `mod` line and a row in `CONCURRENT` or `EXCLUSIVE`.

mod contradiction;
mod corrupt_data_dir;
mod descriptors;
mod expired_certificate;
mod files;
mod flood;
mod foreign_data_dir;
mod full_connections;
mod greedy_clients;
mod half_open;
pub(crate) mod http2;
mod kubernetes_api;
mod kubernetes_services;
pub(crate) mod load;
mod neighbours;
mod old_data_dir;
mod recover;
mod reload;
mod several_addresses;
mod silent_observers;
mod small_mtu;
mod successor;
mod supervisor;
mod transfers;
mod voters;
mod why;
mod zone_loss;

use std::fmt;
use std::pin::{Pin, pin};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures::{StreamExt, stream};
use serde_json::Value;
use tokio::runtime::Handle;

use crate::report::Report;

type Checking = Pin<Box<dyn Future<Output = Result<Value>>>>;
type Check = (&'static str, fn() -> Checking);

/// Checks that mostly wait, and measure neither latency nor CPU time. They run concurrently, the longest first.
const CONCURRENT: &[Check] = &[
    ("damaged-folder", || Box::pin(corrupt_data_dir::check())),
    ("recover", || Box::pin(recover::check())),
    ("silent-observers", || Box::pin(silent_observers::check())),
    ("greedy-clients", || Box::pin(greedy_clients::check())),
    ("voters", || Box::pin(voters::check())),
    ("old-folder", || Box::pin(old_data_dir::check())),
    ("small-mtu", || Box::pin(small_mtu::check())),
    ("contradiction", || Box::pin(contradiction::check())),
    ("transfers", || Box::pin(transfers::check())),
    ("successor", || Box::pin(successor::check())),
    ("foreign-folder", || Box::pin(foreign_data_dir::check())),
    ("half-open", || Box::pin(half_open::check())),
    ("expired-certificate", || Box::pin(expired_certificate::check())),
    ("full-connections", || Box::pin(full_connections::check())),
    ("several-addresses", || Box::pin(several_addresses::check())),
    ("supervisor", || Box::pin(supervisor::check())),
    ("reload", || Box::pin(reload::check())),
];
/// The number of concurrent checks that run at a time.
const CONCURRENT_MAX: usize = 2;

/// Checks that measure time or need the whole machine. They run sequentially, after the concurrent ones.
const EXCLUSIVE: &[Check] = &[
    ("descriptors", || Box::pin(descriptors::check())),
    ("neighbours", || Box::pin(neighbours::check())),
    ("flood", || Box::pin(flood::check())),
    ("why", || Box::pin(why::check())),
];

/// Checks that are too long for routine runs. They run only when named, and sequentially.
const LONG: &[Check] = &[
    ("damaged-folder-all", || Box::pin(corrupt_data_dir::check_all())),
    ("flood-long", || Box::pin(flood::check_long())),
    ("kubernetes-services", || Box::pin(kubernetes_services::check())),
    ("neighbours-many", || Box::pin(neighbours::check_many())),
    ("silent-observers-many", || Box::pin(silent_observers::check_many())),
    ("zone-loss", || Box::pin(zone_loss::check())),
];

/// The error of a check that cannot run on this machine.
#[derive(Debug)]
struct Unsupported(&'static str);

impl fmt::Display for Unsupported {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.0)
    }
}

/// Repeats `attempt` until it succeeds. Returns its last error after two minutes.
async fn eventually<T>(mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + Duration::from_secs(120);
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(Duration::from_millis(200)).await,
            result => return result,
        }
    }
}

/// The checks that run by default, in two groups.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Group {
    /// Checks that tolerate other load on the machine.
    Concurrent,
    /// Checks that measure latency or saturate the machine.
    Exclusive,
}

/// The command-line arguments of the check.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Runs only these checks.
    #[arg(long = "only", value_name = "NAME", value_parser = check_names())]
    only: Vec<String>,
    /// Runs only this group of checks.
    #[arg(long, value_enum, conflicts_with = "only")]
    group: Option<Group>,
}

fn check_names() -> clap::builder::PossibleValuesParser {
    [CONCURRENT, EXCLUSIVE, LONG].concat().into_iter().map(|(name, _)| name).collect::<Vec<_>>().into()
}

/// Runs the selected checks, and continues after a failure.
pub(crate) async fn run(args: Args) -> Report {
    let mut report = Report::new("faults");
    let named = |(name, _): &&Check| args.only.iter().any(|only| only == name);
    let wanted = |group: Group, check: &&Check| {
        named(check) || (args.only.is_empty() && args.group.is_none_or(|selected| selected == group))
    };
    let beside = CONCURRENT.iter().filter(|check| wanted(Group::Concurrent, check));
    let beside = stream::iter(beside).map(run_check).buffer_unordered(CONCURRENT_MAX);
    let alone = EXCLUSIVE.iter().filter(|check| wanted(Group::Exclusive, check));
    let alone = stream::iter(alone.chain(LONG.iter().filter(named))).then(run_check);
    let mut ended = pin!(beside.chain(alone));
    while let Some((name, outcome)) = ended.next().await {
        match outcome {
            Ok(figures) => report.figure(name, figures),
            Err(error) if error.is::<Unsupported>() => report.skip(&format!("{name}: {error}")),
            Err(error) => report.fail(format!("{name}: {error:#}")),
        }
    }
    report
}

/// Runs a check on its own thread, because checks block on commands and files.
async fn run_check(&(name, check): &'static Check) -> (&'static str, Result<Value>) {
    let began = Instant::now();
    let runtime = Handle::current();
    let outcome = tokio::task::spawn_blocking(move || runtime.block_on(check())).await;
    eprintln!("{name}: {:.1} s", began.elapsed().as_secs_f64());
    (name, outcome.context("it has panicked").flatten())
}
