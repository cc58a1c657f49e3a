//! The files that a replica receives for a snapshot. They outlive a failed attempt, and complete ones also a restart.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use weft_batch::{HEADER_BYTES, Header};
use weft_cluster_base::ids::{Offset, PartitionId};

use crate::envelope::{self, Magic, invalid};
use crate::group::StoredReplica;
use crate::meta::FileRecord;
use crate::segment::{Extent, Segment};
use crate::segments::{FlushScope, ShardFiles};
use crate::space::sync_error;

const MAGIC: &Magic = b"WEFTRCVD";
const VERSION: u32 = 1;
const MARKER_PREFIX: &str = "received-";
/// A file is synced after this many bytes, because the journal's syncs can have to wait for all unsynced data.
const SYNC_EVERY_BYTES: u64 = 8 << 20;

/// The partition and the first offset of an incoming file.
pub(super) type FileKey = (PartitionId, Offset);

/// A segment of verified batches that is not yet part of its replica. Dropping it deletes it, unless it was installed.
pub(super) struct IncomingFile {
    pub(super) segment: Arc<Segment>,
    pub(super) is_installed: bool,
    shard: Arc<ShardFiles>,
    /// The start of a batch whose rest has not arrived.
    partial: BytesMut,
    /// The size at the last call of `persist`.
    durable_bytes: u64,
}

impl IncomingFile {
    pub(super) fn new(shard: &Arc<ShardFiles>, (partition, base): FileKey, version: u64) -> IncomingFile {
        let empty = Extent { end: base, ..Extent::default() };
        IncomingFile::of(shard, Segment::new(&shard.dir, partition, base, version, empty))
    }

    fn of(shard: &Arc<ShardFiles>, segment: Arc<Segment>) -> IncomingFile {
        let durable_bytes = segment.written().bytes;
        IncomingFile { segment, is_installed: false, shard: Arc::clone(shard), partial: BytesMut::new(), durable_bytes }
    }

    /// Makes the next write start at a batch.
    pub(super) fn drop_partial(&mut self) {
        self.partial = BytesMut::new();
    }

    /// Verifies and writes the batches that `data` completes. Those before an invalid one are kept.
    pub(super) fn write(&mut self, data: &[u8], bytes_max: u64) -> io::Result<()> {
        let before = self.segment.written().bytes;
        self.partial.extend_from_slice(data);
        let parsed = self.take_batches(bytes_max);
        self.segment.flush(&self.shard, FlushScope::All)?;
        if self.segment.written().bytes / SYNC_EVERY_BYTES > before / SYNC_EVERY_BYTES {
            self.segment.sync_and_evict(&self.shard.files)?;
        }
        parsed
    }

    fn take_batches(&mut self, bytes_max: u64) -> io::Result<()> {
        while self.partial.len() >= HEADER_BYTES {
            let header = read_header(&self.partial)?;
            let all = self.segment.all();
            if header.base_offset < all.end.0 || all.bytes + u64::from(header.len) > bytes_max {
                return Err(invalid(format!("the received batch at offset {} does not fit", header.base_offset)));
            }
            if self.partial.len() < header.len as usize {
                break;
            }
            let batch = self.partial.split_to(header.len as usize).freeze();
            self.segment.check(&header, &batch, all.bytes)?;
            append(&self.segment, &batch)?;
        }
        Ok(())
    }

    /// Writes batches without verifying them, which makes the file unfit for `write`.
    pub(super) fn write_unchecked(&self, batches: &[Bytes], at: u64) -> io::Result<()> {
        let files = &self.shard.files;
        let file = if at == 0 { files.create(&self.segment.path) } else { files.open(&self.segment.path) };
        file?.write_at(&batches.concat(), at)
    }

    /// Turns a file from `write_unchecked` into a damaged segment that should have `extent`.
    pub(super) fn declare_damaged(&mut self, extent: Extent) -> io::Result<()> {
        let Segment { partition, base, version, .. } = *self.segment;
        self.shard.files.open(&self.segment.path)?.set_len(extent.bytes)?;
        self.segment = Segment::new(&self.shard.dir, partition, base, version, extent);
        let reason = format!("{} lacks events that no replica could supply", self.segment.path.display());
        self.shard.mark_damaged(&self.segment, reason);
        self.persist(false)
    }

