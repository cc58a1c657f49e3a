//! Packs events into batches.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use weft_proto::v1::{Compression, Event};

use crate::compression::compress;
use crate::{
    BATCH_BYTES_MAX, BATCH_EVENTS_MAX, BareEvent, BatchError, ENVELOPE_BYTES, EVENT_BYTES_MAX, Envelope, HEADER_BYTES,
    Header, Producer, check_event, key_hash, type_hash,
};

/// Field number of `time_ms` in `weft.v1.Event`.
const TIME_FIELD: u32 = 8;

/// The limits at which a batch is full. Values above the format's own limits are clamped.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Bytes of a batch, header included; a single event may exceed it.
    pub batch_bytes: usize,
    /// Events of a batch.
    pub batch_events: usize,
    /// Bytes of one encoded event.
    pub event_bytes: usize,
    /// Packs each event with an ID into an uncompressed batch of its own, as deduplicating topics require at feature level 6.
    pub ids_alone: bool,
    /// Applied only if it makes the records smaller. All limits apply to uncompressed sizes.
    pub compression: Compression,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            batch_bytes: 128 << 10,
            batch_events: BATCH_EVENTS_MAX,
            event_bytes: 1 << 20,
            ids_alone: false,
            compression: Compression::None,
        }
    }
}

/// Packs events into successive batches.
#[derive(Debug)]
pub struct Packer {
    limits: Limits,
    rows: Vec<Row>,
    records: BytesMut,
    /// The delivery time that all events in the batch share, or 0 for no delay.
    deliver_at_ms: i64,
    /// The batch holds an event that must be alone in it (see `Limits::ids_alone`).
    alone: bool,
}

/// An envelope whose time delta is known only when the batch is finished.
#[derive(Clone, Copy, Debug)]
struct Row {
    envelope: Envelope,
    time_ms: i64,
}

impl Packer {
    /// Creates an empty packer.
    pub fn new(limits: Limits) -> Packer {
        let limits = Limits {
            batch_bytes: limits.batch_bytes.min(BATCH_BYTES_MAX),
            batch_events: limits.batch_events.clamp(1, BATCH_EVENTS_MAX),
            event_bytes: limits.event_bytes.min(EVENT_BYTES_MAX),
            ..limits
        };
        Packer { limits, rows: Vec::new(), records: BytesMut::new(), deliver_at_ms: 0, alone: false }
    }

