//! Memory accounting for observer batches. A batch counts until its last reference is dropped, and once however many observers share
//! it.

use bytes::Bytes;
use prometheus_client::metrics::gauge::Gauge;

struct CountedBatch {
    packed: Bytes,
    held: Gauge,
}

impl AsRef<[u8]> for CountedBatch {
    fn as_ref(&self) -> &[u8] {
        &self.packed
    }
}

impl Drop for CountedBatch {
    fn drop(&mut self) {
        self.held.dec_by(self.packed.len() as i64);
    }
}

/// Wraps `packed` so that its size counts in `held` until the last clone or slice of it is dropped.
pub(super) fn counted(packed: Bytes, held: &Gauge) -> Bytes {
    held.inc_by(packed.len() as i64);
    Bytes::from_owner(CountedBatch { packed, held: held.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_counts_once_until_last_slice_is_dropped() {
        let held = Gauge::default();
        let batch = counted(Bytes::from_static(b"a batch"), &held);
        let other = batch.clone();
        let part = batch.slice(2..5);
        assert_eq!((&part[..], held.get()), (&b"bat"[..], 7));
        drop((batch, other));
        assert_eq!(held.get(), 7, "a slice is still alive");
        drop(part);
        assert_eq!(held.get(), 0);
    }
}
