//! Samples end offsets and group cursors for the console's history.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weft_broker::forward::Forwarder;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_cluster_registry::registry::{State, dead_letter_topic};
use weft_cluster_registry::view::ClusterView;
use weft_console::{DeadLetterSample, GroupProgress, GroupSample, KafkaGroupSample, Sample};
use weft_control::metadata::kafka_groups::kafka_lag;
use weft_proto::internal::v1::{GroupRecord, KafkaGroupListing, KafkaListQuery, PartitionStat, TopicRecord};

/// Number of partitions that one sample covers. Topics with consumer groups come first.
const PARTITIONS_MAX: u32 = 4_096;
/// Number of consumer groups that one sample covers. The same number applies to Kafka groups.
const GROUPS_MAX: usize = 2_000;
/// Number of cursors that one sample covers. A topic has one for each group in each partition.
const CURSORS_MAX: usize = 65_536;
/// How long the partitions' owners may take to respond.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The partitions of each topic whose owners have all responded, by topic ID and in order.
type TopicStats = BTreeMap<u32, Vec<PartitionStat>>;

/// Returns a sample without call statistics.
pub(super) async fn events(forward: &Forwarder, view: &ClusterView) -> Sample {
    let registry = &*view.registry;
    // Offsets are read before the partitions' ends, so that none of them is beyond its end.
    let mut listings = kafka_listings(forward, registry).await;
    let omits_listings = listings.as_mut().is_some_and(|all| !all.split_off(all.len().min(GROUPS_MAX)).is_empty());
    let topics = select_topics(registry, listings.as_deref().unwrap_or_default());
    let partitions_of = |topic: &&TopicRecord| {
        let id = TopicId(topic.id);
        (0..topic.partitions).map(move |index| PartitionId { topic: id, index })
    };
    let partitions: Vec<PartitionId> = topics.values().flat_map(partitions_of).collect();
    let mut stats = TopicStats::new();
    for stat in forward.progress(&Caller::node(&view.name_of(view.me)), &partitions, TIMEOUT).await {
        stats.entry(stat.topic).or_default().push(stat);
    }
    // A sum over some of a topic's partitions would look like a drop in its offsets.
    stats.retain(|id, stats| topics.get(id).is_some_and(|topic| stats.len() == topic.partitions as usize));
    stats.values_mut().for_each(|stats| stats.sort_by_key(|stat| stat.partition));

    let with_topic = |group: &'_ GroupRecord| topics.get(&group.topic).copied();
    let groups: Vec<_> = registry.groups_all().take(GROUPS_MAX).filter_map(|it| Some((it, with_topic(it)?))).collect();
    let is_unsampled = |id: &u32| !topics.contains_key(id) && registry.topic_by_id(TopicId(*id)).is_some();
    let omits_groups = registry.groups_all().nth(groups.len()).is_some()
        || omits_listings
        || listings.iter().flatten().any(|listing| listing.topics.iter().any(is_unsampled));
    let lists = dead_letter_lists(registry);
    let is_consumed = |(group, topic): &&(&GroupRecord, &TopicRecord)| !lists.contains_key(&(topic.id, &*group.name));
    let sample_group = |(group, topic): &(&GroupRecord, &TopicRecord)| GroupSample {
        id: group.id,
        namespace: topic.namespace.clone(),
        topic: topic.name.clone(),
        name: group.name.clone(),
        is_paused: group.settings.as_ref().is_some_and(|settings| settings.paused()),
        has_handler: group.handler.is_some(),
        progress: stats.get(&topic.id).and_then(|stats| progress(group.id, stats)),
        dead_letters: dead_letters(registry, group, &stats),
    };
    let stored = |id: &u32| stats.get(id).map(|stats| stats.iter().map(|stat| stat.end_offset).sum());
    Sample {
        traffic: None,
        topics: topics.keys().map(|id| (*id, stored(id))).collect(),
        groups: groups.iter().filter(is_consumed).map(sample_group).collect(),
        kafka_groups: listings.map(|all| all.into_iter().filter_map(|it| kafka_group(registry, it, &stats)).collect()),
        omits_groups,
    }
}

/// Returns the Kafka groups with their offsets, or `None` if a coordinator does not respond.
async fn kafka_listings(forward: &Forwarder, registry: &State) -> Option<Vec<KafkaGroupListing>> {
    if registry.topics_all().next().is_none() {
        return Some(Vec::new());
    }
    forward.kafka_groups(KafkaListQuery { with_offsets: true, ..KafkaListQuery::default() }, TIMEOUT).await.ok()
}

