//! Publishes the outboxes of this node's shards. Each dead-lettered event reaches its dead-letter topic exactly once, even if the shard
//! leader changes.
//!
//! A record is routed first: its topic is created if necessary, and the shard stores the partition and a sequence number. It is then
//! published under that number, and deleted when the receipt arrives. A failure postpones only the records that it affects.

mod obstacles;
mod publish;
mod route;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use prometheus_client::metrics::counter::Counter;
use prost::Message;
use weft_batch::{EVENT_BYTES_MAX, parked};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{PartitionId, ShardId, TopicId};
use weft_cluster_events::outbox::{Step, step};
use weft_host::Tasks;
use weft_proto::internal::v1::OutboxRecord;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::v1::Event;
use weft_registry::RegistryHandle;
use weft_shard::{LastBatch, ShardManager};

use crate::forward::Forwarder;
use obstacles::{Obstacle, Obstacles};

/// The number of a shard's records that one turn handles.
const RECORDS_PER_TURN: usize = 512;
/// The timeout of a registry change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before the next turn while all records are postponed, or the shard does not commit.
const IDLE_PAUSE: Duration = Duration::from_millis(250);
/// How much larger a dead-letter topic's events may be than those of its source.
const HEADROOM_BYTES: usize = 16 << 10;

/// Outbox metrics.
#[derive(Clone, Default)]
pub struct OutboxMetrics {
    published: Counter,
    failed: Counter,
}

impl OutboxMetrics {
    /// Registers the metrics as `weft_outbox_*`.
    pub fn register(&self, registry: &mut prometheus_client::registry::Registry) {
        registry.register(
            "weft_outbox_published",
            "Number of events published from shard outboxes to dead-letter topics",
            self.published.clone(),
        );
        registry.register(
            "weft_outbox_failures",
            "Number of failed attempts to drain a shard outbox, which are retried",
            self.failed.clone(),
        );
    }
}

/// Drains the outboxes of this node's shards until shutdown.
pub fn start(
    shards: ShardManager,
    forward: Forwarder,
    registry: RegistryHandle,
    name: &str,
    tasks: &Tasks,
) -> OutboxMetrics {
    let metrics = OutboxMetrics::default();
    let outbox = OutboxRelay { shards, forward, registry, caller: Caller::node(name), metrics: metrics.clone() };
    tasks.spawn("outbox", outbox.run());
    metrics
}

struct OutboxRelay {
    shards: ShardManager,
    forward: Forwarder,
    registry: RegistryHandle,
    caller: Caller,
    metrics: OutboxMetrics,
}

impl OutboxRelay {
    /// Drains all shards concurrently.
    async fn run(self) {
        let mut changed = self.shards.outboxes();
        let mut active = BTreeSet::new();
        let mut drains = FuturesUnordered::new();
        loop {
            changed.mark_unchanged();
            let waiting = self.shards.with_outbox().into_iter();
            drains.extend(waiting.filter(|shard| active.insert(*shard)).map(|shard| self.drain(shard)));
            tokio::select! {
                biased;
                Some(shard) = drains.next() => drop(active.remove(&shard)),
                changed = changed.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Runs until a shard's outbox is empty or this node no longer leads the shard.
    async fn drain(&self, shard: ShardId) -> ShardId {
        let mut obstacles = Obstacles::new(self, shard);
        while let Some(records) = self.shards.outbox(shard, RECORDS_PER_TURN, |record| !obstacles.postpones(record)) {
            let Some(first) = records.first().cloned() else {
                tokio::time::sleep(IDLE_PAUSE).await;
                continue;
            };
            if let Err(error) = self.turn(shard, records, &mut obstacles).await {
                obstacles.add(
                    Obstacle::shared_by(&first),
                    &first,
                    &error.context("cannot commit the outbox's progress"),
                );
                tokio::time::sleep(IDLE_PAUSE).await;
            }
        }
        shard
    }

    /// Routes the records that have no destination, and publishes the others.
    async fn turn(&self, shard: ShardId, records: Vec<OutboxRecord>, obstacles: &mut Obstacles<'_>) -> Result<()> {
        let registry = self.forward.view().registry.clone();
        let mut routed = Vec::new();
        let mut unrouted = Vec::new();
        let mut obsolete = Vec::new();
        for record in records {
            match step(&registry, &record) {
                Step::Wait => {
                    let error = anyhow!("this node's registry does not have the topic or the group yet");
                    obstacles.add(Obstacle::shared_by(&record), &record, &error);
                }
                Step::Forget => obsolete.push(record.id),
                Step::Route => unrouted.push(record),
                Step::Publish => routed.push(record),
            }
        }
        self.route(shard, &registry, unrouted, obsolete, obstacles).await?;
        self.publish(shard, routed, obstacles).await
    }

    async fn change(&self, command: Command) -> Result<Outcome> {
        let command = weft_cluster_registry::registry::command(command);
        let outcome = self.registry.propose(&self.caller, command, CHANGE_TIMEOUT).await.map_err(to_anyhow)?;
        outcome.outcome.context("the registry returned an empty result")
    }

    /// Returns a record's event and the epoch that stored it, or `None` if its topic has deleted it.
    async fn event(&self, shard: ShardId, record: &OutboxRecord, last: &mut LastBatch) -> Result<Option<(u64, Event)>> {
        let partition = PartitionId { topic: TopicId(record.topic), index: record.partition };
        let stored = match &record.event {
            Some(redriven) => Some((0, redriven.clone())),
            None => self.shards.event(shard, partition, record.offset, last).await.context("cannot read the event")?,
        };
        Ok(stored.map(|(epoch, mut bytes)| {
            // Earlier releases stored records without checking that they are events.
            let event = Event::decode(bytes.clone()).unwrap_or_else(|_| {
                bytes.truncate(EVENT_BYTES_MAX - parked::OVERHEAD_BYTES_MAX);
                Event { data: bytes, time_ms: record.parked_ms, ..Event::default() }
            });
            (epoch, event)
        }))
    }
}

/// Returns the `event_bytes_max` with which a dead-letter topic accepts the copies of events of this size.
fn destination_bytes_max(event_bytes: usize) -> u32 {
    u32::try_from((event_bytes + HEADROOM_BYTES).min(EVENT_BYTES_MAX)).unwrap_or(u32::MAX)
}

fn to_anyhow(error: weft_proto::v1::Error) -> anyhow::Error {
    anyhow!("{}: {}", error.code().as_str_name(), error.message)
}
