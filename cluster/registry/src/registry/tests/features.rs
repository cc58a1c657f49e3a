//! The rules between topic features.

use weft_cluster_base::Feature;
use weft_proto::internal::v1::{ConfigureTopic, CreateSchedule, MarkTopic, SetSchema};
use weft_proto::v1::schema_definition::Kind;
use weft_proto::v1::{Compatibility, Event, Partitioner, Retention, Schedule, SchemaDefinition, schedule};

use super::history::cluster;
use super::*;
use crate::registry::features::CONFLICTS;

/// The features that a command can add to an existing topic.
const ADDED: [TopicFeature; 8] = {
    use TopicFeature::{
        AddedPartitions, Compaction, DeadLetters, Deduplication, Files, KeylessSchedule, Schema, SmallEvents,
    };
    [Compaction, Schema, Files, KeylessSchedule, DeadLetters, SmallEvents, Deduplication, AddedPartitions]
};

fn compacted() -> Option<Retention> {
    Some(Retention { compacted: Some(true), ..Retention::default() })
}

/// Returns a registry with the topics `t` and `source`, whose IDs are 1 and 2.
fn with_topics(level: u32) -> Log {
    let mut log = cluster(7, level);
    log.ok(create("t", 1));
    log.ok(create("source", 1));
    log
}

fn parking_in(name: &str) -> Option<GroupSettings> {
    Some(GroupSettings { dead_letter_topic: Some(name.into()), ..GroupSettings::default() })
}

fn scheduled(key: &'static str) -> Command {
    let event = Some(Event { key: key.into(), ..Event::default() });
    let when = Some(schedule::When::EveryMs(60_000));
    let schedule = Some(Schedule { name: format!("s{key}"), when, event, ..Schedule::default() });
    Command::CreateSchedule(CreateSchedule { topic: 1, schedule })
}

/// Returns the command that gives the topic `t` a feature.
fn add(feature: TopicFeature, restored: bool) -> Command {
    let change = ConfigureTopic { name: "t".into(), restored, ..ConfigureTopic::default() };
    match feature {
        TopicFeature::Compaction => Command::ConfigureTopic(ConfigureTopic { retention: compacted(), ..change }),
        TopicFeature::SmallEvents => Command::ConfigureTopic(ConfigureTopic { event_bytes_max: Some(1_024), ..change }),
        TopicFeature::Deduplication => {
            Command::ConfigureTopic(ConfigureTopic { dedup_window_ms: Some(1_000), ..change })
        }
        TopicFeature::AddedPartitions => Command::ConfigureTopic(ConfigureTopic { partitions: Some(2), ..change }),
        TopicFeature::Schema => {
            let definition = Some(SchemaDefinition { kind: Some(Kind::JsonSchema("{}".into())) });
            let compatibility = Compatibility::Full.into();
            Command::SetSchema(SetSchema { topic: 1, after: 0, definition, compatibility, restored })
        }
        TopicFeature::Files => {
            Command::MarkTopic(MarkTopic { topic: 1, holds_files: true, restored, ..MarkTopic::default() })
        }
        TopicFeature::KeyLookups => {
            Command::MarkTopic(MarkTopic { topic: 1, has_key_lookups: true, ..MarkTopic::default() })
        }
        TopicFeature::KeylessSchedule => scheduled(""),
        TopicFeature::DeadLetters => Command::CreateGroup(CreateGroup {
            topic: 2,
            name: "g".into(),
            settings: parking_in("t"),
            ..Default::default()
        }),
    }
}

#[test]
fn each_pair_is_accepted_or_rejected_in_both_orders() {
    for (first, second) in ADDED.into_iter().flat_map(|first| ADDED.map(|second| (first, second))) {
        if first == second {
            continue;
        }
        let mut log = with_topics(Feature::TopicRules.level());
        log.ok(add(first, false));
        match CONFLICTS.iter().find(|(one, other, _)| [(first, second), (second, first)].contains(&(*one, *other))) {
            Some((_, _, reason)) => log.refused_with(add(second, false), ErrorCode::FailedPrecondition, reason),
            None => drop(log.ok(add(second, false))),
        }
    }
}

#[test]
fn only_kafkas_cleanup_policy_lets_a_compacted_topic_gain_partitions() {
    use TopicFeature::{AddedPartitions, Compaction};
    for (first, second) in [(Compaction, AddedPartitions), (AddedPartitions, Compaction)] {
        let mut log = cluster(7, Feature::CompactedGrowth.level());
        let Command::CreateTopic(topic) = create("t", 1) else { unreachable!() };
        log.ok(Command::CreateTopic(CreateTopic { partitioner: Partitioner::Murmur2.into(), ..topic }));
        log.ok(add(first, false));

        let Command::ConfigureTopic(mut change) = add(second, false) else { unreachable!() };
        assert_eq!(log.state.check_compacted_growth(&change).unwrap_err().code(), ErrorCode::FailedPrecondition);
        assert!(log.state.check_compacted_growth(&ConfigureTopic { restored: true, ..change.clone() }).is_ok());
        change.kafka_settings.insert("cleanup.policy".into(), "compact".into());
        assert!(log.state.check_compacted_growth(&change).is_ok());
    }
}

