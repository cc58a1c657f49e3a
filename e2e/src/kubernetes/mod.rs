//! The Helm chart on a real Kubernetes API: installed, killed, rolled, grown, shrunk, a volume lost.
//!
//! API server, controllers and scheduler are Kubernetes' own. What runs pods is a stand-in: it starts the container's
//! program as a process with the pod's files, variables, volumes, names and network.

mod api;
pub(crate) mod chart;
mod container;
mod kubelet;
mod network;
mod offer;
pub(crate) mod parts;
mod plane;
mod pod;
mod probes;
mod release;
mod services;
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
use crate::{beside, frame, quiet};
use kubelet::Machines;
use network::{GATEWAY, Network};
use offer::Offer;
use parts::Parts;
use plane::Plane;
use release::Release;

/// Ways to spoil the check; each must make it fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Break {
    /// Two of three volumes are lost at once.
    Volumes,
}

/// What becomes of the cluster, in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Step {
    /// Machines are drained: pods are evicted, as far as the disruption budget allows.
    Evict,
    /// Another version, on one node first.
    Roll,
    /// 3 nodes, 5, 3 by a rollback, 4 with a volume that was used before, and 3 by its scale alone.
    Scale,
    /// A node's process is killed.
    Kill,
    /// Endpoints of a Service go and come, and the node that follows them dies.
    Services,
    /// A volume is lost.
    Volume,
    /// The release is uninstalled and installed again.
    Again,
    /// A second release in the same namespace, with all options.
    Other,
}

impl Step {
    /// No client may see an error by it (P10).
    fn is_quiet(self) -> bool {
        matches!(self, Step::Evict | Step::Roll | Step::Scale)
    }
}

/// What the command line says.
#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    frame: frame::Args<Break>,
    /// These steps alone.
    #[arg(long, value_enum)]
    only: Vec<Step>,
    /// The `weft` of the next version; the one that `cargo xtask release` has made if not given, and where there is none the
    /// same as the first.
    #[arg(long, value_name = "FILE")]
    next: Option<PathBuf>,
}

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let mut report = frame::report("kubernetes", args.frame.how);
    if let Err(error) = prepared(&args, &mut report).await {
        report.fail(format!("{error:#}"));
    }
    report
}

async fn prepared(args: &Args, report: &mut Report) -> Result<()> {
    let parts = match network::possible().and_then(|()| Parts::find()) {
        Ok(parts) => parts,
        Err(error) => {
            report.skip(&format!("no Kubernetes control plane can run here: {error:#}"));
            return Ok(());
        }
    };
    let Some(python) = beside::find_python(report)? else { return Ok(()) };
    network::enter()?;
    let mut folder = TempDir::with_prefix("weft-e2e-kubernetes-").context("make a folder for the cluster")?;
    if let Err(error) = on(&parts, &python, &folder, args, report).await {
        report.fail(format!("{error:#}"));
    }
    if args.frame.keep || !report.passed() {
        folder.disable_cleanup(true);
        eprintln!("folders and logs stay in {}", folder.path().display());
    }
    Ok(())
}

