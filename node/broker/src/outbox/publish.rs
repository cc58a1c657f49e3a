//! Publishes routed outbox records under their sequence numbers.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result};
use prost::Message;
use tokio::time::Instant;
use weft_batch::{EVENT_BYTES_MAX, Envelope, Limits, Packer, key_hash, type_hash};
use weft_cluster_base::ids::{GroupId, PartitionId, ShardId, TopicId};
use weft_cluster_events::shard::{PRODUCER_BATCHES_KEPT, parked, producer};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{ConfigureTopic, OutboxPlace, OutboxRecord, OutboxRoute};
use weft_proto::v1::{Ack, ErrorCode};
use weft_shard::LastBatch;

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

/// The copy of an event.
struct DeadLetter {
    envelope: Envelope,
    encoded: Vec<u8>,
    time_ms: i64,
}

/// The copies of records with consecutive numbers at one partition.
struct CopyBatch {
    packer: Packer,
    /// At least one.
    records: Vec<OutboxRecord>,
}

impl CopyBatch {
    fn new(limits: Limits, record: &OutboxRecord, copy: &DeadLetter) -> CopyBatch {
        let mut batch = CopyBatch { packer: Packer::new(limits), records: Vec::new() };
        assert!(batch.push(record, copy), "an empty batch takes an event of any size");
        batch
    }

    /// Returns false if the batch is full.
    fn push(&mut self, record: &OutboxRecord, copy: &DeadLetter) -> bool {
        let fits = self.packer.push_record(copy.envelope, &copy.encoded, copy.time_ms).is_ok();
        self.records.extend(fits.then(|| record.clone()));
        fits
    }

    fn is_followed_by(&self, record: &OutboxRecord) -> bool {
        let first = place_of(&self.records[0]);
        place_of(record) == OutboxPlace { sequence: first.sequence + self.records.len() as u64, ..first }
    }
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
        let mut uncertain = BTreeSet::new();
        while !publisher.is_idle() {
            for (mut records, outcome) in publisher.next_results().await {
                let partition = partition_of(&records[0]);
                match outcome.map_err(|error| (error.code(), error)) {
                    Ok(_) => {}
                    // The first was stored earlier, but maybe in a shorter batch. The next turn sends the others again.
                    Err((ErrorCode::FailedPrecondition, _)) => {
                        uncertain.extend((records.len() > 1).then_some(partition));
                        records.truncate(1);
                    }
                    Err((ErrorCode::SequenceGap | ErrorCode::ProducerFenced, _)) => {
                        gaps.insert(partition);
                        continue;
                    }
                    Err((_, error)) => {
                        uncertain.insert(partition);
                        failed.insert(partition);
                        obstacles.add(Obstacle::shared_by(&records[0]), &records[0], &to_anyhow(error));
                        continue;
                    }
                }
                for record in records {
                    self.metrics.published.inc();
                    obstacles.remove(Obstacle::Record(record.id));
                    if !failed.contains(&partition) {
                        obstacles.remove(Obstacle::shared_by(&record));
                    }
                    finished.push(record.id);
                }
            }
        }

        // A record that may be stored would be stored again under a new number.
        let routes: Vec<_> =
            gaps.difference(&uncertain).map(|partition| self.renumber(shard, *partition, obstacles)).collect();
        if routes.is_empty() && finished.is_empty() {
            return Ok(());
        }
        self.shards.commit_outbox(shard, routes, finished).await.map_err(to_anyhow)
    }

    /// Queues the copies of consecutive records for each partition. Returns the records whose events no longer exist.
    pub(super) async fn enqueue(
        &self,
        shard: ShardId,
        mut records: Vec<OutboxRecord>,
        publisher: &mut BatchPublisher<Vec<OutboxRecord>>,
        obstacles: &mut Obstacles<'_>,
    ) -> Vec<u64> {
        records.sort_by_key(|record| (partition_of(record), place_of(record).epoch, place_of(record).sequence));
        let mut batches = Vec::new();
        let mut deleted = Vec::new();
        let mut last = LastBatch::default();
        let mut bytes = 0;
        for records in records.chunk_by(|one, other| partition_of(one) == partition_of(other)) {
            let mut own: Vec<CopyBatch> = Vec::new();
            for record in records {
                let follows = own.last().is_none_or(|batch| batch.is_followed_by(record));
                if !follows || bytes >= TURN_BYTES_MAX {
                    break;
                }
                // Omitting a record causes a sequence gap, after which the others are renumbered.
                let copy = match self.copy(shard, record, &mut last).await {
                    Ok(Some(copy)) => copy,
                    Ok(None) => {
                        deleted.push(record.id);
                        continue;
                    }
                    Err(error) => {
                        obstacles.add(Obstacle::Record(record.id), record, &error);
                        continue;
                    }
                };
                bytes += copy.encoded.len();
                if !own.last_mut().is_some_and(|batch| batch.push(record, &copy)) {
                    // A partition recognizes only a producer's most recent batches as duplicates.
                    if own.len() == PRODUCER_BATCHES_KEPT {
                        break;
                    }
                    own.push(CopyBatch::new(self.limits(record), record, &copy));
                }
            }
            batches.extend(own);
        }

        let deadline = Instant::now() + PUBLISH_TIMEOUT;
        for CopyBatch { mut packer, records } in batches {
            let place = place_of(&records[0]);
            match packer.finish(Some((place.topic, place.partition)), Some(producer(shard, &place))) {
                Ok(packed) => publisher.push(partition_of(&records[0]), packed, Ack::Committed, deadline, records),
                Err(error) => obstacles.add(Obstacle::Record(records[0].id), &records[0], &error.into()),
            }
        }
        deleted
    }

    fn limits(&self, record: &OutboxRecord) -> Limits {
        let registry = self.forward.view().registry.clone();
        match registry.topic_by_id(partition_of(record).topic) {
            Some(topic) if !registry.needs_ids_alone(topic) => Limits::default(),
            _ => Limits { batch_events: 1, ..Limits::default() },
        }
    }

    /// Assigns new numbers to all records for a partition. Those that cannot be published come last, so that they block no others.
    fn renumber(&self, shard: ShardId, partition: PartitionId, obstacles: &Obstacles<'_>) -> OutboxRoute {
        let is_routed_there = |record: &OutboxRecord| record.place.is_some() && partition_of(record) == partition;
        let mut records = self.shards.outbox(shard, usize::MAX, is_routed_there).unwrap_or_default();
        records.sort_by_key(|record| obstacles.has_failed(record));
        let ids = records.iter().map(|record| record.id).collect();
        OutboxRoute { ids, topic: partition.topic.0, partition: partition.index, restart: true }
    }

    /// Returns a record's copy, or `None` if the event's topic has deleted it.
    async fn copy(&self, shard: ShardId, record: &OutboxRecord, last: &mut LastBatch) -> Result<Option<DeadLetter>> {
        let Some((epoch, event)) = self.event(shard, record, last).await? else { return Ok(None) };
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
        Ok(Some(DeadLetter { envelope, encoded, time_ms: copy.time_ms }))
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
