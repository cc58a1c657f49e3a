//! The processes that share an instance's lease, such as the workers of a server that listen on one socket.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64;

/// Maximum number of holders that are tracked for one instance. A further one replaces the one that expires first.
pub const HOLDERS_MAX: usize = 256;

/// Identifies one of the processes that have registered an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Holder {
    /// Never 0.
    pub id: u64,
    /// Whether the client chose the identity. Otherwise it is only a connection, which may belong to an operator.
    pub is_named: bool,
}

impl Holder {
    /// Returns the holder that a client has named.
    pub fn named(name: &[u8]) -> Holder {
        Holder { id: xxh3_64(name).max(1), is_named: true }
    }

    /// Returns the holder for a client that has named none.
    pub fn of_connection(remote: SocketAddr) -> Holder {
        Holder { is_named: false, ..Holder::named(remote.to_string().as_bytes()) }
    }
}

/// The expiry of each holder of one instance, on the clock of the leases.
#[derive(Debug, Default)]
pub(super) struct Holders(BTreeMap<u64, Duration>);

impl Holders {
    pub(super) fn renew(&mut self, now: Duration, holder: u64, ttl: Duration) {
        self.0.retain(|_, end| *end > now);
        self.0.insert(holder, now + ttl);
        if self.0.len() > HOLDERS_MAX
            && let Some((&first, _)) = self.0.iter().min_by_key(|(_, end)| **end)
        {
            self.0.remove(&first);
        }
    }

    /// Removes a holder, and returns whether the instance must stay for the others.
    ///
    /// A connection that holds no lease is not one of the instance's processes, so it removes the instance for all of them.
    pub(super) fn release(&mut self, now: Duration, holder: Holder) -> bool {
        let was_holder = self.0.remove(&holder.id).is_some();
        (was_holder || holder.is_named) && self.live(now).next().is_some()
    }

    pub(super) fn live(&self, now: Duration) -> impl Iterator<Item = u64> {
        self.0.iter().filter(move |(_, end)| **end > now).map(|(holder, _)| *holder)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(10);

    fn named(id: u64) -> Holder {
        Holder { id, is_named: true }
    }

    fn held_by(ids: impl IntoIterator<Item = u64>) -> Holders {
        let mut holders = Holders::default();
        for id in ids {
            holders.renew(Duration::from_millis(id), id, TTL);
        }
        holders
    }

    #[test]
    fn only_the_last_holder_removes_the_instance() {
        let mut holders = held_by([1, 2, 1]);
        assert!(holders.release(TTL / 2, named(1)));
        assert!(holders.release(TTL / 2, named(1)), "a retry changes nothing");
        assert!(!holders.release(TTL / 2, named(2)));
    }

    #[test]
    fn a_crashed_holder_keeps_the_instance_only_until_it_expires() {
        let mut holders = held_by([1]);
        holders.renew(TTL, 2, TTL);
        assert!(!holders.release(TTL + TTL / 2, named(2)));
    }

    #[test]
    fn an_unknown_connection_removes_the_instance() {
        let connection = |id| Holder { id, is_named: false };
        assert!(held_by([1, 2]).release(TTL / 2, connection(1)));
        assert!(!held_by([1, 2]).release(TTL / 2, connection(3)));
    }

    #[test]
    fn keeps_the_latest_holders_up_to_the_limit() {
        let count = HOLDERS_MAX as u64 + 5;
        assert!(held_by(1..=count).live(TTL / 2).eq(6..=count));
    }
}
