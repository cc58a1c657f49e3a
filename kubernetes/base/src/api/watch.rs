//! Follows a collection of objects with `kube`'s watcher, and reports its failures and its recovery.

use std::fmt::Debug;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use http::StatusCode;
use kube::runtime::watcher::{self, watcher};
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};
use weft_common::Backoff;

use super::{ApiError, client};

/// Number of objects in one response to a list request. Only one page is held unreduced.
const PAGE_OBJECTS: u32 = 250;
/// The server ends each watch after this many seconds, which must be below the client's read timeout.
const WATCH_SECONDS: u32 = 30;
const RETRY: Backoff = Backoff::doubling(Duration::from_millis(500), Duration::from_secs(10));
/// The backoff starts over after this long without a failure. A list alone proves nothing, because the watch may be forbidden.
const RETRY_RESET: Duration = Duration::from_secs(120);

/// A change of a watched collection.
#[derive(Debug, PartialEq)]
pub enum Event<T> {
    /// These objects replace all known ones.
    Listed(Vec<T>),
    /// The object was added or modified.
    Applied(T),
    /// The object was deleted.
    Deleted(T),
    /// A request failed, and will be retried. Changes may be missing until the next [`Event::Listed`].
    Failed(ApiError),
}

/// Returns the endless stream of changes to the collection that `api` selects. `reduce` keeps the needed parts of each object.
pub fn watch<K, T>(
    api: impl Fn(Client) -> Api<K> + Clone + Send + 'static,
    reduce: fn(K) -> T,
) -> BoxStream<'static, Event<T>>
where
    K: Resource + Clone + Debug + DeserializeOwned + Send + 'static,
    T: Send + 'static,
{
    let start = move || {
        let api = api.clone();
        let started = async move {
            match client().await {
                Ok(client) => changes(api(client)),
                Err(error) => futures::stream::iter([Err(error)]).boxed(),
            }
        };
        futures::stream::once(started).flatten().boxed()
    };
    follow(Box::new(start), reduce)
}

type Changes<K> = BoxStream<'static, Result<watcher::Event<K>, ApiError>>;

fn changes<K: Resource + Clone + Debug + DeserializeOwned + Send + 'static>(api: Api<K>) -> Changes<K> {
    let config = watcher::Config::default().page_size(PAGE_OBJECTS).timeout(WATCH_SECONDS);
    watcher(api, config).map(|change| change.map_err(cause)).boxed()
}

fn cause(error: watcher::Error) -> ApiError {
    use watcher::Error::{InitialListFailed, NoResourceVersion, WatchError, WatchFailed, WatchStartFailed};
    match error {
        InitialListFailed(error) | WatchStartFailed(error) | WatchFailed(error) => error.into(),
        WatchError(status) => kube::Error::Api(status).into(),
        NoResourceVersion => ApiError::Invalid(error.to_string()),
    }
}

fn follow<K: Send + 'static, T: Send + 'static>(
    start: Box<dyn Fn() -> Changes<K> + Send>,
    reduce: fn(K) -> T,
) -> BoxStream<'static, Event<T>> {
    let watch = Watch { changes: start(), start, reduce, failures: 0, failed_at: Instant::now() };
    futures::stream::unfold(watch, |mut watch| async move { Some((watch.next().await, watch)) }).boxed()
}

struct Watch<K, T> {
    start: Box<dyn Fn() -> Changes<K> + Send>,
    changes: Changes<K>,
    reduce: fn(K) -> T,
    failures: u32,
    failed_at: Instant,
}

impl<K: Send + 'static, T> Watch<K, T> {
    async fn next(&mut self) -> Event<T> {
        let mut listed = Vec::new();
        loop {
            match self.changes.next().await.expect("a watcher never ends, and is replaced after an error") {
                Ok(watcher::Event::Init) => listed.clear(),
                Ok(watcher::Event::InitApply(object)) => listed.push((self.reduce)(object)),
                Ok(watcher::Event::InitDone) => return Event::Listed(listed),
                Ok(watcher::Event::Apply(object)) => return Event::Applied((self.reduce)(object)),
                Ok(watcher::Event::Delete(object)) => return Event::Deleted((self.reduce)(object)),
                Err(error) => {
                    self.restart();
                    // The server no longer has the changes since the last version, which is routine.
                    if !error.has_status(StatusCode::GONE) {
                        return Event::Failed(error);
                    }
                }
            }
        }
    }

    /// Lists the collection again after a pause. The old watcher would resume without an event, skip an object that it cannot
    /// decode, and keep asking for a version that the server rejects.
    fn restart(&mut self) {
        if self.failed_at.elapsed() > RETRY_RESET {
            self.failures = 0;
        }
        let pause = sleep(RETRY.pause(self.failures, rand::random()));
        self.failures = self.failures.saturating_add(1);
        self.failed_at = Instant::now();

        let changes = (self.start)();
        let delayed = async move {
            pause.await;
            changes
        };
        self.changes = futures::stream::once(delayed).flatten().boxed();
    }
}

#[cfg(test)]
mod tests;
