//! Groups with members of both protocols.

use weft_kafka_wire::consumer::{Assignment, Subscription, TopicPartition};
use weft_proto::internal::v1::{KafkaConsumerHeartbeat, LogId, RegistryState, ShardState, TopicRecord};

use super::consumer_protocol::{assigned, beat, join, looked_up, owning};
use super::*;

const ALL: [u32; 4] = [0, 1, 2, 3];

/// Returns a registry at a log index, whose only topic is `orders`.
pub(super) fn registry(index: u64, (id, partitions): (u32, u32)) -> State {
    let topic =
        TopicRecord { id, namespace: "default".into(), name: "orders".into(), partitions, ..Default::default() };
    let state = RegistryState {
        cluster_id: 1,
        shards_total: 1,
        next_topic_id: id + 1,
        topics: vec![topic],
        applied: Some(LogId { term: 1, index }),
        ..RegistryState::default()
    };
    State::from_proto(state).unwrap()
}

pub(super) fn assignment(indexes: &[u32]) -> Assignment {
    let partitions = indexes.iter().map(|index| index.cast_signed()).collect();
    Assignment { assigned_partitions: vec![TopicPartition { topic: "orders".into(), partitions }], user_data: None }
}

pub(super) fn indexes(topics: Vec<TopicPartition>) -> Vec<u32> {
    topics.into_iter().flat_map(|topic| topic.partitions).map(i32::cast_unsigned).collect()
}

/// Gives a join a subscription of version 2 to `orders`, in which the member keeps `owned`.
pub(super) fn keeping(join: KafkaJoin, owned: &[u32]) -> KafkaJoin {
    let topics = Subscription { topics: vec!["orders".into()], user_data: None }.encode();
    // The null user data of the assignment reads as the generation -1.
    let metadata = [&[0, 2], &topics[2..], &assignment(owned).encode()[2..]].concat().into();
    KafkaJoin { protocols: vec![KafkaProtocol { name: "range".into(), metadata }], ..join }
}

/// Returns a stable classic group in generation 1, whose only member is `old`.
fn classic_group(join: KafkaJoin, assignment: Bytes) -> Shard {
    let mut shard = Shard { registry: registry(0, (1, 4)), ..Shard::new() };
    shard.send(Request::Join(join));
    shard.advance(INITIAL_DELAY_MS);
    let assignments = [("old".to_owned(), assignment)].into();
    shard.call(Request::Sync(KafkaSync { member: Some(member("old", 1)), assignments, ..Default::default() }));
    shard
}

/// Returns a group in epoch 3, in which the static member `new` waits for the partitions 2 and 3 of the classic member `old`.
fn upgraded() -> Shard {
    let mut shard = classic_group(keeping(first_join("old"), &[]), assignment(&ALL).encode());
    assert_eq!(shard.beat(join("new", "host")), assigned(3, &[]));
    shard
}

fn settled() -> Shard {
    let mut shard = upgraded();
    assert_eq!(shard.join_and_sync(rejoin("old"), &[]), (3, vec![0, 1]));
    assert_eq!(shard.beat(beat("new", 3)), assigned(3, &[2, 3]));
    assert_eq!((shard.heartbeat("old", 3), shard.summary().0), (Code::None, Phase::Stable));
    shard
}

impl Shard {
    /// Returns the generation and the partitions of a classic member in a mixed group.
    fn join_and_sync(&mut self, join: KafkaJoin, owned: &[u32]) -> (i32, Vec<u32>) {
        let joined = self.call(Request::Join(keeping(join, owned))).joined.unwrap();
        assert_eq!((joined.leader.as_str(), joined.protocol.as_str()), ("", "range"));
        let synced = self.call(sync(member(&joined.member_id, joined.generation), &[]));
        assert_eq!(synced.error(), Code::None);
        (joined.generation, indexes(Assignment::decode(synced.assignment).unwrap().assigned_partitions))
    }

    pub(super) fn is_classic(&self) -> bool {
        self.describe().unwrap().consumer.is_none()
    }
}

