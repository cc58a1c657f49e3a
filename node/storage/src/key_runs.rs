//! Finds the newest offset of more keys than fit in memory, with a temporary file that only this process reads.
//!
//! A run has the keys of one range of offsets, sorted by hash. One merge of all runs replaces each offset, in place, with the key's
//! newest in any run. A range can then be compacted with its own run alone.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use weft_batch::Batch;
use weft_cluster_base::ids::Offset;
use weft_cluster_base::retention::compaction::NewestOffsets;
use weft_host::DiskFile;

use super::compaction::undecodable;
use super::envelope::{invalid, u64_at};
use super::files::Files;

/// An entry is a key's hash and an offset.
const HASH_BYTES: usize = 16;
const ENTRY_BYTES: usize = HASH_BYTES + 8;
/// The number of entries that a merge buffers over all runs, which take 6 MiB.
const BUFFERED_ENTRIES: usize = 1 << 18;
/// The number of entries in one write or read of a run, and in one step of the merge.
const STEP_ENTRIES: usize = 1 << 15;

/// The runs of one compaction pass. Dropping it schedules the file for deletion.
pub(super) struct KeyRuns {
    files: Arc<Files>,
    path: PathBuf,
    bytes: u64,
    tombstones_below: Offset,
    /// In the order of their offsets.
    runs: Vec<KeyRun>,
    /// Set when the merge starts.
    merge: Option<RunMerge>,
    /// The run that the last batch needed, with its index.
    loaded: Option<(usize, NewestOffsets)>,
}

struct KeyRun {
    /// The end of its range of offsets.
    end: Offset,
    positions: Range<u64>,
    crc: u32,
}

#[derive(Default)]
struct RunMerge {
    cursors: Vec<RunCursor>,
    /// The next entry of each run, with the run's index. The lowest hash comes first, and then the highest offset.
    heads: BinaryHeap<(Reverse<u128>, u64, usize)>,
    /// The hash and newest offset of the key that is being merged.
    current: Option<(u128, u64)>,
}

/// A window on a run that is being merged.
#[derive(Default)]
struct RunCursor {
    buffer: Vec<u8>,
    buffer_bytes_max: u64,
    /// The position of `buffer` in the file.
    at: u64,
    /// The merged bytes of `buffer`.
    used: usize,
    crc_before: u32,
    crc_after: u32,
}

impl KeyRuns {
    pub(super) fn new(files: Arc<Files>, path: PathBuf, tombstones_below: Offset) -> KeyRuns {
        KeyRuns { files, path, bytes: 0, tombstones_below, runs: Vec::new(), merge: None, loaded: None }
    }

    /// The offset after the last event of all runs.
    pub(super) fn end(&self) -> Offset {
        self.runs.last().map_or(Offset(0), |run| run.end)
    }

    /// Writes a run.
    ///
    /// # Errors
    /// `StorageFull` if that would take free space below the watermark, or a disk error.
    pub(super) fn push(&mut self, newest: &NewestOffsets) -> io::Result<()> {
        let mut entries = newest.entries();
        if !self.files.space.has_space_for((entries.len() * ENTRY_BYTES) as u64) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let file = if self.runs.is_empty() { self.files.create(&self.path) } else { self.files.open(&self.path) }?;
        let start = self.bytes;
        let mut crc = 0;
        while entries.len() > 0 {
            let mut piece = Vec::new();
            for (hash, offset) in entries.by_ref().take(STEP_ENTRIES) {
                piece.extend_from_slice(&hash.to_le_bytes());
                piece.extend_from_slice(&offset.to_le_bytes());
            }
            file.write_at(&piece, self.bytes)?;
            crc = crc32c::crc32c_append(crc, &piece);
            self.bytes += piece.len() as u64;
        }

        let index = self.runs.partition_point(|run| run.end < newest.end());
        self.runs.insert(index, KeyRun { end: newest.end(), positions: start..self.bytes, crc });
        Ok(())
    }

    /// Merges the next entries, and returns their size. It is 0 once the merge is complete.
    pub(super) fn merge_step(&mut self) -> io::Result<usize> {
        let file = self.files.open(&self.path)?;
        let mut merge = match self.merge.take() {
            Some(merge) => merge,
            None => RunMerge::start(&*file, &mut self.runs)?,
        };
        let mut count = 0;
        while count < STEP_ENTRIES
            && let Some((Reverse(hash), offset, index)) = merge.heads.pop()
        {
            let newest = merge.current.filter(|(current, _)| *current == hash).map_or(offset, |(_, newest)| newest);
            merge.current = Some((hash, newest));
            merge.cursors[index].replace_offset(newest);
            merge.queue_next(&*file, &mut self.runs, index)?;
            count += 1;
        }
        self.merge = Some(merge);
        Ok(count * ENTRY_BYTES)
    }

