//! Groups whose coordinator assigns the partitions.

use weft_proto::internal::v1::{
    KafkaAssignor, KafkaConsumerHeartbeat, KafkaPartitions, KafkaSubscription, KafkaTopicNames, KafkaTopicPartitions,
};

use super::*;

/// Returns partitions of topic 1.
fn partitions(indexes: &[u32]) -> Option<KafkaPartitions> {
    let topic = (!indexes.is_empty()).then(|| KafkaTopicPartitions { topic: 1, partitions: indexes.to_vec() });
    Some(KafkaPartitions { topics: topic.into_iter().collect() })
}

/// Returns a heartbeat without changes.
pub(super) fn beat(id: &str, member_epoch: i32) -> KafkaConsumerHeartbeat {
    KafkaConsumerHeartbeat { member_id: id.to_owned(), member_epoch, ..Default::default() }
}

pub(super) fn owning(id: &str, epoch: i32, indexes: &[u32]) -> KafkaConsumerHeartbeat {
    KafkaConsumerHeartbeat { owned: partitions(indexes), ..beat(id, epoch) }
}

/// Adds the lookup of the name `orders` as one topic with this ID and partition count.
pub(super) fn looked_up(
    heartbeat: KafkaConsumerHeartbeat,
    registry_index: u64,
    topic: (u32, u32),
) -> KafkaConsumerHeartbeat {
    let resolved = KafkaSubscription { names: vec!["orders".into()], topics: [topic].into(), ..Default::default() };
    KafkaConsumerHeartbeat { registry_index, resolved: Some(resolved), ..heartbeat }
}

/// Returns a join that subscribes to topic 1, with four partitions.
pub(super) fn join(id: &str, instance_id: &str) -> KafkaConsumerHeartbeat {
    let heartbeat = KafkaConsumerHeartbeat {
        instance_id: instance_id.to_owned(),
        names: Some(KafkaTopicNames { names: vec!["orders".into()] }),
        rebalance_timeout_ms: Some(REBALANCE_MS as u32),
        ..beat(id, JOIN_EPOCH)
    };
    looked_up(heartbeat, 0, (1, 4))
}

impl Shard {
    /// Returns the member's epoch and, if the response has an assignment, its partitions.
    pub(super) fn beat(&mut self, heartbeat: KafkaConsumerHeartbeat) -> Result<(i32, Option<Vec<u32>>), Code> {
        let response = self.call(Request::ConsumerHeartbeat(heartbeat));
        let error = response.error();
        let consumer = response.consumer.ok_or(error)?;
        assert_eq!(consumer.unresolved, None);
        let indexes = |it: KafkaPartitions| it.topics.into_iter().flat_map(|topic| topic.partitions).collect();
        Ok((consumer.member_epoch, consumer.assignment.map(indexes)))
    }

    pub(super) fn commit_as(&mut self, id: &str, epoch: i32) -> Code {
        self.call(commit(member(id, epoch), vec![offset(0, 1)])).error()
    }
}

pub(super) fn assigned(epoch: i32, indexes: &[u32]) -> Result<(i32, Option<Vec<u32>>), Code> {
    Ok((epoch, Some(indexes.to_vec())))
}

/// Returns a group in which `a` has been told to release 2 and 3 for the static member `b`.
fn handing_over() -> Shard {
    let mut shard = Shard::new();
    assert_eq!(shard.beat(join("a", "")), assigned(1, &[0, 1, 2, 3]));
    assert_eq!(shard.beat(join("b", "host-b")), assigned(2, &[]));
    assert_eq!(shard.beat(owning("a", 1, &[0, 1, 2, 3])), assigned(1, &[0, 1]));
    shard
}

fn pair() -> Shard {
    let mut shard = handing_over();
    assert_eq!(shard.beat(owning("a", 1, &[0, 1])), assigned(2, &[0, 1]));
    assert_eq!(shard.beat(beat("b", 2)), assigned(2, &[2, 3]));
    assert_eq!(shard.beat(owning("b", 2, &[2, 3])), assigned(2, &[2, 3]));
    assert_eq!(shard.summary(), (Phase::Stable, 2, "a b".into()));
    shard
}

#[test]
fn a_partition_moves_only_after_its_owner_has_released_it() {
    let mut shard = handing_over();
    shard.fail_over();
    let again = |heartbeat| looked_up(heartbeat, 0, (1, 4));
    assert_eq!(shard.beat(again(beat("b", 2))), Ok((2, None)));
    assert_eq!(shard.beat(owning("a", 1, &[0, 1, 3])), assigned(1, &[0, 1]));
    assert_eq!(shard.commit_as("a", 1), Code::None, "a member commits before it releases");
    assert_eq!(shard.summary().0, Phase::CompletingRebalance);

    assert_eq!(shard.beat(owning("a", 1, &[0, 1])), assigned(2, &[0, 1]));
    assert_eq!(shard.beat(beat("b", 2)), assigned(2, &[2, 3]));
    assert_eq!(shard.beat(beat("b", 2)), assigned(2, &[2, 3]), "an assignment is repeated until it is confirmed");
    assert_eq!(
        [1, 2, 3].map(|epoch| shard.commit_as("a", epoch)),
        [Code::StaleMemberEpoch, Code::None, Code::StaleMemberEpoch]
    );
}

