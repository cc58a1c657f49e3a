//! Remembers the nodes' IP addresses, so that an outage of DNS does not close the mesh to a workload that needs no DNS itself.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

/// How long a lookup may take if there is an earlier result. It leaves most of the connect timeout for the connection.
const LOOKUP_WAIT: Duration = Duration::from_millis(500);
/// The pause after a slow or failed lookup. Each one occupies a thread until the resolver gives up.
const PAUSE: Duration = Duration::from_secs(5);
/// As many as a cluster has nodes.
const NAMES_MAX: usize = 1_000;

#[derive(Default)]
pub(crate) struct LastLookups(Mutex<BTreeMap<String, Lookup>>);

#[derive(Clone)]
struct Lookup {
    addresses: Vec<SocketAddr>,
    paused_until: Instant,
}

impl LastLookups {
    /// Returns the result of `lookup`, or the last one for `name` if it is slow or fails.
    pub(crate) async fn resolve(
        &self,
        name: &str,
        lookup: impl Future<Output = io::Result<Vec<SocketAddr>>>,
    ) -> io::Result<Vec<SocketAddr>> {
        let last = self.0.lock().get(name).cloned();
        let found = match last {
            None => lookup.await?,
            Some(last) if Instant::now() < last.paused_until => return Ok(last.addresses),
            Some(last) => match timeout(LOOKUP_WAIT, lookup).await {
                Ok(Ok(found)) => found,
                Ok(Err(_)) | Err(_) => {
                    if let Some(known) = self.0.lock().get_mut(name) {
                        known.paused_until = Instant::now() + PAUSE;
                    }
                    return Ok(last.addresses);
                }
            },
        };

        let mut known = self.0.lock();
        if known.len() >= NAMES_MAX {
            known.pop_first();
        }
        known.insert(name.to_owned(), Lookup { addresses: found.clone(), paused_until: Instant::now() });
        Ok(found)
    }

    /// Makes the next lookup take as long as it needs. A node that has restarted may have another address.
    pub(crate) fn forget(&self, name: &str) {
        self.0.lock().remove(name);
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_or_failed_lookup_gives_the_last_result() {
        let addresses = |host| vec![SocketAddr::from(([192, 0, 2, host], 7400))];
        let failure = || ready(Err(io::ErrorKind::NotFound.into()));
        let lookups = LastLookups::default();
        for host in [1, 2] {
            assert_eq!(lookups.resolve("node", ready(Ok(addresses(host)))).await.expect("an address"), addresses(host));
        }
        assert_eq!(lookups.resolve("node", failure()).await.expect("an address"), addresses(2));
        assert_eq!(lookups.resolve("node", ready(Ok(addresses(3)))).await.expect("an address"), addresses(2));
        tokio::time::sleep(PAUSE).await;
        assert_eq!(lookups.resolve("node", pending()).await.expect("an address"), addresses(2));
        lookups.forget("node");
        assert!(lookups.resolve("node", failure()).await.is_err());
    }
}
