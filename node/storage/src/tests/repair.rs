//! Damage is found and remembered, hides only the batches that it has hit, and ends with a replacement.

use weft_cluster_base::Feature;
use weft_common::rng::SeededRng;

use super::*;

const EVENTS: u64 = 40;

pub(super) fn stored(offset: u64) -> Bytes {
    joined(batch(partition(4), offset, 300))
}

/// Checkpoints the group's segments at log index 1.
pub(super) async fn checkpoint(storage: &Storage) {
    let replica = Arc::new(Replica::default());
    storage.register(GROUP, replica.clone());
    replica.set(at(1, 1), b"state", &storage.segments(GROUP));
    storage.checkpoint().await.unwrap();
}

/// Returns a disk with several segments, a checkpoint at index 1 and a log up to index 2.
pub(super) fn filled_disk() -> MemoryDisk {
    let disk = MemoryDisk::default();
    run_process(&disk, &small(), async |storage, _, _| {
        storage.require_level(Feature::RangeRepair.level());
        let log = storage.create_group(GROUP, 1).await.unwrap();
        append(&log, (0..3).map(|index| entry(1, index, b"entry")).collect()).await.unwrap();
        for base in 0..EVENTS {
            let (header, body) = batch(partition(4), base, 300);
            storage.segments(GROUP).append(partition(4), Offset(base), header, body).unwrap();
        }
        checkpoint(&storage).await;
    });
    disk
}

pub(super) fn files_named(disk: &MemoryDisk, part: &str) -> Vec<PathBuf> {
    disk.files().into_iter().filter(|path| path.to_string_lossy().contains(part)).collect()
}

/// Returns the offsets that cannot be read, and checks the others.
async fn missing_offsets(storage: &Storage) -> Vec<u64> {
    let mut missing = Vec::new();
    let mut next = 0;
    while next < EVENTS {
        match storage.segments(GROUP).read_intact(partition(4), Offset(next), 1_000).await.unwrap() {
            StoredRange::Batches(batches) => {
                let end = next + batches.len() as u64;
                assert_eq!(batches, Vec::from_iter((next..end).map(stored)));
                next = end;
            }
            StoredRange::MissingBelow(end) => missing.extend(std::mem::replace(&mut next, end)..end),
        }
    }
    missing
}

#[test]
fn flipped_bits_hide_exactly_their_batches() {
    let disk = filled_disk();
    let path = &files_named(&disk, ".seg")[0];
    let whole = disk.bytes(path).unwrap();
    let batch_bytes = stored(0).len() as u64;
    let mut rng = SeededRng::new(1);
    // Every byte of a header, and the start of the body.
    for byte in 0..HEADER_BYTES as u64 + 8 {
        let disk = filled_disk();
        let hit: Vec<u64> = (0..whole.len() as u64 / batch_bytes).filter(|_| rng.below(3) == 0).collect();
        hit.iter().for_each(|offset| disk.flip_bit(path, offset * batch_bytes + byte, rng.below(8) as u8));
        assert_eq!(
            run_process(&disk, &small(), async |storage, _, _| missing_offsets(&storage).await),
            hit,
            "byte {byte}"
        );
    }
}

#[test]
fn a_replacement_is_verified_and_survives_a_crash() {
    let disk = filled_disk();
    let last = files_named(&disk, ".seg").pop().unwrap();
    disk.corrupt(&last, Vec::clear);
    run_process(&disk, &small(), async |storage, _, _| {
        let segments = storage.segments(GROUP);
        let (header, body) = batch(partition(4), EVENTS, 300);
        segments.append(partition(4), Offset(EVENTS), header, body).unwrap();
        let damaged = segments.damaged().remove(0);
        assert_eq!(damaged.offsets.end, EVENTS, "a damaged segment takes no batches");

        let mut replacement = segments.replacement(&damaged).unwrap();
        let mut corrupt = stored(damaged.offsets.start).to_vec();
        corrupt[200] ^= 1;
        for wrong in [stored(0), stored(EVENTS), corrupt.into()] {
            assert!(replacement.append(vec![wrong]).await.is_err());
        }
        for offset in damaged.offsets {
            assert!(!replacement.is_identical());
            replacement.append(vec![stored(offset)]).await.unwrap();
        }
        assert!(replacement.is_identical() && replacement.install(false));
        assert!(storage.damaged_groups().is_empty());
        checkpoint(&storage).await;
    });
    disk.crash(Crash::LoseAll);
    run_process(&disk, &small(), async |storage, _, _| assert!(missing_offsets(&storage).await.is_empty()));
}

