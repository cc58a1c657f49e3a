//! Tests of record batches: round trips, each codec, compression bombs and fuzzing.

use std::io::Write;

use bytes::BytesMut;
use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};
use proptest::prelude::*;

use super::*;

const BYTES_MAX: usize = 256 << 10;
/// More than the state of any codec.
const CODEC_STATE_BYTES: u64 = 256 << 10;

/// A record's timestamp, key, value and headers.
type OwnedRecord = (i64, Option<Vec<u8>>, Option<Vec<u8>>, Vec<(String, Option<Vec<u8>>)>);

fn write(records: &[OwnedRecord], producer: Option<BatchProducer>) -> Vec<u8> {
    let mut out = BytesMut::new();
    let mut writer = BatchWriter::new(&mut out, 0);
    for (timestamp, key, value, headers) in records {
        let headers: Vec<_> =
            headers.iter().map(|(name, value)| RecordHeader { name, value: value.as_deref() }).collect();
        writer.push(*timestamp, key.as_deref(), value.as_deref(), &headers);
    }
    writer.finish(producer);
    out.to_vec()
}

fn read(mut bytes: &[u8]) -> Result<Vec<OwnedRecord>, RecordsError> {
    let block = RecordBatch::read(&mut bytes)?.decompress(BYTES_MAX)?;
    let owned = |record: Record<'_>| {
        let headers = record.headers.map(|header| (header.name.to_owned(), header.value.map(<[u8]>::to_vec))).collect();
        (record.timestamp, record.key.map(<[u8]>::to_vec), record.value.map(<[u8]>::to_vec), headers)
    };
    block.records().map(|record| record.map(owned)).collect()
}

fn sample(count: i64) -> Vec<OwnedRecord> {
    let record = |index: i64| {
        let value = format!("value {index} ").repeat(8).into_bytes();
        (1_000 - index, Some(b"key".to_vec()), Some(value), vec![("header".to_owned(), None)])
    };
    (0..count).map(record).collect()
}

/// Corrects a batch's length and CRC.
fn sealed(mut batch: Vec<u8>) -> Vec<u8> {
    let length = (batch.len() - at::LEADER_EPOCH) as i32;
    batch[at::LENGTH..at::LEADER_EPOCH].copy_from_slice(&length.to_be_bytes());
    let crc = crc_fast::crc32_iscsi(&batch[at::ATTRIBUTES..]);
    batch[at::CRC..at::ATTRIBUTES].copy_from_slice(&crc.to_be_bytes());
    batch
}

fn with_payload(batch: &[u8], codec: Codec, payload: &[u8]) -> Vec<u8> {
    let mut batch = [&batch[..BATCH_HEADER_BYTES], payload].concat();
    batch[at::ATTRIBUTES + 1] = codec as u8;
    sealed(batch)
}

/// Compresses bytes in each of the formats that clients use.
fn compressed(plain: &[u8]) -> Vec<(Codec, Vec<u8>)> {
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(plain).unwrap();

    let snappy = |block: &[u8]| snap::raw::Encoder::new().compress_vec(block).unwrap();
    let mut snappy_java = b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01".to_vec();
    for block in plain.chunks(32 << 10).map(snappy) {
        snappy_java.extend((block.len() as u32).to_be_bytes());
        snappy_java.extend(block);
    }

    let lz4 = |info: FrameInfo| {
        let mut encoder = FrameEncoder::with_frame_info(info, Vec::new());
        encoder.write_all(plain).unwrap();
        encoder.finish().unwrap()
    };
    let small_blocks = || FrameInfo::new().block_size(BlockSize::Max64KB);
    let all_options =
        small_blocks().block_checksums(true).content_checksum(true).content_size(Some(plain.len() as u64));

    // Unless it is small, this frame has no content size, like Java's, and asks for a window of 128 MiB.
    let mut zstd_stream = zstd::stream::encode_all(plain, 1).unwrap();
    let has_window_descriptor = zstd_stream[4] & 0b0010_0000 == 0;
    assert!(has_window_descriptor || plain.len() < 128 << 10, "only a small input becomes a single segment");
    if has_window_descriptor {
        zstd_stream[5] = 17 << 3;
    }
    vec![
        (Codec::Gzip, gzip.finish().unwrap()),
        (Codec::Snappy, snappy(plain)),
        (Codec::Snappy, snappy_java),
        (Codec::Lz4, lz4(small_blocks())),
        (Codec::Lz4, lz4(all_options.block_mode(BlockMode::Linked))),
        (Codec::Lz4, lz4(FrameInfo::new().block_size(BlockSize::Max4MB))),
        (Codec::Zstd, zstd::bulk::compress(plain, 1).unwrap()),
        (Codec::Zstd, zstd_stream),
    ]
}

