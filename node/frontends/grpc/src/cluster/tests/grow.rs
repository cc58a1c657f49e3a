//! Tests of draining and removing nodes, rebalancing leaders, and finalizing an upgrade.

use weft_cluster_base::FEATURE_LEVEL;
use weft_proto::internal::v1::ShardMoved;

use super::*;

impl TestFrontend {
    async fn drain(&mut self, node: &str) -> Result<Vec<String>, v1::Error> {
        let request = v1::DrainNodeRequest { node: node.into(), ..Default::default() };
        let response = self.client.drain_node(request).await;
        response.map(|response| response.into_inner().warnings).map_err(|status| from_status(&status))
    }

    async fn remove(&mut self, node: &str) -> Result<(), v1::Error> {
        let response = self.client.remove_node(v1::RemoveNodeRequest { node: node.into() }).await;
        response.map(drop).map_err(|status| from_status(&status))
    }

    async fn finalize(&mut self) -> Result<u32, v1::Error> {
        let response = self.client.finalize_upgrade(v1::FinalizeUpgradeRequest {}).await;
        response.map(|response| response.into_inner().feature_level).map_err(|status| from_status(&status))
    }

    /// Registers the node again, as if it had restarted with a version that supports the newest feature level.
    fn upgrade(&self, id: u64) {
        let node = NodeRecord { generation: 2, level_max: FEATURE_LEVEL, version: "9".into(), ..record(id) };
        self.registry.run(Command::RegisterNode(RegisterNode { node: Some(node) }));
    }
}

#[track_caller]
fn assert_rejected<T>(result: Result<T, v1::Error>, code: ErrorCode, part: &str) {
    let error = result.err().expect("the request is rejected");
    assert!(error.code() == code && error.message.contains(part), "{error:?}");
}

#[tokio::test]
async fn finalize_requires_all_nodes_to_support_the_level() {
    let mut frontend = open().await;
    assert_eq!(frontend.finalize().await, Ok(SERVING_LEVEL_MIN), "there is nothing to finalize");
    frontend.upgrade(1);
    frontend.upgrade(2);
    assert_rejected(frontend.finalize().await, ErrorCode::FeatureLevel, "\"n3\"");
    frontend.upgrade(3);
    assert_eq!(frontend.finalize().await, Ok(FEATURE_LEVEL));
    assert_eq!(frontend.finalize().await, Ok(FEATURE_LEVEL), "finalizing is idempotent");
}

#[tokio::test]
async fn live_node_is_removed_only_after_draining() {
    let mut frontend = open().await;
    assert_rejected(
        frontend.remove("n3").await,
        ErrorCode::FailedPrecondition,
        "holds 3 replicas, a vote in the registry: drain it",
    );
    assert_rejected(frontend.drain("n9").await, ErrorCode::NotFound, "known nodes: n1, n2, n3");
    let warnings = frontend.drain("n3").await.expect("drained");
    assert_eq!(
        warnings,
        ["the number of nodes drops to 2, and so does the number of replicas per shard (configured: 3): \
             if either node is down, nothing can be stored"]
    );
    assert_rejected(frontend.remove("n3").await, ErrorCode::FailedPrecondition, "holds 3 replicas");
    let members = frontend.client.list_members(v1::ListMembersRequest {}).await.expect("members").into_inner().members;
    assert_eq!(members.iter().map(|member| member.draining).collect::<Vec<_>>(), [false, false, true]);

    let base_version = frontend.registry.state.lock().shards_version();
    let row = |shard| PlannedShard { shard, nodes: vec![1, 2], preferred: 1 };
    frontend.registry.run(Command::PlanShards(PlanShards { base_version, shards: (0..3).map(row).collect() }));
    for shard in 0..3 {
        let target = frontend.registry.state.lock().shard(ShardId(shard)).expect("a row").target.clone();
        let replica_ids = target.iter().map(|replica| replica.replica_id).collect();
        frontend.registry.run(Command::ShardMoved(ShardMoved { shard, replica_ids }));
    }
    assert_rejected(frontend.remove("n3").await, ErrorCode::FailedPrecondition, "holds a vote in the registry");
    frontend.registry.run(Command::PlanSeats(PlanSeats { present: vec![1, 2, 3], nodes: vec![1, 2] }));
    frontend.registry.run(Command::SeatsTaken(SeatsTaken { replica_ids: vec![1, 2] }));
    frontend.remove("n3").await.expect("the node is drained");
    assert_rejected(frontend.remove("n3").await, ErrorCode::NotFound, "there is no node \"n3\" any more");
}

#[tokio::test]
async fn dead_node_with_last_replica_cannot_be_drained_or_removed() {
    let mut frontend = open().await;
    frontend.registry.change(|view| {
        for id in [1, 2] {
            view.members.insert(NodeId(id), member(id, &format!("n{id}"), MemberState::Down));
        }
        view.me = NodeId(3);
    });
    assert_rejected(frontend.drain("n1").await, ErrorCode::FailedPrecondition, "the last copy of shards 3:");
    assert_rejected(frontend.remove("n1").await, ErrorCode::FailedPrecondition, "the last copy of shards 3:");
}

#[tokio::test]
async fn rebalance_spreads_leaders_over_live_nodes() {
    let mut frontend = open().await;
    let spread = async |frontend: &mut TestFrontend| {
        let response = frontend.client.rebalance(v1::RebalanceRequest {}).await.expect("a response");
        response.into_inner().leaders_moved
    };
    assert_eq!(spread(&mut frontend).await, 2, "node 1 should lead all four");
    assert_eq!(spread(&mut frontend).await, 0);
    let listed = frontend.client.list_shards(v1::ListShardsRequest {}).await.expect("shards").into_inner().shards;
    assert!(listed.iter().all(|shard| shard.moving.is_empty()), "no replica moves");
    assert_eq!(listed.iter().filter(|shard| shard.preferred == "n1").count(), 2);
}
