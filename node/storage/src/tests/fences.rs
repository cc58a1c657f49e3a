//! A fence lasts only while its cause does, unless the log is lost. A fenced replica's segments outlive it.

use super::repair::{files_named, filled_disk, stored};
use super::*;

/// Runs a process that fills several journal files and takes checkpoints. Returns whether the group was fenced.
pub(super) fn run_busy(disk: &MemoryDisk, config: &StorageConfig) -> bool {
    run_process(disk, config, async |storage, recovered, _| {
        for replica in 0..4 {
            let other = storage.create_group(RaftGroup(9), replica).await.unwrap();
            append(&other, vec![entry(1, 0, &[7; 50_000])]).await.unwrap();
            storage.delete_group(RaftGroup(9)).await.unwrap();
            storage.checkpoint().await.unwrap();
        }
        recovered[0].fenced.is_some()
    })
}

fn assert_whole(disk: &MemoryDisk, last_index: u64) {
    run_process(disk, &small(), async |storage, recovered, _| {
        assert_eq!(recovered[0].fenced, None);
        assert_eq!(storage.log(GROUP).unwrap().state().last, Some(at(1, last_index)));
        assert_eq!(storage.segments(GROUP).read(partition(4), Offset(0), 1).await.unwrap(), [stored(0)]);
    });
}

#[test]
fn a_file_that_cannot_be_opened_once_loses_nothing() {
    for (part, fences) in [(".seg", false), (".snap", true)] {
        let disk = filled_disk();
        disk.set_denied(Some(part));
        assert_eq!(run_busy(&disk, &small()), fences, "{part}");
        disk.set_denied(None);
        assert_whole(&disk, 2);
    }
}

#[test]
fn an_unreadable_manifest_fails_the_start_and_a_missing_current_file_is_harmless() {
    let disk = filled_disk();
    run_busy(&disk, &small());
    disk.set_denied(Some("MANIFEST"));
    assert_eq!(open_error(&disk).kind(), io::ErrorKind::PermissionDenied);
    disk.set_denied(None);
    may_block(|| disk.remove(&files_named(&disk, "CURRENT")[0])).unwrap();
    assert_whole(&disk, 2);
}

#[test]
fn the_text_of_a_stored_fence_decides_only_if_an_earlier_release_stored_it() {
    let of_file = "open /old/shard-2/r1/t5-p4/00000000000000000000.seg: Permission denied";
    let cases = [
        (of_file, true, false),
        ("Input/output error (os error 5)", true, false),
        ("the leader's entry 3.4 contradicts the log", true, true),
        (of_file, false, true),
        ("Input/output error (os error 5)", false, true),
    ];
    for (reason, is_earlier, stays) in cases {
        let disk = filled_disk();
        run_process(&disk, &small(), async |storage, _, _| {
            storage.fence(GROUP, reason);
            storage.checkpoint().await.unwrap();
        });
        if is_earlier {
            for path in files_named(&disk, "MANIFEST") {
                let manifest: meta::Manifest =
                    envelope::unseal(&path, b"WEFTMANI", 1, &disk.bytes(&path).unwrap()).unwrap();
                missing::place(&disk, &path, &envelope::seal(b"WEFTMANI", 1, &manifest).unwrap());
            }
        }
        assert_eq!(run_busy(&disk, &small()), stays, "{reason}");
    }
}

#[test]
fn a_fence_stays_once_the_log_is_released_until_a_recovery_resets_it() {
    let disk = filled_disk();
    disk.set_denied(Some(".snap"));
    assert!(run_busy(&disk, &StorageConfig { checkpoint_bytes: ByteSize::kib(16), ..small() }));
    disk.set_denied(None);
    run_process(&disk, &small(), async |storage, recovered, _| {
        assert!(recovered[0].fenced.is_some(), "entry 2 was acknowledged");
        storage.reset_to_checkpoint(GROUP).await.unwrap();
    });
    assert_whole(&disk, 1);
}

#[test]
fn a_retired_replica_serves_ranges_until_it_is_released() {
    let disk = filled_disk();
    run_process(&disk, &small(), async |storage, _, _| {
        storage.retire_group(GROUP).await.unwrap();
        storage.create_group(GROUP, 2).await.unwrap();
    });
    run_busy(&disk, &small());
    run_process(&disk, &small(), async |storage, _, _| {
        let read = storage.read_retired(GROUP, partition(4), Offset(17), 1).await.unwrap();
        assert_eq!(read, StoredRange::Batches(vec![stored(17)]));
        storage.release_retired(GROUP);
        for _ in 0..3 {
            storage.checkpoint().await.unwrap();
        }
    });
    assert!(files_named(&disk, ".seg").is_empty());
}

#[test]
fn a_deleted_replica_frees_its_space_before_the_next_periodic_checkpoint() {
    let disk = filled_disk();
    run_process(&disk, &small(), async |storage, _, _| {
        storage.delete_group(GROUP).await.unwrap();
        let freed = async {
            while !may_block(|| files_named(&disk, ".seg")).is_empty() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), freed).await.expect("the segments are deleted");
    });
}

#[test]
fn a_journal_file_that_is_corrupted_under_a_running_process_is_replaced() {
    let config = StorageConfig { log_cache_bytes: ByteSize::mib(4), ..small() };
    let entries = vec![entry(1, 0, b"small"), entry(1, 1, &vec![7; 300_000])];
    // A stamp, a header, the directory, and a frame that is larger than one read.
    for byte in [3, 20, 70, 290_000] {
        let disk = MemoryDisk::default();
        run_process(&disk, &config, async |storage, _, _| {
            append(&storage.create_group(GROUP, 1).await.unwrap(), entries.clone()).await.unwrap();
            scrub::journal::verify(&storage.inner, u64::MAX).await;
            assert_eq!(storage.inner.journal.slots.intact().len(), 2);

            let path = files_named(&disk, ".wal").into_iter().max_by_key(|it| disk.bytes(it).unwrap().len()).unwrap();
            disk.flip_bit(&path, byte, 1);
            scrub::journal::verify(&storage.inner, u64::MAX).await;
            assert_eq!(
                storage
                    .inner
                    .journal
                    .slots
                    .intact()
                    .iter()
                    .find(|it| path.ends_with(slots::file_name(it.0)))
                    .map(|it| it.0),
                None
            );
            super::full::until(|| disk.bytes(&path).is_none()).await;
        });
        disk.crash(Crash::LoseAll);
        run_process(&disk, &config, async |storage, recovered, _| {
            assert_eq!(recovered[0].fenced, None);
            assert!(storage.log(GROUP).unwrap().read(0..2, 1 << 20).await.unwrap() == entries);
        });
    }
}
