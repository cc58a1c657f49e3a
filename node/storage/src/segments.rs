//! The segments of one replica: per partition an append-only series of files of batches.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use weft_cluster_base::ids::{Offset, PartitionId};
use weft_cluster_base::retention;

use bytes::Bytes;
use weft_batch::{HEADER_BYTES, Header};

use super::body_files::{BodyFile, BodyFiles};
use super::envelope::invalid;
use super::files::Files;
use super::meta::FileRecord;
use super::segment::{Extent, SCAN_BYTES, Segment};
use super::space::sync_error;
use super::split_entry::LargeBody;
use super::{SegmentInfo, Segments};
use weft_host::DiskFile;

/// Applied batches are buffered up to this size per shard, because one large write costs less than many small ones. The
/// journal holds the durable copy.
const PENDING_BYTES_MAX: u64 = 128 << 10;

/// The length of each segment at one state of the replica, as recorded by a checkpoint or snapshot of that state. The
/// files are not deleted while this value exists.
#[derive(Default)]
pub struct Extents(Vec<(Arc<Segment>, Extent)>);

impl Extents {
    pub(super) fn records(&self) -> Vec<FileRecord> {
        self.0.iter().map(|(segment, extent)| segment.record(*extent)).collect()
    }

    pub(super) fn infos(&self) -> Vec<SegmentInfo> {
        self.0.iter().map(|(segment, extent)| segment.info(*extent)).collect()
    }
}

/// A replica's files.
pub(super) struct ShardFiles {
    pub(super) files: Arc<Files>,
    pub(super) dir: PathBuf,
    pub(super) bodies: BodyFiles,
    /// The segments that are marked as damaged. Lock it before `state`.
    pub(super) damaged: Mutex<Vec<Weak<Segment>>>,
    state: Mutex<State>,
    /// Only one flush at a time: each segment's bytes are written in order.
    flush: Mutex<()>,
}

#[derive(Default)]
struct State {
    partitions: BTreeMap<PartitionId, Vec<Arc<Segment>>>,
    /// Partitions with buffered batches. `pending_bytes` is their approximate size.
    pending: BTreeSet<PartitionId>,
    pending_bytes: u64,
    /// Dropped segments, each with the number of the first checkpoint that does not refer to it, once that is known.
    garbage: Vec<(Arc<Segment>, Option<u64>)>,
    /// Directories with new files, which the next checkpoint must sync.
    unsynced_dirs: BTreeSet<PathBuf>,
    checkpoints: u64,
    /// The number of calls of `switch`.
    snapshots: u64,
}

/// Whether a batch may start above the end of the previous one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Gaps {
    Rejected,
    Allowed,
}

/// The buffered batches that a flush writes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FlushScope {
    All,
    /// Those before the first batch whose body is still being written to a body file.
    Ready,
}

impl Segments {
    /// Appends a batch, in a new segment if `begins`. Unlike with `append`, a gap may precede it.
    ///
    /// # Errors
    /// `InvalidData` if header, body and `base` do not match, or if `base` is below the partition's end.
    pub fn append_sparse(
        &self,
        partition: PartitionId,
        base: Offset,
        batch: (Bytes, Bytes),
        begins: bool,
    ) -> io::Result<()> {
        self.store(partition, base, batch, begins, Gaps::Allowed)
    }

    /// Appends a batch. If `begins` is set, it starts a new segment even if the last one is not full.
    pub(super) fn store(
        &self,
        partition: PartitionId,
        base: Offset,
        (header, body): (Bytes, Bytes),
        begins: bool,
        gaps: Gaps,
    ) -> io::Result<()> {
        let files = self.files()?;
        let stamped = Header::read(&header).map_err(|error| invalid(format!("a batch to store: {error}")))?;
        let bytes = (header.len() + body.len()) as u64;
        if u64::from(stamped.len) != bytes || stamped.base_offset != base.0 || header.len() != HEADER_BYTES {
            return Err(invalid(format!("a batch of {bytes} bytes at offset {base} does not match its header")));
        }
        let may_be_large = body.len() as u64 >= self.inner.config.write_once_bytes_min.0;
        let large =
            self.group.as_ref().filter(|_| may_be_large).and_then(|group| group.large_body(partition, &stamped));
        files.store(partition, &stamped, (header, body), large, begins, gaps)
    }
}

