//! What all benchmarks share: connections, progress, signals and output.

use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use tokio::time::{MissedTickBehavior, interval_at};
use weft_cli_base::args::LoadFlags;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, report_error};
use weft_cli_base::server::Target;
use weft_cli_base::signals::ShutdownSignals;
use weft_load::{LoadClient, LoadPlan, LoadRun, Progress};
use weft_sdk::Client;

use super::summary::{Summary, Workload};

/// After this time, a request counts as failed.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const WARM_UP: Duration = Duration::from_secs(1);
const PROBES_MAX: u32 = 10;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Session<'a> {
    pub(super) flags: &'a LoadFlags,
    pub(super) concurrency: usize,
    /// One for each connection, with another node first.
    pub(super) targets: Vec<Target>,
    /// The client for setting up and cleaning up.
    pub(super) admin: Client,
    signals: ShutdownSignals,
    output: &'a mut Output,
}

/// How a measurement ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    Finished,
    Interrupted,
}

impl<'a> Session<'a> {
    /// From here on, signals do not kill the process, so that it can clean up.
    pub(super) async fn open(
        flags: &'a LoadFlags,
        concurrency_default: u32,
        target: &Target,
        output: &'a mut Output,
    ) -> Result<Session<'a>, Failure> {
        let concurrency = flags.concurrency.unwrap_or(concurrency_default.max(flags.connections));
        if concurrency < flags.connections {
            return Err(Failure::invalid("--concurrency must be at least --connections, or some would be idle"));
        }

        let targets = (0..flags.connections as usize).map(|index| rotated(target, index)).collect();
        let admin = target.connect().await?;
        let signals = ShutdownSignals::for_interactive()?;
        Ok(Session { flags, concurrency: concurrency as usize, targets, admin, signals, output })
    }

    /// Returns one client for each connection.
    pub(super) async fn connect(&self) -> Result<Vec<Client>, Failure> {
        try_join_all(self.targets.iter().map(Target::connect_silently)).await
    }

    /// Runs a step of the preparation, unless a signal arrives.
    pub(super) async fn prepare<T>(&mut self, step: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        tokio::select! {
            result = step => result,
            () = self.signals.next() => Err(interrupted()),
        }
    }

    /// Runs the load that the flags describe, and prints its results.
    pub(super) async fn measure(
        &mut self,
        workload: Workload,
        mut clients: Vec<impl LoadClient<Failure>>,
    ) -> Result<(), Failure> {
        // What can never succeed, such as an oversized event, should fail at once.
        if let Some(first) = clients.first_mut() {
            self.prepare(probe(first)).await?;
        }

        let rate = self.flags.rate.and_then(NonZeroU32::new);
        let mut run = LoadRun::start(clients, LoadPlan { warm_up: WARM_UP, duration: self.flags.duration, rate });
        let progress = run.progress_source();
        let ending = self.watch(workload.unit, run.ended(), &progress).await;
        let mut report = run.into_report();
        report.micros.add(&report.unsent_micros).expect("the histograms have the same bounds");
        let summary = Summary {
            workload,
            succeeded: report.succeeded,
            per_second: report.per_second,
            elapsed: report.elapsed,
            micros: Some(report.micros),
            failed: report.failed,
            unsent: report.unsent,
        };
        self.print(&summary, ending)?;
        match report.first_failure {
            Some(first) => Err(first.context(&format!("{} failed, the first with", summary.count(progress().failed)))),
            None => Ok(()),
        }
    }

    /// Shows progress until `ended` resolves or a signal arrives.
    pub(super) async fn watch(
        &mut self,
        unit: &str,
        ended: impl Future<Output = ()>,
        progress: impl Fn() -> Progress,
    ) -> Ending {
        let start = Instant::now();
        let mut ticks = interval_at((start + PROGRESS_INTERVAL).into(), PROGRESS_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut ended = std::pin::pin!(ended);
        let mut previous_time = start;
        let mut previous = Progress::default();
        loop {
            tokio::select! {
                biased;
                () = &mut ended => return Ending::Finished,
                () = self.signals.next() => return Ending::Interrupted,
                _ = ticks.tick(), if !self.output.json => {}
            }

            let now = Instant::now();
            let current = progress();
            let rate = (current.succeeded - previous.succeeded) as f64 / (now - previous_time).as_secs_f64();
            let failed = current.failed - previous.failed;
            let failures = if failed > 0 { format!(", {failed} failed") } else { String::new() };
            report_error(format_args!("{:>4.0} s  {rate:>9.0} {unit}s/s{failures}", (now - start).as_secs_f64()));
            previous_time = now;
            previous = current;
        }
    }

    /// Prints a line to stderr, except with `--json`. A closed stderr must not prevent the clean-up.
    pub(super) fn announce(&self, text: &str) {
        if !self.output.json {
            report_error(text);
        }
    }

    /// Prints the results, also if they are partial.
    pub(super) fn print(&mut self, summary: &Summary, ending: Ending) -> Result<(), Failure> {
        let mut json = summary.json();
        json["concurrency"] = self.concurrency.into();
        json["connections"] = self.targets.len().into();
        json["intended_per_second"] = self.flags.rate.into();
        self.output.print_result_lines(&json, &summary.lines())?;
        self.output.flush()?;
        if ending == Ending::Interrupted { Err(interrupted()) } else { Ok(()) }
    }
}

/// Sends requests until one succeeds. A service that fails some of its calls can still be measured.
async fn probe(client: &mut impl LoadClient<Failure>) -> Result<(), Failure> {
    let start = Instant::now();
    for _ in 1..PROBES_MAX {
        match client.send_request(0).await {
            Err(_) if start.elapsed() < WARM_UP => {}
            result => return result,
        }
    }
    client.send_request(0).await
}

pub(super) fn interrupted() -> Failure {
    Failure::failed("the benchmark was interrupted")
}

fn rotated(target: &Target, index: usize) -> Target {
    let mut servers = target.servers.clone();
    servers.rotate_left(index % target.servers.len());
    Target { servers, tls: target.tls.clone(), token: target.token.clone(), namespace: target.namespace.clone() }
}
