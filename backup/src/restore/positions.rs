//! Determines where a topic's saved positions are in the restored topic.

use std::collections::BTreeMap;

use super::chunks::read_retained;
use super::events::first_republished_offset;
use super::plan::{Method, TopicRestore};
use crate::error::Error;
use crate::format::manifest::Partition;
use crate::source::cursors::{Numbering, SavedOffsets};
use crate::source::reader::describe_fully;
use crate::store::location::BackupLocation;

/// The positions in one restored partition.
pub(crate) struct Positions {
    pub(crate) numbering: Numbering,
    /// The new offsets of the retained events that await redelivery, by the ID of their group in the backup.
    pub(crate) redeliveries: BTreeMap<u32, Vec<u64>>,
}

/// Returns the positions of each partition of a topic whose events are restored.
pub(crate) async fn of_topic(target: &TopicRestore, location: &BackupLocation) -> Result<Vec<Positions>, Error> {
    let source = &target.source;
    let has_positions = !source.groups.is_empty() || !source.kafka_groups.is_empty();
    let republished = match target.method {
        Method::Republish if has_positions => describe_fully(&target.client, &target.name).await?.partitions,
        _ => Vec::new(),
    };
    let mut all = Vec::new();
    for (partition, index) in source.partitions.iter().zip(0..) {
        let republished = republished.get(index as usize);
        let saved = match republished.is_some() || !partition.redeliveries.is_empty() {
            true => saved_offsets(target, location, index, partition).await?,
            false => SavedOffsets::default(),
        };
        let mut redeliveries = partition.redeliveries.clone();
        let is_retained = |offset: &u64| saved.contains(*offset);
        redeliveries.values_mut().for_each(|offsets| offsets.retain(is_retained));

        let numbering = match republished {
            Some(held) => {
                let first = first_republished_offset(held.start_offset(), saved.count_below(u64::MAX));
                Numbering::Consecutive { first, saved }
            }
            None => Numbering::Kept { end: partition.restored_end() },
        };
        redeliveries.values_mut().flatten().for_each(|offset| *offset = numbering.offset(*offset));
        all.push(Positions { numbering, redeliveries });
    }
    Ok(all)
}

/// Reads the objects that have gaps, because the manifest does not list those.
async fn saved_offsets(
    target: &TopicRestore,
    location: &BackupLocation,
    index: u32,
    partition: &Partition,
) -> Result<SavedOffsets, Error> {
    let mut saved = SavedOffsets::default();
    let start = partition.start.unwrap_or(0);
    for object in partition.objects.iter().filter(|object| object.end > start) {
        if object.missing == 0 {
            saved.push(object.first.max(start)..object.end);
            continue;
        }
        for batch in read_retained(location, &target.directory, index, object, start).await? {
            saved.push(batch.header().base_offset..batch.header().end_offset());
        }
    }
    Ok(saved)
}
