//! Writes the replacement of a damaged segment. As in a rewrite, the old files stay until two checkpoints refer to the new one.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use weft_batch::{HEADER_BYTES, Header};
use weft_cluster_base::ids::Offset;

use super::envelope::invalid;
use super::segment::{Extent, Segment};
use super::segments::{FlushScope, ShardFiles};
use super::{DamagedSegment, Inner, Segments};

/// A new file for a damaged segment. If it is dropped before `install` succeeds, it is scheduled for deletion.
pub struct SegmentReplacement {
    inner: Arc<Inner>,
    files: Arc<ShardFiles>,
    old: Arc<Segment>,
    /// The part of `old` that is replaced. A batch that was being stored when the damage was found can follow it.
    replaced: Extent,
    new: Arc<Segment>,
    snapshots: u64,
    is_installed: bool,
}

impl Segments {
    /// Makes the next read of a damaged segment examine its files again, which an operator may have restored.
    ///
    /// # Errors
    /// `NotFound` if the group does not exist.
    pub async fn reopen(&self, damaged: &DamagedSegment) -> io::Result<()> {
        let segment = Arc::clone(&damaged.segment);
        self.run(move |shard| {
            shard.files.reopen(&segment.path);
            if let Some(bodies) = segment.layout.body_file() {
                shard.files.reopen(&bodies.path);
            }
            if let Some(damage) = segment.damage.get() {
                damage.lock().intact = None;
            }
            Ok(())
        })
        .await
    }

    /// Starts an empty replacement for a damaged segment.
    ///
    /// # Errors
    /// `NotFound` if the group does not exist.
    pub fn replacement(&self, damaged: &DamagedSegment) -> io::Result<SegmentReplacement> {
        let files = Arc::clone(self.files()?);
        let old = Arc::clone(&damaged.segment);
        let empty = Extent { end: old.base, ..Extent::default() };
        Ok(SegmentReplacement {
            inner: Arc::clone(&self.inner),
            new: Segment::new(&files.dir, old.partition, old.base, self.inner.meta_number(), empty),
            replaced: Extent { end: Offset(damaged.offsets.end), ..old.all() },
            snapshots: files.snapshots(),
            is_installed: false,
            files,
            old,
        })
    }
}

impl SegmentReplacement {
    /// Verifies batches, appends them and syncs the file.
    ///
    /// # Errors
    /// `InvalidData` if a batch is corrupt, out of order or outside the segment, or a disk error.
    pub async fn append(&mut self, batches: Vec<Bytes>) -> io::Result<()> {
        let files = Arc::clone(&self.files);
        let new = Arc::clone(&self.new);
        let end = self.replaced.end;
        self.inner.host.run_blocking(move || write(&files, &new, end, batches)).await
    }

    /// Whether the replacement has the size and CRC that the segment had before it was damaged.
    pub fn is_identical(&self) -> bool {
        let new = self.new.written();
        (new.bytes, new.crc) == (self.replaced.bytes, self.replaced.crc)
    }

    /// Replaces the damaged segment, and requests a checkpoint. Returns false if the segment was changed or dropped meanwhile.
    ///
    /// No batch may be appended to the replica during this call. `allows_gap` is whether the partition's next batch may follow a gap.
    pub fn install(mut self, allows_gap: bool) -> bool {
        let end = self.replaced.end;
        let keeps_end = self.new.written().end == end || self.files.segment_from(self.old.partition, end).is_some();
        if !(keeps_end || allows_gap) || self.old.all().end != end {
            return false;
        }
        self.is_installed = self.files.replace(std::slice::from_ref(&self.old), &self.new, self.snapshots);
        if self.is_installed {
            self.inner.metrics.segments_repaired.inc();
            self.inner.checkpoint_due.notify_one();
        }
        self.is_installed
    }
}

fn write(files: &ShardFiles, new: &Segment, end: Offset, batches: Vec<Bytes>) -> io::Result<()> {
    if batches.is_empty() {
        return Ok(());
    }
    if files.files.space.is_below_reserve() {
        return Err(files.files.space.reserve_error());
    }
    for batch in batches {
        let header = Header::read(&batch).map_err(|error| invalid(format!("a batch for a repair: {error}")))?;
        let base = Offset(header.base_offset);
        if header.len as usize != batch.len() || base < new.all().end || header.end_offset() > end.0 {
            return Err(invalid(format!("the batch at offset {base} does not fit into {}", new.path.display())));
        }
        new.check(&header, &batch, new.all().bytes)?;
        new.append(base, batch.slice(..HEADER_BYTES), batch.slice(HEADER_BYTES..), &header, None);
    }
    new.flush(files, FlushScope::All)?;
    new.sync(&files.files)
}

impl Drop for SegmentReplacement {
    fn drop(&mut self) {
        if !self.is_installed {
            self.files.files.discard(self.new.path.clone());
        }
    }
}