/// Sums a Kafka group's offsets. Returns `None` if it has none for an existing topic.
fn kafka_group(registry: &State, listing: KafkaGroupListing, stats: &TopicStats) -> Option<KafkaGroupSample> {
    let topic = |id: u32| registry.topic_by_id(TopicId(id));
    let topics: BTreeSet<String> = listing.topics.iter().filter_map(|id| Some(topic(*id)?.name.clone())).collect();
    let mut offsets = listing.offsets.iter().filter(|offset| offset.offset >= 0 && topic(offset.topic).is_some());
    let start = GroupProgress { has_consumers: listing.members > 0, ..GroupProgress::default() };
    let progress = offsets.try_fold(start, |sum, offset| {
        let stat = stats.get(&offset.topic)?.get(offset.partition as usize)?;
        let lag = kafka_lag(offset.offset, stat)?;
        Some(GroupProgress { lag: sum.lag + lag, handled: sum.handled + stat.end_offset - lag, ..sum })
    });
    let topics = Vec::from_iter(topics);
    (!topics.is_empty()).then_some(KafkaGroupSample {
        namespace: listing.namespace,
        name: listing.group,
        topics,
        progress,
    })
}

/// Returns the groups whose acks track which dead letters are resolved, by topic ID and name, each with the topic that parks them.
/// Such a group has the name of the original one, and no consumers.
pub(super) fn dead_letter_lists(registry: &State) -> BTreeMap<(u32, &str), &str> {
    let lists = registry.groups_all().filter_map(|group| {
        let source = registry.topic_by_id(TopicId(group.topic))?;
        let dead_letters = dead_letter_record(registry, group).filter(|topic| topic.id != source.id)?;
        Some(((dead_letters.id, group.name.as_str()), source.name.as_str()))
    });
    lists.collect()
}

fn dead_letter_record<'a>(registry: &'a State, group: &GroupRecord) -> Option<&'a TopicRecord> {
    let topic = registry.topic_by_id(TopicId(group.topic))?;
    registry.topic(&topic.namespace, &dead_letter_topic(&topic.name, group))
}

fn dead_letters(registry: &State, group: &GroupRecord, stats: &TopicStats) -> Option<DeadLetterSample> {
    let topic = dead_letter_record(registry, group)?.id;
    let stats = stats.get(&topic)?;
    let resolved = registry.group(TopicId(topic), &group.name).and_then(|tracker| progress(tracker.id, stats));
    let retained = || stats.iter().map(|stat| stat.end_offset.saturating_sub(stat.start_offset)).sum();
    Some(DeadLetterSample { topic, unresolved: resolved.map_or_else(retained, |progress| progress.lag) })
}

/// Returns the topics to sample, by ID.
fn select_topics<'a>(registry: &'a State, listings: &[KafkaGroupListing]) -> BTreeMap<u32, &'a TopicRecord> {
    let groups = || registry.groups_all().take(GROUPS_MAX);
    let ids =
        groups().map(|group| group.topic).chain(listings.iter().flat_map(|listing| listing.topics.iter().copied()));
    let consumed = ids.filter_map(|id| registry.topic_by_id(TopicId(id)));
    let dead_letters = groups().filter_map(|group| dead_letter_record(registry, group));
    let mut topics = BTreeMap::new();
    let mut seen = BTreeSet::new();
    let mut partitions = 0;
    let mut cursors = 0;
    for topic in consumed.chain(dead_letters).chain(registry.topics_all()) {
        if !seen.insert(topic.id) {
            continue;
        }
        let with_topic = cursors + registry.groups_of(TopicId(topic.id)).count() * topic.partitions as usize;
        if with_topic > CURSORS_MAX {
            continue;
        }
        cursors = with_topic;
        partitions += topic.partitions;
        if partitions > PARTITIONS_MAX {
            break;
        }
        topics.insert(topic.id, topic);
    }
    topics
}

/// Sums a group's cursors. Returns `None` if a partition does not have the group yet.
fn progress(group: u32, stats: &[PartitionStat]) -> Option<GroupProgress> {
    let mut progress = GroupProgress::default();
    for stat in stats {
        // A partition lists its groups by ID.
        let cursor = &stat.groups[stat.groups.binary_search_by_key(&group, |cursor| cursor.group).ok()?];
        let handled = (cursor.acked_below + cursor.acked_above).min(stat.end_offset);
        progress.handled += handled;
        progress.lag += stat.end_offset - handled;
        progress.has_consumers |= !cursor.members.is_empty();
        progress.failing = progress.failing.into_iter().chain(cursor.failing).max_by_key(|event| event.failures);
    }
    Some(progress)
}

#[cfg(test)]
mod tests {
    use weft_proto::internal::v1::RegistryState;

    use super::*;

    #[test]
    fn skips_only_the_topics_with_too_many_cursors() {
        let topic = |id, partitions| TopicRecord {
            id,
            namespace: "default".into(),
            name: format!("t{id}"),
            partitions,
            ..TopicRecord::default()
        };
        let group = |id, topic| GroupRecord { id, topic, name: format!("g{id}"), ..GroupRecord::default() };
        let state = RegistryState {
            cluster_id: 1,
            shards_total: 1,
            next_topic_id: 4,
            next_group_id: 67,
            topics: vec![topic(1, 1_024), topic(2, 1_024), topic(3, 8)],
            groups: (1..=65).map(|id| group(id, 1)).chain([group(66, 2)]).collect(),
            ..RegistryState::default()
        };
        let registry = State::from_proto(state).expect("the state is valid");
        assert_eq!(Vec::from_iter(select_topics(&registry, &[]).into_keys()), [2, 3]);
    }
}
