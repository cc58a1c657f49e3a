//! Runs stages concurrently, within the machine's capacity and in the order of their prerequisites.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::child::RunningStage;
use super::stage::{Load, Stage};
use super::summary::{Outcome, StageResult, Summary};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// After this long without output, the runner lists the running stages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(120);

/// The total weight of the stages that may run at once. Two cores run three light stages, or one light and one heavy.
pub(super) fn capacity(cores: usize) -> usize {
    (cores * 3 / 2).max(weight(Load::Heavy))
}

fn weight(load: Load) -> usize {
    match load {
        Load::Negligible | Load::Background | Load::Exclusive => 0,
        Load::Light => 1,
        Load::Heavy => 2,
    }
}

/// Whether a stage may start next to the `running` ones. A `capacity` of `None` allows one stage at a time.
fn fits(load: Load, running: &[Load], capacity: Option<usize>) -> bool {
    let Some(capacity) = capacity else { return running.is_empty() };
    if load == Load::Exclusive || running.contains(&Load::Exclusive) {
        return running.is_empty();
    }
    if load == Load::Background {
        // One per core is enough to use all idle time. More would only delay each other's results.
        return running.iter().filter(|other| **other == load).count() < (capacity * 2).div_ceil(3);
    }
    running.iter().copied().map(weight).sum::<usize>() + weight(load) <= capacity
}