async fn on(parts: &Parts, python: &Python, folder: &TempDir, args: &Args, report: &mut Report) -> Result<()> {
    let network = Network::open(folder.path()).await?;
    let mut plane = Plane::start(parts, folder.path()).await?;
    let next = next_version(args, report)?;
    let machines = Machines::new(plane.api.clone(), network, folder.path().to_owned(), next)?;
    let mut running = tokio::spawn(machines.clone().run());
    let checked = tokio::select! {
        checked = check(&plane, &machines, python, args, report) => checked,
        ended = &mut running => ended?.context("run the machines"),
    };
    running.abort();
    machines.end().await;
    machines.notes().into_iter().for_each(|note| report.fail(note));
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

async fn check(plane: &Plane, machines: &Machines, python: &Python, args: &Args, report: &mut Report) -> Result<()> {
    let began = Instant::now();
    let release = Release::install(plane, machines, 3).await?;
    report.aim("install_s", seconds(began), READY_S_MAX);
    tokio::time::sleep(IDLE).await;
    let pods: Vec<u32> = machines.processes.lock().expect("nobody panics with it").values().copied().collect();
    report.aim("idle_memory_mib", largest_mib(&pods, "VmRSS")? as f64, IDLE_MIB_MAX as f64);
    release.test(release::NAME).await?;
    let zones = release.zones().await?;
    report.check(zones == kubelet::ZONES, || format!("the nodes say that they are in the zones {zones:?}"));
    let servers = quiet::servers(python, &machines.folder, &GATEWAY.to_string())?;
    let offer = Offer::create(&plane.api, &servers).await?;
    let load = Load::start(std::slice::from_ref(&release.address)).await?;
    load.goes_on().await?;

    let steps = Step::value_variants().iter().filter(|step| args.only.is_empty() || args.only.contains(step));
    let (quiet, rough): (Vec<Step>, Vec<Step>) = steps.partition(|step| step.is_quiet());
    let client_sees = [release.ip().await?];
    if !quiet.is_empty() {
        quiet::load(python, &client_sees, None, report, async |report: &mut Report| {
            for step in quiet {
                let taken = take(step, &release, args.frame.how);
                timed(step, &load, report, taken).await?;
            }
            Ok(())
        })
        .await?;
    }
    for step in rough {
        let taken = async {
            if step != Step::Services {
                return take(step, &release, args.frame.how).await;
            }
            let [first, _] = &servers;
            offer.take(first).await?;
            callable(&client_sees, SERVICE, 1).await.context("an endpoint is gone")?;
            release.kill(&release.registry_leader().await?)?;
            offer.add(first).await?;
            callable(&client_sees, SERVICE, 2).await.context("an endpoint has come while nobody followed them")?;
            release.wait_whole(3).await
        };
        timed(step, &load, report, taken).await?;
    }
    load.stop(report).await
}

/// Notes how long a step takes, and how long nothing could be published meanwhile.
async fn timed(step: Step, load: &Load, report: &mut Report, taken: impl Future<Output = Result<()>>) -> Result<()> {
    let name = format!("{step:?}").to_lowercase();
    let began = Instant::now();
    load.gap_ms();
    taken.await.with_context(|| name.clone())?;
    load.goes_on().await.with_context(|| name.clone())?;
    report.figure(&format!("{name}_s"), seconds(began));
    let gap = format!("{name}_gap_ms");
    let gap_ms = load.gap_ms() as f64;
    match step.is_quiet() {
        true => report.aim(&gap, gap_ms, GAP_MS_MAX),
        false => report.figure(&gap, gap_ms),
    }
    Ok(())
}

/// One step; the cluster is whole after it.
async fn take(step: Step, release: &Release<'_>, how: Option<Break>) -> Result<()> {
    match step {
        // What it needs is not the release's.
        Step::Services => {}
        Step::Kill => release.kill("weft-1")?,
        Step::Evict => {
            let id = release.id("weft-0").await?;
            // As `kubectl drain` does: the budget may not have seen yet that all are back.
            release.until("weft-0 may be evicted", || async { release.evict("weft-0").await }).await?;
            let second = release.evict("weft-1").await;
            ensure!(second.is_err(), "two of three nodes were evicted at once");
            release.wait_replaced("weft-0", &id).await?;
        }
        Step::Roll => {
            release.upgrade(&["image.tag=next", "updatePartition=2"]).await?;
            release.wait_rolled(1).await?;
            release.wait_whole(3).await.context("with one node of the next version")?;
            release.upgrade(&["updatePartition=0"]).await?;
            release.wait_rolled(3).await?;
        }
        Step::Scale => {
            release.upgrade(&["replicas=5"]).await?;
            release.wait_whole(5).await.context("grown to 5 nodes")?;
            // The two that go have a majority of some shards: they hand over what they hold first.
            release.roll_back().await?;
            release.wait_whole(3).await.context("back to 3 nodes")?;
            release.scale(4).await?;
            release.wait_whole(4).await.context("grown again, onto a volume that is left")?;
            release.scale(3).await?;
        }
        Step::Volume if how == Some(Break::Volumes) => release.lose_volumes(&["weft-0", "weft-2"]).await?,
        Step::Volume => release.lose_volumes(&["weft-2"]).await?,
        Step::Again => release.reinstall().await?,
        Step::Other => {
            release.tell_missing().await?;
            release.install_other().await?;
        }
    }
    release.wait_whole(3).await
}

/// Since `began`, with one digit behind the point.
fn seconds(began: Instant) -> f64 {
    (began.elapsed().as_secs_f64() * 10.0).round() / 10.0
}

/// How long any one change may take.
const CHANGE_MAX: Duration = Duration::from_secs(180);
/// An installation is to be ready after so many seconds.
const READY_S_MAX: f64 = 30.0;
/// What is done in order is to stop publishing for so many milliseconds at most.
const GAP_MS_MAX: f64 = 1_000.0;
