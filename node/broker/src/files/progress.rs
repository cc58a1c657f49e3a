//! Progress events, written periodically between an upload's chunks. The first starts the upload and the last covers the whole file.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use weft_api::error;
use weft_proto::v1::{Error, ErrorCode};

use super::CHUNK_BYTES;
use super::hash::Hash;
use super::window::Stored;

/// Places that an event has; with more, some in between are forgotten.
const MARKS_MAX: usize = 256;
/// More than any upload comes to: a sum of two of them is a number still.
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
    /// The `Upload-Metadata` header of a tus client, which `HEAD` must return. Stored from feature level 3.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub tus_metadata: String,
}

/// A place in a file, and in the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Mark {
    /// Bytes of the file before it.
    pub(super) bytes: u64,
    /// Their chunks are before this offset, and those of all that follows are not.
    pub(super) offset: u64,
}

/// Which request writes to an upload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Turn {
    /// That of the producer: greater than those of all requests before.
    pub(super) epoch: u32,
    /// Tells two apart that take the same epoch at once: the partition stores the event of one of them.
    pub(super) request: String,
}

/// The data of the event.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Progress {
    #[serde(flatten)]
    pub(super) about: FileMetadata,
    /// The size that was announced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) length: Option<u64>,
    /// Chunks that are stored.
    pub(super) chunks: u64,
    /// Where the upload was at some moments, from its beginning to now. None: it begins behind this event.
    pub(super) marks: Vec<Mark>,
    #[serde(default)]
    pub(super) turn: Turn,
    /// Over the bytes so far: see [`super::hash::Hash`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) hash: String,
    /// Of the whole file; until then `None`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) sha256: Option<String>,
}

impl Progress {
    /// Reads what an event says.
    ///
    /// # Errors
    /// `CORRUPT`: somebody else has written it.
    pub(super) fn read(data: &[u8]) -> Result<Progress, Error> {
        let wrong = |wrong| error(ErrorCode::Corrupt, format!("cannot decode the upload's progress event: {wrong}"));
        let progress: Progress = serde_json::from_slice(data).map_err(|error| wrong(error.to_string()))?;
        let marks = &progress.marks;
        let in_order = marks.is_sorted_by(|one, next| one.bytes <= next.bytes && one.offset <= next.offset);
        let end = marks.last().map_or(0, |last| last.bytes.max(last.offset)).max(progress.chunks);
        if in_order && end <= NUMBER_MAX {
            Ok(progress)
        } else {
            Err(wrong("its numbers are not valid for an upload".into()))
        }
    }

    pub(super) fn write(&self) -> Bytes {
        serde_json::to_vec(self).expect("texts and numbers can be written").into()
    }

    /// Bytes of the file that are stored.
    pub(super) fn bytes(&self) -> u64 {
        self.marks.last().map_or(0, |mark| mark.bytes)
    }

    /// Whether the log can have what an event at `offset` says: all chunks are before it, each at an offset of its own.
    pub(super) fn is_borne_out(&self, offset: u64) -> bool {
        let (Some(first), Some(last)) = (self.marks.first(), self.marks.last()) else { return false };
        let fits = |pair: &[Mark]| {
            let bytes = pair[1].bytes - pair[0].bytes;
            let events = pair[1].offset - pair[0].offset;
            bytes <= events.saturating_mul(CHUNK_BYTES as u64)
        };
        let goes_on = self.sha256.is_some() || Hash::read(&self.hash).is_some();
        let events = last.offset - first.offset;
        goes_on && first.bytes == 0 && last.offset <= offset && self.chunks <= events && self.marks.windows(2).all(fits)
    }

    /// Notes how far the upload is.
    pub(super) fn reach(&mut self, stored: &Stored) {
        (self.chunks, self.hash) = (stored.chunks, stored.hash.write());
        self.mark(stored.mark);
    }

    /// Notes a place.
    pub(super) fn mark(&mut self, mark: Mark) {
        if self.marks.last() == Some(&mark) {
            return;
        }
        if self.marks.len() >= MARKS_MAX {
            // Not the first, which is where the file begins, and where it leaves the smallest gap.
            let gap = |place: &usize| self.marks[place + 1].bytes - self.marks[place - 1].bytes;
            if let Some(place) = (1..self.marks.len() - 1).min_by_key(gap) {
                self.marks.remove(place);
            }
        }
        self.marks.push(mark);
    }

    /// The last mark that is not behind a byte of the file.
    pub(super) fn mark_before(&self, bytes: u64) -> Option<Mark> {
        let behind = self.marks.partition_point(|mark| mark.bytes <= bytes);
        self.marks[..behind].last().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_stay_few_and_lead_to_every_byte() {
        let mut progress = Progress::default();
        for place in 0..10_000 {
            progress.mark(Mark { bytes: place * 10, offset: place + 7 });
        }
        assert!(progress.marks.len() <= MARKS_MAX);
        assert_eq!(progress.bytes(), 99_990);
        assert_eq!(progress.mark_before(0), Some(Mark { bytes: 0, offset: 7 }));
        let mark = progress.mark_before(54_321).expect("there is one");
        assert!(mark.bytes <= 54_321 && mark.bytes > 53_000, "they are spread evenly: {mark:?}");
        assert_eq!(Progress::read(&progress.write()), Ok(progress));
    }

    #[test]
    fn stored_form_of_tus_metadata_is_stable() {
        const GOLDEN: &str = r#"{"name":"a","media_type":"a/b","tus_metadata":"k dg==","chunks":0,"marks":[],"turn":{"epoch":0,"request":""}}"#;
        let progress = Progress::read(GOLDEN.as_bytes()).expect("a valid event");
        assert_eq!(progress.about.tus_metadata, "k dg==");
        assert_eq!(progress.write(), GOLDEN);
    }

    #[test]
    fn fuzz_progress_of_uploads() {
        let mut progress = Progress { length: Some(7), hash: "aGFzaA==".into(), ..Progress::default() };
        progress.mark(Mark { bytes: 3, offset: 4 });
        weft_fuzz::run(&[progress.write().to_vec()], |input| {
            if let Ok(progress) = Progress::read(input) {
                let _ = (progress.bytes(), progress.mark_before(5), progress.is_borne_out(7));
            }
        });
    }
}
