//! Samples end offsets and group cursors for the console's history.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weft_broker::forward::Forwarder;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_cluster_registry::registry::{State, dead_letter_topic};
use weft_cluster_registry::view::ClusterView;
use weft_console::{GroupProgress, GroupSample, Sample};
use weft_proto::internal::v1::{GroupRecord, PartitionStat, TopicRecord};

/// Number of partitions that one sample covers. Topics with consumer groups come first.
const PARTITIONS_MAX: u32 = 4_096;
/// Number of consumer groups that one sample covers.
const GROUPS_MAX: usize = 2_000;
/// How long the partitions' owners may take to respond.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a sample without call statistics.
pub(super) async fn events(forward: &Forwarder, view: &ClusterView) -> Sample {
    let registry = &*view.registry;
    let topics = select_topics(registry);
    let partitions_of = |topic: &&TopicRecord| {
        let id = TopicId(topic.id);
        (0..topic.partitions).map(move |index| PartitionId { topic: id, index })
    };
    let partitions: Vec<PartitionId> = topics.values().flat_map(partitions_of).collect();
    let mut stats = BTreeMap::<u32, Vec<PartitionStat>>::new();
    for stat in forward.progress(&Caller::node(&view.name_of(view.me)), &partitions, TIMEOUT).await {
        stats.entry(stat.topic).or_default().push(stat);
    }
    // A sum over some of a topic's partitions would look like a drop in its offsets.
    stats.retain(|id, stats| topics.get(id).is_some_and(|topic| stats.len() == topic.partitions as usize));

    let with_topic = |group: &'_ GroupRecord| topics.get(&group.topic).copied();
    let groups: Vec<_> = registry.groups_all().take(GROUPS_MAX).filter_map(|it| Some((it, with_topic(it)?))).collect();
    let omits_groups = registry.groups_all().nth(groups.len()).is_some();
    // The group that tracks resolved dead letters has the name of their original group, and never has consumers.
    let trackers: BTreeSet<_> = groups
        .iter()
        .map(|(group, topic)| (&topic.namespace, dead_letter_topic(&topic.name, group), &group.name))
        .collect();
    let is_consumed = |(group, topic): &&(&GroupRecord, &TopicRecord)| {
        !trackers.contains(&(&topic.namespace, topic.name.clone(), &group.name))
    };
    let sample_group = |(group, topic): &(&GroupRecord, &TopicRecord)| GroupSample {
        id: group.id,
        namespace: topic.namespace.clone(),
        topic: topic.name.clone(),
        name: group.name.clone(),
        is_paused: group.settings.as_ref().is_some_and(|settings| settings.paused()),
        has_handler: group.handler.is_some(),
        progress: stats.get(&topic.id).and_then(|stats| progress(group.id, stats)),
    };
    let stored = |id: &u32| stats.get(id).map(|stats| stats.iter().map(|stat| stat.end_offset).sum());
    Sample {
        traffic: None,
        topics: topics.keys().map(|id| (*id, stored(id))).collect(),
        groups: groups.iter().filter(is_consumed).map(sample_group).collect(),
        omits_groups,
    }
}

/// Returns the topics to sample, by ID.
fn select_topics(registry: &State) -> BTreeMap<u32, &TopicRecord> {
    let consumed = registry.groups_all().take(GROUPS_MAX).filter_map(|it| registry.topic_by_id(TopicId(it.topic)));
    let mut topics = BTreeMap::new();
    let mut partitions = 0;
    for topic in consumed.chain(registry.topics_all()) {
        if topics.contains_key(&topic.id) {
            continue;
        }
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
        let cursor = stat.groups.iter().find(|cursor| cursor.group == group)?;
        let handled = (cursor.acked_below + cursor.acked_above).min(stat.end_offset);
        progress.handled += handled;
        progress.lag += stat.end_offset - handled;
        progress.has_consumers |= !cursor.members.is_empty();
    }
    Some(progress)
}
