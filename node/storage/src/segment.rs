//! One segment: a file of batches of one partition, and its write buffer.

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use weft_cluster_base::ids::{Offset, PartitionId};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use weft_batch::{HEADER_BYTES, Header};

use super::SegmentInfo;
use super::body_files::BodyFile;
use super::damage::Damage;
use super::envelope::invalid;
use super::files::Files;
use super::header_scan::HeaderScan;
use super::index_file::IndexFile;
use super::key_file::KeyFile;
use super::meta::FileRecord;
use super::segment_index::{INDEX_EVERY_BYTES, SegmentIndex};
use super::segment_layout::{Reference, SegmentLayout};
use super::segments::{FlushScope, ShardFiles};
use super::space::sync_error;
use super::split_entry::LargeBody;

/// For smaller bodies the CRC is recomputed rather than combined: combining takes 8 us, recomputing 5 us per 128 KiB.
const COMBINE_BYTES_MIN: usize = 256 << 10;
/// Files whose headers are scanned are read in pieces of this size.
pub(super) const SCAN_BYTES: usize = 256 << 10;
/// Evicting fewer bytes from the page cache is not worth a system call.
const EVICT_BYTES_MIN: u64 = 256 << 10;

/// One segment file.
pub(super) struct Segment {
    pub(super) partition: PartitionId,
    pub(super) base: Offset,
    pub(super) version: u64,
    pub(super) path: PathBuf,
    pub(super) layout: SegmentLayout,
    /// Set once the segment is known to be damaged.
    pub(super) damage: OnceLock<Box<Mutex<Damage>>>,
    /// The data that the file had when this value was created.
    pub(super) opened: Extent,
    /// Held while that file is read or written. Lock `key_file`, `index_file` and `state` in this order.
    pub(super) key_file: Mutex<KeyFile>,
    pub(super) index_file: Mutex<IndexFile>,
    state: Mutex<SegmentState>,
}

/// A batch in a segment's write buffer.
#[derive(Clone)]
struct BufferedBatch {
    header: Bytes,
    body: Bytes,
    /// The body's copy in a body file, which may still be in progress.
    large: Option<Arc<LargeBody>>,
    /// The segment up to and including this batch.
    extent: Extent,
}

impl BufferedBatch {
    fn stamped(&self) -> Header {
        Header::read(&self.header).expect("it was parsed before it was appended")
    }
}

/// A prefix of a segment. Index files store it by the position of its fields.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Extent {
    pub(super) bytes: u64,
    pub(super) crc: u32,
    /// The offset after the last event.
    pub(super) end: Offset,
}

impl Extent {
    /// Whether the extent has any event at or after `from`.
    fn has(&self, from: Offset) -> bool {
        self.bytes > 0 && from < self.end
    }
}

#[derive(Default)]
struct SegmentState {
    /// The file plus the write buffer. Readers see this extent.
    all: Extent,
    /// The part that is in the file.
    written: Extent,
    /// The write buffer: the batches after `written`.
    pending: Vec<BufferedBatch>,
    /// Whether the file has unsynced bytes.
    dirty: bool,
    /// The length of the prefix that was evicted from the page cache.
    evicted: u64,
    /// Whether compaction replaced this segment. New readers do not use it.
    replaced: bool,
    /// Whether the next batch must begin a new segment. This is not stored.
    closed: bool,
    /// The part that a restart keeps.
    durable: Extent,
    index: SegmentIndex,
}

pub(super) fn partition_dir(dir: &Path, partition: PartitionId) -> PathBuf {
    dir.join(format!("t{}-p{}", partition.topic.0, partition.index))
}

pub(super) fn segment_path(dir: &Path, partition: PartitionId, base: Offset, version: u64) -> PathBuf {
    let partition_dir = partition_dir(dir, partition);
    match version {
        0 => partition_dir.join(format!("{:020}.seg", base.0)),
        _ => partition_dir.join(format!("{:020}.v{version}.seg", base.0)),
    }
}

pub(super) fn damaged(path: &Path, at: u64, error: impl std::fmt::Display) -> io::Error {
    invalid(format!("{} is corrupt at byte {at}: {error}", path.display()))
}

impl Segment {
    pub(super) fn new(dir: &Path, partition: PartitionId, base: Offset, version: u64, extent: Extent) -> Arc<Segment> {
        Segment::with_layout(dir, partition, base, version, extent, SegmentLayout::default())
    }

