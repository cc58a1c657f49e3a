//! A real Apache Kafka broker, for checks that compare it with Weft or copy between the two.

use anyhow::{Context, Result};
use weft_e2e::machine;
use weft_e2e::ports::adjacent_ports;
use weft_kafka_wire::messages::metadata::MetadataRequest;

use super::connection::KafkaConnection;
use super::jobs::{Job, JobRunner, eventually, script};

/// One broker that is also its own controller. It is killed when this value is dropped.
pub(super) struct ApacheKafka {
    pub(super) address: String,
    _process: Job,
}

impl ApacheKafka {
    /// Installs the broker if necessary, starts it without data, and waits until it serves clients. `settings` are `NAME=VALUE`.
    pub(super) async fn start(jobs: &JobRunner, settings: &[&str]) -> Result<ApacheKafka> {
        machine::run(&mut script("prepare-broker")).context("install Apache Kafka")?;
        let port = adjacent_ports(2)?;
        let mut command = script("broker");
        command.arg(jobs.path(&format!("apache-kafka-{port}"))).arg(port.to_string()).args(settings);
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
        Ok(ApacheKafka { address, _process: process })
    }
}
