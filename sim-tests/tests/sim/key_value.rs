//! A compacted topic as a key-value store, while its leaders crash and compaction runs.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::sleep;
use weft_sdk::{Client, ErrorCode, KeyValue, Retention, Retry, StartAt};
use weft_sim::plan::Fault;
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{ms, plan, run_scenario_then, seeds};

const TOPIC: &str = "state";
const COUNTER: &str = "counter";
/// The counter is incremented until it has this value, which takes longer than the crashes do.
const TARGET: u64 = 60;
const WORKERS: usize = 3;

/// The outcomes of all increments.
#[derive(Default)]
struct Increments {
    /// The values whose writes were acknowledged.
    acknowledged: BTreeSet<u64>,
    conflicts: u64,
    unknown: u64,
}

/// Returns the counter's value and offset, after checking that it reflects every write acknowledged before the read.
async fn read_counter(store: &KeyValue, increments: &Mutex<Increments>) -> (u64, Option<u64>) {
    loop {
        let floor = increments.lock().expect("no holder panics").acknowledged.last().copied().unwrap_or(0);
        let Ok(entry) = store.get(COUNTER).await else {
            sleep(ms(50)).await;
            continue;
        };
        let bytes = entry.as_ref().map(|entry| entry.event.data.first_chunk().expect("eight bytes"));
        let value = bytes.map_or(0, |bytes| u64::from_le_bytes(*bytes));
        assert!(value >= floor, "read {value} after {floor} was acknowledged");
        return (value, entry.map(|entry| entry.offset));
    }
}

async fn increment_to_target(store: KeyValue, increments: Arc<Mutex<Increments>>) {
    loop {
        let (value, offset) = read_counter(&store, &increments).await;
        if value >= TARGET {
            return;
        }
        // The other workers read the same value meanwhile.
        sleep(ms(60)).await;
        let data = (value + 1).to_le_bytes().to_vec();
        let result = match offset {
            Some(offset) => store.compare_and_set(COUNTER, offset, data).await,
            None => store.create(COUNTER, data).await,
        };
        let mut increments = increments.lock().expect("no holder panics");
        match result {
            Ok(_) => assert!(increments.acknowledged.insert(value + 1), "two writers set {}", value + 1),
            Err(error) if error.code() == ErrorCode::ConditionFailed => increments.conflicts += 1,
            Err(error) if error.retry() == Retry::IfIdempotent => increments.unknown += 1,
            Err(error) => assert_eq!(error.retry(), Retry::Same, "{error}"),
        }
    }
}

/// Overwrites another key of the partition for ever, which fills segments for compaction.
async fn write_filler(store: KeyValue) {
    loop {
        // The crashes fail some of these writes.
        let _ = store.put("filler", vec![0; 4 << 10]).await;
        sleep(ms(40)).await;
    }
}

async fn has_events_of(client: &Client, prefix: &[u8]) -> Result<bool, weft_sdk::Error> {
    let mut observer = client.subscriber(TOPIC).start(StartAt::Earliest).until_end().observe().await?;
    while let Some(observed) = observer.next().await? {
        if observed.event()?.key.starts_with(prefix) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Deletes keys that the index holds, and lets compaction remove their tombstones before the index is used again.
async fn check_missed_tombstones(client: &Client, store: &KeyValue) -> turmoil::Result {
    for key in ["gone-1", "gone-2"] {
        let offset = store.put(key, "value").await?;
        assert_eq!(store.get(key).await?.map(|entry| entry.offset), Some(offset));
    }
    store.delete("gone-1").await?;
    store.delete("gone-2").await?;
    while has_events_of(client, b"gone").await? {
        sleep(ms(500)).await;
    }
    store.create("gone-1", "again").await?;
    assert_eq!(store.get("gone-2").await?, None);
    Ok(())
}

async fn client(shared: WorkloadContext) -> turmoil::Result {
    let client = shared.connect_with_retry(0).await;
    let retention = Retention { compacted: Some(true), tombstones_ms: Some(1_000), ..Retention::default() };
    while client.topics().create_kept(TOPIC, 1, 0, Duration::ZERO, retention).await.is_err()
        && client.topics().describe(TOPIC).await.is_err()
    {
        sleep(ms(100)).await;
    }
    let mut stores = Vec::new();
    for node in 0..WORKERS {
        stores.push(shared.connect_with_retry(node).await.key_value(TOPIC));
    }
    shared.phase.send_replace(Phase::Storm);

    let store = client.key_value(TOPIC);
    let filler = tokio::spawn(write_filler(store.clone()));
    let increments = Arc::new(Mutex::new(Increments::default()));
    futures::future::join_all(stores.into_iter().map(|store| increment_to_target(store, increments.clone()))).await;
    assert_eq!(read_counter(&store, &increments).await.0, TARGET);
    let Increments { acknowledged, conflicts, unknown } =
        std::mem::take(&mut *increments.lock().expect("no holder panics"));
    assert!(acknowledged.len() as u64 + unknown >= TARGET, "a write that was reported as failed is stored");
    assert!(conflicts > 0, "the workers never competed");

    check_missed_tombstones(&client, &store).await?;
    assert_eq!(read_counter(&store, &increments).await.0, TARGET, "after compaction");
    filler.abort();
    Ok(())
}

#[test]
fn compare_and_set_loses_no_increment_while_leaders_crash() {
    for seed in seeds([341]) {
        let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(500) });
        run_scenario_then(plan(seed, ms(3_400), vec![kill(400, 0), kill(1_500, 1), kill(2_600, 2)]), client, |_| {});
    }
}
