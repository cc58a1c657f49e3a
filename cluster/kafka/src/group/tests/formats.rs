//! The formats of Kafka groups in logs and snapshots, and the hash that places them.

use prost::Message;
use weft_cluster_base::testing;
use weft_fuzz::golden;
use weft_proto::internal::v1::kafka_group_command::Command;
use weft_proto::internal::v1::{
    KafkaDeleteGroup, KafkaDeleteOffsets, KafkaExpire, KafkaIdleGroup, KafkaMemberRecord, KafkaMembershipRecord,
    ShardEntry, ShardState,
};

use super::*;

/// Returns an entry with one command of each kind.
fn entry() -> ShardEntry {
    let member = KafkaMemberRecord {
        member_id: "b".into(),
        instance_id: "host".into(),
        client_id: "app".into(),
        client_host: "/10.0.0.1".into(),
        session_timeout_ms: 45_000,
        rebalance_timeout_ms: 300_000,
        protocols: protocols(&["range"]),
        assignment: "all".into(),
        previous_id: "a".into(),
        consumer: None,
    };
    let update = KafkaMembershipRecord {
        state: Phase::Stable.into(),
        generation: 3,
        protocol_type: "consumer".into(),
        protocol: "range".into(),
        leader: "b".into(),
        members: vec![member],
        removed: vec!["a".into()],
        consumer: None,
    };
    let offsets = vec![KafkaOffset { metadata: "note".into(), ..offset(2, 1_000) }, offset(3, 4)];
    let commands = [
        Command::Update(update),
        Command::Commit(KafkaCommit { member: Some(instance("b", "host", 3)), offsets, ..Default::default() }),
        Command::Delete(KafkaDeleteGroup {}),
        Command::DeleteOffsets(KafkaDeleteOffsets { offsets: vec![offset(3, 0)] }),
        Command::Expire(KafkaExpire { deleted_topics: vec![9], ..Default::default() }),
    ];
    let command = |command| KafkaGroupCommand {
        epoch: 7,
        namespace: "default".into(),
        group: "billing".into(),
        stamp: Some(KafkaStamp { epoch: 7, sequence: 8 }),
        command: Some(command),
        ..KafkaGroupCommand::default()
    };
    ShardEntry { log_time_ms: 5_000, kafka_groups: commands.map(command).into(), ..ShardEntry::default() }
}

fn state() -> ShardState {
    let mut store = GroupStore::default();
    for command in entry().kafka_groups {
        store.apply(Epoch(7), Millis(5_000), command).unwrap();
    }
    ShardState { kafka_groups: store.to_proto(), ..ShardState::default() }
}

#[test]
fn commands_and_state_do_not_change() {
    golden("kafka-group-commands", &entry().encode_to_vec());
    golden("kafka-group-state", &state().encode_to_vec());
}

/// Returns the commands and the state of a group that uses the fields of feature level 4.
fn level_4_group() -> (ShardEntry, ShardState) {
    let mut shard = Shard::new();
    let offsets = vec![KafkaOffset { leader_epoch: Some(5), ..offset(0, 9) }];
    let requests = [
        Request::ConsumerHeartbeat(consumer_protocol::join("a", "host")),
        Request::Commit(KafkaCommit { member: Some(member("a", 1)), offsets, principal: "app".into() }),
        Request::ConsumerHeartbeat(consumer_protocol::join("b", "")),
    ];
    let mut commands = Vec::new();
    for request in requests {
        let stamp = shard.stamp();
        for (_, command) in shard.decide(vec![(request, stamp)]).1.commands {
            assert_eq!(shard.apply(command.clone()), Ok(Code::None));
            commands.push(command);
        }
    }
    let evicted = vec![KafkaIdleGroup { namespace: "default".into(), group: "old".into(), active_ms: 3 }];
    let command = Some(Command::Expire(KafkaExpire { evicted, ..Default::default() }));
    commands.push(KafkaGroupCommand { epoch: 1, command, ..Default::default() });
    let entry = ShardEntry { kafka_groups: commands, ..ShardEntry::default() };
    (entry, ShardState { kafka_groups: shard.store.to_proto(), ..ShardState::default() })
}

#[test]
fn commands_and_state_of_level_4_do_not_change() {
    let (entry, state) = level_4_group();
    golden("kafka-consumer-group-commands", &entry.encode_to_vec());
    golden("kafka-consumer-group-state", &state.encode_to_vec());
    let heartbeat = Request::ConsumerHeartbeat(consumer_protocol::join("a", "host"));
    golden(
        "kafka-consumer-heartbeat",
        &KafkaGroupRequest { request: Some(heartbeat), ..Default::default() }.encode_to_vec(),
    );
}

#[test]
fn groups_keep_their_shards() {
    let cases =
        [("default", "billing", [0, 24, 387]), ("default", "", [0, 60, 975]), ("shop", "billing", [0, 50, 810])];
    for (namespace, group, shards) in cases {
        assert_eq!([1, 64, 1_024].map(|total| shard_of_group(namespace, group, total).0), shards);
    }
}

#[test]
fn fuzz_kafka_group_commands() {
    weft_fuzz::run(&[entry().encode_to_vec(), state().encode_to_vec(), level_4_group().1.encode_to_vec()], |input| {
        let records = ShardState::decode(input).map(|state| state.kafka_groups).unwrap_or_default();
        let mut store = GroupStore::from_proto(records);
        for command in ShardEntry::decode(input).map(|entry| entry.kafka_groups).unwrap_or_default() {
            let _ = store.apply(Epoch(7), Millis(5_000), command);
        }
        assert_eq!(GroupStore::from_proto(store.to_proto()).to_proto(), store.to_proto());
        Coordinator::new(testing::origin(), Epoch(8), &store);
    });
}
