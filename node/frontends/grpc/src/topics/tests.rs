//! Tests of the `Topics` service against a fake registry.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tonic::transport::Channel;
use weft_api::{error, from_status};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::PartitionId;
use weft_control::metadata::testing::{FakeRegistry, connect};
use weft_control::metadata::topics::PartitionOwners;
use weft_host::BoxFuture;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{
    CreateGroup, FlowCounts, GroupMember, GroupStat, PartitionStat, PendingQuery, Settle, TruncatePartition,
};
use weft_proto::v1::topics_client::TopicsClient;
use weft_proto::v1::{ErrorCode, Retry};

use super::*;

/// Fake shard leaders that return fixed statistics.
struct FakeOwners {
    /// The number of requests to leave unanswered.
    silent: Mutex<u32>,
    /// The number of responses that still report the old, smaller event size limit.
    behind: Mutex<u32>,
}

impl PartitionOwners for FakeOwners {
    fn truncate(&self, request: TruncatePartition) -> BoxFuture<'_, Result<v1::TruncatedPartition, v1::Error>> {
        Box::pin(std::future::ready(Ok(v1::TruncatedPartition { partition: request.partition, start_offset: 0 })))
    }

    fn read<'a>(
        &'a self,
        _: &'a Caller,
        _: PartitionId,
        _: u64,
    ) -> BoxFuture<'a, Result<Option<weft_batch::Batch>, v1::Error>> {
        Box::pin(async { Ok(None) })
    }

    /// Each partition has the pending events 5 and 8.
    fn job(&self, _: weft_proto::internal::v1::JobQuery) -> BoxFuture<'_, Result<v1::Job, v1::Error>> {
        unreachable!("the simulator tests jobs")
    }

    fn ticket<'a>(
        &'a self,
        _: &'a Caller,
        _: weft_proto::internal::v1::AskTicket,
    ) -> BoxFuture<'a, Result<v1::Ticket, v1::Error>> {
        unreachable!("the simulator tests jobs")
    }

    fn get_key(&self, _: weft_proto::internal::v1::KeyQuery) -> BoxFuture<'_, Result<v1::GetKeyResponse, v1::Error>> {
        unreachable!("the simulator tests jobs")
    }

    fn pending_events(&self, query: PendingQuery) -> BoxFuture<'_, Result<Vec<v1::PendingEvent>, v1::Error>> {
        let offsets = [5, 8].into_iter().filter(|offset| *offset >= query.from_offset).take(query.events_max as usize);
        let event = |offset| v1::PendingEvent { partition: query.partition, offset, ..Default::default() };
        Box::pin(std::future::ready(Ok(offsets.map(event).collect())))
    }

    fn stalls(&self) -> Vec<String> {
        Vec::new()
    }

    fn stats<'a>(
        &'a self,
        _: &'a Caller,
        partitions: &'a [PartitionId],
        _: Duration,
    ) -> BoxFuture<'a, Vec<PartitionStat>> {
        Box::pin(async move {
            let mut silent = self.silent.lock();
            if *silent > 0 {
                *silent -= 1;
                return Vec::new();
            }
            let mut behind = self.behind.lock();
            let event_bytes_max = if *behind > 0 { 1 << 20 } else { 8 << 20 };
            *behind = behind.saturating_sub(1);
            let consumer = GroupMember {
                consumer: 77,
                node: 2,
                address: "10.1.2.3:4".into(),
                principal: "anonymous".into(),
                name: String::new(),
            };
            // 10 events per second, each processed for 50 ms after waiting for 20 ms.
            let flow = FlowCounts {
                over_ms: 10_000,
                in_flight: 1,
                stored: 100,
                consumed: 100,
                timed: 100,
                worked_us: 5_000_000,
                response_us: 7_000_000,
                ..FlowCounts::default()
            };
            let stat = |id: &PartitionId| PartitionStat {
                topic: id.topic.0,
                partition: id.index,
                start_offset: 2,
                end_offset: 12,
                bytes: 640,
                epoch: 7,
                groups: vec![GroupStat {
                    group: 1,
                    acked_below: 5,
                    acked_above: 3,
                    members: vec![consumer.clone()],
                    flow: Some(flow),
                    ..GroupStat::default()
                }],
                event_bytes_max,
                ..PartitionStat::default()
            };
            // The owner of partition 1 does not answer.
            partitions.iter().filter(|id| id.index != 1 || id.topic.0 != 1).map(stat).collect()
        })
    }

    fn settle<'a>(
        &'a self,
        _: &'a Caller,
        partition: PartitionId,
        settle: Settle,
        _: Duration,
    ) -> BoxFuture<'a, Result<u64, v1::Error>> {
        assert_eq!((settle.topic, settle.partition), (partition.topic.0, partition.index));
        let events = settle.ranges.iter().map(|range| range.last - range.first + 1).sum();
        Box::pin(std::future::ready(Ok(events)))
    }
}

