//! Tests of differences between two states, and of topic IDs and partitioners.

use std::collections::BTreeSet;

use weft_cluster_base::Feature;

use super::*;

#[test]
fn topics_since_finds_changed_topics() {
    let mut log = Log::bootstrapped();
    for name in ["a", "b", "c", "d"] {
        log.ok(create(name, 2));
    }
    let before = log.state.clone();
    log.ok(register(node(4, "n4", "a")));
    assert_eq!(log.state.topics_since(&before), BTreeSet::new(), "node changes do not count");
    log.ok(group(2, "g"));
    log.ok(delete("c"));
    log.ok(create("e", 1));
    let changed = BTreeSet::from([2, 3, 5].map(TopicId));
    assert_eq!(log.state.topics_since(&before), changed);
    assert_eq!(before.topics_since(&log.state), changed);
    assert_eq!(log.state.topics_since(&State::default()).len(), 4);
}

#[test]
fn detects_objects_created_and_deleted_between_two_states() {
    let mut log = Log::bootstrapped();
    log.ok(create("a", 2));
    log.ok(group(1, "g"));
    for (come, go) in [
        (create("b", 1), delete("b")),
        (group(1, "h"), Command::DeleteGroup(DeleteGroup { topic: 1, name: "h".into() })),
    ] {
        let before = log.state.clone();
        log.ok(come);
        let between = log.state.clone();
        assert!(!between.has_forgotten_since(&before));
        log.ok(go);
        assert_eq!(log.state.topics_since(&before), BTreeSet::new());
        assert!(log.state.has_forgotten_since(&before));
        assert!(!log.state.has_forgotten_since(&between), "`topics_since` reports that one");
    }
}

#[test]
fn topics_do_not_change_the_placement() {
    let mut log = Log::bootstrapped();
    log.ok(plan(0, &[(0, &[1, 2, 3])]));
    let mut before = log.state.clone();
    log.ok(create("a", 2));
    log.ok(group(1, "g"));
    assert!(log.state.has_placement_of(&before));
    for change in [register(node(4, "n4", "a")), plan(1, &[(0, &[1, 2, 4])])] {
        log.ok(change.clone());
        assert!(!log.state.has_placement_of(&before), "{change:?}");
        before = log.state.clone();
    }
}

fn restore(name: &str, former_ids: &[u32]) -> Command {
    let name = name.to_owned();
    let former_ids = former_ids.to_vec();
    Command::CreateTopic(CreateTopic {
        name,
        partitions: 1,
        event_bytes_max: 100,
        former_ids,
        ..CreateTopic::default()
    })
}

#[test]
fn a_restored_topic_takes_its_former_id_only_if_it_was_never_assigned() {
    let mut log = Log::bootstrapped();
    log.refused_with(restore("early", &[5]), ErrorCode::FeatureLevel, "level 3");
    log.state.level = Feature::Backups.level();
    for (name, former_ids, id, kept) in [
        ("unused", &[5, 9][..], 5, &[9][..]),
        ("taken", &[5], 6, &[5]),
        ("skipped", &[2], 7, &[2]),
        ("huge", &[u32::MAX - 1], 8, &[u32::MAX - 1]),
    ] {
        let Outcome::Topic(topic) = log.run_level(Feature::Backups.level(), restore(name, former_ids)) else {
            panic!("{name} is rejected")
        };
        assert_eq!((topic.id, &topic.former_ids[..]), (id, kept), "{name}");
    }
    let known_as = |id| log.state.topics_known_as(TopicId(id)).map(|topic| topic.name.as_str()).collect::<Vec<_>>();
    assert_eq!(known_as(5), ["unused", "taken"]);
    assert_eq!(known_as(9), ["unused"]);
}

#[test]
fn the_format_of_former_ids_does_not_change() {
    use prost::Message;
    let record = TopicRecord { id: 6, former_ids: vec![5, 2], ..TopicRecord::default() };
    let bytes = [crate::registry::command(restore("t", &[5, 2])).encode_to_vec(), record.encode_to_vec()].concat();
    weft_fuzz::golden("registry-restored-topic", &bytes);
}

fn partitioned(name: &str, partitioner: i32) -> Command {
    let name = name.to_owned();
    Command::CreateTopic(CreateTopic {
        name,
        partitions: 1_000,
        event_bytes_max: 100,
        partitioner,
        ..CreateTopic::default()
    })
}

#[test]
fn only_murmur2_requires_level_3() {
    use weft_proto::v1::Partitioner;
    let mut log = Log::bootstrapped();
    assert_eq!(crate::registry::command(partitioned("t", Partitioner::Weft.into())).level, 1);
    log.refused_with(partitioned("t", Partitioner::Murmur2.into()), ErrorCode::FeatureLevel, "level 3");
    log.state.level = 3;
    assert!(matches!(log.run_level(3, partitioned("t", 9)), Outcome::Error(_)));
    let Outcome::Topic(topic) = log.run_level(3, partitioned("t", Partitioner::Murmur2.into())) else {
        panic!("it is rejected")
    };
    assert_eq!(weft_cluster_base::hashing::key_partition(&topic, b"abc"), 107);
}

#[test]
fn the_format_of_the_partitioner_does_not_change() {
    use prost::Message;
    let record = TopicRecord { partitioner: 2, ..TopicRecord::default() };
    let create = CreateTopic { partitioner: 2, ..CreateTopic::default() };
    weft_fuzz::golden("registry-partitioner", &[create.encode_to_vec(), record.encode_to_vec()].concat());
}

#[test]
fn a_deletion_by_id_spares_a_newer_topic_of_the_same_name() {
    let by_id = |id| Command::DeleteTopic(DeleteTopic { namespace: String::new(), name: "t".into(), id: Some(id) });
    weft_fuzz::golden("delete-topic-by-id", &crate::registry::level::command(by_id(1)).encode_to_vec());

    let mut log = Log::new();
    let nodes = vec![NodeRecord { registry_replica_id: 1, level_max: 5, ..node(1, "n1", "a") }];
    log.ok(Command::Bootstrap(Bootstrap { cluster_id: 77, shards: 8, replication: 1, nodes, level: 5 }));
    log.ok(create("t", 1));
    let first = log.state.topic("default", "t").unwrap().id;
    log.ok(by_id(first));
    log.ok(create("t", 1));
    log.refused_with(by_id(first), ErrorCode::UnknownTopic, "no topic");
}
