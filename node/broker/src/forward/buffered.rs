//! Memory accounting for observer batches. A batch counts until its last reference is dropped, and once however many observers share
//! it.

use bytes::Bytes;
use prometheus_client::metrics::gauge::Gauge;

struct Waiting {
    packed: Bytes,
    held: Gauge,
}

impl AsRef<[u8]> for Waiting {
    fn as_ref(&self) -> &[u8] {
        &self.packed
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.held.dec_by(self.packed.len() as i64);
    }
}

/// The same batch, whose bytes are in `held` for as long as it, or a part of it, is somewhere.
pub(super) fn counted(packed: Bytes, held: &Gauge) -> Bytes {
    held.inc_by(packed.len() as i64);
    Bytes::from_owner(Waiting { packed, held: held.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_counts_once_until_its_last_part_is_gone() {
        let held = Gauge::default();
        let batch = counted(Bytes::from_static(b"a batch"), &held);
        let other = batch.clone();
        let part = batch.slice(2..5);
        assert_eq!((&part[..], held.get()), (&b"bat"[..], 7));
        drop((batch, other));
        assert_eq!(held.get(), 7, "a part is there");
        drop(part);
        assert_eq!(held.get(), 0);
    }
}