#[test]
fn steady_heartbeats_write_nothing() {
    let mut shard = pair();
    let applied = shard.applied;
    for index in 0..20 {
        shard.advance(5_000);
        assert_eq!(shard.beat(looked_up(beat("a", 2), index, (1, 4))), Ok((2, None)));
        assert_eq!(shard.beat(beat("b", 2)), Ok((2, None)));
    }
    assert_eq!(shard.applied, applied);
}

#[test]
fn a_member_that_misses_responses_is_not_fenced() {
    let mut shard = pair();
    for (index, count) in [(1, 6), (2, 8)] {
        assert!(shard.beat(looked_up(beat("a", 2), index, (1, count))).is_ok());
    }
    assert_eq!(shard.commit_as("a", 2), Code::None, "it has released nothing since");
    assert_eq!(shard.beat(beat("a", 2)), assigned(4, &[0, 1, 4, 6]));
    assert_eq!(
        [1, 5].map(|epoch| shard.beat(beat("a", epoch))),
        [Err(Code::FencedMemberEpoch), Err(Code::FencedMemberEpoch)]
    );
    assert_eq!(shard.beat(beat("c", 4)), Err(Code::UnknownMemberId));
}

#[test]
fn a_partition_that_returns_to_its_owner_during_a_revocation_keeps_one_owner() {
    let mut shard = handing_over();
    assert_eq!(shard.beat(beat("b", -1)), Ok((-1, None)));
    assert_eq!(shard.beat(owning("a", 1, &[0, 1])), assigned(3, &[0, 1, 2, 3]));
    assert_eq!(shard.beat(join("c", "")), assigned(4, &[]));
}

#[test]
fn a_delayed_heartbeat_releases_nothing() {
    let mut shard = Shard::new();
    assert!(shard.beat(join("a", "")).is_ok());
    let delayed =
        [join("a", ""), owning("a", 1, &[]), beat("a", -1)].map(|it| (Request::ConsumerHeartbeat(it), shard.stamp()));
    assert!(shard.beat(owning("a", 1, &[0, 1, 2, 3])).is_ok());
    assert!(shard.beat(join("b", "")).is_ok());
    for id in shard.round(delayed.into()) {
        assert_eq!(shard.response(id).unwrap().error(), Code::Overtaken);
    }
    assert_eq!(shard.beat(beat("b", 2)), Ok((2, None)));
}

#[test]
fn a_member_is_removed_if_it_does_not_release_in_time_or_stops_its_heartbeats() {
    let mut shard = handing_over();
    shard.advance(REBALANCE_MS - 1);
    assert_eq!([shard.beat(beat("a", 1)), shard.beat(beat("b", 2))], [assigned(1, &[0, 1]), Ok((2, None))]);
    shard.advance(1);
    assert_eq!(shard.beat(beat("b", 2)), assigned(3, &[0, 1, 2, 3]));
    assert_eq!(shard.commit_as("a", 1), Code::UnknownMemberId);
    shard.advance(44_999);
    assert_eq!(shard.summary().0, Phase::Stable);
    shard.advance(1);
    assert_eq!((shard.summary().0, shard.coordinator.next_deadline()), (Phase::Empty, None));
}

#[test]
fn one_lookup_moves_all_members_to_a_recreated_topic() {
    let mut shard = pair();
    let later = KafkaConsumerHeartbeat { registry_index: 9, ..beat("a", 2) };
    let unresolved = shard.call(Request::ConsumerHeartbeat(later.clone())).consumer.unwrap().unresolved;
    assert_eq!(unresolved.unwrap().names, ["orders"]);
    assert_eq!(shard.beat(looked_up(later, 9, (2, 2))), assigned(2, &[]));
    assert_eq!(shard.beat(looked_up(beat("b", 2), 8, (1, 4))), assigned(2, &[]), "an older lookup is ignored");
    assert_eq!(
        [shard.beat(owning("a", 2, &[])), shard.beat(owning("b", 2, &[]))],
        [assigned(3, &[0]), assigned(3, &[1])]
    );
}

#[test]
fn an_empty_regular_expression_ends_a_subscription_and_an_absent_one_does_not() {
    let mut shard = Shard::new();
    let resolved = Some(KafkaSubscription { regex: ".*".into(), topics: [(1, 1)].into(), ..Default::default() });
    let by_regex = KafkaConsumerHeartbeat { names: None, regex: Some(".*".into()), resolved, ..join("a", "") };
    assert_eq!([shard.beat(by_regex), shard.beat(owning("a", 1, &[0]))], [assigned(1, &[0]), assigned(1, &[0])]);
    let none =
        KafkaConsumerHeartbeat { regex: Some(String::new()), resolved: Some(Default::default()), ..beat("a", 1) };
    assert_eq!([shard.beat(none), shard.beat(owning("a", 1, &[]))], [assigned(1, &[]), assigned(2, &[])]);
}

