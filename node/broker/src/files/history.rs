//! Replays an upload's events. Any client can publish events of these types, so an event is trusted only as far as the log confirms it.

use bytes::Bytes;
use weft_api::error;
use weft_proto::v1::{Error, ErrorCode, Event};

use super::assembly::Assembly;
use super::hash::Hash;
use super::id::is_key;
use super::log::PROGRESS;
use super::progress::{Mark, Progress};
use super::window::Stored;

/// An upload, or the file that it has become.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct History {
    /// That of all its events.
    pub(super) key: String,
    /// Where its bytes begin; `None`: this is the file, found by its own id.
    beginning: Option<Mark>,
    /// The last, and its offset.
    pub(super) progress: Progress,
    pub(super) offset: u64,
    /// The greatest of all that wrote to it.
    epoch: u32,
}

impl History {
    /// Reads the event by which an upload or a file is known: the first of its upload, or the last. `None`: it is neither.
    pub(super) fn begin(offset: u64, event: &Event) -> Option<History> {
        let key = std::str::from_utf8(&event.key).ok().filter(|key| event.r#type == PROGRESS && is_key(key))?;
        let progress = Progress::read(&event.data).ok()?;
        let beginning = match progress.marks.is_empty() {
            true if progress.chunks == 0 && progress.sha256.is_none() => Some(Mark { bytes: 0, offset: offset + 1 }),
            false if progress.sha256.is_some() && progress.is_borne_out(offset) => None,
            _ => return None,
        };
        let epoch = progress.turn.epoch;
        let mut history = History { key: key.to_owned(), beginning, progress, offset, epoch };
        if let Some(beginning) = beginning {
            history.progress.mark(beginning);
        }
        Some(history)
    }

    /// Takes what another event says of how far it is. What cannot be is passed over.
    pub(super) fn add(&mut self, offset: u64, data: &[u8]) {
        let Some(progress) = Progress::read(data).ok().filter(|progress| progress.is_borne_out(offset)) else { return };
        if self.is_whole() || progress.marks.first() != self.beginning.as_ref() {
            return;
        }
        self.epoch = self.epoch.max(progress.turn.epoch);
        if progress.sha256.is_some() || progress.bytes() >= self.progress.bytes() {
            (self.progress, self.offset) = (progress, offset);
        }
    }

    /// The epoch of whoever goes on with it.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION`: there is none left.
    pub(super) fn next_epoch(&self) -> Result<u32, Error> {
        let over =
            || error(ErrorCode::FailedPrecondition, "this upload cannot be resumed any more; start a new upload");
        self.epoch.checked_add(1).ok_or_else(over)
    }

    /// Whether the file is there.
    pub(super) fn is_whole(&self) -> bool {
        self.progress.sha256.is_some()
    }

    /// What is stored according to its progress: chunks that have come since are behind it.
    ///
    /// # Errors
    /// `CORRUPT`: nobody can go on with it.
    pub(super) fn stored(&self) -> Result<Stored, Error> {
        let corrupt = || error(ErrorCode::Corrupt, "the upload's progress event lacks the state needed to resume it");
        let Progress { marks, chunks, hash, .. } = &self.progress;
        let mark = *marks.last().ok_or_else(corrupt)?;
        let hash = if mark.bytes == 0 { Some(Hash::default()) } else { Hash::read(hash) };
        Ok(Stored { mark, chunks: *chunks, hash: hash.ok_or_else(corrupt)? })
    }
}

impl Stored {
    /// Takes a chunk that is in the log at `offset`, and begins at the byte `at` of the file.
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
        Event { key: key.into(), r#type: PROGRESS.to_owned(), data: progress.write(), ..Event::default() }
    }

    fn mark(bytes: u64, offset: u64) -> Mark {
        Mark { bytes, offset }
    }

    fn progress(chunks: u64, marks: &[Mark]) -> Progress {
        Progress { chunks, marks: marks.to_vec(), hash: Hash::default().write(), ..Progress::default() }
    }

    #[test]
    fn an_upload_begins_with_nothing_and_a_file_is_known_by_its_end() {
        let begun = History::begin(7, &event(&Progress::default())).expect("it begins");
        assert_eq!(begun.stored().map(|stored| stored.mark), Ok(mark(0, 8)));
        let whole = Progress { sha256: Some("abc".into()), ..progress(1, &[mark(0, 8), mark(5, 9)]) };
        assert!(History::begin(9, &event(&whole)).is_some_and(|file| file.is_whole()));
        let other = Event { r#type: "order".into(), ..event(&whole) };
        for (what, event) in [
            ("behind the end of the log", event(&progress(0, &[mark(5, i64::MAX as u64)]))),
            ("on its way", event(&progress(1, &[mark(0, 8), mark(5, 9)]))),
            ("a file that ends behind itself", event(&Progress { marks: vec![mark(0, 8), mark(5, 10)], ..whole })),
            ("something else", other),
        ] {
            assert_eq!(History::begin(9, &event), None, "{what}");
        }
    }

    #[test]
    fn only_what_the_log_can_bear_out_is_believed() {
        let begun = History::begin(7, &event(&Progress::default())).expect("it begins");
        let far = super::super::CHUNK_BYTES as u64 * 2 + 1;
        for (what, forged) in [
            ("behind its own offset", progress(1, &[mark(0, 8), mark(5, 21)])),
            ("before the upload's beginning", progress(1, &[mark(0, 7), mark(5, 9)])),
            ("another beginning", progress(1, &[mark(3, 8), mark(5, 9)])),
            ("more bytes than chunks can have", progress(2, &[mark(0, 8), mark(far, 10)])),
            ("more chunks than events", progress(3, &[mark(0, 8), mark(5, 10)])),
            ("no hash to go on with", Progress { hash: String::new(), ..progress(1, &[mark(0, 8), mark(5, 9)]) }),
        ] {
            let mut history = begun.clone();
            history.add(20, &forged.write());
            assert_eq!(history, begun, "{what}");
        }
        let mut history = begun;
        history.add(20, b"no progress at all");
        history.add(20, &progress(1, &[mark(0, 8), mark(5, 20)]).write());
        assert_eq!((history.progress.bytes(), history.offset), (5, 20));
        assert_eq!(history.next_epoch(), Ok(1));
        // It took over from one that got on meanwhile.
        let turn = Turn { epoch: 7, request: "a".into() };
        history.add(21, &Progress { turn, ..progress(0, &[mark(0, 8)]) }.write());
        assert_eq!((history.progress.bytes(), history.next_epoch()), (5, Ok(8)));
    }
}
