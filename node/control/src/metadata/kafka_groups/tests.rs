//! Tests of Kafka groups on a single node: administration, access rules and lag.

use std::sync::Arc;

use prometheus_client::registry::Registry;
use weft_auth::AuditLog;
use weft_batch::{Limits, Packer};
use weft_broker::forward::testing::{TestNode, guarded_node};
use weft_cluster_base::caller::{Caller, Credential};
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_host::testing::MemoryDisk;
use weft_kafka_wire::consumer::Subscription;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{
    GrantRole, KafkaConsumerHeartbeat, KafkaJoin, KafkaMemberRef, KafkaProtocol, KafkaTopicNames, SetRole,
};
use weft_proto::v1::Permission;

use super::*;
use crate::metadata::topics::TopicAdmin;

const BILLING: KafkaGroupId<'static> = KafkaGroupId { namespace: "default", name: "billing \"eu\"\n" };

/// A cluster with access control, and the topics `orders` and `refunds` with two partitions each.
struct Fixture {
    node: TestNode,
    admin: Caller,
    topics: TopicAdmin,
    groups: KafkaGroupAdmin,
    audit: tokio::sync::mpsc::Receiver<weft_auth::AuditRecord>,
}

impl Fixture {
    async fn start() -> Fixture {
        Fixture::on(guarded_node(&MemoryDisk::default()).await).await
    }

    async fn on(node: TestNode) -> Fixture {
        let (log, audit) = AuditLog::new(node.host.clone());
        let store = MetadataStore::new(Arc::new(node.registry.clone()), node.registry.view()).audited(log);
        let fixture = Fixture {
            admin: Caller::node("n1"),
            topics: TopicAdmin::new(store.clone(), Arc::new(node.forward.clone())),
            groups: KafkaGroupAdmin::new(store, node.forward.clone()),
            audit,
            node,
        };
        fixture.create_topic("orders").await;
        fixture.create_topic("refunds").await;
        fixture
    }

    async fn create_topic(&self, name: &str) {
        let request = v1::CreateTopicRequest { name: name.into(), partitions: 2, ..Default::default() };
        self.topics.create(&self.admin, request).await.expect("a new topic");
    }

    /// Returns a caller that may subscribe to one topic.
    async fn subscriber(&self, namespace: &str, topic: &str) -> Caller {
        self.grant(format!("{namespace}-{topic}"), Permission::Subscribe, namespace, &[topic]).await
    }

    /// Returns the principal before any dot in `name`, after granting it a role that replaces any other of that name.
    async fn grant(&self, name: String, permission: Permission, namespace: &str, topics: &[&str]) -> Caller {
        let principal = name.split('.').next().unwrap_or_default();
        let role = v1::Role {
            name: name.clone(),
            allows: vec![permission.into()],
            namespaces: vec![namespace.into()],
            topics: topics.iter().map(|topic| (*topic).to_owned()).collect(),
            ..v1::Role::default()
        };
        let grant = v1::Grant { role: name.clone(), to: principal.to_owned() };
        let grant = GrantRole { grant: Some(grant), undo: false };
        for command in [Command::SetRole(SetRole { role: Some(role) }), Command::GrantRole(grant)] {
            self.groups.store.change(&self.admin, command).await.expect("a valid role");
        }
        Caller::authenticated(principal, Credential::Certificate)
    }

    /// Appends events to partition 0 of `orders`.
    async fn publish(&self, count: usize) {
        let mut packer = Packer::new(Limits::default());
        (0..count).for_each(|_| packer.push(&v1::Event::default(), 1).expect("an empty event fits"));
        let topic = TopicId(self.node.forward.view().registry.topic("default", "orders").expect("it exists").id);
        let mut publisher = self.node.forward.publisher(self.admin.clone());
        let packed = packer.finish(None, None).expect("it has events");
        let deadline = self.node.forward.publish_deadline();
        publisher.push(PartitionId { topic, index: 0 }, packed, v1::Ack::Committed, deadline, ());
        assert_eq!(publisher.next_results().await.len(), 1);
    }

