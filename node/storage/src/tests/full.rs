//! Full disks: blocked writes, rejected writes and released space.

use super::*;

pub(super) fn used(disk: &MemoryDisk) -> u64 {
    disk.files().iter().filter_map(|path| disk.bytes(path)).map(|bytes| bytes.len() as u64).sum()
}

fn journal_files(disk: &MemoryDisk) -> usize {
    disk.files().iter().filter(|path| path.extension().is_some_and(|extension| extension == "wal")).count()
}

/// Waits until something holds; the test hangs if it never does.
pub(super) async fn until(mut holds: impl FnMut() -> bool) {
    while !holds() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Waits until the storage has preallocated its journal files.
async fn settled(storage: &Storage, disk: &MemoryDisk) {
    until(|| storage.inner.journal.slots.count().0 >= 2 && journal_files(disk) >= 2).await;
}

#[test]
fn a_disk_with_few_free_inodes_is_full() {
    let disk = MemoryDisk::default();
    run_process(&disk, &small(), async |storage, _, _| {
        for (free, total, is_full) in [
            (8_192, 1 << 20, false),
            (8_191, 1 << 20, true),
            (8_300, 1 << 20, true),
            (9_000, 1 << 20, false),
            (50, 1_000, false),
            (0, 1_000, true),
        ] {
            disk.set_inodes(weft_host::InodeCounts { free, total });
            space::check(&storage.inner).await;
            assert_eq!((storage.full(), *storage.full_watch().borrow()), (is_full, is_full), "{free} of {total}");
        }
    });
}

#[test]
fn segment_writes_resume_after_full_disk() {
    let disk = MemoryDisk::default();
    run_process(&disk, &small(), async |storage, _, host| {
        storage.create_group(GROUP, 1).await.unwrap();
        settled(&storage, &disk).await;
        let segments = storage.segments(GROUP);
        let append = |base: u64| {
            let (header, body) = batch(partition(0), base, 1500);
            segments.append(partition(0), Offset(base), header, body)
        };
        append(0).unwrap();
        segments.flush().await.unwrap();
        disk.set_capacity(Some(used(&disk) + 2000));
        // More than one file of 4 KiB.
        (1..9).for_each(|base| append(base).unwrap());
        for _ in 0..3 {
            assert!(is_full(&segments.flush().await.unwrap_err()));
        }
        let expected: Vec<Bytes> = (0..9).map(|base| joined(batch(partition(0), base, 1500))).collect();
        let all = async || {
            let stored = segments.read(partition(0), Offset(0), 1 << 20).await.unwrap();
            let more = segments.read(partition(0), Offset(stored.len() as u64), 1 << 20).await.unwrap();
            [stored, more].concat()
        };
        assert_eq!(all().await, expected, "buffered batches are readable");
        disk.set_capacity(None);
        segments.flush().await.unwrap();
        assert_eq!(all().await, expected);
        assert_eq!(host.aborted(), None);
    });
}

#[test]
fn journal_writes_resume_after_full_disk() {
    let disk = MemoryDisk::default();
    run_process(&disk, &small(), async |storage, _, host| {
        let log = storage.create_group(GROUP, 1).await.unwrap();
        settled(&storage, &disk).await;
        let files = journal_files(&disk);
        disk.set_capacity(Some(used(&disk) + 500));
        // Larger than any existing journal file.
        let (done, written) = done();
        log.append(vec![entry(1, 0, &vec![7; 200 << 10])], done);
        let mut written = std::pin::pin!(written);
        until(|| storage.full()).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert!(futures::poll!(written.as_mut()).is_pending());
        assert_eq!(journal_files(&disk), files, "a file that did not fit is deleted");
        disk.set_capacity(None);
        written.await.unwrap();
        assert_eq!(host.aborted(), None);
    });
    run_process(&disk, &small(), async |storage, _, _| {
        assert_eq!(storage.log(GROUP).unwrap().state().last, Some(at(1, 0)));
    });
}

#[test]
fn checkpoint_can_be_retried_after_full_disk() {
    let disk = MemoryDisk::default();
    run_process(&disk, &small(), async |storage, _, host| {
        storage.create_group(GROUP, 1).await.unwrap();
        settled(&storage, &disk).await;
        disk.set_capacity(Some(used(&disk)));
        assert!(is_full(&storage.checkpoint().await.unwrap_err()));
        disk.set_capacity(None);
        storage.checkpoint().await.unwrap();
        assert_eq!(host.aborted(), None);
    });
}

/// A journal that is over its limit triggers a checkpoint with every frame.
#[test]
fn checkpoint_retries_on_full_disk_are_rate_limited() {
    #[derive(Default)]
    struct FreezeCounter(AtomicUsize);

    impl Checkpointed for FreezeCounter {
        fn freeze(&self, _force: bool) -> Option<FrozenReplica> {
            self.0.fetch_add(1, Ordering::Relaxed);
            None
        }
        fn checkpointed(&self, _: LogPosition) {}
    }

    let disk = MemoryDisk::default();
    run_process(&disk, &small(), async |storage, _, _| {
        let log = storage.create_group(GROUP, 1).await.unwrap();
        settled(&storage, &disk).await;
        let freezes = Arc::new(FreezeCounter::default());
        let began = std::time::Instant::now();
        storage.register(GROUP, freezes.clone());
        append(&log, vec![entry(1, 0, b"dirty")]).await.unwrap();
        disk.set_capacity(Some(used(&disk)));
        for _ in 0..100 {
            storage.inner.checkpoint_due.notify_one();
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let tries = freezes.0.load(Ordering::Relaxed) as u128;
        assert!((1..=2 + began.elapsed().as_millis() / 500).contains(&tries), "{tries} tries in {:?}", began.elapsed());
    });
}

#[test]
fn catch_up_is_limited_until_the_checkpoint_that_it_triggers() {
    let disk = MemoryDisk::default();
    run_process(&disk, &small(), async |storage, _, _| {
        settled(&storage, &disk).await;
        disk.set_capacity(Some(used(&disk) + 800_000));
        space::check(&storage.inner).await;
        assert!(storage.admit_catch_up(50_000) && storage.admit_catch_up(40_000));
        assert!(!storage.admit_catch_up(20_000), "an eighth of the free space is used");
        // Nothing was written, as after a log conflict, and this append alone exceeds the limit.
        until(|| storage.admit_catch_up(200_000)).await;
        assert!(!storage.admit_catch_up(1));
    });
}

#[test]
fn watermark_has_hysteresis() {
    let disk = MemoryDisk::default();
    let config = StorageConfig { free_bytes_min: ByteSize::kib(64), ..small() };
    run_process(&disk, &config, async |storage, _, _| {
        settled(&storage, &disk).await;
        let mut is_full_now = storage.full_watch();
        let mut leave = async |free: u64, full: bool| {
            disk.set_capacity(Some(used(&disk) + free));
            storage.inner.space.due.notify_one();
            is_full_now.wait_for(|is_full_now| *is_full_now == full).await.unwrap();
            assert_eq!(storage.full(), full);
        };
        leave(60 << 10, true).await;
        leave(80 << 10, false).await;
        leave(63 << 10, true).await;
        disk.set_capacity(Some(used(&disk) + (66 << 10)));
        space::check(&storage.inner).await;
        assert!(storage.full(), "66 KiB are above the watermark, and not enough above it");
    });
}

#[test]
fn appends_between_space_checks_count_as_used() {
    let disk = MemoryDisk::default();
    disk.set_capacity(Some(1 << 20));
    let config = StorageConfig { free_bytes_min: ByteSize::kib(64), ..small() };
    run_process(&disk, &config, async |storage, _, _| {
        let log = storage.create_group(GROUP, 1).await.unwrap();
        settled(&storage, &disk).await;
        assert!(!storage.full());
        let (done, _written) = done();
        // Large enough even if the last check ran before the journal files were preallocated.
        log.append(vec![entry(1, 0, &vec![7; 1_000 << 10])], done);
        assert!(storage.full());
    });
}

#[test]
fn ballast_is_released_on_full_disk_and_recreated() {
    let disk = MemoryDisk::default();
    let config = StorageConfig { free_bytes_min: ByteSize::kib(64), ballast_bytes: ByteSize::kib(32), ..small() };
    let has_ballast = || disk.files().iter().any(|path| path.ends_with("BALLAST"));
    run_process(&disk, &config, async |storage, _, _| {
        until(has_ballast).await;
        settled(&storage, &disk).await;
        disk.set_capacity(Some(used(&disk) + (8 << 10)));
        storage.inner.space.due.notify_one();
        until(|| !has_ballast()).await;
        assert!(storage.full());
    });
    // Free space is below the reserve of half the ballast, which segments must not use.
    disk.set_capacity(Some(used(&disk) + (12 << 10)));
    run_process(&disk, &config, async |storage, _, _| {
        storage.create_group(GROUP, 1).await.unwrap();
        let segments = storage.segments(GROUP);
        let (header, body) = batch(partition(0), 0, 100);
        segments.append(partition(0), Offset(0), header, body).unwrap();
        assert!(segments.flush().await.unwrap_err().to_string().contains("reserved for the journal"));
        disk.set_capacity(None);
        storage.inner.space.due.notify_one();
        while segments.flush().await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        until(has_ballast).await;
    });
}

#[test]
fn concurrent_snapshots_cannot_reserve_the_same_space() {
    let disk = MemoryDisk::default();
    run_process(&disk, &small(), async |storage, _, _| {
        storage.create_group(GROUP, 1).await.unwrap();
        storage.create_group(RaftGroup(4), 1).await.unwrap();
        settled(&storage, &disk).await;
        disk.set_capacity(Some(used(&disk) + (30 << 10)));
        space::check(&storage.inner).await;

        let wanted = vec![SegmentInfo { partition: partition(0), base: Offset(0), bytes: 20 << 10, crc: 1 }];
        let first = storage.segments(GROUP).stage(wanted.clone()).await.unwrap();
        assert!(is_full(&storage.segments(RaftGroup(4)).stage(wanted.clone()).await.err().unwrap()));
        drop(first);
        assert!(storage.segments(RaftGroup(4)).stage(wanted).await.is_ok());
    });
}

#[test]
fn rejects_snapshot_that_does_not_fit() {
    let disk = MemoryDisk::default();
    let config = StorageConfig { free_bytes_min: ByteSize::kib(64), ..small() };
    run_process(&disk, &config, async |storage, _, _| {
        storage.create_group(GROUP, 1).await.unwrap();
        settled(&storage, &disk).await;
        let wanted = vec![SegmentInfo { partition: partition(0), base: Offset(0), bytes: 20 << 10, crc: 1 }];
        assert!(storage.segments(GROUP).stage(wanted.clone()).await.is_ok());
        disk.set_capacity(Some(used(&disk) + (80 << 10)));
        space::check(&storage.inner).await;
        assert!(is_full(&storage.segments(GROUP).stage(wanted).await.err().unwrap()));
        assert!(storage.segments(GROUP).stage(Vec::new()).await.is_ok());
    });
}

#[test]
fn descriptor_exhaustion_is_retryable() {
    let disk = MemoryDisk::default();
    let stored = joined(batch(partition(0), 0, 1500));
    run_process(&disk, &small(), async |storage, _, host| {
        let log = storage.create_group(GROUP, 1).await.unwrap();
        settled(&storage, &disk).await;
        let replica = Arc::new(Replica::default());
        storage.register(GROUP, replica.clone());
        append(&log, vec![entry(1, 0, b"first")]).await.unwrap();
        let segments = storage.segments(GROUP);
        let (header, body) = batch(partition(0), 0, 1500);
        segments.append(partition(0), Offset(0), header, body).unwrap();
        disk.set_no_descriptors(true);
        assert!(is_full(&segments.flush().await.unwrap_err()));
        disk.set_no_descriptors(false);
        segments.flush().await.unwrap();
        disk.set_no_descriptors(true);
        replica.set(at(1, 0), b"state", &segments);
        assert!(is_full(&storage.checkpoint().await.unwrap_err()), "the error is retryable");
        // Larger than any existing journal file.
        let (done, written) = done();
        log.append(vec![entry(1, 1, &vec![7; 200 << 10])], done);
        let mut written = std::pin::pin!(written);
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert!(futures::poll!(written.as_mut()).is_pending());
        disk.set_no_descriptors(false);
        written.await.unwrap();
        replica.set(at(1, 0), b"state", &segments);
        storage.checkpoint().await.unwrap();
        assert_eq!(host.aborted(), None);
    });
    // The second checkpoint must have synced the segment that the first could not open.
    disk.crash(Crash::LoseAll);
    run_process(&disk, &small(), async |storage, _, _| {
        assert_eq!(storage.log(GROUP).unwrap().state().last, Some(at(1, 1)));
        let read = storage.segments(GROUP).read(partition(0), Offset(0), 1 << 20).await.unwrap();
        assert_eq!(read, vec![stored.clone()]);
    });
}

#[test]
fn segment_files_that_are_open_are_bounded() {
    const OPEN_MAX: usize = 16;
    let disk = MemoryDisk::default();
    let config = StorageConfig { files_open_max: OPEN_MAX as u32, ..small() };
    run_process(&disk, &config, async |storage, _, _| {
        storage.create_group(GROUP, 1).await.unwrap();
        let segments = storage.segments(GROUP);
        for round in 0..2 {
            for index in 0..500 {
                let (header, body) = batch(partition(index), round, 100);
                segments.append(partition(index), Offset(round), header, body).unwrap();
            }
            segments.flush().await.unwrap();
            assert_eq!((disk.open_files("seg"), storage.metrics().files_open.get()), (OPEN_MAX, OPEN_MAX as i64));
        }
        let replica = Arc::new(Replica::default());
        storage.register(GROUP, replica.clone());
        replica.set(at(1, 0), b"state", &segments);
        storage.checkpoint().await.unwrap();
        assert_eq!(disk.open_files("seg"), OPEN_MAX);
        for index in 0..500 {
            assert_eq!(segments.read(partition(index), Offset(0), 1 << 20).await.unwrap().len(), 2);
        }
        assert_eq!(disk.open_files("seg"), OPEN_MAX);

        // An incoming snapshot is subject to the same limit.
        let (wanted, _pin) = segments.manifest(segments.extents()).await.unwrap();
        storage.create_group(RaftGroup(4), 1).await.unwrap();
        let mut staging = storage.segments(RaftGroup(4)).stage(wanted.clone()).await.unwrap();
        for info in &wanted {
            let bytes = segments.read_file(info, 0, 1 << 20).await.unwrap();
            staging.write(bytes).await.unwrap();
            staging.finish_file().await.unwrap();
        }
        assert_eq!(disk.open_files("seg"), OPEN_MAX);
        staging.commit(at(1, 1), Bytes::new()).await.unwrap();
        assert_eq!(disk.open_files("seg"), OPEN_MAX);
    });
}

#[test]
fn received_bytes_stop_being_spare_before_the_next_check() {
    let disk = MemoryDisk::default();
    run_process(&disk, &small(), async |storage, _, _| {
        settled(&storage, &disk).await;
        disk.set_capacity(Some(used(&disk) + small().free_bytes_min.0 + (8 << 20)));
        crate::space::check(&storage.inner).await;
        let before = storage.spare_bytes();
        crate::space::SpaceReservation::new(&storage.inner.space).consume(3 << 20);
        assert_eq!(storage.spare_bytes(), before - (3 << 20));
    });
}
