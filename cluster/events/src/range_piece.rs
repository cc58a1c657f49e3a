//! Reduces the batches that a replica supplies for a repair to the requested offsets.

use std::ops::Range;

use bytes::Bytes;
use weft_batch::{Batch, BatchError};

/// Verified batches from the start of a range.
pub struct FoundPiece {
    /// All events below `next`, of which there may be none.
    pub batches: Vec<Bytes>,
    pub next: u64,
}

/// Verifies batches and reduces them to `offsets`. Omits those whose base offsets are in `aborted`.
///
/// # Errors
/// A batch is corrupt.
pub fn cut(batches: Vec<Bytes>, offsets: &Range<u64>, aborted: &[u64]) -> Result<FoundPiece, BatchError> {
    let mut piece = FoundPiece { batches: Vec::new(), next: offsets.start };
    for batch in batches {
        let batch = Batch::parse(batch)?;
        batch.check_body()?;
        let whole = batch.header().base_offset..batch.header().end_offset();
        let kept = whole.start.max(piece.next)..whole.end.min(offsets.end);
        piece.next = piece.next.max(kept.end);

        if kept.is_empty() || aborted.binary_search(&whole.start).is_ok() {
            continue;
        }
        if kept == whole {
            piece.batches.push(batch.bytes().clone());
        } else {
            let indexes = (kept.start - whole.start) as u32..(kept.end - whole.start) as u32;
            piece.batches.extend(batch.parts(&[indexes])?);
        }
    }
    Ok(piece)
}

#[cfg(test)]
mod tests {
    use weft_batch::{Header, Limits, Packer, Stamp};
    use weft_proto::v1::Event;

    use super::*;

    /// Returns a batch of four events.
    fn batch(base_offset: u64) -> Bytes {
        let mut packer = Packer::new(Limits::default());
        for _ in 0..4 {
            packer.push(&Event { data: "data".into(), ..Event::default() }, 1).expect("it fits");
        }
        let batch = Batch::parse(packer.finish(None, None).expect("it has events")).expect("it is valid");
        let stamp = Stamp { topic: 1, partition: 0, base_offset, term: 1, raft_index: 1, log_time_ms: 1 };
        [batch.stamp(stamp), batch.body()].concat().into()
    }

    #[test]
    fn a_piece_has_only_the_requested_events_that_are_not_aborted() {
        for (offsets, events, next) in [(2..22, vec![2, 3, 20, 21], 22), (4..15, vec![], 15), (23..99, vec![23], 24)] {
            let piece = cut([0, 4, 20].map(batch).into(), &offsets, &[4]).expect("they are intact");
            let headers = piece.batches.iter().map(|batch| Header::read(batch).expect("it is valid"));
            assert_eq!((headers.flat_map(|it| it.base_offset..it.end_offset()).collect(), piece.next), (events, next));
        }
    }

    #[test]
    fn rejects_a_batch_with_any_flipped_bit() {
        for bit in 0..batch(0).len() * 8 {
            let mut bytes = batch(0).to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(cut(vec![bytes.into()], &(0..4), &[]).is_err(), "bit {bit}");
        }
    }
}
