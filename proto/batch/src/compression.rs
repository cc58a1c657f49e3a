//! Compresses the records of a batch as one block. The envelopes stay uncompressed.

use weft_proto::v1::Compression;

use crate::BatchError;

/// The compression algorithms that this build supports.
pub const COMPRESSIONS: [Compression; 2] = [Compression::Lz4, Compression::Zstd];

/// Zstandard's default level.
const ZSTD_LEVEL: i32 = 3;

/// Returns `None` if compression does not make the records smaller.
pub(crate) fn compress(compression: Compression, records: &[u8]) -> Option<Vec<u8>> {
    let block = match compression {
        Compression::None => return None,
        Compression::Lz4 => lz4_flex::block::compress(records),
        // Zstandard fails only when out of memory. The records then stay uncompressed.
        Compression::Zstd => zstd::bulk::compress(records, ZSTD_LEVEL).ok()?,
    };
    (block.len() < records.len()).then_some(block)
}

/// Decompresses `block` into `records`, which the caller sizes from the envelopes. Sizes declared in the block cannot
/// increase memory use, because `records` is also Zstandard's window.
///
/// # Errors
/// `Decompress` if the block is malformed or does not fill `records` exactly.
pub(crate) fn decompress(compression: Compression, block: &[u8], records: &mut [u8]) -> Result<(), BatchError> {
    let filled = match compression {
        Compression::None => Err("they are not compressed".to_owned()),
        Compression::Lz4 => lz4_flex::block::decompress_into(block, records).map_err(|error| error.to_string()),
        Compression::Zstd => zstd::bulk::decompress_to_buffer(block, records).map_err(|error| error.to_string()),
    };
    let filled = filled.map_err(BatchError::Decompress)?;
    if filled != records.len() {
        let message = format!("they have {filled} bytes, but the envelopes specify {}", records.len());
        return Err(BatchError::Decompress(message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;
    use weft_proto::v1::Event;

    use super::*;
    use crate::{BATCH_BYTES_MAX, Batch, EVENT_BYTES_MAX, Envelope, HEADER_BYTES, Header, Limits, Packer, check};

    /// A batch that every later version must be able to read. It also appears in docs/reference/client-protocol.md.
    const GOLDEN: &str = "900000001b84ab91a893c1e001010000000000000000000000000000000000000100000000000000\
         00000000000000000000000000000000010000000000000001000000000000000000000000000000\
         00000000000000000000000000000000000000000000000000000000000000000000000000000000\
         000000002c0000006f12287765667404000e506566744001";

    fn event(data: impl Into<Bytes>) -> Event {
        Event { data: data.into(), time_ms: 1, ..Event::default() }
    }

    fn packed(compression: Compression, events: &[Event]) -> Bytes {
        let mut packer = Packer::new(Limits { compression, ids_alone: true, ..Limits::default() });
        events.iter().for_each(|event| packer.push(event, 1).unwrap());
        packer.finish(Some((7, 3)), None).unwrap()
    }

    /// Builds a batch with valid CRCs around arbitrary contents.
    fn forged(compression: Compression, lens: &[usize], block: &[u8]) -> Bytes {
        let rows = lens.iter().map(|len| Envelope { len: *len as u32, ..Envelope::default() }.write());
        let body = [rows.flatten().collect::<Vec<u8>>(), block.to_vec()].concat();
        let header = Header {
            len: (HEADER_BYTES + body.len()) as u32,
            body_crc: crc32c::crc32c(&body),
            count: lens.len() as u32,
            compression,
            ..Header::read(&packed(Compression::Lz4, &[event("weft".repeat(10))])).unwrap()
        };
        [&header.write()[..], &body[..]].concat().into()
    }

    fn refused(compression: Compression, lens: &[usize], block: &[u8]) -> BatchError {
        Batch::parse(forged(compression, lens, block)).and_then(|batch| batch.plain()).unwrap_err()
    }

    #[test]
    fn reads_golden_lz4_batch() {
        let pairs = GOLDEN.as_bytes().chunks(2);
        let bytes: Vec<u8> =
            pairs.map(|pair| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap()).collect();
        assert_eq!(check(&bytes).unwrap().compression, Compression::Lz4);
        let batch = Batch::parse(bytes.into()).unwrap();
        assert_eq!(batch.decode(0).unwrap(), event("weft".repeat(10)));
        assert_eq!((batch.bytes().len(), batch.plain_len()), (144, 172));
    }

    #[test]
    fn a_frame_of_the_zstd_program_is_read() {
        let frame = b"\x28\xb5\x2f\xfd\x04\x58\x75\x00\x00\x40\x12\x28weft\x40\x01\x01\x00\x27\x5d\x11\xe7\xb9\x82\x90";
        let batch = Batch::parse(forged(Compression::Zstd, &[44], frame)).unwrap();
        assert_eq!(batch.bytes()[13], 2);
        assert_eq!(batch.decode(0).unwrap(), event("weft".repeat(10)));
    }

    #[test]
    fn compresses_only_if_smaller() {
        let noise: Vec<u8> = (0..500u64).flat_map(|it| crate::key_hash(&it.to_le_bytes()).to_le_bytes()).collect();
        let named = Event { id: "1".into(), ..event("weft".repeat(100)) };
        for compression in COMPRESSIONS {
            for event in [event("short"), event(noise.clone()), named.clone()] {
                let events = [event];
                assert_eq!(packed(compression, &events), packed(Compression::None, &events));
            }
            let many = vec![event("weft"); 1_000];
            let small = packed(compression, &many);
            let large = packed(Compression::None, &many);
            assert!(small.len() < large.len() - 5_000, "{} of {} bytes", small.len(), large.len());
            assert_eq!(check(&small).unwrap().compression, compression);
        }
    }

    #[test]
    fn rejects_decompression_bombs_and_corrupt_blocks() {
        for compression in COMPRESSIONS {
            let refused = |lens: &[usize], block: &[u8]| refused(compression, lens, block);
            // Zeros compress by a factor of hundreds or thousands.
            let bomb = compress(compression, &vec![0; BATCH_BYTES_MAX]).unwrap();
            assert!(bomb.len() < 40_000);
            assert!(matches!(refused(&[EVENT_BYTES_MAX; 2], &bomb), BatchError::TooLarge { .. }));
            assert!(matches!(refused(&[BATCH_BYTES_MAX], &bomb), BatchError::EventTooLarge { .. }));
            // The envelopes understate the size.
            assert!(matches!(refused(&[100], &bomb), BatchError::Decompress(_)));
            let short = compress(compression, &[0; 99]).unwrap();
            assert!(refused(&[50, 50], &short).to_string().contains("99 bytes"));
            assert!(matches!(refused(&[1], &[]), BatchError::Decompress(_)));
            let mut damaged = packed(compression, &[event("weft".repeat(10))]).to_vec();
            damaged[HEADER_BYTES + 30] ^= 1;
            assert!(matches!(Batch::parse(damaged.into()).unwrap().records(), Err(BatchError::BodyCrc { .. })));
        }
    }

    #[test]
    fn fuzz_blocks() {
        let texts = ["weft".repeat(500), (0..500).map(|number| format!("{number},")).collect()];
        let seeds =
            COMPRESSIONS.map(|how| texts.each_ref().map(|text| compress(how, text.repeat(2).as_bytes()).unwrap()));
        weft_fuzz::run(seeds.as_flattened(), |input| {
            COMPRESSIONS.into_iter().for_each(|compression| drop(decompress(compression, input, &mut [0; 4_000])));
        });
    }

    proptest! {
        #[test]
        fn compressed_batch_round_trips(
            compression in proptest::sample::select(&COMPRESSIONS[..]),
            words in proptest::collection::vec("[ab]{0,6}", 1..5),
            picks in proptest::collection::vec((any::<u8>(), 0usize..40), 1..60),
        ) {
            let text = |(word, times): &(u8, usize)| words[usize::from(*word) % words.len()].repeat(*times);
            let events: Vec<Event> = picks.iter().map(|pick| event(text(pick))).collect();
            let small = packed(compression, &events);
            let large = packed(Compression::None, &events);
            prop_assert!(small.len() <= large.len());
            check(&small).unwrap();
            let batch = Batch::parse(small).unwrap();
            prop_assert_eq!(batch.plain_len(), large.len());
            prop_assert_eq!(batch.plain().unwrap().bytes().clone(), large.clone());
            let envelopes: Vec<Envelope> = Batch::parse(large).unwrap().envelopes().collect();
            prop_assert_eq!(batch.envelopes().collect::<Vec<_>>(), envelopes);
            for (index, record) in batch.records().unwrap() {
                let event = batch.decode(index).unwrap();
                prop_assert_eq!(prost::Message::encode_to_vec(&event), record.to_vec());
                prop_assert_eq!(&event, &events[index as usize]);
            }
            let half = batch.count().div_ceil(2);
            let part = batch.parts(std::slice::from_ref(&(0..half))).unwrap().remove(0);
            check(&part).unwrap();
            let part = Batch::parse(part).unwrap();
            let found: Vec<Event> = (0..half).map(|place| part.decode(place).unwrap()).collect();
            prop_assert_eq!(&found[..], &events[..half as usize]);
        }

        #[test]
        fn noise_is_an_error_or_fills_the_records(
            compression in proptest::sample::select(&COMPRESSIONS[..]),
            lens in proptest::collection::vec(0usize..300, 1..4),
            block in proptest::collection::vec(any::<u8>(), 0..200),
        ) {
            let batch = Batch::parse(forged(compression, &lens, &block)).unwrap();
            if let Ok(records) = batch.records() {
                prop_assert_eq!(records.map(|(_, record)| record.len()).collect::<Vec<_>>(), lens);
            }
        }
    }
}
