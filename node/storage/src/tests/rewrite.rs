//! Segment rewrites for log compaction, with crashes and concurrent reads.

use std::collections::BTreeSet;

use weft_batch::Header;

use super::trim::{ends, fill};
use super::*;

const PART: u32 = 0;

/// Large segments, so that only `fill` rolls them, and no scrub, which would pin the file that it reads.
fn config() -> StorageConfig {
    StorageConfig { segment_bytes: ByteSize::mib(1), scrub_bytes_per_second: ByteSize::b(0), ..small() }
}

/// Rewrites the segments that start before `below`, keeping only the offsets in `left`. Each event has its own batch.
pub(super) async fn compact_to(segments: &Segments, below: u64, join_bytes: u64, left: &[u64]) {
    let left: BTreeSet<u64> = left.iter().copied().collect();
    let retain = move |batch: &Batch| Ok(Vec::from_iter(left.contains(&batch.header().base_offset).then_some(0..1)));
    rewrite(segments, below, join_bytes, Arc::new(retain)).await;
}

async fn rewrite(segments: &Segments, below: u64, join_bytes: u64, retain: RetainFilter) {
    let partition = partition(PART);
    let below = Offset(below);
    let snapshots = segments.snapshots();
    let rewrite =
        Rewrite { partition, from: Offset(0), below, retain, join_bytes, bytes_per_second: u64::MAX, snapshots };
    assert!(segments.rewrite(&rewrite).await.unwrap(), "no snapshot was installed");
}

async fn offsets(segments: &Segments) -> Vec<u64> {
    let stored = segments.read(partition(PART), Offset(0), 1 << 20).await.unwrap();
    for batch in &stored {
        let base = Header::read(batch).unwrap().base_offset;
        assert_eq!(*batch, joined(self::batch(partition(PART), base, 400)), "the batch is unchanged");
    }
    stored.iter().map(|batch| Header::read(batch).unwrap().base_offset).collect()
}

/// A replica that applies nothing, so it has a new state only after its files were rewritten.
struct Idle(Segments);

impl Checkpointed for Idle {
    fn freeze(&self, force: bool) -> Option<FrozenReplica> {
        force.then(|| FrozenReplica { at: at(1, 8), state: Bytes::from_static(b"again"), extents: self.0.extents() })
    }
    fn checkpointed(&self, _: LogPosition) {}
}

#[test]
fn a_crash_leaves_the_old_files_or_the_new_ones() {
    for seed in 0..20 {
        let disk = MemoryDisk::default();
        let files = || disk.files().iter().filter(|path| path.extension().is_some_and(|end| end == "seg")).count();
        run_process(&disk, &config(), async |storage, _, _| {
            storage.create_group(GROUP, 1).await.unwrap();
            let replica = Arc::new(Replica::default());
            storage.register(GROUP, replica.clone());
            let segments = storage.segments(GROUP);
            fill(&segments, 0..8);
            replica.set(at(1, 8), b"all", &segments);
            storage.checkpoint().await.unwrap();
            compact_to(&segments, 6, 0, &[2, 5]).await;
            assert_eq!((offsets(&segments).await, ends(&segments)), (vec![2, 5, 6, 7], vec![3, 6, 8]));
            assert_eq!(files(), 6, "old files remain while a checkpoint refers to them");
        });
        disk.crash(Crash::Some(seed));
        run_process(&disk, &config(), async |storage, recovered, _| {
            assert_eq!(recovered[0].fenced, None);
            let segments = storage.segments(GROUP);
            assert_eq!(offsets(&segments).await, (0..8).collect::<Vec<_>>());
            assert_eq!(files(), 4, "no checkpoint refers to the new files");
            storage.register(GROUP, Arc::new(Idle(segments.clone())));
            compact_to(&segments, 6, 0, &[2, 5]).await;
            storage.checkpoint().await.unwrap();
            assert_eq!(files(), 6, "the manifest before it may be needed");
            storage.checkpoint().await.unwrap();
            assert_eq!(files(), 3);
        });
        disk.crash(Crash::Some(seed));
        run_process(&disk, &config(), async |storage, recovered, _| {
            assert_eq!(recovered[0].fenced, None);
            let segments = storage.segments(GROUP);
            assert_eq!((offsets(&segments).await, ends(&segments)), (vec![2, 5, 6, 7], vec![3, 6, 8]));
            fill(&segments, 8..10);
            compact_to(&segments, 8, u64::MAX, &[2, 7]).await;
            assert_eq!((offsets(&segments).await, ends(&segments)), (vec![2, 7, 8, 9], vec![8, 10]));
        });
    }
}

#[test]
fn rewrite_does_not_restore_trimmed_segments() {
    let disk = MemoryDisk::default();
    run_process(&disk, &config(), async |storage, _, _| {
        storage.create_group(GROUP, 1).await.unwrap();
        let segments = storage.segments(GROUP);
        fill(&segments, 0..8);
        let trimming = segments.clone();
        let retain = move |batch: &Batch| {
            trimming.trim(partition(PART), Offset(2)).unwrap();
            Ok(Vec::from_iter((batch.header().base_offset % 2 == 1).then_some(0..1)))
        };
        rewrite(&segments, 6, u64::MAX, Arc::new(retain)).await;
        assert_eq!(ends(&segments), [6, 8]);
        assert_eq!(segments.read(partition(PART), Offset(2), 1 << 20).await.unwrap().len(), 4, "3, 5, 6 and 7");
    });
}
