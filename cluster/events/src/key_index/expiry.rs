//! What a shard leader reads from stored batches to delete keys, and the tombstones that it writes.

use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use weft_batch::{
    BATCH_BYTES_MAX, Batch, BatchError, EVENT_BYTES_MAX, EXPIRED, Envelope, Limits, Packer, TOMBSTONE, type_hash,
};
use weft_cluster_base::hashing::key_partition;
use weft_cluster_base::ids::{Millis, Offset, PartitionId};
use weft_cluster_base::retention::compaction::Keyed;
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::Event;

/// The header by which the SDKs mark the value of a lock.
const LOCK_ID: &str = "weft-lock-id";

/// Why Weft deletes a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpiryCause {
    /// The time to live of its value has ended.
    Ttl,
    /// Retention is about to delete its value.
    Retention,
}

impl ExpiryCause {
    fn name(self) -> &'static str {
        match self {
            ExpiryCause::Ttl => "ttl",
            ExpiryCause::Retention => "retention",
        }
    }
}

/// A key, and the offset of one of its values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredKey {
    pub key: Bytes,
    pub offset: Offset,
}

pub(super) fn expiry_of(batch: &Batch, envelope: &Envelope) -> Option<Millis> {
    (envelope.ttl_s > 0).then(|| Millis(batch.header().log_time_ms.saturating_add(i64::from(envelope.ttl_s) * 1_000)))
}

/// Returns the earliest log time at which an event of a stored batch expires.
pub fn earliest_expiry(batch: &Batch) -> Option<Millis> {
    batch.envelopes().filter_map(|envelope| expiry_of(batch, &envelope)).min()
}

/// Returns the keys of the values that a stored batch has at `offsets`.
///
/// # Errors
///
/// Fails if the batch cannot be decompressed.
pub fn stored_keys(batch: &Batch, offsets: &Range<Offset>) -> Result<Vec<StoredKey>, BatchError> {
    let records = batch.records()?.zip((batch.header().base_offset..).map(Offset));
    let keys = records.filter(|(_, offset)| offsets.contains(offset)).filter_map(|((_, record), offset)| {
        let event = Keyed::read(record).filter(|event| !event.is_tombstone())?;
        Some(StoredKey { key: Bytes::copy_from_slice(event.key()), offset })
    });
    Ok(keys.collect())
}

/// Returns the values of locks that a stored batch has at `offsets`, and whose time to live has not ended.
///
/// # Errors
///
/// Fails if the batch cannot be decompressed.
pub fn unexpired_locks(batch: &Batch, offsets: &Range<Offset>, now: Millis) -> Result<Vec<StoredKey>, BatchError> {
    let is_unexpired = |envelope: Envelope| expiry_of(batch, &envelope).is_some_and(|at| at > now);
    let mut locks = Vec::new();
    if !batch.envelopes().any(is_unexpired) {
        return Ok(locks);
    }

    let records = batch.records()?.zip(batch.envelopes());
    for (((_, record), envelope), offset) in records.zip((batch.header().base_offset..).map(Offset)) {
        if offsets.contains(&offset)
            && is_unexpired(envelope)
            && let Ok(event) = Event::decode(record)
            && event.headers.contains_key(LOCK_ID)
        {
            locks.push(StoredKey { key: event.key, offset });
        }
    }
    Ok(locks)
}

/// Whether a batch of a partition has a key that the topic's partitioner maps to another one. Kafka producers choose partitions
/// themselves.
///
/// # Errors
///
/// Fails if the batch cannot be decompressed.
pub fn has_misplaced_key(topic: &TopicRecord, partition: u32, batch: &Batch) -> Result<bool, BatchError> {
    if topic.partitions == 1 {
        return Ok(false);
    }
    let mut events = batch.records()?.filter_map(|(_, record)| Keyed::read(record));
    Ok(events.any(|event| !event.key().is_empty() && key_partition(topic, event.key()) != partition))
}

/// Packs a tombstone for each key. The header that names the cause is omitted if the event would exceed `event_bytes_max`.
///
/// # Errors
///
/// Fails if there are no keys, or more than a batch holds.
pub fn pack_tombstones(
    partition: PartitionId,
    keys: &[StoredKey],
    cause: ExpiryCause,
    now: Millis,
    event_bytes_max: u32,
) -> Result<Bytes, BatchError> {
    let mut packer =
        Packer::new(Limits { batch_bytes: BATCH_BYTES_MAX, event_bytes: EVENT_BYTES_MAX, ..Limits::default() });
    for stored in keys {
        let headers = [(EXPIRED.to_owned(), cause.name().to_owned())].into();
        let mut event = Event {
            key: stored.key.clone(),
            empty_key: stored.key.is_empty(),
            r#type: TOMBSTONE.to_owned(),
            headers,
            ..Event::default()
        };
        if event.encoded_len() > event_bytes_max as usize {
            event.headers.clear();
        }
        packer.push(&event, now.0)?;
    }
    packer.finish(Some((partition.topic.0, partition.index)), None)
}

/// Whether a stored batch holds the tombstones of keys that retention has deleted.
pub fn is_retention_batch(batch: &Batch) -> bool {
    let names_cause = |event: Event| event.headers.get(EXPIRED).is_some_and(|it| it == ExpiryCause::Retention.name());
    let tombstone = type_hash(TOMBSTONE);
    batch.envelopes().all(|envelope| envelope.type_hash == tombstone) && batch.decode(0).is_ok_and(names_cause)
}
