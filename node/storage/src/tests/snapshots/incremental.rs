//! A transfer moves only the bytes that its receiver lacks, also after an interruption.

use super::*;
use crate::tests::repair::files_named;

type Content = Vec<(SegmentInfo, Bytes)>;

fn snapshot_of(disk: &MemoryDisk) -> Content {
    run_process(disk, &small(), async |storage, _, _| {
        let segments = storage.segments(GROUP);
        let (infos, _pin) = segments.manifest(segments.extents()).await.unwrap();
        content(&segments, &infos).await
    })
}

async fn stage(storage: &Storage, content: &Content) -> Staging {
    storage.segments(GROUP).stage(content.iter().map(|(info, _)| info.clone()).collect()).await.unwrap()
}

fn batch_bytes() -> usize {
    joined(batch(partition(0), 0, 700)).len()
}

/// Installs a snapshot and checks it after a power loss. Returns the number of batches that were received.
fn install(disk: &MemoryDisk, content: &Content, events: u64) -> usize {
    let bytes = run_process(disk, &small(), async |storage, _, _| {
        let mut staging = stage(&storage, content).await;
        let bytes = receive(&mut staging, content).await;
        staging.commit(at(2, events), Bytes::new()).await.unwrap();
        bytes
    });
    disk.crash(Crash::LoseAll);
    run_process(disk, &small(), async |storage, _, _| check(&storage.segments(GROUP), events).await);
    assert_eq!(files_named(disk, "received-"), Vec::<PathBuf>::new());
    bytes.div_ceil(batch_bytes())
}

/// Returns a disk whose process had received all files when the power failed.
fn interrupted(content: &Content, level: u32) -> MemoryDisk {
    let disk = source(1);
    run_process(&disk, &small(), async |storage, _, _| {
        storage.require_level(level);
        append(&storage.log(GROUP).unwrap(), vec![entry(1, 0, b"a")]).await.unwrap();
        receive(&mut stage(&storage, content).await, content).await;
    });
    disk.crash(Crash::LoseAll);
    disk
}

#[test]
fn only_missed_batches_are_received_whatever_the_segment_boundaries() {
    let earlier = snapshot_of(&source(14));
    let later = snapshot_of(&source(21));
    for kib in [1, 3, 4, 64] {
        for events in 0..=14 {
            let disk = source_with(events, &StorageConfig { segment_bytes: ByteSize::kib(kib), ..small() });
            assert_eq!(install(&disk, &earlier, 14), 2 * (14 - events as usize), "{kib} KiB, {events} events");
            assert_eq!(install(&disk, &later, 21), 2 * 7);
            assert!(kib != 4 || snapshot_of(&disk) == later, "equal boundaries must stay equal");
        }
    }
}

#[test]
fn a_prefix_with_other_contents_is_replaced() {
    let content = snapshot_of(&source(3));
    run_process(&source(0), &small(), async |storage, _, _| {
        let segments = storage.segments(GROUP);
        let other = Batch::parse(joined(batch(partition(0), 1, 700))).unwrap();
        let stamp = Stamp { topic: 5, partition: 0, base_offset: 0, term: 1, raft_index: 0, log_time_ms: 1 };
        segments.append(partition(0), Offset(0), other.stamp(stamp), other.body()).unwrap();

        let mut staging = stage(&storage, &content).await;
        let rest = rest(&mut staging, &content).unwrap();
        staging.write(rest).await.unwrap();
        assert!(staging.finish_file().await.is_err() && staging.replace_prefix().unwrap());
        receive(&mut staging, &content).await;
        staging.commit(at(2, 9), Bytes::new()).await.unwrap();
        check(&segments, 3).await;
    });
}

#[test]
fn the_next_attempt_continues_at_the_first_corrupt_batch() {
    let content = snapshot_of(&source(3));
    run_process(&source(0), &small(), async |storage, _, _| {
        for byte in (0..3 * batch_bytes()).step_by(3) {
            let mut corrupt = content[0].1.to_vec();
            corrupt[byte] ^= 1 << (byte % 8);
            let mut staging = stage(&storage, &content).await;
            staging.restart_file();
            assert!(staging.write(corrupt.into()).await.is_err(), "byte {byte}");
            drop(staging);
            assert_eq!(stage(&storage, &content).await.resume() as usize, byte - byte % batch_bytes());
        }
    });
}

#[test]
fn complete_files_survive_a_power_loss_from_level_5() {
    let earlier = snapshot_of(&source(14));
    let later = snapshot_of(&source(21));
    assert_eq!(install(&interrupted(&earlier, 4), &later, 21), 2 * 20);
    let disk = interrupted(&earlier, 5);
    weft_fuzz::golden("received-segment", &disk.bytes(&files_named(&disk, "received-")[0]).unwrap());
    assert_eq!(install(&disk, &later, 21), 2 * 7);
}

#[test]
fn a_truncated_marker_or_file_costs_only_that_file() {
    let content = snapshot_of(&source(14));
    for part in ["received-", ".v"] {
        for bytes in [0, 9, 26] {
            let disk = interrupted(&content, 5);
            disk.corrupt(&files_named(&disk, part)[1], |data| data.truncate(bytes));
            assert!((1..=5).contains(&install(&disk, &content, 14)));
        }
    }
}

#[test]
fn received_files_are_deleted_once_the_log_continues() {
    let disk = interrupted(&snapshot_of(&source(14)), 5);
    run_process(&disk, &small(), async |storage, _, _| {
        for index in [1, 2] {
            audit::round(&storage.inner, audit::AuditQueue::default()).await;
            may_block(|| storage.inner.files.sweep());
            assert_eq!(["received-", ".v"].map(|part| files_named(&disk, part).is_empty()), [index == 2; 2]);
            append(&storage.log(GROUP).unwrap(), vec![entry(1, index, b"b")]).await.unwrap();
        }
        check(&storage.segments(GROUP), 1).await;
    });
}

#[test]
fn a_replica_that_has_grown_during_the_transfer_is_not_switched() {
    let content = snapshot_of(&source(14));
    run_process(&source(1), &small(), async |storage, _, _| {
        let mut staging = stage(&storage, &content).await;
        receive(&mut staging, &content).await;
        fill(&storage.segments(GROUP), 1..2).await;
        assert!(staging.commit(at(2, 9), Bytes::new()).await.is_err());
        check(&storage.segments(GROUP), 2).await;
    });
}