    /// Like `NewestOffsets::retained`, after the merge. Batches should come in order, because only one run is in memory.
    pub(super) fn retained(&mut self, batch: &Batch) -> io::Result<Vec<Range<u32>>> {
        let index = self.runs.partition_point(|run| run.end.0 < batch.header().end_offset()).min(self.runs.len() - 1);
        let newest = match self.loaded.take().filter(|(loaded, _)| *loaded == index) {
            Some((_, newest)) => newest,
            None => self.load(&self.runs[index])?,
        };
        let retained = newest.retained(batch).map_err(undecodable);
        self.loaded = Some((index, newest));
        retained
    }

    fn load(&self, run: &KeyRun) -> io::Result<NewestOffsets> {
        let file = self.files.open(&self.path)?;
        let mut newest = NewestOffsets::new(self.tombstones_below);
        newest.skip_to(self.end());
        let mut crc = 0;
        for at in run.positions.clone().step_by(STEP_ENTRIES * ENTRY_BYTES) {
            let piece = file.read_exact_at(((run.positions.end - at) as usize).min(STEP_ENTRIES * ENTRY_BYTES), at)?;
            crc = crc32c::crc32c_append(crc, &piece);
            newest.extend(piece.chunks(ENTRY_BYTES).map(decode_entry));
        }
        run.check(crc)?;
        Ok(newest)
    }
}

impl Drop for KeyRuns {
    fn drop(&mut self) {
        self.files.discard(self.path.clone());
    }
}

impl KeyRun {
    /// A wrong offset would delete a key's newest value.
    fn check(&self, crc: u32) -> io::Result<()> {
        if crc == self.crc { Ok(()) } else { Err(invalid("the temporary file of a compaction is corrupt".to_owned())) }
    }
}

impl RunMerge {
    fn start(file: &dyn DiskFile, runs: &mut [KeyRun]) -> io::Result<RunMerge> {
        let buffer_bytes_max = (BUFFERED_ENTRIES.div_ceil(runs.len()) * ENTRY_BYTES) as u64;
        let cursors =
            runs.iter().map(|run| RunCursor { at: run.positions.start, buffer_bytes_max, ..RunCursor::default() });
        let mut merge = RunMerge { cursors: cursors.collect(), ..RunMerge::default() };
        for index in 0..runs.len() {
            merge.queue_next(file, runs, index)?;
        }
        Ok(merge)
    }

    fn queue_next(&mut self, file: &dyn DiskFile, runs: &mut [KeyRun], index: usize) -> io::Result<()> {
        if let Some((hash, offset)) = self.cursors[index].peek(file, &mut runs[index])? {
            self.heads.push((Reverse(hash), offset, index));
        }
        Ok(())
    }
}

impl RunCursor {
    /// Returns the next entry. At the end of the run, verifies its old contents and records the CRC of the new ones.
    fn peek(&mut self, file: &dyn DiskFile, run: &mut KeyRun) -> io::Result<Option<(u128, u64)>> {
        if self.used == self.buffer.len() {
            file.write_at(&self.buffer, self.at)?;
            self.crc_after = crc32c::crc32c_append(self.crc_after, &self.buffer);
            self.at += std::mem::take(&mut self.used) as u64;

            let bytes = (run.positions.end - self.at).min(self.buffer_bytes_max);
            self.buffer = file.read_exact_at(bytes as usize, self.at)?.into();
            self.crc_before = crc32c::crc32c_append(self.crc_before, &self.buffer);
        }
        if self.buffer.is_empty() {
            run.check(self.crc_before)?;
            run.crc = self.crc_after;
            return Ok(None);
        }
        Ok(Some(decode_entry(&self.buffer[self.used..])))
    }

    /// Sets the offset of the next entry, and passes it.
    fn replace_offset(&mut self, offset: u64) {
        self.buffer[self.used + HASH_BYTES..self.used + ENTRY_BYTES].copy_from_slice(&offset.to_le_bytes());
        self.used += ENTRY_BYTES;
    }
}

fn decode_entry(entry: &[u8]) -> (u128, u64) {
    (u128::from(u64_at(entry, 0)) | u128::from(u64_at(entry, 8)) << 64, u64_at(entry, HASH_BYTES))
}
