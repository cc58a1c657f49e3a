//! `weft mirror` with Apache Kafka as its source.

pub(super) mod faults;
pub(super) mod migration;
mod secure_broker;
mod word_count;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::endpoint::{Endpoint, Position, Record};
use super::jobs::{Job, TIMEOUT, eventually};
use super::streams::offsets;

const BROKER_SETTINGS: [&str; 3] =
    ["auto.create.topics.enable=false", "log.cleaner.backoff.ms=500", "group.initial.rebalance.delay.ms=0"];
/// Makes Kafka compact a topic within seconds.
const COMPACTED: [&str; 3] = ["cleanup.policy=compact", "segment.ms=100", "min.cleanable.dirty.ratio=0"];

/// A mirror with its two clusters.
#[derive(Clone)]
struct KafkaMirror<'a> {
    name: &'a str,
    kafka: &'a Endpoint<'a>,
    weft: &'a Endpoint<'a>,
    /// A client port of Weft.
    server: &'a str,
    /// The flags that describe the source.
    source: Vec<String>,
}

impl<'a> KafkaMirror<'a> {
    fn with(&self, flags: &[&str]) -> KafkaMirror<'a> {
        let mut mirror = self.clone();
        mirror.source.extend(flags.iter().map(|flag| (*flag).to_owned()));
        mirror
    }

    fn start(&self, arguments: &[&str]) -> Result<Job> {
        let mut command = weft_e2e::cluster::command()?;
        command
            .args(["--server", self.server, "mirror"])
            .args(arguments)
            .args(["--name", self.name])
            .args(&self.source);
        self.weft.jobs.spawn(&format!("mirror-{}", self.name), &mut command)
    }

    fn run(&self) -> Result<Job> {
        self.start(&["run", "--interval", "1s"])
    }

    fn switch(&self) -> Result<Job> {
        self.start(&["switch", "--drain", "2s"])
    }

    /// Waits until the topics have the same records and offsets in both clusters.
    async fn await_copies(&self, process: &Job, topics: &[&str]) -> Result<()> {
        for topic in topics {
            // An exit is final, so it must not be retried.
            let copied = eventually(async || match process.check_running() {
                Ok(()) => self.compare(topic).await.map(Ok),
                exited => Ok(exited),
            });
            copied.await.with_context(|| format!("the mirror logged {:?}", process.log()))??;
        }
        Ok(())
    }

    async fn compare(&self, topic: &str) -> Result<()> {
        for time in ["latest", "earliest"] {
            let copied = offsets(self.weft, topic, time).await?;
            let original = offsets(self.kafka, topic, time).await?;
            ensure!(
                copied == original && !copied.is_empty(),
                "the {time} offsets of {topic} are {copied:?}, not {original:?}"
            );
        }
        let original = sorted_records(self.kafka, topic).await?;
        let copied = sorted_records(self.weft, topic).await?;
        ensure!(copied.len() == original.len(), "{topic} has {} of {} records", copied.len(), original.len());
        let difference = original.iter().zip(&copied).find(|(original, copy)| original != copy);
        ensure!(difference.is_none(), "a record of {topic} differs: {difference:?}");
        Ok(())
    }

    /// Runs the mirror until a field of its status contains `text`. The process must keep running.
    async fn expect_status(&self, field: &str, text: &str) -> Result<()> {
        let process = self.run()?;
        eventually(async || {
            let status: Value =
                serde_json::from_str(&self.weft.jobs.weft(self.server, &["mirror", "status", "--json"]).await?)?;
            let mirror = status["mirrors"].as_array().into_iter().flatten().find(|mirror| mirror["name"] == self.name);
            ensure!(mirror.is_some_and(|it| it[field].to_string().contains(text)), "{field} lacks {text:?}: {status}");
            Ok(())
        })
        .await?;
        process.check_running()
    }
}

async fn expect_failure(job: Job, reason: &str) -> Result<()> {
    let output = job.failure(TIMEOUT).await?;
    ensure!(output.contains(reason), "the mirror did not report {reason:?}: {output}");
    Ok(())
}

async fn sorted_records(endpoint: &Endpoint<'_>, topic: &str) -> Result<Vec<(Position, Record)>> {
    let mut records = Vec::from_iter(endpoint.read(topic).await?.into_iter().map(|it| (it.position, it.record)));
    records.sort_by_key(|(position, _)| *position);
    Ok(records)
}

/// Writes one record for each of ten keys.
async fn write_ten(endpoint: &Endpoint<'_>, topic: &str) -> Result<Vec<Position>> {
    endpoint.write(topic, &Vec::from_iter((0..10).map(|key| Record::new(&key.to_string(), "value")))).await
}

/// Overwrites keys until compaction has removed the record at `offset`.
async fn compact_away(kafka: &Endpoint<'_>, topic: &str, offset: u64) -> Result<()> {
    eventually(async || {
        write_ten(kafka, topic).await?;
        ensure!(kafka.read(topic).await?.iter().all(|it| it.position.offset != offset), "Kafka does not compact");
        Ok(())
    })
    .await
}

async fn delete_below(kafka: &Endpoint<'_>, topic: &str, offset: usize) -> Result<()> {
    let offsets = json!({"version": 1, "partitions": [{"topic": topic, "partition": 0, "offset": offset}]});
    let file = kafka.jobs.write_file(&format!("delete-{topic}.json"), &offsets.to_string())?;
    let output = kafka.run_tool("delete-records", &["--offset-json-file", &file]).await?;
    ensure!(output.contains("low_watermark"), "no records of {topic} were deleted: {output}");
    Ok(())
}
