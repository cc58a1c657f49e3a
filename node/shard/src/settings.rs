//! Copies topic and group settings from the registry into a shard, through the shard's own commands.

use std::collections::BTreeSet;

use weft_cluster_base::ids::{GroupId, PartitionId, ScheduleId, ShardId, TopicId};
use weft_cluster_events::shard::{Partition, State};
use weft_cluster_registry::registry::{self, schedule_partition};
use weft_proto::internal::v1::{
    DropGroup, DropTopic, GroupRecord, PutGroup, PutPartition, PutSchedule, ShardEntry, TopicRecord,
};
use weft_proto::v1::WriteMode;

/// The maximum number of settings per proposal. The rest go into the next one.
pub(super) const SETTINGS_MAX: usize = 1024;

/// Adds to `entry` the changes that the shard needs to match the registry's topics, groups and schedules. Returns their
/// number. If that is `SETTINGS_MAX` or more, there may be further changes.
///
/// `synced` is an earlier registry state that the shard is known to match. If it is given, only the differences are
/// examined, because a cluster may have 100,000 topics and this runs for each one that is created.
pub(super) fn add(
    entry: &mut ShardEntry,
    registry: &registry::State,
    synced: Option<&registry::State>,
    shard: ShardId,
    state: &State,
) -> usize {
    let count = |entry: &ShardEntry| {
        let schedules = entry.timed.as_ref().map_or(0, |timed| timed.put_schedules.len() + timed.drop_schedules.len());
        entry.put_partitions.len()
            + entry.put_groups.len()
            + entry.drop_topics.len()
            + entry.drop_groups.len()
            + schedules
            + usize::from(entry.write_mode.is_some())
    };
    let before = count(entry);
    let mode = registry.write_mode();
    // A registry from before a mirror's reversal would end the mirroring of its partitions.
    if mode.reversed_index < state.write_mode().reversed_index {
        return 0;
    }
    entry.write_mode = Some(mode).filter(|mode| mode.index > state.write_mode().index);
    if mode.reversed_index > state.write_mode().reversed_index {
        let unmirrored = registry.topics_all().filter(|topic| topic.mirror.is_none());
        entry.unmirrored_topics = unmirrored.map(|topic| topic.id).collect();
    }
    let synced = synced.filter(|synced| synced.write_mode() == mode);
    // A previous leader may have added a topic that was created and deleted between the two registry states. That case
    // needs a full scan.
    let topics = match synced.filter(|synced| !registry.has_forgotten_since(synced)) {
        Some(synced) => registry.topics_since(synced),
        None => {
            let here = state.partitions().map(|(id, _)| id.topic);
            registry.topics_of_shard(shard).map(|topic| TopicId(topic.id)).chain(here).collect()
        }
    };
    for topic in topics {
        if count(entry) - before >= SETTINGS_MAX {
            break;
        }
        // Drop only topics that the registry knows to be deleted, because a lagging copy lacks the newest topics.
        if registry.topic_gone(topic) {
            let is_here = state.partitions_of(topic).next().is_some();
            entry.drop_topics.extend(is_here.then_some(DropTopic { topic: topic.0 }));
        } else if !state.dropped(topic) {
            add_topic(entry, registry, shard, state, topic);
        }
    }
    drop_schedules(entry, registry, state);
    count(entry) - before
}

fn add_topic(entry: &mut ShardEntry, registry: &registry::State, shard: ShardId, state: &State, id: TopicId) {
    let Some(record) = registry.topic_by_id(id) else { return };
    let topic = id.0;
    let is_mirrored = record.mirror.is_some();
    let ours: Vec<PartitionId> = registry.partitions_of_topic(shard, id).collect();
    for partition in &ours {
        let known = state.partition(*partition);
        let TopicRecord { dedup_window_ms, retention, offset_floor, .. } = *record;
        // Only admission enforces a lowered limit. Delayed events and schedules that were accepted earlier must still be stored.
        let event_bytes_max = record.event_bytes_max.max(record.event_bytes_peak);
        let differs = |known: &Partition| {
            event_bytes_max != 0 && known.event_bytes_max() != event_bytes_max
                || known.dedup_window_ms() != dedup_window_ms
                || *known.retention() != retention.unwrap_or_default()
                || known.is_mirrored() && !is_mirrored
        };
        if known.is_none_or(differs) {
            let partition = partition.index;
            let put = PutPartition {
                topic,
                partition,
                event_bytes_max,
                dedup_window_ms,
                retention,
                offset_floor,
                is_mirrored,
            };
            entry.put_partitions.push(put);
        }
    }
    // An added partition gets its groups in the entry that creates it, so even those that start at "now" miss none of its events.
    for group in registry.groups_of(id) {
        let mut settings = group.settings.clone().unwrap_or_default();
        if is_mirrored || registry.write_mode().mode() >= WriteMode::Draining {
            settings.paused = Some(true);
        }
        let has = |partition: &PartitionId| state.partition(*partition)?.group(GroupId(group.id));
        if ours.iter().any(|partition| has(partition).is_none_or(|known| known.settings != settings)) {
            let GroupRecord { id, start, ack_deadline_ms, .. } = *group;
            entry.put_groups.push(PutGroup { topic, group: id, start, ack_deadline_ms, settings: Some(settings) });
        }
    }
    for schedule in registry.schedules_of(id) {
        let target = schedule_partition(schedule, record);
        if ours.contains(&target) && !state.schedules().knows(ScheduleId(schedule.id)) {
            let put = PutSchedule { schedule: schedule.id, topic, partition: target.index };
            entry.timed.get_or_insert_default().put_schedules.push(put);
        }
    }
    let known = ours.iter().filter_map(|partition| state.partition(*partition)).flat_map(|known| known.groups());
    let gone: BTreeSet<u32> =
        known.map(|(group, _)| group).filter(|id| registry.group_gone(*id)).map(|id| id.0).collect();
    entry.drop_groups.extend(gone.into_iter().map(|group| DropGroup { topic, group }));
}

