//! A follower catches up on a disk that has space for its backlog once, but not in both the journal and the segments.

use tokio::time::{Instant, sleep, sleep_until, timeout};
use weft_sdk::Ack;
use weft_sim::plan::Fault;
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{ms, plan, run_scenario, seeds, transfer_leadership};

const TOPIC: &str = "backlog";
/// The leader keeps this many entries for a lagging follower, so it sends no snapshot.
const EVENTS: usize = 600;
const EVENT_BYTES: usize = 64 << 10;
const OFFLINE_MS: u64 = 20_000;

async fn client(shared: WorkloadContext) -> turmoil::Result {
    let client = shared.connect_with_retry(1).await;
    client.topics().create(TOPIC, 1).await?;
    transfer_leadership(&client, TOPIC, "n2").await;
    shared.phase.send_replace(Phase::Storm);
    let online_at = Instant::now() + ms(OFFLINE_MS);
    // The client may be connected to n1, and a publish in flight would fail.
    sleep(ms(500)).await;
    for _ in 0..EVENTS {
        client.publish(TOPIC, vec![weft_sdk::event("key", vec![7; EVENT_BYTES])], Ack::Committed).await?.remove(0)?;
    }
    assert!(Instant::now() < online_at, "the whole backlog is published while n1 is offline");
    sleep_until(online_at).await;
    timeout(ms(60_000), transfer_leadership(&client, TOPIC, "n1")).await.expect("n1 catches up and can lead");
    Ok(())
}

#[test]
fn catching_up_does_not_fill_the_disk_with_journal_files() {
    for seed in seeds([181, 182]) {
        let lasts = ms(100_000);
        let faults = vec![
            (ms(0), Fault::Kill { node: 0, away: ms(OFFLINE_MS) }),
            (ms(0), Fault::FullDisk { node: 0, free_bytes: (EVENTS * EVENT_BYTES * 3 / 2) as u64, lasts }),
            // A checkpoint syncs many files, and a journal write only one.
            (ms(0), Fault::SlowSyncs { node: 0, by: ms(50), lasts }),
        ];
        run_scenario(plan(seed, lasts, faults), client);
    }
}
