//! Kafka's verifiable producer and consumers, and an idempotent producer, through `kill -9` and a rolling restart.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use weft_e2e::cluster::Cluster;
use weft_kafka_wire::messages::init_producer_id::InitProducerIdRequest;

use super::Break;
use super::batch::WireBatch;
use super::connection::{KafkaConnection, KafkaError};
use super::endpoint::{Endpoint, KafkaClient, Position};
use super::jobs::{GroupProtocol, Job, JobRunner, TIMEOUT, eventually};
use super::node_kill::find_coordinator;
use crate::rolling_restart;

const VERIFIABLE_TOPIC: &str = "failover.verifiable";
const IDEMPOTENT_TOPIC: &str = "failover.idempotent";
const RETRY_TOPIC: &str = "failover.retry";
const GROUP: &str = "failover";
const PARTITIONS: u32 = 6;

/// Values by position.
type Log = BTreeMap<Position, String>;

pub(super) async fn check(kafka: &Endpoint<'_>, cluster: &mut Cluster, fault: Option<Break>) -> Result<()> {
    for topic in [VERIFIABLE_TOPIC, IDEMPOTENT_TOPIC, RETRY_TOPIC] {
        kafka.create_topic(topic, PARTITIONS, &[]).await?;
    }
    let load = Load::start(kafka).await?;
    let rebalances = load.rebalances()?;

    let addresses = cluster.kafka_addresses();
    let coordinator = find_coordinator(&addresses, GROUP).await?;
    let batch = SentBatch::send(&addresses[coordinator]).await?;
    cluster.kill(coordinator)?;
    load.wait_for_progress().await.context("after kill -9")?;
    batch.retry(&addresses[(coordinator + 1) % addresses.len()], fault).await?;
    cluster.start_node(coordinator)?;
    cluster.wait_healthy(TIMEOUT).await?;

    rolling_restart::restart(false, cluster).await?;
    load.wait_for_progress().await.context("after the rolling restart")?;

    if fault == Some(Break::Rebalance) {
        let third = start_consumer(kafka)?;
        eventually(async || events(&third, "partitions_assigned")?.pop().context("no assignment")).await?;
    }
    let now = load.rebalances()?;
    ensure!(now == rebalances, "the group rebalanced: its members reported {rebalances:?}, and then {now:?}");
    load.check_verifiable(kafka, fault).await?;
    load.check_idempotent(kafka).await
}

/// Runs the load through one address while `inject` causes a lasting fault, and afterwards checks every record.
pub(crate) async fn check_through(address: &str, inject: impl Future<Output = Result<()>>) -> Result<()> {
    let mut directory = TempDir::with_prefix("weft-e2e-kafka-")?;
    // The errors name the jobs' files, so only a success removes them.
    directory.disable_cleanup(true);
    let jobs = JobRunner::new(directory.path(), GroupProtocol::Classic)?;
    let kafka = Endpoint::new(&jobs, &[address.to_owned()]);
    for topic in [VERIFIABLE_TOPIC, IDEMPOTENT_TOPIC] {
        kafka.create_topic(topic, PARTITIONS, &[]).await?;
    }
    let load = Load::start(&kafka).await?;

    inject.await?;
    load.wait_for_progress().await.context("Kafka's clients")?;
    load.check_verifiable(&kafka, None).await?;
    load.check_idempotent(&kafka).await?;
    directory.disable_cleanup(false);
    Ok(())
}

fn start_consumer(kafka: &Endpoint<'_>) -> Result<Job> {
    kafka.tool(
        "verifiable-consumer",
        &[
            "--topic",
            VERIFIABLE_TOPIC,
            "--group-id",
            GROUP,
            "--verbose",
            "--group-protocol",
            kafka.jobs.protocol.name(),
        ],
    )
}

/// Returns the events with this name that a verifiable tool has printed.
fn events(job: &Job, name: &str) -> Result<Vec<Value>> {
    job.check_running()?;
    Ok(job.json_lines::<Value>()?.into_iter().filter(|event| event["name"] == name).collect())
}

