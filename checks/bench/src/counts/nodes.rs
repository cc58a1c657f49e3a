//! Real nodes under Callgrind, and the counting of their work.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use tempfile::TempDir;
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS};

use super::callgrind::Callgrind;
use super::clock::SlowClock;
use super::profile::Totals;
use crate::figure::Figure;
use crate::process::{is_idle, written_bytes};

/// The number of shards. Fewer than the default make the nodes start sooner.
pub(super) const SHARDS: usize = 4;
/// The nodes' settings. With fixed thread counts, the results do not depend on the machine's cores.
const SETTINGS: [(&str, &str); 3] =
    [("WEFT_RAFT__SHARDS", "4"), ("WEFT_NODE__LANES", "1"), ("WEFT_NODE__WORKERS", "1")];
/// The limit for starting the nodes, and for any one step afterwards.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(900);
/// Nodes count as idle after this many consecutive samples.
const IDLE_SAMPLES: u32 = 3;

/// A cluster whose work can be counted.
pub(super) struct CountedNodes<'a> {
    pub(super) cluster: Cluster,
    callgrind: &'a Callgrind,
    clock: SlowClock,
    directory: TempDir,
    /// Where profiles are kept, if anywhere.
    profiles: Option<&'a Path>,
    written_before: u64,
}

impl<'a> CountedNodes<'a> {
    /// Starts nodes, and waits until they are healthy. Nothing is instrumented yet.
    pub(super) async fn start(count: usize, callgrind: &'a Callgrind, profiles: Option<&'a Path>) -> Result<Self> {
        let directory = TempDir::with_prefix("weft-bench-counts-").context("create a directory for the profiles")?;
        let clock = SlowClock::build(directory.path())?;
        let mut wrapper = callgrind.wrapper();
        let options =
            "--instr-atstart=no --collect-systime=yes --fair-sched=yes --compress-strings=no --compress-pos=no";
        wrapper.extend(options.split(' ').map(str::to_owned));
        wrapper.push(format!("--callgrind-out-file={}/profile.%p", directory.path().display()));
        wrapper.push(vgdb_prefix(directory.path()));
        let wrapper: Vec<&str> = wrapper.iter().map(String::as_str).collect();
        let variables = [&SMALL_DATA_DIRS[..], &SETTINGS[..], &[clock.variable()][..]].concat();
        let mut cluster = Cluster::launch_wrapped(count, &variables, &wrapper)?;
        cluster.wait_healthy(STEP_TIMEOUT).await?;
        crate::events::wait_for_journal(&cluster).await?;
        Ok(CountedNodes { cluster, callgrind, clock, directory, profiles, written_before: 0 })
    }

    /// Almost stops the nodes' timers, permanently.
    pub(super) async fn slow_down(&self) -> Result<()> {
        self.clock.begin_counting(&self.cluster.pids()).await
    }

    /// Waits until no thread of any node has work. Operations then never overlap, however busy the machine is.
    pub(super) async fn settle(&self) -> Result<()> {
        let began = Instant::now();
        let mut samples = 0;
        while samples < IDLE_SAMPLES {
            ensure!(began.elapsed() < STEP_TIMEOUT, "the nodes are still busy after {STEP_TIMEOUT:?}");
            tokio::time::sleep(Duration::from_millis(10)).await;
            samples = if is_idle(&self.cluster.pids())? { samples + 1 } else { 0 };
        }
        Ok(())
    }

    /// Suspends a node while `send` runs and its requests reach the node's sockets, so that it reads them all at once.
    pub(super) async fn while_suspended<T>(&self, node: usize, send: impl Future<Output = T>) -> Result<T> {
        self.cluster.signal(node, Signal::STOP)?;
        let sent = send.await;
        // The clients' tasks run on this thread. Each sleep gives them a turn.
        for _ in 0..50 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        self.cluster.signal(node, Signal::CONT)?;
        Ok(sent)
    }

    /// Starts counting.
    pub(super) async fn begin(&mut self) -> Result<()> {
        self.settle().await?;
        self.control(&["instrumentation", "on"]).await?;
        self.settle().await?;
        self.control(&["zero"]).await?;
        self.written_before = written_bytes(&self.cluster.pids())?;
        Ok(())
    }

    /// Stops counting, and returns the work of all nodes for each of `operations`.
    pub(super) async fn end(&mut self, name: &str, operations: usize) -> Result<Figure> {
        self.settle().await?;
        let disk_bytes = written_bytes(&self.cluster.pids())? - self.written_before;
        self.control(&["dump"]).await?;
        self.control(&["instrumentation", "off"]).await?;
        let mut totals = Totals::default();
        for (pid, node) in self.cluster.pids().into_iter().zip(self.cluster.names()) {
            let path = self.dump_of(pid)?;
            totals.add(&fs::read_to_string(&path)?);
            if let Some(directory) = self.profiles {
                fs::create_dir_all(directory)?;
                fs::copy(
                    &path,
                    directory.join(format!("{}.{node}.callgrind", name.replace(',', "").replace([' ', '/'], "-"))),
                )?;
            }
            fs::remove_file(path)?;
        }
        ensure!(totals.polls > 0 && totals.allocations > 0, "{name}: {totals:?}; the node's binary needs its symbols");

        let mut figure = Figure::new(name);
        let Totals { instructions, polls, allocations, system_calls } = totals;
        for ((_, measure, _), total) in
            super::MEASURES.iter().zip([instructions, polls, allocations, system_calls, disk_bytes])
        {
            figure.set(measure, total as f64 / operations as f64);
        }
        Ok(figure)
    }

    /// Sends a monitor command to every node's Callgrind, and waits until it has been executed.
    async fn control(&self, words: &[&str]) -> Result<()> {
        for pid in self.cluster.pids() {
            let mut vgdb = tokio::process::Command::new(self.callgrind.program("vgdb"));
            vgdb.args([vgdb_prefix(self.directory.path()), format!("--pid={pid}")]).args(words).kill_on_drop(true);
            let output = tokio::time::timeout(STEP_TIMEOUT, vgdb.output()).await.context("vgdb timed out")??;
            ensure!(output.status.success(), "vgdb {words:?}: {}", String::from_utf8_lossy(&output.stderr));
        }
        Ok(())
    }

    fn dump_of(&self, pid: u32) -> Result<PathBuf> {
        let prefix = format!("profile.{pid}.");
        let mut files = fs::read_dir(self.directory.path())?.flatten();
        let dump = files.find(|file| file.file_name().to_string_lossy().starts_with(&prefix));
        Ok(dump.context("Callgrind wrote no profile")?.path())
    }
}

fn vgdb_prefix(directory: &Path) -> String {
    format!("--vgdb-prefix={}/vgdb", directory.display())
}
