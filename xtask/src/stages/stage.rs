//! The description of one stage, and the selection of stages by name.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};

/// The time limit of a stage that does not set its own.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(15 * 60);

/// How much of the machine a stage needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Load {
    /// Waits for the network, or finishes within seconds. Not counted.
    Negligible,
    /// CPU-bound and independent of real time. Runs at the lowest priority, on CPU time that other stages leave unused.
    Background,
    /// Mostly waits.
    Light,
    /// Keeps at least one core busy.
    Heavy,
    /// Measures latency or saturates the machine. No other stage runs at the same time.
    Exclusive,
}

/// A command, and the conditions under which it runs and passes.
#[derive(Clone, Debug)]
pub(super) struct Stage {
    pub(super) name: String,
    pub(super) program: PathBuf,
    pub(super) args: Vec<String>,
    pub(super) variables: Vec<(&'static str, String)>,
    pub(super) load: Load,
    /// Stages that must pass first.
    pub(super) needs: Vec<&'static str>,
    /// Stages that must finish first, with any outcome.
    pub(super) after: Vec<&'static str>,
    pub(super) timeout: Duration,
    /// If set, the stage passes only if the command reports a failure that contains this text.
    pub(super) expected_failure: Option<&'static str>,
}

impl Stage {
    pub(super) fn new(name: &str, load: Load, program: impl Into<PathBuf>, args: &[&str]) -> Stage {
        Stage {
            name: name.to_owned(),
            program: program.into(),
            args: args.iter().map(|argument| (*argument).to_owned()).collect(),
            variables: Vec::new(),
            load,
            needs: Vec::new(),
            after: Vec::new(),
            timeout: TIMEOUT_DEFAULT,
            expected_failure: None,
        }
    }

    pub(super) fn needs(mut self, stage: &'static str) -> Stage {
        self.needs.push(stage);
        self
    }

    pub(super) fn after(mut self, stage: &'static str) -> Stage {
        self.after.push(stage);
        self
    }

    pub(super) fn timeout_minutes(mut self, minutes: u64) -> Stage {
        self.timeout = Duration::from_secs(minutes * 60);
        self
    }

    pub(super) fn variable(mut self, name: &'static str, value: &str) -> Stage {
        self.variables.push((name, value.to_owned()));
        self
    }

    /// Returns this stage with the fault `fault` injected. It passes only if the check then reports `failure`.
    pub(super) fn with_fault(&self, fault: &str, failure: &'static str) -> Stage {
        let mut stage = self.clone();
        stage.name = format!("{} break {fault}", self.name);
        stage.args.extend(["--break".to_owned(), fault.to_owned()]);
        stage.expected_failure = Some(failure);
        stage
    }

    /// Whether `pattern` is the stage's name, or its first words.
    fn matches(&self, pattern: &str) -> bool {
        self.name.strip_prefix(pattern).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
    }

    /// Whether the stage matches one of `only`, unless that is empty, and none of `exclude`.
    fn is_selected(&self, only: &[String], exclude: &[String]) -> bool {
        let matches_any = |patterns: &[String]| patterns.iter().any(|pattern| self.matches(pattern));
        (only.is_empty() || matches_any(only)) && !matches_any(exclude)
    }

    pub(super) fn prerequisites(&self) -> impl Iterator<Item = &'static str> {
        self.needs.iter().chain(&self.after).copied()
    }
}

/// Keeps the stages that match `only` (all, if it is empty) and not `exclude`, and their prerequisites.
///
/// # Errors
/// A pattern matches no stage, or no stage is left. Either would otherwise look like a passing run.
pub(super) fn select(stages: Vec<Stage>, only: &[String], exclude: &[String]) -> Result<Vec<Stage>> {
    for pattern in only.iter().chain(exclude) {
        ensure!(stages.iter().any(|stage| stage.matches(pattern)), "no stage matches {pattern:?}; see --list");
    }
    let stages = with_prerequisites(stages, |stage| stage.is_selected(only, exclude));
    ensure!(!stages.is_empty(), "--only and --exclude leave no stage to run");
    Ok(stages)
}

/// Keeps the stages that `is_wanted` accepts, and their prerequisites.
pub(super) fn with_prerequisites(mut stages: Vec<Stage>, is_wanted: impl Fn(&Stage) -> bool) -> Vec<Stage> {
    let mut selected = BTreeSet::new();
    // Prerequisites precede the stages that require them, so one backward pass finds them all.
    for stage in stages.iter().rev() {
        if is_wanted(stage) || selected.contains(&stage.name) {
            selected.insert(stage.name.clone());
            selected.extend(stage.prerequisites().map(str::to_owned));
        }
    }
    stages.retain(|stage| selected.contains(&stage.name));
    stages
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(only: &[&str], exclude: &[&str]) -> Result<Vec<String>> {
        let stage = |name| Stage::new(name, Load::Light, "true", &[]);
        let stages = vec![
            stage("fmt"),
            stage("build"),
            stage("tools").needs("build"),
            stage("e2e http").after("tools"),
            stage("e2e https").after("tools"),
        ];
        let owned = |patterns: &[&str]| patterns.iter().map(|pattern| (*pattern).to_owned()).collect::<Vec<_>>();
        Ok(select(stages, &owned(only), &owned(exclude))?.into_iter().map(|stage| stage.name).collect())
    }

    #[test]
    fn selects_by_whole_words_and_adds_prerequisites() -> Result<()> {
        assert_eq!(selected(&["e2e http"], &[])?, ["build", "tools", "e2e http"]);
        assert_eq!(selected(&["e2e"], &["build"])?, ["build", "tools", "e2e http", "e2e https"]);
        assert_eq!(selected(&[], &["e2e", "tools"])?, ["fmt", "build"]);
        Ok(())
    }

    #[test]
    fn rejects_a_selection_that_matches_nothing() {
        assert!(selected(&["fmt", "e2e htt"], &[]).is_err());
        assert!(selected(&["fmt"], &["fmt"]).is_err());
    }
}
