//! Joins, syncs, leaves and timeouts of dynamic members.

use super::*;

fn pair() -> Shard {
    Shard::stable(&[first_join("a"), first_join("b")])
}

#[test]
fn members_that_start_together_share_the_first_generation() {
    let mut shard = Shard::new();
    let first = shard.send(Request::Join(first_join("a")));
    shard.advance(INITIAL_DELAY_MS - 1);
    let second = shard.send(Request::Join(first_join("b")));
    shard.advance(INITIAL_DELAY_MS - 1);
    assert_eq!(shard.response(first), None);
    shard.advance(1);

    let leader = shard.joined(first);
    assert_eq!((leader.generation, leader.leader.as_str(), leader.members.len()), (1, "a", 2));
    assert_eq!(leader.members[1].metadata, "range");
    assert_eq!(shard.joined(second), KafkaJoined { member_id: "b".into(), members: Vec::new(), ..leader });

    let follower = shard.send(sync(member("b", 1), &[]));
    assert_eq!(shard.response(follower), None);
    assert_eq!(shard.call(sync(member("a", 1), &["b", "stranger"])).assignment, "");
    assert_eq!(shard.response(follower).unwrap().assignment, "b");
}

#[test]
fn further_joins_extend_the_initial_delay_only_up_to_its_limit() {
    let mut shard = Shard::new();
    for index in 0..15 {
        shard.send(Request::Join(first_join(&format!("m{index}"))));
        assert_eq!(shard.summary().1, 0);
        shard.advance(200);
    }
    assert_eq!(shard.summary().1, 1);
}

#[test]
fn a_pending_member_delays_a_rebalance_until_it_joins_leaves_or_expires() {
    let asks_for_id = || Request::Join(KafkaJoin { requires_member_id: true, ..first_join("b") });
    let endings: [(fn(&mut Shard), &str); 3] = [
        (|shard| _ = shard.send(Request::Join(rejoin("b"))), "a b"),
        (|shard| assert_eq!(shard.call(leave(member("b", -1))).left, [0]), "a"),
        (|shard| shard.advance(SESSION_MS), "a"),
    ];
    for (ending, members) in endings {
        let mut shard = Shard::stable(&[first_join("a")]);
        let response = shard.call(asks_for_id());
        assert_eq!(response.error(), Code::MemberIdRequired);
        assert_eq!(response.joined.unwrap().member_id, "b");
        assert_eq!(shard.heartbeat("a", 1), Code::None);

        let join = shard.send(Request::Join(rejoin("a")));
        assert_eq!(shard.response(join), None);
        ending(&mut shard);
        assert_eq!(shard.summary(), (Phase::CompletingRebalance, 2, members.into()));
    }
}

#[test]
fn invalid_joins_change_nothing() {
    let large = vec![KafkaProtocol { name: "range".into(), metadata: vec![0; MEMBERS_BYTES_MAX].into() }];
    let cases = [
        (KafkaJoin { session_timeout_ms: 5_999, ..first_join("c") }, Code::InvalidSessionTimeout),
        (KafkaJoin { session_timeout_ms: 1_800_001, ..first_join("c") }, Code::InvalidSessionTimeout),
        (KafkaJoin { protocol_type: "connect".into(), ..first_join("c") }, Code::InconsistentGroupProtocol),
        (KafkaJoin { protocols: Vec::new(), ..first_join("c") }, Code::InconsistentGroupProtocol),
        (KafkaJoin { protocols: protocols(&["sticky"]), ..rejoin("b") }, Code::InconsistentGroupProtocol),
        (KafkaJoin { protocols: protocols(&["range"; 33]), ..first_join("c") }, Code::InconsistentGroupProtocol),
        (KafkaJoin { protocols: large, ..first_join("c") }, Code::GroupMaxSizeReached),
        (rejoin("stranger"), Code::UnknownMemberId),
        (KafkaJoin { member: Some(instance("b", "host", -1)), ..rejoin("b") }, Code::UnknownMemberId),
    ];
    let mut shard = pair();
    let before = shard.store.clone();
    for (index, (join, error)) in cases.into_iter().enumerate() {
        assert_eq!(shard.call(Request::Join(join)).error(), error, "case {index}");
        assert_eq!(shard.store, before, "case {index}");
    }
}