    async fn set(&self, caller: &Caller, offsets: &[(&str, u32, i64)]) -> Result<(), ErrorCode> {
        let offset = |&(topic, partition, offset): &(&str, u32, i64)| v1::KafkaGroupOffset {
            topic: topic.into(),
            partition,
            offset,
            ..v1::KafkaGroupOffset::default()
        };
        self.groups.set_offsets(caller, BILLING, offsets.iter().map(offset).collect()).await.map_err(|it| it.code())
    }

    /// Returns the topic, offset and lag of each committed partition.
    async fn positions(&self, caller: &Caller) -> Result<Vec<(String, i64, Option<u64>)>, ErrorCode> {
        let group = self.groups.describe(caller, BILLING).await.map_err(|error| error.code())?;
        Ok(group.offsets.into_iter().map(|it| (it.topic, it.offset, it.lag)).collect())
    }

    async fn join(&self, caller: &Caller, topics: &str) -> Result<KafkaGroupError, ErrorCode> {
        let metadata =
            Subscription { topics: topics.split(' ').map(str::to_owned).collect(), user_data: None }.encode();
        let join = KafkaJoin {
            member: Some(KafkaMemberRef { instance_id: "worker-1".into(), ..KafkaMemberRef::default() }),
            session_timeout_ms: 600_000,
            rebalance_timeout_ms: 600_000,
            protocol_type: "consumer".into(),
            protocols: vec![KafkaProtocol { name: "range".into(), metadata }],
            new_member_id: "member-1".into(),
            ..KafkaJoin::default()
        };
        self.groups.join(caller, BILLING, join).await.map(|response| response.error()).map_err(|error| error.code())
    }

    async fn evict(&self, caller: &Caller) -> Result<(), ErrorCode> {
        let member = KafkaMemberRef { instance_id: "worker-1".into(), ..KafkaMemberRef::default() };
        self.groups.leave(caller, BILLING, vec![member]).await.map(drop).map_err(|error| error.code())
    }

    async fn delete(&self, caller: &Caller) -> Result<(), ErrorCode> {
        self.groups.delete(caller, BILLING).await.map_err(|error| error.code())
    }

    async fn listed(&self, caller: &Caller) -> usize {
        self.groups.list(caller, "*").await.expect("all coordinators respond").len()
    }
}

#[test]
fn a_group_id_is_any_text_within_the_limit() {
    let longest = "x".repeat(GROUP_ID_BYTES_MAX);
    for name in ["a", "../ü \n", &longest] {
        assert_eq!(KafkaGroupId::new("", name), Ok(KafkaGroupId { namespace: "default", name }));
    }
    for (namespace, name) in [("", ""), ("", &*format!("{longest}x")), ("*", "a")] {
        assert_eq!(KafkaGroupId::new(namespace, name).map_err(|error| error.code()), Err(ErrorCode::InvalidArgument));
    }
}

#[tokio::test]
async fn offsets_are_validated_together_and_end_with_their_topic() {
    let fixture = Fixture::start().await;
    let admin = &fixture.admin;
    for (invalid, code) in [
        (("missing", 0, 1), ErrorCode::UnknownTopic),
        (("orders", 2, 1), ErrorCode::UnknownPartition),
        (("orders", 1, -1), ErrorCode::InvalidArgument),
    ] {
        assert_eq!(fixture.set(admin, &[("orders", 0, 1), invalid]).await, Err(code));
    }
    assert_eq!(fixture.positions(admin).await, Err(ErrorCode::UnknownGroup));

    fixture.publish(10).await;
    assert_eq!(fixture.set(admin, &[("refunds", 1, 5), ("orders", 0, 3)]).await, Ok(()));
    let orders = ("orders".to_owned(), 3, Some(7));
    assert_eq!(fixture.positions(admin).await, Ok(vec![orders.clone(), ("refunds".into(), 5, Some(0))]));

    let refunds = v1::DeleteTopicRequest { name: "refunds".into(), ..Default::default() };
    fixture.topics.delete(admin, refunds).await.expect("it exists");
    fixture.create_topic("refunds").await;
    assert_eq!(fixture.positions(admin).await, Ok(vec![orders]));
    let committed = fixture.groups.committed(admin, BILLING, None).await.expect("the coordinator responds");
    assert_eq!(Vec::from_iter(committed.keys()), ["orders"]);
    assert_eq!(fixture.groups.list(admin, "").await.expect("all coordinators respond")[0].topics, ["orders"]);

    assert_eq!(fixture.delete(admin).await, Ok(()));
    assert_eq!(fixture.delete(admin).await, Err(ErrorCode::UnknownGroup));
    fixture.node.stop().await;
}

