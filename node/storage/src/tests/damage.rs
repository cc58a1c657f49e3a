//! Torn tails are dropped, corrupt groups are fenced, and corrupt data is never served.

use std::path::PathBuf;

use super::missing::keeping_head;
use super::*;

fn journal_files(disk: &MemoryDisk) -> Vec<PathBuf> {
    disk.files().into_iter().filter(|path| path.extension().is_some_and(|extension| extension == "wal")).collect()
}

/// Returns the journal file and position of `needle`.
fn find(disk: &MemoryDisk, needle: &[u8]) -> (PathBuf, u64) {
    for path in journal_files(disk) {
        let bytes = disk.bytes(&path).unwrap();
        if let Some(at) = bytes.windows(needle.len()).position(|window| window == needle) {
            return (path, at as u64);
        }
    }
    panic!("it is not in the journal");
}

/// Creates two groups and appends three entries to each, alternately and one per frame.
fn write_two(disk: &MemoryDisk) {
    run_process(disk, &small(), async |storage, _, _| {
        let one = storage.create_group(RaftGroup(1), 11).await.unwrap();
        let two = storage.create_group(RaftGroup(2), 22).await.unwrap();
        for index in 0..3 {
            append(&one, vec![entry(1, index, format!("one {index} {}", "x".repeat(600)).as_bytes())]).await.unwrap();
            append(&two, vec![entry(1, index, format!("two {index}").as_bytes())]).await.unwrap();
        }
    });
}

fn fenced(disk: &MemoryDisk) -> Vec<(u64, Option<String>)> {
    run_process(disk, &small(), async |_, recovered, _| {
        recovered.into_iter().map(|group| (group.group.0, group.fenced)).collect()
    })
}

#[test]
fn drops_torn_tail_and_continues_journal() {
    let disk = MemoryDisk::default();
    write_two(&disk);
    keeping_head(&disk, || {
        run_process(&disk, &small(), async |storage, _, _| {
            let one = storage.log(RaftGroup(1)).unwrap();
            append(&one, vec![entry(1, 3, &[b'l'; 5000])]).await.unwrap();
        });
    });
    // The last frame's third sector never reached the disk.
    let (path, position) = find(&disk, &[b'l'; 400]);
    let sector = (position / 512 + 2) * 512;
    disk.corrupt(&path, |bytes| bytes[sector as usize..sector as usize + 512].fill(0));
    for _ in 0..3 {
        assert!(fenced(&disk).iter().all(|(_, reason)| reason.is_none()));
    }
    run_process(&disk, &small(), async |storage, _, _| {
        let one = storage.log(RaftGroup(1)).unwrap();
        assert_eq!(one.state().last, Some(at(1, 2)));
        append(&one, vec![entry(2, 3, b"again")]).await.unwrap();
    });
    run_process(&disk, &small(), async |storage, recovered, _| {
        assert!(recovered.iter().all(|group| group.fenced.is_none()));
        let one = storage.log(RaftGroup(1)).unwrap();
        assert_eq!(one.read(3..4, 99).await.unwrap(), vec![entry(2, 3, b"again")]);
    });
}

/// Creates two groups whose only entry is in group 2, unacknowledged and alone in a journal file. Returns the payload's file and position.
fn write_lone_frame(disk: &MemoryDisk) -> (PathBuf, u64) {
    run_process(disk, &small(), async |storage, _, _| {
        storage.create_group(RaftGroup(1), 11).await.unwrap();
        storage.create_group(RaftGroup(2), 22).await.unwrap();
    });
    // Each process starts a new journal file.
    keeping_head(disk, || {
        run_process(disk, &small(), async |storage, _, _| {
            append(&storage.log(RaftGroup(2)).unwrap(), vec![entry(1, 0, &[b'l'; 5000])]).await.unwrap();
        });
    });
    let (path, position) = find(disk, &[b'l'; 400]);
    assert!(position < 512, "the frame is the first of its file");
    (path, position)
}

/// Takes a checkpoint while all logs are empty, so that the newest journal file becomes the floor. Then appends to group 1.
fn checkpoint_then_append(disk: &MemoryDisk) {
    run_process(disk, &small(), async |storage, _, _| {
        assert_eq!(storage.log(RaftGroup(2)).unwrap().state().last, None);
        storage.checkpoint().await.unwrap();
        append(&storage.log(RaftGroup(1)).unwrap(), vec![entry(1, 0, b"next")]).await.unwrap();
    });
}