struct TestFrontend {
    registry: Arc<FakeRegistry>,
    owners: Arc<FakeOwners>,
    client: TopicsClient<Channel>,
}

async fn open() -> TestFrontend {
    let owners = Arc::new(FakeOwners { silent: Mutex::new(2), behind: Mutex::default() });
    let registry = FakeRegistry::bootstrapped();
    let topics = TopicsService::new(backend::TopicAdmin::new(registry.store(), owners.clone()));
    TestFrontend { registry, owners, client: TopicsClient::new(connect(topics.service()).await) }
}

impl TestFrontend {
    async fn create(&mut self, name: &str, partitions: u32) -> Result<v1::Topic, v1::Error> {
        let request = v1::CreateTopicRequest { name: name.into(), partitions, ..Default::default() };
        self.client.create_topic(request).await.map(|answer| answer.into_inner()).map_err(|status| from_status(&status))
    }
}

#[tokio::test]
async fn topics_are_created_listed_described_and_deleted() {
    let mut frontend = open().await;
    *frontend.owners.silent.lock() = 0;
    // Topic 1 gets a single partition, so creation does not wait for partition 1/1, whose leader never responds.
    let topic = frontend.create("orders", 1).await.expect("created");
    assert_eq!((topic.id, topic.partitions, topic.namespace.as_str(), topic.created_ms), (1, 1, "default", 5));
    *frontend.owners.silent.lock() = 2;
    frontend.create("alerts", 3).await.expect("created once the owners answer");
    assert_eq!(*frontend.owners.silent.lock(), 0, "owners were polled until they answered");

    let listed = frontend.client.list_topics(v1::ListTopicsRequest::default()).await.expect("listed").into_inner();
    assert_eq!(listed.topics.iter().map(|topic| topic.name.as_str()).collect::<Vec<_>>(), ["alerts", "orders"]);
    let all = v1::ListTopicsRequest { namespace: "*".into(), ..Default::default() };
    let listed = frontend.client.list_topics(all).await.expect("of all namespaces").into_inner();
    assert_eq!(listed.topics.len(), 2);

    let create = CreateGroup { topic: 2, name: "g".into(), start: 1, settings: None, ..Default::default() };
    frontend.registry.run(Command::CreateGroup(create));
    let describe = v1::DescribeTopicRequest { name: "alerts".into(), namespace: String::new() };
    let described = frontend.client.describe_topic(describe.clone()).await.expect("described").into_inner();
    assert_eq!(described.partitions.len(), 3);
    let first = &described.partitions[0];
    assert_eq!((first.owner.as_str(), first.epoch, first.start_offset, first.end_offset), ("n1", 7, Some(2), Some(12)));
    assert!(first.replicas.contains(&"n2".to_string()));
    assert_eq!(described.groups[0].cursors.len(), 3);
    assert_eq!((described.groups[0].cursors[0].acked_below, described.groups[0].cursors[0].lag), (5, 4));

    *frontend.owners.silent.lock() = 1;
    let described = frontend.client.describe_topic(describe.clone()).await.expect("described").into_inner();
    assert_eq!((described.partitions[0].end_offset, described.partitions[0].epoch), (None, 6), "no owner answered");
    assert!(described.groups[0].cursors.is_empty());

    let named = |topic: &str, group: &str| (topic.to_owned(), String::new(), group.to_owned());
    let describe_group = |(topic, namespace, group)| v1::DescribeGroupRequest { topic, namespace, group };
    let delete_group = |(topic, namespace, group)| v1::DeleteGroupRequest { topic, namespace, group };
    for topic in ["", "alerts"] {
        let request = v1::ListGroupsRequest { topic: topic.into(), ..Default::default() };
        let listed = frontend.client.list_groups(request).await.expect("listed").into_inner().groups;
        assert_eq!(listed.len(), 1);
        assert_eq!(
            (
                listed[0].name.as_str(),
                listed[0].topic.as_str(),
                listed[0].settings.as_ref().and_then(|settings| settings.ack_deadline_ms)
            ),
            ("g", "alerts", Some(30_000))
        );
    }
    let of_orders = v1::ListGroupsRequest { topic: "orders".into(), ..Default::default() };
    assert!(frontend.client.list_groups(of_orders).await.expect("listed").into_inner().groups.is_empty());
    let group =
        frontend.client.describe_group(describe_group(named("alerts", "g"))).await.expect("described").into_inner();
    let cursor = &group.cursors[0];
    assert_eq!((cursor.acked_below, cursor.lag, cursor.in_flight, cursor.end_offset), (5, 4, 1, 12));
    let members: Vec<_> = group.members.iter().map(|it| (it.id, &*it.node, &*it.address, &*it.principal)).collect();
    assert_eq!(members, [(77, "n2", "10.1.2.3:4", "anonymous")], "once, though it is connected to several owners");
    let flow = v1::DescribeFlowRequest { topic: "alerts".into(), response_ms: 600, ..Default::default() };
    let flow = frontend.client.describe_flow(flow).await.expect("described").into_inner().groups.remove(0);
    assert_eq!((flow.group.as_str(), flow.consumers, flow.in_flight, flow.waiting), ("g", 1, 3, 9));
    // Each partition keeps the consumer busy half of the time. Its total utilization is between 7/8 and 1, depending on
    // how many shards the partitions are on.
    assert!(flow.arrivals_per_s == 30.0 && (29.0..34.0).contains(&flow.service_ms), "{flow:?}");
    assert_eq!(flow.consumers_needed, Some(2), "one consumer is too slow");
    frontend.client.delete_group(delete_group(named("alerts", "g"))).await.expect("deleted");
    for status in [
        frontend.client.delete_group(delete_group(named("alerts", "g"))).await.map(drop).expect_err("gone"),
        frontend.client.describe_group(describe_group(named("alerts", "g"))).await.map(drop).expect_err("gone"),
        frontend
            .client
            .describe_group(describe_group(named("orders", "g")))
            .await
            .map(drop)
            .expect_err("of another topic"),
    ] {
        assert_eq!(from_status(&status).code(), ErrorCode::UnknownGroup);
    }

    let delete = v1::DeleteTopicRequest { name: "alerts".into(), namespace: String::new() };
    frontend.client.delete_topic(delete.clone()).await.expect("deleted");
    for status in [
        frontend.client.delete_topic(delete).await.map(drop).expect_err("gone"),
        frontend.client.describe_topic(describe).await.map(drop).expect_err("gone"),
    ] {
        assert_eq!(status.code(), tonic::Code::NotFound);
        assert_eq!(from_status(&status).code(), ErrorCode::UnknownTopic);
    }
}

