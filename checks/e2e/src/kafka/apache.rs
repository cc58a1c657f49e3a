//! A real Apache Kafka broker, for checks that compare it with Weft or copy between the two.

use anyhow::{Context, Result};
use weft_e2e::machine;
use weft_e2e::ports::adjacent_ports;
use weft_kafka_wire::messages::metadata::MetadataRequest;

use super::connection::KafkaConnection;
use super::jobs::{Job, JobRunner, eventually, script};

/// One broker, which by default is also its own controller. It is killed when this value is dropped.
pub(super) struct ApacheKafka {
    pub(super) address: String,
    /// The controller listens on the next one.
    pub(super) port: u16,
    /// Has a directory for each partition.
    pub(super) data_directory: String,
    pub(super) process: Job,
}

impl ApacheKafka {
    /// Installs the broker if necessary, starts it without data, and waits until it serves clients. `settings` are `NAME=VALUE`.
    pub(super) async fn start(jobs: &JobRunner, settings: &[&str]) -> Result<ApacheKafka> {
        ApacheKafka::start_on(jobs, adjacent_ports(2)?, settings).await
    }

    /// Like [`ApacheKafka::start`], with the data of any earlier broker on this port.
    pub(super) async fn start_on(jobs: &JobRunner, port: u16, settings: &[&str]) -> Result<ApacheKafka> {
        machine::run(&mut script("prepare-broker")).context("install Apache Kafka")?;
        let directory = jobs.path(&format!("apache-kafka-{port}"));
        let mut command = script("broker");
        command.arg(&directory).arg(port.to_string()).args(settings);
        let process = jobs.spawn("apache-kafka", &mut command)?;

        let address = format!("127.0.0.1:{port}");
        let serving = eventually(async || {
            // An exit is final, so it must not be retried.
            if let Err(exited) = process.check_running() {
                return Ok(Err(exited));
            }
            let metadata = KafkaConnection::connect(&address).await?.call(&MetadataRequest::default()).await?;
            metadata.brokers.first().map(|_| Ok(())).context("the broker is not registered")
        });
        serving.await.context("start Apache Kafka")??;
        Ok(ApacheKafka { address, port, data_directory: format!("{directory}/data"), process })
    }
}
