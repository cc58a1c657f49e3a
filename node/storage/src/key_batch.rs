//! Converts between stored batches and their entries in a key file.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use weft_batch::{
    BATCH_BYTES_MAX, Batch, BatchError, Envelope, Header, Limits, Packer, Producer, TOMBSTONE, type_hash,
};
use weft_cluster_base::retention::compaction::Keyed;

/// The usual encoded size of a batch's own fields, and of a row without its record.
const BATCH_OVERHEAD_BYTES: usize = 16;
const ROW_OVERHEAD_BYTES: usize = 2;

/// A batch without its values.
#[derive(Serialize, Deserialize)]
pub(super) enum KeyBatch {
    Keys {
        base_offset: u64,
        log_time_ms: i64,
        producer_id: Option<u64>,
        rows: Vec<KeyRow>,
    },
    /// A whole batch, because retention needs the size and the cause of its own tombstones.
    Tombstones(Vec<u8>),
}

/// An event without its value.
#[derive(Serialize, Deserialize)]
pub(super) struct KeyRow {
    ttl_s: u32,
    /// Empty if the event has no key.
    record: Vec<u8>,
}

impl KeyBatch {
    /// Returns `None` if the result would exceed about `bytes_max`, or if a batch cannot be decoded.
    pub(super) fn of_all(batches: &[Bytes], mut bytes_max: usize) -> Option<Vec<KeyBatch>> {
        let mut all = Vec::with_capacity(batches.len());
        for batch in batches {
            let keys = Batch::parse(batch.clone()).and_then(|batch| KeyBatch::of(&batch)).ok()?;
            bytes_max = bytes_max.checked_sub(keys.bytes())?;
            all.push(keys);
        }
        Some(all)
    }

    fn of(batch: &Batch) -> Result<KeyBatch, BatchError> {
        let tombstone = type_hash(TOMBSTONE);
        if batch.envelopes().all(|envelope| envelope.type_hash == tombstone) {
            return Ok(KeyBatch::Tombstones(batch.bytes().to_vec()));
        }
        let rows = batch.records()?.zip(batch.envelopes()).map(|((_, record), envelope)| KeyRow {
            ttl_s: envelope.ttl_s,
            record: Keyed::read(record).map(Keyed::encode_without_value).unwrap_or_default(),
        });
        let Header { base_offset, log_time_ms, producer, .. } = *batch.header();
        Ok(KeyBatch::Keys { base_offset, log_time_ms, producer_id: producer.map(|it| it.id), rows: rows.collect() })
    }

    fn bytes(&self) -> usize {
        match self {
            KeyBatch::Keys { rows, .. } => {
                BATCH_OVERHEAD_BYTES + rows.iter().map(|row| ROW_OVERHEAD_BYTES + row.record.len()).sum::<usize>()
            }
            KeyBatch::Tombstones(batch) => batch.len(),
        }
    }

    /// Returns a batch in the stored format, and its header.
    pub(super) fn into_batch(self) -> Result<(Header, Bytes), BatchError> {
        let batch = match self {
            KeyBatch::Tombstones(batch) => batch.into(),
            KeyBatch::Keys { base_offset, log_time_ms, producer_id, rows } => {
                let mut packer = Packer::new(Limits { batch_bytes: BATCH_BYTES_MAX, ..Limits::default() });
                for KeyRow { ttl_s, record } in rows {
                    packer.push_record(Envelope { ttl_s, ..Envelope::default() }, &record, 0)?;
                }
                let packed = packer.finish(None, producer_id.map(|id| Producer { id, epoch: 0, first_sequence: 0 }))?;
                Header { base_offset, log_time_ms, ..Header::read(&packed)? }.replace_in(packed)
            }
        };
        Ok((Header::read(&batch)?, batch))
    }
}
