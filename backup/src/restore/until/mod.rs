//! Restores to a point in time: the last backup before it, with the events that later backups have up to that log time.
//!
//! The earlier backup is restored whole, and supplies all definitions and positions. A later one may already reflect the mistake
//! that is to be undone.

mod changes;
pub(super) mod delayed;
mod partition;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use futures::{StreamExt, TryStreamExt};
use weft_common::call_topics::holds_calls;
use weft_proto::v1;

use super::definitions::message;
use crate::concurrent::CONCURRENT_PARTITIONS_MAX;
use crate::error::Error;
use crate::format::manifest::{BackupSummary, Cluster, Partition, Topic};
use crate::format::message::write;
use crate::store::location::{BackupLocation, list_backups};
use crate::store::paths;
use delayed::OmittedChanges;
use partition::SavedPartition;

/// Returns the backups that reflect nothing after `until_ms`.
///
/// # Errors
/// There are none.
pub(super) fn backups_before(mut backups: Vec<BackupSummary>, until_ms: i64) -> Result<Vec<BackupSummary>, Error> {
    let oldest_ms = backups.iter().map(snapshot_ms).min().unwrap_or_default();
    backups.retain(|backup| snapshot_ms(backup) <= until_ms);
    if backups.is_empty() {
        let message =
            format!("no backup precedes {}: the earliest time for --until is {}", date(until_ms), date(oldest_ms));
        return Err(Error::Missing(message));
    }
    Ok(backups)
}

fn snapshot_ms(backup: &BackupSummary) -> i64 {
    backup.snapshot_ms.unwrap_or(backup.created_ms).cast_signed()
}

fn date(unix_ms: i64) -> String {
    // The formatter fails after the year 9999.
    let since = Duration::from_millis(unix_ms.clamp(0, 253_402_300_799_999).cast_unsigned());
    humantime::format_rfc3339_millis(SystemTime::UNIX_EPOCH + since).to_string()
}

/// The backups that follow the restored one, up to the first that began after the requested time.
pub(super) struct LaterBackups {
    earlier: BackupSummary,
    until_ms: i64,
    /// Oldest first.
    backups: Vec<LaterBackup>,
}

struct LaterBackup {
    id: String,
    retirement_warning: Option<String>,
    /// Whether it began after the requested time, and so lacks no event that the cluster still had.
    is_after: bool,
    /// By ID, which a cluster never reuses.
    topics: BTreeMap<u32, Topic>,
    cluster: Option<Cluster>,
}

impl LaterBackups {
    /// Reads the manifests that follow `earlier`, which has `topics`.
    ///
    /// # Errors
    /// `until_ms` is before `earlier`, or after the last backup of its cluster.
    pub(super) async fn read(
        location: &BackupLocation,
        earlier: &BackupSummary,
        topics: &[Topic],
        until_ms: i64,
    ) -> Result<LaterBackups, Error> {
        if snapshot_ms(earlier) > until_ms {
            return Err(Error::Refused(format!(
                "backup {} has the state of {}, which is after --until: choose an earlier backup",
                earlier.id,
                date(snapshot_ms(earlier))
            )));
        }

        let mut backups = Vec::new();
        for head in list_backups(location).await? {
            let is_after = head.created_ms.cast_signed() >= until_ms;
            if head.cluster != earlier.cluster || head.id == earlier.id || snapshot_ms(&head) < snapshot_ms(earlier) {
                continue;
            }
            let (_, manifest) = location.manifest(&head.id).await?;
            let saved: BTreeMap<u32, Topic> = manifest.topics.into_iter().map(|topic| (topic.id, topic)).collect();
            let has_all = manifest.cluster.is_some() || topics.iter().all(|topic| saved.contains_key(&topic.id));
            backups.push(LaterBackup {
                retirement_warning: head.retirement_warning(),
                id: head.id,
                is_after,
                topics: saved,
                cluster: manifest.cluster,
            });
            if is_after && has_all {
                break;
            }
        }

        if !backups.iter().any(|backup| backup.is_after) {
            return Err(Error::Missing(format!(
                "no backup of cluster {} began after {}, so the events up to that time are not in the location: run `weft \
                 backup create` on that cluster first, or restore without --until",
                earlier.cluster,
                date(until_ms)
            )));
        }
        Ok(LaterBackups { earlier: earlier.clone(), until_ms, backups })
    }

