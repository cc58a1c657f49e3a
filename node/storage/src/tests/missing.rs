//! Missing data is never taken for the end of the journal, and an ordinary crash is never taken for missing data.

use weft_cluster_base::Feature;

use super::repair::files_named;
use super::*;
use crate::journal_head::{self, Head, HeadFiles};

const RECORDED: u32 = Feature::RecordedFiles.level();

fn path(name: &str) -> PathBuf {
    Path::new(DIR).join(name)
}

pub(super) fn delete(disk: &MemoryDisk, path: &Path) {
    may_block(|| disk.remove(path).and_then(|()| disk.sync_dir(path.parent().unwrap()))).unwrap();
}

/// Creates or replaces a file durably.
pub(super) fn place(disk: &MemoryDisk, path: &Path, bytes: &[u8]) {
    may_block(|| envelope::replace(disk, path, bytes)).unwrap();
}

/// Runs `work` and then undoes its changes of HEAD, as if it had crashed before it acknowledged the first frame of a file.
pub(super) fn keeping_head(disk: &MemoryDisk, work: impl FnOnce()) {
    let before = disk.bytes(&path("HEAD")).unwrap();
    work();
    for name in ["HEAD", "HEAD.copy"] {
        place(disk, &path(name), &before);
    }
}

fn newest_file(disk: &MemoryDisk) -> PathBuf {
    let first_lsn = |path: &PathBuf| frame::stamped_lsn(&disk.bytes(path).unwrap());
    files_named(disk, ".wal").into_iter().max_by_key(first_lsn).unwrap()
}

/// Returns a disk whose process was killed after it had filled one journal file and a part of the next.
fn killed_disk(level: u32) -> MemoryDisk {
    let disk = MemoryDisk::default();
    run_process(&disk, &small(), async |storage, _, _| {
        storage.require_level(level);
        let log = storage.create_group(GROUP, 1).await.unwrap();
        for index in 0..20 {
            append(&log, vec![entry(1, index, b"entry")]).await.unwrap();
        }
    });
    disk
}

/// Opens the directory, and returns why its group is fenced.
fn fence(disk: &MemoryDisk) -> Option<String> {
    run_process(disk, &small(), async |storage, recovered, _| {
        assert_eq!(storage.has_lost_frames(), recovered[0].fenced.is_some());
        recovered[0].fenced.clone()
    })
}

fn problems(disk: &MemoryDisk) -> String {
    may_block(|| dump(disk, Path::new(DIR))).unwrap().problems.join("\n")
}

#[test]
fn a_lost_end_of_the_journal_fences_until_a_recovery() {
    let faults: [(fn(&MemoryDisk, &Path), &str); 4] = [
        (|disk, path| disk.corrupt(path, |bytes| bytes.truncate(8192)), "was truncated from 65536 to 8192 bytes"),
        (|disk, path| disk.corrupt(path, Vec::clear), "was truncated from 65536 to 0 bytes"),
        (|disk, path| disk.corrupt(path, |bytes| bytes.fill(0)), "was durable up to"),
        (delete, ".wal is missing"),
    ];
    for (level, (fault, reason)) in [6, RECORDED].into_iter().flat_map(|level| faults.map(|fault| (level, fault))) {
        let disk = killed_disk(level);
        fault(&disk, &newest_file(&disk));
        let found = fence(&disk);
        assert!(found.as_ref().is_some_and(|found| found.contains(reason)), "level {level}: {found:?}");
        assert!(fence(&disk).is_some(), "{reason}: after a restart");

        // New frames replace the record before a manifest has the fence.
        run_process(&disk, &small(), async |storage, _, _| drop(storage.create_group(RaftGroup(9), 1).await.unwrap()));
        run_process(&disk, &small(), async |storage, recovered, _| {
            assert_eq!(Vec::from_iter(recovered.iter().map(|group| group.fenced.is_some())), [true, false], "{reason}");
            storage.reset_to_checkpoint(GROUP).await.unwrap();
        });
        delete(&disk, &path("DAMAGED"));
        run_process(&disk, &small(), async |storage, recovered, _| {
            assert!(storage.has_lost_frames() && recovered.iter().all(|group| group.fenced.is_none()), "{reason}");
        });
    }
}

#[test]
fn a_deleted_journal_directory_is_lost_data() {
    let disk = killed_disk(6);
    may_block(|| disk.remove_dir_all(&path("journal"))).unwrap();
    assert!(run_process(&disk, &small(), async |storage, _, _| storage.has_lost_frames()));
}