#[test]
fn a_compacted_kafka_topic_either_gains_partitions_or_serves_key_lookups() {
    use TopicFeature::{AddedPartitions, Compaction, KeyLookups};
    let with = |level, partitioner: Partitioner, features: &[TopicFeature]| {
        let mut log = cluster(7, Feature::TopicRules.level());
        log.state.level = level;
        let Command::CreateTopic(topic) = create("t", 1) else { unreachable!() };
        log.ok(Command::CreateTopic(CreateTopic { partitioner: partitioner.into(), ..topic }));
        features.iter().for_each(|feature| drop(log.ok(add(*feature, false))));
        log
    };
    let level = Feature::CompactedGrowth.level();
    for (level, partitioner, features, rejected, reason) in [
        (level - 1, Partitioner::Murmur2, &[Compaction][..], AddedPartitions, "it is compacted"),
        (level, Partitioner::Weft, &[Compaction], AddedPartitions, "it is compacted"),
        (level, Partitioner::Murmur2, &[Compaction, KeyLookups], AddedPartitions, "has served gets"),
        (level, Partitioner::Murmur2, &[Compaction, AddedPartitions], KeyLookups, "was raised"),
        (level, Partitioner::Murmur2, &[AddedPartitions, Compaction], KeyLookups, "was raised"),
    ] {
        with(level, partitioner, features).refused_with(add(rejected, false), ErrorCode::FailedPrecondition, reason);
    }

    let mut log = with(level, Partitioner::Murmur2, &[Compaction, KeyLookups]);
    let record = log.state.topic("", "t").unwrap().encode_to_vec();
    weft_fuzz::golden(
        "registry-key-lookups",
        &[level::command(add(KeyLookups, false)).encode_to_vec(), record].concat(),
    );
    let retention = Some(Retention { compacted: Some(false), ..Retention::default() });
    log.ok(Command::ConfigureTopic(ConfigureTopic { name: "t".into(), retention, ..ConfigureTopic::default() }));
    log.ok(add(AddedPartitions, false));
}

#[test]
fn files_need_large_events_and_a_schedule_with_a_key_suits_compaction() {
    let mut log = cluster(7, Feature::TopicRules.level());
    let small = CreateTopic { name: "t".into(), partitions: 1, event_bytes_max: 1_024, ..Default::default() };
    log.ok(Command::CreateTopic(small));
    log.refused_with(add(TopicFeature::Files, false), ErrorCode::FailedPrecondition, "limits events to 1024 bytes");
    log.ok(scheduled("k"));
    log.ok(add(TopicFeature::Compaction, false));
}

#[test]
fn a_dead_letter_topic_is_found_under_its_default_name_and_before_it_exists() {
    let mut log = with_topics(Feature::TopicRules.level());
    let create_compacted = |namespace: &str, name: &str| {
        let Command::CreateTopic(create) = create(name, 1) else { unreachable!() };
        Command::CreateTopic(CreateTopic { namespace: namespace.into(), retention: compacted(), ..create })
    };
    let configure = |settings| Command::ConfigureGroup(ConfigureGroup { topic: 2, name: "g".into(), settings });
    let rejected = ErrorCode::FailedPrecondition;

    log.ok(group(2, "g"));
    log.refused_with(create_compacted("", "source.g.parked"), rejected, "of group g of topic source");
    log.ok(create_compacted("other", "source.g.parked"));
    log.ok(create_compacted("", "source.h.parked"));
    log.refused_with(group(2, "h"), rejected, "cannot be a dead-letter topic");
    log.refused_with(configure(parking_in("source.h.parked")), rejected, "it is compacted");
    log.ok(configure(parking_in("t")));
    log.ok(create_compacted("", "source.g.parked"));
    log.refused_with(configure(parking_in("")), rejected, "it is compacted");
}

#[test]
fn conflicts_from_before_the_upgrade_stay_and_block_no_other_change() {
    let mut log = with_topics(Feature::TopicRules.level() - 1);
    let commands =
        [TopicFeature::KeylessSchedule, TopicFeature::DeadLetters, TopicFeature::Compaction].map(|it| add(it, false));
    for command in &commands {
        let is_valid = log.state.check_feature_rules(command).is_ok();
        assert_eq!(is_valid, !matches!(command, Command::ConfigureTopic(_)), "a proposer detects the conflict");
        // An older node may have proposed it, and applies it.
        log.ok(command.clone());
    }
    log.ok(Command::SetFeatureLevel(SetFeatureLevel { level: Feature::TopicRules.level() }));
    log.state = State::from_proto(log.state.to_proto()).expect("the state opens");
    log.ok(add(TopicFeature::Compaction, false));
    log.ok(add(TopicFeature::DeadLetters, false));
    log.ok(Command::ConfigureGroup(ConfigureGroup { topic: 2, name: "g".into(), settings: parking_in("t") }));
}

#[test]
fn the_settings_of_one_change_are_checked_together() {
    let mut log = with_topics(Feature::TopicRules.level());
    let grow = |dedup_window_ms| {
        let name = "t".into();
        Command::ConfigureTopic(ConfigureTopic { name, partitions: Some(2), dedup_window_ms, ..Default::default() })
    };
    log.refused_with(grow(Some(1_000)), ErrorCode::FailedPrecondition, "it deduplicates events");
    log.ok(add(TopicFeature::Deduplication, false));
    log.ok(grow(Some(0)));
}

#[test]
fn a_restore_is_exempt() {
    use TopicFeature::{Compaction, DeadLetters, Files, KeylessSchedule, Schema};
    let mut log = with_topics(Feature::TopicRules.level());
    for feature in [Files, DeadLetters, KeylessSchedule, Schema, Compaction] {
        log.ok(add(feature, true));
    }
}
