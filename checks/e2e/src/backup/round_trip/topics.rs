//! Random topics: their settings, events, files, delayed events, consumer groups and dead letters.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result};
use weft_proto::v1::{ConfigureTopicRequest, GroupOrder};
use weft_sdk::{
    Ack, Client, Compression, CreateTopicRequest, Event, GroupSettings, Partitioner, RawHeader, Retention, StartAt,
};

use super::observe::batches;
use super::{Dice, Site, now_ms, until};

/// The group that parks events.
pub(super) const WORKER: &str = "worker";
const NAMESPACES: [&str; 2] = ["default", "shop"];
const DAY_MS: u32 = 24 * 3_600_000;
/// The size limit of trimmed and compacted partitions.
const PARTITION_BYTES: u64 = 64 << 10;

/// The history of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum History {
    Plain,
    Deduplicated,
    /// A size limit has deleted its oldest events.
    Trimmed,
    /// It was truncated, usually within a batch, and its size limit was lowered below the size of its events.
    Truncated,
    /// It has gained partitions and Kafka settings.
    Grown,
    /// All of its events were acked and deleted.
    Drained,
    Compacted,
    /// It is trimmed, and then gets files.
    Files,
    /// It leaves a gap in the topic IDs.
    Deleted,
}

/// Creates a topic of each history, in a random order. Files to upload are written in `directory`.
pub(super) async fn create(site: &Site, dice: &mut Dice, directory: &Path) -> Result<()> {
    use History::{Compacted, Deduplicated, Deleted, Drained, Files, Grown, Plain, Trimmed, Truncated};
    let mut histories = vec![Plain, Deduplicated, Trimmed, Drained, Compacted, Files, Deleted, Truncated, Grown];
    while !histories.is_empty() {
        let history = dice.pick(&histories);
        histories.retain(|other| *other != history);
        let site = site.in_namespace(dice.pick(&NAMESPACES));
        let name = format!("{history:?}").to_lowercase();
        let mut builder = TopicBuilder { client: &site.client, name: &name, history, dice, published: 0 };
        Box::pin(builder.build(&site, directory)).await.with_context(|| format!("build topic {name}"))?;
    }
    Ok(())
}

struct TopicBuilder<'a> {
    client: &'a Client,
    name: &'a str,
    history: History,
    dice: &'a mut Dice,
    /// Makes each event's data unique.
    published: u32,
}

