//! Nodes that are drained and removed, leaders that are spread, and the end of an upgrade.

use weft_proto::internal::v1::ShardMoved;

use super::*;

impl Door {
    async fn drain(&mut self, node: &str) -> Result<Vec<String>, v1::Error> {
        let request = v1::DrainNodeRequest { node: node.into(), ..Default::default() };
        let answer = self.client.drain_node(request).await;
        answer.map(|answer| answer.into_inner().warnings).map_err(|status| from_status(&status))
    }

    async fn remove(&mut self, node: &str) -> Result<(), v1::Error> {
        let answer = self.client.remove_node(v1::RemoveNodeRequest { node: node.into() }).await;
        answer.map(drop).map_err(|status| from_status(&status))
    }

    pub(super) async fn finalize(&mut self) -> Result<u32, v1::Error> {
        let answer = self.client.finalize_upgrade(v1::FinalizeUpgradeRequest {}).await;
        answer.map(|answer| answer.into_inner().feature_level).map_err(|status| from_status(&status))
    }

    /// The node starts anew as a version that knows feature level 2.
    pub(super) fn upgrade(&self, id: u64) {
        let node = NodeRecord { generation: 2, level_max: 2, version: "9".into(), ..record(id) };
        self.registry.run(Command::RegisterNode(RegisterNode { node: Some(node) }));
    }
}

#[track_caller]
fn refused<T>(answer: Result<T, v1::Error>, code: ErrorCode, part: &str) {
    let error = answer.err().expect("it is refused");
    assert!(error.code() == code && error.message.contains(part), "{error:?}");
}

#[tokio::test]
async fn an_upgrade_ends_when_all_nodes_know_more() {
    let mut door = open().await;
    assert_eq!(door.finalize().await, Ok(1), "there is nothing to end");
    refused(door.drain("n3").await, ErrorCode::FeatureLevel, "weft cluster upgrade finalize");
    door.upgrade(1);
    door.upgrade(2);
    refused(door.finalize().await, ErrorCode::FeatureLevel, "\"n3\"");
    door.upgrade(3);
    assert_eq!(door.finalize().await, Ok(2));
    assert_eq!(door.finalize().await, Ok(2), "once more does no harm");
}

#[tokio::test]
async fn a_node_that_runs_is_removed_once_it_holds_nothing() {
    let mut door = open().await;
    (1..=3).for_each(|id| door.upgrade(id));
    door.finalize().await.expect("all know the level");
    refused(
        door.remove("n3").await,
        ErrorCode::FailedPrecondition,
        "holds 3 replicas, a vote in the registry: drain it",
    );
    refused(door.drain("n9").await, ErrorCode::NotFound, "there are n1, n2, n3");
    let warnings = door.drain("n3").await.expect("drained");
    assert_eq!(
        warnings,
        ["with 2 nodes left each shard has 2 copies, not 3: if one of the two is away, nothing is stored"]
    );
    refused(door.remove("n3").await, ErrorCode::FailedPrecondition, "holds 3 replicas");
    let members = door.client.list_members(v1::ListMembersRequest {}).await.expect("members").into_inner().members;
    assert_eq!(members.iter().map(|member| member.draining).collect::<Vec<_>>(), [false, false, true]);

    let base_version = door.registry.state.lock().shards_version();
    let row = |shard| PlannedShard { shard, nodes: vec![1, 2], preferred: 1 };
    door.registry.run(Command::PlanShards(PlanShards { base_version, shards: (0..3).map(row).collect() }));
    for shard in 0..3 {
        let kept = door.registry.state.lock().shard(ShardId(shard)).expect("a row").target.clone();
        let replica_ids = kept.iter().map(|replica| replica.replica_id).collect();
        door.registry.run(Command::ShardMoved(ShardMoved { shard, replica_ids }));
    }
    refused(door.remove("n3").await, ErrorCode::FailedPrecondition, "holds a vote in the registry");
    door.registry.run(Command::PlanSeats(PlanSeats { present: vec![1, 2, 3], nodes: vec![1, 2] }));
    door.registry.run(Command::SeatsTaken(SeatsTaken { replica_ids: vec![1, 2] }));
    door.remove("n3").await.expect("it holds nothing any more");
    refused(door.remove("n3").await, ErrorCode::NotFound, "there is no node \"n3\" any more");
}

#[tokio::test]
async fn a_dead_node_with_the_last_copy_is_neither_drained_nor_removed() {
    let mut door = open().await;
    (1..=3).for_each(|id| door.upgrade(id));
    door.finalize().await.expect("all know the level");
    door.registry.change(|view| {
        for id in [1, 2] {
            view.members.insert(NodeId(id), member(id, &format!("n{id}"), MemberState::Down));
        }
        view.me = NodeId(3);
    });
    refused(door.drain("n1").await, ErrorCode::FailedPrecondition, "the last copy of shards 3:");
    refused(door.remove("n1").await, ErrorCode::FailedPrecondition, "the last copy of shards 3:");
}

#[tokio::test]
async fn leaders_are_spread_over_the_nodes_that_are_there() {
    let mut door = open().await;
    let spread = async |door: &mut Door| {
        let answer = door.client.rebalance(v1::RebalanceRequest {}).await.expect("an answer");
        answer.into_inner().leaders_moved
    };
    assert_eq!(spread(&mut door).await, 2, "node 1 should lead all four");
    assert_eq!(spread(&mut door).await, 0);
    let listed = door.client.list_shards(v1::ListShardsRequest {}).await.expect("shards").into_inner().shards;
    assert!(listed.iter().all(|shard| shard.moving.is_empty()), "no replica moves");
    assert_eq!(listed.iter().filter(|shard| shard.preferred == "n1").count(), 2);
}
