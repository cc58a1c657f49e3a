//! Progress events, written periodically between an upload's chunks. The first starts the upload and the last covers the whole file.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use weft_api::error;
use weft_proto::v1::{Error, ErrorCode};

use super::CHUNK_BYTES;
use super::hash::Hash;
use super::window::StoredPrefix;

/// Maximum number of marks in a progress event. Beyond it, intermediate marks are dropped.
const MARKS_MAX: usize = 256;
/// Upper bound for sizes, offsets and counts, so that the sum of two cannot overflow.
const NUMBER_MAX: u64 = i64::MAX as u64;

/// A file's metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileMetadata {
    /// The sanitized file name.
    pub name: String,
    pub media_type: String,
    /// The other fields of the upload form.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub fields: BTreeMap<String, String>,
    /// The `Upload-Metadata` header of a tus client, which `HEAD` must return.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub tus_metadata: String,
}

/// Maps a file position to a log offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Mark {
    /// The file position, in bytes.
    pub(super) bytes: u64,
    /// The chunks of all earlier bytes are before this offset, and those of all later bytes are at or after it.
    pub(super) offset: u64,
}

/// Identifies the request that writes to an upload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Turn {
    /// The producer epoch, which is higher than that of any earlier writer.
    pub(super) epoch: u32,
    /// A random ID that distinguishes two requests that claim the same epoch. The partition stores only one of their
    /// events.
    pub(super) request: String,
}

/// The JSON payload of a progress event.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Progress {
    #[serde(flatten)]
    pub(super) about: FileMetadata,
    /// The declared file size, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) length: Option<u64>,
    /// Number of stored chunks.
    pub(super) chunks: u64,
    /// Checkpoints from the start of the file to the current position. Empty in the first event: the upload starts
    /// right after it.
    pub(super) marks: Vec<Mark>,
    #[serde(default)]
    pub(super) turn: Turn,
    /// The encoded hash state over the stored bytes: see [`super::hash::Hash`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) hash: String,
    /// The digest of the whole file. `None` until the upload is complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) sha256: Option<String>,
}

impl Progress {
    /// Parses and validates a progress event's payload.
    ///
    /// # Errors
    /// `CORRUPT` if it is malformed, for example because a client published it.
    pub(super) fn decode(data: &[u8]) -> Result<Progress, Error> {
        let corrupt =
            |reason| error(ErrorCode::Corrupt, format!("cannot decode the upload's progress event: {reason}"));
        let progress: Progress = serde_json::from_slice(data).map_err(|error| corrupt(error.to_string()))?;
        let marks = &progress.marks;
        let in_order = marks.is_sorted_by(|one, next| one.bytes <= next.bytes && one.offset <= next.offset);
        let end = marks.last().map_or(0, |last| last.bytes.max(last.offset)).max(progress.chunks);
        if in_order && end <= NUMBER_MAX {
            Ok(progress)
        } else {
            Err(corrupt("its numbers are not valid for an upload".into()))
        }
    }

    pub(super) fn encode(&self) -> Bytes {
        serde_json::to_vec(self).expect("strings and numbers always serialize").into()
    }

    /// Returns the number of stored bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.marks.last().map_or(0, |mark| mark.bytes)
    }

    /// Whether this progress is plausible for an event at `offset`: all chunks must precede the event, each at its own
    /// offset.
    pub(super) fn is_plausible_at(&self, offset: u64) -> bool {
        let (Some(first), Some(last)) = (self.marks.first(), self.marks.last()) else { return false };
        let fits = |pair: &[Mark]| {
            let bytes = pair[1].bytes - pair[0].bytes;
            let events = pair[1].offset - pair[0].offset;
            bytes <= events.saturating_mul(CHUNK_BYTES as u64)
        };
        let has_hash = self.sha256.is_some() || Hash::decode(&self.hash).is_some();
        let events = last.offset - first.offset;
        has_hash
            && first.bytes == 0
            && last.offset <= offset
            && self.chunks <= events
            && self.marks.windows(2).all(fits)
    }

    /// Records `stored` as the current position.
    pub(super) fn advance_to(&mut self, stored: &StoredPrefix) {
        (self.chunks, self.hash) = (stored.chunks, stored.hash.encode());
        self.mark(stored.mark);
    }

    /// Appends a mark, keeping at most `MARKS_MAX`.
    pub(super) fn mark(&mut self, mark: Mark) {
        if self.marks.last() == Some(&mark) {
            return;
        }
        if self.marks.len() >= MARKS_MAX {
            // Drop the mark whose removal leaves the smallest gap, but never the first, which is the start of the file.
            let gap = |index: &usize| self.marks[index + 1].bytes - self.marks[index - 1].bytes;
            if let Some(index) = (1..self.marks.len() - 1).min_by_key(gap) {
                self.marks.remove(index);
            }
        }
        self.marks.push(mark);
    }

    /// Returns the last mark at or before file position `bytes`.
    pub(super) fn mark_before(&self, bytes: u64) -> Option<Mark> {
        let end = self.marks.partition_point(|mark| mark.bytes <= bytes);
        self.marks[..end].last().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_are_bounded_and_evenly_spread() {
        let mut progress = Progress::default();
        for index in 0..10_000 {
            progress.mark(Mark { bytes: index * 10, offset: index + 7 });
        }
        assert!(progress.marks.len() <= MARKS_MAX);
        assert_eq!(progress.bytes(), 99_990);
        assert_eq!(progress.mark_before(0), Some(Mark { bytes: 0, offset: 7 }));
        let mark = progress.mark_before(54_321).expect("an earlier mark exists");
        assert!(mark.bytes <= 54_321 && mark.bytes > 53_000, "marks are spread evenly: {mark:?}");
        assert_eq!(Progress::decode(&progress.encode()), Ok(progress));
    }

    #[test]
    fn stored_form_of_tus_metadata_is_stable() {
        const GOLDEN: &str = r#"{"name":"a","media_type":"a/b","tus_metadata":"k dg==","chunks":0,"marks":[],"turn":{"epoch":0,"request":""}}"#;
        let progress = Progress::decode(GOLDEN.as_bytes()).expect("a valid event");
        assert_eq!(progress.about.tus_metadata, "k dg==");
        assert_eq!(progress.encode(), GOLDEN);
    }

    #[test]
    fn fuzz_progress_of_uploads() {
        let mut progress = Progress { length: Some(7), hash: "aGFzaA==".into(), ..Progress::default() };
        progress.mark(Mark { bytes: 3, offset: 4 });
        weft_fuzz::run(&[progress.encode().to_vec()], |input| {
            if let Ok(progress) = Progress::decode(input) {
                let _ = (progress.bytes(), progress.mark_before(5), progress.is_plausible_at(7));
            }
        });
    }
}
