//! Finds and reads the intact batches of a damaged segment.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use weft_batch::{HEADER_BYTES, Header};
use weft_cluster_base::ids::{Offset, PartitionId};
use weft_host::{BLOCK_BYTES, DiskFile};

use super::segment::{SCAN_BYTES, Segment, damaged};
use super::segment_layout::{OpenFile, REFERENCE_BYTES, Reference};
use super::segments::ShardFiles;
use super::{Segments, is_full};

/// The contents of one copy of a partition, from a requested offset on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoredRange {
    /// One or more verified batches. The copy never had, or has deleted, any offsets that they skip.
    Batches(Vec<Bytes>),
    /// The copy cannot supply the offsets below this one.
    MissingBelow(u64),
}

impl Segments {
    /// Like [`Segments::read`], but damage hides only the batches that it has hit.
    ///
    /// # Errors
    /// No file descriptor is left, or the file has changed since the previous call. Both can be retried.
    pub async fn read_intact(&self, partition: PartitionId, from: Offset, bytes_max: usize) -> io::Result<StoredRange> {
        self.run(move |files| files.read_intact(partition, from, bytes_max)).await
    }

    /// Examines the files again, and returns whether they may still hold an event in `offsets`: one is intact, or a file exists but
    /// cannot be read.
    ///
    /// # Errors
    /// No file descriptor is left.
    pub async fn may_have_events(&self, partition: PartitionId, offsets: Range<u64>) -> io::Result<bool> {
        self.run(move |files| files.may_have_events(partition, &offsets)).await
    }
}

