//! Failover with large log entries, which a new leader matches with its followers' logs without sending them.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use weft_sdk::{Client, StartAt};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext};

use crate::scenarios::{ms, plan, run_scenario, seeds, transfer_leadership};

const TOPIC: &str = "large";
const EVENTS: u8 = 60;
/// More than a probe reads, so each probe carries one entry.
const EVENT_BYTES: usize = 70 << 10;
const INTERVAL: Duration = ms(60);
const STORM: Duration = ms(6_000);

async fn create_topic(client: &Client) {
    while client.topics().create(TOPIC, 1).await.is_err() && client.topics().describe(TOPIC).await.is_err() {
        sleep(ms(100)).await;
    }
}

/// Publishes without waiting for receipts, and then reads all events from each replica in turn.
async fn publish_and_verify(shared: WorkloadContext) -> turmoil::Result {
    let client = shared.connect_with_retry(0).await;
    create_topic(&client).await;
    transfer_leadership(&client, TOPIC, "n1").await;
    let producer = client.producer(TOPIC).open().await?;
    shared.phase.send_replace(Phase::Storm);
    let began = Instant::now();
    let mut receipts = Vec::new();
    for number in 0..EVENTS {
        sleep_until(began + INTERVAL * number.into()).await;
        receipts.push(producer.send(weft_sdk::event("key", vec![number; EVENT_BYTES])).await?);
    }
    for (offset, receipt) in (0..).zip(receipts) {
        assert_eq!(receipt.await?.offset, Some(offset));
    }

    sleep_until(began + STORM).await;
    for node in ["n1", "n2", "n3"] {
        transfer_leadership(&client, TOPIC, node).await;
        let mut observer = client.subscriber(TOPIC).start(StartAt::Earliest).observe().await?;
        for number in 0..EVENTS {
            let event = observer.next().await?.ok_or("the observer has ended")?.event()?;
            assert!(event.data == vec![number; EVENT_BYTES], "{node} has a wrong event {number}");
        }
    }
    Ok(())
}

/// A slow disk keeps one follower several entries behind when the leader dies.
#[test]
fn replicas_agree_after_failovers_with_large_entries_and_a_lagging_follower() {
    for (seed, in_flight_max, sync_ms) in seeds([(301, 1, 150), (302, 4, 150), (303, 1, 20), (304, 4, 600)]) {
        let faults = vec![
            (ms(0), Fault::SlowSyncs { node: 2, by: ms(sync_ms), lasts: ms(3_000) }),
            (ms(1_210), Fault::Kill { node: 0, away: ms(700) }),
            (ms(2_530), Fault::PowerLoss { nodes: vec![1], away: ms(700) }),
        ];
        run_scenario(Plan { in_flight_max, ..plan(seed, STORM, faults) }, publish_and_verify);
    }
}