    /// Returns the segment that a checkpoint recorded. `bodies` is the body file that the record names.
    pub(super) fn open(dir: &Path, record: &FileRecord, bodies: Option<Arc<BodyFile>>) -> Arc<Segment> {
        let extent = Extent { bytes: record.bytes, crc: record.crc, end: Offset(record.end) };
        let layout = record.bodies.zip(bodies).map(|(bodies, file)| SegmentLayout::open(record.bytes, bodies, file));
        let base = Offset(record.base);
        Segment::with_layout(dir, record.partition(), base, record.version, extent, layout.unwrap_or_default())
    }

    fn with_layout(
        dir: &Path,
        partition: PartitionId,
        base: Offset,
        version: u64,
        extent: Extent,
        layout: SegmentLayout,
    ) -> Arc<Segment> {
        let index = SegmentIndex::after(extent);
        let state = SegmentState { all: extent, written: extent, durable: extent, index, ..SegmentState::default() };
        let is_new = extent.bytes == 0;
        Arc::new(Segment {
            partition,
            base,
            version,
            path: segment_path(dir, partition, base, version),
            layout,
            damage: OnceLock::new(),
            opened: extent,
            key_file: Mutex::new(if is_new { KeyFile::absent() } else { KeyFile::default() }),
            index_file: Mutex::new(IndexFile { covered: is_new.then(Extent::default) }),
            state: Mutex::new(state),
        })
    }

    pub(super) fn written(&self) -> Extent {
        self.state.lock().written
    }

    pub(super) fn all(&self) -> Extent {
        self.state.lock().all
    }

    /// Returns the written extent and the buffered batches after it.
    fn parts(&self) -> (Extent, Vec<BufferedBatch>) {
        let state = self.state.lock();
        (state.written, state.pending.clone())
    }

    /// Reads `bytes` bytes of the written part from position `at`.
    pub(super) fn read_at(&self, files: &Files, bytes: usize, at: u64) -> io::Result<Bytes> {
        self.layout.read_indexed(&self.path, files, bytes, at)
    }

    /// The size of the file that holds the segment's first `bytes` bytes.
    pub(super) fn stored_bytes(&self, bytes: u64) -> u64 {
        self.layout.record(bytes).map_or(bytes, |record| record.stored_bytes)
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.damage.get().is_some()
    }

    /// Checks that the files of the written part can be opened by name, and are long enough.
    pub(super) fn check_files(&self, files: &Files) -> io::Result<()> {
        let record = self.record(self.written());
        if record.bytes == 0 {
            return Ok(());
        }
        files.check(&self.path, record.stored_bytes())?;
        match record.bodies.zip(self.layout.body_file()) {
            Some((bodies, file)) => files.check(&file.path, bodies.body_bytes),
            None => Ok(()),
        }
    }

    /// Syncs the written part.
    pub(super) fn sync(&self, files: &Files) -> io::Result<()> {
        files.open(&self.path)?.sync_data().map_err(sync_error(&self.path))
    }

    /// Syncs the written part and evicts it from the page cache.
    pub(super) fn sync_and_evict(&self, files: &Files) -> io::Result<()> {
        let bytes = self.written().bytes;
        self.sync(files)?;
        if bytes >= self.state.lock().evicted + EVICT_BYTES_MIN {
            files.open(&self.path)?.evict(self.stored_bytes(bytes));
            if let Some(bodies) = self.layout.body_file() {
                files.open(&bodies.path)?.evict(bodies.bytes());
            }
            self.state.lock().evicted = bytes;
        }
        Ok(())
    }

    /// Marks the segment as needing a sync.
    pub(super) fn set_dirty(&self) {
        self.state.lock().dirty = true;
    }

    /// Returns and clears the dirty flag. The caller must sync the segment or set the flag again.
    pub(super) fn take_dirty(&self) -> bool {
        std::mem::take(&mut self.state.lock().dirty)
    }

    /// Whether the segment has buffered batches.
    pub(super) fn has_pending(&self) -> bool {
        let state = self.state.lock();
        state.written.bytes < state.all.bytes
    }

    /// Marks the segment as replaced by compaction.
    pub(super) fn set_replaced(&self) {
        self.state.lock().replaced = true;
    }

    pub(super) fn is_replaced(&self) -> bool {
        self.state.lock().replaced
    }

    pub(super) fn close(&self) {
        self.state.lock().closed = true;
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().closed
    }

    pub(super) fn takes_batches(&self) -> bool {
        !self.is_damaged() && !self.is_closed()
    }

