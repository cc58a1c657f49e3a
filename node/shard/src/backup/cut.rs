//! Runs the steps of a consistent cut as the shard leader. `weft_cluster_events::cut` describes the protocol.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_cluster_base::ids::{Epoch, ShardId};
use weft_cluster_events::cut::{HOLD_MS_MAX, ShardCuts};
use weft_cluster_events::rejections;
use weft_cluster_events::shard::State;
use weft_proto::internal::v1::CutRequest;
use weft_proto::internal::v1::cut_request::Step;
use weft_proto::v1::{CutPage, Error, Retention};

use crate::ShardManager;
use crate::replica::ShardReplica;

/// How long a complete cut can be read.
const CUT_LIFETIME: Duration = Duration::from_secs(60);
const DRAIN_POLL_PAUSE: Duration = Duration::from_millis(2);

impl ShardManager {
    /// Runs one step. The result is empty unless the step reads a page.
    pub(super) async fn cut_step(&self, CutRequest { id, shard, step }: CutRequest) -> Result<CutPage, Error> {
        let replica = self.replica(ShardId(shard)).ok_or_else(|| rejections::elsewhere(None))?;
        let epoch = replica.acting().map(|leadership| leadership.epoch);
        match step.ok_or_else(|| rejections::invalid("the step of a cut is unknown"))? {
            Step::HoldMs(hold_ms) => self.hold(&replica, id, epoch?, hold_ms.min(HOLD_MS_MAX)).await?,
            Step::RecordKafkaOffsets(_) => {
                replica.with_cuts(|cuts, state| cuts.hold(id, epoch?).map(|it| it.record_kafka_offsets(state)))?
            }
            Step::RecordPartitions(_) => {
                replica.with_cuts(|cuts, state| cuts.hold(id, epoch?).map(|it| it.record_partitions(state)))?
            }
            Step::Release(true) => {
                let epoch = epoch?;
                replica.cuts.lock().complete(id, epoch)?;
                replica.end_hold(id);
                // A newer leader would not have held anything back.
                if replica.confirm().await? != epoch {
                    return Err(rejections::elsewhere(None));
                }
            }
            Step::Release(false) => replica.end_hold(id),
            Step::ReadPage(number) => return replica.cuts.lock().page(id, number),
            Step::HoldRetention(is_held) => {
                replica.shared.retention_holds.lock().set(Instant::now().into_std(), id, is_held)
            }
        }
        Ok(CutPage::default())
    }

    async fn hold(&self, replica: &Arc<ShardReplica>, id: u64, epoch: Epoch, hold_ms: u32) -> Result<(), Error> {
        replica.with_cuts(|cuts, state| cuts.begin(id, epoch, hold_ms, state))?;
        let weak = Arc::downgrade(replica);
        replica.spawn("cut expiry", async move {
            sleep(Duration::from_millis(hold_ms.into())).await;
            weak.upgrade().iter().for_each(|replica| replica.end_hold(id));
            sleep(CUT_LIFETIME).await;
            weak.upgrade().iter().for_each(|replica| replica.cuts.lock().forget(id));
        });

        // Commit decisions may have been queued before the hold. An empty command is applied after them.
        if replica.state().shard.transaction_coordinator().active().next().is_some() {
            self.commit_outbox(replica.shard, Vec::new(), Vec::new()).await?;
        }
        while !replica.with_cuts(|cuts, state| cuts.hold(id, epoch).map(|hold| hold.is_drained(state)))? {
            sleep(DRAIN_POLL_PAUSE).await;
        }
        Ok(())
    }
}

impl ShardReplica {
    /// Locks the state and then the cuts, so that no entry is applied between reading one and the other.
    pub(crate) fn with_cuts<T>(&self, read: impl FnOnce(&mut ShardCuts, &State) -> T) -> T {
        let state = self.state();
        read(&mut self.cuts.lock(), &state.shard)
    }

    /// Whether a backup has suspended this retention policy. Freeing a full disk takes precedence.
    pub(crate) fn is_retention_held(&self, retention: &Retention) -> bool {
        let is_held = self.shared.retention_holds.lock().suspends(Instant::now().into_std(), retention);
        is_held && !self.shared.storage.full() && self.shared.view().majority_has_disk_space(self.shard)
    }

    fn end_hold(&self, id: u64) {
        self.cuts.lock().abandon(id);
        self.outputs.send_replace(());
    }
}
