//! Restores a topic's events with their offsets and log times.
//!
//! Each partition records how much of which backup it holds, so an interrupted restore resumes from there.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};
use weft_batch::EVENT_BYTES_MAX;
use weft_proto::v1::{ConfigureTopicRequest, GroupCursor, RestoreChunk, RestoreProgress, Topic};
use weft_sdk::{ErrorCode, TopicDescription};

use super::CopyStats;
use super::chunks::{Chunker, read_object, read_retained};
use super::plan::TopicRestore;
use super::until::delayed::select;
use crate::callbacks::Progress;
use crate::concurrent::CONCURRENT_PARTITIONS_MAX;
use crate::error::Error;
use crate::format::manifest::Partition;
use crate::format::message::read;
use crate::source::reader::describe_fully;
use crate::store::location::BackupLocation;
use crate::store::paths;

/// How long a shard leader can take to learn a topic's new settings.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(30);
const SETTINGS_PAUSE: Duration = Duration::from_millis(100);

/// Checks that a topic's events are from an earlier attempt. If that has finished, no other client may have published since.
pub(super) async fn check_resumable(
    target: &TopicRestore,
    described: &TopicDescription,
    is_unfinished: bool,
) -> Result<(), Error> {
    for ((held, saved), first) in described.partitions.iter().zip(&target.source.partitions).zip(first_offsets(target)?)
    {
        if held.end_offset() == 0 {
            continue;
        }
        let query = RestoreChunk { source: target.source_id, ..RestoreChunk::default() };
        let progress = match target.client.backups().restore_partition(&target.name, held.partition, query).await {
            // Permission is denied for the audit topic.
            Err(error) if matches!(error.code(), ErrorCode::FailedPrecondition | ErrorCode::PermissionDenied) => {
                return Err(target.foreign_events(held.partition));
            }
            progress => progress?,
        };
        // The last steps of a restore start delayed events and schedules, which publish on their own.
        let schedules_move = !target.settings.earlier_partitions.is_empty();
        let has_schedule = target.source.ticks.values().any(|it| it.partition == held.partition || schedules_move);
        let publishes = is_unfinished || progress.delayed > 0 || has_schedule;
        if held.end_offset() > progress.end_offset && !(publishes && progress.end_offset >= saved.end) {
            return Err(target.foreign_events(held.partition));
        }
        // The partition's progress would count the deleted events as restored.
        let first = saved.objects.iter().find(|object| object.end > first).map(|object| object.first.max(first));
        if !is_unfinished && first.is_some_and(|first| held.start_offset() > first) {
            return Err(target.deleted_events(held.partition));
        }
    }
    Ok(())
}

/// Restores the events that a topic does not have yet. Each partition with events holds one of `permits` meanwhile.
pub(super) async fn copy(
    target: &TopicRestore,
    location: &BackupLocation,
    progress: &Progress,
    permits: &Semaphore,
) -> Result<CopyStats, Error> {
    let held = &match target.exists {
        true => describe_fully(&target.client, &target.name).await?.partitions,
        false => Vec::new(),
    };
    let starts = &first_offsets(target)?;
    let copies = target.source.partitions.iter().enumerate().map(|(index, saved)| async move {
        let needed = u32::from(!saved.objects.is_empty());
        let _permit = permits.acquire_many(needed).await.expect("the semaphore is never closed");
        let restore = PartitionRestore { target, location, progress, index: index as u32, saved };
        restore.events(starts[index], held.get(index).is_some_and(|held| held.end_offset() > 0)).await
    });
    let mut copies = futures::stream::iter(copies).buffer_unordered(CONCURRENT_PARTITIONS_MAX);
    let mut total = CopyStats::default();
    while let Some(copied) = copies.try_next().await? {
        total.events += copied.events;
        total.before += copied.before;
    }
    Ok(total)
}

/// Returns the first retained offset of each partition.
fn first_offsets(target: &TopicRestore) -> Result<Vec<u64>, Error> {
    let mut lowest_cursors = BTreeMap::<u32, u64>::new();
    for cursor in target.source.groups.iter().flat_map(|group| &group.cursors) {
        let cursor: GroupCursor = read(cursor).map_err(Error::Damaged)?;
        let lowest = lowest_cursors.entry(cursor.partition).or_insert(u64::MAX);
        *lowest = cursor.acked_below.min(*lowest);
    }
    // The policy in the backup, which `--no-retention` removes from the target's settings.
    let retention = read::<Topic>(&target.source.settings).map_err(Error::Damaged)?.retention.unwrap_or_default();
    let partitions = target.source.partitions.iter().zip(0..);
    Ok(partitions.map(|(saved, index)| saved.first_offset(&retention, lowest_cursors.get(&index).copied())).collect())
}

/// Restores a topic's delayed events. Those that are due by now are delivered immediately.
pub(super) async fn copy_delayed(
    target: &TopicRestore,
    location: &BackupLocation,
    progress: &Progress,
) -> Result<(), Error> {
    for (saved, index) in target.source.partitions.iter().zip(0..) {
        PartitionRestore { target, location, progress, index, saved }.delayed().await?;
    }
    Ok(())
}

