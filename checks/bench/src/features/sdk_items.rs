//! The rows of an SDK that concern one item at a time.

use std::time::SystemTime;

use anyhow::{Result, ensure};
use futures::future::try_join;
use serde_json::{Value, json};
use weft_e2e::driver::{DriverClient, encoded};

use super::rows::{Cost, Rows, SEQUENTIAL, Site};
use crate::events::unique_name;

const WATCHES: usize = 100;

pub(super) async fn measure(rows: &mut Rows, site: &Site, client: &DriverClient<'_>) {
    let sdk = Items { site, client };
    if let Some(nats) = &site.nats {
        let against_nats = async |is_on| if is_on { sdk.publish().await } else { site.cost_at_nats(nats).await };
        rows.compare("single publish", "NATS", against_nats).await;
    }
    let put = async |is_on| if is_on { sdk.put(0).await } else { sdk.publish().await };
    rows.compare("put", "single publish", put).await;
    let get = async |is_on| if is_on { sdk.get().await } else { sdk.publish().await };
    rows.compare("get", "single publish", get).await;
    let beside_watches = async |is_on| sdk.put(if is_on { WATCHES } else { 0 }).await;
    rows.compare("put beside watches of other keys", "without", beside_watches).await;
    rows.compare("lock of two contenders", "one", async |is_on| sdk.lock(is_on).await).await;
    let request = async |is_on| if is_on { sdk.request().await } else { sdk.publish().await };
    rows.compare("request and reply", "single publish", request).await;

    let stored = |is_on| site.input.count / 2 * if is_on { 10 } else { 1 };
    rows.compare("cancel a delayed event", "a tenth stored", async |is_on| sdk.cancel(stored(is_on)).await).await;
    rows.compare("describe a job", "a tenth stored", async |is_on| sdk.describe_job(stored(is_on)).await).await;
}

struct Items<'a> {
    site: &'a Site,
    client: &'a DriverClient<'a>,
}

impl Items<'_> {
    async fn publish(&self) -> Result<Cost> {
        let topic = self.site.new_topic().await?;
        let events = self.site.input.driver_events(SEQUENTIAL + 1, |_, _| {});
        self.site
            .cost_of_each(async |number| self.client.publish(&topic, &events[number..=number]).await.map(drop))
            .await
    }

    async fn new_store(&self) -> Result<String> {
        let topic = unique_name("store");
        self.client.call("create_topic", json!({ "topic": topic, "compacted": true })).await?;
        Ok(topic)
    }

    fn entry(&self, topic: &str, number: usize) -> Value {
        let (key, text) = self.site.input.record(number);
        json!({ "topic": topic, "key": encoded(key), "data": encoded(text) })
    }

    async fn put(&self, watch_count: usize) -> Result<Cost> {
        let topic = self.new_store().await?;
        let keys = Vec::from_iter(
            (0..watch_count).map(|number| json!({ "key": encoded(format!("own-{number}")), "data": "MA==" })),
        );
        let mut watches = Vec::new();
        if !keys.is_empty() {
            self.client.publish(&topic, &keys).await?;
            watches.extend(
                keys.iter().map(|it| self.client.start("kv_watch", json!({ "topic": topic, "key": it["key"] }))),
            );
            // The second value shows that a watch's stream is open.
            for round in 0..2 {
                for watch in &mut watches {
                    watch.next("change").await?;
                }
                if round == 0 {
                    self.client.publish(&topic, &keys).await?;
                }
            }
        }

        let put = async |number| self.client.call("kv_put", self.entry(&topic, number)).await.map(drop);
        let cost = self.site.cost_of_each(put).await?;
        for watch in watches {
            self.client.stop(watch).await?;
        }
        Ok(cost)
    }

    async fn get(&self) -> Result<Cost> {
        let topic = self.new_store().await?;
        self.client.publish(&topic, &self.site.input.driver_events(SEQUENTIAL + 1, |_, _| {})).await?;
        let get = async |number| {
            let key = encoded(self.site.input.record(number).0);
            let entry = self.client.call("kv_get", json!({ "topic": topic, "key": key })).await?;
            ensure!(entry["found"] == true, "a key has no value");
            Ok(())
        };
        self.site.cost_of_each(get).await
    }

    async fn lock(&self, is_contended: bool) -> Result<Cost> {
        let topic = self.new_store().await?;
        let take = async || {
            let mut lock =
                self.client.start("lock", json!({ "topic": topic, "key": encoded("lock"), "ttl_ms": 10_000 }));
            lock.next("locked").await?;
            self.client.stop(lock).await
        };
        // Each round ends when both have had the lock, so a slow handover cannot hide behind a quick holder.
        let both = async |_| match is_contended {
            true => try_join(take(), take()).await.map(drop),
            false => take().await.and(take().await),
        };
        self.site.cost_of_each(both).await
    }

    async fn request(&self) -> Result<Cost> {
        let topic = self.site.new_topic().await?;
        self.client.call("create_group", json!({ "topic": topic, "group": "bench" })).await?;
        let server = self.client.start("consume", json!({ "topics": [topic], "group": "bench" }));
        let events = self.site.input.driver_events(SEQUENTIAL + 1, |_, _| {});
        let request = async |number: usize| {
            self.client.call("request", json!({ "topic": topic, "event": events[number] })).await.map(drop)
        };
        let cost = self.site.cost_of_each(request).await?;
        self.client.stop(server).await?;
        Ok(cost)
    }

    /// Creates a topic of `stored` events with IDs. Returns it with a function that names one of them.
    async fn topic_with_ids(&self, stored: usize, deliver_at_ms: i64) -> Result<(String, impl Fn(usize) -> Value)> {
        let change = |number: usize, event: &mut weft_sdk::Event| {
            event.key.clear();
            event.id = format!("id-{number}");
            event.deliver_at_ms = deliver_at_ms;
        };
        let id = move |number: usize| json!({ "id": format!("id-{}", number * (stored - 1) / SEQUENTIAL) });
        Ok((self.site.filled_topic(stored, change).await?, id))
    }

    async fn cancel(&self, stored: usize) -> Result<Cost> {
        let in_an_hour = SystemTime::UNIX_EPOCH.elapsed()?.as_millis() as i64 + 3_600_000;
        let (topic, id) = self.topic_with_ids(stored, in_an_hour).await?;
        let cancel = async |number| {
            self.client.call("cancel_delayed", json!({ "topic": topic, "event": id(number) })).await.map(drop)
        };
        self.site.cost_of_each(cancel).await
    }

    async fn describe_job(&self, stored: usize) -> Result<Cost> {
        let (topic, id) = self.topic_with_ids(stored, 0).await?;
        self.client.call("create_group", json!({ "topic": topic, "group": "bench" })).await?;
        let describe = async |number| {
            self.client
                .call("describe_job", json!({ "topic": topic, "group": "bench", "event": id(number) }))
                .await
                .map(drop)
        };
        self.site.cost_of_each(describe).await
    }
}