#[tokio::test]
async fn another_team_cannot_disturb_a_group() {
    const DENIED: ErrorCode = ErrorCode::PermissionDenied;
    let mut fixture = Fixture::start().await;
    let owner = fixture.subscriber("default", "orders").await;
    let other_team = fixture.subscriber("default", "refunds").await;
    let other_namespace = fixture.subscriber("shop", "orders").await;
    assert_eq!(fixture.join(&owner, "refunds").await, Err(DENIED));
    assert_eq!(fixture.set(&owner, &[("refunds", 0, 1)]).await, Err(DENIED));

    // First a member's subscription protects the group, and then its offsets do.
    assert_eq!(fixture.join(&owner, "orders").await, Ok(KafkaGroupError::None));
    assert_eq!(fixture.set(&owner, &[("orders", 0, 1)]).await, Err(ErrorCode::FailedPrecondition));
    assert_eq!(fixture.delete(&owner).await, Err(ErrorCode::FailedPrecondition));
    for _ in 0..2 {
        for outsider in [&other_team, &other_namespace] {
            assert_eq!(fixture.join(outsider, "refunds").await, Err(DENIED));
            assert_eq!(fixture.evict(outsider).await, Err(DENIED));
            assert_eq!(fixture.positions(outsider).await, Err(DENIED));
            assert_eq!(fixture.set(outsider, &[("refunds", 0, 1)]).await, Err(DENIED));
            assert_eq!(fixture.delete(outsider).await, Err(DENIED));
        }
        assert_eq!(fixture.evict(&owner).await, Ok(()));
        assert_eq!(fixture.set(&owner, &[("orders", 0, 1)]).await, Ok(()));
    }

    assert_eq!(fixture.listed(&owner).await, 1);
    assert_eq!(fixture.listed(&other_team).await + fixture.listed(&other_namespace).await, 0);
    let all = fixture.groups.committed(&other_team, BILLING, None).await.expect("it may use the namespace");
    assert!(all.is_empty(), "{all:?}");
    let named = fixture.groups.committed(&other_team, BILLING, Some(&["orders"])).await.expect("as before");
    assert_eq!(named["orders"].as_ref().map_err(v1::Error::code).err(), Some(DENIED));

    let denial = fixture.audit.try_recv().expect("denials are audited");
    assert_eq!((&*denial.who, &*denial.what, denial.on), ("default-orders", "join Kafka group", BILLING.to_string()));
    fixture.node.stop().await;
}

