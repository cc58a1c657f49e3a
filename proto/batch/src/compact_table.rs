//! The compact envelope table, in which nodes store compressed batches. Clients never send or receive it.
//!
//! A standard envelope is larger than a typical compressed log line. A compact row has only the bytes that vary, and is still read in
//! place, so replicas do not decompress anything. See "Compact batches" in docs/internals/formats.md.

use std::ops::Range;
use std::slice::ChunksExact;

use crate::{BatchError, ENVELOPE_BYTES, Envelope};

/// Replaces the record length in the descriptor, which has the place of the first envelope. No record is that long.
const MARKER: [u8; 4] = [0xff; 4];
const LENGTH_AT: usize = 20;
const ORIGIN_AT: usize = 8;
/// The time to live and the type hash, which the descriptor has for all rows.
const SHARED: Range<usize> = 12..20;
const KEY_BYTES: usize = 8;

/// The remaining rows of a compact table.
#[derive(Clone, Debug)]
pub(crate) struct CompactTable<'a> {
    descriptor: &'a [u8; ENVELOPE_BYTES],
    /// Bit N is set if the rows have byte N of an envelope.
    columns: u32,
    /// If it is not empty, rows have an index into it in place of their key hash.
    keys: &'a [[u8; KEY_BYTES]],
    rows: ChunksExact<'a, u8>,
}

/// Whether the body of a compressed batch begins with a compact table.
pub(crate) fn is_marked(body: &[u8]) -> bool {
    body.get(LENGTH_AT..ENVELOPE_BYTES) == Some(&MARKER)
}

impl<'a> CompactTable<'a> {
    /// Returns the table of `count` rows at the start of a marked body, and its size.
    pub(crate) fn read(body: &'a [u8], count: u32) -> Result<(CompactTable<'a>, usize), BatchError> {
        let malformed = || BatchError::Decompress("the compact envelope table is malformed".to_owned());
        let (descriptor, rest) = body.split_first_chunk::<ENVELOPE_BYTES>().ok_or_else(malformed)?;
        let words = descriptor.as_chunks::<4>().0;
        let columns = u32::from_le_bytes(words[0]);
        let key_count = u32::from_le_bytes(words[1]);
        let has_reserved = descriptor[ORIGIN_AT + 1..SHARED.start] != [0; 3] || columns >> ENVELOPE_BYTES != 0;
        if columns == 0 || key_count > count || has_reserved {
            return Err(malformed());
        }

        let width = columns.count_ones() as usize;
        let (keys, rest) = rest.split_at_checked(key_count as usize * KEY_BYTES).ok_or_else(malformed)?;
        let rows = rest.get(..count as usize * width).ok_or_else(malformed)?;
        let table = CompactTable { descriptor, columns, keys: keys.as_chunks().0, rows: rows.chunks_exact(width) };
        Ok((table, ENVELOPE_BYTES + keys.len() + rows.len()))
    }

    pub(crate) fn origin(&self) -> u8 {
        self.descriptor[ORIGIN_AT]
    }

    pub(crate) fn remaining(&self) -> usize {
        self.rows.len()
    }

    /// Skips `skipped` rows and returns the next. Returns `None` at the end, or if the row names a key that the table lacks.
    pub(crate) fn next_after(&mut self, skipped: usize) -> Option<Envelope> {
        let mut row = template(self.descriptor);
        let mut columns = self.columns;
        for byte in self.rows.nth(skipped)? {
            row[columns.trailing_zeros() as usize] = *byte;
            columns &= columns - 1;
        }
        let mut envelope = Envelope::read(&row);
        if !self.keys.is_empty() {
            envelope.key_hash = u64::from_le_bytes(*self.keys.get(usize::try_from(envelope.key_hash).ok()?)?);
        }
        Some(envelope)
    }
}

/// Returns the values of the bytes that the rows omit.
fn template(source: &[u8; ENVELOPE_BYTES]) -> [u8; ENVELOPE_BYTES] {
    let mut row = [0; ENVELOPE_BYTES];
    row[SHARED].copy_from_slice(&source[SHARED]);
    row
}