/// Counts the partitions in all events with this name.
fn partitions_in(job: &Job, name: &str) -> Result<usize> {
    Ok(events(job, name)?.iter().filter_map(|event| event["partitions"].as_array()).map(Vec::len).sum())
}

fn entry(event: &Value) -> Result<(Position, String)> {
    let position = serde_json::from_value(event.clone()).with_context(|| format!("a producer reported {event}"))?;
    Ok((position, event["value"].as_str().context("an event has no value")?.to_owned()))
}

/// Collects events into a log. Fails if two have the same position.
fn log_of(events: &[Value], what: &str) -> Result<Log> {
    let mut log = Log::new();
    for event in events {
        let (position, value) = entry(event)?;
        ensure!(log.insert(position, value).is_none(), "{position:?} was {what} twice");
    }
    Ok(log)
}

/// Reads a topic. Fails if it lacks an acknowledged record, or has a gap or a duplicate.
async fn read_and_compare(kafka: &Endpoint<'_>, topic: &str, acked: &Log, fault: Option<Break>) -> Result<Log> {
    let records = kafka.read(topic).await?.into_iter();
    let mut log: Log = records.map(|it| (it.position, it.record.value.unwrap_or_default())).collect();
    if fault == Some(Break::Loss) {
        log.remove(acked.keys().next().context("nothing was acknowledged")?);
    }
    for (position, value) in acked {
        ensure!(log.get(position) == Some(value), "{topic} lost the acknowledged record {value} at {position:?}");
    }
    let mut values = BTreeSet::new();
    for (position, value) in &log {
        ensure!(values.insert(value), "{topic} has the record {value} twice");
        let previous = position.offset.checked_sub(1).map(|offset| Position { offset, ..*position });
        ensure!(previous.is_none_or(|it| log.contains_key(&it)), "{topic} has a gap before {position:?}");
    }
    Ok(log)
}

/// Clients that run until the JVM exits.
struct Load {
    verifiable: Job,
    idempotent: Job,
    consumers: [Job; 2],
}

impl Load {
    /// Returns when both consumers have partitions and records flow.
    async fn start(kafka: &Endpoint<'_>) -> Result<Load> {
        let verifiable = ["--topic", VERIFIABLE_TOPIC, "--throughput", "25", "--repeating-keys", "24"];
        let load = Load {
            consumers: [start_consumer(kafka)?, start_consumer(kafka)?],
            verifiable: kafka.tool("verifiable-producer", &verifiable)?,
            idempotent: kafka.start(KafkaClient::Java, json!({"action": "load", "topic": IDEMPOTENT_TOPIC}))?,
        };
        eventually(async || {
            for consumer in &load.consumers {
                let owned = partitions_in(consumer, "partitions_assigned")?
                    .checked_sub(partitions_in(consumer, "partitions_revoked")?);
                ensure!(owned == Some(PARTITIONS as usize / 2), "a consumer has {owned:?} partitions");
            }
            Ok(())
        })
        .await?;
        load.wait_for_progress().await?;
        Ok(load)
    }

    /// Returns how often each consumer has been assigned partitions, and how often it has lost them.
    fn rebalances(&self) -> Result<Vec<(usize, usize)>> {
        let count = |job| Ok((events(job, "partitions_assigned")?.len(), events(job, "partitions_revoked")?.len()));
        self.consumers.iter().map(count).collect()
    }

    fn consumer_events(&self, name: &str) -> Result<Vec<Value>> {
        Ok([events(&self.consumers[0], name)?, events(&self.consumers[1], name)?].concat())
    }

    /// Returns the highest offset that the consumers have committed, by partition.
    fn committed(&self) -> Result<BTreeMap<u32, u64>> {
        let mut committed = BTreeMap::new();
        for commit in self.consumer_events("offsets_committed")?.iter().filter(|commit| commit["success"] == true) {
            for Position { partition, offset } in serde_json::from_value::<Vec<_>>(commit["offsets"].clone())? {
                let highest = committed.entry(partition).or_insert(offset);
                *highest = offset.max(*highest);
            }
        }
        Ok(committed)
    }

