//! Tests of the `Cluster` service against a fake registry.

mod grow;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tonic::transport::Channel;
use weft_api::from_status;
use weft_cluster_base::SERVING_LEVEL_MIN;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{Epoch, NodeId, PartitionId};
use weft_cluster_registry::operate::Leader;
use weft_cluster_registry::view::MemberState;
use weft_control::metadata::testing::{FakeRegistry, connect, member, record};
use weft_control::metadata::topics::{PartitionOwners, TopicAdmin};
use weft_host::BoxFuture;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{
    CreateGroup, CreateTopic, GroupStat, NodeRecord, PartitionStat, PendingQuery, PlanSeats, PlanShards, PlannedShard,
    RegisterNode, SeatsTaken, Settle, TruncatePartition,
};
use weft_proto::v1::cluster_client::ClusterClient;
use weft_proto::v1::{ErrorCode, Retry};

use super::*;

#[derive(Default)]
struct Fake {
    transfers: Mutex<Vec<(ShardId, NodeId)>>,
    missing: Mutex<Vec<(NodeId, String)>>,
    /// Each shard's leader, as reported by this node's replicas.
    leaders: Mutex<BTreeMap<ShardId, Leader>>,
}

impl backend::ClusterBackend for Fake {
    fn now(&self) -> weft_cluster_base::ids::Millis {
        Default::default()
    }

    fn loads(&self) -> backend::ClusterLoad {
        backend::ClusterLoad::default()
    }

    fn scrub(
        &self,
        _: NodeId,
        _: weft_proto::internal::v1::ScrubRequest,
    ) -> BoxFuture<'_, Result<v1::NodeScrub, v1::Error>> {
        Box::pin(async { Ok(v1::NodeScrub::default()) })
    }

    fn missing_links(&self) -> Vec<(NodeId, String)> {
        self.missing.lock().clone()
    }

    fn leader_of(&self, shard: ShardId) -> Leader {
        self.leaders.lock().get(&shard).copied().unwrap_or(Leader::NotHere)
    }

    fn transfer<'a>(&'a self, _: &'a Caller, shard: ShardId, to: NodeId) -> BoxFuture<'a, Result<Epoch, v1::Error>> {
        self.transfers.lock().push((shard, to));
        Box::pin(async { Ok(Epoch(8)) })
    }

    fn explain<'a>(
        &'a self,
        _: &'a weft_cluster_registry::view::ClusterView,
        request: &'a v1::ListDecisionsRequest,
    ) -> BoxFuture<'a, Result<v1::ListDecisionsResponse, v1::Error>> {
        let now = vec![format!("{} is well", request.about)];
        Box::pin(async { Ok(v1::ListDecisionsResponse { now, ..Default::default() }) })
    }
}

/// Each partition holds 12 events, and its groups have handled none.
impl PartitionOwners for Fake {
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

    fn pending_events(&self, _: PendingQuery) -> BoxFuture<'_, Result<Vec<v1::PendingEvent>, v1::Error>> {
        Box::pin(async { Ok(Vec::new()) })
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
        let stat = |id: &PartitionId| PartitionStat {
            topic: id.topic.0,
            partition: id.index,
            end_offset: 12,
            groups: vec![GroupStat { group: 1, ..GroupStat::default() }],
            ..PartitionStat::default()
        };
        let stats: Vec<PartitionStat> = partitions.iter().map(stat).collect();
        Box::pin(std::future::ready(stats))
    }

    fn settle<'a>(
        &'a self,
        _: &'a Caller,
        _: PartitionId,
        _: Settle,
        _: Duration,
    ) -> BoxFuture<'a, Result<u64, v1::Error>> {
        Box::pin(std::future::ready(Ok(0)))
    }
}

struct TestFrontend {
    registry: Arc<FakeRegistry>,
    backend: Arc<Fake>,
    client: ClusterClient<Channel>,
    stop: CancellationToken,
}