impl ShardFiles {
    fn may_have_events(&self, partition: PartitionId, offsets: &Range<u64>) -> io::Result<bool> {
        let segments = self.segments_from(partition, Offset(offsets.start));
        for segment in segments.iter().take_while(|segment| segment.base.0 < offsets.end) {
            let mut reader = TolerantReader::open(segment, &|path| self.files.open(path))?;
            let map = reader.map();
            let is_intact =
                map.runs.iter().any(|run| run.offsets.start < offsets.end && offsets.start < run.offsets.end);
            if is_intact || reader.file.has_failed || reader.bodies.has_failed {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn read_intact(&self, partition: PartitionId, from: Offset, bytes_max: usize) -> io::Result<StoredRange> {
        let Some(segment) = self.segment_from(partition, from) else { return Ok(StoredRange::MissingBelow(u64::MAX)) };
        if !segment.is_damaged() || from >= segment.written().end {
            let mut batches = Vec::new();
            let mut budget = bytes_max;
            match segment.read(self, from, &mut budget, &mut batches) {
                Ok(_) if !batches.is_empty() => return Ok(StoredRange::Batches(batches)),
                Err(error) if is_full(&error) => return Err(error),
                _ => {}
            }
        }
        let Some(damage) = segment.damage.get() else { return Ok(StoredRange::MissingBelow(segment.all().end.0)) };

        let mut reader = TolerantReader::open(&segment, &|path| self.files.open(path))?;
        let cached = damage.lock().intact.clone().filter(|map| map.end == segment.written().end.0);
        let map = cached.unwrap_or_else(|| Arc::new(reader.map()));
        let read = reader.read(&map, from.0, bytes_max);
        damage.lock().intact = read.is_ok().then_some(map);
        read
    }
}

/// The locations of a segment's intact batches.
pub(super) struct IntactMap {
    runs: Vec<IntactRun>,
    /// The offset after the segment's last written event.
    end: u64,
}

/// Adjacent intact batches, of about `SCAN_BYTES` at most.
struct IntactRun {
    offsets: Range<u64>,
    /// Their positions in the segment's own file.
    stored: Range<u64>,
    bytes: usize,
    follows_damage: bool,
}

/// A valid header in a segment's file.
struct LocatedHeader {
    header: Header,
    /// The body's position in the body file, if it is there.
    body_position: Option<u64>,
    /// The position of the next batch.
    stored_end: u64,
}

/// Reads a segment's files without relying on any part of them.
pub(super) struct TolerantReader<'a> {
    segment: &'a Segment,
    end: u64,
    stored_bytes: u64,
    file: FileWindow,
    bodies: FileWindow,
}

impl<'a> TolerantReader<'a> {
    pub(super) fn open(segment: &'a Segment, open: OpenFile<'_>) -> io::Result<TolerantReader<'a>> {
        let written = segment.written();
        let file = FileWindow::open(&segment.path, open)?;
        let bodies = match segment.layout.body_file() {
            Some(bodies) => FileWindow::open(&bodies.path, open)?,
            None => FileWindow::default(),
        };
        let stored_bytes = segment.stored_bytes(written.bytes).min(file.bytes);
        Ok(TolerantReader { segment, end: written.end.0, stored_bytes, file, bodies })
    }

    /// Verifies the whole segment.
    pub(super) fn map(&mut self) -> IntactMap {
        let mut runs: Vec<IntactRun> = Vec::new();
        let mut at = 0;
        while at < self.stored_bytes {
            let next_offset = runs.last().map_or(self.segment.base.0, |run| run.offsets.end);
            let Some(found) = self.header_at(at).filter(|found| found.header.base_offset >= next_offset) else {
                at += 1;
                continue;
            };
            let Some(batch) = self.batch_at(at, &found) else {
                // No CRC covers the length, so it is used only if it leads to another batch.
                let is_plausible = found.stored_end == self.stored_bytes || self.header_at(found.stored_end).is_some();
                at = if is_plausible { found.stored_end } else { at + 1 };
                continue;
            };

            let follows_damage = at != runs.last().map_or(0, |run| run.stored.end);
            match runs.last_mut() {
                Some(run) if !follows_damage && run.bytes < SCAN_BYTES => {
                    run.offsets.end = found.header.end_offset();
                    run.stored.end = found.stored_end;
                    run.bytes += batch.len();
                }
                _ => runs.push(IntactRun {
                    offsets: found.header.base_offset..found.header.end_offset(),
                    stored: at..found.stored_end,
                    bytes: batch.len(),
                    follows_damage,
                }),
            }
            at = found.stored_end;
        }
        IntactMap { runs, end: self.end }
    }

    /// Reads about `bytes_max` bytes of batches from offset `from` on, up to the next damage.
    pub(super) fn read(&mut self, map: &IntactMap, from: u64, bytes_max: usize) -> io::Result<StoredRange> {
        let runs = &map.runs[map.runs.partition_point(|run| run.offsets.end <= from)..];
        let Some((first, later)) = runs.split_first() else { return Ok(StoredRange::MissingBelow(map.end)) };
        if first.follows_damage && from < first.offsets.start {
            return Ok(StoredRange::MissingBelow(first.offsets.start));
        }
        let adjacent = later.iter().take_while(|run| !run.follows_damage);
        let stored_end = adjacent.last().unwrap_or(first).stored.end;

        let path = &self.segment.path;
        let mut batches = Vec::new();
        let mut bytes = 0;
        let mut at = first.stored.start;
        while at < stored_end {
            let found = self.header_at(at).ok_or_else(|| damaged(path, at, "a header has changed"))?;
            if found.header.end_offset() > from {
                bytes += found.header.len as usize;
                if bytes > bytes_max && !batches.is_empty() {
                    break;
                }
                batches.push(self.batch_at(at, &found).ok_or_else(|| damaged(path, at, "a batch has changed"))?);
            }
            at = found.stored_end;
        }
        Ok(StoredRange::Batches(batches))
    }

    fn header_at(&mut self, at: u64) -> Option<LocatedHeader> {
        let data = self.file.get(at, REFERENCE_BYTES + HEADER_BYTES);
        let body_position = Reference::decode_position(data);
        let header = Header::read(if body_position.is_some() { &data[REFERENCE_BYTES..] } else { data }).ok()?;
        let stored_bytes = body_position.map_or(header.len as usize, |_| REFERENCE_BYTES + HEADER_BYTES);
        let is_member = self.segment.owns(&header) && header.end_offset() <= self.end;
        is_member.then_some(LocatedHeader { header, body_position, stored_end: at + stored_bytes as u64 })
    }

    /// Returns the batch at `at` if its body is intact.
    fn batch_at(&mut self, at: u64, found: &LocatedHeader) -> Option<Bytes> {
        let header = &found.header;
        let body = match found.body_position {
            Some(position) => self.bodies.get(position, header.body_len()),
            None => self.file.get(at + HEADER_BYTES as u64, header.body_len()),
        };
        let is_intact = body.len() == header.body_len() && crc32c::crc32c(body) == header.body_crc;
        is_intact.then(|| [&header.write()[..], body].concat().into())
    }
}

/// A buffered reader for which a file that cannot be opened is empty, and a block that cannot be read is zeros.
#[derive(Default)]
struct FileWindow {
    file: Option<Arc<dyn DiskFile>>,
    bytes: u64,
    start: u64,
    data: Bytes,
    /// Whether the file exists, but some or all of it could not be read.
    has_failed: bool,
}

impl FileWindow {
    fn open(path: &Path, open: OpenFile<'_>) -> io::Result<FileWindow> {
        match open(path).and_then(|file| Ok((file.len()?, file))) {
            Ok((bytes, file)) => Ok(FileWindow { file: Some(file), bytes, ..FileWindow::default() }),
            Err(error) if is_full(&error) => Err(error),
            Err(error) => {
                Ok(FileWindow { has_failed: error.kind() != io::ErrorKind::NotFound, ..FileWindow::default() })
            }
        }
    }

    /// Returns `bytes` bytes from position `at`, or fewer at the end of the file.
    fn get(&mut self, at: u64, bytes: usize) -> &[u8] {
        let Some(file) = self.file.as_ref().filter(|_| at < self.bytes) else { return &[] };
        let end = self.bytes.min(at + bytes as u64);
        if at < self.start || end > self.start + self.data.len() as u64 {
            self.start = at - at % BLOCK_BYTES as u64;
            let count = (end.max(self.start + SCAN_BYTES as u64).min(self.bytes) - self.start) as usize;
            let read = file.read_exact_at(count, self.start);
            self.has_failed |= read.is_err();
            self.data = read.unwrap_or_else(|_| read_blocks(&**file, count, self.start));
        }
        &self.data[(at - self.start) as usize..(end - self.start) as usize]
    }
}

fn read_blocks(file: &dyn DiskFile, bytes: usize, start: u64) -> Bytes {
    let mut data = vec![0; bytes];
    for (block, at) in data.chunks_mut(BLOCK_BYTES).zip((start..).step_by(BLOCK_BYTES)) {
        if let Ok(read) = file.read_exact_at(block.len(), at) {
            block.copy_from_slice(&read);
        }
    }
    data.into()
}