/// Encodes at least one envelope as a compact table.
pub(crate) fn encode(envelopes: impl Iterator<Item = Envelope> + Clone, origin: u8) -> Vec<u8> {
    let mut keys: Vec<u64> = envelopes.clone().map(|envelope| envelope.key_hash).collect();
    let count = keys.len();
    keys.sort_unstable();
    keys.dedup();
    // An index takes up to a quarter of a hash's bytes.
    if keys == [0] || keys.len() * 4 > count * 3 {
        keys.clear();
    }
    let to_row = |envelope: Envelope| {
        let key_hash = keys.binary_search(&envelope.key_hash).map_or(envelope.key_hash, |index| index as u64);
        Envelope { key_hash, ..envelope }.write()
    };
    let rows: Vec<[u8; ENVELOPE_BYTES]> = envelopes.map(to_row).collect();

    // Every row has at least one byte, so the stored size bounds the work of reading a table.
    let mut descriptor = template(&rows[0]);
    let varies = |at: &usize| *at == LENGTH_AT || rows.iter().any(|row| row[*at] != descriptor[*at]);
    let columns: Vec<usize> = (0..ENVELOPE_BYTES).filter(varies).collect();
    descriptor[..4].copy_from_slice(&columns.iter().map(|at| 1_u32 << at).sum::<u32>().to_le_bytes());
    descriptor[4..ORIGIN_AT].copy_from_slice(&(keys.len() as u32).to_le_bytes());
    descriptor[ORIGIN_AT] = origin;
    descriptor[LENGTH_AT..].copy_from_slice(&MARKER);

    let mut table = Vec::with_capacity(ENVELOPE_BYTES + keys.len() * KEY_BYTES + count * columns.len());
    table.extend(descriptor);
    table.extend(keys.iter().flat_map(|key| key.to_le_bytes()));
    for row in &rows {
        table.extend(columns.iter().map(|at| row[*at]));
    }
    table
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use weft_proto::v1::Event;

    use super::*;
    use crate::{Batch, COMPRESSIONS, Compression, HEADER_BYTES, Header, Limits, Packer, check};

    /// Packs an event for each key, time and time to live.
    fn standard(compression: Compression, events: &[(u16, i64, u32)]) -> Batch {
        let mut packer = Packer::new(Limits { compression, batch_bytes: usize::MAX, ..Limits::default() });
        for &(key, time_ms, ttl_s) in events {
            let data = vec![7; 200 + usize::from(key % 100)].into();
            let key = if key == 0 { String::new() } else { key.to_string() }.into();
            packer.push(&Event { key, data, time_ms, ttl_s, r#type: "t".into(), ..Event::default() }, 1).unwrap();
        }
        Batch::parse(packer.finish(Some((7, 3)), None).unwrap()).unwrap()
    }

    #[test]
    fn golden_table() {
        let envelope = |key_hash, time_delta_ms| Envelope { key_hash, time_delta_ms, ttl_s: 5, type_hash: 6, len: 44 };
        let envelopes = [envelope(9, 0), envelope(8, 1), envelope(9, 2)];
        let golden = [
            &[1, 1, 0x10, 0, 2, 0, 0, 0, 4, 0, 0, 0, 5, 0, 0, 0, 6, 0, 0, 0, 0xff, 0xff, 0xff, 0xff][..],
            &[8, 0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0],
            &[1, 0, 44, 0, 1, 44, 1, 2, 44],
        ]
        .concat();
        assert_eq!(encode(envelopes.into_iter(), 4), golden);
        let (mut table, bytes) = CompactTable::read(&golden, 3).unwrap();
        assert_eq!((table.origin(), bytes), (4, golden.len()));
        assert_eq!(std::iter::from_fn(|| table.next_after(0)).collect::<Vec<_>>(), envelopes);
    }

    #[test]
    fn golden_flag_exempts_a_batch_and_its_parts_from_the_limit_of_events() {
        let standard = standard(Compression::Lz4, &[(1, 1, 0); 50]);
        assert!(!standard.with_compact_table(4).fits(100));

        let limited = standard.with_compact_table(4 | crate::LIMITED_COMPRESSED);
        assert_eq!((limited.bytes()[HEADER_BYTES + ORIGIN_AT], limited.origin_codec()), (0x84, 4));
        assert!(limited.fits(100));
        assert!(Batch::parse(limited.parts(&[0..20, 30..50]).unwrap().remove(1)).unwrap().fits(100));
    }

    #[test]
    fn an_uncompressed_batch_keeps_its_table() {
        assert!(!standard(Compression::None, &[(1, 1, 0); 50]).with_compact_table(4).has_compact_table());
    }

    fn events() -> impl Strategy<Value = Vec<(u16, i64, u32)>> {
        let key_counts = prop_oneof![Just(1_u16), Just(5), Just(300), Just(60_000)];
        (key_counts, 1..3_u32)
            .prop_flat_map(|(keys, ttls)| prop::collection::vec((0..keys, 1..90_000_i64, 0..ttls), 1..700))
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 64,
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn reads_like_the_standard_table(events in events(), codec in 0..2_usize) {
            let standard = standard(COMPRESSIONS[codec], &events);
            let stored = standard.with_compact_table(4).bytes().clone();
            check(&stored).unwrap();
            let compact = Batch::parse(stored).unwrap();
            assert_eq!(compact.origin_codec(), 4);
            assert!(compact.envelopes().eq(standard.envelopes()));
            assert_eq!(compact.envelopes().nth(3), standard.envelopes().nth(3));
            assert!(compact.records().unwrap().eq(standard.records().unwrap()));
            assert_eq!(compact.plain().unwrap().bytes(), standard.plain().unwrap().bytes());
            assert_eq!(compact.with_standard_table().unwrap().bytes(), standard.bytes());

            let runs = [0..1, compact.count() / 2..compact.count()];
            for (part, expected) in compact.parts(&runs).unwrap().into_iter().zip(standard.parts(&runs).unwrap()) {
                let part = Batch::parse(part).unwrap();
                assert_eq!(part.origin_codec(), 4);
                assert_eq!(part.with_standard_table().unwrap().bytes(), &expected);
            }
        }

        #[test]
        fn a_changed_table_is_rejected_or_whole(change in 1..=255_u8) {
            let events: Vec<_> = (0..12).map(|index| (index % 3, i64::from(index), 0)).collect();
            let compact = standard(Compression::Lz4, &events).with_compact_table(0);
            for at in HEADER_BYTES..compact.bytes().len() {
                let mut bytes = compact.bytes().to_vec();
                bytes[at] ^= change;
                if let Ok(batch) = Batch::parse(bytes.clone().into()) {
                    assert!(!batch.has_compact_table() || batch.with_standard_table().is_err(), "the CRC is verified");
                }
                let header = Header { body_crc: crc32c::crc32c(&bytes[HEADER_BYTES..]), ..*compact.header() };
                let Ok(batch) = Batch::parse(header.replace_in(bytes.into())) else { continue };
                check(batch.with_standard_table().unwrap().bytes()).unwrap();
                assert!(batch.records().map_or(12, Iterator::count) == 12);
            }
        }
    }
}