async fn open() -> TestFrontend {
    let registry = FakeRegistry::bootstrapped();
    let backend = Arc::new(Fake::default());
    let stop = CancellationToken::new();
    let topics = TopicAdmin::new(registry.store(), backend.clone());
    let cluster =
        ClusterService::new(backend::ClusterAdmin::new(registry.store(), backend.clone(), topics), stop.clone());
    TestFrontend { registry, backend, client: ClusterClient::new(connect(cluster.service()).await), stop }
}

impl TestFrontend {
    async fn transfer(&mut self, shard: u32, node: &str) -> Result<u64, v1::Error> {
        let request = v1::TransferShardRequest { shard, node: node.into() };
        let response = self.client.transfer_shard(request).await;
        response.map(|response| response.into_inner().epoch).map_err(|status| from_status(&status))
    }
}

#[tokio::test]
async fn shards_are_transferred_to_live_holders() {
    let mut frontend = open().await;
    let preferred =
        |frontend: &TestFrontend| frontend.registry.state.lock().shard(ShardId(0)).expect("a row").preferred;
    assert_eq!(frontend.transfer(0, "n1").await, Ok(6), "n1 is already the leader");
    assert_eq!(frontend.transfer(0, "n2").await, Ok(8));
    assert_eq!(preferred(&frontend), 2, "leader balancing must not undo the transfer");
    assert_eq!(frontend.transfer(0, "n1").await, Ok(6));
    assert_eq!(preferred(&frontend), 1, "the preference is set even if the node already leads");
    assert_eq!(*frontend.backend.transfers.lock(), [(ShardId(0), NodeId(2))]);
    frontend.registry.change(|view| {
        view.members.insert(NodeId(3), member(3, "n3", MemberState::Suspect));
    });
    for (shard, node, code, part) in [
        (4, "n2", ErrorCode::NotFound, "no shard 4: the cluster has 4"),
        (0, "n9", ErrorCode::NotFound, "known nodes: n1, n2, n3"),
        (3, "n3", ErrorCode::FailedPrecondition, "its replicas are on n1, n2"),
        (0, "n3", ErrorCode::FailedPrecondition, "is not responding"),
    ] {
        let error = frontend.transfer(shard, node).await.expect_err(part);
        assert!(error.code() == code && error.message.contains(part), "{error:?}");
    }
}

#[tokio::test]
async fn groups_without_quorum_are_reported_leaderless() {
    let mut frontend = open().await;
    frontend.registry.change(|view| {
        // The only surviving node has not yet noticed that it has lost its quorum.
        view.registry_leader = Some(NodeId(1));
        for node in [2, 3] {
            view.members.get_mut(&NodeId(node)).expect("a member").state = MemberState::Down;
        }
    });
    let status = frontend.client.get_status(v1::GetStatusRequest {}).await.expect("a status").into_inner();
    assert_eq!((status.registry_leader.as_str(), status.shards_owned, status.healthy), ("", 0, false));
    assert!(status.problems.iter().any(|problem| problem.contains("the registry has no leader")), "{status:?}");
}

/// If the target of a leadership transfer dies, neither it nor the previous leader leads the shard.
#[tokio::test]
async fn shard_with_dead_successor_is_reported_leaderless() {
    let mut frontend = open().await;
    frontend.registry.change(|view| view.members.get_mut(&NodeId(3)).expect("a member").state = MemberState::Suspect);
    for (leader, owned) in [(Leader::Known(NodeId(2)), 4), (Leader::Known(NodeId(3)), 3), (Leader::Unknown, 3)] {
        frontend.backend.leaders.lock().insert(ShardId(1), leader);
        let status = frontend.client.get_status(v1::GetStatusRequest {}).await.expect("a status").into_inner();
        assert_eq!(status.shards_owned, owned, "{leader:?}");
        let reported = status.problems.iter().any(|problem| problem.contains("1 of 4 shards has no owner"));
        assert_eq!(reported, owned < 4, "{:?}", status.problems);
    }
}

