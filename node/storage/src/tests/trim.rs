//! Retention: dropping a partition's oldest segments.

use super::*;

const PART: u32 = 0;

pub(super) fn ends(segments: &Segments) -> Vec<u64> {
    segments.list(partition(PART)).iter().map(|segment| segment.end.0).collect()
}

/// Appends events with two in each segment.
pub(super) fn fill(segments: &Segments, events: Range<u64>) {
    for base in events {
        let (header, body) = batch(partition(PART), base, 400);
        let append = if base % 2 == 0 { Segments::append_to_new_segment } else { Segments::append };
        append(segments, partition(PART), Offset(base), header, body).unwrap();
    }
}

#[test]
fn trimmed_files_are_deleted_once_no_checkpoint_refers_to_them() {
    let disk = MemoryDisk::default();
    let part = partition(PART);
    // The scrub would pin the file that it reads.
    let config = StorageConfig { segment_bytes: ByteSize::mib(1), scrub_bytes_per_second: ByteSize::b(0), ..small() };
    let files = || disk.files().iter().filter(|path| path.extension().is_some_and(|end| end == "seg")).count();
    run_process(&disk, &config, async |storage, _, _| {
        storage.create_group(GROUP, 1).await.unwrap();
        let replica = Arc::new(Replica::default());
        storage.register(GROUP, replica.clone());
        let segments = storage.segments(GROUP);
        fill(&segments, 0..6);
        assert_eq!(ends(&segments), [2, 4, 6]);
        replica.set(at(1, 6), b"all", &segments);
        storage.checkpoint().await.unwrap();
        segments.trim(part, Offset(3)).unwrap();
        assert_eq!(ends(&segments), [4, 6], "only whole segments are trimmed");
        segments.trim(part, Offset(4)).unwrap();
        assert_eq!(segments.read(part, Offset(4), 0).await.unwrap(), [joined(batch(part, 4, 400))]);
        for _ in 0..5 {
            // The replica provides no new state, as on a full disk, so its last checkpoint still needs the files.
            storage.checkpoint().await.unwrap();
        }
        assert_eq!(files(), 3);
    });
    disk.crash(Crash::LoseAll);
    run_process(&disk, &config, async |storage, recovered, _| {
        assert_eq!(recovered[0].fenced, None);
        let replica = Arc::new(Replica::default());
        storage.register(GROUP, replica.clone());
        let segments = storage.segments(GROUP);
        assert_eq!(ends(&segments), [2, 4, 6], "the log is applied again");
        segments.trim(part, Offset(4)).unwrap();
        replica.set(at(1, 7), b"less", &segments);
        storage.checkpoint().await.unwrap();
        assert_eq!(files(), 3, "the manifest before it may be needed");
        storage.checkpoint().await.unwrap();
        assert_eq!(files(), 1);
        segments.trim(part, Offset(6)).unwrap();
        assert_eq!((ends(&segments), segments.bytes(part)), (vec![], 0));
        replica.set(at(1, 8), b"nothing", &segments);
        storage.checkpoint().await.unwrap();
    });
    disk.crash(Crash::LoseAll);
    run_process(&disk, &config, async |storage, recovered, _| {
        assert_eq!(recovered[0].fenced, None);
        let segments = storage.segments(GROUP);
        fill(&segments, 6..9);
        assert_eq!(ends(&segments), [8, 9], "offsets continue");
    });
}