impl ShardFiles {
    pub(super) fn new(files: Arc<Files>, dir: PathBuf) -> Arc<ShardFiles> {
        Arc::new(ShardFiles {
            files,
            dir,
            bodies: BodyFiles::default(),
            damaged: Mutex::default(),
            state: Mutex::default(),
            flush: Mutex::default(),
        })
    }

    /// Opens the segment's file for writing, or creates it if `new` is set.
    pub(super) fn writable(&self, segment: &Segment, new: bool) -> io::Result<Arc<dyn DiskFile>> {
        if !new {
            return self.files.open(&segment.path);
        }
        let file = self.files.create(&segment.path)?;
        self.mark_dirs_unsynced(&segment.path);
        Ok(file)
    }

    /// Records the ancestor directories of a new file, for the next checkpoint to sync.
    fn mark_dirs_unsynced(&self, path: &Path) {
        let mut state = self.state.lock();
        let above = path.ancestors().skip(1).take(4).map(Path::to_owned);
        state.unsynced_dirs.extend(above);
    }

    /// Returns the body file for the partition's next large batch: that of the last segment, or one that it can claim.
    /// Also returns how many more bytes of bodies that segment can take.
    pub(super) fn body_file_for(&self, partition: PartitionId) -> (Option<Arc<BodyFile>>, u64) {
        let last = self.state.lock().partitions.get(&partition).and_then(|segments| segments.last().cloned());
        let last = last.filter(|segment| segment.takes_batches());
        // In this order, because a concurrent flush can claim the file.
        let unclaimed = self.bodies.unclaimed(partition);
        let file = last.as_ref().and_then(|segment| segment.layout.body_file()).or(unclaimed);
        let own_bytes = last.map_or(0, |segment| segment.stored_bytes(segment.written().bytes));
        let used = own_bytes + file.as_ref().map_or(0, |file| file.bytes());
        (file, self.files.segment_bytes.saturating_sub(used))
    }

    /// Returns the partition and ID of each body file that no current segment uses.
    pub(super) fn orphaned_body_files(&self) -> BTreeSet<(PartitionId, u64)> {
        let mut orphans: BTreeSet<_> = self.bodies.keys().into_iter().collect();
        if !orphans.is_empty() {
            for file in self.live().iter().filter_map(|segment| segment.layout.body_file()) {
                orphans.remove(&(file.partition, file.id));
            }
        }
        orphans
    }

    fn store(
        &self,
        partition: PartitionId,
        stamped: &Header,
        (header, body): (Bytes, Bytes),
        large: Option<Arc<LargeBody>>,
        begins: bool,
        gaps: Gaps,
    ) -> io::Result<()> {
        let base = Offset(stamped.base_offset);
        let bytes = u64::from(stamped.len);
        let segment = {
            let mut state = self.state.lock();
            let segments = state.partitions.entry(partition).or_default();
            let last = segments.last().map(|last| (Arc::clone(last), last.all()));
            let begins = begins || last.as_ref().is_some_and(|(last, _)| !last.takes_batches());
            match last {
                Some((_, all)) if base < all.end || base > all.end && gaps == Gaps::Rejected => {
                    return Err(invalid(format!("{partition}: offset {base} cannot follow {}", all.end)));
                }
                Some((last, all)) if all.bytes == 0 || !begins && all.bytes + bytes <= self.files.segment_bytes => last,
                _ => {
                    let segment =
                        Segment::new(&self.dir, partition, base, 0, Extent { end: base, ..Extent::default() });
                    segments.push(Arc::clone(&segment));
                    segment
                }
            }
        };
        segment.append(base, header, body, stamped, large);
        // Mark the partition after the append, because a concurrent flush may already have passed this segment.
        let mut state = self.state.lock();
        state.pending.insert(partition);
        state.pending_bytes += bytes;
        Ok(())
    }

    /// Whether the buffered bytes have reached `PENDING_BYTES_MAX`.
    pub(super) fn needs_flush(&self) -> bool {
        self.state.lock().pending_bytes >= PENDING_BYTES_MAX
    }

