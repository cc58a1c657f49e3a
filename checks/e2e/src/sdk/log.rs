//! The log that a producer's receipts describe, and its comparison with what the cluster stored.

use std::collections::{BTreeMap, HashMap};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_sdk::{Client, StartAt};

use super::TIMEOUT;
use weft_e2e::driver::{encoded, position};

/// The payloads of acknowledged events, by partition and offset.
#[derive(Default)]
pub(super) struct Log {
    pub(super) events: BTreeMap<(u64, u64), Value>,
    latest: HashMap<String, (u64, u64)>,
}

impl Log {
    /// Records the result of the next event in publish order. It must be a receipt that follows the key's previous one.
    pub(super) fn add(&mut self, event: &Value, result: &Value) -> Result<()> {
        ensure!(!result["error"].is_object(), "a publish failed: {result}");
        let (partition, offset) = position(result);
        let previous = self.latest.insert(event["key"].to_string(), (partition, offset));
        let in_order = previous.is_none_or(|previous| previous.0 == partition && previous.1 < offset);
        ensure!(in_order, "{event} has {result}, but its key's previous event is at {previous:?}");
        ensure!(self.events.insert((partition, offset), event["data"].clone()).is_none(), "two events have {result}");
        Ok(())
    }

    /// Checks that the topic holds exactly these events.
    pub(super) async fn check_stored(&self, admin: &Client, topic: &str) -> Result<()> {
        let mut observer = admin.subscriber(topic).start(StartAt::Earliest).until_end().observe().await?;
        let mut count = 0;
        while let Some(stored) = tokio::time::timeout(TIMEOUT, observer.next()).await.context("read the log")?? {
            let at = (u64::from(stored.partition), stored.offset);
            let payload = stored.event()?.data;
            let is_acknowledged = self.events.get(&at).is_some_and(|data| *data == encoded(&payload));
            ensure!(is_acknowledged, "the log has a duplicate or misplaced event at {at:?}");
            count += 1;
        }
        ensure!(count == self.events.len(), "the log has {count} of {} acknowledged events", self.events.len());
        Ok(())
    }
}