    /// Describes the prefix `extent` for a snapshot.
    pub(super) fn info(&self, extent: Extent) -> SegmentInfo {
        SegmentInfo { partition: self.partition, base: self.base, bytes: extent.bytes, crc: extent.crc }
    }

    /// Describes the prefix `extent` for a checkpoint.
    pub(super) fn record(&self, extent: Extent) -> FileRecord {
        FileRecord {
            topic: self.partition.topic.0,
            index: self.partition.index,
            base: self.base.0,
            version: self.version,
            bytes: extent.bytes,
            crc: extent.crc,
            end: extent.end.0,
            bodies: self.layout.record(extent.bytes),
        }
    }

    pub(super) fn append(
        &self,
        base: Offset,
        header: Bytes,
        body: Bytes,
        stamped: &Header,
        large: Option<Arc<LargeBody>>,
    ) {
        let mut state = self.state.lock();
        assert!(state.all.end <= base, "offsets in a segment must increase");
        let at = state.all.bytes;
        state.index.push(stamped, at);
        let crc = crc32c::crc32c_append(state.all.crc, &header);
        state.all.crc = match body.len() {
            0..COMBINE_BYTES_MIN => crc32c::crc32c_append(crc, &body),
            length => crc32c::crc32c_combine(crc, stamped.body_crc, length),
        };
        state.all.bytes += (header.len() + body.len()) as u64;
        state.all.end = Offset(base.0 + u64::from(stamped.count));
        let extent = state.all;
        state.pending.push(BufferedBatch { header, body, large, extent });
    }

    /// Returns the written extent, the buffered batches in `scope`, and whether those are all. Only batches that get a
    /// reference keep `large`. That decision is final, so a retry after a full disk writes the same bytes.
    fn prepare_flush(&self, scope: FlushScope) -> (Extent, Vec<BufferedBatch>, bool) {
        let mut state = self.state.lock();
        let mut count = 0;
        for batch in &mut state.pending {
            match batch.large.as_ref().map(|large| large.placement.get()) {
                Some(None) if scope == FlushScope::Ready => break,
                Some(Some(Some(placement))) if self.layout.accepts(placement) => {}
                _ => batch.large = None,
            }
            count += 1;
        }
        (state.written, state.pending[..count].to_vec(), count == state.pending.len())
    }

    /// Writes the buffered batches in `scope` with one call, and returns whether those were all. They stay buffered until
    /// the write succeeds, because readers need them and because the next flush retries at the same position after a full
    /// disk.
    pub(super) fn flush(&self, shard: &ShardFiles, scope: FlushScope) -> io::Result<bool> {
        let (from, batches, is_complete) = self.prepare_flush(scope);
        let Some(to) = batches.last().map(|last| last.extent) else { return Ok(is_complete) };
        let start = self.stored_bytes(from.bytes);
        let mut stored_at = start;
        let mut at = from.bytes;
        let mut references = Vec::new();
        let mut parts = Vec::with_capacity(batches.len());
        for BufferedBatch { header, body, large, .. } in batches {
            let body_bytes = body.len() as u64;
            let [first, second] = match large.as_ref().and_then(|large| large.placement.get()?.as_ref()) {
                Some(placement) => {
                    references.push(Reference { at, stored_at, body_bytes, position: placement.position });
                    [Reference::encode(placement.file.id, placement.position), header]
                }
                None => [header, body],
            };
            stored_at += (first.len() + second.len()) as u64;
            at += HEADER_BYTES as u64 + body_bytes;
            parts.push([first, second]);
        }
        assert_eq!(at, to.bytes, "the buffer must hold exactly the unwritten bytes");

        let slices: Vec<_> = parts.iter().flatten().map(|part| IoSlice::new(part)).collect();
        shard.writable(self, from.bytes == 0)?.write_parts_at(&slices, start)?;
        self.layout.extend(references);
        let mut state = self.state.lock();
        assert_eq!(state.written.bytes, from.bytes, "one flush at a time");
        state.pending.drain(..parts.len());
        (state.written, state.dirty) = (to, true);

        // Only transfers, repairs and rewrites create files with a version. They do not delay publishes.
        let is_copy = self.version > 0 && state.durable.bytes == 0 && stored_at == at;
        drop(state);
        if is_copy {
            self.record_keys(&shard.files, from.bytes, &parts);
        }
        Ok(is_complete)
    }