#[test]
fn writes_the_layout_of_the_specification() {
    let producer = BatchProducer { id: 7, epoch: 1, base_sequence: 2 };
    let headers = vec![("h".to_owned(), None)];
    let batch =
        write(&[(5, None, Some(b"v".to_vec()), headers), (4, Some(Vec::new()), None, Vec::new())], Some(producer));
    let expected = [
        &0_i64.to_be_bytes()[..],
        &67_i32.to_be_bytes(),
        &(-1_i32).to_be_bytes(),
        &[2],
        &crc_fast::crc32_iscsi(&batch[21..]).to_be_bytes(),
        &0_i16.to_be_bytes(),
        &1_i32.to_be_bytes(),
        &5_i64.to_be_bytes(),
        &5_i64.to_be_bytes(),
        &7_i64.to_be_bytes(),
        &1_i16.to_be_bytes(),
        &2_i32.to_be_bytes(),
        &2_i32.to_be_bytes(),
        &[20, 0, 0, 0, 1, 2, b'v', 2, 2, b'h', 1],
        &[12, 0, 1, 2, 0, 1, 0],
    ];
    assert_eq!(batch, expected.concat());
    assert_eq!(RecordBatch::read(&mut &batch[..]).unwrap().producer, Some(producer));
}

#[test]
fn skipped_offsets_count_towards_the_last_offset() {
    let mut out = BytesMut::new();
    append_empty_batch(10, 4, &mut out);
    let mut writer = BatchWriter::new(&mut out, 15);
    writer.skip();
    writer.push(1, None, None, &[]);
    writer.skip();
    writer.finish(None);

    let mut bytes = &out[..];
    for expected in [(10, 4, vec![]), (15, 2, vec![16])] {
        let batch = RecordBatch::read(&mut bytes).unwrap();
        let block = batch.decompress(BYTES_MAX).unwrap();
        let offsets: Vec<i64> = block.records().map(|record| record.unwrap().offset).collect();
        assert_eq!((batch.base_offset, batch.last_offset_delta, offsets), expected);
    }
}

#[test]
fn rejects_damaged_batches() {
    let batch = write(&sample(2), None);
    let patched = |position: usize, bytes: &[u8]| {
        let mut batch = batch.clone();
        batch[position..position + bytes.len()].copy_from_slice(bytes);
        batch
    };
    for (damaged, expected) in [
        (batch[..batch.len() - 1].to_vec(), RecordsError::Truncated),
        (patched(at::LENGTH, &(-1_i32).to_be_bytes()), RecordsError::Truncated),
        (patched(at::LENGTH, &5_i32.to_be_bytes()), RecordsError::Truncated),
        (patched(at::MAGIC, &[1]), RecordsError::Magic(1)),
        (sealed(patched(at::ATTRIBUTES, &[0, 5])), RecordsError::UnknownCodec(5)),
        (sealed(patched(at::ATTRIBUTES, &[0, 1])), RecordsError::Compression(Codec::Gzip)),
        (sealed(patched(at::COUNT, &1_i32.to_be_bytes())), RecordsError::Count),
        (sealed(patched(at::COUNT, &i32::MAX.to_be_bytes())), RecordsError::Count),
        (sealed(patched(at::COUNT, &(-1_i32).to_be_bytes())), RecordsError::Count),
        (sealed(patched(batch.len() - 1, &[2])), RecordsError::Record(1)),
    ] {
        assert_eq!(read(&damaged), Err(expected));
    }
    assert!(matches!(read(&patched(BATCH_HEADER_BYTES + 9, b"x")), Err(RecordsError::Crc { .. })));
}