/// A single voter tolerates no failure, although three nodes could tolerate one.
#[tokio::test]
async fn a_registry_with_one_voter_among_three_nodes_is_a_problem() {
    let mut frontend = open().await;
    frontend.registry.run(Command::PlanSeats(PlanSeats { present: vec![1, 2, 3], nodes: vec![1] }));
    frontend.registry.run(Command::SeatsTaken(SeatsTaken { replica_ids: vec![1] }));
    let status = frontend.client.get_status(v1::GetStatusRequest {}).await.expect("a status").into_inner();
    assert_eq!((status.registry_voters, status.registry_failures_max), (1, 0));
    let reported =
        |problem: &String| problem.contains("the registry cannot tolerate another failure: 1 of 3 nodes vote");
    assert!(status.problems.iter().any(reported), "{:?}", status.problems);
}

#[tokio::test]
async fn the_cluster_is_described() {
    let mut frontend = open().await;
    let status = frontend.client.get_status(v1::GetStatusRequest {}).await.expect("a status").into_inner();
    assert_eq!((status.node.as_str(), status.registry_leader.as_str()), ("n1", "n2"));
    assert_eq!((status.members_alive, status.members_total, status.shards_owned), (3, 3, 4));
    assert_eq!((status.shards_underreplicated, status.healthy), (1, false), "shard 3 has two of three");
    let base_version = 1;
    let row = PlannedShard { shard: 3, nodes: vec![3, 1, 2], preferred: 1 };
    frontend.registry.run(Command::PlanShards(PlanShards { base_version, shards: vec![row] }));
    let shards = frontend.client.list_shards(v1::ListShardsRequest {}).await.expect("shards").into_inner().shards;
    assert_eq!((shards[3].owner.as_str(), shards[3].epoch, &shards[3].moving), ("n1", 6, &vec!["n3".to_string()]));
    assert_eq!(shards[3].replicas, ["n1", "n2"]);
    let moved = weft_proto::internal::v1::ShardMoved {
        shard: 3,
        replica_ids: frontend
            .registry
            .state
            .lock()
            .shard(ShardId(3))
            .expect("a row")
            .target
            .iter()
            .map(|it| it.replica_id)
            .collect(),
    };
    frontend.registry.run(Command::ShardMoved(moved));
    assert!(frontend.client.get_status(v1::GetStatusRequest {}).await.expect("a status").into_inner().healthy);
    let full = |frontend: &mut TestFrontend, full| {
        frontend.registry.change(|view| view.members.get_mut(&NodeId(2)).expect("a member").disk_full = full);
    };
    full(&mut frontend, true);
    let status = frontend.client.get_status(v1::GetStatusRequest {}).await.expect("a status").into_inner();
    assert!(!status.healthy && status.shards_underreplicated > 0, "replicas on a full disk accept no writes");
    assert!(status.problems.iter().any(|problem| problem.contains("the disk of n2 is full")), "{:?}", status.problems);
    full(&mut frontend, false);
    let fenced = |frontend: &mut TestFrontend, count| {
        frontend.registry.change(|view| view.members.get_mut(&NodeId(2)).expect("a member").replicas_fenced = count);
    };
    fenced(&mut frontend, 1);
    let status = frontend.client.get_status(v1::GetStatusRequest {}).await.expect("a status").into_inner();
    assert_eq!(
        status.problems,
        [
            "4 shards are underreplicated",
            "the registry cannot tolerate another failure: 3 of 3 nodes vote; voters not responding: none; voters catching up: n2",
            "replicas on n2 failed an integrity check and must be rebuilt (1)"
        ],
        "without a health report, any of the node's replicas may be the fenced one"
    );
    assert!(!status.healthy);
    fenced(&mut frontend, 0);
    *frontend.backend.missing.lock() = vec![(NodeId(2), "certificate expired".into())];
    let status = frontend.client.get_status(v1::GetStatusRequest {}).await.expect("status").into_inner();
    assert_eq!(status.problems, ["n1 has no link with n2, although other nodes do: certificate expired"]);
    // This node's link declares n2 dead, but other nodes reach it.
    frontend.registry.change(|view| {
        view.members.get_mut(&NodeId(2)).expect("a member").state = MemberState::Down;
        view.cut_off.insert(NodeId(2));
    });
    let status = frontend.client.get_status(v1::GetStatusRequest {}).await.expect("status").into_inner();
    assert!(status.problems.iter().any(|it| it.contains("no link with n2, although other nodes do")), "{status:?}");
    frontend.registry.change(|view| {
        view.members.get_mut(&NodeId(2)).expect("a member").state = MemberState::Alive;
        view.cut_off.clear();
    });
    frontend.backend.missing.lock().clear();

    // n3 rejoins with a new data directory, and so a new ID. Gossip still lists the old ID as down.
    let node = NodeRecord { id: 33, name: "n3".into(), ..record(33) };
    frontend.registry.run(Command::RegisterNode(RegisterNode { node: Some(node) }));
    frontend.registry.change(|view| {
        view.members.insert(NodeId(3), member(3, "n3", MemberState::Down));
    });
    let members = frontend.client.list_members(v1::ListMembersRequest {}).await.expect("members").into_inner().members;
    let seen: Vec<_> =
        members.iter().map(|member| (member.id, member.state(), member.voter, member.shards_owned)).collect();
    let alive = v1::MemberState::Alive;
    let down = v1::MemberState::Down;
    assert_eq!(
        seen,
        [(1, alive, true, 4), (2, alive, true, 0), (33, down, false, 0)],
        "the new node does not inherit the old node's vote"
    );
    assert_eq!(members[0].replicas, 4);
    let why = v1::ListDecisionsRequest { about: "n2".into(), ..Default::default() };
    let why = frontend.client.list_decisions(why).await.expect("decisions").into_inner();
    assert_eq!(why.now, ["n2 is well"]);
    let version = frontend.client.get_version(v1::GetVersionRequest {}).await.expect("a version").into_inner();
    assert_eq!((version.node.as_str(), version.feature_level, version.cluster_id), ("n1", SERVING_LEVEL_MIN, 9));
}

