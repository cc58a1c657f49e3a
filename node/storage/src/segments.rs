//! The segments of one replica: per partition an append-only series of files of batches.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use weft_batch::{HEADER_BYTES, Header};
use weft_cluster_base::ids::{Offset, PartitionId};
use weft_cluster_base::retention;

use super::envelope::invalid;
use super::files::Files;
use super::meta::FileRecord;
use super::segment::{Extent, Segment};
use super::space::unsynced;
use super::{SegmentInfo, Segments};
use weft_host::DiskFile;

/// What a replica has applied waits in memory up to here before it is written: the journal has it, and one write of many
/// batches costs less than many writes. Per shard, over all its partitions.
const PENDING_BYTES_MAX: u64 = 128 << 10;

/// How much of each segment belongs to one state of the replica: what a checkpoint or a snapshot of that state names. The
/// files stay while it lives.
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
    state: Mutex<State>,
    /// Only one flush at a time: each segment's bytes are written in order.
    flush: Mutex<()>,
}

#[derive(Default)]
struct State {
    partitions: BTreeMap<PartitionId, Vec<Arc<Segment>>>,
    /// Partitions with batches that wait for `flush`, and about how many bytes.
    pending: BTreeSet<PartitionId>,
    pending_bytes: u64,
    /// Files that are dropped, with the number of the first checkpoint that does not name them, once it is there.
    garbage: Vec<(Arc<Segment>, Option<u64>)>,
    folders: BTreeSet<PathBuf>,
    checkpoints: u64,
    /// That have come in place of all that there was.
    snapshots: u64,
}

/// Whether a batch may start above the end of the previous one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Gaps {
    Rejected,
    Allowed,
}

impl Segments {
    /// Appends a batch from a backup, in a new segment if `begins`. Unlike with `append`, compaction may have left a gap before it.
    ///
    /// # Errors
    /// `InvalidData` if header, body and `base` do not match, or if `base` is below the partition's end.
    pub fn restore(&self, partition: PartitionId, base: Offset, batch: (Bytes, Bytes), begins: bool) -> io::Result<()> {
        self.files()?.store(partition, base, batch, begins, Gaps::Allowed)
    }

    /// Skips events from `from` on whose own time is before `time_ms`, as far as the sparse index allows. Returns the offset from which
    /// to read, or `None` if all events are earlier.
    ///
    /// The first call after a restart reads the segments that it passes. If it is dropped, the next call does not read them again.
    pub async fn seek_time(&self, partition: PartitionId, from: Offset, time_ms: i64) -> io::Result<Option<Offset>> {
        let segments = self.files()?.state.lock().partitions.get(&partition).cloned().unwrap_or_default();
        for segment in segments.into_iter().filter(|segment| from < segment.all().end) {
            if !segment.has_index() {
                let segment = Arc::clone(&segment);
                self.run(move |shard| segment.build_index(&shard.files)).await?;
            }
            if let Some(offset) = segment.seek_time(from, time_ms) {
                return Ok(Some(offset));
            }
        }
        Ok(None)
    }
}

impl ShardFiles {
    pub(super) fn new(files: Arc<Files>, dir: PathBuf) -> Arc<ShardFiles> {
        Arc::new(ShardFiles { files, dir, state: Mutex::default(), flush: Mutex::default() })
    }

    /// Opens the segment's file for writing; makes it if it is to be `new`.
    pub(super) fn writable(&self, segment: &Segment, new: bool) -> io::Result<Arc<dyn DiskFile>> {
        if !new {
            return self.files.open(&segment.path);
        }
        let file = self.files.create(&segment.path)?;
        self.note_folder(&segment.path);
        Ok(file)
    }

    /// The folders above a new file are to be synced by the next checkpoint.
    fn note_folder(&self, path: &Path) {
        let mut state = self.state.lock();
        let above = path.ancestors().skip(1).take(4).map(Path::to_owned);
        state.folders.extend(above);
    }

    /// `begins`: in a new segment, however small the last one is.
    pub(super) fn append(
        &self,
        partition: PartitionId,
        base: Offset,
        batch: (Bytes, Bytes),
        begins: bool,
    ) -> io::Result<()> {
        self.store(partition, base, batch, begins, Gaps::Rejected)
    }

