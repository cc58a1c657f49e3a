//! Finds batches by event time and by log time. A search loads only the index of a segment whose latest times can match.

use std::io;
use std::sync::Arc;

use weft_cluster_base::ids::{Millis, Offset, PartitionId};

use super::Segments;
use super::files::Files;
use super::header_scan::HeaderScan;
use super::segment::Segment;
use super::segment_index::{INDEX_EVERY_BYTES, LatestTimes, latest_times};

impl Segments {
    /// Skips events from `from` on whose own time is before `time_ms`, as far as the sparse index allows. Returns the offset from which
    /// to read, or `None` if all events are earlier.
    ///
    /// Reads the segments that it passes if they have no index file. If the call is dropped, the next one does not read them again.
    pub async fn seek_time(&self, partition: PartitionId, from: Offset, time_ms: i64) -> io::Result<Option<Offset>> {
        for segment in self.files()?.segments_from(partition, from) {
            if self.times_of(&segment).await?.is_none_or(|times| times.event_ms < time_ms) {
                continue;
            }
            let found = self
                .search(&segment, move |it, files| it.with_index(files, from, |index| index.seek_time(from, time_ms)));
            if let Some(offset) = found.await? {
                return Ok(Some(offset));
            }
        }
        Ok(None)
    }

    /// Returns an upper bound of the times of the events from `from` on, or `None` if there are none. Reads segments as
    /// [`Self::seek_time`] does.
    pub async fn time_ms_max(&self, partition: PartitionId, from: Offset) -> io::Result<Option<i64>> {
        let mut latest = None;
        for segment in self.files()?.segments_from(partition, from) {
            let times = if from <= segment.base {
                self.times_of(&segment).await?
            } else {
                self.search(&segment, move |it, files| {
                    it.with_index(files, from, |index| latest_times(index.blocks_from(from)))
                })
                .await?
            };
            latest = latest.max(times.map(|times| times.event_ms));
        }
        Ok(latest)
    }

    /// Returns the log time of the last batch of the segment that ends at `end`. `None` if there is no such segment, or it cannot be read.
    pub async fn last_log_time(&self, partition: PartitionId, end: Offset) -> Option<Millis> {
        let segment = self.files().ok()?.segment_from(partition, Offset(end.0.checked_sub(1)?))?;
        let times = self.times_of(&segment).await.ok()??;
        (segment.all().end == end).then_some(Millis(times.log_ms))
    }

    /// Returns the end of the last batch that was stored before log time `since`, but at least `from`.
    pub async fn seek_log_time(&self, partition: PartitionId, from: Offset, since: Millis) -> io::Result<Offset> {
        let segments = self.files()?.segments_from(partition, from);
        let mut low = 0;
        let mut high = segments.len();
        let mut passed = from;
        while low < high {
            let middle = low.midpoint(high);
            // The end comes first, because the segment may grow.
            let end = segments[middle].all().end;
            if self.times_of(&segments[middle]).await?.is_some_and(|times| times.log_ms < since.0) {
                passed = end;
                low = middle + 1;
            } else {
                high = middle;
            }
        }

        // The times of an index are upper bounds, so the batches decide.
        for segment in &segments[low..] {
            let end = self.search(segment, move |it, files| it.end_before_log_time(files, since)).await?;
            passed = passed.max(end);
            if end < segment.all().end {
                break;
            }
        }
        Ok(passed)
    }

    async fn times_of(&self, segment: &Arc<Segment>) -> io::Result<Option<LatestTimes>> {
        let known = segment.index().times();
        match known {
            Some(_) => Ok(known),
            None => self.search(segment, Segment::load_times).await,
        }
    }

    /// Runs a search that may read the segment. A failure marks it as damaged.
    async fn search<T: Send + 'static>(
        &self,
        segment: &Arc<Segment>,
        search: impl Fn(&Segment, &Files) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let segment = Arc::clone(segment);
        self.run(move |shard| segment.read_or_mark(shard, || search(&segment, &shard.files))).await
    }
}

impl Segment {
    /// Returns the end of the last batch that was stored before log time `since`, or 0.
    fn end_before_log_time(&self, files: &Files, since: Millis) -> io::Result<Offset> {
        let start = self.with_index(files, self.base, |index| index.position_before_log_time(since.0))?;
        let (written, buffered) = self.buffered_headers();
        let read = |bytes: usize, at| self.read_at(files, bytes.min(INDEX_EVERY_BYTES as usize), at);
        let stored =
            HeaderScan::new(read, &self.path, start..written.bytes).map(|found| found.map(|(header, _)| header));

        let mut end = Offset(0);
        for header in stored.chain(buffered.into_iter().map(Ok)) {
            let header = header?;
            if header.log_time_ms >= since.0 {
                break;
            }
            end = Offset(header.end_offset());
        }
        Ok(end)
    }
}
