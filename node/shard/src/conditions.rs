//! The shard leader's evaluation of conditional publishes, and of the tombstones of expired keys.
//!
//! The leader evaluates conditions in queue order against the applied state, while it has no proposal in flight. Each verdict names
//! the next log index, and replicas reject it at any other. A verdict therefore takes effect only in the state that it was computed
//! from, whatever happens to the leader. Failed conditions go through the log too, which makes them linearizable.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};
use weft_batch::{Batch, key_hash};
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::PartitionId;
use weft_cluster_events::key_index::{ExpiryCause, KeyDigest, StoredKey, check_conditional, holds};
use weft_cluster_events::rejections::{bad_batch, elsewhere, invalid};
use weft_proto::internal::v1::ConditionVerdict;
use weft_proto::v1::{Ack, Condition, Error, ErrorCode};

use super::key_limit::KeyLimit;
use super::keys::{LOAD_WAIT_MAX, held_back, still_loading};
use super::queue::{Append, Work};
use super::replica::ShardReplica;

/// What must hold for a batch to be stored.
enum Check {
    /// A client's condition on the key of the batch's only event.
    Publish { condition: Condition, key: Bytes, limit: Option<KeyLimit> },
    /// The batch has tombstones for these values. Those of keys that have changed are dropped.
    Expiry { keys: Vec<StoredKey>, cause: ExpiryCause },
}

/// The condition of a queued batch.
pub(super) struct QueuedCondition {
    check: Check,
    /// The hashes of its keys in batch envelopes.
    envelope_hashes: Vec<u64>,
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
    check_conditional(topic, &condition, std::slice::from_ref(&event), ack)?;
    if replica.is_index_cold(partition) {
        return Err(still_loading(partition));
    }
    Ok(Box::new(QueuedCondition {
        envelope_hashes: vec![key_hash(&event.key)],
        check: Check::Publish {
            condition,
            key: Bytes::copy_from_slice(&event.key),
            limit: KeyLimit::of(&view.registry, topic),
        },
        verdict: ConditionVerdict::default(),
        failure: None,
    }))
}

/// Returns the append of `packed`, which has the tombstones of `keys`.
pub(super) fn tombstone_append(
    partition: PartitionId,
    packed: Bytes,
    keys: Vec<StoredKey>,
    cause: ExpiryCause,
) -> Append {
    let condition = QueuedCondition {
        envelope_hashes: keys.iter().map(|stored| key_hash(&stored.key)).collect(),
        check: Check::Expiry { keys, cause },
        verdict: ConditionVerdict::default(),
        failure: None,
    };
    Append {
        partition,
        plain_bytes: packed.len() as u64,
        packed,
        awaited: None,
        dedup_delayed: false,
        ids: None,
        sequencing: 0,
        condition: Some(Box::new(condition)),
        skipped: None,
        reply: None,
        permit: None,
    }
}

/// Evaluates the conditions in `works`, and returns the work for the next proposal. No proposal may be in flight.
///
/// The proposal ends before the first condition that earlier work in it could affect. The rest returns to the queue.
pub(super) async fn evaluate(replica: &Arc<ShardReplica>, works: Vec<Work>) -> Vec<Work> {
    let log_index = replica.state().shard.applied().map_or(0, |applied| applied.index + 1);
    let deadline = Instant::now() + LOAD_WAIT_MAX;
    let conditional_keys: BTreeSet<_> = works.iter().flat_map(checked_keys).collect();
    let mut written_keys = BTreeSet::<(PartitionId, u64)>::new();
    let mut proposal = Vec::with_capacity(works.len());
    let mut works = works.into_iter();
    while let Some(mut work) = works.next() {
        // Replicas apply an entry's restores before its appends, so a restore gets an entry without conditions.
        let is_restore = matches!(work, Work::Restore(_));
        let is_affected = checked_keys(&work).any(|key| written_keys.contains(&key));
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
            let decided = timeout_at(deadline, decide(replica, append, log_index)).await;
            match decided.unwrap_or_else(|_| Err(still_loading(partition))) {
                Ok(None) => {}
                Ok(Some(tombstone)) => {
                    written_keys.extend(keys_written_by(&tombstone));
                    proposal.push(Work::Append(tombstone));
                }
                Err(error) => {
                    work.reject(&error);
                    continue;
                }
            }
            written_keys.extend(keys_written_by(append).filter(|key| conditional_keys.contains(key)));
        }
        proposal.push(work);
    }
    proposal
}

