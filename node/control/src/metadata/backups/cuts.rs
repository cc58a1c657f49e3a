//! Takes all shard leaders through the steps of a consistent cut. `weft_cluster_events::cut` describes the protocol.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use tokio::time::Instant;
use weft_api::error;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{NodeId, ScheduleId, ShardId};
use weft_cluster_events::cut::HOLD_MS_MAX;
use weft_cluster_registry::registry::State;
use weft_host::BoxFuture;
use weft_proto::internal::v1::CutRequest;
use weft_proto::internal::v1::cut_request::Step;
use weft_proto::v1::{self, ErrorCode};

use super::BackupAdmin;

/// How long a leader may take to respond, in addition to the time for which it holds.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
struct ShardLeader {
    shard: u32,
    node: NodeId,
}

impl BackupAdmin {
    /// Makes one attempt to take a cut. If the future is dropped, the holds time out.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, `PERMISSION_DENIED`, or `FAILED_PRECONDITION` if the attempt fails.
    pub fn take_cut<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::TakeCutRequest,
    ) -> BoxFuture<'a, Result<v1::Cut, v1::Error>> {
        Box::pin(async move {
            self.check_admin(caller)?;
            let hold_ms = request.hold_ms;
            if !(1..=HOLD_MS_MAX).contains(&hold_ms) {
                return Err(error(ErrorCode::InvalidArgument, format!("hold_ms is {hold_ms}: use 1 to {HOLD_MS_MAX}")));
            }
            let registry = self.store.newest().await;
            let shards: Vec<u32> = registry.shards().map(|row| row.shard).collect();
            let leaders: Vec<ShardLeader> = shards.iter().map(|shard| self.leader(*shard)).collect::<Result<_, _>>()?;

            let id = self.host.random_id();
            if let Err(error) = self.run_steps(&leaders, id, hold_ms).await {
                join_all(leaders.iter().map(|leader| self.step(*leader, id, Step::Release(false), STEP_TIMEOUT))).await;
                return Err(error);
            }
            let group_id_max = registry.groups_all().map(|group| group.id).max().unwrap_or(0);
            let registry_index =
                self.store.read().await.ok().and_then(|latest| latest.applied()).map_or(0, |at| at.index);
            Ok(v1::Cut { id, shards, group_id_max, registry_index, cluster_id: registry.cluster_id() })
        })
    }

    /// Returns one page of a cut.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`, or `FAILED_PRECONDITION` if the shard's leader does not return the page.
    pub fn read_cut<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::ReadCutRequest,
    ) -> BoxFuture<'a, Result<v1::CutPage, v1::Error>> {
        Box::pin(async move {
            self.check_admin(caller)?;
            let leader = self.leader(request.shard)?;
            let mut page = self.step(leader, request.id, Step::ReadPage(request.page), super::CHANGE_TIMEOUT).await?;

            let knows =
                |registry: &State| page.schedules.iter().all(|it| registry.schedule_by_id(ScheduleId(it.id)).is_some());
            let registry = self.store.with(knows).await?;
            for saved in &mut page.schedules {
                let Some(record) = registry.schedule_by_id(ScheduleId(saved.id)) else { continue };
                saved.since_ms = record.since_ms;
                saved.ticks.get_or_insert_default().schedule =
                    record.schedule.as_ref().map(|it| it.name.clone()).unwrap_or_default();
            }
            Ok(page)
        })
    }

    /// Renews or ends a retention hold on the reachable nodes that have replicas, so that it outlasts a failover.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`.
    pub fn hold_retention<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::HoldRetentionRequest,
    ) -> BoxFuture<'a, Result<v1::HoldRetentionResponse, v1::Error>> {
        Box::pin(async move {
            self.check_admin(caller)?;
            let view = self.store.view();
            let mut nodes = BTreeMap::new();
            for shard in view.registry.shards().map(|row| row.shard) {
                nodes.extend(
                    view.replicas_of(ShardId(shard)).filter(|node| view.usable(*node)).map(|node| (node, shard)),
                );
            }
            let step = Step::HoldRetention(!request.release);
            join_all(
                nodes
                    .into_iter()
                    .map(|(node, shard)| self.step(ShardLeader { shard, node }, request.holder, step, STEP_TIMEOUT)),
            )
            .await;
            Ok(v1::HoldRetentionResponse {})
        })
    }

    async fn run_steps(&self, leaders: &[ShardLeader], id: u64, hold_ms: u32) -> Result<(), v1::Error> {
        let timeout = Duration::from_millis(hold_ms.into()) + STEP_TIMEOUT;
        for step in
            [Step::HoldMs(hold_ms), Step::RecordKafkaOffsets(true), Step::RecordPartitions(true), Step::Release(true)]
        {
            try_join_all(leaders.iter().map(|leader| self.step(*leader, id, step, timeout))).await?;
        }
        Ok(())
    }

    async fn step(
        &self,
        leader: ShardLeader,
        id: u64,
        step: Step,
        timeout: Duration,
    ) -> Result<v1::CutPage, v1::Error> {
        let request = CutRequest { id, shard: leader.shard, step: Some(step) };
        let response = self.forward.cut_step(leader.node, request, Instant::now() + timeout).await;
        response.map_err(|cause| cut_failed(leader.shard, &cause.message))
    }

    fn leader(&self, shard: u32) -> Result<ShardLeader, v1::Error> {
        let owner =
            self.store.view().owner_of_shard(ShardId(shard)).ok_or_else(|| cut_failed(shard, "it has no leader"))?;
        Ok(ShardLeader { shard, node: owner.node })
    }
}

/// SDKs do not retry this code. Each attempt delays outputs, so the caller must choose the pause.
fn cut_failed(shard: u32, cause: &str) -> v1::Error {
    error(ErrorCode::FailedPrecondition, format!("the cut failed at shard {shard}: {cause}"))
}
