//! Rewrites segments without the events that log compaction removes.
//!
//! A new file exists next to the old ones until a checkpoint refers to it. The old files are then deleted like trimmed
//! ones, so a crash leaves either version intact. Segments are rewritten oldest first, so a key's tombstone is never
//! removed before its earlier values.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use tokio::time::sleep;
use weft_batch::{Batch, BatchError, HEADER_BYTES, Header};
use weft_cluster_base::ids::{Offset, PartitionId};

use super::envelope::invalid;
use super::segment::{Extent, Segment};
use super::segments::{FlushScope, ShardFiles};
use super::{Inner, Segments};

/// The number of bytes read, written and synced per step.
const PIECE_BYTES: usize = 1 << 20;

/// Returns the events of a batch to keep, as ranges of indexes within the batch.
pub type RetainFilter = Arc<dyn Fn(&Batch) -> io::Result<Vec<Range<u32>>> + Send + Sync>;

/// The parameters of a rewrite.
#[derive(Clone)]
pub struct Rewrite {
    pub partition: PartitionId,
    /// Only segments that start at or after this offset are rewritten.
    pub from: Offset,
    /// Only segments that start before this offset are rewritten. The partition's last segment is included only after
    /// [`Segments::close_below`]; `retain` must then keep the events from this offset on.
    pub below: Offset,
    /// Called for each batch, and a second time for some batches of a segment that loses events.
    pub retain: RetainFilter,
    /// Adjacent segments are merged if their total size exceeds neither this nor `segment_bytes`.
    pub join_bytes: u64,
    /// The read rate limit, which leaves disk bandwidth for other work.
    pub bytes_per_second: u64,
    /// The value of `Segments::snapshots` before any data was read to build `retain`.
    pub snapshots: u64,
}

impl Segments {
    /// A counter that changes whenever a snapshot replaces this replica's files.
    pub fn snapshots(&self) -> u64 {
        self.files().map_or(0, |files| files.snapshots())
    }

    /// If the partition's last segment has events below `below`, makes the next batch begin a new one, so that they can be rewritten.
    /// Returns the offset, at most `below`, up to which a rewrite is possible. No batch may be appended during this call.
    pub fn close_below(&self, partition: PartitionId, below: Offset) -> Option<Offset> {
        let files = self.files().ok()?;
        let segment = files.segment_from(partition, Offset(below.0.checked_sub(1)?));
        if let Some(segment) = segment.filter(|segment| segment.base < below) {
            segment.close();
        }
        files.rewritable_below(partition, below)
    }

    /// Rewrites segments. Readers see the removed events until their segment is replaced. Returns false if a snapshot
    /// was installed meanwhile, which makes the work obsolete.
    ///
    /// # Errors
    /// An error for which [`super::is_full`] is true, `InvalidData` if a segment is corrupt, or another disk error.
    /// Segments that were already replaced stay replaced, and the others are unchanged.
    pub async fn rewrite(&self, rewrite: &Rewrite) -> io::Result<bool> {
        let files = Arc::clone(self.files()?);
        // Closed segments must have no buffered batches.
        self.flush().await?;
        let mut from = rewrite.from;
        loop {
            let old = files.closed(rewrite.partition, from, rewrite.below, rewrite.join_bytes);
            let Some(last) = old.last().map(|last| last.base) else {
                return Ok(files.snapshots() == rewrite.snapshots);
            };
            let draft = Draft::new(&self.inner, &files, old, rewrite);
            let draft = self.write(draft, rewrite.bytes_per_second).await?;
            if draft.writes && !draft.finish(rewrite.snapshots) {
                if files.snapshots() != rewrite.snapshots {
                    return Ok(false);
                }
                // Retention trimmed some of these segments meanwhile. Rewrite the remaining ones.
                continue;
            }
            from = Offset(last.0 + 1);
        }
    }

    async fn write(&self, mut draft: Draft, bytes_per_second: u64) -> io::Result<Draft> {
        loop {
            let step = move || {
                let read = draft.step();
                (draft, read)
            };
            let (back, read) = self.inner.host.run_blocking(step).await;
            draft = back;
            let Some(bytes) = read? else { return Ok(draft) };
            sleep(Duration::from_secs_f64(bytes as f64 / bytes_per_second.max(1) as f64)).await;
        }
    }
}

