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

/// Names of one command.
const NAMES_MAX: usize = 1_000;
/// What comes and goes meanwhile is told together.
const GATHER: Duration = Duration::from_secs(1);
/// Who stays connected is told again after this.
const AGAIN_AFTER: Duration = Duration::from_secs(60);

type Key = (TopicId, String);

/// The named observers of this node.
#[derive(Default)]
pub(super) struct Names {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// How often each is connected.
    here: BTreeMap<Key, u32>,
    /// Those that have come or gone since the registry was told.
    news: BTreeSet<Key>,
}

/// A named observer's place; dropped, it has gone.
pub(super) struct Named {
    names: Arc<Names>,
    key: Key,
}

impl Names {
    pub(super) fn enter(self: &Arc<Names>, topic: TopicId, name: String) -> Named {
        let key = (topic, name);
        let mut state = self.state.lock();
        *state.here.entry(key.clone()).or_default() += 1;
        state.news.insert(key.clone());
        self.changed.notify_one();
        Named { names: self.clone(), key }
    }

    /// What is to be told; `all`: of those who stay, too.
    fn take(&self, all: bool) -> Vec<ObserverSeen> {
        let mut state = self.state.lock();
        if all {
            let State { here, news } = &mut *state;
            news.extend(here.keys().cloned());
        }
        let told = std::mem::take(&mut state.news).into_iter();
        told.map(|(topic, name)| ObserverSeen { topic: topic.0, name }).collect()
    }

    fn put_back(&self, seen: &[ObserverSeen]) {
        self.state.lock().news.extend(seen.iter().map(|seen| (TopicId(seen.topic), seen.name.clone())));
    }
}

impl Drop for Named {
    fn drop(&mut self) {
        let mut state = self.names.state.lock();
        let left = state.here.get_mut(&self.key).map(|count| {
            *count -= 1;
            *count
        });
        if left == Some(0) {
            state.here.remove(&self.key);
        }
        state.news.insert(self.key.clone());
        self.names.changed.notify_one();
    }
}

impl SessionManager {
    /// Reports named observers to the registry until shutdown.
    pub async fn keep_names(self) {
        let names = self.inner.names.clone();
        loop {
            let quiet = timeout(AGAIN_AFTER, names.changed.notified()).await.is_err();
            sleep(GATHER).await;
            let seen = names.take(quiet);
            for seen in seen.chunks(NAMES_MAX) {
                let command = Command::ObserversSeen(ObserversSeen { seen: seen.to_vec() });
                if let Err(refused) = self.propose(&self.inner.registry.own(), command).await {
                    tracing::debug!(reason = refused.message, "the registry is told later who observes");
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
    fn who_comes_goes_and_stays_is_told() {
        let names = Arc::<Names>::default();
        let told = |all| names.take(all).into_iter().map(|seen| seen.name).collect::<Vec<_>>();
        let topic = TopicId(1);
        let one = names.enter(topic, "a".into());
        let again = names.enter(topic, "a".into());
        let other = names.enter(topic, "b".into());
        assert_eq!(told(false), ["a", "b"]);
        assert!(told(false).is_empty());
        drop(other);
        assert_eq!(told(false), ["b"], "when it was here last");
        drop(one);
        assert_eq!((told(false), told(true)), (vec!["a".into()], vec!["a".into()]), "it is still here, by another");
        drop(again);
        assert_eq!((told(false), told(true)), (vec!["a".into()], vec![]));
    }
}
