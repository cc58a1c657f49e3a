//! The process of a running stage: its log file, its timeout and its outcome.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use procfs_core::FromRead;
use procfs_core::process::Stat;
use tempfile::TempDir;

use super::stage::{Load, Stage};
use super::summary::{Outcome, StageResult};
use crate::commands::{remove_package_variables, root};

/// The exit status of a check that cannot run on this machine.
const EXIT_SKIPPED: i32 = 77;
/// Starts a line of output that explains why a check, or part of it, did not run.
pub(super) const SKIPPED_PREFIX: &str = "SKIPPED: ";
/// Starts a line of output that describes one failure of a check.
const FAILED_PREFIX: &str = "FAILED: ";
/// Linux reports CPU time in hundredths of a second.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// A stage that has been started. It stays in the runner's process group, so Ctrl-C reaches it.
pub(super) struct RunningStage<'a> {
    pub(super) stage: &'a Stage,
    process: Child,
    log: PathBuf,
    started: Instant,
    /// `TMPDIR` of a stage with an injected fault. A failed check keeps its nodes' data, which an expected failure does not need.
    temporary: Option<TempDir>,
}

impl<'a> RunningStage<'a> {
    pub(super) fn start(stage: &'a Stage, log_directory: &Path) -> Result<RunningStage<'a>> {
        let log = log_directory.join(format!("{}.log", stage.name.replace([' ', '/'], "-")));
        let file = File::create(&log).with_context(|| format!("create {}", log.display()))?;
        let mut command = Command::new("nice");
        command.args(["-n", if stage.load == Load::Background { "19" } else { "0" }]);
        command.arg(&stage.program).args(&stage.args).envs(stage.variables.iter().cloned()).current_dir(root());
        remove_package_variables(&mut command);
        let temporary = stage.expected_failure.map(|_| TempDir::with_prefix("weft-"));
        let temporary = temporary.transpose().context("create a temporary directory")?;
        command.envs(temporary.iter().map(|directory| ("TMPDIR", directory.path())));
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        let process = command.spawn().with_context(|| format!("start {}", stage.program.display()))?;
        Ok(RunningStage { stage, process, log, started: Instant::now(), temporary })
    }

    /// Returns the result once the stage has exited or timed out.
    pub(super) fn poll(&mut self) -> Result<Option<StageResult>> {
        // An exited process keeps its entry in /proc until it is reaped, so its CPU time is read first.
        let status = ProcessStatus::read(self.process.id());
        let timed_out = self.started.elapsed() > self.stage.timeout;
        if timed_out {
            self.kill();
        } else if status.as_ref().is_some_and(|status| !status.has_exited) || self.process.try_wait()?.is_none() {
            return Ok(None);
        }
        let exit = self.process.wait()?;
        let output = String::from_utf8_lossy(&fs::read(&self.log)?).into_owned();
        let outcome = if timed_out {
            Outcome::Failed(format!("timed out after {} s", self.stage.timeout.as_secs()))
        } else {
            judge(self.stage.expected_failure, exit.code(), &output)
        };
        if let Some(directory) = &mut self.temporary {
            directory.disable_cleanup(matches!(outcome, Outcome::Failed(_)));
        }
        Ok(Some(StageResult {
            name: self.stage.name.clone(),
            outcome,
            elapsed: self.started.elapsed(),
            cpu_time: status.map_or(Duration::ZERO, |status| status.cpu_time),
            output,
        }))
    }

    /// Kills the stage's process and all its descendants.
    fn kill(&mut self) {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
        let parents: Vec<(u32, u32)> = ids.filter_map(|id| Some((id, ProcessStatus::read(id)?.parent))).collect();
        let mut tree = vec![self.process.id()];
        let mut visited = 0;
        while let Some(&next) = tree.get(visited) {
            tree.extend(parents.iter().filter(|(_, parent)| *parent == next).map(|(id, _)| *id));
            visited += 1;
        }
        // Errors are expected: any of these processes may have exited by now.
        let mut kill = Command::new("sh");
        kill.args(["-c", r#"kill -KILL "$@""#, "sh"]).args(tree.iter().map(u32::to_string));
        let _ = kill.stderr(Stdio::null()).status();
        let _ = self.process.kill();
    }
}

impl Drop for RunningStage<'_> {
    fn drop(&mut self) {
        if matches!(self.process.try_wait(), Ok(None)) {
            self.kill();
            let _ = self.process.wait();
        }
    }
}

/// The fields of `/proc/PID/stat` that the runner uses.
struct ProcessStatus {
    has_exited: bool,
    parent: u32,
    /// User and system time, including that of reaped children.
    cpu_time: Duration,
}

impl ProcessStatus {
    fn read(id: u32) -> Option<ProcessStatus> {
        let stat = Stat::from_file(format!("/proc/{id}/stat")).ok()?;
        let ticks = (stat.utime + stat.stime).checked_add_signed(stat.cutime + stat.cstime)?;
        Some(ProcessStatus {
            has_exited: stat.state == 'Z',
            parent: stat.ppid.try_into().ok()?,
            cpu_time: CLOCK_TICK * u32::try_from(ticks).ok()?,
        })
    }
}

/// Derives the outcome from the exit status (`None` after a signal) and the output.
fn judge(expected_failure: Option<&str>, exit: Option<i32>, output: &str) -> Outcome {
    let skip_reason = output.lines().find_map(|line| line.strip_prefix(SKIPPED_PREFIX));
    let reported = |text: &str| output.lines().any(|line| line.starts_with(FAILED_PREFIX) && line.contains(text));
    match (expected_failure, exit) {
        (_, Some(EXIT_SKIPPED)) => Outcome::Skipped(skip_reason.unwrap_or("cannot run on this machine").to_owned()),
        (None, Some(0)) => skip_reason.map_or(Outcome::Passed, |reason| Outcome::Skipped(reason.to_owned())),
        (Some(_), Some(0)) => Outcome::Failed("the check did not detect the injected fault".to_owned()),
        (Some(text), Some(1)) if reported(text) => Outcome::Passed,
        (Some(text), Some(1)) => Outcome::Failed(format!("the check failed, but not with {text:?}")),
        (_, Some(code)) => Outcome::Failed(format!("exit status {code}")),
        (_, None) => Outcome::Failed("killed by a signal".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_injected_fault_must_cause_the_expected_failure() {
        let expected = Some("ran 2 times");
        assert_eq!(judge(expected, Some(1), "noise\nFAILED: call 7 ran 2 times\n"), Outcome::Passed);
        for (exit, output) in [
            (Some(0), ""),
            (Some(2), "error: invalid value 'twice' for '--break <HOW>'\n"),
            (Some(1), "FAILED: the cluster was not healthy\n"),
            (Some(1), "a log line with ran 2 times\n"),
            (Some(101), "FAILED: call 7 ran 2 times\n"),
            (None, "FAILED: call 7 ran 2 times\n"),
        ] {
            assert!(matches!(judge(expected, exit, output), Outcome::Failed(_)), "{exit:?} {output:?}");
        }
    }

    #[test]
    fn a_full_or_partial_skip_is_not_a_pass() {
        let skipped = Outcome::Skipped("no Chromium".to_owned());
        assert_eq!(judge(None, Some(EXIT_SKIPPED), "SKIPPED: no Chromium\n"), skipped);
        assert_eq!(judge(None, Some(0), "part 1 passed\nSKIPPED: no Chromium\n"), skipped);
        assert!(matches!(judge(None, Some(1), "SKIPPED: no Chromium\n"), Outcome::Failed(_)));
        assert_eq!(judge(None, Some(0), ""), Outcome::Passed);
    }
}
