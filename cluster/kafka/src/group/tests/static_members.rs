//! Members with a `group.instance.id`.

use super::*;

fn pair() -> Shard {
    Shard::stable(&[static_join("a", "host-a"), static_join("b", "host-b")])
}

#[test]
fn a_restarted_member_keeps_its_assignment_and_fences_its_predecessor() {
    for (old, host) in [("a", "host-a"), ("b", "host-b")] {
        let mut shard = pair();
        let joined = shard.call(Request::Join(static_join("new", host))).joined.unwrap();
        assert_eq!((joined.generation, joined.leader.as_str(), joined.members.len()), (1, "a", 0));

        shard.fail_over();
        assert_eq!(shard.call(Request::Join(static_join("new", host))).joined, Some(joined), "a retry");
        assert_eq!(shard.call(sync(instance("new", host, 1), &[])).assignment, old);
        let fenced = [
            Request::Heartbeat(instance(old, host, 1)),
            sync(instance(old, host, 1), &[]),
            commit(instance(old, host, 1), vec![offset(0, 1)]),
            Request::Join(KafkaJoin { member: Some(instance(old, host, -1)), ..rejoin(old) }),
            Request::Join(static_join(old, host)),
        ];
        for request in fenced {
            assert_eq!(shard.call(request.clone()).error(), Code::FencedInstanceId, "{request:?}");
        }
        assert_eq!(shard.call(leave(instance(old, host, 1))).left, [i32::from(Code::FencedInstanceId)]);
        assert_eq!(shard.summary().0, Phase::Stable);
    }
}

#[test]
fn a_restart_with_another_protocol_starts_a_rebalance() {
    let mut shard = Shard::stable(&[static_join("a", "host-a")]);
    let join = KafkaJoin { protocols: protocols(&["sticky"]), ..static_join("new", "host-a") };
    let joined = shard.call(Request::Join(join)).joined.unwrap();
    assert_eq!((joined.generation, joined.protocol.as_str(), joined.leader.as_str()), (2, "sticky", "new"));
}

#[test]
fn a_restart_during_the_assignment_starts_another_rebalance() {
    let mut shard = pair();
    shard.send(Request::Join(rejoin("a")));
    shard.send(Request::Join(rejoin("b")));
    let waiting = shard.send(sync(instance("b", "host-b", 2), &[]));
    shard.send(Request::Join(static_join("new", "host-b")));
    assert_eq!(shard.response(waiting).unwrap().error(), Code::FencedInstanceId);
    assert_eq!(shard.summary(), (Phase::PreparingRebalance, 2, "a new".into()));
}

#[test]
fn a_member_that_misses_a_rebalance_stays_but_does_not_lead() {
    let mut shard = pair();
    let join = shard.send(Request::Join(first_join("c")));
    shard.send(Request::Join(rejoin("b")));
    shard.advance_with_heartbeats(REBALANCE_MS, "a", 1);
    assert_eq!(shard.joined(join).leader, "b");
    assert_eq!(shard.summary(), (Phase::CompletingRebalance, 2, "a b c".into()));
}

#[test]
fn an_administrator_removes_a_member_by_its_instance_id() {
    let mut shard = pair();
    let members = vec![instance("", "host-b", -1), instance("", "host-c", -1), member("", -1)];
    let results = [Code::None, Code::UnknownMemberId, Code::UnknownMemberId].map(i32::from);
    assert_eq!(shard.call(Request::Leave(KafkaLeave { members })).left, results);
    assert_eq!(shard.summary(), (Phase::PreparingRebalance, 1, "a".into()));
}

#[test]
fn a_restart_with_an_outdated_assignment_starts_one_rebalance() {
    let mut shard = Shard::stable(&[static_join("a", "host-a")]);
    let join = KafkaJoin { assignment_is_outdated: true, ..static_join("new", "host-a") };
    assert_eq!(shard.call(Request::Join(join.clone())).joined.unwrap().generation, 2);
    shard.call(sync(instance("new", "host-a", 2), &["new"]));
    assert_eq!(shard.call(Request::Join(join)).joined.unwrap().generation, 2, "a retry");
}

#[test]
fn a_restarted_leader_that_can_skip_the_assignment_stays_leader() {
    let mut shard = pair();
    let join = KafkaJoin { can_skip_assignment: true, ..static_join("new", "host-a") };
    let joined = shard.call(Request::Join(join)).joined.unwrap();
    assert_eq!((joined.generation, &*joined.leader, joined.members.len(), joined.skip_assignment), (1, "new", 2, true));
    assert_eq!(shard.call(sync(instance("new", "host-a", 1), &[])).assignment, "a");
}

#[test]
fn the_coordinator_watches_the_topics_of_a_restarted_leader_that_does_not_know_it_leads() {
    let created = (State::default(), mixed::registry(1, (1, 1)));
    let grown = (mixed::registry(1, (1, 1)), mixed::registry(2, (1, 2)));
    for ((before, after), fails_over) in [(created, false), (grown, true)] {
        let mut shard = Shard { registry: before, ..Shard::stable(&[mixed::keeping(static_join("a", "host"), &[])]) };
        shard.call(Request::Join(mixed::keeping(static_join("new", "host"), &[])));
        if fails_over {
            shard.fail_over();
            assert_eq!([shard.heartbeat("new", 1), shard.heartbeat("new", 1)], [Code::None; 2]);
        }
        assert_eq!(shard.summary().0, Phase::Stable);
        shard.registry = after;
        assert_eq!(shard.heartbeat("new", 1), Code::RebalanceInProgress);
    }
}
