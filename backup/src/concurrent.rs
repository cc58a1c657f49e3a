//! Runs many small requests concurrently.
//!
//! A cluster can have 200,000 definitions. One at a time, each would wait for its own round trip or commit.

use futures::{StreamExt, TryStreamExt, stream};

use crate::error::Error;

/// Maximum number of requests in progress in one call of [`try_all`].
const CONCURRENT_REQUESTS_MAX: usize = 32;

/// Returns the results of `requests` in their order, or the first error.
pub(crate) async fn try_all<T>(
    requests: impl IntoIterator<Item = impl Future<Output = Result<T, Error>>>,
) -> Result<Vec<T>, Error> {
    stream::iter(requests).buffered(CONCURRENT_REQUESTS_MAX).try_collect().await
}

/// Maximum number of changes in progress in one call of [`commit_all`]. Concurrent changes share their commits.
pub(crate) const CONCURRENT_CHANGES_MAX: usize = 256;

/// Like [`try_all`], for requests that are small changes of the cluster.
pub(crate) async fn commit_all<T>(
    changes: impl IntoIterator<Item = impl Future<Output = Result<T, Error>>>,
) -> Result<Vec<T>, Error> {
    stream::iter(changes).buffered(CONCURRENT_CHANGES_MAX).try_collect().await
}

/// Maximum number of partitions that are copied or verified concurrently. Each holds at most one object, one batch and
/// its prefetched data in memory, in total less than 300 MiB.
pub(crate) const CONCURRENT_PARTITIONS_MAX: usize = 8;

/// Runs slow work, such as hashing an object, on a blocking thread so that it does not stall connections.
pub(crate) async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("the work does not panic, and is never aborted")
}

/// Runs work that hashes `bytes`. Small objects are hashed in place, which keeps simulated backups deterministic.
pub(crate) async fn run_hashing<T: Send + 'static>(bytes: usize, work: impl FnOnce() -> T + Send + 'static) -> T {
    const IN_PLACE_BYTES_MAX: usize = 1 << 20;
    if bytes <= IN_PLACE_BYTES_MAX { work() } else { run_blocking(work).await }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn overlaps_a_bounded_number_of_requests_and_keeps_their_order() {
        let (running, peak) = (Cell::new(0), Cell::new(0));
        let request = async |number: usize| {
            running.set(running.get() + 1);
            peak.set(peak.get().max(running.get()));
            for _ in 0..=number % 3 {
                tokio::task::yield_now().await;
            }
            running.set(running.get() - 1);
            Ok(number)
        };
        let results = try_all((0..100).map(&request)).await.expect("no request fails");
        assert_eq!(results, Vec::from_iter(0..100));
        assert_eq!(peak.get(), CONCURRENT_REQUESTS_MAX);
    }
}