#[tokio::test]
async fn explains_state_of_event_in_each_group() {
    let mut frontend = open().await;
    let name = "orders".into();
    let partitions = 1;
    let event_bytes_max = 1 << 20;
    let topic = CreateTopic { name, partitions, event_bytes_max, ..CreateTopic::default() };
    frontend.registry.run(Command::CreateTopic(topic));
    let group = CreateGroup { topic: 1, name: "billing".into(), start: 1, settings: None, ..Default::default() };
    frontend.registry.run(Command::CreateGroup(group));
    let why = v1::ListDecisionsRequest { about: "orders/0/3".into(), ..Default::default() };
    let lines = frontend.client.list_decisions(why).await.expect("decisions").into_inner().now;
    let expected =
        ["orders/0/3 is stored", "group billing has not handled it: the group has no consumers", "orders/0/3 is well"];
    assert_eq!(lines, expected);
    let why = v1::ListDecisionsRequest { about: "bills/0/3".into(), ..Default::default() };
    let status = frontend.client.list_decisions(why).await.map(drop).expect_err("there is no such topic");
    assert_eq!(from_status(&status).code(), ErrorCode::UnknownTopic);
}

#[tokio::test]
async fn node_without_registry_returns_not_ready() {
    let mut frontend = open().await;
    let registry = Arc::new(frontend.registry.state.lock().clone());
    frontend.registry.change(|view| view.registry = Arc::default());
    let not_ready = |status: tonic::Status| {
        let error = from_status(&status);
        assert_eq!((error.code(), error.retry(), &*error.message), (ErrorCode::NotReady, Retry::Same, "1 of 3 nodes"));
    };
    not_ready(frontend.client.list_members(v1::ListMembersRequest {}).await.map(drop).expect_err("members"));
    not_ready(frontend.client.get_status(v1::GetStatusRequest {}).await.map(drop).expect_err("a status"));
    frontend.client.get_version(v1::GetVersionRequest {}).await.expect("the version needs no registry");
    // The watch must not send an empty list, or a reconnecting client would forget the other nodes.
    let watch = frontend.client.watch_members(v1::WatchMembersRequest::default()).await.expect("a watch").into_inner();
    let mut first = std::pin::pin!(futures::StreamExt::into_future(watch));
    assert!(futures::poll!(first.as_mut()).is_pending());
    frontend.registry.change(|view| view.registry = registry);
    let (first, _) = first.await;
    assert_eq!(first.expect("members").expect("no error").members.len(), 3);
    frontend.client.list_members(v1::ListMembersRequest {}).await.expect("members");
}

