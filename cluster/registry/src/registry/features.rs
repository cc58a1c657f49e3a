//! The rules between the features of a topic.
//!
//! A command that adds a feature is checked against the features that the topic has, so the order does not matter. Topics from
//! older releases and from backups can violate a rule. They keep working, and commands that add nothing are never rejected.

use weft_cluster_base::Feature;
use weft_cluster_base::ids::TopicId;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{ConfigureGroup, ConfigureTopic, CreateGroup, GroupRecord, TopicRecord};
use weft_proto::v1::{Error, Partitioner, Retention, Schedule};

use super::apply::failed_precondition;
use super::limits::FILE_EVENT_BYTES_MIN;
use super::topics::configured;
use super::{State, dead_letter_topic, names};

/// A setting or a use of a topic that conflicts with another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicFeature {
    /// The topic is compacted.
    Compaction,
    /// The topic has a schema.
    Schema,
    /// The topic's `event_bytes_max` is below [`FILE_EVENT_BYTES_MIN`].
    SmallEvents,
    /// The topic stores files.
    Files,
    /// A schedule publishes an event without a key to the topic.
    KeylessSchedule,
    /// The topic is a group's dead-letter topic.
    DeadLetters,
    /// The topic has a deduplication window.
    Deduplication,
    /// The topic has gained partitions, so a key's events can be in several.
    AddedPartitions,
    /// The topic has served a get or a conditional publish. It is recorded only if nothing else keeps the topic from growing.
    KeyLookups,
}

/// The features that exclude each other, with the reason and the remedy. `docs/events/topic-features.md` has the same table.
pub(super) const CONFLICTS: [(TopicFeature, TopicFeature, &str); 9] = {
    use TopicFeature::{
        AddedPartitions, Compaction, DeadLetters, Deduplication, Files, KeyLookups, KeylessSchedule, Schema,
        SmallEvents,
    };
    [
        (Compaction, Files, "a file's chunks all have the same key; use a separate topic for files"),
        (Schema, Files, "a file's chunks would violate the schema; use a separate topic for files"),
        (SmallEvents, Files, "files need an event_bytes_max of 64 KiB or more; use a separate topic for files"),
        (Compaction, KeylessSchedule, "every event of a compacted topic needs a key; give the schedule's event a key"),
        (Compaction, DeadLetters, "compaction would delete unprocessed dead letters; use another dead-letter topic"),
        (
            AddedPartitions,
            Compaction,
            "compaction and key lookups need all events of a key in one partition; create a new topic",
        ),
        (
            AddedPartitions,
            Deduplication,
            "a duplicate could go to another partition than its original; run `weft cluster upgrade finalize` first",
        ),
        (AddedPartitions, KeyLookups, "a key's older value could be in another partition; create a new topic"),
        (AddedPartitions, Files, "a file is looked up in the partition of its key; use a separate topic for files"),
    ]
};

impl TopicFeature {
    /// Completes the sentence "the topic cannot ...".
    fn action(self) -> &'static str {
        match self {
            TopicFeature::Compaction => "be compacted",
            TopicFeature::Schema => "have a schema",
            TopicFeature::SmallEvents => "have a low event size limit",
            TopicFeature::Files => "store files",
            TopicFeature::KeylessSchedule => "have a schedule without a key",
            TopicFeature::DeadLetters => "be a dead-letter topic",
            TopicFeature::Deduplication => "deduplicate events",
            TopicFeature::AddedPartitions => "gain partitions",
            TopicFeature::KeyLookups => "serve gets and conditional publishes",
        }
    }
}

