//! Replication and forwarded publishes over TCP, and their return to QUIC.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext};

use crate::scenarios::{ms, plan, run_scenario, settings, transfer_leadership};

const TOPIC: &str = "steady";
const STORM: Duration = ms(8_000);
/// Shorter than `link.suspect_after`, so that the links stay up. Simulated TCP connections never recover from it.
const ISOLATION: Duration = ms(300);
const EVENT_BYTES: usize = 2 << 10;

async fn sum(shared: &WorkloadContext, metric: &str) -> i64 {
    join_all((0..3).map(|node| shared.gauge(node, metric))).await.into_iter().flatten().sum()
}

/// Publishes through n2 to a partition that n1 leads, for the whole storm. Returns the longest wait for a receipt.
async fn publish_steadily(shared: &WorkloadContext) -> turmoil::Result<Duration> {
    let client = shared.connect_with_retry(1).await;
    while client.topics().create(TOPIC, 1).await.is_err() && client.topics().describe(TOPIC).await.is_err() {
        sleep(ms(100)).await;
    }
    transfer_leadership(&client, TOPIC, "n1").await;
    let producer = client.producer(TOPIC).open().await?;
    shared.phase.send_replace(Phase::Storm);
    let storm = Instant::now();
    let mut longest = Duration::ZERO;
    for offset in 0.. {
        let began = Instant::now();
        let receipt = producer.send(weft_sdk::event("key", vec![b'x'; EVENT_BYTES])).await?.await?;
        assert_eq!(receipt.offset, Some(offset), "each event is stored once");
        longest = longest.max(began.elapsed());
        if storm.elapsed() > STORM {
            break;
        }
        sleep(ms(20)).await;
    }
    Ok(longest)
}

/// Cuts the leader off from both followers for a moment.
fn isolation(seed: u64) -> Plan {
    let cuts = [1, 2].map(|other| (ms(1_000), Fault::Cut { nodes: [0, other], lasts: ISOLATION }));
    Plan { gauges: true, ..plan(seed, STORM, cuts.into()) }
}

#[test]
fn stalled_tcp_connections_are_replaced() {
    run_scenario(isolation(281), |shared| async move {
        let longest = publish_steadily(&shared).await?;
        assert!(longest < ISOLATION + ms(2_000), "a receipt took {longest:?}");
        assert!(sum(&shared, "weft_link_tcp_failures_total").await > 0);
        assert_eq!(sum(&shared, "weft_link_deaths_total").await, 0);
        assert!(shared.gauge(0, "weft_link_tcp_open").await? >= 2, "the leader replicates over TCP again");
        assert!(sum(&shared, "weft_storage_body_bytes_total").await > 0, "the batches are written once");
        Ok(())
    });
}

#[test]
fn without_tcp_everything_uses_quic() {
    run_scenario(Plan { settings: settings(&[("link.tcp", "false")]), ..isolation(282) }, |shared| async move {
        let longest = publish_steadily(&shared).await?;
        assert!(longest < ISOLATION + ms(1_000), "a receipt took {longest:?}");
        assert_eq!(sum(&shared, "weft_link_tcp_open").await + sum(&shared, "weft_link_tcp_failures_total").await, 0);
        Ok(())
    });
}
