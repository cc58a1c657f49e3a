//! A real Kubernetes cluster of one machine, with the image of `deploy/Dockerfile`.
//!
//! `python/kube_check.py` starts the cluster in new namespaces, and runs this program again inside them. The steps here
//! operate the chart under load. The suites in `python/kube/suites` follow.

mod api;
pub(crate) mod chart;
mod cluster;
mod discovered_service;
pub(crate) mod helm;
mod release;

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use weft_e2e::cluster::{binary, largest_mib};

use crate::containers::{IDLE, IDLE_MIB_MAX};
use crate::flights::load::Load;
use crate::grpc::{SERVICE, callable};
use crate::python::Python;
use crate::report::Report;
use crate::{harness, python_harness, steady_load};
use cluster::{Cluster, MACHINE_IP, ZONE, node_process, succeeds};
use discovered_service::DiscoveredService;
use release::Release;

const SCRIPT: &str = "kube_check.py";
/// Set inside the cluster's namespaces, to the directory with its files.
const DIRECTORY_VARIABLE: &str = "WEFT_E2E_KUBERNETES";

/// Faults to inject. Each must make the check fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Break {
    /// Two of three volumes are lost at once.
    Volumes,
    /// The injected pods keep accepting direct connections.
    Permissive,
}

/// The steps of the check, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Step {
    /// Machines are drained: pods are evicted as far as the disruption budget allows.
    Evict,
    /// A rolling update to another version, starting with one node.
    Roll,
    /// Scaling from 3 nodes to 5, back to 3 by a rollback, to 4 with a reused volume, and to 3 with the scale
    /// subresource.
    Scale,
    /// A node's process is killed.
    Kill,
    /// A Service's endpoints are removed and added, and the node that watches them is killed.
    Services,
    /// A volume is lost.
    Volume,
    /// The release is uninstalled and installed again.
    Again,
    /// A second release in the same namespace, with all options.
    Other,
}

impl Step {
    /// Returns whether clients must see no errors during this step (P10).
    fn is_graceful(self) -> bool {
        matches!(self, Step::Evict | Step::Roll | Step::Scale)
    }
}

/// The command-line arguments of the check.
#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    frame: harness::Args<Break>,
    /// Runs only these suites or cases of `python/kube/suites`, or these steps: evict, roll, scale, kill, services,
    /// volume, again, other.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    only: Vec<String>,
    /// Leaves the cluster running afterwards, for at most an hour.
    #[arg(long)]
    hold: bool,
    /// The `weft` of the next version. Defaults to the one that `cargo xtask release` built, or else to the current
    /// one.
    #[arg(long, value_name = "FILE")]
    next: Option<PathBuf>,
}

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let mut report = harness::report("kubernetes", args.frame.how);
    if let Err(error) = prepared(&args, &mut report).await {
        report.fail(format!("{error:#}"));
    }
    report
}

async fn prepared(args: &Args, report: &mut Report) -> Result<()> {
    let Some(python) = python_harness::find_python(report)? else { return Ok(()) };
    let Selection { steps, names, cases } = Selection::of(args, &python)?;
    let Some(directory) = std::env::var_os(DIRECTORY_VARIABLE) else {
        return restart_in_cluster(&python, args, report);
    };

    if !steps.is_empty() {
        for (tag, program) in [("current", binary()?), ("next", next_version(args, report)?)] {
            succeeds(python.command(SCRIPT)?.args(["image", tag]).arg(program))?;
        }
        let cluster = Cluster::connect(Path::new(&directory))?;
        if let Err(error) = Box::pin(run_steps(&cluster, &steps, &python, args, report)).await {
            report.fail(format!("{error:#}"));
        }
        cluster.failures().await?.into_iter().for_each(|failure| report.fail(failure));
    }
    if cases > 0 {
        let fault = format!("--fault={}", args.frame.fault_name());
        let script = python.program(SCRIPT, &[&["cases", &fault], &names[..]].concat())?;
        report.cases(tokio::task::spawn_blocking(move || script.lines()).await??, cases);
    }
    Ok(())
}