/// A segment that is being written. If it is dropped before `finish` succeeds, its file is scheduled for deletion.
struct Draft {
    files: Arc<ShardFiles>,
    retain: RetainFilter,
    old: Vec<Arc<Segment>>,
    new: Arc<Segment>,
    /// The index in `old` of the segment being read. `next` is the next offset to read.
    old_index: usize,
    next: Offset,
    /// Whether a new file is being written. A single segment is only read until an event to remove is found.
    writes: bool,
    finished: bool,
    freed: Counter,
}

impl Draft {
    /// `old` must be one or more adjacent segments.
    fn new(inner: &Inner, files: &Arc<ShardFiles>, old: Vec<Arc<Segment>>, rewrite: &Rewrite) -> Draft {
        let base = old[0].base;
        let empty = Extent { end: base, ..Extent::default() };
        Draft {
            files: Arc::clone(files),
            retain: Arc::clone(&rewrite.retain),
            new: Segment::new(&files.dir, rewrite.partition, base, inner.meta_number(), empty),
            old_index: 0,
            next: base,
            writes: old.len() > 1,
            old,
            finished: false,
            freed: inner.metrics.compacted_bytes.clone(),
        }
    }

    /// Reads one piece and writes its retained events. Returns the number of bytes read, or `None` at the end.
    fn step(&mut self) -> io::Result<Option<u64>> {
        let Some(segment) = self.old.get(self.old_index) else {
            self.new.finish_index(&self.files.files);
            return Ok(None);
        };
        let mut budget = PIECE_BYTES;
        let mut batches = Vec::new();
        segment.read(&self.files, self.next, &mut budget, &mut batches)?;
        if batches.is_empty() {
            self.old_index += 1;
        }
        let bytes: u64 = batches.iter().map(|batch| batch.len() as u64).sum();
        for batch in batches {
            let damaged = |error: BatchError| invalid(format!("{}: {error}", segment.path.display()));
            let batch = Batch::parse(batch).map_err(damaged)?;
            let runs = (self.retain)(&batch)?;
            if !self.writes && runs.first() != Some(&(0..batch.count())) {
                // This is the first event to remove. Restart from the beginning, this time writing.
                (self.writes, self.old_index, self.next) = (true, 0, self.old[0].base);
                return Ok(Some(bytes));
            }
            self.next = Offset(batch.header().end_offset());
            if self.writes {
                self.keep(&batch, &runs)?;
            }
        }
        if self.new.has_pending() {
            if self.files.files.space.is_below_reserve() {
                return Err(self.files.files.space.reserve_error());
            }
            self.new.flush(&self.files, FlushScope::All)?;
            self.new.sync(&self.files.files)?;
        }
        Ok(Some(bytes))
    }

    fn keep(&self, batch: &Batch, runs: &[Range<u32>]) -> io::Result<()> {
        let corrupt = |error: BatchError| invalid(format!("incomplete batch: {error}"));
        let parts = match runs {
            [] => return Ok(()),
            [run] if *run == (0..batch.count()) => vec![batch.bytes().clone()],
            runs => batch.parts(runs).map_err(corrupt)?,
        };
        for part in parts {
            let header = Header::read(&part).map_err(corrupt)?;
            let head = part.slice(..HEADER_BYTES);
            let body = part.slice(HEADER_BYTES..);
            self.new.append(Offset(header.base_offset), head, body, &header, None);
        }
        Ok(())
    }

    /// Replaces the old segments with the new one. Returns false if any was trimmed or a snapshot was installed.
    fn finish(mut self, snapshots: u64) -> bool {
        self.finished = self.files.replace(&self.old, &self.new, snapshots);
        if self.finished {
            let before: u64 = self.old.iter().map(|segment| segment.written().bytes).sum();
            self.freed.inc_by(before.saturating_sub(self.new.written().bytes));
        }
        self.finished
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if !self.finished && self.writes {
            self.files.files.discard(self.new.path.clone());
        }
    }
}
