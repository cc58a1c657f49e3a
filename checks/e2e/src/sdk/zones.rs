//! A client finds the node in its zone, leaves it during an outage, and returns afterwards.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::future::join_all;
use serde_json::json;
use weft_e2e::cluster::Cluster;

use super::{Suite, TIMEOUT};
use crate::report::Report;
use weft_e2e::driver::{Driver, DriverClient, Operation, event, position};

const NEAR_INDEX: usize = 1;
const NEAR_NODE: &str = "n2";
const NEAR_ZONE: &str = "zone-2";

struct ZonedReader<'a> {
    client: DriverClient<'a>,
    observer: Operation,
}

impl<'a> ZonedReader<'a> {
    /// Connects through a seed in another zone.
    async fn start(suite: &Suite, driver: &'a Driver, zone: &str) -> Result<ZonedReader<'a>> {
        let client = suite.connect(driver, zone, json!({ "servers": [suite.nodes[0]], "zone": zone })).await?;
        let topic = client.create_topic(json!({ "partitions": 1 })).await?;
        let observer = client.start("observe", json!({ "topic": topic, "start": "earliest" }));
        Ok(ZonedReader { client, observer })
    }

    /// Passes events to the observer until it is listed in the zone, or outside it.
    async fn expect(&mut self, suite: &Suite, is_near: bool) -> Result<()> {
        let topic = &self.client.name;
        let began = Instant::now();
        loop {
            let receipts = self.client.publish(topic, &[event("key", "data")]).await?;
            let observed = self.observer.next("event").await?;
            ensure!(position(&observed) == position(&receipts[0]), "the observer read {observed} for {}", receipts[0]);

            let observers = suite.admin.topics().describe(topic).await?.observers;
            let nodes: Vec<String> = observers.into_iter().filter_map(|it| Some(it.subscriber?.node)).collect();
            if matches!(&nodes[..], [node] if (node == NEAR_NODE) == is_near) {
                return Ok(());
            }
            ensure!(began.elapsed() < TIMEOUT, "the observer is on {nodes:?}");
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }
}

pub(super) async fn check(suite: &Suite, cluster: &mut Cluster, report: &mut Report) -> Result<()> {
    let mut readers = Vec::new();
    for driver in &suite.drivers {
        let mut stranger = ZonedReader::start(suite, driver, "no-such-zone").await?;
        stranger.expect(suite, false).await?;
        stranger.client.stop(stranger.observer).await?;
        stranger.client.close().await?;
        readers.push(ZonedReader::start(suite, driver, NEAR_ZONE).await?);
    }

    suite.record("own zone", join_all(readers.iter_mut().map(|it| it.expect(suite, true))).await, report);
    cluster.kill(NEAR_INDEX)?;
    suite.record("zone outage", join_all(readers.iter_mut().map(|it| it.expect(suite, false))).await, report);
    cluster.start_node(NEAR_INDEX)?;
    cluster.wait_healthy(TIMEOUT).await?;
    suite.record("return to the zone", join_all(readers.iter_mut().map(|it| it.expect(suite, true))).await, report);

    for reader in readers {
        reader.client.stop(reader.observer).await?;
        reader.client.close().await?;
    }
    Ok(())
}
