//! Runs the searches of an observer that starts with the last events of its partitions.

use std::time::Duration;

use futures::StreamExt;
use tokio::time::{Instant, sleep, timeout_at};
use weft_cluster_events::last_events::{LastEventsSearch, SEARCH_READ_BYTES};
use weft_proto::internal::v1::{PartitionStat, TopicRecord};

use crate::forward::{Forwarder, ReadSource};

/// After this time, the observer starts with the events that were found. It is below the timeouts of all clients.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_AFTER: Duration = Duration::from_millis(50);
const CONCURRENT_SEARCHES: usize = 16;

/// Returns the offset of the last `count` events for each partition in which offsets can lack an event.
pub(super) async fn find(
    forward: &Forwarder,
    topic: &TopicRecord,
    stats: &[PartitionStat],
    count: u64,
) -> Vec<(u32, u64)> {
    let is_compacted = topic.retention.is_some_and(|it| it.compacted());
    let deadline = Instant::now() + SEARCH_TIMEOUT;
    let sparse = stats.iter().filter(|stat| is_compacted || stat.stable_offset.is_some());
    let searches: Vec<_> = sparse.map(|stat| search(forward, stat, count, deadline)).collect();
    futures::stream::iter(searches).buffer_unordered(CONCURRENT_SEARCHES).collect().await
}

async fn search(forward: &Forwarder, stat: &PartitionStat, count: u64, deadline: Instant) -> (u32, u64) {
    let mut search = LastEventsSearch::new(stat, count);
    while let Some(query) = search.query().filter(|_| Instant::now() < deadline) {
        match timeout_at(deadline, forward.read_batches(&[query], SEARCH_READ_BYTES, ReadSource::Leader))
            .await
            .as_deref()
        {
            Ok([Ok(read)]) if read.is_out_of_range || read.next_offset > query.offset => search.receive(read),
            _ => sleep(RETRY_AFTER).await,
        }
    }
    (stat.partition, search.offset())
}
