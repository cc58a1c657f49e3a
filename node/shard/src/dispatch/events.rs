//! The event cache of a group's dispatch task: records of the most recently read batches, shared without copying.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use tokio::time::Instant;
use weft_batch::{Batch, Envelope, is_event, key_hash};
use weft_cluster_base::filter::Filter;
use weft_cluster_base::ids::{Millis, PartitionId, TopicId};
use weft_cluster_events::delivery::EventSummary;
use weft_cluster_events::file_holds::file_parts;
use weft_proto::v1::{Event, GroupSettings};

use super::super::replica::ShardReplica;
use super::delivery_cost;

/// The maximum bytes of batches cached by one group's task. A single batch may exceed it.
const CACHED_BYTES_MAX: usize = 4 << 20;
/// Bytes read at a time.
const READ_BYTES_MAX: usize = 256 << 10;

/// A cached batch, split into records.
struct CachedBatch {
    end: u64,
    records: Vec<Record>,
    stored: Millis,
    bytes: usize,
}

#[derive(Clone)]
struct Record {
    bytes: Bytes,
    /// The event's own time, set by its producer.
    happened: Millis,
}

/// An event that is ready for delivery.
pub(super) struct CachedEvent {
    /// The encoded event.
    pub(super) bytes: Bytes,
    pub(super) happened: Millis,
    /// The event's log time.
    pub(super) stored: Millis,
}

/// The settings of a group that depend on its events' content.
#[derive(Default)]
pub(super) struct Selection {
    /// `None` to deliver all events.
    filter: Option<Filter>,
    /// Empty unless the group is fair.
    fair_header: String,
    /// The text of `filter`.
    conditions: String,
}

impl Selection {
    pub(super) fn of(settings: &GroupSettings) -> Selection {
        // The registry rejects invalid filters, so parsing cannot fail.
        let filter = Filter::of(settings).unwrap_or_default();
        Selection { filter, fair_header: settings.fair_header().to_owned(), conditions: settings.filter().to_owned() }
    }

    pub(super) fn differs_from(&self, other: &Selection) -> bool {
        self.conditions != other.conditions || self.fair_header != other.fair_header
    }
}

/// Events of one topic's partitions on a shard.
pub(super) struct Events {
    replica: Arc<ShardReplica>,
    topic: TopicId,
    loaded: BTreeMap<(u32, u64), CachedBatch>,
    ages: VecDeque<(u32, u64)>,
    bytes: usize,
}

impl Events {
    pub(super) fn new(replica: Arc<ShardReplica>, topic: TopicId) -> Self {
        Events { replica, topic, loaded: BTreeMap::new(), ages: VecDeque::new(), bytes: 0 }
    }

    /// Reads the next batches, starting with the one that contains or follows `from`, and returns the outlines of their
    /// events in order. Also returns the first batch's base offset, or `from` if that is lower. There are no outlines
    /// at the end of the partition. Events that are aborted, are parts of files or do not match the filter are marked as skipped.
    pub(super) async fn outlines(
        &mut self,
        partition: u32,
        from: u64,
        selection: &Selection,
    ) -> io::Result<(u64, Vec<EventSummary>)> {
        let log_time = self.replica.state().shard.log_time();
        let clock = (Instant::now().into_std(), self.replica.log_time(log_time));
        let id = PartitionId { topic: self.topic, index: partition };
        let filter = selection.filter.as_ref();
        let mut base = from;
        let mut next = from;
        let mut all = Vec::new();
        let (batches, stable) = self.read(id, from).await?;
        if let Some(end) =
            stable.filter(|end| batches.is_empty() && self.replica.state().shard.ends_with_loss(id, from, *end))
        {
            // Only an event can end a gap, so the last lost one counts as skipped.
            all.push(EventSummary {
                gap_before: end - 1 - from,
                key_hash: 0,
                lane: 0,
                bytes: 0,
                expires: None,
                skipped: true,
            });
        }
        for (batch, is_aborted) in batches {
            let stored = Millis(batch.header().log_time_ms);
            let outline = |envelope: Envelope| EventSummary {
                gap_before: 0,
                key_hash: envelope.key_hash,
                lane: 0,
                bytes: delivery_cost(envelope.len),
                expires: expires(stored, envelope.ttl_s, clock),
                skipped: filter.is_some() || is_aborted,
            };
            let mut events: Vec<EventSummary> = batch.envelopes().map(outline).collect();
            let wanted =
                filter.filter(|_| !is_aborted).map(|filter| filter.pick(&batch)).transpose().map_err(damaged)?;
            for index in wanted.unwrap_or_default() {
                events[index as usize].skipped = false;
            }
            for index in file_parts(&batch) {
                events[index as usize].skipped = true;
            }
            if !selection.fair_header.is_empty() && !is_aborted {
                for (event, (_, record)) in events.iter_mut().zip(batch.records().map_err(damaged)?) {
                    event.lane = lane(record, &selection.fair_header);
                }
            }
            let begins = batch.header().base_offset;
            if all.is_empty() {
                (base, next) = (begins.min(from), begins.min(from));
            }
            events[0].gap_before = begins - next;
            next = batch.header().end_offset();
            all.append(&mut events);
            if !is_aborted {
                self.insert(partition, &batch)?;
            }
        }
        Ok((base, all))
    }

    /// Returns the event at a committed offset. Returns `None` if it was deleted, or if the record is not a valid event.
    pub(super) async fn event(&mut self, partition: u32, offset: u64) -> io::Result<Option<CachedEvent>> {
        let record = self.record(partition, offset).await?;
        if record.as_ref().is_some_and(|record| !is_event(&record.bytes)) {
            tracing::warn!(topic = %self.topic, partition, offset, "a group skipped a stored record that is not a valid event");
            return Ok(None);
        }
        Ok(record)
    }

