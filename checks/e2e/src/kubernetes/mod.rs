//! The Helm chart on a real Kubernetes API: installation, crashes, rolling updates, scaling and a lost volume.
//!
//! The API server, controllers and scheduler are the real ones. The kubelet is a stub that starts each container's
//! program as a process, with the pod's files, environment, volumes, DNS names and network.

mod api;
pub(crate) mod chart;
mod control_plane;
mod discovered_service;
mod inject;
mod kubelet;
mod network;
mod pod;
mod probes;
pub(crate) mod programs;
mod release;
mod services;
mod sidecar;
mod volumes;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use tempfile::TempDir;
use weft_e2e::cluster::{binary, largest_mib};

use crate::containers::{IDLE, IDLE_MIB_MAX};
use crate::flights::load::Load;
use crate::grpc::{SERVICE, callable};
use crate::python::Python;
use crate::report::Report;
use crate::{harness, python_harness, steady_load};
use control_plane::ControlPlane;
use discovered_service::DiscoveredService;
use kubelet::Machines;
use network::{GATEWAY, Network};
use programs::Programs;
use release::Release;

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
    /// An application is secured with `weft inject`, on a release of its own.
    Inject,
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
    /// Runs only these steps.
    #[arg(long, value_enum)]
    only: Vec<Step>,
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
    let parts = match network::possible().and_then(|()| Programs::find()) {
        Ok(parts) => parts,
        Err(error) => {
            report.skip(&format!("no Kubernetes control plane can run here: {error:#}"));
            return Ok(());
        }
    };
    let Some(python) = python_harness::find_python(report)? else { return Ok(()) };
    network::enter()?;
    let mut directory = TempDir::with_prefix("weft-e2e-kubernetes-").context("create a directory for the cluster")?;
    if let Err(error) = run_with_control_plane(&parts, &python, &directory, args, report).await {
        report.fail(format!("{error:#}"));
    }
    if args.frame.keep || !report.passed() {
        directory.disable_cleanup(true);
        eprintln!("directories and logs are kept in {}", directory.path().display());
    }
    Ok(())
}

async fn run_with_control_plane(
    parts: &Programs,
    python: &Python,
    directory: &TempDir,
    args: &Args,
    report: &mut Report,
) -> Result<()> {
    let network = Network::open(directory.path()).await?;
    let mut plane = ControlPlane::start(parts, directory.path()).await?;
    let next = next_version(args, report)?;
    let machines = Machines::new(plane.api.clone(), network, directory.path().to_owned(), next)?;
    let mut running = tokio::spawn(machines.clone().run());
    let checking = async {
        if args.only != [Step::Inject] && args.frame.how != Some(Break::Permissive) {
            Box::pin(check(&plane, &machines, python, args, report)).await?;
        }
        if args.only.is_empty() || args.only.contains(&Step::Inject) {
            inject::check(parts, python, directory.path(), &args.frame.fault_name(), report).await?;
        }
        anyhow::Ok(())
    };
    let checked = tokio::select! {
        checked = checking => checked,
        ended = &mut running => ended?.context("run the machines"),
    };
    running.abort();
    machines.end().await;
    machines.take_errors().into_iter().for_each(|note| report.fail(note));
    plane.check_alive()?;
    checked
}

/// The program of the next version.
fn next_version(args: &Args, report: &mut Report) -> Result<PathBuf> {
    let this = binary()?;
    let released = this.parent().and_then(Path::parent).map(|target| target.join("dist/weft"));
    let next = args.next.clone().or(released.filter(|released| released.exists()));
    report.figure("another_binary", next.is_some());
    Ok(next.unwrap_or(this))
}

async fn check(
    plane: &ControlPlane,
    machines: &Machines,
    python: &Python,
    args: &Args,
    report: &mut Report,
) -> Result<()> {
    let began = Instant::now();
    let release = Release::install(plane, machines, 3).await?;
    report.against_target("install_s", seconds(began), READY_S_MAX);
    tokio::time::sleep(IDLE).await;
    let pods: Vec<u32> = machines.processes.lock().expect("no holder panics").values().copied().collect();
    report.against_target("idle_memory_mib", largest_mib(&pods, "VmRSS")? as f64, IDLE_MIB_MAX as f64);
    release.test(release::NAME).await?;
    release.check_declared_objects().await?;
    let zones = release.zones().await?;
    report.check(zones == kubelet::ZONES, || format!("the nodes report the zones {zones:?}"));
    let servers = steady_load::servers(python, &machines.directory, &GATEWAY.to_string())?;
    let offer = DiscoveredService::create(&plane.api, &servers).await?;
    let load = Load::start(std::slice::from_ref(&release.address)).await?;
    load.wait_for_progress().await?;

    let steps = Step::value_variants().iter().filter(|step| args.only.is_empty() || args.only.contains(step));
    let (quiet, disruptive): (Vec<Step>, Vec<Step>) =
        steps.filter(|step| **step != Step::Inject).partition(|step| step.is_graceful());
    let client_sees = [release.ip().await?];
    if !quiet.is_empty() {
        steady_load::load(python, &client_sees, None, report, async |report: &mut Report| {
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
            release.kill(&release.registry_leader().await?)?;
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
        // The caller runs these steps, because they need more than the release.
        Step::Services | Step::Inject => {}
        Step::Kill => release.kill("weft-1")?,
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
