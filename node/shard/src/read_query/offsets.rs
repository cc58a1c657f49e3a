//! Looks up the start and end of partitions, and events by their time.

use std::io;
use std::time::Duration;

use prost::Message;
use tokio::time::{Instant, timeout_at};
use weft_batch::Batch;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::Offset;
use weft_cluster_events::rejections;
use weft_proto::internal::v1::{EventPosition, PartitionQuery, PartitionRead};
use weft_proto::v1::{Error, ErrorCode, Event};

use super::{OffsetBounds, ServedPartition, confirm_shards};
use crate::ShardManager;

/// How long all searches by time of one query may take. They are slow only while segments are indexed after a restart, and a retry
/// continues that work.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);
/// Bytes to read at each position that the segment index suggests. Covers one block of the index.
const SEARCH_READ_BYTES: u64 = 64 << 10;

impl ShardManager {
    pub(super) async fn read_offsets(&self, queries: &[PartitionQuery]) -> Vec<Result<PartitionRead, Error>> {
        let partitions: Vec<_> = queries.iter().map(|query| self.served_partition(query, false)).collect();
        let confirmed = confirm_shards(partitions.iter().flatten().collect()).await;

        let deadline = Instant::now() + SEARCH_TIMEOUT;
        let mut results = Vec::with_capacity(partitions.len());
        for (partition, query) in partitions.into_iter().zip(queries) {
            results.push(match partition {
                Ok(partition) if confirmed.contains(&partition.replica.shard) => {
                    partition.offsets(query, deadline).await
                }
                Ok(_) => Err(rejections::elsewhere(None)),
                Err(error) => Err(error),
            });
        }
        results
    }
}

impl ServedPartition {
    async fn offsets(&self, query: &PartitionQuery, deadline: Instant) -> Result<PartitionRead, Error> {
        let bounds = self.bounds()?;
        let mut read = PartitionRead {
            start_offset: bounds.first,
            end_offset: bounds.end,
            stable_offset: bounds.stable,
            ..PartitionRead::default()
        };
        if query.time_ms.is_some() || query.finds_latest_time {
            let timed_out = || error(ErrorCode::NotReady, format!("partition {} is still being indexed", self.id));
            if Instant::now() >= deadline {
                return Err(timed_out());
            }
            let search = async {
                match query.time_ms {
                    Some(time_ms) => self.find_time(query, bounds, time_ms).await,
                    None => self.find_latest_time(query, bounds).await,
                }
            };
            read.found = timeout_at(deadline, search).await.map_err(|_| timed_out())??;
        }
        Ok(read)
    }

    /// Returns the first event with the latest time. Like Kafka, it ignores times before 1970.
    async fn find_latest_time(
        &self,
        query: &PartitionQuery,
        bounds: OffsetBounds,
    ) -> Result<Option<EventPosition>, Error> {
        let indexed = self.replica.segments.time_ms_max(self.id, Offset(bounds.start)).await;
        let Some(mut high) = indexed.map_err(|cause| self.unreadable(&cause))? else { return Ok(None) };

        // The index gives an upper bound, which is exact unless that event was removed. Then the rest is bisected.
        let mut latest = None;
        let mut low = 0;
        let mut probe = high;
        while low <= high {
            match self.find_time(query, bounds, probe).await? {
                Some(event) if event.time_ms >= high => return Ok(Some(event)),
                Some(event) => {
                    low = event.time_ms + 1;
                    latest = Some(event);
                }
                None => high = probe - 1,
            }
            probe = low.midpoint(high);
        }
        Ok(latest)
    }

    /// Returns the first event whose own time is at least `time_ms`.
    async fn find_time(
        &self,
        query: &PartitionQuery,
        bounds: OffsetBounds,
        time_ms: i64,
    ) -> Result<Option<EventPosition>, Error> {
        let end = self.readable_end(query);
        let mut from = bounds.start;
        while from < end {
            let candidate = self.replica.segments.seek_time(self.id, Offset(from), time_ms).await;
            let candidate = candidate.map_err(|cause| self.unreadable(&cause))?;
            let Some(Offset(first)) = candidate.filter(|offset| offset.0 < end) else { break };
            let (mut batches, stable) = self.batches_from(query, first, end, SEARCH_READ_BYTES).await?;
            from = batches.last().map_or(end, |batch| batch.header().end_offset());
            batches.retain(|batch| !stable.is_aborted(batch.header().base_offset));

            // A batch's time range can be wider than that of its events, because compaction keeps the header.
            let search = move || batches.iter().find_map(|batch| first_match(batch, first, time_ms).transpose());
            if let Some(found) = self.replica.shared.host.run_blocking(search).await {
                return found.map(Some).map_err(|cause| self.unreadable(&cause));
            }
        }
        Ok(None)
    }
}

/// Returns the first event of a batch, from offset `from` on, whose time is at least `time_ms`.
fn first_match(batch: &Batch, from: u64, time_ms: i64) -> io::Result<Option<EventPosition>> {
    if batch.header().max_time_ms < time_ms {
        return Ok(None);
    }
    let records = batch.records().map_err(|cause| io::Error::new(io::ErrorKind::InvalidData, cause))?;
    let mut events = records.filter_map(|(index, record)| {
        // Older releases stored records unchecked. Readers skip those that are not events.
        let event = Event::decode(record).ok()?;
        Some(EventPosition { offset: batch.header().base_offset + u64::from(index), time_ms: event.time_ms })
    });
    Ok(events.find(|event| event.offset >= from && event.time_ms >= time_ms))
}
