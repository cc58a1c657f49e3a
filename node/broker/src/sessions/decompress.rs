//! Decompresses stored batches for observers that cannot. Observers at the same position share the result, which counts towards the
//! observer buffer.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use weft_batch::{Batch, BatchError, Header};

/// The batches that somebody still has.
pub(super) struct PlainBatches {
    known: Mutex<BTreeMap<Name, Weak<Plain>>>,
    held: Gauge,
}

/// Topic, partition, first offset, and the sum of the body as it is stored.
type Name = (u32, u32, u64, u32);

struct Plain {
    bytes: Bytes,
    held: Gauge,
}

impl Drop for Plain {
    fn drop(&mut self) {
        self.held.dec_by(self.bytes.len() as i64);
    }
}

struct Shared(Arc<Plain>);

impl AsRef<[u8]> for Shared {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}

impl PlainBatches {
    /// None yet. `held`: shows their bytes.
    pub(super) fn new(held: Gauge) -> PlainBatches {
        PlainBatches { known: Mutex::default(), held }
    }

    /// A stored batch without compression.
    ///
    /// # Errors
    /// As of [`Batch::plain`].
    pub(super) fn of(&self, packed: &Bytes) -> Result<Bytes, BatchError> {
        let batch = Batch::parse(packed.clone())?;
        let Header { topic, partition, base_offset, body_crc, .. } = *batch.header();
        let name = (topic, partition, base_offset, body_crc);
        if let Some(known) = self.known.lock().get(&name).and_then(Weak::upgrade) {
            return Ok(Bytes::from_owner(Shared(known)));
        }
        // Without the lock: two who come at once may have one each.
        let bytes = batch.plain()?.bytes().clone();
        self.held.inc_by(bytes.len() as i64);
        let plain = Arc::new(Plain { bytes, held: self.held.clone() });
        let mut known = self.known.lock();
        known.retain(|_, plain| plain.strong_count() > 0);
        known.insert(name, Arc::downgrade(&plain));
        Ok(Bytes::from_owner(Shared(plain)))
    }
}

#[cfg(test)]
mod tests {
    use weft_batch::{Compression, Limits, Packer};
    use weft_proto::v1::Event;

    use super::*;

    #[test]
    fn observers_that_are_at_one_place_share_a_batch() {
        let mut packer = Packer::new(Limits { compression: Compression::Lz4, ..Limits::default() });
        packer.push(&Event { data: vec![7; 10_000].into(), ..Event::default() }, 1).expect("it fits");
        let packed = packer.finish(Some((7, 3)), None).expect("an event");
        let held = Gauge::default();
        let stored = packed.len();
        let batches = PlainBatches::new(held.clone());
        let plain = || batches.of(&packed).expect("it is whole");
        let one = plain();
        let other = plain();
        assert!(stored < 1_000 && one.len() > 10_000 && one.as_ptr() == other.as_ptr());
        assert_eq!(held.get(), one.len() as i64);
        drop(one);
        assert_eq!(held.get(), other.len() as i64, "somebody has it still");
        drop(other);
        assert_eq!(held.get(), 0);
        assert_eq!(plain().len() as i64, Batch::parse(packed.clone()).expect("a batch").plain_len() as i64);
    }
}
