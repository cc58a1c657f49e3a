//! sarama produces and consumes through a node kill, with and without negotiating API versions.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use weft_e2e::cluster::Cluster;
use weft_e2e::machine;

use super::endpoint::{Endpoint, Position};
use super::jobs::{Job, eventually, script};
use super::node_kill::without_coordinator;
use super::{Break, all_of};

/// Values of `Config.Version`: its default, one without flexible API versions, the first with them, and the highest.
/// Below the default, the program does not negotiate API versions, but derives them from this setting.
const VERSIONS: [&str; 4] = ["default", "2.1.0", "2.4.0", "4.3.1"];
const PARTITIONS: usize = 3;

#[derive(Deserialize)]
struct Event {
    event: String,
    #[serde(flatten)]
    position: Position,
    value: String,
}

pub(super) async fn check(kafka: &Endpoint<'_>, cluster: &mut Cluster, fault: Option<Break>) -> Result<()> {
    machine::run(script("prepare-application").arg("sarama")).context("build the sarama program")?;
    let first_offset = if fault == Some(Break::Skip) { "newest" } else { "oldest" };
    let mut jobs = Vec::new();
    for version in VERSIONS {
        let arguments = [kafka.bootstrap.as_str(), &name(version), version, first_offset];
        jobs.push((version, kafka.jobs.spawn("sarama", script("sarama").args(arguments))?));
    }
    let all_progress = async || all_of(jobs.iter().map(|(version, job)| (*version, progresses(job)))).await;
    all_progress().await?;
    without_coordinator(cluster, &name(VERSIONS[0]), &all_progress).await?;

    for (version, job) in &jobs {
        job.terminate().await?;
        let consumed = records(job, "consumed")?;
        let committed = kafka.group_offsets(&name(version)).await?;
        let is_committed = |(position, _): &(Position, String)| {
            committed.get(&position.partition).is_some_and(|offset| offset.committed > position.offset)
        };
        ensure!(consumed.iter().all(is_committed), "{version}: not all consumed records were committed: {committed:?}");
    }
    Ok(())
}

/// Returns the name of a program's topic and group.
fn name(version: &str) -> String {
    format!("sarama.{version}")
}

fn records(job: &Job, event: &str) -> Result<BTreeSet<(Position, String)>> {
    let events = job.json_lines::<Event>()?.into_iter();
    Ok(events.filter(|it| it.event == event).map(|it| (it.position, it.value)).collect())
}

/// Waits for new records in every partition, and until all acknowledged ones have been consumed.
async fn progresses(job: &Job) -> Result<()> {
    let before = records(job, "acknowledged")?;
    let acknowledged = eventually(async || {
        job.check_running()?;
        let now = records(job, "acknowledged")?;
        let partitions = BTreeSet::from_iter(now.difference(&before).map(|(position, _)| position.partition));
        ensure!(partitions.len() == PARTITIONS, "only the partitions {partitions:?} have new records: {}", job.log());
        Ok(now)
    })
    .await?;
    eventually(async || {
        let consumed = records(job, "consumed")?;
        let missing = acknowledged.difference(&consumed).next();
        ensure!(missing.is_none(), "sarama did not consume {missing:?}");
        Ok(())
    })
    .await
}