impl State {
    /// Checks that a command gives no topic a feature that conflicts with its others. Ignores all other faults of the command.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION`.
    pub fn check_feature_rules(&self, command: &Command) -> Result<(), Error> {
        let check = |topic: Option<&TopicRecord>, added| topic.map_or(Ok(()), |topic| self.check_feature(topic, added));
        let by_id = |id: u32| self.topic_by_id(TopicId(id));
        match command {
            Command::CreateTopic(create) if is_compacted(create.retention) => {
                let namespace = names::namespace_or_default(&create.namespace).to_owned();
                let new = TopicRecord { namespace, name: create.name.clone(), ..TopicRecord::default() };
                let exists = self.topic(&new.namespace, &new.name).is_some();
                check((!exists).then_some(&new), TopicFeature::Compaction)
            }
            Command::ConfigureTopic(change) if !change.restored => match self.topic(&change.namespace, &change.name) {
                Some(topic) => self.check_added_settings(topic, &configured(topic, change)),
                None => Ok(()),
            },
            // Only release 0.4 proposes a schema without the exemption. Its commands must keep their result.
            Command::SetSchema(set) if self.schema_of(TopicId(set.topic)).is_none() && !set.restored => {
                check(by_id(set.topic), TopicFeature::Schema)
            }
            Command::MarkTopic(mark) if mark.holds_files && !mark.restored => {
                check(by_id(mark.topic), TopicFeature::Files)
            }
            Command::MarkTopic(mark) if mark.has_key_lookups => check(by_id(mark.topic), TopicFeature::KeyLookups),
            Command::CreateSchedule(create) => match &create.schedule {
                Some(new) if is_keyless(new) && self.schedule(&new.namespace, &new.name).is_none() => {
                    check(by_id(create.topic), TopicFeature::KeylessSchedule)
                }
                _ => Ok(()),
            },
            Command::CreateGroup(create) => check(self.dead_letter_topic_of_new(create), TopicFeature::DeadLetters),
            Command::ConfigureGroup(change) => check(self.changed_dead_letter_topic(change), TopicFeature::DeadLetters),
            _ => Ok(()),
        }
    }

    /// Checks that a change combines compaction and added partitions only in a topic that has Kafka's `cleanup.policy`.
    ///
    /// Call this before proposing the change. Replicas accept the combination for every murmur2 topic, and nodes of all releases
    /// must apply an entry with the same result.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION`.
    pub fn check_compacted_growth(&self, change: &ConfigureTopic) -> Result<(), Error> {
        let Some(before) = self.topic(&change.namespace, &change.name) else { return Ok(()) };
        let mut after = configured(before, change);
        if change.restored || !is_compacted(after.retention) || after.kafka_settings.contains_key("cleanup.policy") {
            return Ok(());
        }
        // The rules have no exemption for this partitioner.
        after.set_partitioner(Partitioner::Weft);
        self.check_added_settings(before, &after)
    }

    /// Checks the features that a change adds against those that the topic has afterwards.
    fn check_added_settings(&self, before: &TopicRecord, after: &TopicRecord) -> Result<(), Error> {
        if after.partitions > before.partitions {
            self.check_feature(after, TopicFeature::AddedPartitions)?;
        }
        let settings = [TopicFeature::Compaction, TopicFeature::Deduplication, TopicFeature::SmallEvents];
        let has = |topic, feature| self.describe_feature(topic, feature).is_some();
        let mut added = settings.into_iter().filter(|feature| has(after, *feature) && !has(before, *feature));
        added.try_for_each(|feature| self.check_feature(after, feature))
    }

    /// Checks that a topic can have a feature in addition to its others.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION`.
    pub fn check_feature(&self, topic: &TopicRecord, added: TopicFeature) -> Result<(), Error> {
        for (one, other, reason) in CONFLICTS {
            let is_exempt = match (one, other) {
                (TopicFeature::AddedPartitions, TopicFeature::Compaction) => self.compacts_like_kafka(topic),
                (TopicFeature::AddedPartitions, TopicFeature::Deduplication) => self.supports(Feature::BatchedIds),
                _ => false,
            };
            if is_exempt {
                continue;
            }
            let excluded = match added {
                _ if added == one => other,
                _ if added == other => one,
                _ => continue,
            };
            if let Some(present) = self.describe_feature(topic, excluded) {
                let name = &topic.name;
                return Err(failed_precondition(format!(
                    "topic {name} cannot {}, because {present}: {reason}",
                    added.action()
                )));
            }
        }
        Ok(())
    }

