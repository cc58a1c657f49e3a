//! Tests of which decisions are kept, which match a query, and how they are ordered.

use std::sync::Arc;

use weft_cluster_base::ids::{Epoch, Generation, Millis, NodeId, RaftGroup, ShardId};
use weft_cluster_registry::registry::State;
use weft_cluster_registry::view::{ClusterView, Member, MemberState, Owner};
use weft_proto::internal::v1::{
    AskDecisions, DecisionRecord, InstanceRecord, NodeRecord, RegistryState, ReplicaRecord, ServiceRecord, ShardRecord,
    TopicRecord,
};
use weft_proto::v1::{Decision, ErrorCode};

use super::*;

const ME: NodeId = NodeId(2);

/// Three nodes, of which the first is down; one topic, and one service at home on the second.
fn view(healthy: bool, owner: Owner) -> ClusterView {
    let node = |id: u64, name: &str| NodeRecord { id, name: name.into(), ..Default::default() };
    let instance = InstanceRecord {
        id: 1,
        namespace: "default".into(),
        service: "shop.Cart".into(),
        home: ME.0,
        address: "10.0.0.5:80".into(),
        healthy,
        reason: if healthy { String::new() } else { "connection refused".into() },
        ..Default::default()
    };
    let service = |name: &str| ServiceRecord {
        namespace: "default".into(),
        name: name.into(),
        grpc_services: vec![name.into()],
        ..Default::default()
    };
    let topic =
        TopicRecord { id: 1, namespace: "default".into(), name: "orders".into(), partitions: 4, ..Default::default() };
    let replicas: Vec<_> = (1..=3).map(|id| ReplicaRecord { replica_id: id, node: id }).collect();
    let shard = |shard| ShardRecord { shard, replicas: replicas.clone(), ..Default::default() };
    let registry = RegistryState {
        cluster_id: 1,
        shards_total: 2,
        nodes: vec![node(1, "n1"), node(2, "n2"), node(3, "n3"), node(4, "shop.Mail")],
        services: vec![service("shop.Cart"), service("shop.Mail")],
        instances: vec![instance],
        topics: vec![topic],
        shards: vec![shard(0), shard(1)],
        next_instance_id: 2,
        next_topic_id: 2,
        ..Default::default()
    };
    let member = |id: u64, state| Member {
        id: NodeId(id),
        name: format!("n{id}"),
        zone: String::new(),
        generation: Generation(1),
        client_address: String::new(),
        peer_address: String::new(),
        version: String::new(),
        disk_full: false,
        replicas_fenced: 0,
        state,
    };
    let members = [member(1, MemberState::Down), member(2, MemberState::Alive), member(3, MemberState::Alive)];
    ClusterView {
        me: ME,
        registry: Arc::new(State::from_proto(registry).expect("a good state")),
        registry_leader: Some(NodeId(3)),
        members: members.into_iter().map(|member| (member.id, member)).collect(),
        owners: [(ShardId(1), owner)].into(),
        cut_off: Default::default(),
        enforces_access: false,
        audit_topic: Default::default(),
        as_of: Default::default(),
        health: Default::default(),
    }
}

fn owned_by(node: NodeId, epoch: u64) -> ClusterView {
    view(true, Owner { node, epoch: Epoch(epoch) })
}

fn of_shard(shard: u32, text: &str) -> DecisionRecord {
    DecisionRecord { text: text.into(), group: Some(RaftGroup::of(ShardId(shard)).0), ..Default::default() }
}

fn of_node(node: u64, text: &str) -> DecisionRecord {
    DecisionRecord { text: text.into(), node, ..Default::default() }
}

fn of_call(trace: &str) -> DecisionRecord {
    let namespace = "default".into();
    let service = "shop.Cart".into();
    DecisionRecord { method: "Get".into(), trace: trace.into(), namespace, service, ..Default::default() }
}

fn texts(records: &[DecisionRecord]) -> Vec<&str> {
    records.iter().map(|record| record.text.as_str()).collect()
}

#[test]
fn the_newest_stay_within_bytes_and_calls_push_out_nothing_else() {
    let mut history = History::new(16 << 10);
    history.record(Millis(1), of_shard(1, "owns it"));
    for at in 2..10_000 {
        history.record(Millis(at), of_call("t"));
        assert!(history.bytes() <= 16 << 10, "{} bytes", history.bytes());
    }
    let about = |request: AskDecisions| history.about(&request, ME);
    let request = AskDecisions { group: Some(2), ..Default::default() };
    assert_eq!(texts(&about(request)), ["owns it"], "the election is still known");
    let calls = about(AskDecisions { trace: "t".into(), ..Default::default() });
    assert!(calls.len() > 10 && calls.last().is_some_and(|last| last.at_ms == 9_999), "{}", calls.len());
    for at in 0..1_000 {
        history.record(Millis(at), of_shard(0, &"é".repeat(10_000)));
    }
    assert!(history.bytes() <= 16 << 10, "a long text is cut");
}

