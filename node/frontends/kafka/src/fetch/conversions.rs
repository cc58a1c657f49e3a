//! Converts stored batches for consumers, and shares the results among the consumers of this node.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::OnceCell;
use weft_batch::{Batch, BatchError, Compression, Header};
use weft_kafka_wire::records::{Codec, compress_batch, mark_append_time};

use crate::context::Frontend;
use crate::convert::append_record_batch;

/// The size limit of the cache. The oldest conversions are evicted first.
pub(super) const CACHE_BYTES_MAX: usize = 16 << 20;
/// The memory of an entry besides its records.
const ENTRY_BYTES: usize = 320;
/// A smaller uncompressed batch is converted faster than it is looked up.
const SHARED_BYTES_MIN: usize = 2 << 10;
/// From this size on, compression would delay the other connections of the thread.
const BLOCKING_BYTES_MIN: usize = 128 << 10;
const RECENT_SLOTS: usize = 1_024;

/// The form in which a consumer gets a batch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BatchForm {
    /// The first offset to include, which is not below the batch's.
    pub(super) from_offset: u64,
    pub(super) codec: Option<Codec>,
    pub(super) has_append_time: bool,
}

/// Compaction can shorten a batch, so its position does not identify it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ConversionKey {
    topic: u32,
    partition: u32,
    form: BatchForm,
    end_offset: u64,
    body_crc: u32,
}

#[derive(Default)]
struct CacheEntry {
    /// Consumers that are woken by the same batch wait here for the first of them.
    records: Arc<OnceCell<Bytes>>,
    record_bytes: usize,
}

#[derive(Default)]
struct CacheEntries {
    by_key: BTreeMap<ConversionKey, CacheEntry>,
    by_age: VecDeque<ConversionKey>,
    bytes: usize,
}

/// The latest conversions of this node.
pub(crate) struct ConversionCache {
    entries: Mutex<CacheEntries>,
    /// The CRCs of uncompressed batches that were read lately. Only a second reader fills the cache, because that costs a copy.
    recent: Box<[AtomicU32]>,
}

impl Default for ConversionCache {
    fn default() -> ConversionCache {
        ConversionCache { entries: Mutex::default(), recent: (0..RECENT_SLOTS).map(|_| AtomicU32::new(0)).collect() }
    }
}

impl ConversionCache {
    fn is_read_again(&self, header: &Header) -> bool {
        let mark = header.body_crc ^ header.base_offset as u32;
        self.recent[mark as usize % RECENT_SLOTS].swap(mark, Ordering::Relaxed) == mark
    }

    /// Returns an entry's records, and accounts for at least `record_bytes`. Creates the entry if there is none.
    fn entry(&self, key: ConversionKey, record_bytes: usize, gauge: &Gauge) -> Arc<OnceCell<Bytes>> {
        let CacheEntries { by_key, by_age, bytes } = &mut *self.entries.lock();
        let entry = by_key.entry(key).or_insert_with(|| {
            by_age.push_back(key);
            *bytes += ENTRY_BYTES;
            CacheEntry::default()
        });
        let growth = record_bytes.saturating_sub(entry.record_bytes);
        entry.record_bytes += growth;
        *bytes += growth;
        let records = entry.records.clone();

        while *bytes > CACHE_BYTES_MAX
            && let Some(oldest) = by_age.pop_front().and_then(|key| by_key.remove(&key))
        {
            *bytes -= ENTRY_BYTES + oldest.record_bytes;
        }
        gauge.set(*bytes as i64);
        records
    }
}

/// Appends a stored batch as a Kafka batch, whose base offset and leader epoch the caller sets.
pub(super) async fn append(
    frontend: &Frontend,
    batch: &Batch,
    form: BatchForm,
    out: &mut BytesMut,
) -> Result<(), BatchError> {
    let Frontend { conversions, metrics, .. } = frontend;
    let header = batch.header();
    let is_plain = form.codec.is_none() && header.compression == Compression::None;
    if is_plain && (batch.plain_len() < SHARED_BYTES_MIN || !conversions.is_read_again(header)) {
        return append_plain(batch, form, out);
    }

    let Header { topic, partition, body_crc, .. } = *header;
    let key = ConversionKey { topic, partition, form, end_offset: header.end_offset(), body_crc };
    let cell = conversions.entry(key, 0, &metrics.conversion_cache_bytes);
    let mut is_shared = true;
    let converting = cell.get_or_try_init(|| {
        is_shared = false;
        convert(frontend, batch.clone(), form)
    });
    let records = converting.await?;
    if is_shared {
        metrics.conversions_shared.inc();
    } else {
        conversions.entry(key, records.len(), &metrics.conversion_cache_bytes);
    }
    out.extend_from_slice(records);
    Ok(())
}

async fn convert(frontend: &Frontend, batch: Batch, form: BatchForm) -> Result<Bytes, BatchError> {
    let is_slow = form.codec.is_some() && batch.plain_len() >= BLOCKING_BYTES_MIN;
    let work = move || {
        let mut plain = BytesMut::with_capacity(batch.plain_len());
        append_plain(&batch, form, &mut plain)?;
        let records = form.codec.and_then(|codec| compress_batch(&plain, codec)).unwrap_or_else(|| plain.into());
        // Spare capacity would not be accounted for.
        Ok(Bytes::from(records.into_boxed_slice()))
    };
    if is_slow { frontend.backends.host.run_blocking(work).await } else { work() }
}

fn append_plain(batch: &Batch, form: BatchForm, out: &mut BytesMut) -> Result<(), BatchError> {
    let start = out.len();
    append_record_batch(batch, form.from_offset, out)?;
    if form.has_append_time {
        mark_append_time(&mut out[start..]);
    }
    Ok(())
}
