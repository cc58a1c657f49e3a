//! The failures of one shard's outbox: which records they postpone, and how they are reported.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use weft_cluster_base::ids::{GroupId, ShardId, TopicId};
use weft_proto::internal::v1::OutboxRecord;

use super::OutboxRelay;

/// How long a failure postpones its records.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The records that a failure affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Obstacle {
    /// One record, by ID.
    Record(u64),
    /// The records of a group that are not routed yet.
    Group(u32),
    /// The records that are routed to a topic and partition.
    Destination(u32, u32),
}

impl Obstacle {
    /// Returns the obstacle that affects a record together with others.
    pub(super) fn shared_by(record: &OutboxRecord) -> Obstacle {
        record.place.map_or(Obstacle::Group(record.group), |place| Obstacle::Destination(place.topic, place.partition))
    }
}

/// The current obstacles of a shard's outbox.
pub(super) struct Obstacles<'a> {
    relay: &'a OutboxRelay,
    shard: ShardId,
    /// The time of the next try, and the subject under which the failure is reported.
    current: BTreeMap<Obstacle, (Instant, String)>,
}

impl<'a> Obstacles<'a> {
    pub(super) fn new(relay: &'a OutboxRelay, shard: ShardId) -> Self {
        Obstacles { relay, shard, current: BTreeMap::new() }
    }

    /// Whether a record must wait for its next try.
    pub(super) fn postpones(&self, record: &OutboxRecord) -> bool {
        let waits = |obstacle| self.current.get(obstacle).is_some_and(|(until, _)| Instant::now() < *until);
        [Obstacle::Record(record.id), Obstacle::shared_by(record)].iter().any(waits)
    }

    /// Whether a record failed for a reason of its own.
    pub(super) fn has_failed(&self, record: &OutboxRecord) -> bool {
        self.current.contains_key(&Obstacle::Record(record.id))
    }

    /// Postpones the records that a failure of `record` affects, and reports the failure.
    pub(super) fn add(&mut self, obstacle: Obstacle, record: &OutboxRecord, error: &anyhow::Error) {
        let now = Instant::now();
        let subject = match self.current.get(&obstacle) {
            // The first failure of a turn is the cause of the others.
            Some((until, _)) if now < *until => return,
            Some((_, subject)) => subject.clone(),
            None => self.subject(obstacle, record),
        };
        self.relay.metrics.failed.inc();
        self.relay.shards.stalls().failed(&subject, &format!("{error:#}"));
        self.current.insert(obstacle, (now + RETRY_AFTER, subject));
    }

    /// Records that an obstacle is gone.
    pub(super) fn remove(&mut self, obstacle: Obstacle) {
        if let Some((_, subject)) = self.current.remove(&obstacle) {
            self.relay.shards.stalls().recovered(&subject);
        }
    }

    fn subject(&self, obstacle: Obstacle, record: &OutboxRecord) -> String {
        let registry = self.relay.forward.view().registry.clone();
        let topic = registry.topic_by_id(TopicId(record.topic));
        let topic =
            topic.map_or_else(|| record.topic.to_string(), |topic| format!("{}/{}", topic.namespace, topic.name));
        let group = registry.group_by_id(GroupId(record.group));
        let group = group.map_or_else(|| record.group.to_string(), |group| group.name.clone());
        let detail = match obstacle {
            Obstacle::Record(_) => format!(", event {}/{}", record.partition, record.offset),
            Obstacle::Group(_) => String::new(),
            Obstacle::Destination(_, partition) => format!(", to partition {partition}"),
        };
        format!("dead letters of group {group} of topic {topic} (shard {}{detail})", self.shard)
    }
}

/// The outbox is empty, or another node drains it now.
impl Drop for Obstacles<'_> {
    fn drop(&mut self) {
        self.current.values().for_each(|(_, subject)| self.relay.shards.stalls().recovered(subject));
    }
}
