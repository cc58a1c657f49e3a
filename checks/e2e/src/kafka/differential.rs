//! Compares Weft's responses with those of Apache Kafka. The test itself is in `checks/e2e/kafka/differential`.

use std::time::Duration;

use anyhow::{Result, ensure};
use weft_e2e::cluster::{KAFKA_LISTENER, SMALL_DATA_DIRS};

use super::apache::ApacheKafka;
use super::jobs::{JobRunner, script};
use super::{Break, on_extra_cluster};

const RUN_TIME_MAX: Duration = Duration::from_secs(15 * 60);
/// Weft's defaults for zones and topic creation, and no background work that would delete records or delay a group.
const KAFKA_SETTINGS: [&str; 4] = [
    "broker.rack=default",
    "auto.create.topics.enable=false",
    "group.initial.rebalance.delay.ms=0",
    "log.initial.task.delay.ms=3600000",
];

pub(super) async fn check(jobs: &JobRunner, fault: Option<Break>) -> Result<()> {
    let kafka = ApacheKafka::start(jobs, &KAFKA_SETTINGS).await?;
    on_extra_cluster(&[&[KAFKA_LISTENER][..], &SMALL_DATA_DIRS].concat(), async |weft| {
        let mut command = script("differential");
        command.arg(&kafka.address).args(weft.kafka_addresses());
        if fault == Some(Break::Stray) {
            command.arg("--stray-records");
        }
        let job = jobs.spawn("differential", &mut command)?;
        ensure!(job.wait(RUN_TIME_MAX).await?, "{}", job.log());
        eprint!("{}", job.output().await?);
        Ok(())
    })
    .await
}
