//! Converts the committed records of a Fetch response to batches of events with the same offsets.

use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};

use bytes::BytesMut;
use weft_batch::{Batch, BatchError, Compression, EVENT_BYTES_MAX, HEADER_BYTES, Header, Limits, Packer};
use weft_kafka_mapping::events::{bare_event, to_event};
use weft_kafka_wire::messages::fetch::AbortedTransaction;
use weft_kafka_wire::records::{Codec, Record, RecordBatch, RecordsError};
use weft_proto::internal::v1::TopicRecord;

/// Limits one Kafka batch after decompression.
const DECOMPRESSED_BYTES_MAX: usize = 64 << 20;
/// Kafka batches are merged if their times differ by at most this much, because many have only one record.
const MERGE_MS: u64 = 100;
/// The type in the key of a control record, after its version.
const ABORT_MARKER: [u8; 2] = [0, 0];

#[derive(Debug, thiserror::Error)]
pub(crate) enum ConvertError {
    #[error(transparent)]
    Records(#[from] RecordsError),
    #[error(transparent)]
    Batch(#[from] BatchError),
    #[error("{0}")]
    Event(String),
    #[error("the batch has invalid offsets")]
    Offsets,
}

/// Returns the Kafka leader epoch that a copied batch's term stands for.
pub(crate) fn leader_epoch_of(term: u64) -> Option<i32> {
    i32::try_from(term.checked_sub(1)?).ok()
}

/// The properties that all events of a batch share.
#[derive(Clone, Copy, Default)]
struct BatchTraits {
    term: u64,
    log_time_ms: i64,
    has_append_time: bool,
    compression: Compression,
}

/// Reads one partition of a response, one Kafka batch at a time.
pub(crate) struct CommittedRecords<'a> {
    bytes: &'a [u8],
    /// The aborted transactions that have not begun yet, latest first.
    upcoming: Vec<AbortedTransaction>,
    aborted_producers: BTreeSet<i64>,
    /// The log time of records without a timestamp.
    now_ms: i64,
    /// The offset after all that has been read.
    pub(crate) position: u64,
    /// The last offset from which compaction has removed a record.
    pub(crate) last_removed: Option<u64>,
    /// Kafka limits only compressed sizes, so this has the highest limit.
    limits: TopicRecord,
    packer: Packer,
    packed_end: u64,
    traits: BatchTraits,
    ready: VecDeque<Batch>,
}

impl<'a> CommittedRecords<'a> {
    pub(crate) fn new(
        bytes: &'a [u8],
        mut aborted: Vec<AbortedTransaction>,
        position: u64,
        now_ms: i64,
    ) -> CommittedRecords<'a> {
        aborted.sort_by_key(|transaction| Reverse(transaction.first_offset));
        CommittedRecords {
            bytes,
            upcoming: aborted,
            aborted_producers: BTreeSet::new(),
            now_ms,
            position,
            last_removed: None,
            limits: TopicRecord { event_bytes_max: EVENT_BYTES_MAX as u32, ..TopicRecord::default() },
            packer: packer(Compression::default()),
            packed_end: 0,
            traits: BatchTraits::default(),
            ready: VecDeque::new(),
        }
    }

