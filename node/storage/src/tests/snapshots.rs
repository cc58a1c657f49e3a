//! Snapshots: pinned files on one side, staged files on the other.

mod incremental;

use super::*;

/// A disk with a replica that has `events` events in two partitions.
fn source(events: u64) -> MemoryDisk {
    source_with(events, &small())
}

fn source_with(events: u64, config: &StorageConfig) -> MemoryDisk {
    let disk = MemoryDisk::default();
    run_process(&disk, config, async |storage, _, _| {
        storage.create_group(GROUP, 1).await.unwrap();
        let replica = Arc::new(Replica::default());
        storage.register(GROUP, replica.clone());
        let segments = storage.segments(GROUP);
        fill(&segments, 0..events).await;
        replica.set(at(1, 1), b"source", &segments);
        storage.checkpoint().await.unwrap();
    });
    disk
}

async fn fill(segments: &Segments, events: Range<u64>) {
    for base in events {
        for part in [partition(0), partition(1)] {
            let (header, body) = batch(part, base, 700);
            segments.append(part, Offset(base), header, body).unwrap();
        }
    }
    segments.flush().await.unwrap();
}

async fn check(segments: &Segments, events: u64) {
    for part in [partition(0), partition(1)] {
        for base in 0..events {
            assert_eq!(segments.read(part, Offset(base), 0).await.unwrap(), vec![joined(batch(part, base, 700))]);
        }
        assert!(segments.read(part, Offset(events), 0).await.unwrap().is_empty());
    }
}

/// Returns the contents of these files, each read in two parts.
async fn content(segments: &Segments, infos: &[SegmentInfo]) -> Vec<(SegmentInfo, Bytes)> {
    let mut content = Vec::new();
    for info in infos {
        let half = info.bytes / 2;
        let first = segments.read_file(info, 0, half as usize).await.unwrap();
        let second = segments.read_file(info, half, 1 << 20).await.unwrap();
        content.push((info.clone(), [first, second].concat().into()));
    }
    content
}

/// Returns the bytes of the current file that have not been received.
fn rest(staging: &mut Staging, content: &[(SegmentInfo, Bytes)]) -> Option<Bytes> {
    let info = staging.next_file()?;
    Some(content.iter().find(|(of, _)| *of == info).unwrap().1.slice(staging.resume() as usize..))
}

/// Writes all missing bytes, in parts that split headers and bodies, and returns their number.
async fn receive(staging: &mut Staging, content: &[(SegmentInfo, Bytes)]) -> usize {
    let mut bytes = 0;
    while let Some(rest) = rest(staging, content) {
        for part in rest.chunks(437) {
            staging.write(rest.slice_ref(part)).await.unwrap();
        }
        staging.finish_file().await.unwrap();
        bytes += rest.len();
    }
    bytes
}

#[test]
fn snapshot_pins_files_during_rewrite() {
    let unread = StorageConfig { scrub_bytes_per_second: ByteSize::b(0), ..small() };
    run_process(&source(10), &unread, async |storage, _, _| {
        let segments = storage.segments(GROUP);
        let (before, pin) = segments.manifest(segments.extents()).await.unwrap();
        let all = content(&segments, &before).await;
        // The snapshot's last segment grows before it is rewritten, so even its rewritten version has more events.
        fill(&segments, 10..14).await;
        super::rewrite::compact_to(&segments, 12, 0, &[1, 4, 9, 10, 11]).await;
        assert_eq!(content(&segments, &before).await, all);
        let (after, _pin) = segments.manifest(segments.extents()).await.unwrap();
        for (info, bytes) in content(&segments, &after).await {
            assert_eq!((bytes.len() as u64, crc32c::crc32c(&bytes)), (info.bytes, info.crc));
        }
        assert!(before != after);
        drop(pin);
    });
}