impl TopicBuilder<'_> {
    async fn build(&mut self, site: &Site, directory: &Path) -> Result<()> {
        let partitions = self.dice.within(1..4);
        let event_bytes_max = self.dice.pick(&[0, 128 << 10, 2 << 20]);
        let window_ms = if self.history == History::Deduplicated { self.dice.within(DAY_MS / 2..DAY_MS) } else { 0 };
        let is_murmur2 = matches!(self.history, History::Compacted | History::Files);
        let request = CreateTopicRequest {
            name: self.name.to_owned(),
            partitions,
            event_bytes_max,
            dedup_window_ms: Some(window_ms),
            retention: Some(self.retention()),
            partitioner: if is_murmur2 { Partitioner::Murmur2 } else { Partitioner::Weft }.into(),
            ..CreateTopicRequest::default()
        };
        self.client.topics().create_from(request).await?;
        match self.history {
            History::Deleted => return Ok(self.client.topics().delete(self.name).await?),
            History::Drained => return self.drain().await,
            History::Plain | History::Deduplicated => self.publish(20, |number| number % 7).await?,
            History::Trimmed => self.trim().await?,
            History::Truncated => self.truncate().await?,
            History::Grown => self.grow(partitions).await?,
            History::Compacted => self.compact().await?,
            History::Files => {
                self.trim().await?;
                self.upload(site, directory).await?;
            }
        }
        self.delay().await?;
        if self.history != History::Files {
            Box::pin(self.work()).await?;
        }
        if self.history == History::Truncated {
            self.client.topics().event_bytes_max(self.name, 1 << 10).await?;
        }
        self.idle_group().await
    }

    fn retention(&mut self) -> Retention {
        let age_ms = self.dice.maybe(DAY_MS..9 * DAY_MS).map(u64::from);
        let limited = Retention { age_ms, partition_bytes: Some(PARTITION_BYTES), ..Retention::default() };
        match self.history {
            History::Trimmed | History::Files => limited,
            History::Drained => Retention { acked: Some(true), age_ms, ..Retention::default() },
            History::Compacted => Retention {
                compacted: Some(true),
                compact_after_ms: self.dice.maybe(1..100).map(u64::from),
                tombstones_ms: self.dice.maybe(DAY_MS..2 * DAY_MS).map(u64::from),
                ..limited
            },
            _ => Retention { age_ms, ..Retention::default() },
        }
    }

    fn event(&mut self, key: u32) -> Event {
        self.published += 1;
        let number = self.published;
        // Random digits hardly compress, so compressed batches reach a size limit, too.
        let data: String = (0..self.dice.within(1..150)).map(|_| format!("{:x}", self.dice.0.draw())).collect();
        Event {
            id: if self.history == History::Deduplicated { format!("id-{number}") } else { String::new() },
            r#type: "order".into(),
            headers: [("number".to_owned(), number.to_string())].into(),
            raw_headers: vec![RawHeader { name: "null".into(), value: None }],
            ttl_s: self.dice.maybe(86_400..100_000).unwrap_or(0),
            ..weft_sdk::event(format!("key-{key}"), data)
        }
    }

    /// Publishes events in batches of random sizes. `key` maps an event's number to its key.
    async fn publish(&mut self, count: u32, key: impl Fn(u32) -> u32) -> Result<()> {
        let compression = self.dice.pick(&[Compression::None, Compression::Lz4, Compression::Zstd]);
        let producer = self.client.producer(self.name).compression(compression).batch_bytes(4 << 10).open().await?;
        for _ in 0..count {
            producer.push(self.event(key(self.published))).await?;
            if self.dice.within(0..8) == 0 {
                producer.flush().await?;
            }
        }
        producer.close().await?;
        Ok(())
    }

    /// Waits until retention has nothing left to delete, and returns whether it has deleted from every partition.
    async fn await_retention(&self) -> Result<bool> {
        let partitions = async || Ok::<_, anyhow::Error>(self.client.topics().describe(self.name).await?.partitions);
        let within_limit = |bytes: Option<u64>| bytes.is_some_and(|bytes| bytes <= PARTITION_BYTES);
        until("retention is done", async || Ok(partitions().await?.iter().all(|it| within_limit(it.bytes)))).await?;
        Ok(partitions().await?.iter().all(|partition| partition.start_offset() > 0))
    }

    async fn trim(&mut self) -> Result<()> {
        until("every partition is trimmed", async || {
            self.publish(60, |number| number).await?;
            self.await_retention().await
        })
        .await
    }

    async fn truncate(&mut self) -> Result<()> {
        let topics = self.client.topics();
        self.publish(30, |number| number).await?;
        for partition in topics.describe(self.name).await?.partitions {
            let before = StartAt::Offset(self.dice.0.below(partition.end_offset() + 1));
            topics.truncate(self.name, Some(partition.partition), before).await?;
        }
        self.publish(10, |number| number).await
    }

    async fn grow(&mut self, partitions: u32) -> Result<()> {
        self.publish(20, |number| number % 7).await?;
        let request = ConfigureTopicRequest {
            name: self.name.to_owned(),
            partitions: Some(partitions + self.dice.within(1..4)),
            kafka_settings: [("segment.ms".to_owned(), "60000".to_owned())].into(),
            ..ConfigureTopicRequest::default()
        };
        self.client.topics().change(request).await?;
        self.publish(20, |number| number % 7).await
    }

    async fn drain(&mut self) -> Result<()> {
        self.client.groups().create(self.name, "all", StartAt::Earliest, GroupSettings::default()).await?;
        self.publish(10, |number| number).await?;
        self.client.groups().seek(self.name, "all", None, StartAt::Now).await?;
        until("all events are deleted", async || {
            let partitions = self.client.topics().describe(self.name).await?.partitions;
            Ok(partitions.iter().all(|it| it.start_offset.is_some() && it.start_offset == it.end_offset))
        })
        .await?;
        let more = self.dice.pick(&[0, 3]);
        self.publish(more, |number| number).await
    }

    /// Ends with one event per key, so that no later compaction changes the topic.
    async fn compact(&mut self) -> Result<()> {
        self.publish(24, |number| if number % 3 == 0 { number } else { number % 4 }).await?;
        self.client.publish(self.name, vec![weft_sdk::tombstone("key-1")], Ack::Committed).await?.remove(0)?;
        until("each key has one event", async || {
            // Only a segment that is followed by another is compacted.
            self.publish(3, |number| number + 100).await?;
            let mut keys = BTreeSet::new();
            for observed in batches(self.client, self.name).await? {
                for index in 0..observed.batch.count() {
                    if !keys.insert(observed.batch.decode(index)?.key) {
                        return Ok(false);
                    }
                }
            }
            Ok(true)
        })
        .await?;
        self.await_retention().await.map(drop)
    }

    async fn upload(&mut self, site: &Site, directory: &Path) -> Result<()> {
        let roomy = Retention { partition_bytes: Some(1 << 30), ..Retention::default() };
        self.client.topics().retention(self.name, roomy).await?;
        // This request returns once the shard leaders have the topic's new settings.
        self.client.topics().event_bytes_max(self.name, 4 << 20).await?;
        for number in 0..self.dice.within(1..3) {
            let path = directory.join(format!("file-{number}"));
            let content = self.dice.0.draw().to_le_bytes().repeat(self.dice.pick(&[1, 5_000, 150_000]));
            std::fs::write(&path, content).context("write a file")?;
            site.weft(&["file", "upload", self.name, path.to_str().context("a plain name")?])?;
        }
        Ok(())
    }

    /// Publishes delayed events that share batches, and cancels some.
    async fn delay(&mut self) -> Result<()> {
        for _ in 0..self.dice.within(0..3) {
            let deliver_at_ms = now_ms() + i64::from(self.dice.within(DAY_MS..9 * DAY_MS));
            let events = (0..4).map(|key| Event { deliver_at_ms, id: String::new(), ..self.event(key / 3) }).collect();
            for receipt in self.client.publish(self.name, events, Ack::Committed).await? {
                let receipt = receipt?;
                if self.dice.within(0..4) == 0 {
                    self.client.schedules().cancel(self.name, receipt.partition, receipt.ticket()).await?;
                }
            }
        }
        Ok(())
    }

    /// Has a group ack and park events, and requests redeliveries. At least one dead letter stays listed.
    async fn work(&mut self) -> Result<()> {
        let groups = self.client.groups();
        let dead_letter_topic = self.dice.flip().then(|| "dead-letters".to_owned());
        let settings = GroupSettings { dead_letter_topic, ack_deadline_ms: Some(600_000), ..GroupSettings::default() };
        groups.create(self.name, WORKER, StartAt::Earliest, settings).await?;
        let mut consumer = self.client.subscriber(self.name).group(WORKER).await?;
        let acked = consumer.next().await?;
        acked.handle.ack_confirmed().await?;
        let parked = self.dice.within(3..5) as usize;
        for _ in 0..parked {
            consumer.next().await?.handle.park("rejected");
        }
        let listed = async || Ok(groups.parked(self.name, WORKER, "").await?.events.len() == parked);
        until("the dead letters are listed", listed).await?;
        consumer.close().await?;
        let mut discarded = groups.parked(self.name, WORKER, "").await?;
        discarded.events.truncate(self.dice.pick(&[0, 1]));
        discarded.discard().await?;
        let mut retried = groups.parked(self.name, WORKER, "").await?;
        retried.events.truncate(1);
        retried.retry().await?;
        groups.redeliver(self.name, WORKER, &[(acked.partition, acked.offset, acked.offset)]).await?;
        Ok(())
    }

    /// Creates a group with random settings, which has skipped random ranges.
    async fn idle_group(&mut self) -> Result<()> {
        let dice = &mut *self.dice;
        let paused = dice.flip();
        let settings = GroupSettings {
            ack_deadline_ms: dice.maybe(10..100_000),
            max_deliveries: dice.maybe(1..100),
            backoff_first_ms: dice.maybe(1..1_000),
            backoff_max_ms: dice.maybe(1_000..100_000),
            backoff_factor: dice.maybe(1..11),
            backoff_jitter: dice.maybe(0..5).map(|quarters| f64::from(quarters) / 4.0),
            max_in_flight: dice.maybe(1..1_000),
            order: dice.flip().then_some(GroupOrder::None.into()),
            paused: Some(paused),
            dead_letter_topic: dice.flip().then(|| "elsewhere".to_owned()),
            // A running group could skip events that do not match.
            filter: paused.then(|| "type = order and header.number".to_owned()),
            accept: dice.flip().then(|| "application/json".to_owned()),
            max_concurrent: dice.maybe(1..100),
            rate_limit: dice.maybe(1..100),
            rate_period_ms: dice.maybe(1_000..100_000),
            fair_header: dice.flip().then(|| "tenant".to_owned()),
            keep_results_ms: None,
        };
        self.client.groups().create(self.name, "idle", dice.pick(&[StartAt::Earliest, StartAt::Now]), settings).await?;
        let mut ranges = Vec::new();
        for partition in self.client.topics().describe(self.name).await?.partitions {
            for _ in 0..dice.within(0..4) {
                let first = dice.0.below(partition.end_offset() + 1);
                ranges.push((partition.partition, first, first + u64::from(dice.within(0..9))));
            }
        }
        if !ranges.is_empty() {
            self.client.groups().skip(self.name, "idle", &ranges).await?;
        }
        Ok(())
    }
}
