//! The sessions of producers, so that each batch is stored once.
//!
//! A session ends when it is evicted from a full partition, or when the leader expires it. A producer that continues without
//! its session gets `SEQUENCE_GAP`, and that batch is not stored. Only a resend of a batch from before the expiry can be stored twice,
//! so the expiry time must be far longer than any client retries.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use weft_batch::Producer;
use weft_cluster_base::ids::{Epoch, Millis, Offset, ProducerId};
use weft_proto::internal::v1::{ExpireProducers, Sequencing, Skipped};
use weft_proto::v1::ErrorCode;

use super::outbox::is_shard;
use super::outputs::is_output_producer;
use super::{Refusal, State};

/// The number of recent batches per producer and partition for which a resend gets the original receipt. A client must
/// not have more batches in flight.
pub const PRODUCER_BATCHES_KEPT: usize = 16;

/// Maximum number of producer sessions per partition. The least recently written one is evicted first.
pub const PRODUCERS_PER_PARTITION_MAX: usize = 10_000;

/// How long after its last batch a producer counts as active, because it may still resend that batch.
const ACTIVE_MS: i64 = 600_000;

/// The limit that a `SEQUENCE_GAP` error names if sequences wrap and the partition may have evicted the producer's session.
pub const EVICTED_PRODUCER_LIMIT: &str = "producers_per_partition_max";

/// The limit that a `SEQUENCE_GAP` error names if sequences wrap and the producer has never written to the partition, or its session has
/// expired.
pub const NEW_PRODUCER_LIMIT: &str = "first_sequence_max";

/// The number at which wrapping sequences return to 0.
const SEQUENCE_MODULUS: u64 = 1 << 31;

/// Returns the wrapping sequence number that follows a batch of `count` events.
pub fn wrapping_sequence_after(first_sequence: u64, count: u32) -> u64 {
    first_sequence.wrapping_add(count.into()) % SEQUENCE_MODULUS
}

/// Compares two wrapping sequence numbers. The 2^30 numbers before `other` are less, and the rest are greater.
pub fn compare_wrapping_sequences(sequence: u64, other: u64) -> Ordering {
    match sequence.wrapping_sub(other) % SEQUENCE_MODULUS {
        0 => Ordering::Equal,
        ahead if ahead < SEQUENCE_MODULUS / 2 => Ordering::Greater,
        _ => Ordering::Less,
    }
}