#[test]
fn members_vote_among_the_protocols_that_all_support() {
    let cases: [(&[&[&str]], &str); 3] = [
        (&[&["sticky", "range"], &["range"]], "range"),
        (&[&["range", "sticky"], &["sticky", "range"], &["sticky", "range"]], "sticky"),
        (&[&["own", "range", "sticky"], &["range", "sticky"], &["sticky", "range"]], "range"),
    ];
    for (offers, selected) in cases {
        let join = |(id, offer): (&str, &&[&'static str])| KafkaJoin { protocols: protocols(offer), ..first_join(id) };
        let joins: Vec<_> = ["a", "b", "c"].into_iter().zip(offers).map(join).collect();
        let group = Shard::stable(&joins).describe().unwrap();
        assert_eq!(group.protocol, selected);
        assert!(group.members.iter().all(|member| member.metadata == selected));
    }
}

#[test]
fn a_rejoin_starts_a_rebalance_only_for_the_leader_or_a_changed_subscription() {
    let changed = KafkaJoin { protocols: protocols(&["range", "sticky"]), ..rejoin("b") };
    let cases = [(rejoin("b"), false), (first_join("b"), false), (rejoin("a"), true), (changed, true)];
    for (join, rebalances) in cases {
        let mut shard = pair();
        let id = shard.send(Request::Join(join.clone()));
        assert_eq!(shard.response(id).is_none(), rebalances, "{join:?}");
        assert_eq!(shard.summary().0 == Phase::PreparingRebalance, rebalances, "{join:?}");
    }
}

#[test]
fn members_keep_committing_while_a_rebalance_is_prepared() {
    let mut shard = Shard::stable(&[first_join("a")]);
    let results = |shard: &mut Shard, generation| {
        let committed = shard.call(commit(member("a", generation), vec![offset(0, 5)])).error();
        (shard.heartbeat("a", generation), committed)
    };
    shard.send(Request::Join(first_join("b")));
    assert_eq!(results(&mut shard, 1), (Code::RebalanceInProgress, Code::None));
    assert_eq!(shard.call(sync(member("a", 1), &[])).error(), Code::RebalanceInProgress);
    shard.send(Request::Join(rejoin("a")));
    assert_eq!(results(&mut shard, 1), (Code::IllegalGeneration, Code::IllegalGeneration));
    assert_eq!(results(&mut shard, 2), (Code::None, Code::RebalanceInProgress));
    shard.call(sync(member("a", 2), &["a", "b"]));
    assert_eq!(results(&mut shard, 2), (Code::None, Code::None));
}

#[test]
fn a_repeated_join_replaces_the_waiting_one() {
    let mut shard = Shard::new();
    let lost = shard.send(Request::Join(first_join("a")));
    let repeated = shard.send(Request::Join(first_join("a")));
    shard.advance(INITIAL_DELAY_MS);
    assert_eq!(shard.replaced, [lost]);
    assert_eq!(shard.call(Request::Join(first_join("a"))).joined, Some(shard.joined(repeated)));
    assert_eq!(shard.summary(), (Phase::CompletingRebalance, 1, "a".into()));
}

#[test]
fn heartbeats_write_nothing_and_silent_members_expire() {
    let mut shard = pair();
    let applied = shard.applied;
    shard.advance_with_heartbeats(SESSION_MS - 1_000, "b", 1);
    assert_eq!(shard.applied, applied);
    shard.advance(1_000);
    assert_eq!(shard.summary(), (Phase::PreparingRebalance, 1, "b".into()));
    assert_eq!(shard.heartbeat("a", 1), Code::UnknownMemberId);
    assert_eq!(shard.call(Request::Join(rejoin("b"))).joined.unwrap().leader, "b");
    shard.advance(SESSION_MS);
    assert_eq!(shard.summary(), (Phase::Empty, 3, String::new()));
    assert_eq!(shard.coordinator.next_deadline(), None);
}

#[test]
fn a_member_that_does_not_rejoin_is_removed_at_the_rebalance_timeout() {
    let mut shard = pair();
    let join = shard.send(Request::Join(rejoin("a")));
    shard.advance_with_heartbeats(REBALANCE_MS - 1_000, "b", 1);
    assert_eq!(shard.response(join), None, "a waiting member's session does not expire");
    shard.advance(1_000);
    assert_eq!(shard.summary(), (Phase::CompletingRebalance, 2, "a".into()));
}

#[test]
fn a_leader_that_does_not_sync_is_removed_at_the_rebalance_timeout() {
    let mut shard = pair();
    shard.send(Request::Join(rejoin("a")));
    shard.send(Request::Join(rejoin("b")));
    let waiting = shard.send(sync(member("b", 2), &[]));
    shard.advance_with_heartbeats(REBALANCE_MS, "a", 2);
    assert_eq!(shard.response(waiting).unwrap().error(), Code::RebalanceInProgress);
    assert_eq!(shard.summary(), (Phase::PreparingRebalance, 2, "b".into()));
}

#[test]
fn a_new_leader_continues_in_every_phase_with_new_timers() {
    let mut shard = pair();
    shard.advance(SESSION_MS - 1);
    shard.fail_over();
    shard.advance(SESSION_MS - 1);
    assert_eq!((shard.heartbeat("a", 1), shard.heartbeat("b", 1)), (Code::None, Code::None));

    shard.call(leave(member("b", 1)));
    shard.fail_over();
    assert_eq!(shard.heartbeat("a", 1), Code::RebalanceInProgress);
    assert_eq!(shard.call(Request::Join(rejoin("a"))).joined.unwrap().generation, 2);
    shard.fail_over();
    assert_eq!(shard.call(sync(member("a", 2), &["a"])).assignment, "a");
    assert_eq!(shard.summary(), (Phase::Stable, 2, "a".into()));
}

#[test]
fn limits_reject_members_assignments_and_groups() {
    let asks_for_id = |id: &str| Request::Join(KafkaJoin { requires_member_id: true, ..first_join(id) });
    let mut shard = Shard::stable(&[first_join("a")]);
    let assignments = BTreeMap::from([("a".to_owned(), Bytes::from(vec![0; MEMBERS_BYTES_MAX]))]);
    shard.call(Request::Join(rejoin("a")));
    let oversized = Request::Sync(KafkaSync { member: Some(member("a", 2)), assignments, ..Default::default() });
    assert_eq!(shard.call(oversized).error(), Code::GroupMaxSizeReached);

    for index in 1..MEMBERS_MAX {
        assert_eq!(shard.call(asks_for_id(&format!("m{index}"))).error(), Code::MemberIdRequired);
    }
    assert_eq!(shard.call(asks_for_id("last")).error(), Code::GroupMaxSizeReached);

    let large = vec![KafkaProtocol { name: "range".into(), metadata: vec![0; 1 << 20].into() }];
    let rejected = (0..16).map(|index| {
        shard.group = format!("large-{index}");
        let id = shard.send(Request::Join(KafkaJoin { protocols: large.clone(), ..first_join("a") }));
        shard.response(id).map(|response| response.error())
    });
    assert_eq!(rejected.collect::<Vec<_>>(), [&[None; 15][..], &[Some(Code::GroupMaxSizeReached)]].concat());
}
