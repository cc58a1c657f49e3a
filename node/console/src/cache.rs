//! A short-lived cache of backend results. Without it, a live page would repeat expensive requests every two seconds.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{Backend, Viewer};

/// Maximum number of cached results. At the limit, the cache is cleared.
const ENTRIES_MAX: usize = 100;

/// Recent results by principal, namespace and request. The principal is part of the key because viewers have different
/// permissions.
pub(crate) struct ViewerCache<T>(Mutex<BTreeMap<[String; 3], (Instant, T)>>);

impl<T> Default for ViewerCache<T> {
    fn default() -> ViewerCache<T> {
        ViewerCache(Mutex::default())
    }
}

impl<T: Clone> ViewerCache<T> {
    /// Returns the cached result if it is younger than `ttl`. Otherwise awaits `fetch` and caches its result.
    pub(crate) async fn get_or_fetch(
        &self,
        backend: &dyn Backend,
        (namespace, request): (&str, &str),
        ttl: Duration,
        fetch: impl Future<Output = T>,
    ) -> T {
        let principal = if let Viewer::SignedIn(name) = backend.viewer() { name.to_string() } else { String::new() };
        let key = [principal, namespace.to_owned(), request.to_owned()];
        if let Some((at, value)) = self.0.lock().get(&key)
            && at.elapsed() < ttl
        {
            return value.clone();
        }
        let value = fetch.await;
        let mut entries = self.0.lock();
        if entries.len() >= ENTRIES_MAX {
            entries.clear();
        }
        entries.insert(key, (Instant::now(), value.clone()));
        value
    }
}
