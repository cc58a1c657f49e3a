//! Seeking by event time.

use super::*;

/// Appends batches of one event each that are larger than a block of the index.
fn append(segments: &Segments, first: u64, times_ms: &[i64]) {
    for (base, &max_time_ms) in (first..).zip(times_ms) {
        let (header, body) = batch(partition(0), base, 40 << 10);
        let header = weft_batch::Header { max_time_ms, ..weft_batch::Header::read(&header).unwrap() };
        segments.append(partition(0), Offset(base), Bytes::copy_from_slice(&header.write()), body).unwrap();
    }
}

#[test]
fn finds_times_in_reopened_segments_and_in_unwritten_batches() {
    let disk = MemoryDisk::default();
    let config = StorageConfig { segment_bytes: ByteSize::kib(130), ..small() };
    run_process(&disk, &config, async |storage, _, _| {
        storage.create_group(GROUP, 1).await.unwrap();
        let replica = Arc::new(Replica::default());
        storage.register(GROUP, replica.clone());
        let segments = storage.segments(GROUP);
        append(&segments, 0, &[20, 40, 10, 30]);
        replica.set(at(1, 4), b"state", &segments);
        storage.checkpoint().await.unwrap();
    });
    run_process(&disk, &config, async |storage, _, _| {
        let segments = storage.segments(GROUP);
        append(&segments, 4, &[50]);
        let cases =
            [(0, 5, Some(0)), (0, 21, Some(1)), (2, 21, Some(3)), (0, 41, Some(4)), (0, 51, None), (5, 5, None)];
        for (from, time_ms, expected) in cases {
            let found = segments.seek_time(partition(0), Offset(from), time_ms).await.unwrap();
            assert_eq!(found, expected.map(Offset), "from {from} at {time_ms}");
        }
    });
}