#[test]
fn ejections_outlast_failed_calls_and_evict_no_election() {
    let mut history = History::new(16 << 10);
    history.record(Millis(1), of_shard(1, "owns it"));
    for at in 2..1_000 {
        history.record(Millis(at), DecisionRecord { text: "ejects".into(), method: String::new(), ..of_call("") });
    }
    for at in 1_000..2_000 {
        history.record(Millis(at), of_call("t"));
    }
    let kept = history.about(&AskDecisions { node: ME.0, ..Default::default() }, ME);
    assert_eq!(texts(&kept)[..2], ["owns it", "ejects"]);
}

#[test]
fn a_query_returns_the_matching_records() {
    let mut history = History::new(1 << 20);
    let of_service = DecisionRecord { text: "health".into(), method: String::new(), ..of_call("") };
    let records = [
        of_node(1, "n1 dead"),
        of_node(9, "n9 dead"),
        DecisionRecord { node: 1, ..of_shard(1, "owns 1") },
        of_shard(0, "owns 0"),
        of_service,
        DecisionRecord { text: "call".into(), ..of_call("4bf9") },
    ];
    for (at, record) in records.into_iter().enumerate() {
        history.record(Millis(at as i64), record);
    }
    let view = owned_by(ME, 7);
    for (about, since_ms, expected) in [
        ("1", 0, &["n1 dead", "owns 1"][..]),
        ("1", 1, &["owns 1"]),
        ("0", 0, &["n1 dead", "owns 0"]),
        ("n1", 0, &["n1 dead", "owns 1"]),
        ("n3", 0, &[]),
        // The subject is the node that recorded all of them.
        ("n2", 0, &["n1 dead", "n9 dead", "owns 1", "owns 0", "health"]),
        ("shop.Cart", 0, &["health", "call"]),
        ("call:4bf9", 0, &["call"]),
    ] {
        let question = DecisionQuery::read(&view, "", about).expect(about);
        assert_eq!(
            texts(&history.about(&question.to_request(&view, since_ms), ME)),
            expected,
            "{about} since {since_ms}"
        );
    }
}

#[test]
fn parses_query_subjects() {
    let view = owned_by(ME, 7);
    let read = |about: &str| DecisionQuery::read(&view, "", about);
    let service = || DecisionQuery::Service { namespace: "default".into(), name: "shop.Cart".into() };
    let trace = "4BF92f3577b34da6a3ce929d0e0e4736";
    for (about, expected) in [
        ("1", DecisionQuery::Shard(ShardId(1))),
        ("shard:1", DecisionQuery::Shard(ShardId(1))),
        ("n3", DecisionQuery::Node(NodeId(3))),
        ("node:n3", DecisionQuery::Node(NodeId(3))),
        ("node:shop.Mail", DecisionQuery::Node(NodeId(4))),
        ("shop.Cart", service()),
        ("service:shop.Cart", service()),
        ("registry", DecisionQuery::Registry),
        (trace, DecisionQuery::Call(trace.to_lowercase())),
    ] {
        assert_eq!(read(about), Ok(expected), "{about}");
    }
    for about in ["orders/3", "partition:orders/3", "orders/3/17", "event:orders/3/17"] {
        assert!(matches!(read(about), Ok(DecisionQuery::Partition(name, _)) if name == "orders/3"), "{about}");
    }
    for (about, code, why) in [
        ("2", ErrorCode::NotFound, "the cluster has 2"),
        ("orders/4", ErrorCode::NotFound, "only 0 to 3"),
        ("bills/0", ErrorCode::UnknownTopic, "\"bills\""),
        ("orders", ErrorCode::InvalidArgument, "as orders/0"),
        ("shop.Mail", ErrorCode::InvalidArgument, "node:shop.Mail or service:shop.Mail"),
        ("", ErrorCode::NotFound, "specify a shard"),
        ("service:n1", ErrorCode::NotFound, "service:n1"),
    ] {
        let refusal = read(about).expect_err(about);
        assert!(refusal.code() == code && refusal.message.contains(why), "{about}: {refusal:?}");
    }
}

