//! Loads, stores and unloads a segment's sparse index. See docs/adr/031-stored-indexes.md.
//!
//! An index file names the size and CRC of the prefix that it covers. It is used only if the rest of the segment extends that CRC to
//! the segment's own.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use weft_cluster_base::ids::Offset;
use weft_host::{Disk, OpenMode};

use super::envelope::Magic;
use super::files::Files;
use super::index_sections::{SectionReader, discard, index_path, seal_section, stale};
use super::indexer::UNINDEXED_SEALED_BYTES_MAX;
use super::segment::{Extent, SCAN_BYTES, Segment, scan};
use super::segment_index::{IndexBlock, LatestTimes, SegmentIndex, latest_times};
use super::segment_layout::StoredLayout;

const SUMMARY: &Magic = b"WEFTIDXS";
const CONTENTS: &Magic = b"WEFTIDXC";

/// The first section. It lets a search by time skip the segment.
#[derive(Serialize, Deserialize)]
struct IndexSummary {
    covered: Extent,
    times: Option<LatestTimes>,
}

/// The second section.
#[derive(Serialize, Deserialize)]
pub(super) struct IndexContents {
    /// Repeated, because a crash can leave sections of two versions of the file.
    pub(super) covered: Extent,
    pub(super) blocks: Vec<IndexBlock>,
    pub(super) layout: Option<StoredLayout>,
}

impl IndexContents {
    pub(super) fn read(disk: &dyn Disk, segment: &Path) -> io::Result<IndexContents> {
        let mut reader = SectionReader::open(disk, index_path(segment))?;
        let summary: IndexSummary = reader.read(SUMMARY)?;
        let contents: IndexContents = reader.read(CONTENTS)?;
        let blocks = &contents.blocks;
        let is_valid = summary.covered == contents.covered
            && blocks.first().is_some_and(|first| first.position == 0)
            && blocks.last().is_some_and(|last| last.position < contents.covered.bytes)
            && blocks.is_sorted_by(|one, next| one.position < next.position && one.base_offset < next.base_offset);
        if is_valid { Ok(contents) } else { Err(stale()) }
    }

    pub(super) fn write(&self, disk: &dyn Disk, segment: &Path) -> io::Result<()> {
        let summary = IndexSummary { covered: self.covered, times: latest_times(&self.blocks) };
        let bytes = [seal_section(SUMMARY, &summary)?, seal_section(CONTENTS, self)?].concat();
        // In place, because ext4 flushes a file that was truncated or renamed over another.
        let path = index_path(segment);
        let file = disk.open(&path, OpenMode::Write).or_else(|_| disk.open(&path, OpenMode::Replace))?;
        file.write_at(&bytes, 0)
    }
}

/// The state of a segment's index file.
#[derive(Default)]
pub(super) struct IndexFile {
    /// The prefix that the file claims to cover, which is empty if there is no file. `None` until it is examined.
    pub(super) covered: Option<Extent>,
}

impl Segment {
    /// Calls `look_up` with an index that covers the offsets from `from` on.
    pub(super) fn with_index<T>(
        &self,
        files: &Files,
        from: Offset,
        look_up: impl Fn(&SegmentIndex) -> T,
    ) -> io::Result<T> {
        self.look_up(files, from, &mut SegmentIndex::default(), look_up)
    }

    /// Returns the block in which a read from offset `from` starts.
    pub(super) fn block_of(&self, files: &Files, from: Offset) -> io::Result<Option<IndexBlock>> {
        let first_block = |index: &SegmentIndex| index.blocks_from(from).first().copied();
        let mut partial = SegmentIndex::default();
        match self.look_up(files, from, &mut partial, first_block) {
            // The batches before the corruption remain readable. A reader that reaches it gets the error.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(first_block(&partial)),
            found => found,
        }
    }

    fn look_up<T>(
        &self,
        files: &Files,
        from: Offset,
        partial: &mut SegmentIndex,
        look_up: impl Fn(&SegmentIndex) -> T,
    ) -> io::Result<T> {
        let mut index = self.index();
        if index.covers(from) {
            index.idle_rounds = 0;
            return Ok(look_up(&index));
        }
        drop(index);

        let mut file = self.index_file.lock();
        self.load_index(files, &mut file, partial)?;
        Ok(look_up(&self.index()))
    }

    /// Loads the missing blocks from the index file, and from the batch headers after its prefix. After an error, `built` covers the
    /// batches before it.
    fn load_index(&self, files: &Files, file: &mut IndexFile, built: &mut SegmentIndex) -> io::Result<()> {
        let unloaded = self.index().unloaded;
        if unloaded.bytes == 0 {
            return Ok(());
        }
        let stored = IndexContents::read(&*files.disk, &self.path).and_then(|contents| {
            self.check_prefix(files, contents.covered, unloaded)?;
            Ok(contents)
        });
        match stored {
            Ok(contents) => {
                file.covered = Some(contents.covered);
                built.blocks = contents.blocks;
            }
            Err(error) => self.discard_index_file(files, file, error)?,
        }

        let rest = file.covered.unwrap_or_default().bytes..unloaded.bytes;
        scan(|bytes, at| self.read_at(files, bytes, at), &self.path, rest, |header, at| built.push(header, at))?;
        let bytes = built.memory_bytes();
        self.index().load(std::mem::take(&mut built.blocks));
        files.indexing.loaded(bytes);
        Ok(())
    }

