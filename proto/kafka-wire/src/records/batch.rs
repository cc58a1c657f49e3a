//! Reads the header of a record batch.

use std::borrow::Cow;

use super::{BATCH_HEADER_BYTES, Codec, MAGIC, Records, RecordsError, at};

const CODEC_BITS: u16 = 0b111;
pub(super) const APPEND_TIME_BIT: u16 = 1 << 3;
pub(super) const TRANSACTIONAL_BIT: u16 = 1 << 4;
pub(super) const CONTROL_BIT: u16 = 1 << 5;

/// The position of a batch in the sequence of an idempotent producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchProducer {
    pub id: i64,
    pub epoch: i16,
    /// The sequence number of the first record.
    pub base_sequence: i32,
}

/// A record batch whose length and CRC are verified. Its records are not read yet.
#[derive(Clone, Copy, Debug)]
pub struct RecordBatch<'a> {
    pub base_offset: i64,
    pub last_offset_delta: i32,
    /// The epoch of the leader that stored the batch, or -1.
    pub leader_epoch: i32,
    pub base_timestamp: i64,
    pub max_timestamp: i64,
    /// Absent unless the producer is idempotent.
    pub producer: Option<BatchProducer>,
    /// Whether `max_timestamp` is the broker's time, and applies to all records.
    pub has_append_time: bool,
    pub is_transactional: bool,
    /// Whether the batch holds transaction markers.
    pub is_control: bool,
    pub codec: Option<Codec>,
    /// The number of records that the header claims.
    pub count: u32,
    /// The records, compressed with `codec`.
    pub payload: &'a [u8],
}

/// The uncompressed records of a batch.
#[derive(Debug)]
pub struct RecordBlock<'a> {
    batch: RecordBatch<'a>,
    bytes: Cow<'a, [u8]>,
}

impl<'a> RecordBatch<'a> {
    /// Consumes the first batch of `bytes`.
    pub fn read(bytes: &mut &'a [u8]) -> Result<RecordBatch<'a>, RecordsError> {
        let magic = *bytes.get(at::MAGIC).ok_or(RecordsError::Truncated)?;
        if magic != MAGIC {
            return Err(RecordsError::Magic(magic));
        }
        let header = bytes.first_chunk::<BATCH_HEADER_BYTES>().ok_or(RecordsError::Truncated)?;
        let length = usize::try_from(i32::from_be_bytes(field(header, at::LENGTH))).ok();
        let end = length.map(|length| at::LEADER_EPOCH + length).filter(|end| *end >= BATCH_HEADER_BYTES);
        let (batch, rest) = end.and_then(|end| bytes.split_at_checked(end)).ok_or(RecordsError::Truncated)?;

        let stated = u32::from_be_bytes(field(header, at::CRC));
        let computed = crc_fast::crc32_iscsi(&batch[at::ATTRIBUTES..]);
        if stated != computed {
            return Err(RecordsError::Crc { stated, computed });
        }

        let attributes = u16::from_be_bytes(field(header, at::ATTRIBUTES));
        let producer = BatchProducer {
            id: i64::from_be_bytes(field(header, at::PRODUCER_ID)),
            epoch: i16::from_be_bytes(field(header, at::PRODUCER_EPOCH)),
            base_sequence: i32::from_be_bytes(field(header, at::BASE_SEQUENCE)),
        };
        let batch = RecordBatch {
            base_offset: i64::from_be_bytes(field(header, at::BASE_OFFSET)),
            last_offset_delta: i32::from_be_bytes(field(header, at::LAST_OFFSET_DELTA)),
            leader_epoch: i32::from_be_bytes(field(header, at::LEADER_EPOCH)),
            base_timestamp: i64::from_be_bytes(field(header, at::BASE_TIMESTAMP)),
            max_timestamp: i64::from_be_bytes(field(header, at::MAX_TIMESTAMP)),
            producer: (producer.id >= 0).then_some(producer),
            has_append_time: attributes & APPEND_TIME_BIT != 0,
            is_transactional: attributes & TRANSACTIONAL_BIT != 0,
            is_control: attributes & CONTROL_BIT != 0,
            codec: Codec::from_id((attributes & CODEC_BITS) as u8)?,
            count: u32::try_from(i32::from_be_bytes(field(header, at::COUNT))).map_err(|_| RecordsError::Count)?,
            payload: &batch[BATCH_HEADER_BYTES..],
        };
        *bytes = rest;
        Ok(batch)
    }

    /// Returns the records, which may have at most `bytes_max` bytes. Decompression allocates at most that much, plus a
    /// constant for the codec's state, whatever sizes the payload claims.
    pub fn decompress(&self, bytes_max: usize) -> Result<RecordBlock<'a>, RecordsError> {
        let bytes = match self.codec {
            Some(codec) => Cow::Owned(codec.decompress(self.payload, bytes_max)?),
            None if self.payload.len() > bytes_max => return Err(RecordsError::TooLarge(bytes_max)),
            None => Cow::Borrowed(self.payload),
        };
        Ok(RecordBlock { batch: *self, bytes })
    }
}

impl RecordBlock<'_> {
    /// Returns the size of the encoded records.
    pub fn len_bytes(&self) -> usize {
        self.bytes.len()
    }

    pub fn records(&self) -> Records<'_> {
        Records::new(&self.batch, &self.bytes)
    }
}

impl BatchProducer {
    /// Reads the producer from the header of the first batch in `bytes`, without verifying the batch.
    pub fn peek(bytes: &[u8]) -> Option<BatchProducer> {
        let header = bytes.first_chunk().filter(|header: &&[u8; BATCH_HEADER_BYTES]| header[at::MAGIC] == MAGIC)?;
        let producer = BatchProducer {
            id: i64::from_be_bytes(field(header, at::PRODUCER_ID)),
            epoch: i16::from_be_bytes(field(header, at::PRODUCER_EPOCH)),
            base_sequence: i32::from_be_bytes(field(header, at::BASE_SEQUENCE)),
        };
        (producer.id >= 0).then_some(producer)
    }
}

fn field<const N: usize>(header: &[u8; BATCH_HEADER_BYTES], position: usize) -> [u8; N] {
    std::array::from_fn(|index| header[position + index])
}
