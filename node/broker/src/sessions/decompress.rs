//! Decompresses stored batches for observers that cannot. Observers at the same position share the result, which counts towards the
//! observer buffer.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use weft_batch::{Batch, BatchError, Header};

/// A cache of the decompressed batches that some observer still references.
pub(super) struct PlainBatches {
    known: Mutex<BTreeMap<BatchKey, Weak<Plain>>>,
    held: Gauge,
}

/// Identifies a batch: topic, partition, base offset and the CRC of the stored body.
type BatchKey = (u32, u32, u64, u32, Expansion);

/// The part of a stored batch that an observer cannot read as it is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Expansion {
    /// The compact envelope table. The records stay compressed.
    Table,
    Whole,
}

struct Plain {
    bytes: Bytes,
    held: Gauge,
}

impl Drop for Plain {
    fn drop(&mut self) {
        self.held.dec_by(self.bytes.len() as i64);
    }
}

struct SharedPlain(Arc<Plain>);

impl AsRef<[u8]> for SharedPlain {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}

impl PlainBatches {
    /// Creates an empty cache that reports its size in `held`.
    pub(super) fn new(held: Gauge) -> PlainBatches {
        PlainBatches { known: Mutex::default(), held }
    }

    /// Returns a stored batch in decompressed form.
    ///
    /// # Errors
    /// As for [`Batch::plain`].
    pub(super) fn decompress(&self, packed: &Bytes, expansion: Expansion) -> Result<Bytes, BatchError> {
        let Header { topic, partition, base_offset, body_crc, .. } = Header::read(packed)?;
        let key = (topic, partition, base_offset, body_crc, expansion);
        if let Some(known) = self.known.lock().get(&key).and_then(Weak::upgrade) {
            return Ok(Bytes::from_owner(SharedPlain(known)));
        }
        // Decompress outside the lock. Concurrent callers may then each get their own copy.
        let batch = Batch::parse(packed.clone())?;
        let expanded = if expansion == Expansion::Table { batch.with_standard_table() } else { batch.plain() };
        let bytes = expanded?.bytes().clone();
        self.held.inc_by(bytes.len() as i64);
        let plain = Arc::new(Plain { bytes, held: self.held.clone() });
        let mut known = self.known.lock();
        known.retain(|_, plain| plain.strong_count() > 0);
        known.insert(key, Arc::downgrade(&plain));
        Ok(Bytes::from_owner(SharedPlain(plain)))
    }
}

#[cfg(test)]
mod tests {
    use weft_batch::{Compression, Limits, Packer};
    use weft_proto::v1::Event;

    use super::*;

    #[test]
    fn observers_share_decompressed_batch() {
        let mut packer = Packer::new(Limits { compression: Compression::Lz4, ..Limits::default() });
        packer.push(&Event { data: vec![7; 10_000].into(), ..Event::default() }, 1).expect("it fits");
        let packed = packer.finish(Some((7, 3)), None).expect("an event");
        let held = Gauge::default();
        let stored = packed.len();
        let batches = PlainBatches::new(held.clone());
        let plain = || batches.decompress(&packed, Expansion::Whole).expect("the batch is valid");
        let one = plain();
        let other = plain();
        assert!(stored < 1_000 && one.len() > 10_000 && one.as_ptr() == other.as_ptr());
        assert_eq!(held.get(), one.len() as i64);
        drop(one);
        assert_eq!(held.get(), other.len() as i64, "one reference remains");
        drop(other);
        assert_eq!(held.get(), 0);
        assert_eq!(plain().len() as i64, Batch::parse(packed.clone()).expect("a batch").plain_len() as i64);
    }
}