    /// Writes the buffered batches in `scope`. Batches appended meanwhile may be left for the next flush.
    pub(super) fn flush(&self, scope: FlushScope) -> io::Result<()> {
        let _one = self.flush.lock();
        let (partitions, bytes) = {
            let mut state = self.state.lock();
            (std::mem::take(&mut state.pending), std::mem::take(&mut state.pending_bytes))
        };
        let written = partitions.iter().try_for_each(|partition| self.flush_partition(*partition, scope));
        if written.is_err() {
            let mut state = self.state.lock();
            state.pending.extend(partitions);
            state.pending_bytes += bytes;
        }
        written
    }

    fn flush_partition(&self, partition: PartitionId, scope: FlushScope) -> io::Result<()> {
        let waiting = {
            let state = self.state.lock();
            let segments = state.partitions.get(&partition).map(Vec::as_slice).unwrap_or_default();
            // The last segment, and any before it that filled up since the last flush.
            let first = segments.iter().rposition(|segment| !segment.has_pending()).map_or(0, |written| written + 1);
            segments[first..].to_vec()
        };
        if !waiting.is_empty() && self.files.space.is_below_reserve() {
            return Err(self.files.space.reserve_error());
        }
        for segment in waiting {
            if !segment.flush(self, scope)? {
                self.state.lock().pending.insert(partition);
                break;
            }
        }
        Ok(())
    }

    /// Writes all buffered data that `extents` covers, including that of partitions dropped since.
    pub(super) fn write(&self, extents: &Extents) -> io::Result<()> {
        self.flush(FlushScope::All)?;
        let _one = self.flush.lock();
        let lacks = |(segment, extent): &&(Arc<Segment>, Extent)| segment.written().bytes < extent.bytes;
        extents.0.iter().filter(lacks).try_for_each(|(segment, _)| segment.flush(self, FlushScope::All).map(drop))
    }

    /// Returns the first current segment that has events at or after `from`.
    pub(super) fn segment_from(&self, partition: PartitionId, from: Offset) -> Option<Arc<Segment>> {
        let state = self.state.lock();
        let segments = state.partitions.get(&partition)?;
        segments.get(segments.partition_point(|segment| segment.all().end <= from)).cloned()
    }

    /// Returns all current segments that have events at or after `from`.
    pub(super) fn segments_from(&self, partition: PartitionId, from: Offset) -> Vec<Arc<Segment>> {
        let state = self.state.lock();
        let segments = state.partitions.get(&partition).map(Vec::as_slice).unwrap_or_default();
        segments[segments.partition_point(|segment| segment.all().end <= from)..].to_vec()
    }

    pub(super) fn is_live(&self, segment: &Arc<Segment>) -> bool {
        self.segment_from(segment.partition, segment.base).is_some_and(|live| Arc::ptr_eq(&live, segment))
    }

    /// Returns the segments for a read from offset `from`, at most four. The reader calls again for more.
    fn segments_to_read(&self, partition: PartitionId, from: Offset) -> Vec<Arc<Segment>> {
        let state = self.state.lock();
        let segments = state.partitions.get(&partition).map(Vec::as_slice).unwrap_or_default();
        if segments.first().is_none_or(|first| from < first.base) {
            // A reader may still be within trimmed segments, which stay readable until their files are deleted.
            let has = |segment: &&Arc<Segment>| {
                segment.partition == partition
                    && segment.base <= from
                    && from < segment.all().end
                    && !segment.is_replaced()
            };
            if let Some(late) = state.garbage.iter().map(|(segment, _)| segment).find(has) {
                return vec![Arc::clone(late)];
            }
        }
        let first = segments.partition_point(|segment| segment.base <= from).saturating_sub(1);
        segments[first..].iter().take(4).cloned().collect()
    }

    pub(super) fn read(&self, partition: PartitionId, from: Offset, bytes_max: usize) -> io::Result<Vec<Bytes>> {
        let mut out = Vec::new();
        let mut budget = bytes_max;
        for segment in self.segments_to_read(partition, from) {
            if !segment.read(self, from, &mut budget, &mut out)? {
                break;
            }
        }
        Ok(out)
    }

