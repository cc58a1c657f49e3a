//! Key files, which list the keys of a compacted segment's events without their values. See docs/adr/031-stored-indexes.md.
//!
//! A file is a summary, which is overwritten, and frames, which are appended. Like an index file, it covers a prefix of its segment.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use weft_batch::Header;
use weft_cluster_base::ids::{Offset, PartitionId};
use weft_host::{Disk, OpenMode};

use super::Segments;
use super::envelope::Magic;
use super::files::Files;
use super::index_sections::{SectionReader, discard, keys_path, seal_section, stale};
use super::key_batch::KeyBatch;
use super::segment::{Extent, Segment, damaged};
use super::segments::ShardFiles;

const SUMMARY: &Magic = b"WEFTKEYS";
const FRAME: &Magic = b"WEFTKEYF";
const BATCHES: &Magic = b"WEFTKEYB";

/// The position of the first frame. Any summary fits before it.
const FRAMES_AT: u64 = 64;
/// A frame covers about this many bytes of the segment.
pub(super) const FRAME_SOURCE_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct KeySummary {
    covered: Extent,
    /// The size of all frames.
    frame_bytes: u64,
}

/// Describes the section of batches that follows it.
#[derive(Serialize, Deserialize)]
struct KeyFrame {
    /// The prefixes of the segment without and with the frame's batches.
    before: Extent,
    after: Extent,
    /// The size of the section. It is 0 if the keys are most of the data, and readers then use the segment.
    batch_bytes: u32,
}

/// The state of a segment's key file.
#[derive(Default)]
pub(super) struct KeyFile {
    /// `None` until the file is examined. Empty if there is no file.
    summary: Option<KeySummary>,
    /// Whether the summary is known to describe a prefix of the segment.
    is_proven: bool,
    /// The frames that the last read has passed.
    cursor: KeySummary,
}

impl KeyFile {
    pub(super) fn absent() -> KeyFile {
        KeyFile { summary: Some(KeySummary::default()), is_proven: true, ..KeyFile::default() }
    }

    pub(super) fn is_examined(&self) -> bool {
        self.summary.is_some()
    }

    pub(super) fn covered(&self) -> Extent {
        self.summary.unwrap_or_default().covered
    }

    /// Appends a frame for the verified batches that follow the covered prefix.
    pub(super) fn append(&mut self, disk: &dyn Disk, segment: &Path, batches: &[Bytes]) -> io::Result<()> {
        let KeySummary { covered: before, frame_bytes } = self.summary.unwrap_or_default();
        let mut after = before;
        for batch in batches {
            after.end = Offset(Header::read(batch).map_err(|error| damaged(segment, after.bytes, error))?.end_offset());
            after.crc = crc32c::crc32c_append(after.crc, batch);
            after.bytes += batch.len() as u64;
        }
        let section = match KeyBatch::of_all(batches, (after.bytes - before.bytes) as usize / 2) {
            Some(keys) => seal_section(BATCHES, &keys)?,
            None => Vec::new(),
        };
        let frame = KeyFrame { before, after, batch_bytes: section.len() as u32 };
        let frame = [seal_section(FRAME, &frame)?, section].concat();

        let summary = KeySummary { covered: after, frame_bytes: frame_bytes.saturating_add(frame.len() as u64) };
        let file =
            disk.open(&keys_path(segment), if frame_bytes == 0 { OpenMode::Replace } else { OpenMode::Write })?;
        file.write_at(&frame, FRAMES_AT.saturating_add(frame_bytes))?;
        file.write_at(&seal_section(SUMMARY, &summary)?, 0)?;
        self.summary = Some(summary);
        Ok(())
    }

    /// Reads whole frames from offset `from` on, until they exceed `bytes_max` or one has no batches.
    fn read(&mut self, disk: &dyn Disk, segment: &Path, from: Offset, bytes_max: usize) -> io::Result<Vec<Bytes>> {
        let mut reader = SectionReader::open(disk, keys_path(segment))?;
        if from < self.cursor.covered.end {
            self.cursor = KeySummary::default();
        }
        let mut batches = Vec::new();
        let mut bytes = 0;
        while self.cursor.covered != self.covered() && bytes < bytes_max {
            let (frame, next) = read_frame(&mut reader, self.cursor)?;
            if from < frame.after.end {
                if frame.batch_bytes == 0 {
                    break;
                }
                for keys in reader.read::<Vec<KeyBatch>>(BATCHES)? {
                    let (header, batch) = keys.into_batch().map_err(io::Error::other)?;
                    if from.0 < header.end_offset() {
                        bytes += batch.len();
                        batches.push(batch);
                    }
                }
            }
            self.cursor = next;
        }
        Ok(batches)
    }

    fn verify(&self, disk: &dyn Disk, segment: &Path) -> io::Result<()> {
        let mut reader = SectionReader::open(disk, keys_path(segment))?;
        reader.read::<KeySummary>(SUMMARY)?;
        let mut passed = KeySummary::default();
        while passed.covered != self.covered() {
            let (frame, next) = read_frame(&mut reader, passed)?;
            if frame.batch_bytes > 0 {
                reader.read::<()>(BATCHES)?;
            }
            passed = next;
        }
        Ok(())
    }
}