/// The sessions of the producers that write to a partition.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Producers {
    sessions: BTreeMap<ProducerId, Session>,
    /// The sessions, ordered by the offset of their newest batch.
    by_age: BTreeSet<(Offset, ProducerId)>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Session {
    pub(super) epoch: u32,
    /// The newest batches, oldest first, at least one.
    pub(super) batches: VecDeque<KeptBatch>,
    /// Log time of the newest.
    pub(super) last: Millis,
    /// The session has batches in an open transaction, so it is neither evicted nor expired.
    pub(super) is_pinned: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct KeptBatch {
    pub(super) first_sequence: u64,
    /// Number of sequence numbers that it used, including those of skipped events.
    pub(super) count: u32,
    /// For a delayed batch, the partition's end when it was published.
    pub(super) base_offset: Offset,
    pub(super) epoch: Epoch,
    /// The ticket of its first event, if it was delayed.
    pub(super) ticket: Option<u64>,
    pub(super) skipped: Option<Box<Skipped>>,
    /// The indexes, among the events that were not skipped, of those that repeated an ID.
    pub(super) duplicates: Box<[u32]>,
}

impl Session {
    pub(super) fn next_sequence(&self) -> u64 {
        self.batches.back().map_or(0, |batch| batch.first_sequence + u64::from(batch.count))
    }

    fn newest(&self) -> Offset {
        self.batches.back().map_or(Offset(0), |batch| batch.base_offset)
    }
}

impl Producers {
    /// Returns the original of a resent batch, or `None` if the batch is the next of its session.
    ///
    /// `gaps` also admits a batch after the next. A producer that publishes with ACCEPTED never learns of a lost batch, so
    /// all its later batches would be lost too.
    ///
    /// # Errors
    /// `PRODUCER_FENCED` if the producer has a newer epoch. `SEQUENCE_GAP` if the batch is beyond the next.
    /// `FAILED_PRECONDITION` if its sequence numbers are used, and the receipt is forgotten or belongs to a different
    /// batch.
    pub(super) fn find(
        &self,
        batch: Producer,
        count: u32,
        gaps: bool,
        sequencing: Sequencing,
    ) -> Result<Option<&KeptBatch>, Refusal> {
        let id = ProducerId(batch.id);
        let first = batch.first_sequence;
        let session = self.sessions.get(&id);
        if let Some(session) = session.filter(|session| session.epoch > batch.epoch) {
            let message = format!("session {} of producer {id} has ended, {} writes now", batch.epoch, session.epoch);
            return Err(Refusal::new(ErrorCode::ProducerFenced, message));
        }
        match sequencing {
            Sequencing::Wrapping | Sequencing::Transactional if session.is_none() && first != 0 => {
                return Err(self.unknown_producer(id, first));
            }
            Sequencing::WrappingOldest | Sequencing::TransactionalOldest if session.is_none() => return Ok(None),
            _ => {}
        }

        let session = session.filter(|session| session.epoch == batch.epoch);
        let next = session.map_or(0, Session::next_sequence);
        // A session that has stored nothing has no earlier numbers to wrap back to.
        let (next, position) = if sequencing == Sequencing::Strict || session.is_none() {
            (next, first.cmp(&next))
        } else {
            (next % SEQUENCE_MODULUS, compare_wrapping_sequences(first, next))
        };
        if position.is_eq() || gaps && position.is_gt() {
            return Ok(None);
        }
        let kept = session.and_then(|session| session.batches.iter().find(|kept| kept.first_sequence == first));
        if position.is_gt() && !self.knows(id) {
            let message = format!(
                "the partition has no session of producer {id}, which continues at sequence {first}; if the session has \
                 expired (shards.producer_expiry), open a new one"
            );
            return Err(Refusal::new(ErrorCode::SequenceGap, message));
        }
        if position.is_gt() {
            let message = format!("sequence of producer {id}: {first} is not the next, {next}");
            return Err(Refusal::new(ErrorCode::SequenceGap, message));
        }
        // A sequence below the next counts as stored, even if its receipt is forgotten. It must not be reported as a
        // gap, from which the client would conclude that it is not stored.
        let Some(kept) = kept else {
            let message = format!("sequence {first} of producer {id} was stored before; its receipt is forgotten");
            return Err(Refusal::new(ErrorCode::FailedPrecondition, message));
        };
        if kept.count != count {
            let before = kept.count;
            let message = format!("sequence {first} of producer {id} was stored with {before} events, now {count}");
            return Err(Refusal::new(ErrorCode::FailedPrecondition, message));
        }
        Ok(Some(kept))
    }

    #[cold]
    fn unknown_producer(&self, id: ProducerId, first_sequence: u64) -> Refusal {
        let message =
            format!("the partition has no session of producer {id}, which continues at sequence {first_sequence}");
        // Eviction leaves the table full. A producer whose session has expired has no batch in flight, like a new one.
        if self.sessions.len() < PRODUCERS_PER_PARTITION_MAX {
            return Refusal::over(ErrorCode::SequenceGap, NEW_PRODUCER_LIMIT, 0, message);
        }
        Refusal::over(ErrorCode::SequenceGap, EVICTED_PRODUCER_LIMIT, PRODUCERS_PER_PARTITION_MAX as u64, message)
    }

    /// Records an applied batch, evicting another producer if necessary. Returns whether it evicted an active one.
    pub(super) fn stored(&mut self, batch: Producer, kept: KeptBatch, now: Millis) -> bool {
        let id = ProducerId(batch.id);
        let mut evicted_active = false;
        if let Some(session) = self.sessions.get_mut(&id).filter(|session| session.epoch == batch.epoch) {
            self.by_age.remove(&(session.newest(), id));
            self.by_age.insert((kept.base_offset, id));
            if session.batches.len() == PRODUCER_BATCHES_KEPT {
                session.batches.pop_front();
            }
            session.batches.push_back(kept);
            session.last = now;
        } else {
            self.take(id);
            evicted_active =
                self.evict_oldest().is_some_and(|evicted| now.0.saturating_sub(evicted.last.0) < ACTIVE_MS);
            self.put(id, Session { epoch: batch.epoch, batches: [kept].into(), last: now, is_pinned: false });
        }
        assert_eq!(self.sessions.len(), self.by_age.len(), "each session has one age");
        evicted_active
    }

    /// Returns the sessions that `expiry` deletes.
    fn idle(&self, expiry: ExpireProducers) -> impl Iterator<Item = ProducerId> {
        let older = self.by_age.iter().take(self.by_age.len().saturating_sub(expiry.kept as usize));
        older.map(|(_, id)| *id).filter(move |id| {
            // A shard retries its dead letters for as long as it takes.
            let retries_for_ever = is_shard(Producer { id: id.0, epoch: 0, first_sequence: 0 });
            !retries_for_ever && !self.sessions[id].is_pinned && self.sessions[id].last.0 < expiry.before_ms
        })
    }

    pub(super) fn pin(&mut self, id: ProducerId, is_pinned: bool) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.is_pinned = is_pinned;
        }
    }

    pub(super) fn knows(&self, id: ProducerId) -> bool {
        self.sessions.contains_key(&id)
    }

    pub(super) fn put(&mut self, id: ProducerId, session: Session) {
        self.by_age.insert((session.newest(), id));
        self.sessions.insert(id, session);
    }

    /// Continues a session of another cluster, evicting another producer if necessary.
    pub(super) fn replace(&mut self, id: ProducerId, session: Session) {
        self.take(id);
        self.evict_oldest();
        self.put(id, session);
    }

    pub(super) fn sessions(&self) -> impl Iterator<Item = (ProducerId, &Session)> {
        self.sessions.iter().map(|(id, session)| (*id, session))
    }

    fn take(&mut self, id: ProducerId) -> Option<Session> {
        let session = self.sessions.remove(&id)?;
        self.by_age.remove(&(session.newest(), id));
        Some(session)
    }

    /// Evicts sessions until one more fits, and returns the last of them. Those of outputs stay, because a shard
    /// retries them for as long as it takes.
    fn evict_oldest(&mut self) -> Option<Session> {
        let mut evicted = None;
        while self.sessions.len() >= PRODUCERS_PER_PARTITION_MAX
            && let Some((_, id)) =
                self.by_age.iter().find(|(_, id)| !self.sessions[id].is_pinned && !is_output_producer(id.0)).copied()
        {
            evicted = self.take(id);
        }
        evicted
    }
}