/// Runs all stages, and continues after failures. Of the stages that are ready and fit, the earliest starts first.
///
/// A `capacity` of `None` allows one stage at a time.
pub(super) fn run(stages: &[Stage], capacity: Option<usize>, log_directory: &Path) -> Result<Summary> {
    std::fs::create_dir_all(log_directory).with_context(|| format!("create {}", log_directory.display()))?;
    println!("running {} stages; logs are in {}", stages.len(), log_directory.display());
    let mut summary = Summary::start();
    let mut waiting: Vec<&Stage> = stages.iter().collect();
    let mut running: Vec<RunningStage> = Vec::new();
    let mut last_output = Instant::now();

    // Terminates because every stage has a timeout.
    while !waiting.is_empty() || !running.is_empty() {
        for stage in std::mem::take(&mut waiting) {
            let loads: Vec<Load> = running.iter().map(|other| other.stage.load).collect();
            if stage.prerequisites().any(|name| summary.outcome(name).is_none()) {
                waiting.push(stage);
            } else if let Some(name) = stage.needs.iter().find(|name| summary.outcome(name) != Some(&Outcome::Passed)) {
                let outcome = Outcome::Skipped(format!("requires the stage {name:?}, which did not pass"));
                summary.record(StageResult::not_run(&stage.name, outcome));
            } else if fits(stage.load, &loads, capacity) {
                summary.announce(&format!("{}: started", stage.name));
                match RunningStage::start(stage, log_directory) {
                    Ok(started) => running.push(started),
                    Err(error) => {
                        summary.record(StageResult::not_run(&stage.name, Outcome::Failed(format!("{error:#}"))))
                    }
                }
            } else {
                waiting.push(stage);
            }
        }
        let stuck = waiting.first().filter(|_| running.is_empty()).map(|stage| &stage.name);
        ensure!(stuck.is_none(), "the stage {stuck:?} requires a stage that does not precede it");

        std::thread::sleep(POLL_INTERVAL);
        for mut stage in std::mem::take(&mut running) {
            match stage.poll()? {
                Some(result) => {
                    summary.record(result);
                    last_output = Instant::now();
                }
                None => running.push(stage),
            }
        }
        if last_output.elapsed() > PROGRESS_INTERVAL {
            let names: Vec<&str> = running.iter().map(|other| other.stage.name.as_str()).collect();
            summary.announce(&format!("still running: {}", names.join(", ")));
            last_output = Instant::now();
        }
    }
    Ok(summary)
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::Load::{Background, Exclusive, Heavy, Light};
    use super::*;

    fn shell(name: &str, script: &str) -> Stage {
        Stage::new(name, Light, "sh", &["-c", script])
    }

    fn scratch_directory(test: &str) -> PathBuf {
        std::env::temp_dir().join(format!("weft-xtask-{test}-{}", std::process::id()))
    }

    #[test]
    fn two_cores_never_run_two_heavy_stages() {
        let two_cores = Some(capacity(2));
        assert!(fits(Light, &[Heavy, Background], two_cores));
        assert!(fits(Background, &[Heavy, Light], two_cores));
        assert!(!fits(Heavy, &[Heavy], two_cores));
        assert!(fits(Background, &[Background], two_cores));
        assert!(!fits(Background, &[Background, Background], two_cores));
        assert!(!fits(Light, &[Light, Light, Light], two_cores));
        assert!(fits(Heavy, &[], Some(capacity(1))));
    }

    #[test]
    fn exclusive_and_serial_stages_run_alone() {
        assert!(fits(Exclusive, &[], Some(100)));
        assert!(!fits(Exclusive, &[Background], Some(100)));
        assert!(!fits(Background, &[Exclusive], Some(100)));
        assert!(!fits(Light, &[Light], None));
    }

    #[test]
    fn continues_after_a_failure_and_skips_its_dependents() -> Result<()> {
        let directory = scratch_directory("continues");
        let stages = [
            shell("broken", "echo the cause; exit 3"),
            shell("dependent", "true").needs("broken"),
            shell("later", "true").after("broken"),
            Stage::new("missing", Light, "weft-no-such-program", &[]),
        ];
        let summary = run(&stages, Some(3), &directory)?;
        assert_eq!(summary.outcome("broken"), Some(&Outcome::Failed("exit status 3".to_owned())));
        assert!(matches!(summary.outcome("dependent"), Some(Outcome::Skipped(_))));
        assert_eq!(summary.outcome("later"), Some(&Outcome::Passed));
        assert!(summary.has_failures());
        assert!(summary.to_string().contains("broken: FAILED: exit status 3\n    | the cause\n"), "{summary}");
        assert!(summary.to_string().ends_with("\n1 passed, 2 failed, 1 skipped\n"), "{summary}");
        Ok(std::fs::remove_dir_all(directory)?)
    }

    #[test]
    fn stages_run_concurrently() -> Result<()> {
        let directory = scratch_directory("concurrent");
        // Each waits for the other's output, so neither can finish alone.
        let waits_for = |name: &str, other: &str| {
            let log = directory.join(format!("{other}.log"));
            shell(name, &format!("echo up; until [ -s '{}' ]; do sleep 0.1; done", log.display())).timeout_minutes(1)
        };
        let summary = run(&[waits_for("a", "b"), waits_for("b", "a")], Some(2), &directory)?;
        assert!(!summary.has_failures(), "{summary}");
        Ok(std::fs::remove_dir_all(directory)?)
    }

    #[test]
    fn a_timeout_fails_the_stage_and_kills_its_descendants() -> Result<()> {
        let directory = scratch_directory("timeout");
        let stage = Stage { timeout: Duration::from_secs(3), ..shell("slow", "sleep 600 & echo $!; wait") };
        let summary = run(&[stage], Some(1), &directory)?;
        assert_eq!(summary.outcome("slow"), Some(&Outcome::Failed("timed out after 3 s".to_owned())));

        let descendant = std::fs::read_to_string(directory.join("slow.log"))?.trim().parse::<u32>()?;
        let is_dead = || std::fs::read(format!("/proc/{descendant}/cmdline")).unwrap_or_default().is_empty();
        let deadline = Instant::now() + Duration::from_secs(60);
        while !is_dead() {
            ensure!(Instant::now() < deadline, "the stage's child process is still running");
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(std::fs::remove_dir_all(directory)?)
    }

    #[test]
    fn an_injected_fault_leaves_temporary_files_only_if_its_stage_fails() -> Result<()> {
        let directory = scratch_directory("fault-files");
        let check = shell("check", "mktemp; echo 'FAILED: an event was lost'; exit 1");
        run(&[check.with_fault("drop", "lost"), check.with_fault("repeat", "twice")], Some(2), &directory)?;
        let file_of = |fault: &str| -> Result<PathBuf> {
            let log = std::fs::read_to_string(directory.join(format!("check-break-{fault}.log")))?;
            Ok(log.lines().next().context("the log is empty")?.into())
        };
        assert!(!file_of("drop")?.exists());
        let kept = file_of("repeat")?;
        assert!(kept.exists());

        std::fs::remove_file(&kept)?;
        std::fs::remove_dir(kept.parent().context("the file has no directory")?)?;
        Ok(std::fs::remove_dir_all(directory)?)
    }

    #[test]
    fn rejects_an_unknown_prerequisite() -> Result<()> {
        let directory = scratch_directory("unknown");
        assert!(run(&[shell("orphan", "true").needs("absent")], Some(1), &directory).is_err());
        Ok(std::fs::remove_dir_all(directory)?)
    }
}