    pub(crate) fn next_batch(&mut self) -> Result<Option<Batch>, ConvertError> {
        while self.ready.is_empty() {
            match RecordBatch::read(&mut self.bytes) {
                Ok(batch) => self.read(&batch)?,
                // Kafka cuts a response at its size limit, also within a batch.
                Err(RecordsError::Truncated) => {
                    self.finish_batch()?;
                    break;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(self.ready.pop_front())
    }

    fn read(&mut self, batch: &RecordBatch<'_>) -> Result<(), ConvertError> {
        let base = u64::try_from(batch.base_offset).map_err(|_| ConvertError::Offsets)?;
        let end = base + u64::try_from(batch.last_offset_delta).map_err(|_| ConvertError::Offsets)? + 1;
        self.skip_removed(base);
        if !self.is_committed_data(batch, end)? {
            self.position = self.position.max(end);
            return Ok(());
        }

        // A batch that compaction has emptied has no payload to decompress.
        if batch.count > 0 {
            self.adopt_traits(batch)?;
            for record in batch.decompress(DECOMPRESSED_BYTES_MAX)?.records() {
                let mut record = record?;
                let offset = u64::try_from(record.offset).ok().filter(|it| *it < end).ok_or(ConvertError::Offsets)?;
                if batch.has_append_time {
                    record.timestamp = batch.max_timestamp;
                }
                if offset >= self.position {
                    self.skip_removed(offset);
                    self.push(record)?;
                }
            }
        }
        self.skip_removed(end);
        Ok(())
    }

    /// Tracks which producers are in an aborted transaction.
    fn is_committed_data(&mut self, batch: &RecordBatch<'_>, end: u64) -> Result<bool, ConvertError> {
        while let Some(begun) = self.upcoming.pop_if(|it| it.first_offset < end.cast_signed()) {
            self.aborted_producers.insert(begun.producer_id);
        }
        let producer = batch.producer.map_or(-1, |producer| producer.id);
        if !batch.is_control {
            return Ok(!(batch.is_transactional && self.aborted_producers.contains(&producer)));
        }

        for marker in batch.decompress(DECOMPRESSED_BYTES_MAX)?.records() {
            if marker?.key.and_then(|key| key.get(2..4)) == Some(&ABORT_MARKER[..]) {
                self.aborted_producers.remove(&producer);
            }
        }
        Ok(false)
    }

    fn skip_removed(&mut self, offset: u64) {
        if offset > self.position {
            self.last_removed = Some(offset - 1);
            self.position = offset;
        }
    }

    fn adopt_traits(&mut self, batch: &RecordBatch<'_>) -> Result<(), BatchError> {
        let old = self.traits;
        let new = BatchTraits {
            term: u64::try_from(batch.leader_epoch).map_or(0, |epoch| epoch + 1),
            log_time_ms: if batch.max_timestamp > 0 { batch.max_timestamp } else { self.now_ms },
            has_append_time: batch.has_append_time,
            compression: match batch.codec {
                None => Compression::None,
                Some(Codec::Gzip | Codec::Zstd) => Compression::Zstd,
                Some(Codec::Snappy | Codec::Lz4) => Compression::Lz4,
            },
        };
        // The Kafka frontend reports an append time only if a batch has a single time.
        let merge_ms = if old.has_append_time || new.has_append_time { 0 } else { MERGE_MS };
        if old.term == new.term
            && old.compression == new.compression
            && old.log_time_ms.abs_diff(new.log_time_ms) <= merge_ms
        {
            return Ok(());
        }

        self.finish_batch()?;
        if old.compression != new.compression {
            self.packer = packer(new.compression);
        }
        self.traits = new;
        Ok(())
    }

    /// Adds the record at `position`.
    fn push(&mut self, record: Record<'_>) -> Result<(), ConvertError> {
        // The offsets of a batch of events are consecutive.
        if self.position != self.packed_end {
            self.finish_batch()?;
        }
        if bare_event(&record).is_none_or(|event| self.packer.push_bare(event).is_err()) {
            let event = to_event(record, &self.limits, true);
            let event = event.map_err(|error| ConvertError::Event(error.message))?;
            if self.packer.push(&event, 0).is_err() {
                self.finish_batch()?;
                self.packer.push(&event, 0)?;
            }
        }
        self.position += 1;
        self.packed_end = self.position;
        Ok(())
    }

    fn finish_batch(&mut self) -> Result<(), BatchError> {
        if self.packer.is_empty() {
            return Ok(());
        }
        let base_offset = self.packed_end - self.packer.count() as u64;
        let mut bytes = BytesMut::from(self.packer.finish(None, None)?);
        let BatchTraits { term, log_time_ms, .. } = self.traits;
        let header = Header { base_offset, term, log_time_ms, ..Header::read(&bytes)? };
        bytes[..HEADER_BYTES].copy_from_slice(&header.write());
        self.ready.push_back(Batch::parse(bytes.freeze())?);
        Ok(())
    }
}

fn packer(compression: Compression) -> Packer {
    Packer::new(Limits { event_bytes: EVENT_BYTES_MAX, compression, ..Limits::default() })
}

#[cfg(test)]
mod tests;
