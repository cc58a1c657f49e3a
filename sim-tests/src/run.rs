//! Executes a plan, from bootstrapping the cluster to checking the guarantees.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use serde::Serialize;

use crate::cluster::{CLIENTS, Cluster};
use crate::file_faults::FileFaults;
use crate::guarantees::coverage::{self, Counts};
use crate::history::{Entry, History, HistoryEvent};
use crate::mix::Activity;
use crate::plan::{Expectation, Plan};
use crate::workload::{self, Phase, WorkloadContext};
use crate::{entropy, guarantees, logs, trace};

/// The simulated time allowed for bootstrapping.
const BOOTSTRAP_MAX: Duration = Duration::from_secs(60);
/// The simulated time allowed after the storm for delivering and reading all events.
const DRAIN_MAX: Duration = Duration::from_secs(120);
/// The simulated time by which restarts and a drain may prolong the storm.
const MAINTENANCE_MAX: Duration = Duration::from_secs(90);
/// How long the cluster idles before the disks are compared.
const REST: Duration = Duration::from_secs(4);
/// The idle time if the plan requires repairs: a scrub must find the corruption, and the replicas are rebuilt one by
/// one.
const HEAL: Duration = Duration::from_secs(40);

/// The maximum number of violations that a report lists.
const BROKEN_SHOWN_MAX: usize = 40;

/// The result of a run.
#[derive(Debug, Serialize)]
pub struct RunReport {
    /// The seed.
    pub seed: u64,
    /// Hash of all traffic, in hex.
    pub hash: String,
    /// Messages sent.
    pub messages: u64,
    /// Events stored.
    pub stored: usize,
    /// The number of fault entries in the history, including process exits.
    pub faults: usize,
    /// Simulated seconds.
    pub simulated_s: f64,
    /// Wall-clock seconds.
    pub seconds: f64,
    /// How much each checker had to check.
    pub checked: Counts,
    /// The violations of guarantees, or the reason why the run did not finish.
    pub broken: Vec<String>,
    /// The full history.
    #[serde(skip)]
    pub history: Vec<Entry>,
}

/// The optional output of a run.
#[derive(Clone, Debug, Default)]
pub struct Outputs {
    /// The history, as JSON lines.
    pub history: Option<PathBuf>,
    /// One line per message.
    pub trace: Option<PathBuf>,
    /// A filter, such as `info`, for the logs that are printed.
    pub log: Option<String>,
}

/// Runs a plan on this thread, which must not have run another.
///
/// # Errors
/// An output file cannot be written, or the log filter is invalid. Violations are not errors: the report lists them.
pub fn run(plan: &Plan, outputs: &Outputs) -> Result<RunReport> {
    let started = Instant::now();
    entropy::seed(plan.seed);
    trace::start(outputs.trace.as_deref())?;
    let history = History::default();
    let _logs = logs::capture(outputs.log.as_deref(), history.clone())?;
    let mut cluster = Cluster::new(plan, history.clone())?;
    let outcome = run_phases(plan, &mut cluster, &history);
    let simulated_s = cluster.sim.elapsed().as_secs_f64();
    drop(cluster);
    let entries = history.entries();
    let mut broken = guarantees::check(&entries);
    if let Err(error) = outcome {
        // An unfinished run has no final log, so the checkers' findings would only obscure the cause.
        broken = vec![format!("{error:#}")];
    }
    if let Some(path) = &outputs.history {
        history.write(path)?;
    }
    let count = |wanted: fn(&Entry) -> bool| entries.iter().filter(|entry| wanted(entry)).count();
    let traffic = trace::traffic();
    Ok(RunReport {
        seed: plan.seed,
        hash: format!("{:016x}", traffic.hash),
        messages: traffic.messages,
        stored: count(|entry| matches!(entry.what, HistoryEvent::Final { .. })),
        faults: count(|entry| matches!(entry.what, HistoryEvent::Fault { .. })),
        simulated_s,
        seconds: (started.elapsed().as_secs_f64() * 10.0).round() / 10.0,
        checked: coverage::count(&entries),
        broken: shortened(broken),
        history: entries,
    })
}