#[tokio::test]
async fn raising_event_size_limit_waits_for_shard_leaders() {
    let mut frontend = open().await;
    *frontend.owners.silent.lock() = 0;
    frontend.create("orders", 1).await.expect("created");
    *frontend.owners.behind.lock() = 2;
    let larger =
        v1::ConfigureTopicRequest { name: "orders".into(), event_bytes_max: Some(4 << 20), ..Default::default() };
    let topic = frontend.client.configure_topic(larger).await.expect("changed").into_inner();
    assert_eq!(
        (topic.event_bytes_max, *frontend.owners.behind.lock()),
        (4 << 20, 0),
        "owners were polled until they reported the new limit"
    );
}

#[tokio::test]
async fn errors_include_code_and_retry_advice() {
    let mut frontend = open().await;
    let rejected = frontend.create("no spaces", 1).await.expect_err("refused");
    assert_eq!((rejected.code(), rejected.retry()), (ErrorCode::InvalidArgument, Retry::Never));
    assert!(rejected.message.contains("contains ' '"), "{}", rejected.message);
    frontend.create("orders", 1).await.expect("created");
    assert_eq!(frontend.create("orders", 1).await.expect_err("twice").code(), ErrorCode::TopicExists);
    *frontend.registry.broken.lock() = Some(error(ErrorCode::NoOwner, "no leader"));
    let rejected = frontend.create("more", 1).await.expect_err("no leader");
    assert_eq!((rejected.code(), rejected.retry()), (ErrorCode::NoOwner, Retry::Same));
    let bad = v1::ListTopicsRequest { namespace: "a/b".into(), ..Default::default() };
    assert_eq!(
        frontend.client.list_topics(bad).await.map(drop).expect_err("refused").code(),
        tonic::Code::InvalidArgument
    );
    frontend.registry.change(|view| view.registry = Arc::default());
    let status = frontend.client.list_topics(v1::ListTopicsRequest::default()).await.expect_err("it has just started");
    assert_eq!((from_status(&status).code(), from_status(&status).retry()), (ErrorCode::NotReady, Retry::Same));
}