    async fn record(&mut self, partition: u32, offset: u64) -> io::Result<Option<CachedEvent>> {
        if let Some(event) = self.cached(partition, offset) {
            return Ok(Some(event));
        }
        let id = PartitionId { topic: self.topic, index: partition };
        let (batches, stable) = self.read(id, offset).await?;
        let is_gone = batches
            .first()
            .map_or(stable.is_some(), |(next, is_aborted)| *is_aborted || offset < next.header().base_offset);
        for (batch, _) in batches.iter().filter(|(_, is_aborted)| !is_aborted) {
            self.insert(partition, batch)?;
        }
        let event = self.cached(partition, offset);
        if event.is_none() && !is_gone {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("no event at offset {offset} of {id}")));
        }
        Ok(event)
    }

    /// Reads the next batches and decompresses them, because their events are delivered individually. Returns each
    /// with whether it is aborted, and `StableRead::stable_offset`.
    async fn read(&self, id: PartitionId, from: u64) -> io::Result<(Vec<(Batch, bool)>, Option<u64>)> {
        let mut read = self.replica.read_stable(id, from, READ_BYTES_MAX).await?;
        let mut batches = Vec::new();
        let mut bytes = 0;
        for stored in std::mem::take(&mut read.batches) {
            let batch = Batch::parse(stored).map_err(damaged)?;
            bytes += batch.plain_len();
            // Reading more than the cache holds would evict the requested event.
            if bytes > CACHED_BYTES_MAX && !batches.is_empty() {
                break;
            }
            let is_aborted = read.is_aborted(batch.header().base_offset);
            batches.push((if is_aborted { batch } else { batch.plain().map_err(damaged)? }, is_aborted));
        }
        Ok((batches, read.stable_offset))
    }

    fn cached(&self, partition: u32, offset: u64) -> Option<CachedEvent> {
        find(&self.loaded, partition, offset)
    }

    fn insert(&mut self, partition: u32, batch: &Batch) -> io::Result<()> {
        let key = (partition, batch.header().base_offset);
        if self.loaded.contains_key(&key) {
            return Ok(());
        }
        let header = batch.header();
        let record = |(envelope, (_, bytes)): (Envelope, (u32, Bytes))| {
            let happened = Millis(header.min_time_ms.saturating_add(i64::from(envelope.time_delta_ms)));
            Record { bytes, happened }
        };
        let loaded = CachedBatch {
            end: header.end_offset(),
            records: batch.envelopes().zip(batch.records().map_err(damaged)?).map(record).collect(),
            stored: Millis(header.log_time_ms),
            bytes: batch.bytes().len(),
        };
        self.bytes += loaded.bytes;
        self.loaded.insert(key, loaded);
        self.ages.push_back(key);
        while self.bytes > CACHED_BYTES_MAX && self.ages.len() > 1 {
            let Some(oldest) = self.ages.pop_front() else { break };
            self.bytes -= self.loaded.remove(&oldest).map_or(0, |loaded| loaded.bytes);
        }
        assert_eq!(self.ages.len(), self.loaded.len(), "each cached batch must be in the eviction queue");
        assert_eq!(self.ages.back(), Some(&key), "the newest batch must not be evicted");
        assert!(
            self.ages.len() > 1 || self.bytes == batch.bytes().len(),
            "the byte count must match the cached batches"
        );
        Ok(())
    }
}

/// Returns the event at an offset, if its batch is in `loaded`.
fn find(loaded: &BTreeMap<(u32, u64), CachedBatch>, partition: u32, offset: u64) -> Option<CachedEvent> {
    let ((_, base), loaded) = loaded.range((partition, 0)..=(partition, offset)).next_back()?;
    let index = usize::try_from(offset - base).ok()?;
    let Record { bytes, happened } = loaded.records.get(index)?.clone();
    (offset < loaded.end).then_some(CachedEvent { bytes, happened, stored: loaded.stored })
}

/// Returns the hash of an event's header. Events without it share lane 0.
fn lane(record: Bytes, header: &str) -> u64 {
    let event = Event::decode(record).unwrap_or_default();
    event.headers.get(header).map_or(0, |value| key_hash(value.as_bytes()))
}

fn damaged(error: weft_batch::BatchError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Returns the local instant at which an event's TTL expires, if it has one. The last argument is the current time as
/// both a local instant and a log time.
fn expires(stored: Millis, ttl_s: u32, (now, log_time): (std::time::Instant, Millis)) -> Option<std::time::Instant> {
    let over = stored.0.saturating_add(i64::from(ttl_s) * 1_000);
    let left = u64::try_from(over.saturating_sub(log_time.0)).unwrap_or(0);
    (ttl_s != 0).then(|| now + Duration::from_millis(left))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_found_in_the_batches_of_its_own_partition() {
        let record = |bytes: &'static str| Record { bytes: bytes.into(), happened: Millis(1) };
        let records = vec![record("a"), record("b")];
        let batch = |base: u64| CachedBatch { end: base + 2, records: records.clone(), stored: Millis(2), bytes: 2 };
        let loaded = BTreeMap::from([((0, 9), batch(9)), ((1, 4), batch(4))]);
        let found = |partition, offset| find(&loaded, partition, offset).map(|event| event.bytes);
        assert_eq!((found(1, 5), found(0, 9)), (Some("b".into()), Some("a".into())));
        // The preceding map entry may be a batch of another partition, with higher offsets.
        assert_eq!([found(1, 3), found(1, 6), found(2, 0), found(0, 0)], [const { None }; 4]);
    }
}
