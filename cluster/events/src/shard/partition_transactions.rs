//! A partition's open and aborted Kafka transactions.
//!
//! A transaction's batches are stored in place, without markers. Readers stop at the *stable offset*, the first offset of any open
//! transaction. Below it, they skip the batches that an [`AbortedRanges`] contains.

use std::collections::BTreeMap;

use weft_batch::{Header, Producer};
use weft_cluster_base::ids::{Offset, ProducerId};
use weft_proto::internal::v1::{
    AbortedRange, OpenTransactionState, PartitionProducer, PartitionTransactionsState, TransactionalProducer,
};
use weft_proto::v1::{ErrorCode, OffsetGap};

use super::{Partition, Refusal};
use crate::key_index::WritingTransaction;

/// Maximum number of open transactions per partition. Their sessions are never evicted, so it is below the limit of sessions.
pub(super) const OPEN_TRANSACTIONS_MAX: usize = 5_000;
const _: () = assert!(OPEN_TRANSACTIONS_MAX < super::PRODUCERS_PER_PARTITION_MAX, "some session can be evicted");

/// After this many aborts a partition begins a new segment, so that replicas can delete the aborted batches and forget their ranges.
pub const ABORTS_PER_SEGMENT: u32 = 1_000;

/// Stands for all batches in the range that a promotion has discarded. No producer has this ID.
const ANY_PRODUCER: u64 = 0;

/// The offset ranges in which the batches of a producer are aborted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AbortedRanges {
    /// The exclusive end of each range, by producer ID and start. The ranges of one producer are disjoint.
    ends: BTreeMap<(u64, u64), u64>,
}

impl AbortedRanges {
    /// Whether a stored batch is aborted.
    pub fn contains(&self, batch: &Header) -> bool {
        self.covers(ANY_PRODUCER, Offset(batch.base_offset))
            || batch.producer.is_some_and(|producer| self.covers(producer.id, Offset(batch.base_offset)))
    }

    /// Whether a producer's event at an offset is aborted.
    pub fn covers(&self, producer_id: u64, offset: Offset) -> bool {
        let preceding = self.ends.range((producer_id, 0)..=(producer_id, offset.0)).next_back();
        preceding.is_some_and(|(_, end)| offset.0 < *end)
    }

    /// Returns the number of ranges.
    pub fn count(&self) -> usize {
        self.ends.len()
    }

    /// Returns the first offset of any range.
    pub fn start(&self) -> Option<Offset> {
        self.ends.keys().map(|(_, start)| Offset(*start)).min()
    }

    /// Returns the ranges that end at or before `end`.
    pub fn below(&self, end: Offset) -> AbortedRanges {
        let ranges = self.ends.iter().filter(|(_, range_end)| **range_end <= end.0);
        AbortedRanges { ends: ranges.map(|(key, end)| (*key, *end)).collect() }
    }
}

/// The transactions of one partition.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PartitionTransactions {
    /// By producer ID.
    open: BTreeMap<u64, OpenTransactionState>,
    /// Differs between replicas, so `apply` must not depend on it.
    aborted: AbortedRanges,
    /// The highest end of any aborted range, including forgotten ones.
    aborted_below: Offset,
    recent_aborts: u32,
}

impl PartitionTransactions {
    /// Returns the open transactions.
    pub fn open(&self) -> impl ExactSizeIterator<Item = &OpenTransactionState> {
        self.open.values()
    }

    /// Returns the aborted ranges whose batches this replica may still have.
    pub fn aborted(&self) -> &AbortedRanges {
        &self.aborted
    }

    /// Returns the open transaction that a producer's event at an offset belongs to.
    pub fn open_at(&self, producer_id: u64, offset: Offset) -> Option<WritingTransaction> {
        let first_offset = Offset(self.get(producer_id)?.first_offset?);
        (first_offset <= offset).then_some(WritingTransaction { producer_id, first_offset })
    }

    pub(super) fn get(&self, producer_id: u64) -> Option<&OpenTransactionState> {
        self.open.get(&producer_id)
    }

    /// Whether any transaction is open or was aborted. Unlike the ranges, this is the same on all replicas.
    pub(super) fn has_hidden_batches(&self) -> bool {
        !self.open.is_empty() || self.aborted_below > Offset(0)
    }

    /// Returns whether the next batch must begin a segment, and resets that.
    pub(super) fn take_segment_break(&mut self) -> bool {
        let is_due = self.recent_aborts >= ABORTS_PER_SEGMENT;
        if is_due {
            self.recent_aborts = 0;
        }
        is_due
    }

    /// Aborts all batches in `later`, and those of each producer in `open` from its offset to there.
    pub(super) fn discard(&mut self, open: &BTreeMap<u64, u64>, later: OffsetGap) {
        self.aborted.ends.extend(open.iter().map(|(producer_id, start)| ((*producer_id, *start), later.start)));
        self.aborted.ends.insert((ANY_PRODUCER, later.start), later.end);
        self.aborted_below = Offset(later.end);
    }

    /// Forgets the ranges that retention has deleted.
    pub(super) fn trim(&mut self, start: Offset) {
        self.aborted.ends.retain(|_, end| *end > start.0);
    }