/// The parts of the check that the arguments select.
struct Selection<'a> {
    steps: Vec<Step>,
    /// The names of suites and cases.
    names: Vec<&'a str>,
    cases: usize,
}

impl<'a> Selection<'a> {
    fn of(args: &'a Args, python: &Python) -> Result<Selection<'a>> {
        let only: Vec<&str> = match args.frame.how {
            Some(Break::Volumes) if args.only.is_empty() => vec!["volume"],
            Some(Break::Permissive) if args.only.is_empty() => vec!["inject"],
            _ => args.only.iter().map(String::as_str).collect(),
        };
        let is_selected =
            |step: &Step| only.is_empty() || only.iter().any(|name| Step::from_str(name, false) == Ok(*step));
        let steps = Step::value_variants().iter().copied().filter(is_selected).collect();
        let names: Vec<&str> = only.iter().copied().filter(|name| Step::from_str(name, false).is_err()).collect();
        let mut cases = 0;
        if only.is_empty() || !names.is_empty() {
            cases = succeeds(python.command(SCRIPT)?.arg("list").args(&names))?.lines().count();
        }
        Ok(Selection { steps, names, cases })
    }
}

/// Replaces this process with one that starts a cluster and runs this program in it. Returns if that is impossible.
fn restart_in_cluster(python: &Python, args: &Args, report: &mut Report) -> Result<()> {
    if let Err(error) = succeeds(python.command(SCRIPT)?.arg("prepare")) {
        report.skip(&format!("no Kubernetes cluster can run here: {error:#}"));
        return Ok(());
    }
    let mut command = python.command(SCRIPT)?;
    command.arg("with-cluster").args(args.frame.keep.then_some("--keep")).args(args.hold.then_some("--hold"));
    command.arg("--").arg(std::env::current_exe()?).args(std::env::args_os().skip(1));
    Err(command.env("WEFT_BIN", binary()?).exec()).context("start Python")
}

/// The program of the next version.
fn next_version(args: &Args, report: &mut Report) -> Result<PathBuf> {
    let this = binary()?;
    let released = this.parent().and_then(Path::parent).map(|target| target.join("dist/weft"));
    let next = args.next.clone().or(released.filter(|released| released.exists()));
    report.figure("another_binary", next.is_some());
    Ok(next.unwrap_or(this))
}

async fn run_steps(cluster: &Cluster, steps: &[Step], python: &Python, args: &Args, report: &mut Report) -> Result<()> {
    let began = Instant::now();
    let release = Release::install(cluster, 3).await?;
    report.against_target("install_s", seconds(began), READY_S_MAX);
    tokio::time::sleep(IDLE).await;
    let pods = [node_process("weft-0")?, node_process("weft-1")?, node_process("weft-2")?];
    report.against_target("idle_memory_mib", largest_mib(&pods, "VmRSS")? as f64, IDLE_MIB_MAX as f64);
    release.test(release::NAME).await?;
    release.check_declared_objects().await?;
    let zones = release.zones().await?;
    report.check(zones == [ZONE; 3], || format!("the nodes report the zones {zones:?}"));
    let servers = steady_load::servers(python, &cluster.directory, &MACHINE_IP.to_string())?;
    let offer = DiscoveredService::create(&cluster.api, &servers).await?;
    let load = Load::start(std::slice::from_ref(&release.address)).await?;
    load.wait_for_progress().await?;

    let (quiet, disruptive): (Vec<Step>, Vec<Step>) = steps.iter().partition(|step| step.is_graceful());
    let client_sees = [release.ip().await?];
    if !quiet.is_empty() {
        steady_load::load(python, &client_sees, report, async |report: &mut Report| {
            for step in quiet {
                let taken = run_step(step, &release, args.frame.how);
                timed(step, &load, report, taken).await?;
            }
            Ok(())
        })
        .await?;
    }
    for step in disruptive {
        let taken = async {
            if step != Step::Services {
                return run_step(step, &release, args.frame.how).await;
            }
            let [first, _] = &servers;
            offer.remove(first).await?;
            callable(&client_sees, SERVICE, 1).await.context("an endpoint is gone")?;
            release.kill(&release.registry_leader().await?).await?;
            offer.add(first).await?;
            callable(&client_sees, SERVICE, 2).await.context("an endpoint was added while no node watched")?;
            release.wait_healthy(3).await
        };
        timed(step, &load, report, taken).await?;
    }
    release.check_declared_objects().await.context("after all steps")?;
    load.stop(report).await
}

/// Runs a step, and records its duration and the longest gap in publishing.
async fn timed(step: Step, load: &Load, report: &mut Report, taken: impl Future<Output = Result<()>>) -> Result<()> {
    let name = format!("{step:?}").to_lowercase();
    let began = Instant::now();
    load.gap_ms();
    taken.await.with_context(|| name.clone())?;
    load.wait_for_progress().await.with_context(|| name.clone())?;
    report.figure(&format!("{name}_s"), seconds(began));
    let gap = format!("{name}_gap_ms");
    let gap_ms = load.gap_ms() as f64;
    match step.is_graceful() {
        true => report.against_target(&gap, gap_ms, GAP_MS_MAX),
        false => report.figure(&gap, gap_ms),
    }
    Ok(())
}

/// Runs one step, and waits until the cluster is healthy.
async fn run_step(step: Step, release: &Release<'_>, how: Option<Break>) -> Result<()> {
    match step {
        // The caller runs this step, because it needs more than the release.
        Step::Services => {}
        Step::Kill => release.kill("weft-1").await?,
        Step::Evict => {
            let id = release.id("weft-0").await?;
            // Retry as `kubectl drain` does, because the disruption budget may not yet reflect that all pods are back.
            release.until("weft-0 may be evicted", || async { release.evict("weft-0").await }).await?;
            let second = release.evict("weft-1").await;
            ensure!(second.is_err(), "two of three nodes were evicted at once");
            release.wait_replaced("weft-0", &id).await?;
        }
        Step::Roll => {
            release.upgrade(&["image.tag=next", "updatePartition=2"]).await?;
            release.wait_rolled(1).await?;
            release.wait_healthy(3).await.context("with one node of the next version")?;
            release.upgrade(&["updatePartition=0"]).await?;
            release.wait_rolled(3).await?;
        }
        Step::Scale => {
            release.upgrade(&["replicas=5"]).await?;
            release.wait_healthy(5).await.context("grown to 5 nodes")?;
            // The two nodes that are removed form a majority of some shards, so they must move their replicas first.
            release.roll_back().await?;
            release.wait_healthy(3).await.context("back to 3 nodes")?;
            release.scale(4).await?;
            release.wait_healthy(4).await.context("grown again, onto a volume that is left")?;
            release.scale(3).await?;
        }
        Step::Volume if how == Some(Break::Volumes) => release.lose_volumes(&["weft-0", "weft-2"]).await?,
        Step::Volume => release.lose_volumes(&["weft-2"]).await?,
        Step::Again => release.reinstall().await?,
        Step::Other => {
            release.check_missing_secret_notice().await?;
            release.install_other().await?;
        }
    }
    release.wait_healthy(3).await
}

/// Returns the seconds since `began`, rounded to one decimal.
fn seconds(began: Instant) -> f64 {
    (began.elapsed().as_secs_f64() * 10.0).round() / 10.0
}

/// How long any one change may take.
const CHANGE_MAX: Duration = Duration::from_secs(180);
/// The target for an installation to become ready, in seconds.
const READY_S_MAX: f64 = 30.0;
/// The target for the longest gap in publishing during a graceful step, in milliseconds.
const GAP_MS_MAX: f64 = 1_000.0;
