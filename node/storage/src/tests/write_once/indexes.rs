//! Index files of segments that refer to a body file.

use super::*;
use crate::tests::indexes::{cost, fuzz_file};

fn large_segments() -> StorageConfig {
    StorageConfig { segment_bytes: ByteSize::mib(4), write_once_bytes_min: ByteSize::kib(8), ..config() }
}

/// Commits entries with a large and a small batch each, and stores the index.
async fn commit_mixed(shard: &mut Shard, count: u8) -> Vec<Vec<Published>> {
    let entries: Vec<_> = (0..count).map(|fill| vec![published(0, fill, 9_000), published(0, fill, 7_000)]).collect();
    for batches in &entries {
        shard.commit(batches).await;
    }
    shard.checkpoint().await;
    indexer::round(&shard.storage.inner).await;
    entries
}

#[test]
fn references_are_loaded_from_the_index_and_verified_by_the_scrub() {
    let disk = MemoryDisk::default();
    let mut entries = Vec::new();
    for count in [60, 1, 5, 0] {
        run_process(&disk, &large_segments(), async |storage, recovered, _| {
            let mut shard = Shard::open(storage, 5).await;
            shard.resume(&recovered, &entries);
            let read = async { drop(shard.segments.read(partition(0), Offset(70), 1).await.unwrap()) };
            assert!(cost(&disk, read).await < 120 << 10);
            entries.extend(commit_mixed(&mut shard, count).await);
            indexer::limit_memory(&shard.storage.inner, 0);
            assert!(shard.storage.metrics().index_memory_bytes.get() < 200);
            shard.checkpoint().await;
            shard.verify(&entries, "after unloading").await;
        });
    }

    disk.flip_bit(&files_with(&disk, "seg")[0], 5, 0);
    run_process(&disk, &large_segments(), async |storage, _, _| {
        let files = Arc::clone(storage.segments(GROUP).files().unwrap());
        let segment = files.live().remove(0);
        let verified = may_block(|| segment.verify(&files, segment::Extent::default(), segment.written(), 1));
        assert!(verified.is_err_and(|error| error.to_string().contains("a reference is invalid")));
    });
}

#[test]
fn the_scrub_verifies_references_that_are_still_in_memory() {
    let disk = MemoryDisk::default();
    run_process(&disk, &large_segments(), async |storage, _, _| {
        let mut shard = Shard::open(storage, 5).await;
        // In the second round, the new references follow unloaded ones.
        for _ in 0..2 {
            commit_mixed(&mut shard, 2).await;
            let files = Arc::clone(shard.segments.files().unwrap());
            let segment = files.live().remove(0);
            let verify = || may_block(|| segment.verify(&files, segment::Extent::default(), segment.written(), 1));
            let path = files_with(&disk, "seg").remove(0);
            let last = disk.bytes(&path).unwrap().windows(4).rposition(|it| it == b"WREF").unwrap();
            for at in last..last + crate::segment_layout::REFERENCE_BYTES {
                disk.flip_bit(&path, at as _, 0);
                assert!(verify().is_err(), "byte {at}");
                disk.flip_bit(&path, at as _, 0);
                verify().unwrap();
            }
            indexer::limit_memory(&shard.storage.inner, 0);
        }
    });
}

#[test]
fn fuzz_index_files() {
    let disk = MemoryDisk::default();
    run_process(&disk, &large_segments(), async |storage, _, _| {
        let mut shard = Shard::open(storage, 5).await;
        commit_mixed(&mut shard, 3).await;
        golden("segment-index-with-references", &disk.bytes(&files_with(&disk, "idx")[0]).unwrap());
        fuzz_file(&disk, &shard.segments, "idx", |files, segment| {
            segment.load_times(&files.files).ok();
            let mut read = Vec::new();
            segment.read(files, Offset(4), &mut (1 << 20), &mut read).unwrap();
            assert!(read == shard.stored[0].0[4..], "no index file changes the result of a read");
        });
    });
}