#[test]
fn a_deleted_free_file_is_harmless() {
    let disk = MemoryDisk::default();
    run_process(&disk, &small(), async |storage, _, _| {
        storage.create_group(GROUP, 1).await.unwrap();
        full::until(|| storage.inner.journal.slots.count().1 > 0).await;
    });
    let newest = newest_file(&disk);
    files_named(&disk, ".wal").iter().filter(|path| **path != newest).for_each(|path| delete(&disk, path));
    assert_eq!(fence(&disk), None);
}

#[test]
fn one_copy_of_the_record_is_enough() {
    for name in ["HEAD", "HEAD.copy"] {
        for is_deleted in [true, false] {
            for loses_journal in [true, false] {
                let disk = killed_disk(RECORDED);
                match is_deleted {
                    true => delete(&disk, &path(name)),
                    false => disk.corrupt(&path(name), |bytes| bytes.truncate(30)),
                }
                assert!(problems(&disk).contains(name));
                if loses_journal {
                    delete(&disk, &newest_file(&disk));
                }
                assert_eq!(fence(&disk).is_some(), loses_journal);
                assert!(!problems(&disk).contains("HEAD"), "it is written again");
            }
        }
    }
}

#[test]
fn a_directory_must_have_the_record_from_level_7() {
    for level in [6, RECORDED] {
        let disk = killed_disk(level);
        files_named(&disk, "HEAD").iter().for_each(|path| delete(&disk, path));
        for _ in 0..2 {
            assert_eq!(fence(&disk).is_some(), level == RECORDED);
        }
        delete(&disk, &newest_file(&disk));
        assert!(run_process(&disk, &small(), async |storage, _, _| storage.has_lost_frames()), "level {level}");
    }
}

#[test]
fn an_unreadable_record_fails_the_start() {
    let disk = killed_disk(RECORDED);
    disk.set_denied(Some("HEAD"));
    assert_eq!(open_error(&disk).kind(), io::ErrorKind::PermissionDenied);
    disk.set_denied(None);
    assert_eq!(fence(&disk), None);
}

/// Appends entries of several sizes and releases them, so that journal files are created, reused and deleted. Ends at the first failure.
async fn churn(storage: &Storage, rounds: u64, acked: &mut Option<LogPosition>) -> io::Result<()> {
    let log = storage.create_group(GROUP, 1).await?;
    let replica = Arc::new(Replica::default());
    storage.register(GROUP, replica.clone());
    let write = async |call: &dyn Fn(WriteCallback)| {
        let (sender, written) = tokio::sync::oneshot::channel();
        call(Box::new(move |result| drop(sender.send(result))));
        written.await.map_err(io::Error::other)?
    };

    for round in 0..rounds {
        let next = at(1, log.state().last.map_or(0, |last| last.index + 1));
        let payload = vec![7; [30_000, 40_000, 100_000, 10][round as usize % 4]];
        write(&|done| log.append(vec![entry(next.term, next.index, &payload)], done)).await?;
        *acked = Some(next);
        if round % 2 == 1 {
            replica.set(next, b"state", &storage.segments(GROUP));
            storage.checkpoint().await?;
            write(&|done| log.purge(next, done)).await?;
        }
    }
    Ok(())
}

/// Release 0.6 writes the same files, except for HEAD.
#[test]
fn a_record_that_an_earlier_release_has_ignored_fences_nothing() {
    for rounds in 0..16 {
        let disk = killed_disk(6);
        let mut acked = Some(at(1, 19));
        keeping_head(&disk, || {
            run_process(&disk, &small(), async |storage, _, _| churn(&storage, rounds, &mut acked).await.unwrap());
        });
        assert_eq!(problems(&disk), "", "{rounds} rounds");
        run_process(&disk, &small(), async |storage, _, _| assert_eq!(storage.log(GROUP).unwrap().state().last, acked));
    }
}

/// Runs a process that dies at its write number `writes`. Returns whether it has finished before that.
fn run_until_write(disk: &MemoryDisk, writes: u64, acked: &mut Option<LogPosition>) -> bool {
    disk.set_writes_left(Some(writes));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let is_finished = runtime.block_on(async {
        let host = TestHost::new(disk.clone(), 7);
        let tasks = Tasks::new(host.clone());
        let Ok((storage, _)) = Storage::open(host.clone(), DIR.into(), small(), &tasks).await else { return false };
        storage.require_level(RECORDED);
        tokio::select! {
            biased;
            result = churn(&storage, 8, acked) => result.is_ok(),
            _ = aborted(&host) => false,
        }
    });
    drop(runtime);
    disk.set_writes_left(None);
    is_finished
}