    /// Reads only from the write buffers. Returns nothing if the read must start in a file.
    pub(super) fn read_pending(
        &self,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> io::Result<Vec<Bytes>> {
        let mut out = Vec::new();
        let mut budget = bytes_max;
        for segment in self.segments_to_read(partition, from) {
            if segment.read_pending(from, &mut budget, &mut out)? != Some(true) {
                break;
            }
        }
        Ok(out)
    }

    pub(super) fn total_bytes(&self) -> u64 {
        self.state.lock().partitions.values().flatten().map(|segment| segment.all().bytes).sum()
    }

    pub(super) fn bytes(&self, partition: PartitionId) -> u64 {
        let state = self.state.lock();
        state.partitions.get(&partition).into_iter().flatten().map(|segment| segment.all().bytes).sum()
    }

    pub(super) fn drop_partition(&self, partition: PartitionId) {
        let mut state = self.state.lock();
        state.pending.remove(&partition);
        let gone = state.partitions.remove(&partition).unwrap_or_default();
        state.garbage.extend(gone.into_iter().map(|segment| (segment, None)));
    }

    /// Drops the segments of a partition that end at `start` or before.
    pub(super) fn trim(&self, partition: PartitionId, start: Offset) {
        let mut state = self.state.lock();
        let State { partitions, garbage, .. } = &mut *state;
        let Some(segments) = partitions.get_mut(&partition) else { return };
        let gone = segments.partition_point(|segment| segment.all().end <= start);
        garbage.extend(segments.drain(..gone).map(|segment| (segment, None)));
    }

    /// Lists a partition's segments in order. Their age is not known at this level.
    pub(super) fn list(&self, partition: PartitionId) -> Vec<retention::Segment> {
        let state = self.state.lock();
        let all = state.partitions.get(&partition).into_iter().flatten().map(|segment| segment.all());
        all.map(|all| retention::Segment { end: all.end, bytes: all.bytes, newest: None }).collect()
    }

    /// Returns the offset at which a rewrite up to `below` ends.
    pub(super) fn rewritable_below(&self, partition: PartitionId, below: Offset) -> Option<Offset> {
        let state = self.state.lock();
        let segments = state.partitions.get(&partition)?;
        Some(segments.get(rewritable(segments, below).len()).map_or(below, |excluded| excluded.base.min(below)))
    }

    /// Returns the next run of closed segments to rewrite. It starts with the first segment whose base is in
    /// `from..below`, and includes later ones in that range while the total exceeds neither `bytes_max` nor
    /// `segment_bytes`.
    pub(super) fn closed(
        &self,
        partition: PartitionId,
        from: Offset,
        below: Offset,
        bytes_max: u64,
    ) -> Vec<Arc<Segment>> {
        let state = self.state.lock();
        let segments = state.partitions.get(&partition).map(Vec::as_slice).unwrap_or_default();
        let closed = rewritable(segments, below);
        let first = closed.partition_point(|segment| segment.base < from);
        let mut bytes = 0;
        let fits = |(index, segment): &(usize, &Arc<Segment>)| {
            bytes += segment.all().bytes;
            *index == 0 || bytes <= bytes_max.min(self.files.segment_bytes)
        };
        let wanted = closed[first..].iter().take_while(|segment| segment.base < below);
        wanted.enumerate().take_while(fits).map(|(_, segment)| Arc::clone(segment)).collect()
    }

    /// Replaces `old` with the segment that was rewritten from them. Returns false if one of them was dropped or a
    /// snapshot was installed meanwhile.
    pub(super) fn replace(&self, old: &[Arc<Segment>], new: &Arc<Segment>, snapshots: u64) -> bool {
        let mut state = self.state.lock();
        let State { partitions, garbage, snapshots: now, .. } = &mut *state;
        let Some(segments) = partitions.get_mut(&new.partition) else { return false };
        let first = segments.partition_point(|segment| segment.base < new.base);
        let range = first..first + old.len();
        let is_old = |current: &[Arc<Segment>]| current.iter().zip(old).all(|(one, other)| Arc::ptr_eq(one, other));
        if *now != snapshots || !segments.get(range.clone()).is_some_and(is_old) {
            return false;
        }
        old.iter().for_each(|segment| segment.set_replaced());
        // A repair must not reopen a segment that a running compaction has yet to rewrite.
        if old.last().is_some_and(|segment| segment.is_closed()) {
            new.close();
        }
        // An empty segment has no file.
        let new = (new.all().bytes > 0).then(|| Arc::clone(new));
        garbage.extend(segments.splice(range, new).map(|segment| (segment, None)));
        true
    }

    /// Whether compaction has replaced segments that the last checkpoint may still refer to.
    pub(super) fn is_rewritten(&self) -> bool {
        self.state.lock().garbage.iter().any(|(segment, since)| since.is_none() && segment.is_replaced())
    }

    /// A counter that changes whenever a snapshot replaces all segments.
    pub(super) fn snapshots(&self) -> u64 {
        self.state.lock().snapshots
    }

    /// Finds the segment that `info` describes, including among dropped segments.
    pub(super) fn find(&self, info: &SegmentInfo) -> Option<Arc<Segment>> {
        let state = self.state.lock();
        let live = state.partitions.get(&info.partition).into_iter().flatten();
        let gone = state.garbage.iter().map(|(segment, _)| segment).filter(|segment| !segment.is_damaged());
        let is_of = |segment: &&Arc<Segment>| segment.partition == info.partition && segment.base == info.base;
        let all: Vec<&Arc<Segment>> = gone.chain(live).filter(is_of).collect();
        // Prefer an exact match, then a file that has grown since. A rewritten segment has the same base offset as its
        // original, so dropped segments are searched first.
        let same = all.iter().find(|segment| {
            let written = segment.written();
            (written.bytes, written.crc) == (info.bytes, info.crc)
        });
        same.or_else(|| all.iter().find(|segment| segment.written().bytes >= info.bytes)).copied().cloned()
    }

    pub(super) fn read_file(&self, info: &SegmentInfo, at: u64, bytes: usize) -> io::Result<Bytes> {
        let segment = self.find(info).ok_or_else(|| {
            let message = format!("no segment of {} at offset {} with {} bytes", info.partition, info.base, info.bytes);
            io::Error::new(io::ErrorKind::NotFound, message)
        })?;
        let count = (info.bytes.saturating_sub(at)).min(bytes as u64) as usize;
        segment.read_at(&self.files, count, at).map_err(|error| self.read_failed(&segment, error))
    }

    /// Verifies the segment that `info` describes, and marks it if it is damaged.
    pub(super) fn verify_file(&self, info: &SegmentInfo) -> io::Result<()> {
        let Some(segment) = self.find(info) else { return Ok(()) };
        let whole = segment.written();
        let mut verified = Extent::default();
        while verified.bytes < whole.bytes {
            verified =
                segment.verify(self, verified, whole, SCAN_BYTES).map_err(|error| self.read_failed(&segment, error))?;
        }
        Ok(())
    }

    /// The current length of each segment, including buffered batches.
    pub(super) fn extents(&self) -> Extents {
        let state = self.state.lock();
        let all = state.partitions.values().flatten().map(|segment| (Arc::clone(segment), segment.all()));
        Extents(all.filter(|(_, extent)| extent.bytes > 0).collect())
    }

    /// The current segments. Each file is pinned while its `Arc` is held.
    pub(super) fn live(&self) -> Vec<Arc<Segment>> {
        self.state.lock().partitions.values().flatten().cloned().collect()
    }

    /// Returns the dirty segments and clears their flags. The caller must sync them, mark them dirty again, or abort.
    pub(super) fn take_dirty(&self) -> Vec<Arc<Segment>> {
        let state = self.state.lock();
        // Include dropped segments, because the checkpoint in progress may still refer to them.
        let gone = state.garbage.iter().map(|(segment, _)| segment);
        let segments = state.partitions.values().flatten().chain(gone);
        segments.filter(|segment| segment.take_dirty()).cloned().collect()
    }

    /// Syncs all written segments and the directories of new files.
    pub(super) fn sync(&self) -> io::Result<()> {
        let dirty = self.take_dirty();
        let synced = dirty.iter().try_for_each(|segment| segment.sync(&self.files));
        if synced.is_err() {
            // A failure to open a file is retryable, and the retry must sync all these segments.
            dirty.iter().for_each(|segment| segment.set_dirty());
            return synced;
        }
        self.sync_dirs()
    }

    /// Syncs the directories of new files.
    pub(super) fn sync_dirs(&self) -> io::Result<()> {
        let dirs = std::mem::take(&mut self.state.lock().unsynced_dirs);
        let synced = dirs
            .iter()
            .rev()
            .filter(|dir| self.files.disk.exists(dir))
            .try_for_each(|dir| self.files.disk.sync_dir(dir).map_err(sync_error(dir)));
        if synced.is_err() {
            self.state.lock().unsynced_dirs.extend(dirs);
        }
        synced
    }

    /// Records that the checkpoint in progress refers only to `extents`, which starts the countdown for deleting other
    /// dropped segments.
    pub(super) fn mark_referenced(&self, extents: &Extents) {
        extents.0.iter().for_each(|(segment, extent)| segment.set_durable(*extent));
        let referenced: BTreeSet<*const Segment> = extents.0.iter().map(|(segment, _)| Arc::as_ptr(segment)).collect();
        let mut state = self.state.lock();
        let next = state.checkpoints + 1;
        for (segment, since) in &mut state.garbage {
            if since.is_none() && !referenced.contains(&Arc::as_ptr(segment)) {
                *since = Some(next);
            }
        }
    }

    /// Called when a checkpoint is durable. Deletes dropped segments that are not in use and that neither of the last
    /// two checkpoints refers to. A checkpoint that skipped this replica, for example for lack of space, releases no
    /// segments, because the replica's previous state still needs them.
    pub(super) fn checkpointed(&self) {
        let gone: Vec<_> = {
            let mut state = self.state.lock();
            state.checkpoints += 1;
            let now = state.checkpoints;
            let is_free = |(segment, since): &(Arc<Segment>, Option<u64>)| {
                since.is_some_and(|since| since < now) && Arc::strong_count(segment) == 1
            };
            let (gone, kept) = std::mem::take(&mut state.garbage).into_iter().partition(is_free);
            state.garbage = kept;
            gone
        };
        self.files.remove_with_empty_dirs(gone.iter().map(|(segment, _)| segment.path.as_path()));
        self.files.indexing.request_round();
    }

    /// True while there are files to remove.
    pub(super) fn has_garbage(&self) -> bool {
        let has_segments = !self.state.lock().garbage.is_empty();
        has_segments || !self.orphaned_body_files().is_empty()
    }

    /// Replaces all segment files with `segments`. Existing files that are not in `segments` become garbage.
    pub(super) fn switch(&self, segments: Vec<Arc<Segment>>) {
        let mut state = self.state.lock();
        // The Install record acts as a checkpoint of its own, and the checkpoint before it still refers to the old
        // files.
        let next = Some(state.checkpoints + 2);
        let kept: BTreeSet<_> = segments.iter().map(|segment| segment.path.clone()).collect();
        state.pending.clear();
        state.pending_bytes = 0;
        state.garbage.retain(|(old, _)| !kept.contains(&old.path));
        state.garbage.iter_mut().for_each(|(_, since)| *since = since.or(next));
        state.snapshots += 1;
        for old in std::mem::take(&mut state.partitions).into_values().flatten() {
            if !kept.contains(&old.path) {
                state.garbage.push((old, next));
            }
        }
        for segment in segments {
            segment.set_durable(segment.written());
            state.partitions.entry(segment.partition).or_default().push(segment);
        }
        state.partitions.values_mut().for_each(|series| series.sort_by_key(|segment| segment.base));
    }
}

/// Returns those of a partition's segments that a rewrite up to `below` may replace. The last one must be closed, and must keep its
/// last event, which the next batch follows.
fn rewritable(segments: &[Arc<Segment>], below: Offset) -> &[Arc<Segment>] {
    match segments.split_last() {
        Some((last, earlier)) if !last.is_closed() || last.all().end <= below => earlier,
        _ => segments,
    }
}