/// Truncates the violations. One bug causes many, and the output must fit into a pipe's buffer.
fn shortened(mut broken: Vec<String>) -> Vec<String> {
    if broken.len() > BROKEN_SHOWN_MAX {
        let more = broken.len() - BROKEN_SHOWN_MAX;
        broken.truncate(BROKEN_SHOWN_MAX);
        broken.push(format!("and {more} more"));
    }
    broken
}

fn run_phases(plan: &Plan, cluster: &mut Cluster<'_>, history: &History) -> Result<()> {
    let shared = WorkloadContext::new(plan, cluster.client_addresses(), cluster.instance_addresses(), history.clone());
    let clients = shared.clone();
    let partitions = plan.partitions;
    cluster.sim.client(CLIENTS, async move {
        Ok(workload::run_clients(clients, partitions).await.map_err(|error| format!("{error:#}"))?)
    });

    run_until_phase(cluster, &shared, Phase::Storm, BOOTSTRAP_MAX, false)?;
    cluster.begin();
    run_storm(plan, cluster, &shared)?;
    cluster.heal();
    shared.phase.send_replace(Phase::Drain);
    cluster.sim.client("drain", {
        let shared = shared.clone();
        async move {
            workload::drained(shared).await;
            Ok(())
        }
    });
    run_until_phase(cluster, &shared, Phase::Done, DRAIN_MAX, true)?;
    // Let committed entries reach the lagging replicas and their segments.
    run_for(cluster, if plan.heals { HEAL } else { REST }, true)?;
    crate::ondisk::read(plan, cluster, history)
}

fn run_storm(plan: &Plan, cluster: &mut Cluster<'_>, shared: &WorkloadContext) -> Result<()> {
    let mut files = plan.damages_files.then(|| FileFaults::new(plan, cluster, &shared.history));
    let end = cluster.sim.elapsed() + plan.storm;
    while cluster.sim.elapsed() < end || is_in_maintenance(plan, shared) {
        tick(cluster, shared, true)?;
        if let Some(files) = &mut files {
            files.tick(cluster);
        }
        ensure!(cluster.sim.elapsed() < end + MAINTENANCE_MAX, "stuck: a restart or a drain does not finish");
    }
    if let Some(files) = files {
        files.reveal();
    }
    Ok(())
}

/// Whether the clients must keep running, so that P10 is checked to the end of the restarts and the drain.
fn is_in_maintenance(plan: &Plan, shared: &WorkloadContext) -> bool {
    let disruptions = [Activity::RestartNodes, Activity::RestartInstances, Activity::Drain];
    plan.expects == Expectation::NoErrors && disruptions.iter().any(|it| shared.operations().unfinished.contains(it))
}

/// Advances the simulation, and carries out the operator's stops.
fn tick(cluster: &mut Cluster<'_>, shared: &WorkloadContext, storm: bool) -> Result<()> {
    for fault in shared.operations().requested.drain(..) {
        cluster.inject(fault);
    }
    cluster.tick(storm).map(drop)
}

fn run_until_phase(
    cluster: &mut Cluster<'_>,
    shared: &WorkloadContext,
    phase: Phase,
    timeout: Duration,
    storm: bool,
) -> Result<()> {
    let deadline = cluster.sim.elapsed() + timeout;
    while *shared.phase.borrow() < phase {
        tick(cluster, shared, storm)?;
        if cluster.sim.elapsed() > deadline {
            let phase = *shared.phase.borrow();
            let unfinished = &shared.operations().unfinished;
            bail!("stuck: still in phase {phase:?} after {timeout:?} of simulated time; unfinished: {unfinished:?}");
        }
    }
    Ok(())
}

fn run_for(cluster: &mut Cluster<'_>, time: Duration, storm: bool) -> Result<()> {
    let end = cluster.sim.elapsed() + time;
    while cluster.sim.elapsed() < end {
        cluster.tick(storm)?;
    }
    Ok(())
}