    fn store(
        &self,
        partition: PartitionId,
        base: Offset,
        (header, body): (Bytes, Bytes),
        begins: bool,
        gaps: Gaps,
    ) -> io::Result<()> {
        let stamped = Header::read(&header).map_err(|error| invalid(format!("a batch to store: {error}")))?;
        let bytes = (header.len() + body.len()) as u64;
        if u64::from(stamped.len) != bytes || stamped.base_offset != base.0 || header.len() != HEADER_BYTES {
            return Err(invalid(format!("a batch of {bytes} bytes at offset {base} does not match its header")));
        }
        let segment = {
            let mut state = self.state.lock();
            let segments = state.partitions.entry(partition).or_default();
            let last = segments.last().map(|last| (Arc::clone(last), last.all()));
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
        segment.append(base, header, body, &stamped);
        // Last: a flush that is under way may have looked at the segment before.
        let mut state = self.state.lock();
        state.pending.insert(partition);
        state.pending_bytes += bytes;
        Ok(())
    }

    /// Whether so much waits that it is to be written.
    pub(super) fn is_due(&self) -> bool {
        self.state.lock().pending_bytes >= PENDING_BYTES_MAX
    }

    /// Writes all that waits; what is appended meanwhile waits for the next time.
    pub(super) fn flush(&self) -> io::Result<()> {
        let _one = self.flush.lock();
        let (partitions, bytes) = {
            let mut state = self.state.lock();
            (std::mem::take(&mut state.pending), std::mem::take(&mut state.pending_bytes))
        };
        let written = partitions.iter().try_for_each(|partition| self.flush_partition(*partition));
        if written.is_err() {
            let mut state = self.state.lock();
            state.pending.extend(partitions);
            state.pending_bytes += bytes;
        }
        written
    }

    fn flush_partition(&self, partition: PartitionId) -> io::Result<()> {
        let waiting = {
            let state = self.state.lock();
            let segments = state.partitions.get(&partition).map(Vec::as_slice).unwrap_or_default();
            // The last, and those that were full before it.
            let first = segments.iter().rposition(|segment| !segment.waits()).map_or(0, |written| written + 1);
            segments[first..].to_vec()
        };
        if !waiting.is_empty() && self.files.space.scarce() {
            return Err(self.files.space.refusal());
        }
        waiting.iter().try_for_each(|segment| segment.flush(self))
    }

    /// Writes what waits of these, also of partitions that have been dropped since.
    pub(super) fn write(&self, extents: &Extents) -> io::Result<()> {
        self.flush()?;
        let _one = self.flush.lock();
        let lacks = |(segment, extent): &&(Arc<Segment>, Extent)| segment.written().bytes < extent.bytes;
        extents.0.iter().filter(lacks).try_for_each(|(segment, _)| segment.flush(self))
    }

    /// The segments to read from `from` on. A read never spans more files than this: the reader comes back for more.
    fn reading(&self, partition: PartitionId, from: Offset) -> Vec<Arc<Segment>> {
        let state = self.state.lock();
        let segments = state.partitions.get(&partition).map(Vec::as_slice).unwrap_or_default();
        if segments.first().is_none_or(|first| from < first.base) {
            // Somebody may be on the way through what was let go: it can be read as long as its file is there.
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
        let mut room = bytes_max;
        for segment in self.reading(partition, from) {
            if !segment.read(self, from, &mut room, &mut out)? {
                break;
            }
        }
        Ok(out)
    }

    /// What a read finds without the disk; nothing, if it has to begin there.
    pub(super) fn read_waiting(
        &self,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> io::Result<Vec<Bytes>> {
        let mut out = Vec::new();
        let mut room = bytes_max;
        for segment in self.reading(partition, from) {
            if segment.read_waiting(from, &mut room, &mut out)? != Some(true) {
                break;
            }
        }
        Ok(out)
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

    /// The segments of a partition, in order. How old they are is not known here.
    pub(super) fn held(&self, partition: PartitionId) -> Vec<retention::Segment> {
        let state = self.state.lock();
        let all = state.partitions.get(&partition).into_iter().flatten().map(|segment| segment.all());
        all.map(|all| retention::Segment { end: all.end, bytes: all.bytes, newest: None }).collect()
    }

    /// The closed segments that are to be rewritten next: the first that begins at `from` or later, and before `below`, and those behind
    /// it as far as all have no more than `bytes_max` together, and fit a segment.
    pub(super) fn closed(
        &self,
        partition: PartitionId,
        from: Offset,
        below: Offset,
        bytes_max: u64,
    ) -> Vec<Arc<Segment>> {
        let state = self.state.lock();
        let segments = state.partitions.get(&partition).map(Vec::as_slice).unwrap_or_default();
        // The last one grows.
        let closed = segments.split_last().map(|(_, closed)| closed).unwrap_or_default();
        let first = closed.partition_point(|segment| segment.base < from);
        let mut bytes = 0;
        let fits = |(place, segment): &(usize, &Arc<Segment>)| {
            bytes += segment.all().bytes;
            *place == 0 || bytes <= bytes_max.min(self.files.segment_bytes)
        };
        let wanted = closed[first..].iter().take_while(|segment| segment.base < below);
        wanted.enumerate().take_while(fits).map(|(_, segment)| Arc::clone(segment)).collect()
    }

    /// Puts a segment in the place of those that it was written from. False if one of them is not there any more, or another
    /// snapshot is.
    pub(super) fn replace(&self, old: &[Arc<Segment>], new: &Arc<Segment>, snapshots: u64) -> bool {
        let mut state = self.state.lock();
        let State { partitions, garbage, snapshots: now, .. } = &mut *state;
        let Some(segments) = partitions.get_mut(&new.partition) else { return false };
        let first = segments.partition_point(|segment| segment.base < new.base);
        let places = first..first + old.len();
        let is_old = |there: &[Arc<Segment>]| there.iter().zip(old).all(|(one, other)| Arc::ptr_eq(one, other));
        if *now != snapshots || !segments.get(places.clone()).is_some_and(is_old) {
            return false;
        }
        old.iter().for_each(|segment| segment.set_replaced());
        // Without events there is no file.
        let new = (new.all().bytes > 0).then(|| Arc::clone(new));
        garbage.extend(segments.splice(places, new).map(|segment| (segment, None)));
        true
    }

    /// Whether there are files that take the place of others, and that no checkpoint names yet.
    pub(super) fn is_rewritten(&self) -> bool {
        self.state.lock().garbage.iter().any(|(segment, since)| since.is_none() && segment.is_replaced())
    }

    /// How many snapshots have come in place of all that there was.
    pub(super) fn snapshots(&self) -> u64 {
        self.state.lock().snapshots
    }

    /// The file that `info` names, if it is (still) here.
    pub(super) fn find(&self, info: &SegmentInfo) -> Option<Arc<Segment>> {
        let state = self.state.lock();
        let live = state.partitions.get(&info.partition).into_iter().flatten();
        let gone = state.garbage.iter().map(|(segment, _)| segment);
        let is_of = |segment: &&Arc<Segment>| segment.partition == info.partition && segment.base == info.base;
        let all: Vec<&Arc<Segment>> = gone.chain(live).filter(is_of).collect();
        // That very file, or one that has grown since. What it was rewritten to begins at the same offset, and comes behind it.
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
        self.files.open(&segment.path)?.read_exact_at(count, at)
    }

    /// How much of each file belongs to the present state, with what is not written yet.
    pub(super) fn extents(&self) -> Extents {
        let state = self.state.lock();
        let all = state.partitions.values().flatten().map(|segment| (Arc::clone(segment), segment.all()));
        Extents(all.filter(|(_, extent)| extent.bytes > 0).collect())
    }

    /// The segments that hold events now, each pinned for as long as it is held.
    pub(super) fn live(&self) -> Vec<Arc<Segment>> {
        self.state.lock().partitions.values().flatten().cloned().collect()
    }

    /// The segments with bytes that are not synced, which count as synced from now on: the caller syncs them, or ends.
    pub(super) fn take_dirty(&self) -> Vec<Arc<Segment>> {
        let state = self.state.lock();
        // Dropped ones too: the checkpoint that is being taken may still name them.
        let gone = state.garbage.iter().map(|(segment, _)| segment);
        let segments = state.partitions.values().flatten().chain(gone);
        segments.filter(|segment| segment.take_dirty()).cloned().collect()
    }

    /// Syncs all that was written and the folders of new files.
    pub(super) fn sync(&self) -> io::Result<()> {
        let dirty = self.take_dirty();
        let synced = dirty.iter().try_for_each(|segment| segment.sync(&self.files));
        if synced.is_err() {
            // The process ends, unless a file could not be opened: then all of it is done again.
            dirty.iter().for_each(|segment| segment.set_dirty());
            return synced;
        }
        self.sync_folders()
    }

    /// Syncs the folders of new files.
    pub(super) fn sync_folders(&self) -> io::Result<()> {
        let folders = std::mem::take(&mut self.state.lock().folders);
        let synced = folders
            .iter()
            .rev()
            .filter(|folder| self.files.disk.exists(folder))
            .try_for_each(|folder| self.files.disk.sync_dir(folder).map_err(unsynced(folder)));
        if synced.is_err() {
            self.state.lock().folders.extend(folders);
        }
        synced
    }

    /// The state of this replica that the checkpoint under way names goes with these files: from then on it needs no other.
    pub(super) fn named(&self, extents: &Extents) {
        let named: BTreeSet<*const Segment> = extents.0.iter().map(|(segment, _)| Arc::as_ptr(segment)).collect();
        let mut state = self.state.lock();
        let next = state.checkpoints + 1;
        for (segment, since) in &mut state.garbage {
            if since.is_none() && !named.contains(&Arc::as_ptr(segment)) {
                *since = Some(next);
            }
        }
    }

    /// A checkpoint is durable: files that the last two omit and nobody uses are removed. One that could not take in the state of
    /// this replica, for want of room, omits none: its last one still needs them.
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
        for (segment, _) in gone {
            self.files.remove(&segment.path);
        }
    }

    /// True while there are files to remove.
    pub(super) fn has_garbage(&self) -> bool {
        !self.state.lock().garbage.is_empty()
    }

    /// Replaces all files by these; those that are not among them become garbage.
    pub(super) fn switch(&self, segments: Vec<Arc<Segment>>) {
        let mut state = self.state.lock();
        // The record that switches to them is a checkpoint of its own; the one before it names the old files.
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
            state.partitions.entry(segment.partition).or_default().push(segment);
        }
        state.partitions.values_mut().for_each(|series| series.sort_by_key(|segment| segment.base));
    }
}
