//! IDs and offset floors after a restore, a recovery and the re-creation of a topic.

use weft_cluster_base::Feature;
use weft_cluster_base::history::GAP_OFFSETS_MIN;
use weft_fuzz::golden;
use weft_proto::internal::v1::{
    ConfigureTopic, MarkTopic, PutInstance, Recover, RegistryState, RestoredHistories, RevokeToken, SetSchema,
};
use weft_proto::v1::{
    OffsetHistory, RestoreTopicRequest, RestoreTopicsRequest, RestoredTopic, SavedToken, SavedTokens,
};

use super::*;
use crate::registry::limits::DELETED_TOPICS_MAX;

/// Returns the registry of a cluster with one node.
pub(super) fn cluster(cluster_id: u64, level: u32) -> Log {
    let nodes = vec![NodeRecord {
        registry_replica_id: 1,
        level_max: level.max(Feature::Histories.level()),
        ..node(1, "n1", "a")
    }];
    let mut log = Log::new();
    log.ok(Command::Bootstrap(Bootstrap { cluster_id, shards: 1, replication: 1, nodes, level }));
    log
}

fn topic(log: &mut Log, command: Command) -> TopicRecord {
    let Some(Outcome::Topic(record)) = log.ok(command) else { panic!("a topic") };
    assert_eq!(State::from_proto(log.state.to_proto()).as_ref(), Ok(&log.state));
    record
}

fn session(log: &mut Log, name: &str) -> ProducerRecord {
    let Some(Outcome::Producer(record)) = log.ok(producer(name)) else { panic!("a producer") };
    record
}

fn restore(name: &str, former_id: u32) -> Command {
    let Command::CreateTopic(create) = create(name, 1) else { unreachable!() };
    Command::CreateTopic(CreateTopic { former_ids: vec![former_id], ..create })
}

fn recover(offset_floor: u64) -> Command {
    let nodes = vec![1];
    Command::Recover(Recover {
        cluster_id: 9,
        nodes,
        registry: 1,
        registry_replica_id: 1,
        shards: vec![],
        offset_floor,
    })
}

#[test]
fn clusters_assign_different_producer_and_instance_ids() {
    let first_ids = |cluster_id, level| {
        let mut log = cluster(cluster_id, level);
        let instance = Some(InstanceRecord { home: 1, address: "h:80".into(), ..Default::default() });
        let put = PutInstance { service: "shop".into(), instance, ..Default::default() };
        let Some(Outcome::Instance(instance)) = log.ok(Command::PutInstance(put)) else { panic!("an instance") };
        (session(&mut log, "").id, instance.id)
    };
    assert_eq!(first_ids(u64::MAX, Feature::Histories.level()), ((1 << 51) - 1, (1 << 30) - 1));
    assert_eq!(first_ids(1 << 63, Feature::Histories.level()), (1 << 50, 1 << 29));
    assert_eq!(first_ids(u64::MAX, Feature::Histories.level() - 1), (1, 1), "older nodes count from 1");
}

#[test]
fn only_a_recreated_topic_gets_a_floor() {
    let mut log = cluster(7, Feature::Histories.level());
    for generation in 0..3 {
        assert_eq!(topic(&mut log, create("a", 1)).offset_floor, generation * GAP_OFFSETS_MIN);
        log.ok(delete("a"));
    }
    assert_eq!(topic(&mut log, create("b", 1)).offset_floor, 0);

    for index in 0..DELETED_TOPICS_MAX {
        log.state.remember_deleted_topic(&TopicRecord { name: index.to_string(), ..TopicRecord::default() });
    }
    assert_eq!(topic(&mut log, create("a", 1)).offset_floor, 0, "the oldest name was evicted");
}

#[test]
fn a_restored_cluster_avoids_the_topic_ids_and_offsets_that_follow_the_backup() {
    let mut log = cluster(7, Feature::Histories.level());
    let restored = [topic(&mut log, restore("a", 3)), topic(&mut log, restore("b", 4))];
    assert_eq!(restored.map(|it| (it.id, it.offset_floor)), [(3, GAP_OFFSETS_MIN), (4, GAP_OFFSETS_MIN)]);
    let new = topic(&mut log, create("c", 1));
    assert!(new.id > 1_000_000 && new.offset_floor > 0, "{new:?}");
    assert_eq!(topic(&mut log, create("d", 1)).id, new.id + 1);
}

#[test]
fn a_copy_in_the_same_cluster_affects_no_other_topic() {
    let mut log = cluster(7, Feature::Histories.level());
    log.ok(create("a", 1));
    assert_eq!(topic(&mut log, restore("copy", 1)).offset_floor, GAP_OFFSETS_MIN);
    let new = topic(&mut log, create("b", 1));
    assert_eq!((new.id, new.offset_floor), (3, 0));
}

