//! The observers of a node share a feed of each shard: each of them sees every event in order while owners die, one of them stands
//! still and one leaves.

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use weft_sdk::StartAt;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, Shared};

use super::scenarios::{conduct, hand_over, ms, plan, seeds};

const TOPIC: &str = "board";
const EVENTS: u64 = 360;
/// All events together are more than a shared feed holds: whoever stands still falls out of it.
const EVENT_BYTES: usize = 32 << 10;
/// So many are seen by the one that leaves.
const HALF: u64 = EVENTS / 2;

/// Reads `count` events through node 0, from the first on, each where it belongs; one that has to wait for something stands
/// still early on. Returns how many owners had stored them.
async fn observe(shared: Shared, count: u64, mut waits: Option<watch::Receiver<bool>>) -> anyhow::Result<usize> {
    // A connection of its own, so that nobody waits for another's credit.
    let client = shared.connect_surely(0).await;
    let mut observer = client.subscriber(TOPIC).start(StartAt::Earliest).credit(256 << 10).observe().await?;
    let mut epochs = Vec::new();
    for number in 0..count {
        if number == HALF / 4
            && let Some(over) = &mut waits
        {
            over.wait_for(|over| *over).await?;
        }
        let next = timeout(ms(60_000), observer.next()).await?;
        let observed = next?.ok_or_else(|| anyhow::anyhow!("an end after {number} events"))?;
        anyhow::ensure!(observed.offset == number, "offset {} comes in place of {number}", observed.offset);
        let event = observed.event()?;
        anyhow::ensure!(event.id == number.to_string(), "offset {number} has event {}", event.id);
        epochs.push(observed.epoch);
    }
    anyhow::ensure!(epochs.is_sorted(), "epochs go on");
    epochs.dedup();
    Ok(epochs.len())
}

async fn client(shared: Shared) -> turmoil::Result {
    let client = shared.connect_surely(0).await;
    while client.topics().create(TOPIC, 1).await.is_err() && client.topics().describe(TOPIC).await.is_err() {
        sleep(ms(100)).await;
    }
    hand_over(&client, TOPIC, "n2").await;
    let (stored, all_stored) = watch::channel(false);
    let mut observers: Vec<JoinHandle<anyhow::Result<usize>>> = Vec::new();
    for _ in 0..3 {
        observers.push(tokio::spawn(observe(shared.clone(), EVENTS, None)));
    }
    let slow = tokio::spawn(observe(shared.clone(), EVENTS, Some(all_stored)));
    let leaves = tokio::spawn(observe(shared.clone(), HALF, None));

    let producer = client.producer(TOPIC).linger(ms(0)).timeout(ms(60_000)).open().await?;
    shared.phase.send_replace(Phase::Storm);
    for number in 0..EVENTS {
        let event = weft_sdk::event("k", vec![b'x'; EVENT_BYTES]);
        producer.push(weft_sdk::Event { id: number.to_string(), ..event }).await?;
        if number == HALF / 2 {
            // Before the first owner dies.
            producer.flush().await?;
            one_feed(&shared).await?;
        }
        sleep(ms(20)).await;
    }
    producer.flush().await?;
    leaves.await??;
    for observer in observers {
        assert!(observer.await?? > 1, "the owner died on the way");
    }
    // Only now does it read on, from where it stood.
    stored.send_replace(true);
    assert!(slow.await?? > 1, "it saw what several owners have stored");
    Ok(())
}

/// Waits until the observers that keep up have one feed together.
async fn one_feed(shared: &Shared) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        let feeds = shared.gauge(0, "weft_forward_shared_feeds").await?;
        if feeds == 1 {
            return Ok(());
        }
        assert!(feeds < 2 && began.elapsed() < ms(2_000), "{feeds} feeds of one partition");
        sleep(ms(50)).await;
    }
}

#[test]
fn observers_of_a_node_see_every_event_by_one_feed_while_owners_die() {
    for seed in seeds([151, 152]) {
        let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(700) });
        let faults = vec![kill(4_000, 1), kill(6_500, 2)];
        conduct(Plan { gauges: true, ..plan(seed, ms(12_000), faults) }, client);
    }
}
