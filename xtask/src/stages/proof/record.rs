//! The release candidate, and the results of all stages that have run.
//!
//! The record is a text file in the user's cache directory, so it survives `cargo clean`, and holds for every checkout. Lines are
//! only appended. A line is `candidate COMMIT` or `HASH passed|failed SECONDS COMMIT STAGE`, where the hash covers the stage's inputs.

use std::fmt;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

const HASH_DIGITS: usize = 64;
/// The duration that is assumed for a stage that has never passed.
const SECONDS_DEFAULT: u64 = 60;

/// One run of a stage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StageRun {
    pub(super) hash: String,
    pub(super) passed: bool,
    pub(super) seconds: u64,
    pub(super) commit: String,
    pub(super) stage: String,
}

impl StageRun {
    fn parse(line: &str) -> Option<StageRun> {
        let mut words = line.split_whitespace();
        let hash = words.next().filter(|hash| hash.len() == HASH_DIGITS && is_hexadecimal(hash))?.to_owned();
        let passed = words.next().filter(|result| ["passed", "failed"].contains(result))? == "passed";
        let seconds = words.next()?.parse().ok()?;
        let commit = words.next()?.to_owned();
        let stage = Vec::from_iter(words).join(" ");
        (!stage.is_empty()).then_some(StageRun { hash, passed, seconds, commit, stage })
    }
}

impl fmt::Display for StageRun {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let StageRun { hash, passed, seconds, commit, stage } = self;
        write!(formatter, "{hash} {} {seconds} {commit} {stage}", if *passed { "passed" } else { "failed" })
    }
}

/// The contents of the record's file.
pub(super) struct ProofRecord {
    file: PathBuf,
    candidate: Option<String>,
    /// Oldest first.
    runs: Vec<StageRun>,
}

impl ProofRecord {
    pub(super) fn open(file: PathBuf) -> Result<ProofRecord> {
        let text = if file.exists() { fs::read_to_string(&file)? } else { String::new() };
        let (candidate, runs) = parse(&text).with_context(|| format!("read {}", file.display()))?;
        Ok(ProofRecord { file, candidate, runs })
    }

    pub(super) fn candidate(&self) -> Option<&str> {
        self.candidate.as_deref()
    }

    pub(super) fn freeze(&mut self, commit: &str) -> Result<()> {
        self.append(&format!("candidate {commit}\n"))?;
        self.candidate = Some(commit.to_owned());
        Ok(())
    }

    pub(super) fn add(&mut self, run: StageRun) -> Result<()> {
        self.append(&format!("{run}\n"))?;
        self.runs.push(run);
        Ok(())
    }

    /// Returns the last run with these inputs, if it passed.
    pub(super) fn pass(&self, hash: &str) -> Option<&StageRun> {
        self.runs.iter().rfind(|run| run.hash == hash).filter(|run| run.passed)
    }

    /// Estimates how many seconds of running a stage it takes to find a failure. Returns 0 if its last run failed.
    pub(super) fn seconds_per_failure(&self, stage: &str) -> u64 {
        let runs: Vec<&StageRun> = self.runs.iter().filter(|run| run.stage == stage).collect();
        let seconds = match runs.last() {
            Some(last) if !last.passed => return 0,
            Some(last) => last.seconds.max(1),
            None => SECONDS_DEFAULT,
        };
        // Laplace's rule of succession: a stage without a history fails every second time.
        let failures = runs.iter().filter(|run| !run.passed).count() as u64;
        seconds.saturating_mul(runs.len() as u64 + 2) / (failures + 1)
    }

    /// Returns the candidate, and the passes with these hashes.
    pub(super) fn export(&self, hashes: impl IntoIterator<Item = String>) -> String {
        let candidate = self.candidate.iter().map(|commit| format!("candidate {commit}\n"));
        candidate.chain(hashes.into_iter().filter_map(|hash| Some(format!("{}\n", self.pass(&hash)?)))).collect()
    }

    /// Adopts the output of [`Self::export`], except for stages that have run here. Changes nothing if a line is invalid.
    pub(super) fn import(&mut self, text: &str) -> Result<()> {
        let (candidate, runs) = parse(text)?;
        self.freeze(&candidate.context("the file names no candidate; create it with --export")?)?;
        for run in runs {
            if self.runs.iter().all(|local| local.hash != run.hash) {
                self.add(run)?;
            }
        }
        Ok(())
    }

    fn append(&self, line: &str) -> Result<()> {
        let file = OpenOptions::new().create(true).append(true).open(&self.file);
        file.and_then(|mut file| file.write_all(line.as_bytes()))
            .with_context(|| format!("write {}", self.file.display()))
    }
}

fn parse(text: &str) -> Result<(Option<String>, Vec<StageRun>)> {
    let mut candidate = None;
    let mut runs = Vec::new();
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
    for (line, number) in text.split(['\r', '\n']).map(str::trim).zip(1..).filter(|(line, _)| !line.is_empty()) {
        match line.strip_prefix("candidate ") {
            Some(commit) => {
                ensure!(is_hexadecimal(commit), "line {number} does not name a commit");
                candidate = Some(commit.to_owned());
            }
            None => runs.push(StageRun::parse(line).with_context(|| format!("line {number} is not a stage's result"))?),
        }
    }
    Ok((candidate, runs))
}

fn is_hexadecimal(text: &str) -> bool {
    text.bytes().all(|digit| digit.is_ascii_hexdigit())
}
