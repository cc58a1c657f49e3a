//! Writes a record batch.

use bytes::BytesMut;

use super::batch::{APPEND_TIME_BIT, CONTROL_BIT, TRANSACTIONAL_BIT};
use super::{BATCH_HEADER_BYTES, BatchProducer, Codec, MAGIC, RecordHeader, RecordHeaders, at, varint};

const NO_PRODUCER: BatchProducer = BatchProducer { id: -1, epoch: -1, base_sequence: -1 };
const NO_LEADER_EPOCH: i32 = -1;

/// Appends one batch of records to a buffer. The batch is valid only after [`BatchWriter::finish`].
#[must_use]
pub struct BatchWriter<'a> {
    out: &'a mut BytesMut,
    start: usize,
    base_offset: i64,
    base_timestamp: i64,
    max_timestamp: i64,
    count: i32,
    last_offset_delta: i32,
}

/// Appends a batch without records that spans offsets which compaction has removed. A consumer continues after them.
pub fn append_empty_batch(base_offset: i64, last_offset_delta: i32, out: &mut BytesMut) {
    BatchWriter { last_offset_delta, ..BatchWriter::new(out, base_offset) }.finish(None);
}

/// Changes the timestamp type of finished batches to LogAppendTime. Consumers then give all records of a batch its latest timestamp.
pub fn mark_append_time(mut batches: &mut [u8]) {
    while let Some(length) = batches.get(at::LENGTH..).and_then(<[u8]>::first_chunk::<4>).copied() {
        let (batch, rest) = batches.split_at_mut(at::LEADER_EPOCH + u32::from_be_bytes(length) as usize);
        batch[at::ATTRIBUTES + 1] |= APPEND_TIME_BIT.to_be_bytes()[1];
        let crc = crc_fast::crc32_iscsi(&batch[at::ATTRIBUTES..]);
        batch[at::CRC..at::ATTRIBUTES].copy_from_slice(&crc.to_be_bytes());
        batches = rest;
    }
}

/// Compresses one finished, uncompressed batch. Returns `None` if that does not make it smaller.
pub fn compress_batch(batch: &[u8], codec: Codec) -> Option<Vec<u8>> {
    let (header, records) = batch.split_at_checked(BATCH_HEADER_BYTES)?;
    let mut compressed = header.to_vec();
    codec.compress(records, &mut compressed).ok()?;
    if compressed.len() >= batch.len() {
        return None;
    }

    let length = (compressed.len() - at::LEADER_EPOCH) as u32;
    compressed[at::LENGTH..at::LEADER_EPOCH].copy_from_slice(&length.to_be_bytes());
    compressed[at::ATTRIBUTES + 1] |= codec as u8;
    let crc = crc_fast::crc32_iscsi(&compressed[at::ATTRIBUTES..]);
    compressed[at::CRC..at::ATTRIBUTES].copy_from_slice(&crc.to_be_bytes());
    Some(compressed)
}

/// Replaces the base offset of a finished batch, which its CRC does not cover. Does nothing if `batch` is empty.
pub fn set_base_offset(batch: &mut [u8], base_offset: i64) {
    if let Some(field) = batch.first_chunk_mut() {
        *field = base_offset.to_be_bytes();
    }
}

/// Replaces the leader epoch of a finished batch, which its CRC does not cover. Does nothing if `batch` is empty.
pub fn set_leader_epoch(batch: &mut [u8], epoch: i32) {
    if let Some(field) = batch.get_mut(at::LEADER_EPOCH..).and_then(<[u8]>::first_chunk_mut) {
        *field = epoch.to_be_bytes();
    }
}

/// Appends a COMMIT marker that belongs to no transaction. A consumer continues after it. Unlike an empty batch, it also advances the
/// position that librdkafka and kafkajs report.
pub fn append_commit_marker(offset: i64, out: &mut BytesMut) {
    let mut writer = BatchWriter::new(out, offset);
    // The key has a version and the type COMMIT. The value has a version and the coordinator's epoch.
    writer.push(0, Some(&[0, 0, 0, 1]), Some(&[0; 6]), &[]);
    writer.finish_with(TRANSACTIONAL_BIT | CONTROL_BIT, BatchProducer { id: 0, epoch: 0, base_sequence: -1 });
}