#[test]
fn reads_every_codec_up_to_the_exact_limit() {
    let records = sample(1_500);
    let batch = write(&records, None);
    let plain = &batch[BATCH_HEADER_BYTES..];
    assert!(plain.len() > 128 << 10, "the records span several blocks");
    for (codec, payload) in compressed(plain) {
        assert!(read(&with_payload(&batch, codec, &payload)).unwrap() == records, "{codec}");
        assert!(codec.decompress(&payload, plain.len()).unwrap() == plain, "{codec}");
        assert_eq!(codec.decompress(&payload, plain.len() - 1).err(), Some(RecordsError::TooLarge(plain.len() - 1)));
        assert_eq!(
            codec.decompress(&payload[..payload.len() / 2], BYTES_MAX).err(),
            Some(RecordsError::Compression(codec))
        );
    }
}

#[test]
fn reads_lz4_blocks_without_compression() {
    let frame = b"\x04\x22\x4d\x18\x60\x40\x82\x02\0\0\x80ab\x01\0\0\x80c\0\0\0\0";
    assert_eq!(Codec::Lz4.decompress(frame, 3).unwrap(), b"abc");
    assert_eq!(Codec::Lz4.decompress(frame, 2), Err(RecordsError::TooLarge(2)));
}

#[test]
fn bombs_allocate_no_more_than_the_limit() {
    let mut bombs = compressed(&vec![0; 16 * BYTES_MAX]);
    // This block claims 4 GiB.
    bombs.push((Codec::Snappy, b"\xff\xff\xff\xff\x0f\0a".to_vec()));
    for (codec, bomb) in bombs {
        let decompress =
            || assert_eq!(codec.decompress(&bomb, BYTES_MAX).err(), Some(RecordsError::TooLarge(BYTES_MAX)));
        let allocated = allocation_counter::measure(decompress).bytes_total;
        assert!(allocated < BYTES_MAX as u64 + CODEC_STATE_BYTES, "{codec} allocated {allocated} bytes");
    }
}

#[test]
fn uncompressed_records_are_read_and_written_without_allocating() {
    let batch = write(&sample(100), None);
    let mut out = BytesMut::with_capacity(batch.len());
    let copy = || {
        let block = RecordBatch::read(&mut &batch[..]).unwrap().decompress(BYTES_MAX).unwrap();
        let mut writer = BatchWriter::new(&mut out, 0);
        for record in block.records() {
            let mut record = record.unwrap();
            writer.push(record.timestamp, record.key, record.value, record.headers.next().as_slice());
        }
        writer.finish(None);
    };
    assert_eq!(allocation_counter::measure(copy).count_total, 0);
    assert_eq!(out, batch);
}

#[test]
fn fuzz_record_batches() {
    let batch = write(&sample(3), None);
    let payloads = compressed(&batch[BATCH_HEADER_BYTES..]);
    let mut seeds: Vec<_> = payloads.iter().map(|(codec, payload)| with_payload(&batch, *codec, payload)).collect();
    seeds.extend(vec![batch; 4]);
    weft_fuzz::run(&seeds, |input| {
        let _ = read(input);
        // Without a valid CRC, a mutation would never reach the codecs and the records.
        if input.len() >= BATCH_HEADER_BYTES
            && let Ok(records) = read(&sealed(input.to_vec()))
        {
            assert_eq!(read(&write(&records, None)), Ok(records));
        }
    });
}

proptest! {
    #[test]
    fn records_survive_a_round_trip(
        records in prop::collection::vec(
            (any::<i64>(), any::<Option<Vec<u8>>>(), any::<Option<Vec<u8>>>(),
                prop::collection::vec(("[aé]{0,3}", any::<Option<Vec<u8>>>()), 0..3)),
            0..5,
        ),
    ) {
        prop_assert_eq!(read(&write(&records, None)), Ok(records));
    }
}