#[test]
fn a_crash_at_any_write_loses_nothing_and_fences_nothing() {
    for writes in 0..1_000 {
        let mut is_finished = false;
        for crash in [None, Some(Crash::LoseAll), Some(Crash::Some(writes))] {
            let disk = MemoryDisk::default();
            let mut acked = None;
            is_finished = run_until_write(&disk, writes, &mut acked);
            if let Some(crash) = crash {
                disk.crash(crash);
            }

            // The power also fails after the next process has built on what the first left unsynced.
            for _ in 0..2 {
                run_process(&disk, &small(), async |storage, _, _| {
                    assert!(!storage.has_lost_frames(), "write {writes}, {crash:?}: {}", problems(&disk));
                    let last = storage.log(GROUP).and_then(|log| log.state().last);
                    assert!(last >= acked, "write {writes}, {crash:?}");
                    churn(&storage, 1, &mut acked).await.unwrap();
                });
                disk.crash(Crash::LoseAll);
            }
        }
        if is_finished {
            return assert!(writes > 100, "only {writes} writes were interrupted");
        }
    }
    panic!("the process never finishes");
}

#[test]
fn the_record_costs_one_sync_per_file_and_needs_no_space_or_descriptor() {
    let disk = MemoryDisk::default();
    run_process(&disk, &StorageConfig { journal_slots: 3, ..small() }, async |storage, _, _| {
        let log = storage.create_group(GROUP, 1).await.unwrap();
        full::until(|| storage.inner.journal.slots.count().0 >= 3).await;
        disk.set_capacity(Some(full::used(&disk)));
        disk.set_no_descriptors(true);
        let syncs = disk.syncs();
        let frames = storage.metrics().frames.get();
        for index in 0..20 {
            append(&log, vec![entry(1, index, b"entry")]).await.unwrap();
        }
        let files = storage.inner.journal.slots.used().len() as u64;
        assert_eq!(disk.syncs() - syncs, storage.metrics().frames.get() - frames + files - 1);
        assert!((2..=3).contains(&files), "{files}");
    });
}

#[test]
fn a_missing_or_older_checkpoint_file_is_reported_and_loses_nothing() {
    let faults: [(fn(&MemoryDisk, &[u8], &[u8]), &str); 3] = [
        (|disk, _, _| delete(disk, &path("MANIFEST-8")), "MANIFEST-8 is missing"),
        (|disk, current, _| place(disk, &path("CURRENT"), current), "CURRENT is an older version"),
        (|disk, _, manifest| place(disk, &path("MANIFEST-8"), manifest), "has the contents of manifest 1"),
    ];
    for (fault, problem) in faults {
        let disk = killed_disk(5);
        let [current, manifest] = run_process(&disk, &small(), async |storage, _, _| {
            storage.checkpoint().await.unwrap();
            let first = ["CURRENT", "MANIFEST-1"].map(|name| disk.bytes(&path(name)).unwrap());
            // Without a copy, the previous manifest suffices only if the last checkpoint has released no journal file.
            for _ in 0..7 {
                storage.checkpoint().await.unwrap();
            }
            first
        });
        fault(&disk, &current, &manifest);
        assert!(problems(&disk).contains(problem), "{}", problems(&disk));
        assert_eq!(fence(&disk), None, "{problem}");
    }
}

#[test]
fn an_older_identity_is_reported_and_reuses_no_lsn() {
    let disk = killed_disk(6);
    let older = disk.bytes(&path("FORMAT")).unwrap();
    let mut acked = None;
    let mut run = || run_process(&disk, &small(), async |storage, _, _| churn(&storage, 2, &mut acked).await.unwrap());
    run();
    run();
    for name in ["FORMAT", "FORMAT.copy"] {
        place(&disk, &path(name), &older);
    }
    assert!(problems(&disk).contains("FORMAT is an older version"));
    run();
    run_process(&disk, &small(), async |storage, _, _| assert_eq!(storage.log(GROUP).unwrap().state().last, acked));
}

#[test]
fn the_record_does_not_change() {
    let disk = MemoryDisk::default();
    let head = Head { lsn: (3 << 40) + 99, slot: 7, file_bytes: 64 << 20, has_lost_frames: true };
    let read = may_block(|| {
        disk.create_dir_all(Path::new(DIR)).unwrap();
        HeadFiles::create(&(Arc::new(disk.clone()) as Arc<dyn Disk>), Path::new(DIR), head).unwrap();
        journal_head::read(&disk, Path::new(DIR), RECORDED, &mut Vec::new()).unwrap()
    });
    assert_eq!(read, Some(head));
    weft_fuzz::golden("folder-head", &disk.bytes(&path("HEAD")).unwrap());
}
