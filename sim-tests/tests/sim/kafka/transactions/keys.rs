//! Lookups, conditions and locks behind open transactions.

use std::collections::BTreeMap;

use bytes::Bytes;
use tokio::time::sleep;
use weft_sdk::{KeyValue, Retention};
use weft_sim::plan::Plan;
use weft_sim::workload::WorkloadContext;

use super::client::{Producer, Protocol};
use super::harness::{self, create_topic};
use crate::scenarios::{ms, seeds};

const TOPIC: &str = "state";

async fn create_store(native: &WorkloadContext) -> KeyValue {
    let client = native.connect_with_retry(0).await;
    create_topic(&client, TOPIC, 1, Retention { compacted: Some(true), ..Retention::default() }).await;
    client.key_value(TOPIC)
}

#[test]
fn locks_and_expiry_work_behind_an_open_transaction() {
    harness::run(Plan::calm(3761), |native: WorkloadContext, kafka| async move {
        let store = create_store(&native).await.with_ttl(ms(2_000));
        store.put("before", "expires").await?;
        let mut writer = Producer::init(&kafka, "writer", Protocol::Kip890, 60_000).await.expect("a session");
        writer.produce((TOPIC, 0), b"other", b"open").await.expect("a record");
        store.put("behind", "expires").await?;

        let first = store.lock("leader").acquire().await?;
        sleep(ms(5_000)).await;
        assert!(first.is_held() && store.lock("leader").try_acquire().await?.is_none());
        assert_eq!((store.get("before").await?, store.get("behind").await?), (None, None));
        first.release().await?;
        let second = store.lock("leader").try_acquire().await?.expect("the lock is free");

        let mut watch = store.watch("leader").await?;
        assert_eq!(watch.next().await?.offset, second.token());
        writer.end(false).await.expect("an abort");
        assert!(watch.next().await?.offset > second.token(), "a watch never goes back");
        assert!(second.is_held());
        Ok(())
    });
}

#[test]
fn a_lookup_returns_the_latest_committed_value_of_interleaved_transactions() {
    const KEYS: [&str; 3] = ["a", "b", "c"];
    for seed in seeds([3762, 3763]) {
        harness::run(Plan::calm(seed), |native: WorkloadContext, kafka| async move {
            let store = create_store(&native).await;
            let mut writers = Vec::new();
            for id in ["first", "second", "third"] {
                writers
                    .push((Producer::init(&kafka, id, Protocol::Kip890, 60_000).await.expect("a session"), Vec::new()));
            }

            // By key and step.
            let mut committed = BTreeMap::<(&str, u32), Option<Bytes>>::new();
            for step in 0..250 {
                let key = KEYS[kafka.random(0..3) as usize];
                let value = Bytes::from(format!("{step}"));
                let (writer, written) = &mut writers[kafka.random(0..3) as usize];
                match kafka.random(0..10) {
                    0 => {
                        store.put(key, value.clone()).await?;
                        committed.insert((key, step), Some(value));
                    }
                    1 => {
                        store.delete(key).await?;
                        committed.insert((key, step), None);
                    }
                    2 if !written.is_empty() => {
                        writer.end(true).await.expect("a commit");
                        committed.extend(written.drain(..));
                    }
                    3 if !written.is_empty() => {
                        writer.end(false).await.expect("an abort");
                        written.clear();
                    }
                    4..7 => {
                        let latest = committed.range((key, 0)..(key, step)).next_back().and_then(|(_, it)| it.clone());
                        assert_eq!(store.get(key).await?.map(|entry| entry.event.data), latest, "step {step}");
                    }
                    _ => {
                        writer.produce((TOPIC, 0), key.as_bytes(), &value).await.expect("a record");
                        written.push(((key, step), Some(value)));
                    }
                }
            }
            Ok(())
        });
    }
}
