//! Finds the parts of files, and keeps acked retention from deleting them before the file's own event is finished.
//!
//! Groups never receive a file's parts, so those count as acked at once. All events of an upload share one key, by which the leader finds
//! the parts of each file.

use std::collections::BTreeMap;

use weft_batch::{Batch, type_hash};
use weft_cluster_base::ids::{Millis, Offset};
use weft_cluster_base::retention::compaction::FILE_PART_TYPES;

/// The type of the event that announces a complete file.
pub const FILE_TYPE: &str = "dev.weft.file";
/// How long an unfinished upload is kept after its last event, in milliseconds.
pub const UPLOAD_IDLE_MS_MAX: i64 = 24 * 3_600_000;

/// Returns the indexes of a batch's events that are parts of files.
pub fn file_parts(batch: &Batch) -> Vec<u32> {
    let part_types = FILE_PART_TYPES.map(type_hash);
    let mut parts = Vec::new();
    for (envelope, index) in batch.envelopes().zip(0..) {
        // Another type can have the same hash.
        if part_types.contains(&envelope.type_hash)
            && batch.decode(index).is_ok_and(|event| FILE_PART_TYPES.contains(&event.r#type.as_str()))
        {
            parts.push(index);
        }
    }
    parts
}

/// The uploads that one partition stores. It has one small entry for each, until that is deleted.
#[derive(Debug, Default)]
pub struct FileHolds {
    next: Offset,
    /// By the hash of their key.
    uploads: BTreeMap<u64, Upload>,
}

#[derive(Debug)]
struct Upload {
    first: Offset,
    last_stored: Millis,
    /// The end of the batch that announces the file.
    announced_end: Option<Offset>,
}

impl FileHolds {
    /// Returns the offset from which batches must be added.
    pub fn next(&self) -> Offset {
        self.next
    }

    /// Forgets the uploads that begin before the partition's `start`.
    pub fn trim(&mut self, start: Offset) {
        self.uploads.retain(|_, upload| upload.first >= start);
        self.next = self.next.max(start);
    }

    /// Adds the partition's next stored batch.
    pub fn add(&mut self, batch: &Batch) {
        let header = batch.header();
        let stored = Millis(header.log_time_ms);
        let part_types = FILE_PART_TYPES.map(type_hash);
        let file_type = type_hash(FILE_TYPE);
        self.next = Offset(header.end_offset());

        for envelope in batch.envelopes() {
            if part_types.contains(&envelope.type_hash) {
                let new = Upload { first: Offset(header.base_offset), last_stored: stored, announced_end: None };
                self.uploads.entry(envelope.key_hash).or_insert(new).last_stored = stored;
            } else if envelope.type_hash == file_type
                && let Some(upload) = self.uploads.get_mut(&envelope.key_hash)
            {
                upload.announced_end = Some(self.next);
            }
        }
    }

    /// Returns the offset below which no file needs an event, if all groups have finished the events below `finished`.
    pub fn limit(&self, finished: Offset, now: Millis) -> Offset {
        let needed = self.uploads.values().filter(|upload| upload.is_needed(finished, now));
        needed.map(|upload| upload.first).fold(finished.min(self.next), Offset::min)
    }
}

impl Upload {
    fn is_needed(&self, finished: Offset, now: Millis) -> bool {
        match self.announced_end {
            Some(end) => finished < end,
            None => now.0.saturating_sub(self.last_stored.0) < UPLOAD_IDLE_MS_MAX,
        }
    }
}

#[cfg(test)]
mod tests {
    use weft_batch::{Limits, Packer};
    use weft_cluster_base::retention::compaction::{FILE_CHUNK_TYPE, FILE_PROGRESS_TYPE};
    use weft_proto::v1::Event;

    use super::*;

    /// Returns the holds of a partition whose events have these keys and types, and were all stored at time 1.
    fn holds_of(events: &[(&str, &str)]) -> FileHolds {
        let mut holds = FileHolds::default();
        for (&(key, kind), offset) in events.iter().zip(0..) {
            let mut packer = Packer::new(Limits::default());
            let event = Event { key: key.to_owned().into(), r#type: kind.to_owned(), ..Event::default() };
            packer.push(&event, 1).unwrap();
            let packed = packer.finish(None, None).unwrap();
            let header = weft_batch::Header {
                base_offset: offset,
                log_time_ms: 1,
                ..weft_batch::Header::read(&packed).unwrap()
            };
            holds.add(&Batch::parse(header.replace_in(packed)).unwrap());
        }
        holds
    }

    #[test]
    fn a_file_is_held_until_its_event_is_finished() {
        let holds = holds_of(&[
            ("other", "order.paid"),
            ("a", FILE_PROGRESS_TYPE),
            ("b", FILE_PROGRESS_TYPE),
            ("a", FILE_CHUNK_TYPE),
            ("a", FILE_TYPE),
            ("b", FILE_TYPE),
        ]);
        let later = Millis(9 * UPLOAD_IDLE_MS_MAX);
        let limits = [0, 1, 4, 5, 6, 7].map(|finished| holds.limit(Offset(finished), later).0);
        assert_eq!(limits, [0, 1, 1, 2, 6, 6], "events that were not added are held too");
    }

    #[test]
    fn an_unfinished_upload_is_held_until_it_expires_or_loses_its_start() {
        let mut holds = holds_of(&[("a", FILE_PROGRESS_TYPE), ("a", FILE_CHUNK_TYPE)]);
        let limits = [UPLOAD_IDLE_MS_MAX, UPLOAD_IDLE_MS_MAX + 1].map(|now| holds.limit(Offset(2), Millis(now)).0);
        assert_eq!(limits, [0, 2]);

        holds.trim(Offset(1));
        assert_eq!(holds.limit(Offset(2), Millis(1)), Offset(2));
    }
}
