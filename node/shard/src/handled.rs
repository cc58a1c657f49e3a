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

/// A question is answered after this at the latest, so that whoever asks notices a new owner.
const ANSWER_AFTER: Duration = Duration::from_secs(1);
/// Bytes of one answer; the first event may exceed it.
const ANSWER_BYTES: usize = 1 << 20;
/// Outcomes that were told and are not noted in the shard yet, in ranges. More are kept until they are too old.
const TOLD_MAX: usize = 4_096;

impl ShardManager {
    /// Returns the groups' results for the first requested event and for the following ones that are complete. Waits briefly if there
    /// are none.
    ///
    /// # Errors
    ///
    /// `NOT_OWNER`, or `NOT_FOUND` if no publisher waits for the first event.
    pub async fn handled(&self, caller: &Caller, asked: AwaitHandled) -> Result<AwaitHandledAnswer, Error> {
        let id = PartitionId { topic: TopicId(asked.topic), index: asked.partition };
        tracing::trace!(%caller, partition = %id, first = asked.first, "a publisher waits for groups");
        let shard = self.inner.shared.view().shard_of(id);
        let replica = shard.and_then(|shard| self.replica(shard)).ok_or_else(|| rejections::elsewhere(None))?;
        let mut settled = replica.settled.subscribe();
        let until = Instant::now() + ANSWER_AFTER;
        loop {
            settled.mark_unchanged();
            replica.acting()?;
            let answer = look(&replica, id, &asked)?;
            if answer.count > 0 || Instant::now() >= until {
                told(&replica, &asked, answer.count);
                return Ok(answer);
            }
            // The replica holds the sender.
            let _ = tokio::time::timeout_at(until, settled.changed()).await;
        }
    }
}

fn look(replica: &Arc<ShardReplica>, id: PartitionId, asked: &AwaitHandled) -> Result<AwaitHandledAnswer, Error> {
    let registry = replica.shared.view().registry.clone();
    let state = replica.state();
    let mut answer = AwaitHandledAnswer::default();
    let mut bytes = 0;
    while answer.count < asked.count && bytes < ANSWER_BYTES {
        let event = answer.count;
        let outcomes = match state.shard.awaited().outcomes(id, asked.first.saturating_add(u64::from(event))) {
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

/// Notes what was told, for the next proposal that there is a reason for.
fn told(replica: &ShardReplica, asked: &AwaitHandled, count: u32) {
    let mut told = replica.told.lock();
    if count > 0 && told.len() < TOLD_MAX {
        let offsets = Range { first: asked.first, last: asked.first + u64::from(count) - 1 };
        told.push(HandledTold { topic: asked.topic, partition: asked.partition, offsets: Some(offsets) });
    }
}