#[test]
fn the_scrub_resumes_and_its_findings_survive_a_restart() {
    let disk = filled_disk();
    let files = files_named(&disk, ".seg");
    disk.flip_bit(files.last().unwrap(), 200, 0);
    // Each process stops as soon as it has read a second segment, so it completes one.
    let config = StorageConfig { scrub_bytes_per_second: ByteSize::kib(64), ..small() };
    for _ in &files {
        run_process(&disk, &config, async |storage, _, _| {
            while storage.metrics().scrubbed_bytes.get() <= config.segment_bytes.0 && first_damage(&storage).is_none() {
                tokio::task::yield_now().await;
            }
            storage.close().await;
        });
    }
    let config = StorageConfig { scrub_bytes_per_second: ByteSize::b(0), ..small() };
    assert!(run_process(&disk, &config, async |storage, _, _| first_damage(&storage)).is_some());
}

#[test]
fn the_audit_finds_a_deleted_segment_that_is_still_open() {
    let disk = filled_disk();
    run_process(&disk, &small(), async |storage, _, _| {
        assert!(missing_offsets(&storage).await.is_empty());
        may_block(|| disk.remove(&files_named(&disk, ".seg")[1])).unwrap();
        audit::round(&storage.inner, Default::default()).await;
        assert_eq!(storage.damaged_groups(), [GROUP]);
        assert!(missing_offsets(&storage).await.is_empty(), "the open file can supply the repair");
    });
}

#[test]
fn the_audit_writes_other_deleted_files_again() {
    struct Idle(Segments);
    impl Checkpointed for Idle {
        fn freeze(&self, force: bool) -> Option<FrozenReplica> {
            force.then(|| FrozenReplica { at: at(1, 1), state: "state".into(), extents: self.0.extents() })
        }
        fn checkpointed(&self, _: LogPosition) {}
    }

    for part in [".wal", ".snap", "MANIFEST", "FORMAT", "HEAD"] {
        let disk = filled_disk();
        run_process(&disk, &small(), async |storage, _, _| {
            storage.require_level(Feature::RecordedFiles.level());
            storage.register(GROUP, Arc::new(Idle(storage.segments(GROUP))));
            let log = storage.log(GROUP).unwrap();
            files_named(&disk, part).iter().for_each(|path| may_block(|| disk.remove(path)).unwrap());
            append(&log, vec![entry(1, 3, b"before")]).await.unwrap();
            audit::round(&storage.inner, Default::default()).await;
            append(&log, vec![entry(1, 4, b"after")]).await.unwrap();
            drop(storage.inner.checkpoint_lock.lock().await);
        });
        disk.crash(Crash::LoseAll);
        run_process(&disk, &small(), async |storage, recovered, _| {
            assert!(recovered[0].fenced.is_none() && recovered[0].checkpoint.is_some(), "{part}: {recovered:?}");
            assert_eq!(storage.log(GROUP).unwrap().state().last, Some(at(1, 4)), "{part}");
        });
    }
}

#[test]
fn the_directory_of_a_dropped_partition_is_removed() {
    for restarts in [false, true] {
        let disk = filled_disk();
        let dir = files_named(&disk, ".seg")[0].parent().unwrap().to_owned();
        let config = StorageConfig { scrub_bytes_per_second: ByteSize::b(0), ..small() };
        run_process(&disk, &config, async |storage, _, _| {
            storage.segments(GROUP).drop_partition(partition(4)).unwrap();
            for _ in 0..if restarts { 1 } else { 3 } {
                checkpoint(&storage).await;
            }
        });
        assert_eq!(may_block(|| disk.exists(&dir)), restarts);
        run_process(&disk, &config, async |_, _, _| assert!(!may_block(|| disk.exists(&dir))));
    }
}
