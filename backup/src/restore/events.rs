//! Restores a topic by publishing its events again, so they get new offsets and log times. See `exact` for the usual way.
//!
//! The producer's name is derived from the backup and the topic, so every attempt gets the same producer ID. Each
//! partition's events are numbered from 0, and shards deduplicate the sequences that an earlier attempt stored.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::StreamExt;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;
use weft_batch::{Batch, BatchError};
use weft_sdk::{Client, CreateTopicRequest, ErrorCode, Partitioner, Producer, StartAt, TopicDescription};

use super::chunks::read_retained;
use super::plan::TopicRestore;
use super::{CopyStats, illegal, retry_unknown_outcome};
use crate::callbacks::Progress;
use crate::concurrent::{CONCURRENT_PARTITIONS_MAX, run_blocking};
use crate::error::Error;
use crate::format::object::Object;
use crate::source::reader::describe_fully;
use crate::store::location::BackupLocation;

/// Opens the named producer that restores one topic of a backup.
pub(super) async fn producer(target: &TopicRestore, backup: &str) -> Result<Producer, Error> {
    let name = format!("restore.{backup}.{}", target.source.id);
    Ok(target.client.producer(&target.name).name(name).first_session().open().await?)
}

/// Creates the topic if necessary, and publishes the events that it lacks. Each partition holds one of `permits` while
/// it is copied.
pub(super) async fn copy(
    target: &TopicRestore,
    location: &BackupLocation,
    backup: &str,
    append: bool,
    progress: &Progress,
    permits: &Arc<Semaphore>,
) -> Result<CopyStats, Error> {
    let settings = &target.settings;
    let topics = target.client.topics();
    // In a backup, 0 means WEFT, but in a request it selects the default.
    let partitioner = if settings.partitioner == 0 { Partitioner::Weft as i32 } else { settings.partitioner };
    let request = CreateTopicRequest {
        name: target.name.clone(),
        partitions: settings.partitions,
        event_bytes_max: settings.event_bytes_max,
        partitioner,
        // The topic gets its window with its other settings, after its events.
        dedup_window_ms: Some(0),
        ..CreateTopicRequest::default()
    };
    let create = || topics.create_from(request.clone());
    match retry_unknown_outcome(create).await {
        Ok(_) => {}
        Err(error) if error.code() == ErrorCode::TopicExists => {}
        Err(error) => return Err(error.into()),
    }
    let producer = producer(target, backup).await?;
    let described = describe_fully(&target.client, &target.name).await?;
    let stored = stored(target, &described, producer.id(), append).await?;
    let copies = target.source.partitions.iter().enumerate().map(|(index, partition)| {
        let number = u32::try_from(index).expect("a topic has at most 1,024");
        let copy = PartitionRepublish {
            location: location.clone(),
            directory: target.directory.clone(),
            partition: number,
            start: partition.start.unwrap_or(0),
            event_bytes_max: settings.event_bytes_max,
            stored: stored.get(&number).copied().unwrap_or(0),
            producer: producer.clone(),
            progress: progress.clone(),
        };
        (copy, partition.objects.clone())
    });
    let copies: Vec<_> = copies.collect();
    let run = |(copy, objects): (PartitionRepublish, Vec<Object>)| {
        let permit = permits.clone().acquire_owned();
        let copying = AbortOnDropHandle::new(tokio::spawn(async move {
            let _permit = permit.await.expect("the semaphore is never closed");
            copy.run(objects).await
        }));
        async move { copying.await.expect("copies do not panic, and are not aborted elsewhere") }
    };
    let mut running = futures::stream::iter(copies).map(run).buffer_unordered(CONCURRENT_PARTITIONS_MAX);
    let mut counts = BTreeMap::new();
    let mut total = CopyStats { before: stored.values().sum(), ..CopyStats::default() };
    while let Some(copied) = running.next().await {
        let (partition, copied) = copied?;
        counts.insert(partition, copied.events);
        total.events += copied.events;
        total.replaced += copied.replaced;
    }
    producer.close().await?;
    if append {
        check_appended(target, &described, &stored, &counts).await?;
    } else {
        check_not_interleaved(target, &counts, producer.id()).await?;
    }
    Ok(total)
}

/// Checks that each partition has grown by the events that it lacked. It discards those that it has stored and deleted before.
async fn check_appended(
    target: &TopicRestore,
    before: &TopicDescription,
    stored: &BTreeMap<u32, u64>,
    counts: &BTreeMap<u32, u64>,
) -> Result<(), Error> {
    for (before, after) in before.partitions.iter().zip(describe_fully(&target.client, &target.name).await?.partitions)
    {
        let count = |counts: &BTreeMap<u32, u64>| counts.get(&after.partition).copied().unwrap_or(0);
        if after.end_offset() == before.end_offset() && count(counts) > count(stored) {
            return Err(target.deleted_events(after.partition));
        }
    }
    Ok(())
}

