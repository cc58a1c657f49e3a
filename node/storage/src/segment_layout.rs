//! Maps a segment's bytes to its file and its body file.
//!
//! To its readers, a segment is a plain concatenation of batches. In the file, a batch whose body is in the body file is
//! a reference followed by the batch's header:
//!
//! ```text
//! reference  magic "WREF" | file u64 | position u64
//! ```
//!
//! A batch starts with its length, which is always smaller than the magic.

use parking_lot::Mutex;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use weft_batch::{HEADER_BYTES, Header};

use super::body_files::BodyFile;
use super::envelope::u64_at;
use super::files::Files;
use super::index_file::IndexContents;
use super::meta::BodiesRecord;
use super::read_buffer;
use super::segment::{SCAN_BYTES, damaged};
use super::split_entry::Placement;
use weft_host::DiskFile;

const MAGIC: [u8; 4] = *b"WREF";
pub(super) const REFERENCE_BYTES: usize = 20;

/// Opens a file for reading.
pub(super) type OpenFile<'a> = &'a dyn Fn(&Path) -> io::Result<Arc<dyn DiskFile>>;

/// A batch whose body is in the body file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Reference {
    /// The batch's position in the segment.
    pub(super) at: u64,
    /// The reference's position in the segment's file.
    pub(super) stored_at: u64,
    pub(super) body_bytes: u64,
    /// The body's position in the body file.
    pub(super) position: u64,
}

impl Reference {
    pub(super) fn encode(file: u64, position: u64) -> Bytes {
        [&MAGIC[..], &file.to_le_bytes(), &position.to_le_bytes()].concat().into()
    }

    /// Returns the position in the body file, if `data` starts with a reference.
    pub(super) fn decode_position(data: &[u8]) -> Option<u64> {
        (data.starts_with(&MAGIC) && data.len() >= REFERENCE_BYTES).then(|| u64_at(data, 12))
    }

    fn body_at(&self) -> u64 {
        self.at + HEADER_BYTES as u64
    }

    fn end(&self) -> u64 {
        self.body_at() + self.body_bytes
    }

    /// The position in the file of segment position `at`, which is after this batch and not after the next reference.
    fn stored_after(&self, at: u64) -> u64 {
        self.stored_at + (REFERENCE_BYTES + HEADER_BYTES) as u64 + (at - self.end())
    }
}

/// The references in a prefix of a segment, as its index file has them.
#[derive(Serialize, Deserialize)]
pub(super) struct StoredLayout {
    /// The body file's ID.
    pub(super) file: u64,
    /// For each reference: the bytes of plain batches since the previous one, the size of its body, and the body's position.
    pub(super) references: Vec<(u64, u32, u64)>,
}

/// The references in the first `bytes` bytes of a segment.
#[derive(Default)]
struct KnownReferences {
    references: Vec<Reference>,
    bytes: u64,
}

impl KnownReferences {
    /// Reads them from the index file, unless that contradicts the `record` of the segment's first `bytes_max` bytes.
    fn read(path: &Path, files: &Files, bytes_max: u64, record: BodiesRecord) -> Option<KnownReferences> {
        let contents = IndexContents::read(&*files.disk, path).ok().filter(|it| it.covered.bytes <= bytes_max)?;
        let mut known = KnownReferences { references: Vec::new(), bytes: contents.covered.bytes };
        let Some(layout) = contents.layout else { return Some(known) };
        for (plain_bytes, body_bytes, position) in layout.references {
            let at = known.references.last().map_or(0, Reference::end).checked_add(plain_bytes)?;
            let body_bytes = u64::from(body_bytes);
            if at.checked_add(HEADER_BYTES as u64 + body_bytes)? > known.bytes || position > record.body_bytes {
                return None;
            }
            known.references.push(Reference { at, stored_at: known.stored_at(at), body_bytes, position });
        }
        (layout.file == record.file).then_some(known)
    }

    /// The position in the file of a segment position that follows all references.
    fn stored_at(&self, at: u64) -> u64 {
        self.references.last().map_or(at, |last| last.stored_after(at))
    }
}

/// Where a segment's bytes are.
#[derive(Default)]
pub(super) struct SegmentLayout {
    state: Mutex<LayoutState>,
}

#[derive(Default)]
struct LayoutState {
    file: Option<Arc<BodyFile>>,
    /// The segment's size and record when it was opened or last unloaded, if it had references by then.
    opened: Option<(u64, BodiesRecord)>,
    /// In order. Lacks those of `opened` until `is_loaded`.
    references: Vec<Reference>,
    is_loaded: bool,
}

impl LayoutState {
    fn unloaded(&self) -> Option<(u64, BodiesRecord)> {
        self.opened.filter(|_| !self.is_loaded)
    }

    fn count_below(&self, bytes: u64) -> usize {
        self.references.partition_point(|reference| reference.at < bytes)
    }