    /// Adds the topics that were created between the earlier backup and the requested time, without events or positions. Each
    /// replaces a deleted topic of its name.
    pub(super) fn add_new_topics(&self, topics: &mut Vec<Topic>) -> Result<(), Error> {
        let mut known: BTreeSet<u32> = topics.iter().map(|topic| topic.id).collect();
        let mut added = BTreeMap::new();
        for later in self.backups.iter().flat_map(|backup| backup.topics.values()) {
            if !known.insert(later.id) || message::<v1::Topic>(&later.settings)?.created_ms > self.until_ms {
                continue;
            }
            let mut topic = later.clone();
            topic.partitions.fill(Partition::default());
            topic.groups.iter_mut().for_each(|group| group.cursors.clear());
            topic.kafka_groups.clear();
            added.insert(topic.full_name(), topic);
        }
        topics.retain(|topic| !added.contains_key(&topic.full_name()));
        topics.extend(added.into_values());
        Ok(())
    }

    /// Adds the later events to each topic, and returns the warnings.
    pub(super) async fn add_events(
        &self,
        location: &BackupLocation,
        topics: impl Iterator<Item = &mut Topic>,
    ) -> Result<Vec<String>, Error> {
        let mut warnings = Vec::from_iter(self.backups.last().and_then(|last| last.retirement_warning.clone()));
        for topic in topics {
            let mut shortfalls = self.extend(location, topic).await?;
            shortfalls.extend(self.later_definitions(topic));
            warnings.extend(shortfalls.iter().map(|shortfall| format!("topic {} {shortfall}", topic.full_name())));
        }
        Ok(warnings)
    }

    fn later_definitions(&self, topic: &Topic) -> Option<String> {
        let (backup, later) = self.backups.iter().rev().find_map(|it| Some((&it.id, it.topics.get(&topic.id)?)))?;
        changes::of_topic(topic, later).map(|changes| format!("lacks the changes of backup {backup}: {changes}"))
    }

    /// Returns a warning about the changes to the metadata that belongs to no topic.
    pub(super) fn cluster_warning(&self, earlier: &Cluster) -> Result<Option<String>, Error> {
        let last = self.backups.iter().rev().find_map(|it| Some((&it.id, it.cluster.as_ref()?)));
        let Some((backup, later)) = last else { return Ok(None) };
        let changes = changes::of_cluster(earlier, later)?;
        Ok(changes.map(|changes| format!("the cluster lacks the changes of backup {backup}: {changes}")))
    }

    /// Adds the later events to a topic. If it may lack some, returns the reasons.
    async fn extend(&self, location: &BackupLocation, topic: &mut Topic) -> Result<Vec<String>, Error> {
        let directory = paths::topic(&self.earlier.cluster, topic.id);
        let mut shortfall = None;
        let mut source = &self.earlier.id;
        for backup in &self.backups {
            let Some(later) = backup.topics.get(&topic.id) else { continue };
            if let Some(reason) = reason_to_keep(topic, later)? {
                let has_changed = !ends(topic).eq(ends(later)) || !topic.delayed_objects().eq(later.delayed_objects());
                return Ok(Vec::from_iter(
                    has_changed.then(|| format!("has no events after backup {source}, because {reason}")),
                ));
            }
            if let Some(deleted) = deleted_offsets(topic, later) {
                shortfall.get_or_insert(format!(
                    "may lack events: {deleted} were deleted before backup {} could copy them",
                    backup.id
                ));
            }
            let omitted = self.append(location, &directory, topic, later, backup.is_after).await?;
            if backup.is_after {
                return Ok(shortfall.into_iter().chain(omitted.warnings(&backup.id)).collect());
            }
            source = &backup.id;
        }
        Ok(vec![format!("has no events after backup {source}, because the later backups do not have the topic")])
    }

