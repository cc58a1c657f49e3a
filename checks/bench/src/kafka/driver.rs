//! Runs Kafka's performance tools against a cluster, and parses their results.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::program::JavaProgram;
use crate::events::PARTITIONS;
use crate::parts::{waits_for, with_timeout};

/// How long one command may take, including the start of Kafka.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);

/// A topic in one of the clusters.
pub(super) struct BenchTopic {
    /// The cluster's Kafka addresses.
    pub(super) servers: Vec<String>,
    pub(super) name: String,
}

/// The bytes of all responses to a consumer.
pub(super) struct ReceivedBytes {
    pub(super) all: u64,
    pub(super) from_other_racks: u64,
}

/// The client side of the benchmark.
pub(super) struct KafkaDriver(JavaProgram);

impl KafkaDriver {
    pub(super) fn start(jars: &Path) -> Result<KafkaDriver> {
        JavaProgram::start(jars, include_str!("../../kafka/Driver.java"), &[]).map(KafkaDriver)
    }

    /// Creates a topic with three replicas. With `fsync`, Kafka flushes each batch before it acknowledges it.
    pub(super) async fn create(&mut self, topic: &BenchTopic, fsync: bool) -> Result<()> {
        self.run("create", topic, &format!("{PARTITIONS} {fsync}")).await.map(drop)
    }

    pub(super) async fn delete(&mut self, topic: &BenchTopic) -> Result<()> {
        self.run("delete", topic, "").await.map(drop)
    }

    /// Runs `ProducerPerformance` with the command `produce`, `produce-singly` or `transact`, and returns its records per second.
    pub(super) async fn produce(
        &mut self,
        command: &str,
        topic: &BenchTopic,
        records: u64,
        record_bytes: usize,
    ) -> Result<f64> {
        let (output, _) = self.run(command, topic, &format!("{records} {record_bytes}")).await?;
        produce_rate(&output, records).with_context(|| format!("ProducerPerformance printed {output:#?}"))
    }

    /// Produces at a fixed rate, and returns the rate that it achieved.
    pub(super) async fn pace(
        &mut self,
        topic: &BenchTopic,
        records: u64,
        record_bytes: usize,
        records_per_s: u64,
    ) -> Result<f64> {
        let (output, _) = self.run("pace", topic, &format!("{records} {record_bytes} {records_per_s}")).await?;
        produce_rate(&output, records).with_context(|| format!("ProducerPerformance printed {output:#?}"))
    }

    /// Runs `ConsumerPerformance`, and returns its records per second without the time to join the group.
    pub(super) async fn consume(&mut self, topic: &BenchTopic, records: u64) -> Result<f64> {
        let (output, _) = self.run("consume", topic, &records.to_string()).await?;
        fetch_rate(&output, records).with_context(|| format!("ConsumerPerformance printed {output:#?}"))
    }

    /// Produces log lines with zstd to one partition, and returns the bytes that a replica stores.
    pub(super) async fn produce_logs(&mut self, topic: &BenchTopic, records: u64, keys: u32) -> Result<u64> {
        Ok(self.run("logs", topic, &format!("{records} {keys}")).await?.1.parse()?)
    }

    /// Reads a topic as a consumer in `rack`, and counts the bytes that it receives.
    pub(super) async fn read_in_rack(&mut self, topic: &BenchTopic, records: u64, rack: &str) -> Result<ReceivedBytes> {
        let (_, result) = self.run("read", topic, &format!("{records} {rack}")).await?;
        let (all, far) = result.split_once(' ').context("the result of a read")?;
        Ok(ReceivedBytes { all: all.parse()?, from_other_racks: far.parse()? })
    }

    /// Kills a partition's leader. Returns its index in `pids`, and the milliseconds until the next acknowledgement.
    pub(super) async fn kill_leader(&mut self, topic: &BenchTopic, pids: &[u32]) -> Result<(usize, f64)> {
        let pids: Vec<String> = pids.iter().map(u32::to_string).collect();
        let (_, result) = self.run("kill", topic, &pids.join(",")).await?;
        let (index, millis) = result.split_once(' ').context("the result of a kill")?;
        Ok((index.parse()?, millis.parse()?))
    }

    async fn run(&mut self, command: &str, topic: &BenchTopic, arguments: &str) -> Result<(Vec<String>, String)> {
        waits_for("the Kafka client");
        self.0.send(&format!("{command} {} {} {arguments}", topic.servers.join(","), topic.name)).await?;
        let output = with_timeout(COMMAND_TIMEOUT, self.0.read_until("done ")).await;
        output.with_context(|| format!("{command} {}", topic.name))
    }
}

/// Parses the summary of `ProducerPerformance`, which counts only acknowledged records.
fn produce_rate(output: &[String], records: u64) -> Result<f64> {
    let summary = output.iter().rev().find_map(|line| line.split_once(" records sent, "));
    let (sent, rest) = summary.context("no summary")?;
    ensure!(sent.parse::<u64>()? == records, "only {sent} of {records} records were acknowledged");
    Ok(rest.split(' ').next().unwrap_or_default().parse()?)
}

/// Parses the table of `ConsumerPerformance`.
fn fetch_rate(output: &[String], records: u64) -> Result<f64> {
    let names = output.iter().find(|line| line.starts_with("start.time")).context("no table")?;
    let values = output.last().context("no table")?;
    let column = |name: &str| -> Result<f64> {
        let cell = names.split(", ").zip(values.split(", ")).find(|(column, _)| *column == name);
        Ok(cell.with_context(|| format!("no column {name}"))?.1.parse()?)
    };
    let consumed = column("data.consumed.in.nMsg")?;
    ensure!(consumed == records as f64, "{consumed} of {records} records were consumed");
    column("fetch.nMsg.sec")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_that_misses_records_has_no_rate() {
        let produced = ["40 records sent, 8.0 records/sec (1 MB/sec)", "100 records sent, 12.5 records/sec (1 MB/sec)"];
        let produced = produced.map(String::from);
        assert_eq!(produce_rate(&produced, 100).ok(), Some(12.5));
        assert!(produce_rate(&produced, 101).is_err());

        let consumed = ["start.time, data.consumed.in.nMsg, nMsg.sec, fetch.nMsg.sec", "12:00, 100, 20.0, 50.0"];
        let consumed = consumed.map(String::from);
        assert_eq!(fetch_rate(&consumed, 100).ok(), Some(50.0));
        assert!(fetch_rate(&consumed, 101).is_err());
    }
}