#[test]
fn describes_the_current_state() {
    let now = |view: &ClusterView, about| DecisionQuery::read(view, "", about).expect(about).describe(view).join("; ");
    let ill = view(false, Owner { node: ME, epoch: Epoch(7) });
    let view = owned_by(ME, 7);
    assert_eq!(now(&view, "1"), "shard 1 is owned by n2 since epoch 7; its replicas are on n1 (down), n2, n3");
    let orphaned = owned_by(NodeId(1), 6);
    assert!(now(&orphaned, "1").starts_with("shard 1 has no owner: the last owner, n1 (down), is not responding"));
    assert!(now(&view, "0").starts_with("shard 0 has no owner yet"));
    assert!(now(&view, "n1").starts_with("n1 is down; shards owned: 0"));
    assert_eq!(now(&view, "shop.Cart"), "10.0.0.5:80 passes its health check; its home node is n2");
    assert_eq!(now(&ill, "shop.Cart"), "10.0.0.5:80 receives no calls: connection refused");
}

#[test]
fn a_new_owner_and_another_health_are_seen_where_they_are_decided() {
    let dead = owned_by(NodeId(1), 6);
    let taken = owned_by(ME, 7);
    let found = of_view(&dead, &taken);
    assert_eq!(texts(&found), ["becomes the owner, replacing n1, which is not responding"]);
    assert_eq!((found[0].node, found[0].group, found[0].epoch), (1, Some(2), 7));
    assert!(of_view(&taken, &taken).is_empty());
    assert!(of_view(&taken, &owned_by(NodeId(3), 8)).is_empty(), "n3 records that");
    let handed = of_view(&owned_by(NodeId(3), 6), &taken);
    assert_eq!(texts(&handed), ["becomes the owner, replacing n3"]);
    let ill = view(false, Owner { node: ME, epoch: Epoch(7) });
    let found = of_view(&taken, &ill);
    assert_eq!(texts(&found), ["detects a health change of 10.0.0.5:80: it receives no calls: connection refused"]);
    assert_eq!(found[0].service, "shop.Cart");

    let mut before = taken.members.clone();
    let now = taken.members;
    before.get_mut(&NodeId(1)).expect("it is there").state = MemberState::Alive;
    assert_eq!(texts(&of_members(ME, &before, &now)), ["learns by gossip that n1 is down"]);
    assert!(of_members(ME, &now, &now).is_empty());
}

#[test]
fn merging_orders_by_time_and_combines_shards() {
    let view = owned_by(ME, 7);
    let at = |at_ms, record| DecisionRecord { at_ms, ..record };
    let second = vec![
        at(10, of_node(1, "declares n1 dead")),
        at(10, of_shard(0, "stands for election")),
        at(11, of_shard(1, "stands for election")),
        at(12, DecisionRecord { epoch: 7, ..of_shard(1, "owns it") }),
        at(5_000, of_shard(1, "stands for election")),
    ];
    let third = vec![at(9, of_node(1, "suspects n1")), at(11, of_shard(1, "stands for election"))];
    let decisions = merged(&view, vec![(ME, second), (NodeId(3), third)]);
    let decisions: Vec<_> = decisions
        .iter()
        .map(|it| (it.at_ms, it.node.as_str(), it.text.as_str(), it.shards.as_slice(), it.epoch))
        .collect();
    assert_eq!(
        decisions,
        [
            (9, "n3", "suspects n1", &[][..], 0),
            (10, "n2", "declares n1 dead", &[], 0),
            (10, "n2", "stands for election", &[0, 1], 0),
            (11, "n3", "stands for election", &[1], 0),
            (12, "n2", "owns it", &[1], 7),
            (5_000, "n2", "stands for election", &[1], 0),
        ]
    );
}

#[test]
fn formats_the_subject_of_a_decision() {
    let of_shards = |shards: Vec<u32>, epoch| subject(&Decision { shards, epoch, ..Decision::default() });
    assert_eq!(of_shards(vec![3], 7), " (shard 3, epoch 7)");
    assert_eq!(of_shards((0..64).collect(), 0), " (shards 0, 1, 2, 3, 4 and 59 more)");
    let service = "shop.Cart".into();
    let method = "Get".into();
    let trace = "4bf9".into();
    let call = subject(&Decision { service, method, trace, ..Decision::default() });
    assert_eq!(call, " (shop.Cart/Get, call 4bf9)");
    assert_eq!(subject(&Decision::default()), "");
}
