//! `weft-sim`: runs seeds, each in its own process.

use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand, ValueEnum};
use weft_sim::guarantees::coverage::{Counts, Coverage, LONG_RUN_SEEDS};
use weft_sim::mix::{self, Activity};
use weft_sim::plan::Plan;
use weft_sim::run::{Outputs, RunReport, run};

/// A run takes about a minute, so one that has used this much CPU time is stuck in a loop. Its output is too small to fill the
/// pipes, which are read only after it exits.
const WORK_MAX: Duration = Duration::from_secs(600);
/// A run that has used no CPU time for this long is deadlocked. Even on a loaded machine, a runnable process is
/// scheduled sooner.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// A run with this time limit counts as long, however few seeds it completes.
const LONG_RUN_MINUTES: u64 = 15;
/// Clock ticks per second in /proc: the same on every Linux.
const TICKS_PER_S: f64 = 100.0;

#[derive(Parser)]
#[command(about = "Simulated Weft clusters")]
struct Args {
    #[command(subcommand)]
    command: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Runs one seed, or a range of them.
    Run(RunArgs),
    /// Runs one seed twice, in separate processes. Both must pass, with the same hash of their traffic.
    Meta {
        /// The seed to run.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        #[command(flatten)]
        plan: PlanArgs,
    },
}

#[derive(clap::Args)]
struct RunArgs {
    /// One seed.
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// A range of seeds, A..B, excluding B.
    #[arg(long, value_parser = range)]
    seeds: Option<std::ops::Range<u64>>,
    /// With --seeds, starts no further seed after this many minutes.
    #[arg(long, requires = "seeds")]
    minutes: Option<u64>,
    /// Number of seeds to run in parallel.
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    #[command(flatten)]
    plan: PlanArgs,
    /// Writes the history of one seed here, as JSON lines.
    #[arg(long)]
    history: Option<PathBuf>,
    /// Writes every message of one seed here, one per line.
    #[arg(long)]
    trace: Option<PathBuf>,
    /// Logs of the simulated nodes on stderr, for example `info` or `weft_shard=debug`.
    #[arg(long)]
    log: Option<String>,
}

/// Options that simplify a seed's plan.
#[derive(clap::Args)]
#[group(multiple = false)]
struct PlanArgs {
    /// Runs only the basic workload, without faults.
    #[arg(long)]
    calm: bool,
    /// Runs only publishers, consumers and callers, at their full rate, under random faults and without an operator.
    #[arg(long)]
    basic: bool,
    /// Omits these workloads and operator actions, to narrow down a failure.
    #[arg(long, value_delimiter = ',', value_name = "ACTIVITIES")]
    without: Vec<Activity>,
}

impl PlanArgs {
    fn plan(&self, seed: u64) -> Plan {
        match self {
            PlanArgs { calm: true, .. } => Plan::calm(seed),
            PlanArgs { basic: true, .. } => Plan::of(seed),
            PlanArgs { without, .. } => mix::plan(seed, without),
        }
    }

    fn to_flag(&self) -> Option<String> {
        match self {
            PlanArgs { calm: true, .. } => Some("--calm".to_owned()),
            PlanArgs { basic: true, .. } => Some("--basic".to_owned()),
            PlanArgs { without, .. } => (!without.is_empty()).then(|| format!("--without={}", names(without))),
        }
    }

    fn rerun_hint(&self, seed: u64) -> String {
        let flag = self.to_flag().map(|flag| format!(" {flag}")).unwrap_or_default();
        format!("seed {seed}: rerun with `cargo xtask sim --seed {seed}{flag}`")
    }
}

fn range(text: &str) -> Result<std::ops::Range<u64>, String> {
    let (from, to) = text.split_once("..").ok_or("write a range as A..B")?;
    let number = |text: &str| text.parse::<u64>().map_err(|error| format!("`{text}`: {error}"));
    Ok(number(from)?..number(to)?)
}

fn main() -> Result<ExitCode> {
    match Args::parse().command {
        Action::Run(args) => match args.seeds.clone() {
            Some(seeds) => run_seeds(seeds, &args),
            None => run_seed(args.seed.unwrap_or(0), &args),
        },
        Action::Meta { seed, plan } => meta(seed, &plan),
    }
}

fn run_seed(seed: u64, args: &RunArgs) -> Result<ExitCode> {
    eprintln!("{}", args.plan.rerun_hint(seed));
    let plan = args.plan.plan(seed);
    eprintln!("{} nodes, expecting {:?}, with [{}]", plan.nodes, plan.expects, names(&plan.activities));
    let outputs = Outputs { history: args.history.clone(), trace: args.trace.clone(), log: args.log.clone() };
    // A thread keeps the keys of its first hash map, and this one has drawn them before the seed is set.
    let verdict = std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(8 << 20).spawn_scoped(scope, || run(&plan, &outputs))?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;
    if !verdict.broken.is_empty() {
        plan.settings.iter().for_each(|(key, value)| eprintln!("setting: {key} = {value}"));
    }
    println!("{}", serde_json::to_string(&verdict)?);
    Ok(exit_code(&verdict))
}

