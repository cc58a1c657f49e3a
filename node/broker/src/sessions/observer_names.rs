//! Reports connected named observers to the registry in batches, so that it records when each was last seen.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use weft_cluster_base::ids::TopicId;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{ObserverSeen, ObserversSeen};

use super::SessionManager;

/// Maximum number of names in one registry command.
const NAMES_MAX: usize = 1_000;
/// How long changes are collected before they are reported together.
const REPORT_DELAY: Duration = Duration::from_secs(1);
/// Observers that stay connected are reported again after this long without a change.
const REFRESH_AFTER: Duration = Duration::from_secs(60);

type Key = (TopicId, String);

/// The named observers of this node.
#[derive(Default)]
pub(super) struct ObserverNames {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// The number of open subscriptions for each name.
    connected: BTreeMap<Key, u32>,
    /// The observers that have connected or disconnected since the last report.
    unreported: BTreeSet<Key>,
}

/// Keeps a named observer registered until it is dropped.
pub(super) struct ObserverNameGuard {
    names: Arc<ObserverNames>,
    key: Key,
}

impl ObserverNames {
    pub(super) fn register(self: &Arc<ObserverNames>, topic: TopicId, name: String) -> ObserverNameGuard {
        let key = (topic, name);
        let mut state = self.state.lock();
        *state.connected.entry(key.clone()).or_default() += 1;
        state.unreported.insert(key.clone());
        self.changed.notify_one();
        ObserverNameGuard { names: self.clone(), key }
    }

    /// Takes the observers to report. With `all`, includes those that stayed connected without a change.
    fn take(&self, all: bool) -> Vec<ObserverSeen> {
        let mut state = self.state.lock();
        if all {
            let State { connected, unreported: news } = &mut *state;
            news.extend(connected.keys().cloned());
        }
        let unreported = std::mem::take(&mut state.unreported).into_iter();
        unreported.map(|(topic, name)| ObserverSeen { topic: topic.0, name }).collect()
    }

    fn put_back(&self, seen: &[ObserverSeen]) {
        self.state.lock().unreported.extend(seen.iter().map(|seen| (TopicId(seen.topic), seen.name.clone())));
    }
}

impl Drop for ObserverNameGuard {
    fn drop(&mut self) {
        let mut state = self.names.state.lock();
        let left = state.connected.get_mut(&self.key).map(|count| {
            *count -= 1;
            *count
        });
        if left == Some(0) {
            state.connected.remove(&self.key);
        }
        state.unreported.insert(self.key.clone());
        self.names.changed.notify_one();
    }
}

impl SessionManager {
    /// Reports named observers to the registry until shutdown.
    pub async fn report_observers(self) {
        let names = self.inner.names.clone();
        loop {
            let quiet = timeout(REFRESH_AFTER, names.changed.notified()).await.is_err();
            sleep(REPORT_DELAY).await;
            let seen = names.take(quiet);
            for seen in seen.chunks(NAMES_MAX) {
                let command = Command::ObserversSeen(ObserversSeen { seen: seen.to_vec() });
                if let Err(error) = self.propose(&self.inner.registry.node_caller(), command).await {
                    tracing::debug!(reason = error.message, "cannot report observers to the registry; will retry");
                    names.put_back(seen);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_connected_disconnected_and_remaining_observers() {
        let names = Arc::<ObserverNames>::default();
        let reported = |all| names.take(all).into_iter().map(|seen| seen.name).collect::<Vec<_>>();
        let topic = TopicId(1);
        let one = names.register(topic, "a".into());
        let again = names.register(topic, "a".into());
        let other = names.register(topic, "b".into());
        assert_eq!(reported(false), ["a", "b"]);
        assert!(reported(false).is_empty());
        drop(other);
        assert_eq!(reported(false), ["b"], "a disconnect updates the last-seen time");
        drop(one);
        assert_eq!(
            (reported(false), reported(true)),
            (vec!["a".into()], vec!["a".into()]),
            "a second connection keeps the name registered"
        );
        drop(again);
        assert_eq!((reported(false), reported(true)), (vec!["a".into()], vec![]));
    }
}