    /// Only the last backup supplies delayed events.
    async fn append(
        &self,
        location: &BackupLocation,
        directory: &str,
        topic: &mut Topic,
        later: &Topic,
        is_last: bool,
    ) -> Result<OmittedChanges, Error> {
        let partitions_before = topic.partitions.len();
        topic.partitions.resize(later.partitions.len().max(partitions_before), Partition::default());
        let mut appends = Vec::new();
        for ((partition, later), index) in topic.partitions.iter_mut().zip(&later.partitions).zip(0..) {
            let saved = SavedPartition { location, directory, index };
            appends.push(async move {
                saved.append(partition, later, self.until_ms).await?;
                if is_last {
                    saved.add_delayed(partition, later, self.until_ms).await
                } else {
                    Ok(OmittedChanges::default())
                }
            });
        }
        let omitted: Vec<OmittedChanges> =
            futures::stream::iter(appends).buffer_unordered(CONCURRENT_PARTITIONS_MAX).try_collect().await?;

        let mut settings: v1::Topic = message(&topic.settings)?;
        let later_settings: v1::Topic = message(&later.settings)?;
        if topic.partitions[partitions_before..].iter().all(|added| added.objects.is_empty() && !added.has_delayed()) {
            topic.partitions.truncate(partitions_before);
        } else {
            settings.partitions = later_settings.partitions;
            settings.earlier_partitions = later_settings.earlier_partitions;
        }
        let peak = later_settings.event_bytes_max.max(later_settings.event_bytes_peak);
        if peak > settings.event_bytes_max {
            settings.event_bytes_peak = settings.event_bytes_peak.max(peak);
        }
        topic.settings = write(&settings);

        // Ticks get their IDs from their numbers, which must not repeat those of the added events.
        for (name, ticks) in &mut topic.ticks {
            ticks.count = ticks.count.max(later.ticks.get(name).map_or(0, |later| later.count));
        }
        Ok(OmittedChanges {
            too_new: omitted.iter().map(|it| it.too_new).sum(),
            cancelled: omitted.iter().map(|it| it.cancelled).sum(),
        })
    }
}

fn ends(topic: &Topic) -> impl Iterator<Item = u64> {
    topic.partitions.iter().map(Partition::restored_end)
}

/// Returns why a topic cannot take events from a later backup, if it cannot.
fn reason_to_keep(topic: &Topic, later: &Topic) -> Result<Option<&'static str>, Error> {
    // A queued request is only valid together with its key, which is in a compacted topic.
    if holds_calls(&topic.name) {
        return Ok(Some("it stores durable calls"));
    }
    // A later backup lacks the values that were replaced after the requested time, and old tombstones.
    for saved in [topic, later] {
        if message::<v1::Topic>(&saved.settings)?.retention.unwrap_or_default().compacted() {
            return Ok(Some("it is compacted"));
        }
    }
    Ok((topic.histories != later.histories).then_some("a promotion has begun a new history of its offsets"))
}

/// Describes the first range of offsets that neither backup has, because the cluster deleted it between them.
fn deleted_offsets(topic: &Topic, later: &Topic) -> Option<String> {
    // No event has had an offset between a partition's end and the floor of its history.
    let history = later.histories.last().and_then(|history| message::<v1::OffsetHistory>(history).ok());
    let floor = history.map_or(0, |history| history.floor);
    for (index, later) in later.partitions.iter().enumerate() {
        let from = topic.partitions.get(index).map_or(0, Partition::restored_end).max(floor);
        let below = later.objects.first().map_or(u64::MAX, |first| first.first).min(later.start.unwrap_or(0));
        if from < below {
            return Some(format!("offsets {from} to {} of partition {index}", below - 1));
        }
    }
    None
}

#[cfg(test)]
mod tests;
