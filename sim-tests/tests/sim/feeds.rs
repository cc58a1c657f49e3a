//! The observers on a node share one feed per shard. Each sees every event in order while leaders fail, one observer
//! stalls and one leaves.

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use weft_sdk::StartAt;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{ms, plan, run_scenario, seeds, transfer_leadership};

const TOPIC: &str = "board";
const EVENTS: u64 = 360;
/// The events together exceed a shared feed's buffer, so a stalled observer drops out of the feed.
const EVENT_BYTES: usize = 32 << 10;
/// The number of events that the leaving observer reads.
const HALF: u64 = EVENTS / 2;

/// Reads the first `count` events through node 0 and checks their offsets. With `waits`, it stalls early on until that
/// is set. Returns the number of epochs in which the events were stored.
async fn observe(
    shared: WorkloadContext,
    count: u64,
    mut waits: Option<watch::Receiver<bool>>,
) -> anyhow::Result<usize> {
    // Use a separate connection, so that no observer is blocked by another's flow control.
    let client = shared.connect_with_retry(0).await;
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
        anyhow::ensure!(observed.offset == number, "offset {} arrived instead of {number}", observed.offset);
        let event = observed.event()?;
        anyhow::ensure!(event.id == number.to_string(), "offset {number} has event {}", event.id);
        epochs.push(observed.epoch);
    }
    anyhow::ensure!(epochs.is_sorted(), "epochs must not decrease");
    epochs.dedup();
    Ok(epochs.len())
}

async fn client(shared: WorkloadContext) -> turmoil::Result {
    let client = shared.connect_with_retry(0).await;
    while client.topics().create(TOPIC, 1).await.is_err() && client.topics().describe(TOPIC).await.is_err() {
        sleep(ms(100)).await;
    }
    transfer_leadership(&client, TOPIC, "n2").await;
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
        assert!(observer.await?? > 1, "the leader changed during the read");
    }
    // Let the stalled observer resume.
    stored.send_replace(true);
    assert!(slow.await?? > 1, "the stalled observer read events of several epochs");
    Ok(())
}

/// Waits until the observers that keep up share one feed.
async fn one_feed(shared: &WorkloadContext) -> anyhow::Result<()> {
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
fn observers_share_one_feed_through_failovers() {
    for seed in seeds([151, 152]) {
        let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(700) });
        let faults = vec![kill(4_000, 1), kill(6_500, 2)];
        run_scenario(Plan { gauges: true, ..plan(seed, ms(12_000), faults) }, client);
    }
}
