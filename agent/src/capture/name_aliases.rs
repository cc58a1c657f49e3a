//! Finds the aliases whose host names resolve to an address. A redirected connection has only the address, and only this host knows
//! what a name means to its workload.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared, join_all};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use weft_host::Host;

/// How long a name's addresses are cached.
const LOOKUP_TTL: Duration = Duration::from_secs(5);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of aliases that are reported for one address. They must fit into a tunnel's request.
const MATCHES_MAX: usize = 16;

type Addresses = Shared<BoxFuture<'static, Vec<SocketAddr>>>;

/// The aliases with a host name, each with its last lookup.
#[derive(Default)]
pub(crate) struct NameAliases(Mutex<BTreeMap<String, Option<Lookup>>>);

struct Lookup {
    addresses: Addresses,
    started_at: Instant,
}

impl NameAliases {
    /// Replaces the aliases. Those that stay keep their addresses.
    pub(crate) fn replace(&self, aliases: Vec<String>) {
        let mut lookups = self.0.lock();
        let mut previous = std::mem::take(&mut *lookups);
        for alias in aliases {
            let lookup = previous.remove(&alias).flatten();
            lookups.insert(alias, lookup);
        }
    }

    /// Returns the aliases that resolve to `address`. Only those with its port are looked up.
    pub(crate) async fn resolving_to(&self, host: &Arc<dyn Host>, address: SocketAddr) -> Vec<String> {
        let (aliases, lookups): (Vec<String>, Vec<Addresses>) =
            self.lookups(host, &format!(":{}", address.port())).into_iter().unzip();
        let resolved = aliases.into_iter().zip(join_all(lookups).await);
        let matching = resolved.filter(|(_, addresses)| addresses.contains(&address));
        matching.map(|(alias, _)| alias).take(MATCHES_MAX).collect()
    }

    /// Returns the addresses of all aliases.
    pub(crate) async fn addresses(&self, host: &Arc<dyn Host>) -> Vec<SocketAddr> {
        join_all(self.lookups(host, "").into_iter().map(|(_, addresses)| addresses)).await.concat()
    }

    fn lookups(&self, host: &Arc<dyn Host>, suffix: &str) -> Vec<(String, Addresses)> {
        let mut lookups = Vec::new();
        for (alias, last) in self.0.lock().iter_mut().filter(|(alias, _)| alias.ends_with(suffix)) {
            let lookup = match last.take() {
                Some(lookup) if lookup.started_at.elapsed() < LOOKUP_TTL => lookup,
                expired => {
                    let previous = expired.and_then(|lookup| lookup.addresses.peek().cloned()).unwrap_or_default();
                    let addresses = resolve(host.clone(), alias.clone(), previous).boxed().shared();
                    Lookup { addresses, started_at: Instant::now() }
                }
            };
            lookups.push((alias.clone(), lookup.addresses.clone()));
            *last = Some(lookup);
        }
        lookups
    }
}

/// Returns `previous` if the lookup fails, because the workload may have cached those addresses.
async fn resolve(host: Arc<dyn Host>, alias: String, previous: Vec<SocketAddr>) -> Vec<SocketAddr> {
    match timeout(LOOKUP_TIMEOUT, host.resolve(&alias)).await {
        Ok(Ok(addresses)) => return addresses,
        Ok(Err(error)) => tracing::debug!(alias, %error, "cannot resolve an alias"),
        Err(_) => tracing::warn!(alias, "the lookup of an alias timed out; using its last known addresses"),
    }
    previous
}
