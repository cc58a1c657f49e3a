//! Values with a time to live, their readers and a watch. `guarantees::p13_key_expiry` checks their history.

use std::time::Duration;

use futures::future::join_all;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use weft_sdk::key_value::KeyWatch;
use weft_sdk::{Client, Error, ErrorCode, KeyValue, Retention};

use super::queries::{create_topic, eventually};
use super::{Phase, WorkloadContext, locks, ms, now_us};
use crate::history::{History, HistoryEvent};
use crate::plan::Expectation;

pub(super) const TOPIC: &str = "state";
/// The time to live of each value.
pub const TTL: Duration = ms(1_000);
const KEYS: u64 = 6;

/// The workload, with its running watch.
pub struct ExpiringValues {
    client: Client,
    watcher: JoinHandle<()>,
}

impl ExpiringValues {
    /// Creates the topic and begins to watch it.
    pub async fn start(shared: &WorkloadContext, client: Client) -> Result<Self, Error> {
        // The watch must see every value.
        let retention = Retention { compacted: Some(true), compact_after_ms: Some(3_600_000), ..Retention::default() };
        create_topic(&client, TOPIC, 3, retention).await;
        let watch = client.key_value(TOPIC).watch_all().await?;
        Ok(Self { client, watcher: tokio::spawn(record_changes(watch, shared.history.clone())) })
    }

    /// Writes and reads until the storm ends, and then waits until all values must have expired.
    pub async fn run(self, shared: &WorkloadContext) {
        let store = self.client.key_value(TOPIC);
        join_all((0..KEYS).map(|number| write_and_read(shared, store.with_ttl(TTL), number))).await;

        // Behind a lasting firewall, the cluster tolerates no further failure, and so stays unhealthy.
        let is_firewalled = shared.plan.expects == Expectation::Progress;
        let has_recovered = async || {
            let status = self.client.cluster().status().await.ok()?;
            (status.healthy || (is_firewalled && status.shards_owned == status.shards_total)).then_some(())
        };
        eventually("the cluster has recovered", has_recovered).await;
        sleep(ms(8_000)).await;
        assert!(!self.watcher.is_finished(), "the watch has failed");
    }
}

/// Writes a key again at about the time when it expires. Keys with an even number are also read meanwhile; the others are left to
/// the leader.
async fn write_and_read(shared: &WorkloadContext, store: KeyValue, number: u64) {
    let key = format!("k{number}");
    let history = &shared.history;
    for round in (number..).take_while(|_| shared.phase() == Phase::Storm) {
        let sent_us = now_us();
        let written = match round % 3 {
            0 => store.create(key.clone(), "created").await,
            _ => store.put(key.clone(), "set").await,
        };
        let ttl_us = TTL.as_micros() as u64;
        match written {
            Ok(offset) => history.add(&key, HistoryEvent::ValueWritten { key: key.clone(), offset, ttl_us, sent_us }),
            Err(error) if error.code() == ErrorCode::ConditionFailed => {}
            Err(error) => shared.client_error(&key, error),
        }
        let next = Instant::now() + ms(850 + round * 70 % 400);
        while Instant::now() < next {
            let began_us = now_us();
            if number.is_multiple_of(2)
                && let Ok(entry) = store.get(key.clone()).await.inspect_err(|error| shared.client_error(&key, error))
            {
                let offset = entry.map(|entry| entry.offset);
                history.add(&key, HistoryEvent::ValueRead { key: key.clone(), offset, began_us });
            }
            shared.pause(40).await;
        }
    }
}

async fn record_changes(mut watch: KeyWatch, history: History) {
    loop {
        let entry = watch.next().await.expect("the watch resumes after failures");
        if entry.key == locks::KEY {
            continue;
        }
        let is_deleted = entry.is_deleted();
        assert_eq!(entry.event.headers.get(weft_batch::EXPIRED).map(String::as_str), is_deleted.then_some("ttl"));
        let key = String::from_utf8_lossy(&entry.key).into_owned();
        history.add("watch", HistoryEvent::ValueWatched { key, offset: entry.offset, is_deleted });
    }
}