/// Reads the description of the frame after those in `passed`. Also returns `passed` with that frame.
fn read_frame(reader: &mut SectionReader, passed: KeySummary) -> io::Result<(KeyFrame, KeySummary)> {
    reader.at = FRAMES_AT + passed.frame_bytes;
    let frame: KeyFrame = reader.read(FRAME)?;
    if frame.before != passed.covered {
        return Err(stale());
    }
    let next = KeySummary { covered: frame.after, frame_bytes: reader.at + u64::from(frame.batch_bytes) - FRAMES_AT };
    Ok((frame, next))
}

impl Segments {
    /// Like [`Segments::read`], but without the values, and in units of about 1 MiB of the segment. The batches keep their offsets,
    /// log time and producer ID. The events keep their key, their time to live, and whether they are tombstones. A batch that has only
    /// tombstones is unchanged.
    ///
    /// Returns `None` if no key file has the events. The caller then reads them with their values.
    pub async fn read_keys(&self, partition: PartitionId, from: Offset, bytes_max: usize) -> Option<Vec<Bytes>> {
        let segment = self.files().ok()?.segment_from(partition, from).filter(|segment| !segment.is_damaged())?;
        if segment.key_file.try_lock().is_some_and(|file| file.is_examined() && from >= file.covered().end) {
            return None;
        }
        let batches = self.run(move |shard| segment.read_keys(&shard.files, from, bytes_max)).await;
        batches.ok().filter(|batches| !batches.is_empty())
    }
}

impl Segment {
    pub(super) fn read_keys(&self, files: &Files, from: Offset, bytes_max: usize) -> io::Result<Vec<Bytes>> {
        let mut file = self.key_file.lock();
        self.examine_keys(files, &mut file)?;
        if from >= file.covered().end {
            return Ok(Vec::new());
        }
        self.prove_keys(files, &mut file)?;
        match file.read(&*files.disk, &self.path, from, bytes_max) {
            Err(error) => self.discard_key_file(files, &mut file, error).map(|()| Vec::new()),
            batches => batches,
        }
    }

    /// Returns the number of bytes that the key file covers. The first call reads its summary.
    pub(super) fn keyed_bytes(&self, files: &Files) -> io::Result<u64> {
        let mut file = self.key_file.lock();
        self.examine_keys(files, &mut file)?;
        Ok(file.covered().bytes)
    }

    /// Adds one frame to the key file, up to the durable extent `whole`. Returns the number of bytes that it covers.
    pub(super) fn extend_keys(self: &Arc<Self>, shard: &ShardFiles, whole: Extent) -> io::Result<u64> {
        let mut file = self.key_file.lock();
        self.prove_keys(&shard.files, &mut file)?;
        let before = file.covered();
        let mut budget = whole.bytes.saturating_sub(before.bytes).min(FRAME_SOURCE_BYTES) as usize;
        let mut batches = Vec::new();
        self.read(shard, before.end, &mut budget, &mut batches)?;

        let appended =
            if batches.is_empty() { Err(stale()) } else { file.append(&*shard.files.disk, &self.path, &batches) };
        if let Err(error) = appended {
            let failure = io::Error::new(error.kind(), error.to_string());
            discard(&*shard.files.disk, &keys_path(&self.path), error)?;
            *file = KeyFile::absent();
            return Err(failure);
        }
        Ok(file.covered().bytes - before.bytes)
    }

    /// Adds batches that were just written at position `at` of a new file, so that the indexer need not read them back. After a
    /// failure, the indexer does.
    pub(super) fn record_keys(&self, files: &Files, at: u64, batches: &[[Bytes; 2]]) {
        let mut file = self.key_file.lock();
        if files.indexing.stores_keys(self.partition) && file.is_proven && file.covered().bytes == at {
            let batches: Vec<Bytes> = batches.iter().map(|parts| parts.concat().into()).collect();
            drop(file.append(&*files.disk, &self.path, &batches));
        }
    }

    /// Has the key file built again if it is missing or corrupt.
    pub(super) fn verify_key_file(&self, files: &Files) -> io::Result<()> {
        let mut file = self.key_file.lock();
        self.examine_keys(files, &mut file)?;
        if file.covered().bytes == 0 {
            return Ok(());
        }
        file.verify(&*files.disk, &self.path).or_else(|error| self.discard_key_file(files, &mut file, error))
    }

    fn examine_keys(&self, files: &Files, file: &mut KeyFile) -> io::Result<()> {
        if file.is_examined() {
            return Ok(());
        }
        let reader = SectionReader::open(&*files.disk, keys_path(&self.path));
        match reader.and_then(|mut reader| reader.read::<KeySummary>(SUMMARY)) {
            Ok(summary) if summary.covered == self.opened || summary.covered.bytes < self.opened.bytes => {
                file.summary = Some(summary);
                Ok(())
            }
            Ok(_) => self.discard_key_file(files, file, stale()),
            Err(error) => self.discard_key_file(files, file, error),
        }
    }

    fn prove_keys(&self, files: &Files, file: &mut KeyFile) -> io::Result<()> {
        if !file.is_proven
            && let Err(error) = self.check_prefix(files, file.covered(), self.opened)
        {
            self.discard_key_file(files, file, error)?;
        }
        file.is_proven = true;
        Ok(())
    }

    fn discard_key_file(&self, files: &Files, file: &mut KeyFile, error: io::Error) -> io::Result<()> {
        discard(&*files.disk, &keys_path(&self.path), error)?;
        if std::mem::replace(file, KeyFile::absent()).covered().bytes > 0 {
            files.indexing.request_round();
        }
        Ok(())
    }
}
