//! Kafka clients follow a switch to a standby and back, without a restart and with exact totals.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, KAFKA_LISTENER, SMALL_DATA_DIRS};

use super::endpoint::{Endpoint, KafkaClient};
use super::jobs::{Job, JobRunner, eventually};

const TOPICS: [&str; 3] = ["numbers", "copies", "results"];
const FOLLOW_TIME_MAX: Duration = Duration::from_secs(10);

/// An idempotent producer, two transactional workers and a consumer, which know only the first cluster.
struct Pipeline {
    producer: Job,
    workers: [Job; 2],
    consumer: Job,
}

pub(super) async fn check(jobs: &JobRunner) -> Result<()> {
    let variables = [&SMALL_DATA_DIRS[..], &[KAFKA_LISTENER, ("WEFT_RAFT__SHARDS", "4")]].concat();
    let mut primary = Cluster::start_with(3, &variables).await?;
    let mut standby = Cluster::start_with(2, &variables).await?;
    let outcome = switch_there_and_back(jobs, &primary, &standby).await;
    outcome.with_context(|| {
        format!("the nodes' files stay in {} and {}", primary.keep().display(), standby.keep().display())
    })
}

async fn switch_there_and_back(jobs: &JobRunner, primary: &Cluster, standby: &Cluster) -> Result<()> {
    let kafka = Endpoint::new(jobs, &primary.kafka_addresses());
    for topic in TOPICS {
        kafka.create_topic(topic, 3, &[]).await?;
    }
    let pipeline = Pipeline::start(&kafka)?;
    pipeline.wait_for_new_result().await?;

    for (source, target) in [(primary, standby), (standby, primary)] {
        let [from, to] = [source, target].map(|cluster| cluster.addresses().join(","));
        let _mirror = jobs.spawn_weft(&to, &["mirror", "run", "--from", &from])?;
        eventually(async || {
            let status: Value = serde_json::from_str(&jobs.weft(&to, &["--json", "mirror", "status"]).await?)?;
            ensure!(status["mirrors"][0]["cut_ms"].as_i64() > Some(0), "the mirror has no cut: {status}");
            Ok(())
        })
        .await?;

        let began = Instant::now();
        jobs.weft(&to, &["mirror", "switch", "--from", &from]).await?;
        let switched = Instant::now();
        pipeline.wait_for_new_result().await?;
        let followed = switched.elapsed();
        eprintln!("the switch took {:.1?}, and all clients followed within {followed:.1?}", switched - began);
        ensure!(followed < FOLLOW_TIME_MAX, "the clients followed only after {followed:.1?}");
    }

    let last = pipeline.wait_for_new_result().await?;
    eventually(async || {
        for topic in TOPICS {
            let values = kafka.read(topic).await?.into_iter().map(|stored| stored.record.value.unwrap_or_default());
            check_each_once(topic, values.map(|value| value.parse()).collect::<Result<_, _>>()?, last)?;
        }
        check_each_once("the consumer", pipeline.consumed()?, last)
    })
    .await
}

fn check_each_once(subject: &str, mut numbers: Vec<u64>, last: u64) -> Result<()> {
    numbers.retain(|number| *number <= last);
    numbers.sort_unstable();
    let wrong = numbers.iter().zip(0..).find(|(number, expected)| **number != *expected);
    ensure!(numbers.iter().copied().eq(0..=last), "{subject} does not have each number up to {last} once: {wrong:?}");
    Ok(())
}

impl Pipeline {
    fn start(kafka: &Endpoint<'_>) -> Result<Pipeline> {
        let [numbers, copies, results] = TOPICS;
        let settings = json!({"isolation.level": "read_committed"});
        Ok(Pipeline {
            producer: kafka.start(KafkaClient::Java, json!({"action": "load", "topic": numbers}))?,
            workers: [
                kafka.start(
                    KafkaClient::Confluent,
                    json!({"action": "copy", "topic": numbers, "destination": copies}),
                )?,
                kafka.start(KafkaClient::Java, json!({"action": "copy", "topic": copies, "destination": results}))?,
            ],
            consumer: kafka.start(
                KafkaClient::Confluent,
                json!({"action": "member", "topic": results, "group": "reader", "settings": settings}),
            )?,
        })
    }

    fn consumed(&self) -> Result<Vec<u64>> {
        let lines = self.consumer.json_lines::<Value>()?;
        Ok(lines.iter().filter_map(|line| line["consumed"].as_str()?.parse().ok()).collect())
    }

    /// Waits until a number that has no receipt yet has passed all clients, and returns it.
    async fn wait_for_new_result(&self) -> Result<u64> {
        let receipts = self.producer.json_lines::<Value>()?;
        let failed = receipts.iter().find(|receipt| !receipt["error"].is_null());
        ensure!(failed.is_none(), "a record failed: {failed:?}");
        let numbers = receipts.iter().filter_map(|receipt| receipt["value"].as_str()?.parse::<u64>().ok());
        let next = numbers.max().map_or(0, |last| last + 1);
        eventually(async || {
            self.workers.iter().try_for_each(Job::check_running)?;
            ensure!(self.consumed()?.contains(&next), "number {next} has not arrived");
            Ok(next)
        })
        .await
    }
}