#[test]
fn a_recovery_raises_floors_and_the_epochs_of_named_producers() {
    let mut log = cluster(7, Feature::Histories.level());
    log.ok(create("a", 1));
    session(&mut log, "p");
    log.ok(recover(5 * GAP_OFFSETS_MIN));
    assert_eq!(log.state.topic("", "a").map(|it| it.offset_floor), Some(5 * GAP_OFFSETS_MIN));
    assert_eq!(topic(&mut log, create("b", 1)).offset_floor, 5 * GAP_OFFSETS_MIN);
    assert!(session(&mut log, "p").epoch > 1_000_000, "the lost entries may have opened later sessions");
}

#[test]
fn nothing_is_recorded_below_the_feature_level() {
    let mut log = cluster(u64::MAX, Feature::Histories.level() - 1);
    for command in [restore("a", 3), delete("a"), recover(0)] {
        log.ok(command);
    }
    assert_eq!(topic(&mut log, create("a", 1)).offset_floor, 0);
    assert_eq!(log.state.to_proto().history, None);
    log.refused_with(Command::MarkTopic(MarkTopic::default()), ErrorCode::FeatureLevel, "level 4");
}

#[test]
fn formats_do_not_change() {
    let mark = Command::MarkTopic(MarkTopic { topic: 3, holds_files: true, restored: true, ..MarkTopic::default() });
    let mut log = cluster(7, Feature::Histories.level());
    for command in [create("b", 1), delete("b"), restore("a", 3), mark.clone()] {
        log.ok(command);
    }
    let RegistryState { topics, history, .. } = log.state.to_proto();
    let state = RegistryState { topics, history, ..RegistryState::default() };
    let commands = [
        mark,
        recover(5),
        Command::ConfigureTopic(ConfigureTopic { restored: true, ..Default::default() }),
        Command::SetSchema(SetSchema { restored: true, ..Default::default() }),
    ];
    let commands = commands.map(|it| crate::registry::command(it).encode_to_vec());
    golden("registry-history", &[commands.concat(), state.encode_to_vec()].concat());
}

fn set_histories(topic: u32, earlier: Vec<OffsetHistory>, ends: Vec<u64>) -> Command {
    let histories = Some(RestoredHistories { earlier, ends });
    Command::MarkTopic(MarkTopic { topic, restored: true, histories, ..MarkTopic::default() })
}

fn restore_tokens(ids: &[&str], revoked: &[&str]) -> Command {
    let token = |id: &&str| SavedToken {
        id: (*id).into(),
        principal: if *id == "invalid" { "" } else { "web" }.into(),
        secret_sha256: vec![1; 32].into(),
        expires_ms: if *id == "expired" { -1 } else { 0 },
        ..SavedToken::default()
    };
    Command::RestoreTokens(SavedTokens {
        tokens: ids.iter().map(token).collect(),
        revoked: revoked.iter().map(|id| (*id).into()).collect(),
    })
}

#[test]
fn only_gaps_from_level_5_are_hidden_from_kafka_clients() {
    for (level, hidden) in [(4, 0), (5, 1)] {
        let mut log = cluster(7, level);
        assert_eq!(topic(&mut log, create("a", 1)).histories, []);
        log.ok(delete("a"));
        assert_eq!(topic(&mut log, create("a", 1)).histories.len(), hidden);
    }
    for command in [set_histories(1, vec![], vec![5]), restore_tokens(&["a"], &[])] {
        cluster(7, 4).refused_with(command, ErrorCode::FeatureLevel, "level 5");
    }
}

#[test]
fn a_restored_history_begins_above_all_earlier_ones() {
    let mut log = cluster(7, 5);
    let ahead = OffsetHistory { floor: topic(&mut log, restore("a", 3)).offset_floor * 2, ends: vec![] };
    for _ in 0..2 {
        let record = topic(&mut log, set_histories(3, vec![ahead.clone()], vec![0]));
        assert_eq!(record.offset_floor, ahead.floor + GAP_OFFSETS_MIN);
        assert_eq!(record.histories, [ahead.clone(), OffsetHistory { floor: record.offset_floor, ends: vec![0] }]);
    }
    let many = (1..=64).map(|floor| OffsetHistory { floor, ends: vec![] }).collect();
    for (earlier, ends) in [(vec![], vec![u64::MAX]), (vec![], vec![1, 1]), (vec![ahead; 2], vec![1]), (many, vec![1])]
    {
        log.refused_with(set_histories(3, earlier, ends), ErrorCode::InvalidArgument, "64 histories");
    }
}