    fn record(&self, bytes: u64) -> Option<BodiesRecord> {
        let Some(last) = self.references[..self.count_below(bytes)].last() else {
            let (opened_bytes, record) = self.opened?;
            return Some(BodiesRecord {
                stored_bytes: record.stored_bytes + bytes.saturating_sub(opened_bytes),
                ..record
            });
        };
        let file = self.file.as_ref()?.id;
        Some(BodiesRecord { file, body_bytes: last.position + last.body_bytes, stored_bytes: last.stored_after(bytes) })
    }
}

/// A run of a segment's bytes in one file.
struct Piece {
    is_body: bool,
    position: u64,
    bytes: usize,
}

impl SegmentLayout {
    /// The layout of a checkpointed segment of `bytes` bytes that refers to `file`.
    pub(super) fn open(bytes: u64, record: BodiesRecord, file: Arc<BodyFile>) -> SegmentLayout {
        let state = LayoutState { file: Some(file), opened: Some((bytes, record)), ..LayoutState::default() };
        SegmentLayout { state: Mutex::new(state) }
    }

    pub(super) fn body_file(&self) -> Option<Arc<BodyFile>> {
        self.state.lock().file.clone()
    }

    /// Returns whether the segment can refer to a body at `placement`. The first such file becomes its body file.
    pub(super) fn accepts(&self, placement: &Placement) -> bool {
        let mut state = self.state.lock();
        if state.file.is_none() && placement.file.claim() {
            state.file = Some(Arc::clone(&placement.file));
        }
        state.file.as_ref().is_some_and(|file| Arc::ptr_eq(file, &placement.file))
    }

    /// Records references that were appended to the file.
    pub(super) fn extend(&self, references: Vec<Reference>) {
        self.state.lock().references.extend(references);
    }

    /// Describes the segment's first `bytes` bytes, which are written, end with a batch and include all of `opened`.
    /// Returns `None` if they have no references.
    pub(super) fn record(&self, bytes: u64) -> Option<BodiesRecord> {
        self.state.lock().record(bytes)
    }

    /// Reads `bytes` written bytes at position `at` of the segment whose file is `path`.
    ///
    /// # Errors
    /// `InvalidData` if a file is too short or the references cannot be read.
    pub(super) fn read(&self, path: &Path, open: OpenFile<'_>, bytes: usize, at: u64) -> io::Result<Bytes> {
        self.read_pieces(path, open, None, bytes, at).map_err(truncated(path, at))
    }

    /// Like `read`, but takes the references from the index file if it has them.
    pub(super) fn read_indexed(&self, path: &Path, files: &Files, bytes: usize, at: u64) -> io::Result<Bytes> {
        self.read_pieces(path, &|path| files.open(path), Some(files), bytes, at).map_err(truncated(path, at))
    }

    fn read_pieces(
        &self,
        path: &Path,
        open: OpenFile<'_>,
        indexes: Option<&Files>,
        bytes: usize,
        at: u64,
    ) -> io::Result<Bytes> {
        let file = open(path)?;
        let Some(body_file) = self.body_file() else {
            return read_buffer::fill(bytes, |rest, filled| file.read_at(rest, at + filled));
        };
        let bodies = open(&body_file.path)?;
        read_buffer::fill(bytes, |rest, filled| {
            loop {
                if let Some(piece) = self.piece_at(at + filled, rest.len()) {
                    let source = if piece.is_body { &bodies } else { &file };
                    return source.read_at(&mut rest[..piece.bytes], piece.position);
                }
                self.load(path, &*file, indexes)?;
            }
        })
    }

    /// Returns the run of at most `bytes_max` bytes that starts at segment position `at`, if the references are loaded.
    fn piece_at(&self, at: u64, bytes_max: usize) -> Option<Piece> {
        let state = self.state.lock();
        if state.unloaded().is_some() {
            return None;
        }
        let next = state.references.partition_point(|reference| reference.at <= at);
        let plain_end = state.references.get(next).map_or(u64::MAX, |reference| reference.at);
        let (is_body, position, end) = match state.references[..next].last() {
            None => (false, at, plain_end),
            Some(last) if at < last.body_at() => {
                (false, last.stored_at + REFERENCE_BYTES as u64 + (at - last.at), last.body_at())
            }
            Some(last) if at < last.end() => (true, last.position + (at - last.body_at()), last.end()),
            Some(last) => (false, last.stored_after(at), plain_end),
        };
        Some(Piece { is_body, position, bytes: (end - at).min(bytes_max as u64) as usize })
    }

    /// Reads the references that are not in memory. With `indexes`, only the part that the index file lacks is scanned.
    fn load(&self, path: &Path, file: &dyn DiskFile, indexes: Option<&Files>) -> io::Result<()> {
        let Some((bytes, record)) = self.state.lock().unloaded() else { return Ok(()) };
        let known = indexes.and_then(|files| KnownReferences::read(path, files, bytes, record));
        let references = match known.map(|known| scan_references(path, file, known, bytes, record)) {
            Some(Ok(references)) => references,
            _ => scan_references(path, file, KnownReferences::default(), bytes, record)?,
        };
        if let Some(files) = indexes {
            files.indexing.loaded(size_of_val(&references[..]));
        }
        self.install(bytes, references);
        Ok(())
    }