impl<'a> BatchWriter<'a> {
    pub fn new(out: &'a mut BytesMut, base_offset: i64) -> BatchWriter<'a> {
        let start = out.len();
        out.extend_from_slice(&[0; BATCH_HEADER_BYTES]);
        BatchWriter { out, start, base_offset, base_timestamp: -1, max_timestamp: -1, count: 0, last_offset_delta: -1 }
    }

    /// Leaves the next offset without a record.
    pub fn skip(&mut self) {
        self.last_offset_delta += 1;
    }

    /// Appends a record at the next offset. A null key or value is `None`.
    #[inline]
    pub fn push(&mut self, timestamp: i64, key: Option<&[u8]>, value: Option<&[u8]>, headers: &[RecordHeader<'_>]) {
        self.push_spliced(timestamp, key, value, (headers, &RecordHeaders::default(), &[]));
    }

    /// Like [`Self::push`], with encoded headers between two lists. They are copied without being decoded.
    #[inline]
    pub fn push_spliced(
        &mut self,
        timestamp: i64,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        (before, encoded, after): (&[RecordHeader<'_>], &RecordHeaders<'_>, &[RecordHeader<'_>]),
    ) {
        if self.count == 0 {
            self.base_timestamp = timestamp;
            self.max_timestamp = timestamp;
        }
        self.max_timestamp = self.max_timestamp.max(timestamp);
        let timestamp_delta = timestamp.wrapping_sub(self.base_timestamp);
        self.count += 1;
        self.last_offset_delta += 1;
        let offset_delta = i64::from(self.last_offset_delta);

        let header_len = |header: &RecordHeader<'_>| field_len(Some(header.name.as_bytes())) + field_len(header.value);
        let header_count = (before.len() + encoded.len() + after.len()) as i64;
        let listed_len: usize = before.iter().chain(after).map(header_len).sum();
        let headers_len = varint::len(header_count) + listed_len + encoded.as_bytes().len();
        let deltas_len = varint::len(timestamp_delta) + varint::len(offset_delta);
        let length = 1 + deltas_len + field_len(key) + field_len(value) + headers_len;

        // The 0 is the attributes byte.
        self.put_varints([length as i64, 0, timestamp_delta, offset_delta, length_of(key)]);
        self.out.extend_from_slice(key.unwrap_or_default());
        self.put_field(value);
        self.put_varints([header_count]);
        if header_count > 0 {
            self.put_headers(before);
            self.out.extend_from_slice(encoded.as_bytes());
            self.put_headers(after);
        }
    }

    fn put_headers(&mut self, headers: &[RecordHeader<'_>]) {
        for header in headers {
            self.put_field(Some(header.name.as_bytes()));
            self.put_field(header.value);
        }
    }

    /// Writes the batch's header. `producer` is set only in requests of idempotent producers.
    ///
    /// # Panics
    /// If the batch has 2 GiB or more.
    pub fn finish(self, producer: Option<BatchProducer>) {
        self.finish_with(0, producer.unwrap_or(NO_PRODUCER));
    }

    /// Like [`BatchWriter::finish`], for a batch of the producer's open transaction.
    pub fn finish_transactional(self, producer: BatchProducer) {
        self.finish_with(TRANSACTIONAL_BIT, producer);
    }

    fn finish_with(self, attributes: u16, producer: BatchProducer) {
        let batch = &mut self.out[self.start..];
        let length = i32::try_from(batch.len() - at::LEADER_EPOCH).expect("a batch has less than 2 GiB");
        let mut put = |position: usize, field: &[u8]| batch[position..position + field.len()].copy_from_slice(field);
        put(at::BASE_OFFSET, &self.base_offset.to_be_bytes());
        put(at::LENGTH, &length.to_be_bytes());
        put(at::LEADER_EPOCH, &NO_LEADER_EPOCH.to_be_bytes());
        put(at::MAGIC, &[MAGIC]);
        put(at::ATTRIBUTES, &attributes.to_be_bytes());
        put(at::LAST_OFFSET_DELTA, &self.last_offset_delta.to_be_bytes());
        put(at::BASE_TIMESTAMP, &self.base_timestamp.to_be_bytes());
        put(at::MAX_TIMESTAMP, &self.max_timestamp.to_be_bytes());
        put(at::PRODUCER_ID, &producer.id.to_be_bytes());
        put(at::PRODUCER_EPOCH, &producer.epoch.to_be_bytes());
        put(at::BASE_SEQUENCE, &producer.base_sequence.to_be_bytes());
        put(at::COUNT, &self.count.to_be_bytes());
        let crc = crc_fast::crc32_iscsi(&batch[at::ATTRIBUTES..]);
        batch[at::CRC..at::ATTRIBUTES].copy_from_slice(&crc.to_be_bytes());
    }

    /// Writes up to five integers.
    #[inline]
    fn put_varints<const N: usize>(&mut self, values: [i64; N]) {
        let mut buffer = [0; 5 * varint::BYTES_MAX];
        let length = values.into_iter().fold(0, |length, value| length + varint::write(value, &mut buffer[length..]));
        self.out.extend_from_slice(&buffer[..length]);
    }

    #[inline]
    fn put_field(&mut self, field: Option<&[u8]>) {
        self.put_varints([length_of(field)]);
        self.out.extend_from_slice(field.unwrap_or_default());
    }
}

#[inline]
fn length_of(field: Option<&[u8]>) -> i64 {
    field.map_or(-1, |bytes| bytes.len() as i64)
}

/// Returns the size of a field with its length prefix.
#[inline]
fn field_len(field: Option<&[u8]>) -> usize {
    varint::len(length_of(field)) + field.map_or(0, <[u8]>::len)
}
