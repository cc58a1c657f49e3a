//! The tests of franz-go's package `kgo`, which Go fetches with the module.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde::Deserialize;

use super::endpoint::Endpoint;
use super::jobs::script;

const PACKAGE: &str = "github.com/twmb/franz-go/pkg/kgo";
const TESTS: &str = include_str!("../../kafka/franz-go-tests.txt");
const REQUIRED_HEADING: &str = "Must pass";
/// Includes the time to compile the tests.
const SUITE_TIMEOUT: Duration = Duration::from_secs(14 * 60);

/// A line of `go test -json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TestEvent {
    action: String,
    test: Option<String>,
    output: Option<String>,
}

/// Returns the names in the list, each with the heading above it.
fn listed_tests() -> BTreeMap<&'static str, &'static str> {
    let mut heading = "";
    let mut tests = BTreeMap::new();
    for line in TESTS.lines().filter(|line| !line.starts_with('#')) {
        match line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            Some(text) => heading = text,
            None => tests.extend(line.split_whitespace().map(|name| (name, heading))),
        }
    }
    tests
}

pub(super) async fn check(kafka: &Endpoint<'_>) -> Result<()> {
    let go_test = async |args: &[&str]| {
        let mut command = script("go");
        command.args(["test", "-json", "-count=1", "-vet=off"]).args(args).arg(PACKAGE);
        command.envs([("KGO_SEEDS", &*kafka.bootstrap), ("KGO_TEST_RF", "1"), ("KGO_TEST_RECORDS", "2000")]);
        let job = kafka.jobs.spawn("franz-go-tests", &mut command)?;
        job.wait(SUITE_TIMEOUT).await?;
        let events = job.json_lines::<TestEvent>()?;
        ensure!(!events.is_empty(), "go test printed nothing: {}", job.log());
        Ok(events)
    };

    // A new version of franz-go must not add tests that the list does not classify.
    let listed = listed_tests();
    let printed: Vec<String> = go_test(&["-list=^Test"]).await?.into_iter().filter_map(|it| it.output).collect();
    let existing: BTreeSet<&str> = printed.iter().map(|line| line.trim()).filter(|it| it.starts_with("Test")).collect();
    let top_level: BTreeSet<&str> = listed.keys().filter_map(|name| name.split('/').next()).collect();
    let unlisted: Vec<_> = existing.symmetric_difference(&top_level).collect();
    ensure!(unlisted.is_empty(), "franz-go-tests.txt does not match franz-go's tests: {unlisted:?}");

    let required: Vec<&str> = listed.iter().filter(|(_, it)| **it == REQUIRED_HEADING).map(|(it, _)| *it).collect();
    let selected: BTreeSet<&str> = required.iter().filter_map(|name| name.split('/').next()).collect();
    let pattern = format!("-run=^({})$", Vec::from_iter(selected).join("|"));
    let events = go_test(&[&pattern, "-parallel=4", "-timeout=10m"]).await?;
    let passed: BTreeSet<_> =
        events.iter().filter(|it| it.action == "pass").filter_map(|it| it.test.as_deref()).collect();
    let missing: Vec<_> = required.iter().filter(|name| !passed.contains(**name)).collect();
    ensure!(missing.is_empty(), "these tests failed, were skipped or did not finish: {missing:?}");
    Ok(())
}
