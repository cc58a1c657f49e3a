//! Values with a time to live, while leaders crash and messages are delayed.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use weft_sdk::key_value::KeyWatch;
use weft_sdk::{ErrorCode, KeyValue, Retention};
use weft_sim::history::{History, HistoryEvent};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext};

use super::{TOPIC, assert_guarantee, create};
use crate::dead_letters::{connect, eventually};
use crate::scenarios::{ms, plan, random, run_scenario, seeds};

const TTL: Duration = ms(1_000);
const KEYS: u64 = 6;
const LASTS: Duration = ms(10_000);

fn now_us() -> u64 {
    turmoil::sim_elapsed().unwrap_or_default().as_micros() as u64
}

/// Writes a key again at about the time when it expires. Keys with an even number are also read meanwhile; the others are left to
/// the leader.
async fn write_and_read(store: KeyValue, history: History, number: u64) {
    let key = format!("k{number}");
    let until = Instant::now() + LASTS;
    for round in (number..).take_while(|_| Instant::now() < until) {
        let sent_us = now_us();
        let written = match round % 3 {
            0 => store.create(key.clone(), "created").await,
            _ => store.put(key.clone(), "set").await,
        };
        if let Ok(offset) = written {
            let ttl_us = TTL.as_micros() as u64;
            history.add(&key, HistoryEvent::ValueWritten { key: key.clone(), offset, ttl_us, sent_us });
        }
        let next = Instant::now() + ms(850 + round * 70 % 400);
        while Instant::now() < next {
            let began_us = now_us();
            if number.is_multiple_of(2)
                && let Ok(entry) = store.get(key.clone()).await
            {
                let offset = entry.map(|entry| entry.offset);
                history.add(&key, HistoryEvent::ValueRead { key: key.clone(), offset, began_us });
            }
            sleep(ms(40)).await;
        }
    }
}

async fn record_changes(mut watch: KeyWatch, history: History) {
    loop {
        let entry = watch.next().await.expect("the watch resumes after failures");
        let is_deleted = entry.is_deleted();
        assert_eq!(entry.event.headers.get(weft_batch::EXPIRED).map(String::as_str), is_deleted.then_some("ttl"));
        let key = String::from_utf8_lossy(&entry.key).into_owned();
        history.add("watch", HistoryEvent::ValueWatched { key, offset: entry.offset, is_deleted });
    }
}

async fn client(shared: WorkloadContext) -> turmoil::Result {
    let client = connect(&shared).await;
    // The watch must see every value.
    let store = create(&client, 3, Retention { compact_after_ms: Some(3_600_000), ..Retention::default() }).await?;
    let watcher = tokio::spawn(record_changes(store.watch_all().await?, shared.history.clone()));
    shared.phase.send_replace(Phase::Storm);
    join_all((0..KEYS).map(|number| write_and_read(store.with_ttl(TTL), shared.history.clone(), number))).await;
    let is_healthy = async || client.cluster().status().await.ok().filter(|status| status.healthy);
    eventually("the cluster is healthy", is_healthy).await;
    sleep(ms(8_000)).await;
    assert!(!watcher.is_finished(), "the watch has failed");
    assert_guarantee(&shared);
    let entries = shared.history.entries();
    assert!(entries.iter().any(|entry| matches!(entry.what, HistoryEvent::ValueRead { offset: None, .. })));
    Ok(())
}

#[test]
fn values_expire_on_time_and_once_through_failovers() {
    for seed in seeds([721, 722, 723]) {
        let faults = vec![
            (ms(500), Fault::Delay { up_to: ms(30), lasts: ms(8_000) }),
            (ms(1_900), Fault::Kill { node: 0, away: ms(600) }),
            (ms(4_000), Fault::Pause { node: 1, lasts: ms(3_500) }),
            (ms(9_500), Fault::PowerLoss { nodes: vec![0, 1, 2], away: ms(1_500) }),
        ];
        run_scenario(plan(seed, ms(12_000), faults), client);
    }
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn values_expire_on_time_under_random_faults_and_settings() {
    for seed in seeds([1411, 1412, 1413, 1414]) {
        run_scenario(Plan { settings: Plan::of(seed).settings, ..random(seed) }, client);
    }
}

#[test]
fn values_expire_after_compaction_is_enabled_and_a_later_value_keeps_its_key() {
    run_scenario(Plan::calm(724), |shared| async move {
        let client = connect(&shared).await;
        client.topics().create(TOPIC, 1).await?;
        shared.phase.send_replace(Phase::Storm);
        let store = client.key_value(TOPIC);
        store.with_ttl(TTL).put("kept", "brief").await?;
        let kept = store.put("kept", "lasting").await?;
        let expired = store.with_ttl(TTL).put("expired", "brief").await?;
        client.topics().retention(TOPIC, Retention { compacted: Some(true), ..Retention::default() }).await?;

        let mut watch = store.watch_all().await?;
        let mut deleted = Vec::new();
        while let Ok(entry) = timeout(ms(3_000), watch.next()).await {
            deleted.extend(Some(entry?).filter(|entry| entry.is_deleted()).map(|entry| entry.key));
        }
        assert_eq!(deleted, ["expired"]);
        assert_eq!(store.get("kept").await?.map(|entry| entry.offset), Some(kept));
        let renewed = store.compare_and_set("expired", expired, "too late").await;
        assert_eq!(renewed.map_err(|error| error.code()), Err(ErrorCode::ConditionFailed));
        Ok(())
    });
}

#[test]
fn values_expire_once_the_upgrade_is_finalized() {
    let upgrades = (0..3).map(|node| (ms(1_500 * node as u64), Fault::Version { node, feature_level: 4 })).collect();
    run_scenario(Plan { feature_level: 3, ..plan(725, ms(6_000), upgrades) }, |shared| async move {
        let client = connect(&shared).await;
        let store = create(&client, 1, Retention::default()).await?.with_ttl(TTL);
        store.put("old", "value").await?;
        store.create("new", "value").await?;
        assert_eq!(store.lock("lock").acquire().await.err().map(|error| error.code()), Some(ErrorCode::FeatureLevel));
        sleep(2 * TTL).await;
        let mut watch = store.watch("old").await?;
        assert!(!watch.next().await?.is_deleted(), "an older leader would still return the value");

        shared.phase.send_replace(Phase::Storm);
        eventually("level 4", async || client.cluster().finalize_upgrade().await.ok().filter(|level| *level >= 4))
            .await;
        assert!(timeout(ms(10_000), watch.next()).await??.is_deleted());
        Ok(())
    });
}
