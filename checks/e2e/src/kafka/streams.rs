//! A word count in Kafka Streams, through a node kill. Streams must purge its repartition topic.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use weft_e2e::cluster::Cluster;
use weft_e2e::machine;

use super::Break;
use super::endpoint::{Endpoint, Record};
use super::jobs::{Job, eventually, script};
use super::node_kill::without_coordinator;

const PARTITIONS: u32 = 3;
const WORDS: usize = 20;
/// The lines that are written before the kill, and again after it. Each line has every word.
const LINES: usize = 25;

pub(super) async fn check(kafka: &Endpoint<'_>, cluster: &mut Cluster, fault: Option<Break>) -> Result<()> {
    let settings: &[&str] = if fault == Some(Break::Purge) { &["repartition.purge.interval.ms=3600000"] } else { &[] };
    count_words(kafka, cluster, "at_least_once", settings).await
}

/// Runs the application with a `processing.guarantee`. Its other settings are the defaults, except for `settings`.
pub(super) async fn count_words(
    kafka: &Endpoint<'_>,
    cluster: &mut Cluster,
    guarantee: &str,
    settings: &[&str],
) -> Result<()> {
    machine::run(script("prepare-application").arg("streams")).context("install Kafka Streams")?;
    let name = format!("streams.{guarantee}");
    let input = format!("{name}.lines");
    let output = format!("{name}.counts");
    let repartition = format!("{name}-words-repartition");
    kafka.create_topic(&input, PARTITIONS, &[]).await?;
    kafka.create_topic(&output, PARTITIONS, &[]).await?;
    let line = Vec::from_iter((0..WORDS).map(|word| format!("word{word}"))).join(" ");
    let lines = Vec::from_iter((0..LINES).map(|number| Record::new(&number.to_string(), &line)));
    kafka.write(&input, &lines).await?;

    let mut command = script("streams");
    command.args([&input, &output]).args(settings).args([
        format!("application.id={name}"),
        format!("bootstrap.servers={}", kafka.bootstrap),
        format!("processing.guarantee={guarantee}"),
        format!("state.dir={}", kafka.jobs.path(&name)),
    ]);
    let application = kafka.jobs.spawn("streams", &mut command)?;
    eventually(async || {
        application.check_running()?;
        let ends = offsets(kafka, &repartition, "latest").await?;
        ensure!(ends.iter().any(|end| *end > 0), "the repartition topic is empty");
        Ok(())
    })
    .await?;

    without_coordinator(cluster, &name, async || {
        kafka.write(&input, &lines).await?;
        let counts = eventually(async || read_counts(kafka, &application, &output).await).await?;
        let is_exact = counts.values().all(|count| *count == 2 * LINES);
        ensure!(is_exact || guarantee == "at_least_once", "words were counted more than once: {counts:?}");
        Ok(())
    })
    .await?;

    eventually(async || {
        // Streams purges only after a commit, and commits only after new input.
        kafka.write(&input, &lines[..1]).await?;
        let starts = offsets(kafka, &repartition, "earliest").await?;
        let is_purged = starts.len() == PARTITIONS as usize && starts.iter().all(|start| *start > 0);
        tokio::time::sleep(std::time::Duration::from_secs(if is_purged { 0 } else { 2 })).await;
        ensure!(is_purged, "the repartition topic was not purged: it starts at {starts:?}");
        Ok(())
    })
    .await?;
    application.check_running()?;
    application.terminate().await
}

/// Returns each word's latest count, once all have reached the number of lines.
async fn read_counts(kafka: &Endpoint<'_>, application: &Job, topic: &str) -> Result<BTreeMap<String, usize>> {
    application.check_running()?;
    let mut counts = BTreeMap::new();
    for Record { key, value, .. } in kafka.read(topic).await?.into_iter().map(|stored| stored.record) {
        counts.insert(key.unwrap_or_default(), value.unwrap_or_default().parse()?);
    }
    let is_complete = counts.len() == WORDS && counts.values().all(|count| *count >= 2 * LINES);
    ensure!(is_complete, "some words were not counted {} times: {counts:?}", 2 * LINES);
    Ok(counts)
}

/// Returns the `earliest` or `latest` offset of each partition.
pub(super) async fn offsets(kafka: &Endpoint<'_>, topic: &str, time: &str) -> Result<Vec<u64>> {
    let output = kafka.run_tool("get-offsets", &["--topic", topic, "--time", time]).await?;
    Ok(output.lines().filter_map(|line| line.rsplit(':').next()?.parse().ok()).collect())
}
