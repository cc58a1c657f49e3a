//! Fetches the registry's commit index.
//!
//! A service may just have been registered through another node. This node can report it as unknown only after applying
//! everything committed.

use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;

use futures::FutureExt;
use futures::future::Shared;
use weft_host::BoxFuture;
use weft_proto::v1::Error;

type Index = Result<u64, Error>;

/// Requests the commit index from the registry's leader.
pub type CommitIndexSource = Arc<dyn Fn() -> BoxFuture<'static, Index> + Send + Sync>;

/// Coalesces commit index queries to the registry's leader, so that one is in flight however many calls wait.
pub(crate) struct CommitIndexFetcher {
    newest: CommitIndexSource,
    last: Mutex<IndexQuery>,
}

#[derive(Default)]
struct IndexQuery {
    number: u64,
    response: Option<Shared<BoxFuture<'static, Index>>>,
}

impl CommitIndexFetcher {
    pub(crate) fn new(newest: CommitIndexSource) -> CommitIndexFetcher {
        CommitIndexFetcher { newest, last: Mutex::default() }
    }

    /// Returns a commit index from a query that started after this call.
    pub(crate) async fn index(&self) -> Index {
        let before = self.lock().number;
        loop {
            let (number, response) = self.current_query(before);
            let index = response.await;
            if number > before {
                return index;
            }
        }
    }

    /// Returns the last query if it is newer than number `before` or still in flight. Otherwise starts a new one.
    fn current_query(&self, before: u64) -> (u64, Shared<BoxFuture<'static, Index>>) {
        let mut last = self.lock();
        match &last.response {
            Some(response) if last.number > before || response.peek().is_none() => (last.number, response.clone()),
            _ => {
                let response = (self.newest)().shared();
                *last = IndexQuery { number: last.number + 1, response: Some(response.clone()) };
                (last.number, response)
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, IndexQuery> {
        self.last.lock()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::{AtomicU64, Ordering};

    use futures::future::join_all;
    use futures::poll;
    use tokio::sync::Semaphore;

    use super::*;

    #[tokio::test]
    async fn coalesces_queries_and_never_returns_stale_index() {
        let queries = Arc::new(AtomicU64::new(0));
        let answers = Arc::new(Semaphore::new(0));
        let count = queries.clone();
        let permits = answers.clone();
        let fetcher = CommitIndexFetcher::new(Arc::new(move || {
            let number = count.fetch_add(1, Ordering::Relaxed) + 1;
            let permits = permits.clone();
            Box::pin(async move {
                permits.acquire().await.expect("it stays open").forget();
                Ok(number)
            })
        }));
        let mut first = pin!(fetcher.index());
        assert!(poll!(&mut first).is_pending());
        // The first query is already in flight, so its result may be too old for these calls.
        let mut later = pin!(join_all((0..1_000).map(|_| fetcher.index())));
        assert!(poll!(&mut later).is_pending());
        answers.add_permits(1_000);
        assert_eq!(first.await, Ok(1));
        assert!(later.await.iter().all(|index| index.as_ref().is_ok_and(|index| *index > 1)));
        let count = queries.load(Ordering::Relaxed);
        assert!(count < 10, "{count} queries for 1,001 calls");
        assert_eq!(fetcher.index().await, Ok(count + 1));
    }
}
