//! The shard leader's evaluation of conditional publishes.
//!
//! The leader evaluates conditions in queue order against the applied state, while it has no proposal in flight. Each verdict names
//! the next log index, and replicas reject it at any other. A verdict therefore takes effect only in the state that it was computed
//! from, whatever happens to the leader. Failed conditions go through the log too, which makes them linearizable.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::time::{Instant, timeout_at};
use weft_batch::{Batch, key_hash};
use weft_cluster_base::ids::PartitionId;
use weft_cluster_events::key_index::{KeyDigest, check_conditional, holds};
use weft_cluster_events::rejections::{bad_batch, elsewhere, invalid};
use weft_proto::internal::v1::ConditionVerdict;
use weft_proto::v1::{Ack, Condition, Error, ErrorCode};

use super::keys::{LOAD_WAIT_MAX, still_loading};
use super::queue::{Append, Work};
use super::replica::ShardReplica;

/// The condition of a queued batch.
pub(super) struct QueuedCondition {
    condition: Condition,
    key: KeyDigest,
    /// The key's hash in batch envelopes.
    envelope_hash: u64,
    /// Void until the condition is evaluated.
    pub(super) verdict: ConditionVerdict,
    /// Why the condition cannot be evaluated. The batch is proposed anyway, because it may be a duplicate that has a receipt.
    pub(super) failure: Option<Error>,
}

/// Validates a conditional batch before it is queued.
///
/// # Errors
///
/// Those of `check_conditional`, and `NOT_READY` while the partition's index loads, so that the shard does not wait for it.
pub(super) fn admit(
    replica: &Arc<ShardReplica>,
    partition: PartitionId,
    batch: &Batch,
    accepted: bool,
    condition: Condition,
) -> Result<Box<QueuedCondition>, Error> {
    if batch.count() != 1 || batch.header().log_time_ms != 0 {
        return Err(invalid("a batch with a condition must have exactly one event, and no delay"));
    }
    let view = replica.shared.view();
    let topic = view.registry.topic_by_id(partition.topic).ok_or_else(|| elsewhere(None))?;
    let event = batch.decode(0).map_err(bad_batch)?;
    let ack = if accepted { Ack::Accepted } else { Ack::Committed };
    check_conditional(topic, &view.registry, &condition, std::slice::from_ref(&event), ack)?;
    if replica.is_index_cold(partition) {
        return Err(still_loading(partition));
    }
    Ok(Box::new(QueuedCondition {
        condition,
        key: KeyDigest::of(&event.key),
        envelope_hash: key_hash(&event.key),
        verdict: ConditionVerdict::default(),
        failure: None,
    }))
}

/// Evaluates the conditions in `works`, and returns the work for the next proposal. No proposal may be in flight.
///
/// The proposal ends before the first condition that earlier work in it could affect. The rest returns to the queue.
pub(super) async fn evaluate(replica: &Arc<ShardReplica>, works: Vec<Work>) -> Vec<Work> {
    let log_index = replica.state().shard.applied().map_or(0, |applied| applied.index + 1);
    let deadline = Instant::now() + LOAD_WAIT_MAX;
    let conditional_keys: BTreeSet<_> = works.iter().filter_map(conditional_key).collect();
    let mut written_keys = BTreeSet::new();
    let mut proposal = Vec::with_capacity(works.len());
    let mut works = works.into_iter();
    while let Some(mut work) = works.next() {
        // Replicas apply an entry's restores before its appends, so a restore gets an entry without conditions.
        let is_restore = matches!(work, Work::Restore(_));
        let is_affected = conditional_key(&work).is_some_and(|key| written_keys.contains(&key));
        if is_affected || (is_restore && !proposal.is_empty()) {
            replica.queue.put_back(std::iter::once(work).chain(works).collect());
            break;
        }
        if is_restore {
            replica.queue.put_back(works.collect());
            return vec![work];
        }
        if let Work::Append(append) = &mut work {
            let partition = append.partition;
            if let Some(queued) = &mut append.condition {
                let latest = timeout_at(deadline, replica.latest_offset(partition, queued.key)).await;
                match latest.unwrap_or_else(|_| Err(still_loading(partition))) {
                    Ok(latest) => {
                        queued.verdict = ConditionVerdict { log_index, holds: holds(&queued.condition, latest) }
                    }
                    Err(error) if error.code() == ErrorCode::NotReady => {
                        work.reject(&error);
                        continue;
                    }
                    Err(error) => queued.failure = Some(error),
                }
            }
            written_keys.extend(keys_written_by(append).filter(|key| conditional_keys.contains(key)));
        }
        proposal.push(work);
    }
    proposal
}

fn conditional_key(work: &Work) -> Option<(PartitionId, u64)> {
    let Work::Append(append) = work else { return None };
    append.condition.as_ref().map(|queued| (append.partition, queued.envelope_hash))
}

/// Returns the keys that a batch may write, by their envelope hashes.
fn keys_written_by(append: &Append) -> impl Iterator<Item = (PartitionId, u64)> {
    let may_be_stored = append.condition.as_ref().is_none_or(|queued| queued.verdict.holds);
    // An append whose events are all skipped has no batch.
    let batch = Batch::parse(append.packed.clone()).ok().filter(|_| may_be_stored);
    let hashes: Vec<u64> = batch.iter().flat_map(Batch::envelopes).map(|envelope| envelope.key_hash).collect();
    hashes.into_iter().map(|hash| (append.partition, hash))
}