    /// Returns whether replicas let a topic be compacted and gain partitions. As in Kafka, a key then keeps a value in each of its
    /// partitions. See also [`State::check_compacted_growth`].
    pub fn compacts_like_kafka(&self, topic: &TopicRecord) -> bool {
        topic.partitioner() == Partitioner::Murmur2 && self.supports(Feature::CompactedGrowth)
    }

    /// Describes how a topic has a feature, or returns `None` if it lacks the feature.
    fn describe_feature(&self, topic: &TopicRecord, feature: TopicFeature) -> Option<String> {
        let id = TopicId(topic.id);
        match feature {
            TopicFeature::Compaction => is_compacted(topic.retention).then(|| "it is compacted".to_owned()),
            TopicFeature::Schema => self.schema_of(id).map(|_| "it has a schema".to_owned()),
            TopicFeature::SmallEvents => (topic.event_bytes_max < FILE_EVENT_BYTES_MIN)
                .then(|| format!("it limits events to {} bytes", topic.event_bytes_max)),
            TopicFeature::Files => topic.holds_files.then(|| "it stores files".to_owned()),
            TopicFeature::KeyLookups => {
                topic.has_key_lookups.then(|| "it has served gets or conditional publishes".to_owned())
            }
            TopicFeature::Deduplication => (topic.dedup_window_ms > 0).then(|| "it deduplicates events".to_owned()),
            TopicFeature::AddedPartitions => {
                let original = topic.earlier_partitions.first()?;
                Some(format!("its partition count was raised from {original} to {}", topic.partitions))
            }
            TopicFeature::KeylessSchedule => {
                let mut schedules = self.schedules_of(id).filter_map(|record| record.schedule.as_ref());
                let keyless = schedules.find(|schedule| is_keyless(schedule))?;
                Some(format!("schedule {} publishes to it without a key", keyless.name))
            }
            TopicFeature::DeadLetters => self.groups_all().find_map(|group| {
                let named = group.settings.as_ref().map_or("", |settings| settings.dead_letter_topic());
                // Most groups are ruled out without building their default name.
                let may_match = if named.is_empty() { topic.name.ends_with(".parked") } else { named == topic.name };
                let source = may_match.then(|| self.topic_by_id(TopicId(group.topic))).flatten()?;
                (source.namespace == topic.namespace && dead_letter_topic(&source.name, group) == topic.name)
                    .then(|| format!("it is the dead-letter topic of group {} of topic {}", group.name, source.name))
            }),
        }
    }

    /// Returns the dead-letter topic of the group that a command creates, if that topic exists.
    fn dead_letter_topic_of_new(&self, create: &CreateGroup) -> Option<&TopicRecord> {
        let source = self.topic_by_id(TopicId(create.topic))?;
        if self.group(TopicId(source.id), &create.name).is_some() {
            return None;
        }
        let name = create.name.clone();
        let group =
            GroupRecord { id: self.next_group_id, name, settings: create.settings.clone(), ..Default::default() };
        self.topic(&source.namespace, &dead_letter_topic(&source.name, &group))
    }

    /// Returns a group's new dead-letter topic, if the command changes it to a topic that exists.
    fn changed_dead_letter_topic(&self, change: &ConfigureGroup) -> Option<&TopicRecord> {
        change.settings.as_ref()?.dead_letter_topic.as_ref()?;
        let source = self.topic_by_id(TopicId(change.topic))?;
        let group = self.group(TopicId(source.id), &change.name)?;
        let name = dead_letter_topic(&source.name, &GroupRecord { settings: change.settings.clone(), ..group.clone() });
        self.topic(&source.namespace, &name).filter(|_| name != dead_letter_topic(&source.name, group))
    }
}

fn is_compacted(retention: Option<Retention>) -> bool {
    retention.is_some_and(|retention| retention.compacted())
}

fn is_keyless(schedule: &Schedule) -> bool {
    schedule.event.as_ref().is_none_or(|event| event.key.is_empty())
}
