//! Segments written anew, without the events that compaction lets go.
//!
//! What is new lies beside what is old until a checkpoint names it, and the old files go as those do that were trimmed. So a crash leaves
//! the one or the other, whole. The oldest come first: what says that a key is gone never goes before what the key had.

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
use super::segments::ShardFiles;
use super::{Inner, Segments};

/// Read, written and synced at a time.
const PIECE_BYTES: usize = 1 << 20;

/// Says which events of a batch stay: their places in it, run by run.
pub type Stays = Arc<dyn Fn(&Batch) -> Result<Vec<Range<u32>>, BatchError> + Send + Sync>;

/// What is to be rewritten, and how.
#[derive(Clone)]
pub struct Rewrite {
    /// The partition.
    pub partition: PartitionId,
    /// Segments that begin before this offset; the last of the partition is left alone, for it still grows.
    pub below: Offset,
    /// Asked for each batch, twice where something goes.
    pub stays: Stays,
    /// Segments side by side become one if it has no more bytes than this, nor than any segment.
    pub join_bytes: u64,
    /// Reads no more than this, so that others get their part of the disk.
    pub bytes_per_second: u64,
    /// What `Segments::snapshots` said before anything was read for `stays`.
    pub snapshots: u64,
}

impl Segments {
    /// How many snapshots this replica was switched to: its files are others since.
    pub fn snapshots(&self) -> u64 {
        self.files().map_or(0, |files| files.snapshots())
    }

    /// Rewrites segments. Readers find the events that go until then. False if a snapshot came in between: what has been done
    /// is of no use.
    ///
    /// # Errors
    /// One of which [`super::is_full`] is true, `InvalidData` if a segment is damaged, or the disk's. All is as it was, or done in part.
    pub async fn rewrite(&self, rewrite: &Rewrite) -> io::Result<bool> {
        let files = Arc::clone(self.files()?);
        // So that nothing waits in segments that are closed.
        self.flush().await?;
        let mut from = Offset(0);
        loop {
            let old = files.closed(rewrite.partition, from, rewrite.below, rewrite.join_bytes);
            let Some(last) = old.last().map(|last| last.base) else {
                return Ok(files.snapshots() == rewrite.snapshots);
            };
            let draft = Draft::new(&self.inner, &files, old, rewrite);
            let draft = self.write(draft, rewrite.bytes_per_second).await.inspect_err(|error| {
                if let (io::ErrorKind::InvalidData, Some(group)) = (error.kind(), &self.group) {
                    group.note_damage(&self.inner, error);
                }
            })?;
            if draft.writes && !draft.finish(rewrite.snapshots) {
                if files.snapshots() != rewrite.snapshots {
                    return Ok(false);
                }
                // Some of them were trimmed: the others are still to be rewritten.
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

/// A segment in the making. Dropped before it is finished, it soon leaves no trace.
struct Draft {
    files: Arc<ShardFiles>,
    stays: Stays,
    old: Vec<Arc<Segment>>,
    new: Arc<Segment>,
    /// Which of `old` is read, and from which offset on.
    place: usize,
    next: Offset,
    /// As long as all stays, nothing is written.
    writes: bool,
    finished: bool,
    freed: Counter,
}

impl Draft {
    /// `old`: at least one, adjacent.
    fn new(inner: &Inner, files: &Arc<ShardFiles>, old: Vec<Arc<Segment>>, rewrite: &Rewrite) -> Draft {
        let base = old[0].base;
        let empty = Extent { end: base, ..Extent::default() };
        Draft {
            files: Arc::clone(files),
            stays: Arc::clone(&rewrite.stays),
            new: Segment::new(&files.dir, rewrite.partition, base, inner.meta_number(), empty),
            place: 0,
            next: base,
            writes: old.len() > 1,
            old,
            finished: false,
            freed: inner.metrics.compacted_bytes.clone(),
        }
    }

    /// Reads a piece, and writes what stays of it. Returns how much was read; `None` at the end.
    fn step(&mut self) -> io::Result<Option<u64>> {
        let Some(segment) = self.old.get(self.place) else { return Ok(None) };
        let mut room = PIECE_BYTES;
        let mut batches = Vec::new();
        segment.read(&self.files, self.next, &mut room, &mut batches)?;
        if batches.is_empty() {
            self.place += 1;
        }
        let bytes: u64 = batches.iter().map(|batch| batch.len() as u64).sum();
        for batch in batches {
            let damaged = |error: BatchError| invalid(format!("{}: {error}", segment.path.display()));
            let batch = Batch::parse(batch).map_err(damaged)?;
            let runs = (self.stays)(&batch).map_err(damaged)?;
            if !self.writes && runs.first() != Some(&(0..batch.count())) {
                // From the beginning on.
                (self.writes, self.place, self.next) = (true, 0, self.old[0].base);
                return Ok(Some(bytes));
            }
            self.next = Offset(batch.header().end_offset());
            if self.writes {
                self.keep(&batch, &runs)?;
            }
        }
        if self.new.waits() {
            if self.files.files.space.scarce() {
                return Err(self.files.files.space.refusal());
            }
            self.new.flush(&self.files)?;
            self.new.sync(&self.files.files)?;
        }
        Ok(Some(bytes))
    }

    fn keep(&self, batch: &Batch, runs: &[Range<u32>]) -> io::Result<()> {
        let wrong = |error: BatchError| invalid(format!("incomplete batch: {error}"));
        let parts = match runs {
            [] => return Ok(()),
            [run] if *run == (0..batch.count()) => vec![batch.bytes().clone()],
            runs => batch.parts(runs).map_err(wrong)?,
        };
        for part in parts {
            let header = Header::read(&part).map_err(wrong)?;
            let head = part.slice(..HEADER_BYTES);
            let body = part.slice(HEADER_BYTES..);
            self.new.append(Offset(header.base_offset), head, body, &header);
        }
        Ok(())
    }

    /// Puts the new segment in the place of the old ones. False if these are not there any more.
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