    pub(super) fn durable(&self) -> Extent {
        self.state.lock().durable
    }

    /// Records that a checkpoint or an installed snapshot refers to `extent`.
    pub(super) fn set_durable(&self, extent: Extent) {
        self.state.lock().durable = extent;
    }

    /// Locks the segment's state, and returns the part of the index that is in memory.
    pub(super) fn index(&self) -> MappedMutexGuard<'_, SegmentIndex> {
        MutexGuard::map(self.state.lock(), |state| &mut state.index)
    }

    /// Forgets the index of the written part.
    pub(super) fn reset_index(&self) {
        let state = &mut *self.state.lock();
        state.index = SegmentIndex::after(state.written);
        for batch in &state.pending {
            let header = batch.stamped();
            state.index.push(&header, batch.extent.bytes - u64::from(header.len));
        }
    }

    /// Returns the written extent and the headers of the batches after it.
    pub(super) fn buffered_headers(&self) -> (Extent, Vec<Header>) {
        let (written, pending) = self.parts();
        (written, pending.iter().map(BufferedBatch::stamped).collect())
    }

    /// Runs a read of the file. If it also fails without the index file, the segment is marked as damaged.
    pub(super) fn read_or_mark<T>(
        self: &Arc<Self>,
        shard: &ShardFiles,
        mut read: impl FnMut() -> io::Result<T>,
    ) -> io::Result<T> {
        let mut result = read();
        let is_corrupt = result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidData);
        if is_corrupt && !self.is_damaged() && self.distrust_index(&shard.files) {
            result = read();
        }
        result.map_err(|error| shard.read_failed(self, error))
    }

    /// Appends batches from offset `from` to `out` and subtracts their size from `budget`. Only the first batch in
    /// `out` may exceed the budget. Returns false once the budget is exhausted. A failure marks the segment as damaged.
    pub(super) fn read(
        self: &Arc<Self>,
        shard: &ShardFiles,
        from: Offset,
        budget: &mut usize,
        out: &mut Vec<Bytes>,
    ) -> io::Result<bool> {
        let (written, pending) = self.parts();
        let budget_before = *budget;
        let count_before = out.len();
        let read_file = || {
            *budget = budget_before;
            out.truncate(count_before);
            self.read_file(shard, written.bytes, from, budget, out)
        };
        if written.has(from) && !self.read_or_mark(shard, read_file)? {
            return Ok(false);
        }
        take_pending(&pending, from, budget, out)
    }

    /// Like `read`, but only from the write buffer. Returns `None` if the read must start in the file.
    pub(super) fn read_pending(
        &self,
        from: Offset,
        budget: &mut usize,
        out: &mut Vec<Bytes>,
    ) -> io::Result<Option<bool>> {
        let (written, pending) = self.parts();
        if written.has(from) {
            return Ok(None);
        }
        take_pending(&pending, from, budget, out).map(Some)
    }

    /// Like `read`, but only from the first `end` bytes of the file.
    fn read_file(
        &self,
        shard: &ShardFiles,
        end: u64,
        from: Offset,
        budget: &mut usize,
        out: &mut Vec<Bytes>,
    ) -> io::Result<bool> {
        let mut block = self.block_of(&shard.files, from)?;
        let mut at = block.map_or(0, |block| block.position);
        let mut want = (*budget).saturating_add(INDEX_EVERY_BYTES as usize);
        while at < end {
            let piece = self.read_at(&shard.files, (end - at).min(want.max(HEADER_BYTES) as u64) as usize, at)?;
            let mut used = 0;
            while used < piece.len() {
                let here = at + used as u64;
                if piece.len() - used < HEADER_BYTES {
                    break;
                }
                let header = Header::read(&piece[used..]).map_err(|error| damaged(&self.path, here, error))?;
                let length = header.len as usize;
                if here + length as u64 > end {
                    return Err(damaged(&self.path, here, "a batch extends past the end"));
                }
                if block.take().is_some_and(|block| block.base_offset != header.base_offset) {
                    return Err(damaged(&self.path, here, "the batch is not the one that was indexed"));
                }
                let wanted = header.base_offset + u64::from(header.count) > from.0;
                if wanted && length > *budget && !out.is_empty() {
                    return Ok(false);
                }
                if used + length > piece.len() {
                    // The batch is incomplete in this piece. Read again from its start, at least its length.
                    want = length.max((*budget).min(SCAN_BYTES));
                    break;
                }
                let batch = piece.slice(used..used + length);
                used += length;
                if !wanted {
                    continue;
                }
                self.check(&header, &batch, here)?;
                if !take(batch, budget, out) {
                    return Ok(false);
                }
            }
            if used == 0 && piece.len() as u64 == end - at {
                return Err(damaged(&self.path, at, "it is truncated"));
            }
            if used == 0 {
                want = want.max(HEADER_BYTES + 1);
            }
            at += used as u64;
        }
        Ok(true)
    }

    /// Verifies about `bytes_max` bytes of batches after the prefix `verified` of the written extent `whole`, at least one batch.
    /// Returns the longer prefix. The first step also checks the index file and the key file.
    ///
    /// # Errors
    /// `InvalidData` if a batch is corrupt, the file is too short, or its CRC does not match.
    pub(super) fn verify(
        &self,
        shard: &ShardFiles,
        verified: Extent,
        whole: Extent,
        bytes_max: usize,
    ) -> io::Result<Extent> {
        let at = verified.bytes;
        let end = whole.bytes;
        if at == 0 {
            self.layout.verify(&self.path, &shard.files, end)?;
            self.verify_index_file(&shard.files)?;
            self.verify_key_file(&shard.files)?;
        }

        let read = |bytes: u64| self.read_at(&shard.files, bytes.min(end - at) as usize, at);
        let mut piece = read((bytes_max as u64).max(HEADER_BYTES as u64))?;
        let mut used = 0;
        while piece.len() - used >= HEADER_BYTES {
            let here = at + used as u64;
            let header = Header::read(&piece[used..]).map_err(|error| damaged(&self.path, here, error))?;
            let length = header.len as usize;
            if here + length as u64 > end {
                return Err(damaged(&self.path, here, "a batch extends past the end"));
            }
            if used + length > piece.len() {
                if used > 0 {
                    break;
                }
                piece = read(length as u64)?;
            }
            self.check(&header, &piece[used..used + length], here)?;
            used += length;
        }
        if used == 0 {
            return Err(damaged(&self.path, at, "it is truncated"));
        }
        let next =
            Extent { bytes: at + used as u64, crc: crc32c::crc32c_append(verified.crc, &piece[..used]), ..whole };
        if next.bytes == whole.bytes && next.crc != whole.crc {
            return Err(damaged(&self.path, 0, "it does not have the batches that were written"));
        }
        Ok(next)
    }

    /// Whether a batch can be part of this segment.
    pub(super) fn owns(&self, header: &Header) -> bool {
        (header.topic, header.partition) == (self.partition.topic.0, self.partition.index)
            && header.base_offset >= self.base.0
    }

    pub(super) fn check(&self, header: &Header, batch: &[u8], at: u64) -> io::Result<()> {
        if crc_fast::crc32_iscsi(&batch[HEADER_BYTES..]) != header.body_crc {
            return Err(damaged(&self.path, at, "the batch's CRC does not match"));
        }
        if !self.owns(header) {
            return Err(damaged(&self.path, at, "the batch belongs to another segment"));
        }
        Ok(())
    }
}