#[test]
fn a_snapshot_is_installed_whole_or_not_at_all() {
    let from = source(30);
    let mut files = Vec::new();
    // The scrub would pin the file that it reads.
    let unread = StorageConfig { scrub_bytes_per_second: ByteSize::b(0), ..small() };
    let content: Vec<(SegmentInfo, Bytes)> = run_process(&from, &unread, async |storage, _, _| {
        let segments = storage.segments(GROUP);
        let (infos, pin) = segments.manifest(segments.extents()).await.unwrap();
        let replica = Arc::new(Replica::default());
        storage.register(GROUP, replica.clone());
        segments.drop_partition(partition(1)).unwrap();
        replica.set(at(1, 2), b"without it", &segments);
        for _ in 0..4 {
            storage.checkpoint().await.unwrap();
        }
        let content = content(&segments, &infos).await;
        drop(pin);
        for _ in 0..4 {
            storage.checkpoint().await.unwrap();
        }
        for info in infos.iter().filter(|info| info.partition == partition(1)) {
            assert!(segments.read_file(info, 0, 1).await.is_err());
        }
        content
    });
    files.extend(content.iter().map(|(info, _)| info.clone()));
    assert!(files.len() > 6);

    let to = source(12);
    run_process(&to, &small(), async |storage, _, _| {
        let log = storage.log(GROUP).unwrap();
        append(&log, vec![entry(1, 0, b"a"), entry(1, 1, b"b"), entry(1, 2, b"stale")]).await.unwrap();
        let segments = storage.segments(GROUP);
        let mut staging = segments.stage(files.clone()).await.unwrap();
        staging.write(Bytes::from_static(b"junk")).await.unwrap();
        assert!(staging.finish_file().await.is_err());
        let too_long = [rest(&mut staging, &content).unwrap(), joined(batch(partition(0), 99, 700))].concat();
        assert!(staging.write(too_long.into()).await.is_err());
        assert_eq!(staging.commit(at(2, 9), Bytes::new()).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
        check(&segments, 12).await;

        let mut staging = segments.stage(files.clone()).await.unwrap();
        receive(&mut staging, &content).await;
        staging.commit(at(2, 9), Bytes::from_static(b"installed")).await.unwrap();
        check(&segments, 30).await;
        let state = log.state();
        assert_eq!((state.purged, state.last), (Some(at(2, 9)), Some(at(2, 9))));
        append(&log, vec![entry(2, 10, b"next")]).await.unwrap();
    });
    for round in 0..3 {
        to.crash(Crash::LoseAll);
        run_process(&to, &small(), async |storage, recovered, _| {
            assert_eq!(recovered[0].fenced, None);
            let (position, state) = recovered[0].checkpoint.clone().unwrap();
            assert_eq!((position, &state[..]), (at(2, 9), &b"installed"[..]));
            check(&storage.segments(GROUP), 30).await;
            let log = storage.log(GROUP).unwrap();
            assert_eq!(log.read(0..99, 99).await.unwrap(), vec![entry(2, 10, b"next")]);
            if round == 1 {
                storage.checkpoint().await.unwrap();
            }
        });
    }
}

#[test]
fn a_crash_around_the_switch_leaves_the_old_or_the_new() {
    let from = source(20);
    let content: Vec<(SegmentInfo, Bytes)> = run_process(&from, &small(), async |storage, _, _| {
        let segments = storage.segments(GROUP);
        let (infos, _pin) = segments.manifest(segments.extents()).await.unwrap();
        content(&segments, &infos).await
    });
    let files: Vec<_> = content.iter().map(|(info, _)| info.clone()).collect();
    let mut old = 0;
    let mut new = 0;
    for yields in 0..40 {
        let to = source(5);
        run_process(&to, &small(), async |storage, _, _| {
            let mut staging = storage.segments(GROUP).stage(files.clone()).await.unwrap();
            receive(&mut staging, &content).await;
            tokio::spawn(staging.commit(at(2, 9), Bytes::from_static(b"installed")));
            for _ in 0..yields {
                tokio::task::yield_now().await;
            }
        });
        to.crash(Crash::Some(yields));
        run_process(&to, &small(), async |storage, recovered, _| {
            assert_eq!(recovered[0].fenced, None);
            match &recovered[0].checkpoint.as_ref().unwrap().1[..] {
                b"installed" => {
                    new += 1;
                    check(&storage.segments(GROUP), 20).await;
                }
                _ => {
                    old += 1;
                    check(&storage.segments(GROUP), 5).await;
                }
            }
        });
    }
    assert!(old > 0 && new > 0, "{old} old, {new} new");
}

/// The checkpoint has a higher number than the snapshot, but an older state.
#[test]
fn checkpoint_during_snapshot_transfer_does_not_hide_snapshot() {
    let from = source(20);
    let content: Vec<(SegmentInfo, Bytes)> = run_process(&from, &small(), async |storage, _, _| {
        let segments = storage.segments(GROUP);
        let (infos, _pin) = segments.manifest(segments.extents()).await.unwrap();
        content(&segments, &infos).await
    });
    let files: Vec<_> = content.iter().map(|(info, _)| info.clone()).collect();
    let to = source(5);
    run_process(&to, &small(), async |storage, _, _| {
        let replica = Arc::new(Replica::default());
        storage.register(GROUP, replica.clone());
        let mut staging = storage.segments(GROUP).stage(files.clone()).await.unwrap();
        receive(&mut staging, &content).await;
        replica.set(at(1, 2), b"of the time before", &storage.segments(GROUP));
        storage.checkpoint().await.unwrap();
        staging.commit(at(2, 9), Bytes::from_static(b"installed")).await.unwrap();
    });
    to.crash(Crash::LoseAll);
    run_process(&to, &small(), async |storage, recovered, _| {
        assert_eq!(recovered[0].fenced, None);
        let (position, state) = recovered[0].checkpoint.clone().unwrap();
        assert_eq!((position, &state[..]), (at(2, 9), &b"installed"[..]));
        check(&storage.segments(GROUP), 20).await;
    });
}
