//! An exactly-once Streams application that moves between clusters.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use weft_e2e::machine;

use crate::kafka::endpoint::{Endpoint, Record};
use crate::kafka::jobs::{Job, eventually, script};

const INPUT: &str = "app.lines";
pub(super) const OUTPUT: &str = "app.counts";
/// The line that each round repeats. The second omits words, whose counts the third can restore only from the first round's changelog.
const ROUNDS: [&str; 3] = ["one two three four five six", "one two three", "one two three four five six"];
const LINES: usize = 10;

pub(super) async fn prepare(kafka: &Endpoint<'_>) -> Result<()> {
    machine::run(script("prepare-application").arg("streams")).context("install Kafka Streams")?;
    kafka.create_topic(INPUT, 2, &[]).await?;
    kafka.create_topic(OUTPUT, 2, &[]).await
}

/// Writes one round of input. The first round is 1.
pub(super) async fn write_round(cluster: &Endpoint<'_>, round: usize) -> Result<()> {
    let lines = Vec::from_iter((0..LINES).map(|number| Record::new(&number.to_string(), ROUNDS[round - 1])));
    cluster.write(INPUT, &lines).await.map(drop)
}

/// Starts the application with the local state of that name. Returns once it has counted each word of `rounds` exactly once.
pub(super) async fn count(cluster: &Endpoint<'_>, state: &str, rounds: usize) -> Result<Job> {
    let mut command = script("streams");
    command.args([INPUT, OUTPUT, "application.id=app", "processing.guarantee=exactly_once_v2"]);
    command.args(["statestore.cache.max.bytes=0", "session.timeout.ms=10000", "transaction.timeout.ms=60000"]);
    command.arg(format!("bootstrap.servers={}", cluster.bootstrap));
    command.arg(format!("state.dir={}", cluster.jobs.path(state)));
    let application = cluster.jobs.spawn("streams", &mut command)?;

    let mut expected: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for word in ROUNDS[..rounds].iter().flat_map(|line| line.split(' ')) {
        let counts = expected.entry(word.to_owned()).or_default();
        counts.extend(counts.len() + 1..=counts.len() + LINES);
    }
    let total: usize = expected.values().map(Vec::len).sum();

    let records = eventually(async || {
        application.check_running()?;
        let records = cluster.read(OUTPUT).await?;
        ensure!(records.len() >= total, "the application wrote {} counts", records.len());
        Ok(records)
    });
    let mut counts: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for Record { key, value, .. } in records.await?.into_iter().map(|stored| stored.record) {
        counts.entry(key.unwrap_or_default()).or_default().push(value.unwrap_or_default().parse()?);
    }
    ensure!(counts == expected, "the counts did not continue: {counts:?}");
    Ok(application)
}