/// Adds the buffered batches from offset `from` to `out`. Returns false once the budget is exhausted.
fn take_pending(pending: &[BufferedBatch], from: Offset, budget: &mut usize, out: &mut Vec<Bytes>) -> io::Result<bool> {
    for BufferedBatch { header, body, .. } in pending {
        let stamped = Header::read(header).map_err(|error| invalid(format!("a buffered batch: {error}")))?;
        if stamped.end_offset() <= from.0 {
            continue;
        }
        if !take([&header[..], &body[..]].concat().into(), budget, out) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Adds a batch to `out` if it fits the budget or is the first. Returns false once the budget is exhausted.
fn take(batch: Bytes, budget: &mut usize, out: &mut Vec<Bytes>) -> bool {
    if batch.len() > *budget && !out.is_empty() {
        return false;
    }
    *budget = budget.saturating_sub(batch.len());
    out.push(batch);
    *budget > 0
}

/// Calls `each` with the header and position of every batch in a range of a segment, which starts at a batch. `read` takes
/// a size and a position.
pub(super) fn scan(
    read: impl Fn(usize, u64) -> io::Result<Bytes>,
    path: &Path,
    range: Range<u64>,
    mut each: impl FnMut(&Header, u64),
) -> io::Result<()> {
    for found in HeaderScan::new(read, path, range) {
        let (header, at) = found?;
        each(&header, at);
    }
    Ok(())
}
