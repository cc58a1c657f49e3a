//! Replays an upload's events. Any client can publish events of these types, so an event is trusted only as far as the log confirms it.

use bytes::Bytes;
use weft_api::error;
use weft_proto::v1::{Error, ErrorCode, Event};

use super::assembly::Assembly;
use super::hash::Hash;
use super::id::is_key;
use super::log::PROGRESS;
use super::progress::{Mark, Progress};
use super::window::StoredPrefix;

/// The state of an upload or a complete file, according to its progress events.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct History {
    /// The key that all events of the upload share.
    pub(super) key: String,
    /// The start of the file's bytes in the log. `None` if the file was looked up by its own ID instead of the
    /// upload's.
    beginning: Option<Mark>,
    /// The most advanced valid progress event, and its offset.
    pub(super) progress: Progress,
    pub(super) offset: u64,
    /// The highest epoch of any writer so far.
    epoch: u32,
}

impl History {
    /// Parses the event that an ID points to, which must be the first or the last progress event of an upload. Returns
    /// `None` otherwise.
    pub(super) fn begin(offset: u64, event: &Event) -> Option<History> {
        let key = std::str::from_utf8(&event.key).ok().filter(|key| event.r#type == PROGRESS && is_key(key))?;
        let progress = Progress::decode(&event.data).ok()?;
        let beginning = match progress.marks.is_empty() {
            true if progress.chunks == 0 && progress.sha256.is_none() => Some(Mark { bytes: 0, offset: offset + 1 }),
            false if progress.sha256.is_some() && progress.is_plausible_at(offset) => None,
            _ => return None,
        };
        let epoch = progress.turn.epoch;
        let mut history = History { key: key.to_owned(), beginning, progress, offset, epoch };
        if let Some(beginning) = beginning {
            history.progress.mark(beginning);
        }
        Some(history)
    }

    /// Applies a later progress event. Ignores it if it is invalid or inconsistent with the log.
    pub(super) fn add(&mut self, offset: u64, data: &[u8]) {
        let Some(progress) = Progress::decode(data).ok().filter(|progress| progress.is_plausible_at(offset)) else {
            return;
        };
        if self.is_complete() || progress.marks.first() != self.beginning.as_ref() {
            return;
        }
        self.epoch = self.epoch.max(progress.turn.epoch);
        if progress.sha256.is_some() || progress.bytes() >= self.progress.bytes() {
            (self.progress, self.offset) = (progress, offset);
        }
    }

    /// Returns the epoch for the next writer.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` if the epochs are exhausted.
    pub(super) fn next_epoch(&self) -> Result<u32, Error> {
        let exhausted =
            || error(ErrorCode::FailedPrecondition, "this upload cannot be resumed any more; start a new upload");
        self.epoch.checked_add(1).ok_or_else(exhausted)
    }

    pub(super) fn is_complete(&self) -> bool {
        self.progress.sha256.is_some()
    }

    /// Returns the stored prefix as of the latest progress event. More chunks may follow it in the log.
    ///
    /// # Errors
    /// `CORRUPT` if the event lacks the state needed to resume the upload.
    pub(super) fn stored(&self) -> Result<StoredPrefix, Error> {
        let corrupt = || error(ErrorCode::Corrupt, "the upload's progress event lacks the state needed to resume it");
        let Progress { marks, chunks, hash, .. } = &self.progress;
        let mark = *marks.last().ok_or_else(corrupt)?;
        let hash = if mark.bytes == 0 { Some(Hash::default()) } else { Hash::decode(hash) };
        Ok(StoredPrefix { mark, chunks: *chunks, hash: hash.ok_or_else(corrupt)? })
    }
}

impl StoredPrefix {
    /// Extends the prefix with the chunk at log `offset`, which starts at file position `at`.
    pub(super) fn add(&mut self, offset: u64, at: u64, data: &Bytes) {
        let mut assembly = Assembly::new(self.mark.bytes);
        if let Some(data) = assembly.take(at, data) {
            self.hash.update(&data);
            self.chunks += 1;
            self.mark = Mark { bytes: assembly.bytes(), offset: offset + 1 };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::progress::Turn;
    use super::*;

    fn event(progress: &Progress) -> Event {
        let key = "0123456789abcdef0123456789abcdef";
        Event { key: key.into(), r#type: PROGRESS.to_owned(), data: progress.encode(), ..Event::default() }
    }

    fn mark(bytes: u64, offset: u64) -> Mark {
        Mark { bytes, offset }
    }

    fn progress(chunks: u64, marks: &[Mark]) -> Progress {
        Progress { chunks, marks: marks.to_vec(), hash: Hash::default().encode(), ..Progress::default() }
    }

    #[test]
    fn accepts_only_first_or_last_progress_event_as_id() {
        let begun = History::begin(7, &event(&Progress::default())).expect("a valid first event");
        assert_eq!(begun.stored().map(|stored| stored.mark), Ok(mark(0, 8)));
        let whole = Progress { sha256: Some("abc".into()), ..progress(1, &[mark(0, 8), mark(5, 9)]) };
        assert!(History::begin(9, &event(&whole)).is_some_and(|file| file.is_complete()));
        let other = Event { r#type: "order".into(), ..event(&whole) };
        for (case, event) in [
            ("past the end of the log", event(&progress(0, &[mark(5, i64::MAX as u64)]))),
            ("intermediate progress", event(&progress(1, &[mark(0, 8), mark(5, 9)]))),
            (
                "a file that ends after its last progress event",
                event(&Progress { marks: vec![mark(0, 8), mark(5, 10)], ..whole }),
            ),
            ("another event type", other),
        ] {
            assert_eq!(History::begin(9, &event), None, "{case}");
        }
    }

    #[test]
    fn ignores_progress_inconsistent_with_log() {
        let begun = History::begin(7, &event(&Progress::default())).expect("a valid first event");
        let far = super::super::CHUNK_BYTES as u64 * 2 + 1;
        for (case, forged) in [
            ("past its own offset", progress(1, &[mark(0, 8), mark(5, 21)])),
            ("before the upload's beginning", progress(1, &[mark(0, 7), mark(5, 9)])),
            ("another beginning", progress(1, &[mark(3, 8), mark(5, 9)])),
            ("more bytes than chunks can have", progress(2, &[mark(0, 8), mark(far, 10)])),
            ("more chunks than events", progress(3, &[mark(0, 8), mark(5, 10)])),
            (
                "no hash state to resume from",
                Progress { hash: String::new(), ..progress(1, &[mark(0, 8), mark(5, 9)]) },
            ),
        ] {
            let mut history = begun.clone();
            history.add(20, &forged.encode());
            assert_eq!(history, begun, "{case}");
        }
        let mut history = begun;
        history.add(20, b"no progress at all");
        history.add(20, &progress(1, &[mark(0, 8), mark(5, 20)]).encode());
        assert_eq!((history.progress.bytes(), history.offset), (5, 20));
        assert_eq!(history.next_epoch(), Ok(1));
        // A new writer reports stale progress, because its predecessor stored more in the meantime.
        let turn = Turn { epoch: 7, request: "a".into() };
        history.add(21, &Progress { turn, ..progress(0, &[mark(0, 8)]) }.encode());
        assert_eq!((history.progress.bytes(), history.next_epoch()), (5, Ok(8)));
    }
}