/// Sets the verdict of an append that has a condition. If its key has expired, returns the tombstone that must precede it.
///
/// # Errors
///
/// The append must not be proposed.
async fn decide(replica: &Arc<ShardReplica>, append: &mut Append, log_index: u64) -> Result<Option<Append>, Error> {
    let partition = append.partition;
    let Some(queued) = append.condition.as_deref_mut() else { return Ok(None) };
    let approved = ConditionVerdict { log_index, holds: true };
    match &queued.check {
        Check::Expiry { keys, cause } => {
            let unchanged = replica.unchanged_keys(partition, keys).await?;
            if unchanged.is_empty() {
                return Err(error(ErrorCode::ConditionFailed, "the keys have changed"));
            }
            if unchanged.len() < keys.len() {
                append.packed = replica.pack_tombstones(partition, &unchanged, *cause)?;
            }
            replica.shared.metrics.expired_keys.inc_by(unchanged.len() as u64);
            queued.verdict = approved;
            Ok(None)
        }
        Check::Publish { condition, key, limit } => {
            let position = match replica.latest_position(partition, KeyDigest::of(key)).await {
                Ok(position) if position.is_undecided => return Err(held_back(partition)),
                Ok(position) => position,
                Err(error) if error.code() == ErrorCode::NotReady => return Err(error),
                Err(error) => {
                    queued.failure = Some(error);
                    return Ok(None);
                }
            };
            if let Some(limit) = limit.filter(|_| position.latest.is_none() && holds(condition, None)) {
                limit.check(replica.shared.keys.count(partition))?;
            }
            let Some(offset) = replica.expired_offset(&position) else {
                queued.verdict = ConditionVerdict { log_index, holds: holds(condition, position.latest) };
                return Ok(None);
            };
            let keys = vec![StoredKey { key: key.clone(), offset }];
            let packed = replica.pack_tombstones(partition, &keys, ExpiryCause::Ttl)?;
            let mut tombstone = tombstone_append(partition, packed, keys, ExpiryCause::Ttl);
            tombstone.condition.iter_mut().for_each(|condition| condition.verdict = approved);
            replica.shared.metrics.expired_keys.inc();
            queued.verdict = ConditionVerdict { log_index, holds: holds(condition, None) };
            Ok(Some(tombstone))
        }
    }
}

/// Returns the keys that the condition of some work depends on, by their envelope hashes.
fn checked_keys(work: &Work) -> impl Iterator<Item = (PartitionId, u64)> {
    let append = if let Work::Append(append) = work { Some(append) } else { None };
    append.into_iter().flat_map(|append| {
        let hashes = append.condition.iter().flat_map(|queued| &queued.envelope_hashes);
        hashes.map(move |hash| (append.partition, *hash))
    })
}

/// Returns the keys that a batch may write, by their envelope hashes.
fn keys_written_by(append: &Append) -> impl Iterator<Item = (PartitionId, u64)> {
    let may_be_stored = append.condition.as_ref().is_none_or(|queued| queued.verdict.holds);
    // An append whose events are all skipped has no batch.
    let batch = Batch::parse(append.packed.clone()).ok().filter(|_| may_be_stored);
    let hashes: Vec<u64> = batch.iter().flat_map(Batch::envelopes).map(|envelope| envelope.key_hash).collect();
    hashes.into_iter().map(|hash| (append.partition, hash))
}