    /// Reads the references in the first `written` bytes from the segment's file. Their copies in memory and in the index file would
    /// hide its corruption.
    pub(super) fn verify(&self, path: &Path, files: &Files, written: u64) -> io::Result<()> {
        let state = self.state.lock();
        let opened_bytes = state.opened.map_or(0, |(bytes, _)| bytes);
        let bytes = written.max(opened_bytes);
        let Some(record) = state.record(bytes) else { return Ok(()) };
        let appended = state.references[state.count_below(opened_bytes)..state.count_below(bytes)].to_vec();
        drop(state);

        let scanned = scan_references(path, &*files.open(path)?, KnownReferences::default(), bytes, record);
        let mut references = scanned.map_err(truncated(path, 0))?;
        if references.split_off(references.partition_point(|it| it.at < opened_bytes)) != appended {
            return Err(damaged(path, 0, "it does not have the references that were written"));
        }
        files.indexing.loaded(size_of_val(&references[..]));
        self.install(opened_bytes, references);
        Ok(())
    }

    /// Sets the references in the first `bytes` bytes, unless more were unloaded meanwhile.
    fn install(&self, bytes: u64, references: Vec<Reference>) {
        let mut state = self.state.lock();
        if state.opened.is_some_and(|(opened_bytes, _)| opened_bytes == bytes) {
            let count = state.count_below(bytes);
            state.references.splice(..count, references);
            state.is_loaded = true;
        }
    }

    /// Frees the references of `opened`, and those in the first `bytes` bytes, which must be durable.
    pub(super) fn unload(&self, bytes: u64) {
        let mut state = self.state.lock();
        let bytes = state.opened.map_or(bytes, |(opened_bytes, _)| opened_bytes.max(bytes));
        state.opened = state.record(bytes).map(|record| (bytes, record));
        state.references = state.references[state.count_below(bytes)..].to_vec();
        state.is_loaded = false;
    }

    /// Returns the references in the first `bytes` bytes for the index file. It must not run concurrently with `unload`.
    pub(super) fn stored(&self, path: &Path, files: &Files, bytes: u64) -> io::Result<Option<StoredLayout>> {
        let Some(body_file) = self.body_file() else { return Ok(None) };
        self.load(path, &*files.open(path)?, Some(files))?;
        let state = self.state.lock();
        let mut references = Vec::new();
        let mut end = 0;
        for reference in &state.references[..state.count_below(bytes)] {
            references.push((reference.at - end, reference.body_bytes as u32, reference.position));
            end = reference.end();
        }
        Ok(Some(StoredLayout { file: body_file.id, references }))
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.state.lock().references.capacity() * size_of::<Reference>()
    }
}

fn truncated(path: &Path, at: u64) -> impl FnOnce(io::Error) -> io::Error {
    move |error| match error.kind() {
        io::ErrorKind::UnexpectedEof => damaged(path, at, "it or its body file is truncated"),
        _ => error,
    }
}

/// Returns the references in the first `bytes` bytes of a segment. Reads the file only after the `known` ones.
fn scan_references(
    path: &Path,
    file: &dyn DiskFile,
    known: KnownReferences,
    bytes: u64,
    record: BodiesRecord,
) -> io::Result<Vec<Reference>> {
    let mut at = known.bytes;
    let mut stored_at = known.stored_at(at);
    let mut references = known.references;
    let mut piece = Bytes::new();
    let mut piece_at = 0;
    while stored_at < record.stored_bytes {
        let left = record.stored_bytes - stored_at;
        if stored_at + left.min((REFERENCE_BYTES + HEADER_BYTES) as u64) > piece_at + piece.len() as u64 {
            piece = file.read_exact_at(left.min(SCAN_BYTES as u64) as usize, stored_at)?;
            piece_at = stored_at;
        }
        let data = &piece[(stored_at - piece_at) as usize..];
        let is_reference = data.starts_with(&MAGIC) && data.len() >= REFERENCE_BYTES;
        let header = Header::read(if is_reference { &data[REFERENCE_BYTES..] } else { data });
        let header = header.map_err(|error| damaged(path, stored_at, error))?;
        if is_reference {
            let position = u64_at(data, 12);
            if u64_at(data, 4) != record.file || position > i64::MAX as u64 / 2 {
                return Err(damaged(path, stored_at, "a reference is invalid"));
            }
            references.push(Reference { at, stored_at, body_bytes: header.body_len() as u64, position });
            stored_at += (REFERENCE_BYTES + HEADER_BYTES) as u64;
        } else {
            stored_at += u64::from(header.len);
        }
        at += u64::from(header.len);
    }
    if (at, stored_at) != (bytes, record.stored_bytes) {
        return Err(damaged(path, stored_at, "its batches do not have the size that the checkpoint specifies"));
    }
    Ok(references)
}