#[tokio::test]
async fn watch_reports_member_changes_and_ends_at_shutdown() {
    let mut frontend = open().await;
    let mut watch = frontend
        .client
        .watch_members(Request::new(v1::WatchMembersRequest::default()))
        .await
        .expect("a watch")
        .into_inner();
    let mut next = async || {
        let members = watch.message().await.expect("no error")?.members;
        Some(members.into_iter().map(|member| member.client_address).collect::<Vec<_>>())
    };
    assert_eq!(next().await.expect("at once"), ["h1:7400", "h2:7400", "h3:7400"]);
    frontend.registry.change(|view| {
        view.owners.remove(&ShardId(0));
    });
    tokio::task::yield_now().await;
    frontend.registry.change(|view| {
        view.members.insert(NodeId(2), member(2, "n2", MemberState::Down));
    });
    assert_eq!(next().await.expect("a change"), ["h1:7400", "h3:7400"]);
    frontend.stop.cancel();
    assert_eq!(next().await, None);
}

#[tokio::test]
async fn a_watch_with_heartbeats_echoes_the_interval_and_fails_at_shutdown() {
    let mut frontend = open().await;
    let request = v1::WatchMembersRequest { heartbeat_ms: 100, ..Default::default() };
    let mut watch = frontend.client.watch_members(request).await.expect("a watch").into_inner();
    for expected in [(3, false, 100), (0, true, 100)] {
        let response = watch.message().await.expect("no error").expect("a response");
        assert_eq!((response.members.len(), response.heartbeat, response.heartbeat_ms), expected);
    }
    frontend.stop.cancel();
    let status = loop {
        match watch.message().await {
            Ok(response) => assert!(response.is_some_and(|response| response.heartbeat)),
            Err(status) => break status,
        }
    };
    assert_eq!(from_status(&status).code(), ErrorCode::NotReady);
}

#[tokio::test]
async fn a_node_without_a_quorum_lists_all_members_and_ends_a_watch_with_heartbeats() {
    let mut frontend = open().await;
    frontend.registry.change(|view| {
        view.members.insert(NodeId(2), member(2, "n2", MemberState::Down));
        view.members.insert(NodeId(3), member(3, "n3", MemberState::Down));
    });
    let request = v1::WatchMembersRequest { heartbeat_ms: 60_000, ..Default::default() };
    let mut watch = frontend.client.watch_members(request).await.expect("a watch").into_inner();
    assert_eq!(watch.message().await.expect("no error").expect("a list").members.len(), 3);
    tokio::time::pause();
    let error = from_status(&watch.message().await.expect_err("it ends before the first heartbeat"));
    assert_eq!(error.code(), ErrorCode::NotReady);
    assert!(error.message.contains("majority"), "{}", error.message);
}
