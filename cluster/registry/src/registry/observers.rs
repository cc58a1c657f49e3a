//! Named observers: which have observed a topic, and when they were last seen.

use std::sync::Arc;

use weft_cluster_base::ids::TopicId;
use weft_proto::internal::v1::{ObserverRecord, ObserversSeen};

use super::apply::{CommandResult, DONE};
use super::limits::OBSERVERS_PER_TOPIC_MAX;
use super::{State, names};

/// A topic and a name.
pub(super) type Key = (TopicId, String);

impl State {
    /// The named observers of a topic, by name.
    pub fn observers_of(&self, topic: TopicId) -> impl Iterator<Item = &ObserverRecord> {
        let of_topic = self.observers.range((topic, String::new())..).take_while(move |((of, _), _)| *of == topic);
        of_topic.map(|(_, record)| &**record)
    }

    /// Records the observers that are connected. Silently skips deleted topics and invalid names, because no client
    /// waits for the result. If a topic is at its limit, evicts the least recently seen observer.
    pub(super) fn observers_seen(&mut self, command: &ObserversSeen) -> CommandResult {
        for seen in &command.seen {
            let topic = TopicId(seen.topic);
            if self.topic_by_id(topic).is_none() || names::check("observer", &seen.name).is_err() {
                continue;
            }
            let known = self.observers.get(&(topic, seen.name.clone()));
            let created_ms = known.map_or(self.log_time.0, |record| record.created_ms);
            if known.is_none() && self.observers_of(topic).count() >= OBSERVERS_PER_TOPIC_MAX {
                let away =
                    self.observers_of(topic).min_by_key(|record| record.seen_ms).map(|record| record.name.clone());
                away.map(|name| self.observers.remove(&(topic, name)));
            }
            let name = seen.name.clone();
            let seen_ms = self.log_time.0;
            self.put_observer(ObserverRecord { topic: seen.topic, name, created_ms, seen_ms });
        }
        DONE
    }

    /// Returns whether the observer was already present.
    pub(super) fn put_observer(&mut self, observer: ObserverRecord) -> bool {
        let key = (TopicId(observer.topic), observer.name.clone());
        self.observers.insert(key, Arc::new(observer)).is_some()
    }

    pub(super) fn forget_observers(&mut self, topic: TopicId) {
        let names: Vec<String> = self.observers_of(topic).map(|record| record.name.clone()).collect();
        for name in names {
            self.observers.remove(&(topic, name));
        }
    }
}