    pub(super) fn forget(&mut self, deleted: &AbortedRanges) {
        self.aborted.ends.retain(|key, _| !deleted.ends.contains_key(key));
    }

    pub(super) fn to_proto(&self) -> PartitionTransactionsState {
        let range = |(&(producer_id, start), &end): (&(u64, u64), &u64)| AbortedRange { producer_id, start, end };
        PartitionTransactionsState {
            open: self.open.values().cloned().collect(),
            aborted: self.aborted.ends.iter().map(range).collect(),
            aborted_below: self.aborted_below.0,
            recent_aborts: self.recent_aborts,
        }
    }

    pub(super) fn from_proto(state: PartitionTransactionsState) -> PartitionTransactions {
        let ends = state.aborted.iter().map(|range| ((range.producer_id, range.start), range.end)).collect();
        PartitionTransactions {
            open: state.open.into_iter().map(|open| (open.producer.unwrap_or_default().id, open)).collect(),
            aborted: AbortedRanges { ends },
            aborted_below: Offset(state.aborted_below),
            recent_aborts: state.recent_aborts,
        }
    }
}

impl Partition {
    /// Returns the partition's transactions, or `None` if none has ever used it.
    pub fn transactions(&self) -> Option<&PartitionTransactions> {
        self.transactions.as_deref()
    }

    /// Returns the offset below which every event is decided. It never decreases.
    pub fn stable_offset(&self) -> Offset {
        let open = self.transactions.iter().flat_map(|transactions| transactions.open.values());
        open.filter_map(|open| open.first_offset)
            .min()
            .map_or(self.visible_end(), |first| Offset(first).max(self.start))
    }

    /// Returns the stable offset, unless no transaction has ever used the partition.
    pub fn reported_stable_offset(&self) -> Option<u64> {
        self.transactions.is_some().then(|| self.stable_offset().0)
    }

    /// Describes the producers that have a session.
    pub fn describe_producers(&self) -> Vec<PartitionProducer> {
        let describe = |(id, session): (ProducerId, &super::producers::Session)| PartitionProducer {
            producer: Some(TransactionalProducer { id: id.0, epoch: session.epoch }),
            last_sequence: session.next_sequence().saturating_sub(1),
            last_ms: session.last.0,
            transaction_offset: self.transactions().and_then(|transactions| transactions.get(id.0)?.first_offset),
        };
        self.producers.sessions().map(describe).collect()
    }

    /// Returns the offset below which replicas may have deleted aborted batches.
    pub(super) fn purgeable_below(&self) -> Offset {
        self.transactions().map_or(Offset(0), |transactions| transactions.aborted_below.min(self.stable_offset()))
    }

    /// Checks that a batch is transactional if and only if its producer has an open transaction. Returns the offset from which
    /// earlier batches of the producer can be its original.
    ///
    /// # Errors
    /// `PRODUCER_FENCED` if the transaction has ended, and `FAILED_PRECONDITION` for an ordinary batch within one.
    pub(super) fn check_transaction(
        &self,
        producer: Option<Producer>,
        is_transactional: bool,
    ) -> Result<Offset, Refusal> {
        let open = self.transactions().zip(producer).and_then(|(transactions, producer)| transactions.get(producer.id));
        let epoch = producer.map(|producer| producer.epoch);
        match (open, is_transactional) {
            (None, false) => Ok(Offset(0)),
            (Some(open), true) if open.producer.map(|producer| producer.epoch) == epoch => {
                Ok(Offset(open.first_offset.unwrap_or(u64::MAX)))
            }
            (_, true) => {
                let message = "the producer's transaction has ended, or does not include this partition";
                Err(Refusal::new(ErrorCode::ProducerFenced, message.to_owned()))
            }
            (Some(_), false) => {
                let message = "the producer has an open transaction, so its batches must be transactional";
                Err(Refusal::new(ErrorCode::FailedPrecondition, message.to_owned()))
            }
        }
    }

    /// Records that a batch of an open transaction was stored at `offset`.
    pub(super) fn add_to_transaction(&mut self, producer_id: u64, offset: Offset) {
        if let Some(open) = self.transactions.as_mut().and_then(|transactions| transactions.open.get_mut(&producer_id))
        {
            open.first_offset.get_or_insert(offset.0);
            self.producers.pin(ProducerId(producer_id), true);
        }
    }

    /// Opens a transaction, and aborts any that its producer still has open.
    pub(super) fn open_transaction(&mut self, open: OpenTransactionState) {
        let producer_id = open.producer.unwrap_or_default().id;
        self.close_transaction(producer_id, false);
        self.transactions.get_or_insert_default().open.insert(producer_id, open);
    }

    pub(super) fn close_transaction(&mut self, producer_id: u64, commit: bool) {
        let Some(transactions) = &mut self.transactions else { return };
        let Some(start) = transactions.open.remove(&producer_id).and_then(|open| open.first_offset) else { return };
        self.producers.pin(ProducerId(producer_id), false);
        if !commit {
            transactions.aborted.ends.insert((producer_id, start), self.end.0);
            transactions.aborted_below = self.end;
            transactions.recent_aborts = transactions.recent_aborts.saturating_add(1);
        }
    }
}