    /// Makes the file durable. With `writes_marker`, a later process can use it too.
    pub(super) fn persist(&mut self, writes_marker: bool) -> io::Result<()> {
        let files = &self.shard.files;
        let written = self.segment.written();
        self.partial = BytesMut::new();
        self.segment.check_files(files)?;
        files.open(&self.segment.path)?.set_len(written.bytes)?;
        if written.bytes == self.durable_bytes {
            return Ok(());
        }

        self.segment.take_dirty();
        self.segment.sync_and_evict(files)?;
        for dir in self.segment.path.ancestors().skip(1).take(4) {
            files.disk.sync_dir(dir).map_err(sync_error(dir))?;
        }
        self.segment.finish_index(files);
        if writes_marker {
            let marker = envelope::seal(MAGIC, VERSION, &self.segment.record(written))?;
            envelope::replace(&*files.disk, &self.marker_path(), &marker)?;
        }
        self.durable_bytes = written.bytes;
        Ok(())
    }

    fn marker_path(&self) -> PathBuf {
        self.shard.dir.join(format!("{MARKER_PREFIX}{}", self.segment.version))
    }
}

impl Drop for IncomingFile {
    fn drop(&mut self) {
        self.shard.files.discard(self.marker_path());
        if !self.is_installed {
            self.shard.files.discard(self.segment.path.clone());
        }
    }
}

fn read_header(batch: &[u8]) -> io::Result<Header> {
    Header::read(batch).map_err(|error| invalid(format!("a received batch: {error}")))
}

/// Adds a verified batch to a segment's write buffer.
pub(super) fn append(segment: &Segment, batch: &Bytes) -> io::Result<()> {
    let header = read_header(batch)?;
    segment.append(Offset(header.base_offset), batch.slice(..HEADER_BYTES), batch.slice(HEADER_BYTES..), &header, None);
    Ok(())
}

/// The files of an interrupted transfer.
#[derive(Default)]
pub(crate) struct ReceivedFiles {
    pub(super) files: BTreeMap<FileKey, IncomingFile>,
    /// The end of the replica's log when the transfer was interrupted.
    log_end: u64,
}

impl ReceivedFiles {
    /// Finds the files that an earlier process has received and not installed. Deletes all other markers.
    pub(crate) fn load(shard: &Arc<ShardFiles>, installed: &[FileRecord]) -> ReceivedFiles {
        let mut received = ReceivedFiles::default();
        let names = shard.files.disk.list(&shard.dir).unwrap_or_default();
        for name in names.iter().filter(|name| name.to_str().is_some_and(|name| name.starts_with(MARKER_PREFIX))) {
            let path = shard.dir.join(name);
            match open_marked(shard, &path) {
                Ok(segment)
                    if name.extension().is_none() && installed.iter().all(|it| it.version != segment.version) =>
                {
                    let key = (segment.partition, segment.base);
                    if received.files.contains_key(&key) {
                        shard.files.remove(&path);
                        continue;
                    }
                    received.files.insert(key, IncomingFile::of(shard, segment));
                }
                _ => shard.files.remove(&path),
            }
        }
        received
    }

    pub(crate) fn segments(&self) -> impl Iterator<Item = &Arc<Segment>> {
        self.files.values().map(|file| &file.segment)
    }

    /// Keeps the files for the replica's next transfer.
    pub(crate) fn keep_for(mut self, group: &StoredReplica) {
        self.log_end = group.log.lock().end();
        *group.received.lock() = self;
    }

    /// Deletes the files of a replica whose log has continued, because it no longer needs a snapshot.
    pub(crate) fn expire(group: &StoredReplica) {
        let log_end = group.log.lock().end();
        let mut received = group.received.lock();
        if log_end > received.log_end {
            received.files.clear();
        }
    }
}

/// Returns the segment that a marker describes. Its file can have further bytes, which are overwritten or cut off later.
fn open_marked(shard: &ShardFiles, marker: &Path) -> io::Result<Arc<Segment>> {
    let bytes = envelope::read_file(&*shard.files.disk, marker)?;
    let record: FileRecord = envelope::unseal(marker, MAGIC, VERSION, &bytes)?;
    let segment = Segment::open(&shard.dir, &record, None);
    segment.check_files(&shard.files)?;
    Ok(segment)
}
