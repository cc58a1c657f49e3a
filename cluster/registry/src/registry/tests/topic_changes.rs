//! Added partitions, lowered size limits and stored Kafka settings.

use weft_cluster_base::Feature;
use weft_proto::internal::v1::{ConfigureTopic, CreateSchedule, TopicRecord};
use weft_proto::v1::{Retention, Schedule, schedule};

use super::history::cluster;
use super::*;

fn change() -> ConfigureTopic {
    ConfigureTopic { name: "t".into(), ..ConfigureTopic::default() }
}

fn grow(partitions: u32) -> Command {
    Command::ConfigureTopic(ConfigureTopic { partitions: Some(partitions), ..change() })
}

fn resize(bytes: u32) -> Command {
    Command::ConfigureTopic(ConfigureTopic { event_bytes_max: Some(bytes), ..change() })
}

fn with_topic(level: u32) -> Log {
    let mut log = cluster(7, level);
    log.ok(create("t", 2));
    log
}

fn record(log: &Log) -> TopicRecord {
    log.state.topic("", "t").expect("it exists").clone()
}

#[test]
fn added_partitions_are_placed_like_those_of_a_new_topic() {
    let mut log = with_topic(Feature::TopicChanges.level());
    for partitions in [2, 5, 5, 64] {
        log.ok(grow(partitions));
    }
    log.refused_with(grow(63), ErrorCode::InvalidArgument, "partitions is 64 and cannot be lowered");
    log.refused_with(grow(1_025), ErrorCode::InvalidArgument, "use 1 to 1024");
    assert_eq!(record(&log).earlier_partitions, [2, 5]);
    assert_eq!(State::from_proto(log.state.to_proto()).expect("the state opens"), log.state);
}

#[test]
fn a_schedule_stays_in_its_partition() {
    let mut log = with_topic(Feature::TopicChanges.level());
    let mut partitions = Vec::new();
    let partition_of =
        |log: &Log, name: &str| schedule_partition(log.state.schedule("", name).expect("it exists"), &record(log));
    for (name, count) in [("first", 100), ("second", 1_000)] {
        let schedule =
            Some(Schedule { name: name.into(), when: Some(schedule::When::EveryMs(60_000)), ..Schedule::default() });
        log.ok(Command::CreateSchedule(CreateSchedule { topic: 1, schedule }));
        partitions.push(partition_of(&log, name));
        log.ok(grow(count));
    }
    assert_eq!([partition_of(&log, "first"), partition_of(&log, "second")], partitions[..]);
}

#[test]
fn a_lowered_size_limit_remembers_its_peak() {
    let mut log = with_topic(Feature::TopicChanges.level());
    for (bytes, peak) in [(2 << 20, 0), (1_000, 2 << 20), (500, 2 << 20), (2 << 20, 0)] {
        log.ok(resize(bytes));
        assert_eq!((record(&log).event_bytes_max, record(&log).event_bytes_peak), (bytes, peak));
    }
}

#[test]
fn a_restored_topic_needs_ascending_partition_counts() {
    let mut log = cluster(7, Feature::TopicChanges.level());
    let restore = |earlier: &[u32]| {
        let Command::CreateTopic(create) = create("t", 8) else { unreachable!() };
        Command::CreateTopic(CreateTopic { earlier_partitions: earlier.to_vec(), ..create })
    };
    for invalid in [&[0][..], &[8], &[4, 2], &[2, 2]] {
        log.refused_with(restore(invalid), ErrorCode::InvalidArgument, "earlier_partitions");
    }
    log.ok(restore(&[2, 4]));
}

#[test]
fn the_changes_need_their_feature_level_and_keep_their_encoding() {
    let kafka_settings = [("segment.ms".to_owned(), "7".to_owned())].into();
    let removed_kafka_settings = vec!["flush.ms".to_owned()];
    let retention = Some(Retention { compact_within_ms: Some(5_000), ..Retention::default() });
    let commands = [
        grow(3),
        resize(1_000),
        Command::ConfigureTopic(ConfigureTopic { kafka_settings, removed_kafka_settings, ..change() }),
        Command::ConfigureTopic(ConfigureTopic { retention, ..change() }),
    ];
    let mut older = with_topic(Feature::TopicChanges.level() - 1);
    let mut log = with_topic(Feature::TopicChanges.level());
    let mut encoded = Vec::new();
    for change in commands {
        older.refused_with(change.clone(), ErrorCode::FeatureLevel, "needs feature level 4");
        log.ok(change.clone());
        encoded.extend(crate::registry::command(change).encode_to_vec());
    }
    encoded.extend(TopicRecord { created_ms: 0, ..record(&log) }.encode_to_vec());
    weft_fuzz::golden("registry-topic-changes", &encoded);

    let kafka_settings = [("segment.ms".to_owned(), "7".repeat(5_000))].into();
    log.refused_with(
        Command::ConfigureTopic(ConfigureTopic { kafka_settings, ..change() }),
        ErrorCode::InvalidArgument,
        "at most 4096",
    );
}