struct PartitionRestore<'a> {
    target: &'a TopicRestore,
    location: &'a BackupLocation,
    progress: &'a Progress,
    index: u32,
    saved: &'a Partition,
}

impl PartitionRestore<'_> {
    /// `start` is the first retained offset. `resumes`: the partition is not empty.
    async fn events(&self, start: u64, resumes: bool) -> Result<CopyStats, Error> {
        let stored = if resumes { self.send(RestoreChunk::default()).await?.end_offset } else { 0 };
        let mut copied = CopyStats::default();
        let from = start.max(stored);
        let mut chunker = Chunker::default();
        for object in self.saved.objects.iter().filter(|object| object.end > start) {
            if start <= object.first && object.end <= stored {
                copied.events += object.events();
                copied.before += object.events();
                continue;
            }
            for batch in &read_retained(self.location, &self.target.directory, self.index, object, start).await? {
                copied.events += u64::from(batch.count());
                if batch.header().end_offset() <= from {
                    copied.before += u64::from(batch.count());
                    continue;
                }
                if let Some(full) = chunker.push(batch) {
                    self.send_events(start, full).await?;
                }
                (self.progress)(batch.bytes().len() as u64);
            }
        }
        let rest = chunker.take();
        // A partition without events still has to start at its end offset, and to skip the offsets that were assigned after the
        // backup.
        if rest.is_some() || stored < start || !resumes {
            self.send_events(start, rest.unwrap_or_default()).await?;
        }
        // A Kafka client may have stored a position after the omitted records, so new records must not reuse their offsets.
        if let Some(end_offset) = self.saved.log_end {
            self.send(RestoreChunk { end_offset, ..RestoreChunk::default() }).await?;
        }
        Ok(copied)
    }

    async fn delayed(&self) -> Result<(), Error> {
        let directory = paths::delayed(&self.target.directory);
        let send = |delayed| self.send(RestoreChunk { delayed, ..RestoreChunk::default() });
        let mut chunker = Chunker::default();
        let mut count = 0;
        let own = self.saved.delayed.iter().map(|object| (&directory, object, None));
        let later = self.saved.later_delayed.iter().map(|it| (&it.directory, &it.object, Some(&it.numbers)));
        for (directory, object, numbers) in own.chain(later) {
            let batches = read_object(self.location, directory, self.index, object).await?;
            let is_waiting = |number| match numbers {
                Some(numbers) => numbers.contains(&number),
                None => !self.saved.delivered.contains(&number),
            };
            let waiting = select(batches, is_waiting, &mut count);
            for batch in
                waiting.map_err(|error| Error::Damaged(format!("{directory}, partition {}: {error}", self.index)))?
            {
                if let Some(full) = chunker.push(&batch) {
                    send(full).await?;
                }
                (self.progress)(batch.bytes().len() as u64);
            }
        }
        if let Some(rest) = chunker.take() {
            send(rest).await?;
        }
        Ok(())
    }

    async fn send_events(&self, start_offset: u64, batches: Vec<Bytes>) -> Result<RestoreProgress, Error> {
        let dedup_window_ms = self.target.settings.dedup_window_ms;
        let retention = self.target.settings.retention;
        self.send(RestoreChunk { start_offset, batches, dedup_window_ms, retention, ..RestoreChunk::default() }).await
    }

    async fn send(&self, chunk: RestoreChunk) -> Result<RestoreProgress, Error> {
        let is_too_large =
            |outcome: &Result<_, Error>| matches!(outcome, Err(error) if error.code() == Some(ErrorCode::TooLarge));
        let mut outcome = self.send_once(chunk.clone()).await;
        if is_too_large(&outcome) {
            self.admit_any_size().await?;
            let deadline = Instant::now() + SETTINGS_TIMEOUT;
            while is_too_large(&outcome) && Instant::now() < deadline {
                sleep(SETTINGS_PAUSE).await;
                outcome = self.send_once(chunk.clone()).await;
            }
        }
        outcome
    }

    /// Lets the topic store events above its limit, as a mirror of Kafka does: Kafka limits only the size of compressed batches.
    ///
    /// A topic remembers its highest limit as `event_bytes_peak`, which applies to restores, but not to publishers.
    async fn admit_any_size(&self) -> Result<(), Error> {
        for limit in [EVENT_BYTES_MAX as u32, self.target.settings.event_bytes_max] {
            let name = self.target.name.clone();
            let request = ConfigureTopicRequest { name, event_bytes_max: Some(limit), ..Default::default() };
            self.target.client.topics().change(request).await?;
        }
        Ok(())
    }

    async fn send_once(&self, chunk: RestoreChunk) -> Result<RestoreProgress, Error> {
        let chunk = RestoreChunk { source: self.target.source_id, ..chunk };
        match self.target.client.backups().restore_partition(&self.target.name, self.index, chunk).await {
            Err(error) if error.code() == ErrorCode::FailedPrecondition => Err(Error::Refused(format!(
                "other clients published to topic {} during the restore, so its offsets cannot be kept; stop the \
                 publishers, delete the topic, and restore it again",
                self.target.full_name()
            ))),
            progress => Ok(progress?),
        }
    }
}