    /// The idempotent producer retries, so it must report no errors.
    fn idempotent_acks(&self) -> Result<Log> {
        self.idempotent.check_running()?;
        log_of(&self.idempotent.json_lines()?, "acknowledged")
    }

    /// Waits until every partition has new acknowledgements and new commits.
    async fn wait_for_progress(&self) -> Result<()> {
        let ends = |log: Log| BTreeMap::from_iter(log.into_keys().map(|it| (it.partition, it.offset)));
        let positions = || anyhow::Ok([self.committed()?, ends(self.idempotent_acks()?)]);
        let before = positions()?;
        eventually(async || {
            for (before, now) in before.iter().zip(positions()?) {
                let has_advanced = |partition| now.get(&partition) > before.get(&partition);
                ensure!((0..PARTITIONS).all(has_advanced), "some offsets have not advanced: {before:?}, {now:?}");
            }
            Ok(())
        })
        .await
    }

    /// Each acknowledged record is stored and was consumed once, and no commit was lost.
    async fn check_verifiable(&self, kafka: &Endpoint<'_>, fault: Option<Break>) -> Result<()> {
        let acked = log_of(&events(&self.verifiable, "producer_send_success")?, "acknowledged")?;
        read_and_compare(kafka, VERIFIABLE_TOPIC, &acked, fault).await?;
        eventually(async || {
            let consumed = log_of(&self.consumer_events("record_data")?, "consumed")?;
            let missing = acked.iter().find(|(position, value)| consumed.get(position) != Some(value));
            ensure!(missing.is_none(), "the consumers did not receive {missing:?}");
            Ok(())
        })
        .await?;

        let committed = self.committed()?;
        let stored = kafka.group_offsets(GROUP).await?;
        for (partition, offset) in committed {
            let is_kept = stored.get(&partition).is_some_and(|it| it.committed >= offset);
            ensure!(is_kept, "offset {offset} was committed in partition {partition}, but the group has {stored:?}");
        }
        Ok(())
    }

    /// Each record is stored once, in the order in which it was sent.
    async fn check_idempotent(&self, kafka: &Endpoint<'_>) -> Result<()> {
        let log = read_and_compare(kafka, IDEMPOTENT_TOPIC, &self.idempotent_acks()?, None).await?;
        let numbers = log.iter().map(|(position, value)| Ok((position.partition, value.parse::<u64>()?)));
        ensure!(numbers.collect::<Result<Vec<_>>>()?.is_sorted(), "the idempotent producer's records are out of order");
        Ok(())
    }
}

/// A batch that is stored in every partition. The load only retries if a kill happens to lose a response; this always does.
struct SentBatch(WireBatch);

impl SentBatch {
    async fn send(address: &str) -> Result<SentBatch> {
        let mut connection = KafkaConnection::connect(address).await?;
        let producer = connection.call(&InitProducerIdRequest::default()).await?;
        KafkaError::check(producer.error_code, None)?;
        let batch = SentBatch(WireBatch {
            producer_id: producer.producer_id,
            producer_epoch: producer.producer_epoch,
            base_sequence: 0,
            ..WireBatch::of_value("once")
        });
        batch.retry(address, None).await?;
        Ok(batch)
    }

    async fn retry(&self, address: &str, fault: Option<Break>) -> Result<()> {
        let batch =
            if fault == Some(Break::Idempotence) { WireBatch::of_value("once").encode() } else { self.0.encode() };
        for partition in 0..PARTITIONS as i32 {
            let send =
                async || KafkaConnection::connect(address).await?.produce(RETRY_TOPIC, partition, batch.clone()).await;
            let offset = eventually(send).await?;
            ensure!(offset == 0, "a retried batch was stored again, at offset {offset} of partition {partition}");
        }
        Ok(())
    }
}