    /// Fails unless `prefix` is a prefix of the written extent `whole`. Reads the bytes between them.
    pub(super) fn check_prefix(&self, files: &Files, prefix: Extent, whole: Extent) -> io::Result<()> {
        let Extent { mut bytes, mut crc, .. } = prefix;
        while bytes < whole.bytes {
            let piece = self.read_at(files, (whole.bytes - bytes).min(SCAN_BYTES as u64) as usize, bytes)?;
            crc = crc32c::crc32c_append(crc, &piece);
            bytes += piece.len() as u64;
        }
        if (bytes, crc) == (whole.bytes, whole.crc) { Ok(()) } else { Err(stale()) }
    }

    fn discard_index_file(&self, files: &Files, file: &mut IndexFile, error: io::Error) -> io::Result<()> {
        discard(&*files.disk, &index_path(&self.path), error)?;
        if file.covered.replace(Extent::default()).is_some_and(|covered| covered.bytes > 0) {
            files.indexing.request_round();
        }
        Ok(())
    }

    /// Forgets everything that came from the index file, so that a failed read can be repeated with the data alone. Returns false if
    /// there is no such file.
    pub(super) fn distrust_index(&self, files: &Files) -> bool {
        let mut file = self.index_file.lock();
        if files.disk.remove(&index_path(&self.path)).is_err() {
            return false;
        }
        file.covered = Some(Extent::default());
        self.reset_index();
        self.layout.unload(0);
        files.indexing.request_round();
        true
    }

    /// Returns the number of bytes that the index file covers. The first call reads its summary.
    pub(super) fn indexed_bytes(&self, files: &Files) -> io::Result<u64> {
        let mut file = self.index_file.lock();
        if file.covered.is_none() {
            let reader = SectionReader::open(&*files.disk, index_path(&self.path));
            let unloaded = self.index().unloaded;
            match reader.and_then(|mut reader| reader.read::<IndexSummary>(SUMMARY)) {
                Ok(summary) if summary.covered == unloaded => {
                    file.covered = Some(unloaded);
                    self.index().unloaded_times = summary.times;
                }
                Ok(summary) if summary.covered.bytes < unloaded.bytes => file.covered = Some(summary.covered),
                Ok(_) => self.discard_index_file(files, &mut file, stale())?,
                Err(error) => self.discard_index_file(files, &mut file, error)?,
            }
        }
        Ok(file.covered.unwrap_or_default().bytes)
    }

    /// Returns the times of the whole segment, from the index file's summary if possible. `None` if the segment is empty.
    pub(super) fn load_times(&self, files: &Files) -> io::Result<Option<LatestTimes>> {
        self.indexed_bytes(files)?;
        let known = self.index().times();
        match known {
            Some(_) => Ok(known),
            None => self.with_index(files, self.base, SegmentIndex::times),
        }
    }

    /// Writes the index file for `covered`, which must be durable: batches that are applied again can get another layout.
    pub(super) fn store_index(&self, files: &Files, covered: Extent) -> io::Result<()> {
        let mut file = self.index_file.lock();
        self.load_index(files, &mut file, &mut SegmentIndex::default())?;
        let layout = self.layout.stored(&self.path, files, covered.bytes)?;
        let blocks = self.index().blocks_below(covered.bytes).to_vec();
        IndexContents { covered, blocks, layout }.write(&*files.disk, &self.path)?;
        file.covered = Some(covered);
        Ok(())
    }

    /// Stores and unloads the index of a complete file that is not part of a replica yet, so the indexer cannot see it. After a
    /// failure, the index stays in memory.
    pub(super) fn finish_index(&self, files: &Files) {
        let written = self.written();
        let is_due =
            files.indexing.is_enabled() && written.bytes > UNINDEXED_SEALED_BYTES_MAX && written != self.opened;
        if is_due && self.store_index(files, written).is_ok() {
            self.unload_index();
        }
    }

    /// Has the index file built again if it is missing or corrupt.
    pub(super) fn verify_index_file(&self, files: &Files) -> io::Result<()> {
        let mut file = self.index_file.lock();
        match IndexContents::read(&*files.disk, &self.path) {
            Ok(_) => Ok(()),
            Err(error) => self.discard_index_file(files, &mut file, error),
        }
    }

    /// Frees the memory of the blocks and references that the index file has.
    pub(super) fn unload_index(&self) {
        let Some(file) = self.index_file.try_lock() else { return };
        if let Some(covered) = file.covered.filter(|covered| covered.bytes > 0) {
            self.index().unload(covered);
            self.layout.unload(covered.bytes);
        }
    }

    pub(super) fn index_memory_bytes(&self) -> usize {
        self.layout.memory_bytes() + self.index().memory_bytes()
    }
}
