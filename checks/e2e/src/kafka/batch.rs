//! Record batches, written from Kafka's specification so that the checks do not rely on the node's codec.

use anyhow::{Context, Result, ensure};
use bytes::{Buf, BufMut, Bytes};

/// The bytes of a batch before its records.
const HEADER_BYTES: usize = 61;
/// The bytes up to and including the length field.
const PREFIX_BYTES: usize = 12;
const ATTRIBUTES_AT: usize = 21;
const BASE_TIMESTAMP_AT: usize = 27;
const COUNT_AT: usize = 57;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct WireRecord {
    pub(crate) key: Option<Bytes>,
    pub(crate) value: Option<Bytes>,
    pub(crate) headers: Vec<(String, Option<Bytes>)>,
    pub(crate) timestamp: i64,
}

/// A batch to encode. The fields need not be consistent.
pub(crate) struct WireBatch {
    /// 0 for no compression, 4 for zstd. The higher bits are the other attributes.
    pub(super) codec: i16,
    pub(super) producer_id: i64,
    pub(super) producer_epoch: i16,
    pub(super) base_sequence: i32,
    pub(super) count: i32,
    pub(super) timestamp: i64,
    pub(super) records: Vec<u8>,
}

impl WireBatch {
    /// Returns a valid batch with one record, from a producer that is not idempotent.
    pub(crate) fn of(record: &WireRecord) -> WireBatch {
        // The attributes, the timestamp delta and the offset delta.
        let mut body = vec![0, 0, 0];
        put_nullable(&mut body, record.key.as_deref());
        put_nullable(&mut body, record.value.as_deref());
        put_varint(&mut body, record.headers.len() as i64);
        for (name, value) in &record.headers {
            put_nullable(&mut body, Some(name.as_bytes()));
            put_nullable(&mut body, value.as_deref());
        }
        let mut records = Vec::new();
        put_nullable(&mut records, Some(&body));
        let timestamp = record.timestamp;
        WireBatch { codec: 0, producer_id: -1, producer_epoch: -1, base_sequence: -1, count: 1, timestamp, records }
    }

    /// Returns a valid batch with one record that has only a value.
    pub(crate) fn of_value(value: impl Into<Bytes>) -> WireBatch {
        WireBatch::of(&WireRecord { value: Some(value.into()), timestamp: -1, ..WireRecord::default() })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut checked = Vec::new();
        checked.put_i16(self.codec);
        checked.put_i32(self.count - 1);
        checked.put_i64(self.timestamp);
        checked.put_i64(self.timestamp);
        checked.put_i64(self.producer_id);
        checked.put_i16(self.producer_epoch);
        checked.put_i32(self.base_sequence);
        checked.put_i32(self.count);
        checked.put_slice(&self.records);

        let mut batch = Vec::new();
        batch.put_i64(0);
        batch.put_i32((ATTRIBUTES_AT - PREFIX_BYTES + checked.len()) as i32);
        // The leader epoch and the format version.
        batch.put_i32(-1);
        batch.put_i8(2);
        batch.put_u32(crc32c(&checked));
        batch.put_slice(&checked);
        batch
    }
}

/// Decodes uncompressed batches into records with their offsets.
pub(super) fn decode(mut batches: Bytes) -> Result<Vec<(i64, WireRecord)>> {
    let mut records = Vec::new();
    while batches.has_remaining() {
        let base_offset = batches.try_get_i64()?;
        let length = usize::try_from(batches.try_get_i32()?)?;
        ensure!(length >= HEADER_BYTES - PREFIX_BYTES, "a batch has only {length} bytes");
        let batch = take(&mut batches, length)?;
        let field = |at: usize| batch.slice(at - PREFIX_BYTES..);
        ensure!(field(ATTRIBUTES_AT - 4).get_u32() == crc32c(&field(ATTRIBUTES_AT)), "a batch has a wrong CRC");
        ensure!(field(ATTRIBUTES_AT).get_i16() & 7 == 0, "a batch is compressed");

        let base_timestamp = field(BASE_TIMESTAMP_AT).get_i64();
        let mut rest = field(HEADER_BYTES);
        for _ in 0..field(COUNT_AT).get_i32() {
            let mut body = get_nullable(&mut rest)?.context("a record is null")?;
            let _attributes = body.try_get_i8()?;
            let timestamp = base_timestamp + get_varint(&mut body)?;
            let offset = base_offset + get_varint(&mut body)?;
            let key = get_nullable(&mut body)?;
            let value = get_nullable(&mut body)?;
            let mut headers = Vec::new();
            for _ in 0..get_varint(&mut body)? {
                let name = get_nullable(&mut body)?.context("a header name is null")?;
                headers.push((String::from_utf8(name.to_vec())?, get_nullable(&mut body)?));
            }
            records.push((offset, WireRecord { key, value, headers, timestamp }));
        }
    }
    Ok(records)
}

fn put_varint(out: &mut Vec<u8>, value: i64) {
    prost::encoding::encode_varint(((value << 1) ^ (value >> 63)) as u64, out);
}

fn get_varint(input: &mut Bytes) -> Result<i64> {
    let zigzag = prost::encoding::decode_varint(input)?;
    Ok((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64))
}

fn put_nullable(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    put_varint(out, bytes.map_or(-1, |bytes| bytes.len() as i64));
    out.put_slice(bytes.unwrap_or_default());
}

fn get_nullable(input: &mut Bytes) -> Result<Option<Bytes>> {
    usize::try_from(get_varint(input)?).ok().map(|length| take(input, length)).transpose()
}

fn take(input: &mut Bytes, length: usize) -> Result<Bytes> {
    ensure!(length <= input.len(), "a length of {length} exceeds the {} bytes that remain", input.len());
    Ok(input.split_to(length))
}

fn crc32c(bytes: &[u8]) -> u32 {
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    let mut crc = u32::MAX;
    for byte in bytes {
        crc ^= u32::from(*byte);
        let mut bits = 8;
        while bits > 0 {
            crc = (crc >> 1) ^ (POLYNOMIAL * (crc & 1));
            bits -= 1;
        }
    }
    !crc
}
