//! One pass of log compaction: finds the newest offset of each key, then rewrites the segments.
//!
//! The pass reads the events themselves and not key files, so a value is deleted only after its successor was verified.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use weft_batch::{Batch, BatchError, Header};
use weft_cluster_base::ids::{Offset, PartitionId};
use weft_cluster_base::retention::compaction::NewestOffsets;

use super::key_runs::KeyRuns;
use super::{RetainFilter, Rewrite, Segments, is_full};

/// Bytes read at a time.
const READ_BYTES_MAX: usize = 1 << 20;

/// The parameters of a pass.
#[derive(Clone)]
pub struct CompactionPass {
    pub partition: PartitionId,
    /// The offsets that are not compacted yet. Their events supersede earlier ones.
    pub offsets: Range<Offset>,
    /// Tombstones below this offset are deleted.
    pub tombstones_below: Offset,
    /// Whether a batch belongs to an aborted transaction. Such a batch supersedes nothing, and is deleted.
    pub is_aborted: Arc<dyn Fn(&Header) -> bool + Send + Sync>,
    /// The number of keys in memory, which one batch may exceed. More keys are sorted in a temporary file.
    pub keys_max: usize,
    /// See [`Rewrite::join_bytes`].
    pub join_bytes: u64,
    /// See [`Rewrite::bytes_per_second`].
    pub bytes_per_second: u64,
    /// See [`Rewrite::snapshots`].
    pub snapshots: u64,
}

impl Segments {
    /// Compacts a partition, and returns the offset below which it is then compacted. If the disk has no space for the temporary file,
    /// the pass ends after `keys_max` keys. Returns `None` if there is nothing to do, or if a snapshot was installed meanwhile.
    ///
    /// # Errors
    /// See [`Segments::rewrite`].
    pub async fn compact(&self, pass: &CompactionPass) -> io::Result<Option<Offset>> {
        let Some((done, retain)) = self.plan_compaction(pass).await? else { return Ok(None) };
        let is_aborted = Arc::clone(&pass.is_aborted);
        let rewrite = Rewrite {
            partition: pass.partition,
            from: Offset(0),
            below: done,
            retain: Arc::new(move |batch: &Batch| {
                match batch.header().end_offset() <= done.0 && is_aborted(batch.header()) {
                    true => Ok(Vec::new()),
                    false => retain(batch),
                }
            }),
            join_bytes: pass.join_bytes,
            bytes_per_second: pass.bytes_per_second,
            snapshots: pass.snapshots,
        };
        Ok(self.rewrite(&rewrite).await?.then_some(done))
    }

    /// Returns the offset at which the pass ends, and the events that it keeps.
    async fn plan_compaction(&self, pass: &CompactionPass) -> io::Result<Option<(Offset, RetainFilter)>> {
        let Some(mut newest) = self.gather_keys(pass, pass.offsets.clone()).await? else { return Ok(None) };
        let has_more = newest.entries().len() >= pass.keys_max && newest.end() < pass.offsets.end;
        if has_more && self.inner.space.has_space_for(0) {
            match self.sort_keys(pass, newest).await {
                Ok(runs) => {
                    let done = runs.end();
                    let runs = Mutex::new(runs);
                    return Ok(Some((done, Arc::new(move |batch: &Batch| runs.lock().retained(batch)))));
                }
                // A shorter pass needs no space for keys, and may end before a damaged segment.
                Err(error) if is_full(&error) || error.kind() == io::ErrorKind::InvalidData => {}
                Err(error) => return Err(error),
            }
            let Some(again) = self.gather_keys(pass, pass.offsets.clone()).await? else { return Ok(None) };
            newest = again;
        }
        Ok(Some((newest.end(), Arc::new(move |batch: &Batch| newest.retained(batch).map_err(undecodable)))))
    }

    /// Sorts all keys below the end of the pass in a temporary file. `first` has those at the start of `pass.offsets`.
    async fn sort_keys(&self, pass: &CompactionPass, first: NewestOffsets) -> io::Result<KeyRuns> {
        let shard = self.files()?;
        let path = shard.dir.join(format!("compaction-{}.tmp", self.inner.meta_number()));
        let start = shard.segment_from(pass.partition, Offset(0)).map_or(Offset(0), |segment| segment.base);
        let ranges = [first.end()..pass.offsets.end, start..pass.offsets.start];

        let mut runs = KeyRuns::new(Arc::clone(&shard.files), path, pass.tombstones_below);
        runs = self.run(move |_| runs.push(&first).map(|()| runs)).await?;
        for mut offsets in ranges {
            while let Some(newest) = self.gather_keys(pass, offsets.clone()).await? {
                offsets.start = newest.end();
                runs = self.run(move |_| runs.push(&newest).map(|()| runs)).await?;
            }
        }

        loop {
            let (merged, bytes) = self.run(move |_| runs.merge_step().map(|bytes| (runs, bytes))).await?;
            if bytes == 0 {
                return Ok(merged);
            }
            runs = merged;
            pass.pace(bytes).await;
        }
    }

    /// Finds the newest offset of each key in the first batches that end within `offsets`, up to `keys_max` keys. Returns `None` if
    /// that covers no offset.
    async fn gather_keys(&self, pass: &CompactionPass, offsets: Range<Offset>) -> io::Result<Option<NewestOffsets>> {
        let mut newest = NewestOffsets::new(pass.tombstones_below);
        let Range { start: mut next, end: below } = offsets;
        while next < below {
            let batches = self.read(pass.partition, next, READ_BYTES_MAX).await?;
            let bytes: usize = batches.iter().map(Bytes::len).sum();
            // Run on a blocking thread, because scanning this many events is slow, especially if they are compressed.
            let shared = pass.clone();
            let add = move || shared.add_keys(&mut newest, batches, below).map(|is_complete| (newest, is_complete));
            let (extended, is_complete) = self.inner.host.run_blocking(add).await.map_err(undecodable)?;
            newest = extended;
            if is_complete || newest.end() <= next {
                break;
            }
            next = newest.end();
            pass.pace(bytes).await;
        }
        Ok((newest.end() > offsets.start).then_some(newest))
    }
}

impl CompactionPass {
    /// Adds the keys of the batches that end at or before `below`. Returns whether `newest` takes no more.
    fn add_keys(&self, newest: &mut NewestOffsets, batches: Vec<Bytes>, below: Offset) -> Result<bool, BatchError> {
        for batch in batches {
            let batch = Batch::parse(batch)?;
            if batch.header().end_offset() > below.0 {
                // A gap counts as compacted, or this replica would stay behind those that had batches in it.
                newest.skip_to(below.min(Offset(batch.header().base_offset)));
                return Ok(true);
            }
            match (self.is_aborted)(batch.header()) {
                true => newest.skip_to(Offset(batch.header().end_offset())),
                false => newest.add(&batch)?,
            }
            if newest.entries().len() >= self.keys_max {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn pace(&self, bytes: usize) {
        tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / self.bytes_per_second.max(1) as f64)).await;
    }
}

pub(super) fn undecodable(error: BatchError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