#[test]
fn a_restore_brings_back_no_revoked_or_expired_token() {
    let mut log = cluster(7, 5);
    log.ok(restore_tokens(&["a", "b", "c", "expired"], &["d"]));
    log.ok(Command::RevokeToken(RevokeToken { id: "a".into(), last: false }));
    log.ok(restore_tokens(&["a", "b", "c", "d"], &["b", "d"]));
    log.refused_with(restore_tokens(&["e", "invalid"], &["c"]), ErrorCode::InvalidArgument, "not allowed");
    log.refused_with(restore_tokens(&[], &["x"; 101]), ErrorCode::InvalidArgument, "100 revocations");
    assert_eq!(Command::RestoreTokens(log.state.saved_tokens()), restore_tokens(&["c"], &["d", "a", "b"]));
    assert_eq!(State::from_proto(log.state.to_proto()).as_ref(), Ok(&log.state));
}

#[test]
fn formats_of_level_5_do_not_change() {
    let mut log = cluster(7, 5);
    log.ok(restore("a", 3));
    let mut bytes = Vec::new();
    for command in
        [set_histories(3, vec![OffsetHistory { floor: 9, ends: vec![2] }], vec![11]), restore_tokens(&["a"], &["b"])]
    {
        bytes.extend(crate::registry::command(command.clone()).encode_to_vec());
        log.ok(command);
    }
    let RegistryState { topics, history, .. } = log.state.to_proto();
    bytes.extend(RegistryState { topics, history, ..RegistryState::default() }.encode_to_vec());
    golden("registry-restore", &bytes);
}

fn restored(name: &str, former_id: u32, ends: &[u64]) -> RestoredTopic {
    let Command::CreateTopic(create) = create(name, 1) else { unreachable!() };
    let topic = RestoreTopicRequest {
        name: create.name,
        partitions: create.partitions,
        event_bytes_max: create.event_bytes_max,
        former_ids: vec![former_id],
        ..Default::default()
    };
    RestoredTopic { topic: Some(topic), earlier: Vec::new(), ends: ends.to_vec() }
}

fn restore_all(topics: Vec<RestoredTopic>) -> Command {
    Command::RestoreTopics(RestoreTopicsRequest { topics })
}

#[test]
fn a_batch_restores_topics_as_single_commands_do() {
    let mut singly = cluster(9, Feature::BatchedRestores.level());
    let mut batched = cluster(9, Feature::BatchedRestores.level());
    batched.ok(restore_all(vec![restored("a", 5, &[70]), restored("b", 8, &[0])]));
    for (name, id, end) in [("a", 5, 70), ("b", 8, 0)] {
        topic(&mut singly, restore(name, id));
        let histories = Some(RestoredHistories { earlier: Vec::new(), ends: vec![end] });
        let mark = MarkTopic { topic: id, restored: true, histories, ..Default::default() };
        let expected = topic(&mut singly, Command::MarkTopic(mark));
        let record = batched.state.topic("default", name).expect("it is restored");
        // Floors follow the log time, which differs.
        assert_eq!((record.id, &record.histories[0].ends), (expected.id, &expected.histories[0].ends));
        assert!(record.offset_floor > end && record.offset_floor == record.histories[0].floor);
    }
}

#[test]
fn a_restored_topic_is_read_only_until_its_restore_ends_from_level_7() {
    for (level, expected) in [(6, false), (Feature::ReadOnlyRestores.level(), true)] {
        let mut log = cluster(9, level);
        log.ok(restore_all(vec![restored("a", 5, &[70])]));
        let configure = |ends_restore| {
            let change = ConfigureTopic { name: "a".into(), restored: true, ends_restore, ..Default::default() };
            Command::ConfigureTopic(change)
        };
        assert_eq!(topic(&mut log, configure(false)).is_restoring, expected);
        assert!(!topic(&mut log, configure(true)).is_restoring);
    }
    let record = weft_proto::internal::v1::TopicRecord { is_restoring: true, ..Default::default() };
    assert_eq!(prost::Message::encode_to_vec(&record), [0x90, 0x0c, 1], "the golden bytes of the field");
    let end = ConfigureTopic { ends_restore: true, ..Default::default() };
    assert_eq!(prost::Message::encode_to_vec(&end), [0xa8, 0x0b, 1], "the golden bytes of the field");
}

#[test]
fn a_batch_with_a_fault_restores_nothing() {
    let mut log = cluster(9, Feature::BatchedRestores.level());
    let first = || restored("a", 5, &[0]);
    log.refused_with(restore_all(vec![first(), first()]), ErrorCode::TopicExists, "default/a");
    log.refused_with(restore_all(vec![first(), restored("b", 6, &[1, 2])]), ErrorCode::InvalidArgument, "histories");
    log.refused_with(restore_all(vec![first(); 257]), ErrorCode::InvalidArgument, "at most 256");
    assert_eq!(log.state.topics_all().count(), 0);
    cluster(9, 5).refused_with(restore_all(vec![first()]), ErrorCode::FeatureLevel, "level 6");
}