impl State {
    /// Whether `expiry` would delete any session.
    pub fn has_idle_producers(&self, expiry: ExpireProducers) -> bool {
        self.partitions.values().any(|partition| partition.producers.idle(expiry).next().is_some())
    }

    /// Deletes idle sessions, and returns their number.
    pub(super) fn expire_producers(&mut self, expiry: ExpireProducers) -> u64 {
        let mut expired = 0;
        for partition in self.partitions.values_mut() {
            let idle: Vec<ProducerId> = partition.producers.idle(expiry).collect();
            expired += idle.len() as u64;
            for id in idle {
                partition.producers.take(id);
            }
        }
        expired
    }
}

/// Chooses the log time before which sessions are idle.
///
/// Log time follows wall clocks, and a jump must not expire the session of a producer that is retrying. So a session must
/// also be older than the previous check, and the caller spaces the checks by a monotonic clock.
#[derive(Debug, Default)]
pub struct ProducerExpiryClock {
    /// The log time of the last applied entry at the previous check.
    previous: Option<Millis>,
}

impl ProducerExpiryClock {
    /// Records a check at log time `now`, when the last applied entry has log time `applied`. Returns `None` at the first.
    pub fn idle_before(&mut self, now: Millis, applied: Millis, expiry: Duration) -> Option<Millis> {
        let expiry_ms = i64::try_from(expiry.as_millis()).unwrap_or(i64::MAX);
        Some(self.previous.replace(applied)?.min(Millis(now.0.saturating_sub(expiry_ms))))
    }
}
