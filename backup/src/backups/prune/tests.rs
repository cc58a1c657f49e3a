//! Pruning a local directory.

use std::sync::Arc;

use super::*;
use crate::backups::verify::verify;
use crate::callbacks::WaitNotice;
use crate::format::manifest::{Cluster, Manifest, Partition};
use crate::format::object::{Object, sha256};

const KEEP_ONE: PruneOptions =
    PruneOptions { keep_last: NonZeroUsize::MIN, keep_within: Duration::ZERO, dry_run: false };

fn id(day: u64) -> String {
    format!("202601{day:02}T000000Z-00ab")
}

/// Writes a backup that has the objects 0 and `day`, as events and as delayed events.
async fn back_up(location: &BackupLocation, cluster: &str, day: u64, is_full: bool) {
    let objects =
        [0, day].map(|first| Object { first, end: first + 1, bytes: 1, sha256: sha256(b"x"), ..Object::default() });
    let events = paths::topic(cluster, 7);
    for directory in [paths::delayed(&events), events] {
        for object in &objects {
            location.put(&paths::object(&directory, 0, object), "x".into()).await.expect("written");
        }
    }
    let partitions = vec![Partition { objects: objects.to_vec(), delayed: objects.to_vec(), ..Partition::default() }];
    let manifest = Manifest {
        topics: vec![Topic { id: 7, partitions, ..Topic::default() }],
        cluster: is_full.then(Cluster::default),
    };
    location.finish(&id(day), manifest.write(&id(day), day, day, cluster, None).1).await.expect("written");
}

async fn two_backups() -> (tempfile::TempDir, BackupLocation) {
    let directory = tempfile::tempdir().expect("a directory");
    let location = BackupLocation::open(directory.path().to_str().expect("a plain name"), true).expect("it is created");
    back_up(&location, "c0ffee", 1, true).await;
    back_up(&location, "c0ffee", 2, true).await;
    (directory, location)
}

#[tokio::test]
async fn keeps_the_newest_backup_of_each_cluster_and_selection_whole() {
    let (directory, location) = two_backups().await;
    back_up(&location, "c0ffee", 3, false).await;
    back_up(&location, "0dd", 4, true).await;
    let stray = directory.path().join("events/c0ffee-7/0/1-notes");
    std::fs::write(&stray, "").expect("written");

    let keep_all = PruneOptions { keep_within: Duration::MAX, ..KEEP_ONE };
    assert_eq!(prune(&location, &keep_all).await.expect("pruned"), PruneReport { kept: 4, ..PruneReport::default() });
    let expected = PruneReport { deleted: vec![id(1)], kept: 3, objects: 2, bytes: 2, is_deferred: false };
    for dry_run in [true, false] {
        assert_eq!(prune(&location, &PruneOptions { dry_run, ..KEEP_ONE }).await.expect("pruned"), expected);
    }
    assert_eq!(prune(&location, &KEEP_ONE).await.expect("pruned"), PruneReport { kept: 3, ..PruneReport::default() });
    assert_eq!(verify(&location, None, Arc::new(|_| ())).await.expect("read").damaged, []);
    assert!(stray.exists());
}

#[tokio::test]
async fn keeps_the_newest_backup_without_losses() {
    let (_directory, location) = two_backups().await;
    for day in [3, 4] {
        let partitions = vec![Partition { lost: BTreeMap::from([(0, 1)]), ..Partition::default() }];
        let topics = vec![Topic { id: 7, partitions, ..Topic::default() }];
        let manifest = Manifest { topics, cluster: Some(Cluster::default()) };
        location.finish(&id(day), manifest.write(&id(day), day, day, "c0ffee", None).1).await.expect("written");
    }
    assert_eq!(prune(&location, &KEEP_ONE).await.expect("pruned").deleted, [id(3), id(1)]);

    back_up(&location, "c0ffee", 5, true).await;
    assert_eq!(prune(&location, &KEEP_ONE).await.expect("pruned").deleted, [id(4), id(2)]);
}

#[tokio::test]
async fn deletes_nothing_if_a_manifest_is_unreadable() {
    let (_directory, location) = two_backups().await;
    for text in ["", r#"{"format":99}"#] {
        location.finish(&id(3), text.into()).await.expect("written");
        prune(&location, &KEEP_ONE).await.expect_err("the manifest's objects are unknown");
        assert_eq!(location.backups().await.expect("listed").len(), 3);
        assert_eq!(location.all_objects().await.expect("listed").len(), 6);
    }
}

#[tokio::test]
async fn leaves_objects_to_a_backup_until_its_lock_expires() {
    let (directory, location) = two_backups().await;
    drop(LocationLock::acquire(&location, LockKind::Backup).await.expect("locked"));
    let report = prune(&location, &KEEP_ONE).await.expect("pruned");
    assert_eq!((report.deleted.len(), report.objects, report.is_deferred), (1, 0, true));

    for lock in std::fs::read_dir(directory.path().join("locks")).expect("listed") {
        let file = std::fs::File::open(lock.expect("listed").path()).expect("opened");
        file.set_modified(SystemTime::now() - Duration::from_secs(660)).expect("it is our file");
    }
    assert_eq!(prune(&location, &KEEP_ONE).await.expect("pruned").objects, 2);
    assert_eq!(location.list("locks").await.expect("listed"), []);
}

#[tokio::test]
async fn a_prune_yields_to_a_backup_that_waits_for_it() {
    let (_directory, location) = two_backups().await;
    let pruning = LocationLock::acquire(&location, LockKind::Prune).await.expect("locked");
    let backup = LocationLock::acquire(&location, LockKind::Backup).await.expect("locked");
    let (notices, mut noticed) = tokio::sync::mpsc::unbounded_channel();
    let on_wait: WaitNotice = Arc::new(move |_| notices.send(()).expect("the test is running"));
    let waiting = tokio::spawn(async move { backup.wait_for_prune(&on_wait).await });

    noticed.recv().await.expect("the backup waits");
    let mut report = PruneReport::default();
    delete(&location, &KEEP_ONE, &pruning, &mut report).await.expect("pruned");
    assert!(report.is_deferred);
    assert!(!waiting.is_finished());
    pruning.release().await;
    waiting.await.expect("no panic").expect("the backup continues");
}