#[tokio::test]
async fn a_group_belongs_to_the_principals_that_have_committed() {
    const DENIED: ErrorCode = ErrorCode::PermissionDenied;
    let fixture = Fixture::start().await;
    let owner = fixture.grant("owner".into(), Permission::Subscribe, "default", &["orders"]).await;
    let analyst = fixture.grant("analyst".into(), Permission::Subscribe, "default", &["orders"]).await;
    let reader = fixture.grant("reader".into(), Permission::Read, "default", &["orders"]).await;
    fixture.grant("operator.read".into(), Permission::Subscribe, "default", &[]).await;
    let operator = fixture.grant("operator.admin".into(), Permission::Admin, "default", &["orders"]).await;
    for caller in [&operator, &owner, &operator] {
        assert_eq!(fixture.set(caller, &[("orders", 0, 0)]).await, Ok(()));
    }

    assert_eq!(fixture.join(&owner, "orders").await, Ok(KafkaGroupError::None));
    for outsider in [&analyst, &reader] {
        assert_eq!(fixture.join(outsider, "orders").await, Err(DENIED));
        assert_eq!(fixture.evict(outsider).await, Err(DENIED));
        assert_eq!(fixture.set(outsider, &[("orders", 0, 1)]).await, Err(DENIED));
        assert_eq!(fixture.delete(outsider).await, Err(DENIED));
        let seen = fixture.groups.describe(outsider, BILLING).await.expect("it may read the topic");
        assert_eq!((seen.offsets.len(), &*seen.members[0].member_id), (1, ""));
    }
    assert_ne!(fixture.groups.describe(&owner, BILLING).await.expect("its own group").members[0].member_id, "");
    let offsets = vec![weft_proto::internal::v1::KafkaOffset { topic: 1, ..Default::default() }];
    assert_eq!(
        fixture.groups.delete_offsets(&analyst, BILLING, offsets).await.map_err(|it| it.code()).err(),
        Some(DENIED)
    );
    fixture.node.stop().await;
}

#[tokio::test]
async fn an_administrator_that_consumes_owns_its_group() {
    let fixture = Fixture::start().await;
    let analyst = fixture.grant("analyst".into(), Permission::Subscribe, "default", &["orders"]).await;
    fixture.grant("team.read".into(), Permission::Subscribe, "default", &[]).await;
    let team = fixture.grant("team.admin".into(), Permission::Admin, "default", &[]).await;
    assert_eq!(fixture.join(&team, "orders").await, Ok(KafkaGroupError::None));

    let member = KafkaMemberRef { member_id: "member-1".into(), generation: 1, ..KafkaMemberRef::default() };
    let sync = weft_proto::internal::v1::KafkaSync { member: Some(member.clone()), ..Default::default() };
    fixture.groups.sync(&team, BILLING, sync).await.expect("it leads the group");
    let offsets = vec![weft_proto::internal::v1::KafkaOffset { topic: 1, ..Default::default() }];
    assert_eq!(fixture.groups.commit(&team, BILLING, member, offsets).await, Ok(KafkaGroupError::None));
    assert_eq!(fixture.join(&analyst, "orders").await, Err(ErrorCode::PermissionDenied));
    fixture.node.stop().await;
}

#[tokio::test]
async fn a_group_of_an_open_cluster_belongs_to_the_administrator() {
    let fixture = Fixture::on(weft_broker::forward::testing::node(&MemoryDisk::default()).await).await;
    assert_eq!(fixture.set(&Caller::anonymous(), &[("orders", 0, 0)]).await, Ok(()));
    let everything = weft_proto::internal::v1::KafkaDescribe { members: true, offsets: true };
    let group = fixture.groups.read(BILLING, everything).await.expect("it responds").expect("it exists");
    assert_eq!(group.principals, ["admin"]);
    fixture.node.stop().await;
}

#[tokio::test]
async fn an_application_keeps_its_group_when_its_role_loses_topics() {
    let fixture = Fixture::start().await;
    let role = async |topics: &[&str]| fixture.grant("app".into(), Permission::Subscribe, "default", topics).await;
    let app = role(&["orders", "refunds"]).await;
    assert_eq!(fixture.set(&fixture.admin, &[("orders", 0, 0), ("refunds", 0, 0)]).await, Ok(()));

    role(&["orders"]).await;
    assert_eq!(fixture.join(&app, "orders").await, Ok(KafkaGroupError::None));
    assert_eq!(fixture.positions(&app).await, Ok(vec![("orders".into(), 0, Some(0))]));
    assert_eq!(fixture.groups.list(&app, "").await.expect("all coordinators respond")[0].topics, ["orders"]);
    assert_eq!(fixture.evict(&app).await, Ok(()));
    assert_eq!(fixture.delete(&app).await, Err(ErrorCode::PermissionDenied));

    // Without any of the group's topics, only its commits identify the application.
    assert_eq!(fixture.set(&app, &[("orders", 0, 0)]).await, Ok(()));
    assert_eq!(fixture.set(&fixture.admin, &[("orders", 0, 0)]).await, Ok(()));
    role(&["returns"]).await;
    assert_eq!(fixture.join(&app, "returns").await, Ok(KafkaGroupError::None));
    fixture.node.stop().await;
}

