//! Publishes routed outbox records under their sequence numbers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;
use weft_batch::{EVENT_BYTES_MAX, Envelope, Limits, Packer, key_hash, type_hash};
use weft_cluster_base::ids::{GroupId, PartitionId, ShardId, TopicId};
use weft_cluster_events::shard::{PRODUCER_BATCHES_KEPT, parked, producer};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{ConfigureTopic, OutboxPlace, OutboxRecord, OutboxRoute};
use weft_proto::v1::{Ack, ErrorCode};

use super::obstacles::{Obstacle, Obstacles};
use super::{OutboxRelay, destination_bytes_max, to_anyhow};
use crate::forward::BatchPublisher;

/// How long the publishes of one turn are retried.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);
/// The bytes that one turn publishes. Its last copy may exceed this.
const TURN_BYTES_MAX: usize = 4 << 20;

fn place_of(record: &OutboxRecord) -> OutboxPlace {
    record.place.unwrap_or_default()
}

fn partition_of(record: &OutboxRecord) -> PartitionId {
    let place = place_of(record);
    PartitionId { topic: TopicId(place.topic), index: place.partition }
}

impl OutboxRelay {
    /// Publishes records, and deletes those that are stored.
    pub(super) async fn publish(
        &self,
        shard: ShardId,
        records: Vec<OutboxRecord>,
        obstacles: &mut Obstacles<'_>,
    ) -> Result<()> {
        let mut publisher = self.forward.publisher(self.caller.clone()).keeping_duplicates();
        let mut finished = self.enqueue(shard, records, &mut publisher, obstacles).await;

        let mut gaps = BTreeSet::new();
        let mut failed = BTreeSet::new();
        while !publisher.is_idle() {
            for (record, outcome) in publisher.next_results().await {
                let partition = partition_of(&record);
                match outcome.map_err(|error| (error.code(), error)) {
                    // FAILED_PRECONDITION: it was stored earlier, and the partition no longer has its receipt.
                    Ok(_) | Err((ErrorCode::FailedPrecondition, _)) => {
                        self.metrics.published.inc();
                        obstacles.remove(Obstacle::Record(record.id));
                        if !failed.contains(&partition) {
                            obstacles.remove(Obstacle::shared_by(&record));
                        }
                        finished.push(record.id);
                    }
                    Err((ErrorCode::SequenceGap | ErrorCode::ProducerFenced, _)) => drop(gaps.insert(partition)),
                    Err((_, error)) => {
                        failed.insert(partition);
                        obstacles.add(Obstacle::shared_by(&record), &record, &to_anyhow(error));
                    }
                }
            }
        }

        // A publish that failed may still be stored, and would be stored again under a new number.
        let routes: Vec<_> =
            gaps.difference(&failed).map(|partition| self.renumber(shard, *partition, obstacles)).collect();
        if routes.is_empty() && finished.is_empty() {
            return Ok(());
        }
        self.shards.commit_outbox(shard, routes, finished).await.map_err(to_anyhow)
    }

    /// Queues the copies of consecutive records for each partition. Returns the records whose events no longer exist.
    async fn enqueue(
        &self,
        shard: ShardId,
        mut records: Vec<OutboxRecord>,
        publisher: &mut BatchPublisher<OutboxRecord>,
        obstacles: &mut Obstacles<'_>,
    ) -> Vec<u64> {
        records.sort_by_key(|record| (partition_of(record), place_of(record).epoch, place_of(record).sequence));
        let mut next_sequence = BTreeMap::new();
        let mut copies = Vec::new();
        let mut bytes = 0;
        let mut deleted = Vec::new();
        for record in records {
            let partition = partition_of(&record);
            let sequence = place_of(&record).sequence;
            let (next, count) = next_sequence.get(&partition).copied().unwrap_or((sequence, 0));
            // A partition recognizes only a producer's most recent batches as duplicates.
            if sequence != next || count == PRODUCER_BATCHES_KEPT || bytes >= TURN_BYTES_MAX {
                continue;
            }
            // Omitting a record causes a sequence gap, after which the others are renumbered.
            match self.pack(shard, &record).await {
                Ok(Some(packed)) => {
                    next_sequence.insert(partition, (sequence + 1, count + 1));
                    bytes += packed.len();
                    copies.push((packed, record));
                }
                Ok(None) => deleted.push(record.id),
                Err(error) => obstacles.add(Obstacle::Record(record.id), &record, &error),
            }
        }
        let deadline = Instant::now() + PUBLISH_TIMEOUT;
        for (packed, record) in copies {
            publisher.push(partition_of(&record), packed, Ack::Committed, deadline, record);
        }
        deleted
    }

    /// Assigns new numbers to all records for a partition. Those that cannot be published come last, so that they block no others.
    fn renumber(&self, shard: ShardId, partition: PartitionId, obstacles: &Obstacles<'_>) -> OutboxRoute {
        let is_routed_there = |record: &OutboxRecord| record.place.is_some() && partition_of(record) == partition;
        let mut records = self.shards.outbox(shard, usize::MAX, is_routed_there).unwrap_or_default();
        records.sort_by_key(|record| obstacles.has_failed(record));
        let ids = records.iter().map(|record| record.id).collect();
        OutboxRoute { ids, topic: partition.topic.0, partition: partition.index, restart: true }
    }

    /// Returns the batch with a record's copy, or `None` if the event's topic has deleted it.
    async fn pack(&self, shard: ShardId, record: &OutboxRecord) -> Result<Option<Bytes>> {
        let Some((epoch, event)) = self.event(shard, record).await? else { return Ok(None) };
        let registry = self.forward.view().registry.clone();
        let topic = registry.topic_by_id(TopicId(record.topic)).map(|topic| topic.name.clone());
        let group = registry.group_by_id(GroupId(record.group)).map(|group| group.name.clone());
        let copy = parked::event(event, record, epoch, topic.unwrap_or_default(), group.unwrap_or_default());
        let encoded = copy.encode_to_vec();
        let place = place_of(record);
        self.make_fit(TopicId(place.topic), encoded.len()).await?;

        // The limits are not checked again, because earlier releases stored events that exceed them.
        let envelope =
            Envelope { key_hash: key_hash(&copy.key), type_hash: type_hash(&copy.r#type), ..Envelope::default() };
        let mut packer = Packer::new(Limits::default());
        packer.push_record(envelope, &encoded, copy.time_ms)?;
        Ok(Some(packer.finish(Some((place.topic, place.partition)), Some(producer(shard, &place)))?))
    }

    /// Raises a dead-letter topic's `event_bytes_max` if a copy needs it.
    async fn make_fit(&self, topic: TopicId, copy_bytes: usize) -> Result<()> {
        let registry = self.forward.view().registry.clone();
        let topic = registry.topic_by_id(topic).context("the dead-letter topic was deleted")?;
        if copy_bytes.min(EVENT_BYTES_MAX) <= topic.event_bytes_max as usize {
            return Ok(());
        }
        let event_bytes_max = destination_bytes_max(copy_bytes);
        let change = ConfigureTopic {
            namespace: topic.namespace.clone(),
            name: topic.name.clone(),
            event_bytes_max: Some(event_bytes_max),
            ..ConfigureTopic::default()
        };
        let changed = self.change(Command::ConfigureTopic(change)).await;
        changed.with_context(|| format!("cannot raise event_bytes_max of topic {}", topic.name))?;
        tracing::info!(topic = topic.name, event_bytes_max, "raised the event size limit of a dead-letter topic");
        Ok(())
    }
}