/// Checks that the restored events are the first in each partition. If another client published in between, the groups
/// would resume at the wrong events.
async fn check_not_interleaved(target: &TopicRestore, counts: &BTreeMap<u32, u64>, id: u64) -> Result<(), Error> {
    for partition in describe_fully(&target.client, &target.name).await?.partitions {
        let count = counts.get(&partition.partition).copied().unwrap_or(0);
        let end = first_republished_offset(partition.start_offset(), count) + count;
        if count == 0 || partition.end_offset == Some(end) {
            continue;
        }
        let subscriber = target.client.subscriber(&target.name).partition(partition.partition);
        let mut observer = subscriber.start(StartAt::Offset(end - 1)).until_end().observe().await?;
        let last = observer.next_batch().await?.map(|found| *found.batch.header());
        let is_last = |header: weft_batch::Header| {
            let producer = header.producer.filter(|producer| producer.id == id);
            producer
                .is_some_and(|it| it.first_sequence + u64::from(header.count) == count && header.end_offset() == end)
        };
        if !last.is_some_and(is_last) {
            let message = format!(
                "other clients published to topic {} during the restore, so groups would start at the wrong events; stop \
             the publishers, delete the topic, and restore it again",
                target.full_name()
            );
            return Err(Error::Refused(message));
        }
    }
    Ok(())
}

/// Returns the offset of the first of `count` events in a partition that starts at `start`. Retention cannot move the start past
/// those events, so a higher one is the end of a gap.
pub(super) fn first_republished_offset(start: u64, count: u64) -> u64 {
    if start > count { start } else { 0 }
}

/// Republishes one partition.
struct PartitionRepublish {
    location: BackupLocation,
    directory: String,
    partition: u32,
    /// The first retained offset. The first object can hold deleted events.
    start: u64,
    event_bytes_max: u32,
    /// The number of events that an earlier attempt stored.
    stored: u64,
    producer: Producer,
    progress: Progress,
}

impl PartitionRepublish {
    /// Publishes the objects' missing events. Returns the partition's number and its counts.
    async fn run(&self, objects: Vec<Object>) -> Result<(u32, CopyStats), Error> {
        let mut number = 0;
        let mut replaced = 0;
        for object in objects {
            let count = if object.first < self.start {
                self.batches(&object).await?.iter().map(|batch| u64::from(batch.count())).sum()
            } else {
                object.events()
            };
            if number + count > self.stored {
                replaced += self.object(&object, number).await?;
            }
            number += count;
        }
        Ok((self.partition, CopyStats { events: number, replaced, ..CopyStats::default() }))
    }

    async fn batches(&self, object: &Object) -> Result<Vec<Batch>, Error> {
        read_retained(&self.location, &self.directory, self.partition, object, self.start).await
    }

    /// Publishes an object whose first event has the sequence number `number`. Returns the number of replaced records.
    async fn object(&self, object: &Object, mut number: u64) -> Result<u64, Error> {
        let batches = self.batches(object).await?;
        let event_bytes_max = self.event_bytes_max;
        let checked: Result<Vec<(Batch, u64)>, BatchError> =
            run_blocking(move || batches.into_iter().map(|batch| illegal::replace(batch, event_bytes_max)).collect())
                .await;
        let damaged =
            |error: BatchError| Error::Damaged(format!("{}, partition {}: {error}", self.directory, self.partition));
        let checked = checked.map_err(damaged)?;
        let mut replaced = 0;
        for (batch, replacements) in checked {
            if number >= self.stored {
                self.producer.copy(self.partition, number, &batch).await?;
                replaced += replacements;
            }
            number += u64::from(batch.count());
            (self.progress)(batch.bytes().len() as u64);
        }
        // Stop early if a batch has been rejected.
        self.producer.failure().map_or(Ok(replaced), |error| Err(error.into()))
    }
}

/// Returns how many events of the producer `id` each partition holds.
///
/// # Errors
/// `Refused` if a partition holds other events and `append` is not set.
pub(super) async fn stored(
    target: &TopicRestore,
    described: &TopicDescription,
    id: u64,
    append: bool,
) -> Result<BTreeMap<u32, u64>, Error> {
    let query = |description: &weft_sdk::PartitionDescription| {
        let client = target.client.clone();
        let topic = target.name.clone();
        let partition = description.partition;
        let held = (description.start_offset.unwrap_or_default(), description.end_offset.unwrap_or_default());
        async move { (partition, stored_in(&client, &topic, partition, held, id, append).await) }
    };
    let queries: Vec<_> = described.partitions.iter().map(query).collect();
    let mut answers = futures::stream::iter(queries).buffer_unordered(CONCURRENT_PARTITIONS_MAX);
    let mut stored = BTreeMap::new();
    while let Some((partition, count)) = answers.next().await {
        stored.insert(partition, count?.ok_or_else(|| target.foreign_events(partition))?);
    }
    Ok(stored)
}

/// Counts the producer's events in one partition. Returns `None` if it holds other events and `append` is not set.
async fn stored_in(
    client: &Client,
    topic: &str,
    partition: u32,
    (start, end): (u64, u64),
    id: u64,
    append: bool,
) -> Result<Option<u64>, Error> {
    if start == end {
        return Ok((append || end == 0).then_some(0));
    }
    // The last event's sequence gives the count. With `append`, other events may follow it, so the whole partition is
    // read.
    let from = if append { start } else { end - 1 };
    let subscriber = client.subscriber(topic).partition(partition).start(StartAt::Offset(from)).until_end();
    let mut observer = subscriber.observe().await?;
    let mut count = 0;
    while let Some(found) = observer.next_batch().await? {
        let producer = found.batch.header().producer.filter(|producer| producer.id == id);
        count = producer.map_or(count, |producer| producer.first_sequence + u64::from(found.batch.count()));
    }
    Ok((append || first_republished_offset(start, count) + count >= end).then_some(count))
}
