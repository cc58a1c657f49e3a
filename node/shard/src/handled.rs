//! Reports consumer groups' results to publishers that wait for them.

use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tokio::time::Instant;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_cluster_events::rejections;
use weft_cluster_events::shard::Outcomes;
use weft_proto::internal::v1::{AwaitHandled, AwaitHandledAnswer, HandledTold, Range};
use weft_proto::v1::{Error, ErrorCode, Handled};

use super::ShardManager;
use super::replica::ShardReplica;

/// The maximum wait before responding, so that the requester notices a leader change.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum size of one response. The last event may exceed it.
const ANSWER_BYTES: usize = 1 << 20;
/// The maximum number of reported ranges that await a proposal. Outcomes beyond it stay in the shard's state until they
/// expire.
const REPORTED_RANGES_MAX: usize = 4_096;

impl ShardManager {
    /// Returns the groups' results for the first requested event and for the following ones that are complete. Waits briefly if there
    /// are none.
    ///
    /// # Errors
    ///
    /// `NOT_OWNER`, or `NOT_FOUND` if no publisher waits for the first event.
    pub async fn handled(&self, caller: &Caller, request: AwaitHandled) -> Result<AwaitHandledAnswer, Error> {
        let id = PartitionId { topic: TopicId(request.topic), index: request.partition };
        tracing::trace!(%caller, partition = %id, first = request.first, "a publisher is waiting for group results");
        let shard = self.inner.shared.view().shard_of(id);
        let replica = shard.and_then(|shard| self.replica(shard)).ok_or_else(|| rejections::elsewhere(None))?;
        let mut settled = replica.settled.subscribe();
        let until = Instant::now() + POLL_TIMEOUT;
        loop {
            settled.mark_unchanged();
            replica.acting()?;
            let answer = collect_outcomes(&replica, id, &request)?;
            if answer.count > 0 || Instant::now() >= until {
                record_reported(&replica, &request, answer.count);
                return Ok(answer);
            }
            // The replica holds the sender.
            let _ = tokio::time::timeout_at(until, settled.changed()).await;
        }
    }
}

fn collect_outcomes(
    replica: &Arc<ShardReplica>,
    id: PartitionId,
    request: &AwaitHandled,
) -> Result<AwaitHandledAnswer, Error> {
    let registry = replica.shared.view().registry.clone();
    let state = replica.state();
    let mut answer = AwaitHandledAnswer::default();
    let mut bytes = 0;
    while answer.count < request.count && bytes < ANSWER_BYTES {
        let event = answer.count;
        let outcomes = match state.shard.awaited().outcomes(id, request.first.saturating_add(u64::from(event))) {
            Outcomes::Done(outcomes) => outcomes,
            Outcomes::Unknown if event == 0 => {
                return Err(error(ErrorCode::NotFound, "no publisher is waiting for this event"));
            }
            Outcomes::Pending | Outcomes::Unknown => break,
        };
        for (group, outcome) in outcomes {
            let name = registry.group_by_id(*group).map_or_else(String::new, |group| group.name.clone());
            let result = outcome.result.clone();
            let reason = outcome.reason.clone();
            let handled = Handled { event, group: name, outcome: outcome.how.into(), result, reason };
            bytes += handled.encoded_len();
            answer.handled.push(handled);
        }
        answer.count += 1;
    }
    Ok(answer)
}

/// Records that outcomes were reported, so that the next proposal deletes them. This never triggers a proposal of its
/// own.
fn record_reported(replica: &ShardReplica, request: &AwaitHandled, count: u32) {
    let mut reported = replica.reported_outcomes.lock();
    if count > 0 && reported.len() < REPORTED_RANGES_MAX {
        let offsets = Range { first: request.first, last: request.first + u64::from(count) - 1 };
        reported.push(HandledTold { topic: request.topic, partition: request.partition, offsets: Some(offsets) });
    }
}
