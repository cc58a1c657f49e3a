//! Counts client connections per namespace, for quotas.
//!
//! Every request names its own namespace, so a connection counts towards the namespace of its first request, until it
//! is closed.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::{Mutex, MutexGuard};

/// How many connections to this node count for each namespace. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Connections(Arc<Mutex<BTreeMap<Arc<str>, u64>>>);

impl Connections {
    /// Registers a connection. It does not count towards any namespace yet.
    pub fn open(&self) -> Connection {
        Connection(Arc::new(Open { all: self.clone(), namespace: OnceLock::new() }))
    }

    /// Returns the number of connections that count toward a namespace.
    pub fn count(&self, namespace: &str) -> u64 {
        self.lock().get(namespace).copied().unwrap_or_default()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Arc<str>, u64>> {
        self.0.lock()
    }
}

/// An open connection. It stops counting when it is dropped.
#[derive(Debug)]
pub struct Connection(Arc<Open>);

impl Connection {
    /// Returns the handle that the connection's requests carry.
    pub fn via(&self) -> ConnectionHandle {
        ConnectionHandle(Arc::downgrade(&self.0))
    }
}

#[derive(Debug)]
struct Open {
    all: Connections,
    /// Set while `all` is locked.
    namespace: OnceLock<Arc<str>>,
}

impl Drop for Open {
    fn drop(&mut self) {
        let Some(namespace) = self.namespace.get() else { return };
        let mut counts = self.all.lock();
        let left = counts.get(namespace).map_or(0, |count| count - 1);
        match left {
            0 => counts.remove(namespace),
            left => counts.insert(namespace.clone(), left),
        };
    }
}

/// A weak handle to a request's connection. Empty for a node's own requests, and after the connection is closed. Cheap
/// to clone.
#[derive(Clone, Debug, Default)]
pub struct ConnectionHandle(Weak<Open>);

impl ConnectionHandle {
    /// Whether there is a connection that counts for no namespace yet.
    pub fn is_new(&self) -> bool {
        self.0.upgrade().is_some_and(|open| open.namespace.get().is_none())
    }

    /// Returns all connections of the node, unless this one has ended or the request has none.
    pub fn connections(&self) -> Option<Connections> {
        self.0.upgrade().map(|open| open.all.clone())
    }

    /// Counts a new connection towards a namespace. Returns false if `max` others already count, and the connection
    /// then stays new.
    pub fn count_for(&self, namespace: &str, max: u64) -> bool {
        let Some(open) = self.0.upgrade() else { return true };
        let mut counts = open.all.lock();
        // Another of its requests may have been faster.
        if open.namespace.get().is_some() {
            return true;
        }
        let count = counts.get(namespace).copied().unwrap_or_default();
        if count >= max {
            return false;
        }
        let namespace = open.namespace.get_or_init(|| namespace.into());
        counts.insert(namespace.clone(), count + 1);
        true
    }
}

impl PartialEq for ConnectionHandle {
    fn eq(&self, other: &ConnectionHandle) -> bool {
        self.0.ptr_eq(&other.0)
    }
}

impl Eq for ConnectionHandle {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_counts_for_the_first_namespace_that_it_uses_until_it_ends() {
        let all = Connections::default();
        let [first, second, other] = [all.open(), all.open(), all.open()];
        assert!(first.via().is_new() && first.via().count_for("shop", 1));
        assert!(!first.via().is_new() && first.via().count_for("bank", 0), "it counts once");
        assert!(!second.via().count_for("shop", 1) && second.via().is_new(), "there is one");
        assert!(other.via().count_for("bank", 1), "each namespace has its own");
        let of_first = first.via();
        drop(first);
        assert!(!of_first.is_new() && of_first.count_for("shop", 0), "requests of a closed connection do not count");
        assert!(second.via().count_for("shop", 1), "the first one has ended");
        drop((second, other));
        assert!(all.lock().is_empty());
        assert!(
            !ConnectionHandle::default().is_new() && ConnectionHandle::default().count_for("shop", 0),
            "nodes have none"
        );
    }
}