#[test]
fn a_classic_member_keeps_its_partitions_and_commits_until_it_releases_them() {
    let mut shard = upgraded();
    shard.fail_over();
    assert_eq!(shard.heartbeat("old", 1), Code::RebalanceInProgress);
    assert_eq!(shard.join_and_sync(rejoin("old"), &ALL), (1, vec![0, 1]));
    assert_eq!((shard.beat(beat("new", 3)), shard.commit_as("old", 1)), (Ok((3, None)), Code::None));
    let state = ShardState { kafka_groups: shard.store.to_proto(), ..ShardState::default() };
    weft_fuzz::golden("kafka-mixed-group-state", &state.encode_to_vec());

    assert_eq!(shard.join_and_sync(rejoin("old"), &[0, 1]), (3, vec![0, 1]));
    assert_eq!(shard.beat(beat("new", 3)), assigned(3, &[2, 3]));
    assert_eq!([shard.commit_as("old", 1), shard.heartbeat("old", 1)], [Code::IllegalGeneration; 2]);
}

#[test]
fn a_new_classic_member_rejoins_once_its_partitions_are_free() {
    let mut shard = Shard { registry: registry(0, (1, 4)), ..Shard::new() };
    assert_eq!(shard.beat(join("new", "")), assigned(1, &ALL));
    assert_eq!(shard.join_and_sync(first_join("old"), &[]), (2, vec![]));
    assert_eq!((shard.beat(beat("new", 1)), shard.heartbeat("old", 2)), (assigned(1, &[0, 1]), Code::None));
    assert!(shard.beat(owning("new", 1, &[0, 1])).is_ok());
    assert_eq!(shard.heartbeat("old", 2), Code::RebalanceInProgress);
    assert_eq!(shard.join_and_sync(rejoin("old"), &[]), (2, vec![2, 3]));
}

#[test]
fn an_upgrade_between_two_cooperative_rounds_waits_for_the_revoked_partitions() {
    let mut shard = classic_group(keeping(first_join("old"), &ALL), assignment(&[0, 1]).encode());
    assert_eq!(shard.beat(join("new", "")), assigned(3, &[]));
    shard.join_and_sync(rejoin("old"), &[0, 1]);
    assert_eq!(shard.beat(beat("new", 3)), assigned(3, &[2, 3]));
}

#[test]
fn an_upgrade_during_the_first_rebalance_has_the_waiting_join_repeated() {
    let mut shard = Shard { registry: registry(0, (1, 4)), ..Shard::new() };
    let waiting = shard.send(Request::Join(keeping(first_join("old"), &[])));
    assert_eq!(shard.beat(join("new", "")), assigned(2, &[0, 2]));
    assert_eq!(shard.replaced, [waiting]);
    assert_eq!(shard.join_and_sync(first_join("old"), &[]), (2, vec![1, 3]));
}

#[test]
fn the_group_is_downgraded_when_its_last_new_member_leaves_or_expires() {
    for leaves in [true, false] {
        let mut shard = settled();
        if leaves {
            assert!(shard.beat(beat("new", -1)).is_ok());
        } else {
            let applied = shard.applied;
            shard.advance_with_heartbeats(45_000, "old", 3);
            assert_eq!(shard.applied, applied + 1, "steady heartbeats write nothing");
        }
        shard.fail_over();
        assert!(shard.is_classic());
        assert_eq!([shard.heartbeat("old", 3), shard.commit_as("old", 3)], [Code::RebalanceInProgress, Code::None]);
        let joined = shard.call(Request::Join(keeping(rejoin("old"), &[]))).joined.unwrap();
        assert_eq!((joined.generation, joined.leader.as_str()), (4, "old"));
    }
}

#[test]
fn a_downgrade_waits_for_a_member_in_an_earlier_epoch() {
    let mut shard = upgraded();
    assert!(shard.beat(beat("new", -1)).is_ok());
    assert_eq!((shard.is_classic(), shard.commit_as("old", 1)), (false, Code::None));
    shard.join_and_sync(rejoin("old"), &[]);
    assert!(shard.is_classic());
}

#[test]
fn a_static_member_changes_its_protocol_in_both_directions() {
    let first = keeping(static_join("old", "host"), &[]);
    let mut shard = classic_group(first.clone(), assignment(&ALL).encode());
    assert_eq!(shard.beat(join("new", "host")), assigned(2, &ALL));
    assert_eq!(shard.call(Request::Join(first)).error(), Code::FencedInstanceId);

    assert!(shard.beat(beat("new", AWAY_EPOCH)).is_ok());
    assert_eq!(shard.join_and_sync(static_join("back", "host"), &[]), (2, ALL.into()));
    assert_eq!((shard.is_classic(), shard.heartbeat("back", 2)), (true, Code::RebalanceInProgress));
}