#[test]
fn members_with_other_permissions_do_not_share_a_lookup() {
    let mut shard = pair();
    let stranger = KafkaConsumerHeartbeat { identity: vec!["intern".into()], ..join("c", "") };
    let unresolved = shard.call(Request::ConsumerHeartbeat(stranger.clone())).consumer.unwrap().unresolved;
    assert_eq!(shard.beat(KafkaConsumerHeartbeat { resolved: unresolved, ..stranger }), assigned(3, &[]));
    assert_eq!(shard.beat(beat("a", 2)), assigned(3, &[0, 1]));
}

#[test]
fn a_static_member_returns_to_its_partitions_without_a_rebalance() {
    let mut shard = pair();
    assert_eq!(shard.beat(join("new", "host-b")), Err(Code::UnreleasedInstanceId));
    let old = |epoch| KafkaConsumerHeartbeat { instance_id: "host-b".into(), ..beat("b", epoch) };
    assert_eq!(shard.beat(old(AWAY_EPOCH)), Ok((AWAY_EPOCH, None)));
    assert_eq!(shard.commit_as("b", 2), Code::StaleMemberEpoch);
    shard.fail_over();
    assert_eq!(shard.beat(join("new", "host-b")), assigned(2, &[2, 3]));
    assert_eq!([shard.beat(beat("a", 2)), shard.beat(old(2))], [Ok((2, None)), Err(Code::FencedInstanceId)]);

    assert_eq!(shard.call(leave(instance("", "host-b", -1))).left, [i32::from(Code::None)]);
    assert_eq!(shard.beat(beat("a", 2)), assigned(3, &[0, 1, 2, 3]));
}

#[test]
fn a_static_member_that_returns_with_other_topics_causes_a_rebalance() {
    let mut shard = pair();
    assert!(shard.beat(beat("b", AWAY_EPOCH)).is_ok());
    let resolved = Some(KafkaSubscription { regex: "none".into(), ..Default::default() });
    let other = KafkaConsumerHeartbeat { names: None, regex: Some("none".into()), resolved, ..join("new", "host-b") };
    assert_eq!(shard.beat(other), assigned(3, &[]));
    assert_eq!(shard.beat(beat("a", 2)), assigned(3, &[0, 1, 2, 3]));
}

#[test]
fn members_that_join_together_share_one_assignment_by_their_preferred_assignor() {
    let mut shard = Shard::new();
    let assignor = Some(KafkaAssignor::Range.into());
    let joins = [KafkaConsumerHeartbeat { assignor, ..join("a", "") }, join("b", "")];
    let requests = joins.map(|it| (Request::ConsumerHeartbeat(it), shard.stamp()));
    shard.round(requests.into());
    assert_eq!(shard.beat(beat("b", 2)), assigned(2, &[2, 3]));
    assert_eq!(shard.describe().unwrap().protocol, "range");
}

#[test]
fn below_level_5_a_group_changes_its_protocol_only_without_members_and_keeps_its_offsets() {
    let mut shard = Shard::stable(&[first_join("old")]);
    assert_eq!(shard.commit_as("old", 1), Code::None);
    assert_eq!(shard.beat(join("a", "")), Err(Code::InconsistentGroupProtocol));
    shard.call(leave(member("old", 1)));
    assert_eq!(shard.beat(join("a", "")), assigned(3, &[0, 1, 2, 3]));
    assert!(shard.store.list(None)[0].uses_consumer_protocol);

    assert_eq!(shard.call(Request::Join(first_join("new"))).error(), Code::InconsistentGroupProtocol);
    assert_eq!([shard.heartbeat("a", 3), shard.commit_as("", -1)], [Code::UnknownMemberId; 2]);
    assert!(shard.beat(beat("a", -1)).is_ok());
    let classic = shard.send(Request::Join(first_join("new")));
    shard.advance(INITIAL_DELAY_MS);
    assert_eq!((shard.joined(classic).generation, shard.offsets()), (5, vec![1]));
    assert!(!shard.store.list(None)[0].uses_consumer_protocol);
}

#[test]
fn a_subscription_whose_assignment_would_not_fit_is_rejected() {
    let mut shard = pair();
    let before = shard.store.clone();
    assert_eq!(shard.beat(looked_up(join("c", ""), 1, (1, 600_000))), Err(Code::GroupMaxSizeReached));
    assert_eq!(shard.store, before);
}

#[test]
fn a_member_without_a_rebalance_timeout_keeps_its_own_or_gets_the_default() {
    for (is_known, timeout_ms) in [(true, REBALANCE_MS), (false, 300_000)] {
        let mut shard = Shard::new();
        if is_known {
            assert!(shard.beat(join("a", "")).is_ok());
        }
        assert!(shard.beat(KafkaConsumerHeartbeat { rebalance_timeout_ms: None, ..join("a", "") }).is_ok());
        assert!(shard.beat(join("b", "")).is_ok());
        for _ in 0..timeout_ms / 10_000 {
            assert_eq!(shard.beat(beat("a", 1)), assigned(1, &[0, 1]));
            shard.advance(10_000);
        }
        assert_eq!(shard.beat(beat("a", 1)), Err(Code::UnknownMemberId));
    }
}