    /// Adds an event. If it has no time, its record gets `now_ms` (Unix time in milliseconds).
    ///
    /// # Errors
    /// `Full` if the event does not fit or has a different delivery time: finish the batch and push it again. Any other
    /// error means that the event can never be packed. An error leaves the batch unchanged.
    pub fn push(&mut self, event: &Event, now_ms: i64) -> Result<(), BatchError> {
        let mut bytes = check_event(event)?;
        if bytes > self.limits.event_bytes && !crate::is_copy_of_largest(event, self.limits.event_bytes) {
            return Err(BatchError::EventTooLarge { bytes, max: self.limits.event_bytes });
        }
        let fill_time = event.time_ms == 0 && now_ms != 0 && !event.headers.contains_key(crate::EXACT_TIME);
        if fill_time {
            bytes += prost::encoding::int64::encoded_len(TIME_FIELD, &now_ms);
        }
        let alone = self.limits.ids_alone && !event.id.is_empty();
        let other = alone || self.alone || event.deliver_at_ms != self.deliver_at_ms;
        if !self.fits(bytes) || !self.is_empty() && other {
            return Err(BatchError::Full);
        }
        (self.alone, self.deliver_at_ms) = (alone, event.deliver_at_ms);
        event.encode_raw(&mut self.records);
        if fill_time {
            prost::encoding::int64::encode(TIME_FIELD, &now_ms, &mut self.records);
        }
        let len = u32::try_from(bytes).expect("at most EVENT_BYTES_MAX and the time");
        let key_hash = key_hash(&event.key);
        let type_hash = type_hash(&event.r#type);
        let envelope = Envelope { key_hash, time_delta_ms: 0, ttl_s: event.ttl_s, type_hash, len };
        self.rows.push(Row { envelope, time_ms: if fill_time { now_ms } else { event.time_ms } });
        Ok(())
    }

    /// Adds an event without allocating, given a [`Packer::reserve`]. Its time is stored as it is.
    ///
    /// # Errors
    /// As for [`Packer::push`].
    pub fn push_bare(&mut self, event: BareEvent<'_>) -> Result<(), BatchError> {
        let bytes = event.encoded_len();
        if bytes > self.limits.event_bytes {
            return Err(BatchError::EventTooLarge { bytes, max: self.limits.event_bytes });
        }
        if !self.fits(bytes) || !self.is_empty() && (self.alone || self.deliver_at_ms != 0) {
            return Err(BatchError::Full);
        }
        self.alone = false;
        event.encode(&mut self.records);
        let len = u32::try_from(bytes).expect("at most EVENT_BYTES_MAX");
        let envelope = Envelope { key_hash: key_hash(event.key), len, ..Envelope::default() };
        self.rows.push(Row { envelope, time_ms: event.time_ms });
        Ok(())
    }

    /// Allocates memory for `count` more events with `record_bytes` encoded bytes in total.
    pub fn reserve(&mut self, count: usize, record_bytes: usize) {
        self.rows.reserve(count);
        self.records.reserve(record_bytes);
    }

    /// Adds an encoded record from another batch, without a delivery delay. `time_ms` is the event's time.
    pub fn push_record(&mut self, envelope: Envelope, record: &[u8], time_ms: i64) -> Result<(), BatchError> {
        if !self.fits(record.len()) || self.deliver_at_ms != 0 {
            return Err(BatchError::Full);
        }
        self.records.extend_from_slice(record);
        let len = u32::try_from(record.len()).expect("a batch held it");
        self.rows.push(Row { envelope: Envelope { time_delta_ms: 0, len, ..envelope }, time_ms });
        Ok(())
    }

    /// Bytes of the batch if it were finished now, without compression.
    pub fn len_bytes(&self) -> usize {
        HEADER_BYTES + self.rows.len() * ENVELOPE_BYTES + self.records.len()
    }

    /// Events packed so far.
    pub fn count(&self) -> usize {
        self.rows.len()
    }

    /// True when nothing is packed.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns the batch and empties the packer, which keeps its buffers. `target` is the topic ID and partition index,
    /// if known.
    ///
    /// # Errors
    /// `Empty`, or `Range` if the sequence overflows. The packed events are retained.
    pub fn finish(&mut self, target: Option<(u32, u32)>, producer: Option<Producer>) -> Result<Bytes, BatchError> {
        let (topic, partition) = target.unwrap_or_default();
        let mut header = Header {
            len: u32::try_from(self.len_bytes()).expect("push keeps it below BATCH_BYTES_MAX"),
            body_crc: 0,
            compression: Compression::None,
            topic,
            partition,
            base_offset: 0,
            count: u32::try_from(self.rows.len()).expect("push keeps it below BATCH_EVENTS_MAX"),
            term: 0,
            raft_index: 0,
            min_time_ms: self.rows.iter().map(|row| row.time_ms).min().unwrap_or_default(),
            max_time_ms: self.rows.iter().map(|row| row.time_ms).max().unwrap_or_default(),
            producer: producer.filter(|producer| producer.id != 0),
            log_time_ms: self.deliver_at_ms,
        };
        header.check()?;
        let compression = if self.alone { Compression::None } else { self.limits.compression };
        let block = compress(compression, &self.records);
        let records = block.as_deref().unwrap_or(&self.records);
        let len = HEADER_BYTES + self.rows.len() * ENVELOPE_BYTES + records.len();
        let mut batch = BytesMut::with_capacity(len);
        batch.put_bytes(0, HEADER_BYTES);
        for row in &self.rows {
            let delta = row.time_ms.abs_diff(header.min_time_ms);
            let time_delta_ms = u32::try_from(delta).unwrap_or(u32::MAX);
            batch.put_slice(&Envelope { time_delta_ms, ..row.envelope }.write());
        }
        batch.put_slice(records);
        if block.is_some() {
            header.compression = compression;
            header.len = u32::try_from(len).expect("it is smaller than before");
        }
        header.body_crc = crc32c::crc32c(&batch[HEADER_BYTES..]);
        batch[..HEADER_BYTES].copy_from_slice(&header.write());
        self.rows.clear();
        self.records.clear();
        self.deliver_at_ms = 0;
        Ok(batch.freeze())
    }

    fn fits(&self, bytes: usize) -> bool {
        self.rows.is_empty()
            || self.rows.len() < self.limits.batch_events
                && self.len_bytes() + ENVELOPE_BYTES + bytes <= self.limits.batch_bytes
    }
}