#[test]
fn torn_frame_at_the_floor_fences_no_group() {
    let disk = MemoryDisk::default();
    let (path, _) = write_lone_frame(&disk);
    // The frame's third sector never reached the disk.
    disk.corrupt(&path, |bytes| bytes[1024..1536].fill(0));
    checkpoint_then_append(&disk);
    assert_eq!(fenced(&disk), [(1, None), (2, None)]);
}

#[test]
fn corrupt_frame_at_the_floor_fences_its_group_only() {
    let disk = MemoryDisk::default();
    let (path, position) = write_lone_frame(&disk);
    disk.flip_bit(&path, position, 0);
    checkpoint_then_append(&disk);
    let found = fenced(&disk);
    assert_eq!(found[0], (1, None));
    assert!(found[1].1.as_ref().unwrap().contains("does not match its CRC"), "{found:?}");
}

#[test]
fn a_flipped_payload_bit_fences_its_group_only() {
    for needle in ["two 1", "two 2"] {
        let disk = MemoryDisk::default();
        write_two(&disk);
        let (path, position) = find(&disk, needle.as_bytes());
        disk.flip_bit(&path, position, 0);
        // The group stays fenced after a restart, and after a checkpoint has released the journal.
        for _ in 0..2 {
            let found = fenced(&disk);
            assert_eq!(found[0], (1, None));
            assert!(found[1].1.as_ref().unwrap().contains("does not match its CRC"), "{found:?}");
        }
        run_process(&disk, &small(), async |storage, _, _| {
            let one = storage.log(RaftGroup(1)).unwrap();
            assert_eq!(one.state().last, Some(at(1, 2)));
            append(&one, vec![entry(1, 3, b"goes on")]).await.unwrap();
            let two = storage.log(RaftGroup(2)).unwrap();
            assert_eq!(two.read(0..1, 9).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
            assert_eq!(append(&two, vec![entry(1, 3, b"no")]).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
            storage.checkpoint().await.unwrap();
        });
        assert!(fenced(&disk)[1].1.is_some());
        run_process(&disk, &small(), async |storage, _, _| {
            storage.delete_group(RaftGroup(2)).await.unwrap();
            let two = storage.create_group(RaftGroup(2), 23).await.unwrap();
            append(&two, vec![entry(1, 0, b"new")]).await.unwrap();
        });
        assert!(fenced(&disk).iter().all(|(_, reason)| reason.is_none()));
    }
}

#[test]
fn a_flipped_payload_bit_spares_the_other_groups_of_its_frame() {
    for is_last_frame in [false, true] {
        let disk = MemoryDisk::default();
        write_two(&disk);
        run_process(&disk, &small(), async |storage, _, _| {
            let [one, two] = [1, 2].map(|group| storage.log(RaftGroup(group)).unwrap());
            let first = append(&one, vec![entry(1, 3, b"shared one")]);
            tokio::try_join!(first, append(&two, vec![entry(1, 3, b"shared two")])).unwrap();
        });
        if !is_last_frame {
            run_process(&disk, &small(), async |storage, _, _| {
                append(&storage.log(RaftGroup(2)).unwrap(), vec![entry(1, 4, b"later")]).await.unwrap();
            });
        }
        let (path, position) = find(&disk, b"shared two");
        assert_eq!(find(&disk, b"shared one"), (path.clone(), position - 10), "both are in one frame");
        disk.flip_bit(&path, position, 0);

        // The entry survives restarts, before and after a checkpoint.
        for round in 0..4 {
            run_process(&disk, &small(), async |storage, recovered, _| {
                assert_eq!(Vec::from_iter(recovered.iter().map(|group| group.fenced.is_some())), [false, true]);
                let one = storage.log(RaftGroup(1)).unwrap();
                assert_eq!(one.read(3..4, 99).await.unwrap(), [entry(1, 3, b"shared one")]);
                append(&one, vec![entry(1, 4 + round, b"goes on")]).await.unwrap();
                if round == 1 {
                    storage.checkpoint().await.unwrap();
                }
            });
        }
    }
}

#[test]
fn a_lost_header_in_the_middle_fences_all_groups() {
    let disk = MemoryDisk::default();
    write_two(&disk);
    let (path, position) = find(&disk, b"two 1");
    let frame = position / 4096 * 4096;
    for damage in [20u64, 0] {
        let copy = disk.bytes(&path).unwrap();
        disk.flip_bit(&path, frame + damage, 3);
        let found = fenced(&disk);
        assert!(found.iter().all(|(_, reason)| reason.is_some()), "{damage}: {found:?}");
        disk.corrupt(&path, |bytes| bytes.clone_from(&copy));
    }
    disk.corrupt(&path, |bytes| bytes[frame as usize..frame as usize + 4096].fill(0));
    assert!(fenced(&disk).iter().all(|(_, reason)| reason.as_ref().unwrap().contains("missing")));
}

/// The contents of lost frames are unknown, so any group that is absent later may have been in them.
#[test]
fn a_damaged_stamp_fences_all_groups_until_the_floor_passes_its_frame() {
    let flip: fn(&mut [u8]) = |sector| sector[5] ^= 0x80;
    for damage in [flip, |sector| sector.fill(0xee)] {
        for needle in [b"two 1", b"two 2"] {
            let disk = MemoryDisk::default();
            write_two(&disk);
            let (path, position) = find(&disk, needle);
            disk.corrupt(&path, |bytes| damage(&mut bytes[position as usize / 4096 * 4096..][..512]));

            let next_start = 2 << crate::recovery::GENERATION_SHIFT;
            let scan = may_block(|| crate::scan::scan(&disk, path.parent().unwrap(), next_start, 0, next_start));
            assert!(scan.unwrap().events.is_empty());
            assert!(fenced(&disk).iter().all(|(_, reason)| reason.is_some()));
        }
    }
}

#[test]
fn frame_loss_is_recorded_permanently() {
    let disk = MemoryDisk::default();
    write_two(&disk);
    run_process(&disk, &small(), async |storage, _, _| assert!(!storage.has_lost_frames()));
    let (path, position) = find(&disk, b"two 1");
    let copy = disk.bytes(&path).unwrap();
    disk.flip_bit(&path, position / 4096 * 4096 + 20, 3);
    run_process(&disk, &small(), async |storage, _, _| assert!(storage.has_lost_frames()));
    disk.corrupt(&path, |bytes| bytes.clone_from(&copy));
    run_process(&disk, &small(), async |storage, _, _| assert!(storage.has_lost_frames()));
}

#[test]
fn a_journal_that_ends_before_its_checkpoint_is_damage() {
    let disk = MemoryDisk::default();
    write_two(&disk);
    run_process(&disk, &small(), async |storage, _, _| {
        append(&storage.log(RaftGroup(1)).unwrap(), vec![entry(1, 3, b"the last")]).await.unwrap();
        storage.checkpoint().await.unwrap();
    });
    let (path, position) = find(&disk, b"the last");
    disk.corrupt(&path, |bytes| bytes[position as usize / 4096 * 4096..].fill(0));
    assert!(fenced(&disk).iter().all(|(_, reason)| reason.as_ref().unwrap().contains("was durable up to")));
}

#[test]
fn corrupt_entry_found_by_reader_fences_group() {
    let disk = MemoryDisk::default();
    write_two(&disk);
    run_process(&disk, &small(), async |storage, _, _| {
        let one = storage.log(RaftGroup(1)).unwrap();
        assert_eq!(one.read(1..2, 9).await.unwrap().len(), 1);
        let (path, position) = find(&disk, b"one 1");
        disk.flip_bit(&path, position + 2, 7);
        assert_eq!(one.read(1..2, 9).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert_eq!(append(&one, vec![entry(1, 3, b"no")]).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
    });
}

#[test]
fn corrupt_segment_is_not_served_and_truncated_segment_is_damaged() {
    let disk = MemoryDisk::default();
    let part = partition(4);
    run_process(&disk, &small(), async |storage, _, _| {
        storage.create_group(GROUP, 1).await.unwrap();
        let replica = Arc::new(Replica::default());
        storage.register(GROUP, replica.clone());
        let segments = storage.segments(GROUP);
        for base in 0..3 {
            let (header, body) = batch(part, base, 300);
            segments.append(part, Offset(base), header, body).unwrap();
        }
        segments.flush().await.unwrap();
        replica.set(at(1, 1), b"state", &segments);
        storage.checkpoint().await.unwrap();
    });
    let path = segment::segment_path(&meta::group_dir(Path::new(DIR), GROUP, 1), part, Offset(0), 0);
    let whole = disk.bytes(&path).unwrap();
    let second = joined(batch(part, 0, 300)).len() as u64;
    for byte in [second + 10, second + 150] {
        disk.flip_bit(&path, byte, 1);
        run_process(&disk, &small(), async |storage, _, _| {
            let segments = storage.segments(GROUP);
            assert_eq!(segments.read(part, Offset(0), 1).await.unwrap().len(), 1);
            assert_eq!(segments.read(part, Offset(1), 1).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
        });
        let report = may_block(|| dump(&disk, Path::new(DIR))).unwrap();
        assert_eq!(report.problems.len(), 1, "{report:?}");
        disk.flip_bit(&path, byte, 1);
    }
    let report = may_block(|| dump(&disk, Path::new(DIR))).unwrap();
    assert!(report.problems.is_empty());
    let shown = &report.groups[0].partitions[0];
    assert_eq!((shown.partition, shown.start, shown.end, shown.bytes), (4, 0, 3, whole.len() as u64));
    assert!(serde_json::to_string(&report).unwrap().contains("\"checkpoint\":\"1.1\""));
    disk.corrupt(&path, |bytes| bytes.truncate(bytes.len() - 1));
    run_process(&disk, &small(), async |storage, recovered, _| {
        assert_eq!(recovered[0].fenced, None);
        assert!(first_damage(&storage).unwrap().contains("were written"));
    });
    assert_eq!(may_block(|| dump(&disk, Path::new(DIR))).unwrap().problems.len(), 1);
}

#[test]
fn scrub_finds_corruption_in_unread_segments() {
    let disk = MemoryDisk::default();
    let part = partition(4);
    run_process(&disk, &small(), async |storage, _, _| {
        storage.create_group(GROUP, 1).await.unwrap();
        let replica = Arc::new(Replica::default());
        storage.register(GROUP, replica.clone());
        let segments = storage.segments(GROUP);
        for base in 0..40 {
            let (header, body) = batch(part, base, 300);
            segments.append(part, Offset(base), header, body).unwrap();
        }
        segments.flush().await.unwrap();
        replica.set(at(1, 1), b"state", &segments);
        storage.checkpoint().await.unwrap();
    });
    let config = StorageConfig { scrub_bytes_per_second: ByteSize::gib(1), ..small() };
    let replica_dir = meta::group_dir(Path::new(DIR), GROUP, 1);
    let files = || disk.files().into_iter().filter(|path| path.starts_with(&replica_dir) && path.extension().is_some());
    let segments: Vec<_> = files().filter(|path| path.extension().unwrap() == "seg").collect();
    assert!(segments.len() > 2, "{segments:?}");
    let bytes: usize = segments.iter().map(|path| disk.bytes(path).unwrap().len()).sum();
    let scrubbed = |config: &StorageConfig| {
        run_process(&disk, config, async |storage, _, _| {
            for _ in 0..500 {
                if first_damage(&storage).is_some() || storage.metrics().scrubbed_bytes.get() >= bytes as u64 {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            (first_damage(&storage), storage.metrics().scrubbed_bytes.get())
        })
    };
    assert_eq!(scrubbed(&config), (None, bytes as u64), "intact segments are scrubbed completely");
    assert_eq!(scrubbed(&StorageConfig { scrub_bytes_per_second: ByteSize::b(0), ..small() }), (None, 0));
    let last = segments.last().unwrap();
    for byte in [10, 150, disk.bytes(last).unwrap().len() - 1] {
        disk.flip_bit(last, byte as u64, 3);
        let (damage, _) = scrubbed(&config);
        assert!(damage.as_ref().is_some_and(|damage| damage.contains("is corrupt at byte")), "{byte}: {damage:?}");
        disk.flip_bit(last, byte as u64, 3);
    }
}

#[test]
fn recovers_from_corrupt_current_or_manifest() {
    for name in ["CURRENT", "MANIFEST-2"] {
        let disk = MemoryDisk::default();
        write_two(&disk);
        run_process(&disk, &small(), async |storage, _, _| {
            storage.checkpoint().await.unwrap();
            append(&storage.log(RaftGroup(1)).unwrap(), vec![entry(1, 3, b"more")]).await.unwrap();
            storage.checkpoint().await.unwrap();
        });
        disk.flip_bit(&Path::new(DIR).join(name), 24, 1);
        run_process(&disk, &small(), async |storage, recovered, _| {
            assert!(recovered.iter().all(|group| group.fenced.is_none()), "{name}: {recovered:?}");
            assert_eq!(storage.log(RaftGroup(1)).unwrap().state().last, Some(at(1, 3)));
        });
    }
}

#[test]
fn a_segment_that_holds_back_compaction_is_closed_once() {
    run_process(&MemoryDisk::default(), &small(), async |storage, _, _| {
        storage.create_group(GROUP, 1).await.unwrap();
        let segments = storage.segments(GROUP);
        let part = partition(4);
        for (base, below) in (0..).zip([0, 0, 1, 1, 2]) {
            segments.close_below(part, Offset(below));
            let (header, body) = batch(part, base, 10);
            segments.append(part, Offset(base), header, body).unwrap();
        }
        assert_eq!(segments.list(part).iter().map(|segment| segment.end.0).collect::<Vec<_>>(), [2, 5]);
    });
}

/// A zeroed block makes a frame look torn, and a flipped bit makes it corrupt.
#[test]
fn a_fenced_group_keeps_the_intact_entries_of_a_damaged_frame_and_of_later_ones() {
    let entries: Vec<_> = (0..4).map(|index| entry(1, index, &[b'a' + index as u8; 12_000])).collect();
    for zeroes_block in [true, false] {
        let disk = MemoryDisk::default();
        run_process(&disk, &small(), async |storage, _, _| {
            let log = storage.create_group(GROUP, 1).await.unwrap();
            append(&log, entries[..3].to_vec()).await.unwrap();
            append(&log, entries[3..].to_vec()).await.unwrap();
        });
        let (path, position) = find(&disk, &[b'b'; 100]);
        let block = (position as usize).next_multiple_of(4096);
        match zeroes_block {
            true => disk.corrupt(&path, |bytes| bytes[block..block + 4096].fill(0)),
            false => disk.flip_bit(&path, position, 0),
        }

        // The journal keeps them through checkpoints and restarts.
        assert!(super::fences::run_busy(&disk, &small()));
        run_process(&disk, &small(), async |storage, _, _| {
            let remains = storage.read_remains(GROUP).await.unwrap();
            assert!(remains.iter().eq([0, 2, 3].map(|index| &entries[index])), "{}", remains.len());
        });
    }
}

#[test]
fn the_manifest_and_state_files_have_copies() {
    use super::repair::{checkpoint, files_named, filled_disk};
    use weft_cluster_base::Feature;

    let level = Feature::CheckpointCopies.level();
    for (level, copies) in [(level - 1, [0, 0]), (level, [2, 1])] {
        let disk = filled_disk();
        run_process(&disk, &small(), async |storage, _, _| {
            storage.require_level(level);
            let log = storage.log(GROUP).unwrap();
            append(&log, vec![entry(1, 3, b"entry")]).await.unwrap();
            checkpoint(&storage).await;
            for _ in 0..3 {
                storage.checkpoint().await.unwrap();
            }
        });
        let found = files_named(&disk, ".copy");
        let named = |part: &str| found.iter().filter(|path| path.to_string_lossy().contains(part)).collect::<Vec<_>>();
        assert_eq!(["MANIFEST", ".snap"].map(|part| named(part).len()), copies, "{found:?}");

        for copy in ["MANIFEST", ".snap"].into_iter().flat_map(named) {
            let original = copy.with_extension("");
            assert_eq!(disk.bytes(copy), disk.bytes(&original));
            disk.flip_bit(&original, 30, 0);
        }
        assert_eq!(fenced(&disk), [(GROUP.0, None)]);
    }
}

#[test]
fn reads_of_a_paused_disk_take_a_limited_number_of_threads() {
    let disk = super::repair::filled_disk();
    run_process(&disk, &small(), async |storage, _, _| {
        let segments = storage.segments(GROUP);
        let read = || Box::pin(segments.read(partition(4), Offset(0), 1));
        disk.set_hang(true);
        let mut blocked: Vec<_> = (0..inner::DISK_JOBS_MAX).map(|_| read()).collect();
        for read in &mut blocked {
            assert!(futures::poll!(tokio::task::unconstrained(read)).is_pending());
        }

        // A read that had been given a thread would never end on this disk.
        let mut waiting = read();
        assert!(futures::poll!(&mut waiting).is_pending());
        disk.set_hang(false);
        drop(blocked);
        assert_eq!(waiting.await.unwrap().len(), 1);
    });
}