fn drop_schedules(entry: &mut ShardEntry, registry: &registry::State, state: &State) {
    let gone = state.schedules().iter().map(|(id, _)| id).filter(|id| registry.schedule_gone(*id));
    let gone: Vec<u32> = gone.map(|id| id.0).collect();
    if !gone.is_empty() {
        entry.timed.get_or_insert_default().drop_schedules.extend(gone);
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use weft_cluster_base::ids::LogPosition;
    use weft_cluster_events::shard::Outcome;
    use weft_proto::internal::v1::RegistryState;

    use super::*;

    /// A registry with one shard that has assigned topic IDs up to 9. Each topic in `ids` has two partitions.
    fn with_topics(ids: RangeInclusive<u32>) -> registry::State {
        let topic = |id| {
            let namespace = "default".into();
            let name = format!("t{id}");
            TopicRecord { id, namespace, name, partitions: 2, ..TopicRecord::default() }
        };
        let topics = ids.map(topic).collect();
        let state =
            RegistryState { cluster_id: 1, shards_total: 1, next_topic_id: 10, topics, ..RegistryState::default() };
        registry::State::from_proto(state).expect("a good state")
    }

    fn lacking(registry: &registry::State, synced: Option<&registry::State>, shard: &State) -> ShardEntry {
        let mut entry = ShardEntry::default();
        add(&mut entry, registry, synced, ShardId(0), shard);
        entry
    }

    #[test]
    fn examines_only_changed_topics() {
        let before = with_topics(1..=3);
        let now = with_topics(2..=4);
        let put = |entry: &ShardEntry| entry.put_partitions.iter().map(|put| put.topic).collect::<Vec<_>>();
        let mut shard = State::default();
        let first = lacking(&before, None, &shard);
        assert_eq!(put(&first), [1, 1, 2, 2, 3, 3]);
        assert_eq!(put(&lacking(&now, Some(&before), &shard)), [4, 4], "unchanged topics are not examined");

        let mut apply = |index, entry| {
            let at = LogPosition { term: 1, index };
            shard.apply(at, entry, &mut Outcome::default()).expect("it holds no batches");
            shard.clone()
        };
        let shard = apply(1, first);
        let next = lacking(&now, Some(&before), &shard);
        assert_eq!((put(&next), &next.drop_topics[..]), (vec![4, 4], &[DropTopic { topic: 1 }][..]));
        assert_eq!(lacking(&now, None, &shard), next, "a full scan finds the same");
        assert_eq!(lacking(&now, None, &apply(2, next)), ShardEntry::default());
    }

    #[test]
    fn drops_deleted_topic_known_only_to_previous_leader() {
        let ahead = with_topics(1..=4);
        let now = with_topics(1..=3);
        let behind = RegistryState { next_topic_id: 4, ..now.to_proto() };
        let behind = registry::State::from_proto(behind).expect("a good state");
        let mut shard = State::default();
        let first = lacking(&ahead, None, &shard);
        let at = LogPosition { term: 1, index: 1 };
        shard.apply(at, first, &mut Outcome::default()).expect("it holds no batches");
        assert_eq!(lacking(&behind, None, &shard), ShardEntry::default(), "topic 4 may be too new");
        assert_eq!(lacking(&now, Some(&behind), &shard).drop_topics, [DropTopic { topic: 4 }]);
    }
}
