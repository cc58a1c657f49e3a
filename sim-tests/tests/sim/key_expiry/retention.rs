//! A watcher learns of every key that retention or truncation deletes, or is told that it has missed some.

use std::collections::BTreeSet;

use bytes::Bytes;
use tokio::time::{sleep, timeout};
use weft_sdk::key_value::KeyWatch;
use weft_sdk::{ErrorCode, KeyValue, Retention, StartAt};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::Phase;

use super::{TOPIC, create};
use crate::dead_letters::{connect, eventually};
use crate::scenarios::{ms, plan, run_scenario};

const KEYS: usize = 60;

fn key(number: usize) -> Bytes {
    format!("k{number}").into()
}

/// Writes values of 4 KiB, which fill several segments.
async fn fill(store: &KeyValue) {
    for number in 0..KEYS {
        eventually("a value is stored", async || store.put(key(number), vec![0; 4 << 10]).await.ok()).await;
        sleep(ms(40)).await;
    }
}

/// Returns the keys that have a value according to a watch, once it has been idle for some time.
async fn watched_keys(mut watch: KeyWatch) -> Result<BTreeSet<Bytes>, weft_sdk::Error> {
    let mut keys = BTreeSet::new();
    while let Ok(entry) = timeout(ms(8_000), watch.next()).await {
        let entry = entry?;
        if entry.is_deleted() {
            assert_eq!(entry.event.headers[weft_batch::EXPIRED], "retention");
            assert!(keys.remove(&entry.key), "{:?} is deleted twice", entry.key);
        } else {
            keys.insert(entry.key);
        }
    }
    Ok(keys)
}

async fn stored_keys(store: &KeyValue) -> Result<BTreeSet<Bytes>, weft_sdk::Error> {
    let mut keys = BTreeSet::new();
    for number in 0..KEYS {
        keys.extend(store.get(key(number)).await?.map(|entry| entry.key));
    }
    Ok(keys)
}

#[test]
fn watchers_see_the_keys_that_an_age_limit_deletes() {
    let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(400) });
    run_scenario(plan(741, ms(8_000), vec![kill(4_700, 0), kill(5_700, 1), kill(6_700, 2)]), |shared| async move {
        let store =
            create(&connect(&shared).await, 1, Retention { age_ms: Some(4_000), ..Retention::default() }).await?;
        let watcher = tokio::spawn(watched_keys(store.watch_all().await?));
        shared.phase.send_replace(Phase::Storm);
        fill(&store).await;
        assert_eq!(watcher.await??, BTreeSet::new());
        assert_eq!(stored_keys(&store).await?, BTreeSet::new());
        Ok(())
    });
}

#[test]
fn watchers_see_the_keys_that_a_size_limit_or_a_truncation_deletes() {
    run_scenario(Plan::calm(742), |shared| async move {
        let client = connect(&shared).await;
        let store = create(&client, 1, Retention { partition_bytes: Some(128 << 10), ..Retention::default() }).await?;
        let watcher = tokio::spawn(watched_keys(store.watch_all().await?));
        shared.phase.send_replace(Phase::Storm);
        fill(&store).await;
        sleep(ms(3_000)).await;
        let kept = stored_keys(&store).await?;
        assert!((KEYS / 4..KEYS).contains(&kept.len()), "{} keys are left", kept.len());

        let newest = store.get(key(KEYS - 1)).await?.expect("the newest value").offset;
        client.topics().truncate(TOPIC, Some(0), StartAt::Offset(newest)).await?;
        assert_eq!(watcher.await??, BTreeSet::from([key(KEYS - 1)]));
        assert_eq!(stored_keys(&store).await?, BTreeSet::from([key(KEYS - 1)]));
        Ok(())
    });
}

#[test]
fn a_watch_that_has_missed_a_tombstone_fails() {
    run_scenario(Plan::calm(743), |shared| async move {
        let client = connect(&shared).await;
        let retention =
            Retention { tombstones_ms: Some(1_000), compact_within_ms: Some(1_000), ..Retention::default() };
        let store = create(&client, 1, retention).await?;
        shared.phase.send_replace(Phase::Storm);
        store.put("kept", "value").await?;
        let seen = store.put("gone", "value").await?;
        store.delete("gone").await?;
        fill(&store).await;

        // A client that has seen the value resumes behind it.
        let resume = async || {
            let subscriber = client.subscriber(TOPIC).partition(0).start(StartAt::Offset(seen + 1)).watch();
            subscriber.observe().await?.next().await
        };
        let refused = async || match resume().await {
            Ok(next) => {
                assert_eq!(next.map(|observed| observed.offset), Some(seen + 1), "the tombstone was skipped");
                None
            }
            Err(error) => Some(error.code()),
        };
        assert_eq!(eventually("the tombstone is compacted away", refused).await, ErrorCode::OffsetTrimmed);
        assert_eq!(watched_keys(store.watch_all().await?).await?.len(), KEYS + 1, "a new watch starts over");
        Ok(())
    });
}

#[test]
fn retention_and_truncation_keep_a_held_lock() {
    run_scenario(Plan::calm(744), |shared| async move {
        let client = connect(&shared).await;
        let retention = Retention { partition_bytes: Some(128 << 10), age_ms: Some(2_000), ..Retention::default() };
        let store = create(&client, 1, retention).await?;
        let claim = store.with_ttl(ms(45_000)).lock("job");
        shared.phase.send_replace(Phase::Storm);
        let lock = claim.clone().acquire().await?;
        fill(&store).await;
        sleep(ms(4_000)).await;
        assert!(claim.clone().try_acquire().await?.is_none(), "retention has freed the lock");

        let truncated = client.topics().truncate(TOPIC, Some(0), StartAt::Offset(lock.token() + 1)).await;
        assert_eq!(truncated.err().map(|error| error.code()), Some(ErrorCode::FailedPrecondition));
        client.topics().truncate(TOPIC, Some(0), StartAt::Now).await?;
        assert!(claim.clone().try_acquire().await?.is_none(), "truncation has freed the lock");

        sleep(ms(13_000)).await;
        assert_eq!(stored_keys(&store).await?, BTreeSet::new(), "retention continues after a renewal");
        assert!(lock.is_held() && claim.try_acquire().await?.is_none());
        Ok(())
    });
}