/// Returns activities as `--without` takes them.
fn names<'a>(activities: impl IntoIterator<Item = &'a Activity>) -> String {
    let values = activities.into_iter().filter_map(Activity::to_possible_value);
    values.map(|value| value.get_name().to_owned()).collect::<Vec<_>>().join(",")
}

/// Returns the counts in a seed's line of JSON. A seed that crashed has none.
fn counts_of(line: &str) -> Counts {
    let report: serde_json::Value = serde_json::from_str(line).unwrap_or_default();
    serde_json::from_value(report["checked"].clone()).unwrap_or_default()
}

fn exit_code(verdict: &RunReport) -> ExitCode {
    if verdict.broken.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns the CPU time that a process has used. Unlike wall time, it does not grow with the machine's load.
fn cpu_time(process: u32) -> Option<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // The command's name, in parentheses, may hold anything; user and system time are fields 14 and 15.
    let (_, fields) = stat.rsplit_once(')')?;
    let ticks = |field: usize| fields.split_whitespace().nth(field)?.parse::<f64>().ok();
    Some(Duration::from_secs_f64((ticks(11)? + ticks(12)?) / TICKS_PER_S))
}

/// Runs one seed in a child process. Returns whether it passed, and its line of JSON or its error output.
fn run_in_child(seed: u64, plan: &PlanArgs) -> Result<(bool, String)> {
    let mut command = Command::new(std::env::current_exe().context("find this executable")?);
    command.args(["run", "--seed", &seed.to_string()]).stdin(Stdio::null()).stderr(Stdio::piped());
    command.args(plan.to_flag());
    let mut process = command.stdout(Stdio::piped()).spawn().context("start a run")?;
    let mut worked = Duration::ZERO;
    let mut since = Instant::now();
    while process.try_wait().context("wait for a run")?.is_none() {
        // The process may have exited since `try_wait`.
        let now = cpu_time(process.id()).unwrap_or(worked);
        if now > worked {
            (worked, since) = (now, Instant::now());
        }
        if worked > WORK_MAX || since.elapsed() > IDLE_MAX {
            process.kill().context("end a run")?;
            process.wait().context("end a run")?;
            return Ok((false, format!("killed after {worked:?} of CPU time: the simulation loops or is deadlocked")));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    let output = process.wait_with_output().context("read a run")?;
    let line = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    if line.is_empty() {
        return Ok((false, String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    Ok((output.status.success(), line))
}

fn run_seeds(seeds: std::ops::Range<u64>, args: &RunArgs) -> Result<ExitCode> {
    let started = Instant::now();
    let next = AtomicU64::new(seeds.start);
    let passed = AtomicUsize::new(0);
    let failed: Mutex<Vec<u64>> = Mutex::new(Vec::new());
    let coverage = Mutex::new(Coverage::default());
    std::thread::scope(|scope| {
        for _ in 0..args.jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    let is_out_of_time =
                        args.minutes.is_some_and(|minutes| started.elapsed().as_secs() / 60 >= minutes);
                    if seed >= seeds.end || is_out_of_time {
                        return;
                    }
                    let outcome = run_in_child(seed, &args.plan);
                    if let Ok((_, line)) = &outcome {
                        coverage.lock().expect("no thread panics").add(counts_of(line));
                    }
                    match outcome {
                        Ok((true, line)) => {
                            println!("{line}");
                            passed.fetch_add(1, Ordering::Relaxed);
                        }
                        Ok((false, line)) => {
                            println!("FAILED {}\n{line}", args.plan.rerun_hint(seed));
                            failed.lock().expect("no thread panics").push(seed);
                        }
                        Err(error) => {
                            println!("FAILED seed {seed}: {error:#}");
                            failed.lock().expect("no thread panics").push(seed);
                        }
                    }
                }
            });
        }
    });
    let mut failed = failed.into_inner().expect("no thread panics");
    failed.sort_unstable();
    let seconds = started.elapsed().as_secs_f64();
    let passed = passed.into_inner();
    let coverage = coverage.into_inner().expect("no thread panics");
    println!("{coverage}sim: {passed} seeds passed, {} failed {failed:?} in {seconds:.1} s", failed.len());

    let is_long = passed + failed.len() >= LONG_RUN_SEEDS || args.minutes >= Some(LONG_RUN_MINUTES);
    if is_long && args.plan.to_flag().is_none() {
        let gaps = coverage.gaps();
        ensure!(gaps.is_empty(), "no seed had any of these, so repair their workloads or run more seeds: {gaps:?}");
    }
    Ok(if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn meta(seed: u64, plan: &PlanArgs) -> Result<ExitCode> {
    let hash = || -> Result<serde_json::Value> {
        let (passed, line) = run_in_child(seed, plan)?;
        ensure!(passed, "seed {seed} failed: {line}");
        let verdict: serde_json::Value = serde_json::from_str(&line).with_context(|| format!("read `{line}`"))?;
        Ok(serde_json::json!([verdict["hash"], verdict["messages"], verdict["stored"]]))
    };
    let first = hash()?;
    let second = hash()?;
    println!("seed {seed}: hash, messages, stored: {first} and {second}");
    ensure!(first == second, "two runs of one seed differ: compare their --trace files");
    Ok(ExitCode::SUCCESS)
}