#[tokio::test]
async fn a_pattern_may_match_a_topic_that_is_visible_but_not_readable() {
    let fixture = Fixture::start().await;
    fixture.grant("app.read".into(), Permission::Subscribe, "default", &["orders"]).await;
    let app = fixture.grant("app.write".into(), Permission::Publish, "default", &["refunds"]).await;
    assert_eq!(fixture.join(&app, "orders refunds").await, Ok(KafkaGroupError::None));
    let committed =
        fixture.groups.committed(&app, BILLING, Some(&["orders", "refunds"])).await.expect("it is a member");
    assert!(committed.values().all(Result::is_ok), "{committed:?}");
    assert_eq!(fixture.evict(&app).await, Ok(()));

    // In the consumer protocol, such a topic is not assigned.
    let join = KafkaConsumerHeartbeat { member_id: "m".into(), regex: Some(".*".into()), ..Default::default() };
    let names = Some(KafkaTopicNames { names: vec!["orders".into(), "secret".into()] });
    let named =
        fixture.groups.consumer_heartbeat(&app, BILLING, KafkaConsumerHeartbeat { names, ..join.clone() }).await;
    assert!(matches!(named, Err(HeartbeatError::TopicDenied(_))), "{named:?}");
    fixture.groups.consumer_heartbeat(&app, BILLING, join.clone()).await.expect("it may use the group");
    let group = fixture.groups.describe(&app, BILLING).await.expect("as before");
    let orders = v1::KafkaAssignment { topic: "orders".into(), partitions: vec![0, 1] };
    assert_eq!((&*group.protocol, &group.members[0].assignments), ("server/uniform", &vec![orders]));

    let outsider = fixture.subscriber("default", "refunds").await;
    let denied = fixture.groups.consumer_heartbeat(&outsider, BILLING, join).await;
    assert!(
        matches!(&denied, Err(HeartbeatError::Group(it)) if it.code() == ErrorCode::PermissionDenied),
        "{denied:?}"
    );
    fixture.node.stop().await;
}

#[test]
fn deleted_events_are_not_lag() {
    let retained = |start_offset, end_offset| weft_proto::internal::v1::PartitionStat {
        start_offset,
        end_offset,
        ..Default::default()
    };
    assert_eq!(
        [-1, 3, 12, 99].map(|committed| kafka_lag(committed, &retained(10, 15))),
        [None, Some(5), Some(3), Some(0)]
    );
    assert_eq!(kafka_lag(3, &retained(15, 15)), Some(0));
}

#[tokio::test]
async fn lag_series_are_bounded_and_end_with_their_group() {
    let fixture = Fixture::start().await;
    let mut exporter = KafkaLagExporter::new(fixture.node.forward.clone(), fixture.admin.clone(), 1);
    let mut registry = Registry::default();
    exporter.register(&mut registry);
    let mut series = async || {
        exporter.refresh().await;
        let mut page = String::new();
        prometheus_client::encoding::text::encode(&mut page, &registry).expect("it is text");
        let mut lines: Vec<_> = page.lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect();
        lines.sort();
        lines
    };

    fixture.publish(10).await;
    assert_eq!(fixture.set(&fixture.admin, &[("orders", 0, 3), ("orders", 1, 0), ("refunds", 0, 0)]).await, Ok(()));
    let expected = [
        r#"weft_kafka_group_lag{namespace="",topic="other",group="other"} 0"#,
        r#"weft_kafka_group_lag{namespace="default",topic="orders",group="billing \"eu\"\\n"} 7"#,
        "weft_kafka_group_series_over_limit 1",
    ];
    assert_eq!(series().await, expected);

    assert_eq!(fixture.delete(&fixture.admin).await, Ok(()));
    assert_eq!(series().await, ["weft_kafka_group_series_over_limit 0"]);
    fixture.node.stop().await;
}