#[test]
fn a_static_member_that_returns_as_classic_with_other_topics_causes_a_rebalance() {
    let mut shard = settled();
    let metadata = Subscription { topics: vec!["other".into()], user_data: None }.encode();
    let protocols = vec![KafkaProtocol { name: "range".into(), metadata }];
    shard.call(Request::Join(KafkaJoin { protocols, ..static_join("back", "host") }));
    assert_eq!(shard.heartbeat("old", 3), Code::RebalanceInProgress);
    assert_eq!(shard.join_and_sync(rejoin("old"), &[]), (4, ALL.into()));
}

#[test]
fn a_classic_member_that_does_not_rejoin_in_time_is_removed() {
    let mut shard = upgraded();
    shard.advance_with_heartbeats(REBALANCE_MS - 1_000, "old", 1);
    assert_eq!(shard.summary().2, "new old");
    shard.advance(1_000);
    assert_eq!(shard.beat(beat("new", 3)), assigned(4, &ALL));
}

#[test]
fn a_classic_member_follows_added_partitions_and_a_recreated_topic() {
    let mut shard = settled();
    shard.registry = registry(1, (1, 6));
    assert_eq!(shard.heartbeat("old", 3), Code::RebalanceInProgress);
    assert_eq!(shard.join_and_sync(rejoin("old"), &[0, 1]), (4, vec![0, 1, 4]));

    // The other member's node learns of the new topic before the coordinator's does.
    assert!(shard.beat(looked_up(beat("new", 3), 2, (2, 2))).is_ok());
    shard.call(Request::Join(keeping(rejoin("old"), &[])));
    assert_eq!(shard.call(sync(member("old", 5), &[])).error(), Code::RebalanceInProgress);
    shard.registry = registry(2, (2, 2));
    assert_eq!(shard.join_and_sync(rejoin("old"), &[]), (5, vec![0]));
}

#[test]
fn a_rejected_join_leaves_a_classic_group_unchanged() {
    let valid = keeping(first_join("old"), &[]);
    let plain = assignment(&ALL).encode();
    let with_data = Assignment { user_data: Some("tasks".into()), ..assignment(&ALL) }.encode();
    let mut streams = valid.clone();
    streams.protocols[0].name = "stream".into();
    let connect = KafkaJoin { protocol_type: "connect".into(), ..valid.clone() };
    let by_regex = KafkaConsumerHeartbeat { regex: Some(".*".into()), ..join("new", "") };
    let mut too_large = by_regex.clone();
    let resolved = too_large.resolved.as_mut().unwrap();
    resolved.regex = ".*".into();
    resolved.topics.insert(1, 600_000);

    let inconsistent = Code::InconsistentGroupProtocol;
    for (classic, assignment, heartbeat, expected) in [
        (streams, &with_data, join("new", ""), inconsistent),
        (connect, &plain, join("new", ""), inconsistent),
        (first_join("old"), &plain, join("new", ""), inconsistent),
        (valid.clone(), &Bytes::from("?"), join("new", ""), inconsistent),
        (valid.clone(), &plain, looked_up(join("new", ""), 1, (1, 4)), Code::Overtaken),
        (valid.clone(), &plain, too_large, Code::GroupMaxSizeReached),
        // The response requests a lookup.
        (valid.clone(), &plain, by_regex, Code::None),
    ] {
        let mut shard = classic_group(classic, assignment.clone());
        let applied = shard.applied;
        assert_eq!(shard.call(Request::ConsumerHeartbeat(heartbeat)).error(), expected);
        assert_eq!((shard.heartbeat("old", 1), shard.applied), (Code::None, applied));
    }
    assert!(classic_group(valid, with_data).beat(join("new", "")).is_ok());
}

#[test]
fn a_member_id_is_valid_only_in_its_own_protocol() {
    let mut shard = settled();
    assert_eq!(shard.beat(beat("old", 3)), Err(Code::UnknownMemberId));
    for request in
        [Request::Heartbeat(member("new", 3)), sync(member("new", 3), &[]), Request::Join(keeping(rejoin("new"), &[]))]
    {
        assert_eq!(shard.call(request).error(), Code::UnknownMemberId);
    }
}
