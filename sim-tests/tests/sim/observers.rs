//! Observers that stop at the end of the log. Every run already checks that observers see the stored events (P2).

use std::time::Duration;

use tokio::time::{sleep, timeout};
use weft_sdk::{Client, Event, StartAt};
use weft_sim::cluster::{CLIENTS, Cluster};
use weft_sim::history::History;
use weft_sim::plan::Plan;
use weft_sim::workload::WorkloadContext;

use super::host::seeded;
use super::scenarios::{ms, seeds};

const TOPIC: &str = "log";
/// Bytes of each event.
const EVENT_BYTES: usize = 1 << 10;
/// The initial number of events in the large partition, and in the growing one.
const MUCH: usize = 600;
const LITTLE: usize = 20;
/// The observer's credit, which is far less than the growing partition receives during the read.
const CREDIT: u64 = 16 << 10;
/// Far longer than the read should take.
const TIMEOUT: Duration = ms(20_000);

fn event(key: &str) -> Event {
    weft_sdk::event(key.to_owned(), vec![b'x'; EVENT_BYTES])
}

/// Two keys of different partitions.
async fn keys(client: &Client) -> anyhow::Result<[String; 2]> {
    let producer = client.producer(TOPIC).open().await?;
    let mut found: [Option<String>; 2] = [None, None];
    for number in 0..64 {
        let key = format!("k{number}");
        let receipt = producer.send(event(&key)).await?.await?;
        found[receipt.partition as usize].get_or_insert(key);
        if let [Some(one), Some(other)] = &found {
            return Ok([one.clone(), other.clone()]);
        }
    }
    anyhow::bail!("64 keys are of one partition")
}

async fn client(shared: WorkloadContext) -> turmoil::Result {
    let client = shared.connect_with_retry(0).await;
    while client.topics().create(TOPIC, 2).await.is_err() {
        sleep(ms(100)).await;
    }
    let [much, growing] = keys(&client).await?;
    let producer = client.producer(TOPIC).linger(ms(1)).open().await?;
    for (key, count) in [(&much, MUCH), (&growing, LITTLE)] {
        for _ in 0..count {
            producer.push(event(key)).await?;
        }
    }
    let stored = producer.flush().await?.events;
    let grows = tokio::spawn(async move {
        while producer.push(event(&growing)).await.is_ok() {
            sleep(ms(4)).await;
        }
    });
    for node in 0..3 {
        let client = shared.connect_with_retry(node).await;
        let observer = client.subscriber(TOPIC).start(StartAt::Earliest).until_end().credit(CREDIT);
        let mut observer = observer.observe().await?;
        let mut seen = 0;
        while timeout(TIMEOUT, observer.next()).await.map_err(|_| format!("{seen} events, and no end"))??.is_some() {
            seen += 1;
        }
        assert!(seen >= stored, "{seen} of {stored}");
        assert!(!grows.is_finished(), "events came while it read");
    }
    grows.abort();
    Ok(())
}

/// Events stored after the observer opened are not sent to it, and use none of its credit.
#[test]
fn until_end_observer_finishes_while_a_partition_grows() {
    for seed in seeds([51, 52]) {
        seeded(seed, move || {
            let plan = Plan::calm(seed);
            let history = History::default();
            let mut cluster = Cluster::new(&plan, history.clone()).expect("a cluster");
            let shared = WorkloadContext::new(&plan, cluster.client_addresses(), Vec::new(), history);
            cluster.sim.client(CLIENTS, client(shared));
            while !cluster.tick(false).expect("the client passes") {}
        });
    }
}
