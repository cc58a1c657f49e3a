//! Large batches, whose bodies are written once to body files.

mod indexes;

use bytes::{Buf, BufMut};
use weft_common::rng::SeededRng;
use weft_fuzz::golden;

use super::*;
use crate::meta::{BodiesRecord, FileRecord, Meta};
use crate::segment_layout::Reference;
use crate::split_entry;

const LARGE: usize = 900;

fn config() -> StorageConfig {
    StorageConfig {
        write_once_bytes_min: ByteSize::b(128),
        segment_bytes: ByteSize::kib(16),
        log_cache_bytes: ByteSize::b(0),
        scrub_bytes_per_second: ByteSize::b(0),
        ..small()
    }
}

/// A batch in a log entry.
#[derive(Clone)]
struct Published {
    partition: u32,
    batch: Batch,
    /// Whether applying the entry skips the batch, as it does a duplicate.
    is_rejected: bool,
}

fn published(partition: u32, fill: u8, bytes: usize) -> Published {
    let mut packer = Packer::new(Limits::default());
    packer.push(&Event { data: vec![fill; bytes].into(), ..Event::default() }, 1).unwrap();
    Published { partition, batch: Batch::parse(packer.finish(None, None).unwrap()).unwrap(), is_rejected: false }
}

fn encode(batches: &[Published]) -> Vec<u8> {
    let mut entry = Vec::new();
    for Published { partition, batch, .. } in batches {
        entry.put_u32(*partition);
        entry.put_u32(batch.body().len() as u32);
        entry.extend_from_slice(&batch.body());
    }
    entry
}

/// A replica whose entries have the format of `encode`.
#[derive(Default)]
struct BatchReplica(Replica);

impl Checkpointed for BatchReplica {
    fn freeze(&self, force: bool) -> Option<FrozenReplica> {
        self.0.freeze(force)
    }
    fn checkpointed(&self, _at: LogPosition) {}
    fn batch_bodies(&self, entry: &Bytes) -> Vec<(PartitionId, Bytes)> {
        let mut rest = entry.clone();
        let mut bodies = Vec::new();
        while rest.has_remaining() {
            let partition = partition(rest.get_u32());
            let bytes = rest.get_u32() as usize;
            bodies.push((partition, rest.split_to(bytes)));
        }
        bodies
    }
}

/// One process's replica of a shard with two partitions.
struct Shard {
    storage: Storage,
    log: GroupLog,
    segments: Segments,
    replica: Arc<BatchReplica>,
    /// The number of applied entries.
    applied: usize,
    /// Per partition, the stored batches and the first offset that is retained.
    stored: [(Vec<Bytes>, u64); 2],
}

impl Shard {
    async fn open(storage: Storage, level: u32) -> Shard {
        storage.require_level(level);
        let log = storage.create_group(GROUP, 1).await.unwrap();
        let replica = Arc::new(BatchReplica::default());
        storage.register(GROUP, replica.clone());
        Shard { segments: storage.segments(GROUP), storage, log, replica, applied: 0, stored: Default::default() }
    }

    /// Applies the next entry. Without `stores`, only the expected contents change.
    fn apply(&mut self, batches: &[Published], stores: bool) {
        for Published { partition: index, batch, .. } in batches.iter().filter(|published| !published.is_rejected) {
            let (stored, _) = &mut self.stored[*index as usize];
            let id = partition(*index);
            let base_offset = stored.len() as u64;
            let raft_index = self.applied as u64;
            let stamp =
                Stamp { topic: id.topic.0, partition: *index, base_offset, term: 1, raft_index, log_time_ms: 1 };
            stored.push(joined((batch.stamp(stamp), batch.body())));
            if stores {
                self.segments.append(id, Offset(base_offset), batch.stamp(stamp), batch.body()).unwrap();
            }
        }
        self.applied += 1;
    }

    async fn commit(&mut self, batches: &[Published]) {
        append(&self.log, vec![entry(1, self.applied as u64, &encode(batches))]).await.unwrap();
        self.apply(batches, true);
        self.segments.flush_ready().await.unwrap();
    }

    fn freeze(&self) {
        let starts = self.stored.iter().flat_map(|(_, start)| start.to_le_bytes()).collect::<Vec<_>>();
        if let Some(last) = self.applied.checked_sub(1) {
            self.replica.0.set(at(1, last as u64), &starts, &self.segments);
        }
    }

    async fn checkpoint(&self) {
        self.freeze();
        self.storage.checkpoint().await.unwrap();
    }

    /// Restores the expected contents as of the recovered checkpoint.
    fn resume(&mut self, recovered: &[RecoveredGroup], entries: &[Vec<Published>]) {
        let Some((at, state)) = recovered.first().and_then(|group| group.checkpoint.clone()) else { return };
        entries[..=at.index as usize].iter().for_each(|batches| self.apply(batches, false));
        self.stored[0].1 = envelope::u64_at(&state, 0);
        self.stored[1].1 = envelope::u64_at(&state, 8);
    }

    async fn read(&self, index: u32, bytes_max: usize) -> io::Result<Vec<Bytes>> {
        let mut read = Vec::new();
        loop {
            let from = Offset(self.stored[index as usize].1 + read.len() as u64);
            let more = self.segments.read(partition(index), from, bytes_max).await?;
            if more.is_empty() {
                return Ok(read);
            }
            read.extend(more);
        }
    }

    async fn verify(&self, entries: &[Vec<Published>], context: &str) {
        for (index, (stored, start)) in (0..).zip(&self.stored) {
            for bytes_max in [0, 2_500, usize::MAX] {
                assert!(self.read(index, bytes_max).await.unwrap() == stored[*start as usize..], "{context}");
            }
        }
        let mut from = self.log.state().purged.map_or(0, |purged| purged.index + 1);
        while from < entries.len() as u64 {
            let read = self.log.read(from..from + 1, 0).await.unwrap();
            assert!(read[0].payload == encode(&entries[from as usize]), "{context}: entry {from}");
            from += 1;
        }
    }
}

fn files_with(disk: &MemoryDisk, extension: &str) -> Vec<PathBuf> {
    disk.files().into_iter().filter(|path| path.extension().is_some_and(|end| end == extension)).collect()
}

fn bytes_in(disk: &MemoryDisk, extension: &str) -> usize {
    files_with(disk, extension).iter().map(|path| disk.bytes(path).unwrap().len()).sum()
}

/// Commits and checkpoints three entries, and commits a fourth.
fn four_entries(disk: &MemoryDisk) -> Vec<Vec<Published>> {
    let entries: Vec<_> = (0..4).map(|fill| vec![published(0, fill, LARGE), published(0, fill, 5)]).collect();
    run_process(disk, &config(), async |storage, _, _| {
        let mut shard = Shard::open(storage, 4).await;
        for (number, batches) in entries.iter().enumerate() {
            if number == 3 {
                shard.checkpoint().await;
                wait(|done| shard.log.purge(at(1, 2), done)).await;
            }
            shard.commit(batches).await;
        }
    });
    disk.crash(Crash::LoseAll);
    entries
}

#[test]
fn large_bodies_are_written_once_from_level_4() {
    const BODY: usize = 30_000;
    for (level, bytes_min, copies) in [(4, 128, 1), (3, 128, 2), (4, 0, 2), (4, 2 * BODY as u64, 2)] {
        let disk = MemoryDisk::default();
        let config =
            StorageConfig { write_once_bytes_min: ByteSize::b(bytes_min), segment_bytes: ByteSize::mib(1), ..config() };
        let journal = run_process(&disk, &config, async |storage, _, _| {
            let mut shard = Shard::open(storage, level).await;
            let entries: Vec<_> =
                (0..20).map(|fill| vec![published(0, fill, BODY), published(1, fill, BODY)]).collect();
            for batches in &entries {
                shard.commit(batches).await;
            }
            shard.checkpoint().await;
            shard.verify(&entries, "").await;
            shard.storage.metrics().frame_bytes.get() as usize
        });
        let written = journal + bytes_in(&disk, "seg") + bytes_in(&disk, "bodies");
        assert_eq!(written * 10 / (40 * BODY), copies * 10, "level {level}, minimum {bytes_min}: {written} bytes");
    }
}

#[test]
fn a_batch_applied_before_its_entry_is_durable_is_not_copied() {
    let disk = MemoryDisk::default();
    run_process(&disk, &config(), async |storage, _, _| {
        let mut shard = Shard::open(storage, 4).await;
        let entries = [vec![published(0, 1, LARGE)]];
        let (done, written) = done();
        shard.log.append(vec![entry(1, 0, &encode(&entries[0]))], done);
        shard.apply(&entries[0], true);
        may_block(|| shard.segments.files().unwrap().flush(FlushScope::Ready)).unwrap();
        assert_eq!(bytes_in(&disk, "seg"), 0);
        written.await.unwrap();
        shard.segments.flush_ready().await.unwrap();
        assert!((1..LARGE).contains(&bytes_in(&disk, "seg")));
        shard.verify(&entries, "").await;
    });
}

#[test]
fn a_backlog_of_several_segments_wastes_little_space() {
    let disk = MemoryDisk::default();
    run_process(&disk, &config(), async |storage, _, _| {
        let mut shard = Shard::open(storage, 4).await;
        let entries: Vec<_> =
            (0..6).map(|_| (0..30).map(|fill| published(0, fill, LARGE)).collect::<Vec<_>>()).collect();
        for (index, batches) in (0..).zip(&entries) {
            append(&shard.log, vec![entry(1, index, &encode(batches))]).await.unwrap();
            shard.apply(batches, true);
            shard.segments.flush_ready().await.unwrap();
        }
        shard.verify(&entries, "").await;
        let stored = shard.segments.bytes(partition(0)) as usize;
        let used = bytes_in(&disk, "seg") + bytes_in(&disk, "bodies");
        assert!(used < stored * 115 / 100, "{used} bytes hold {stored}");
    });
}

#[test]
fn bodies_with_equal_crcs_but_other_contents_stay_in_the_journal() {
    // Data followed by its own CRC always has the same CRC.
    let forged = |fill: u8| {
        let data = [fill; 200];
        [&data[..], &crc32c::crc32c(&data).to_le_bytes()].concat()
    };
    assert_eq!(crc32c::crc32c(&forged(1)), crc32c::crc32c(&forged(2)));
    let locates = |first: Vec<u8>, second: Vec<u8>| {
        let entry = Bytes::from([first, second].concat());
        let bodies = [(partition(0), entry.slice(..204)), (partition(0), entry.slice(204..))];
        split_entry::EntryBodies::locate(&entry, &bodies).is_some()
    };
    assert!(locates(forged(1), forged(1)));
    assert!(!locates(forged(1), forged(2)));
}

#[test]
fn deleted_events_leave_the_disk_although_their_entries_are_kept() {
    let disk = MemoryDisk::default();
    let entries: Vec<_> = (0..3).map(|fill| vec![published(0, fill, LARGE)]).collect();
    run_process(&disk, &config(), async |storage, _, _| {
        let mut shard = Shard::open(storage, 4).await;
        for batches in &entries {
            shard.commit(batches).await;
        }
        shard.checkpoint().await;
        assert_eq!(files_with(&disk, "bodies").len(), 1);
        shard.segments.drop_partition(partition(0)).unwrap();
        for _ in 0..3 {
            assert!(shard.storage.inner.is_dirty(), "periodic checkpoints must continue");
            shard.checkpoint().await;
        }
        assert_eq!((files_with(&disk, "bodies"), files_with(&disk, "seg")), (vec![], vec![]));
        assert!(!shard.storage.inner.is_dirty());
    });
    disk.crash(Crash::LoseAll);
    run_process(&disk, &config(), async |storage, _, _| Shard::open(storage, 4).await.verify(&entries, "").await);
}

#[test]
fn a_full_disk_leaves_bodies_in_the_journal() {
    let disk = MemoryDisk::default();
    let entries: Vec<_> =
        (0..3).map(|fill| vec![published(0, fill, LARGE), published(u32::from(fill > 0), 9, LARGE)]).collect();
    run_process(&disk, &config(), async |storage, _, host| {
        let mut shard = Shard::open(storage, 4).await;
        shard.commit(&entries[0]).await;
        let before = shard.storage.metrics().body_bytes.get();
        disk.set_capacity(Some(u64::MAX));
        disk.set_capacity(Some(u64::MAX - may_block(|| disk.free_bytes(Path::new(DIR))).unwrap()));
        append(&shard.log, vec![entry(1, 1, &encode(&entries[1]))]).await.unwrap();
        assert_eq!((shard.storage.metrics().body_bytes.get(), host.aborted()), (before, None));
        disk.set_capacity(None);
        shard.apply(&entries[1], true);
        shard.commit(&entries[2]).await;
        shard.checkpoint().await;
        shard.verify(&entries, "").await;
    });
}

#[test]
fn damage_to_a_body_of_the_log_fences_the_group() {
    let changes: [fn(&mut Vec<u8>); 3] =
        [|bytes| *bytes.last_mut().unwrap() ^= 1, |bytes| bytes.truncate(bytes.len() - 1), Vec::clear];
    for change in changes {
        let disk = MemoryDisk::default();
        four_entries(&disk);
        disk.corrupt(&files_with(&disk, "bodies")[0], change);
        let fenced = run_process(&disk, &config(), async |_, recovered, _| recovered[0].fenced.clone());
        assert!(fenced.is_some_and(|reason| reason.contains(".bodies is corrupt")));
    }
}

#[test]
fn a_deleted_body_file_of_the_log_fences_the_group() {
    let disk = MemoryDisk::default();
    four_entries(&disk);
    missing::delete(&disk, &files_with(&disk, "bodies")[0]);
    assert!(run_process(&disk, &config(), async |_, recovered, _| recovered[0].fenced.is_some()));
}

#[test]
fn a_fence_from_a_body_file_ends_once_the_file_is_intact() {
    let disk = MemoryDisk::default();
    four_entries(&disk);
    let path = &files_with(&disk, "bodies")[0];
    let flip = || disk.corrupt(path, |bytes| *bytes.last_mut().unwrap() ^= 1);
    run_process(&disk, &config(), async |storage, _, _| {
        flip();
        assert!(storage.log(GROUP).unwrap().read(3..4, usize::MAX).await.is_err());
        storage.checkpoint().await.unwrap();
    });
    let report = may_block(|| meta::read_manifests(&disk, Path::new(DIR))).unwrap();
    assert!(report.0[0].groups[0].fenced.is_some());
    flip();
    assert_eq!(run_process(&disk, &config(), async |_, recovered, _| recovered[0].fenced.clone()), None);
}

#[test]
fn no_flipped_bit_in_a_segment_or_its_bodies_is_served() {
    for (extension, step) in [("seg", 7), ("bodies", 301)] {
        for byte in
            (0..).step_by(step).take_while(|byte| *byte < if extension == "seg" { 700 } else { 3 * LARGE as u64 })
        {
            let disk = MemoryDisk::default();
            let entries = four_entries(&disk);
            disk.flip_bit(&files_with(&disk, extension)[0], byte, 2);
            let report = may_block(|| dump(&disk, Path::new(DIR))).unwrap();
            assert!(!report.problems.is_empty(), "byte {byte} of {extension}");
            run_process(&disk, &config(), async |storage, recovered, _| {
                let mut shard = Shard::open(storage, 4).await;
                shard.resume(&recovered, &entries);
                let error = shard.read(0, usize::MAX).await.expect_err("the read must fail");
                assert_eq!(error.kind(), io::ErrorKind::InvalidData, "byte {byte} of {extension}: {error}");
                assert!(first_damage(&shard.storage).is_some());
            });
        }
    }
}

#[test]
fn snapshots_transfer_plain_segments() {
    let disk = MemoryDisk::default();
    let entries = four_entries(&disk);
    assert_eq!(may_block(|| dump(&disk, Path::new(DIR))).unwrap().problems, [""; 0]);
    run_process(&disk, &config(), async |storage, recovered, _| {
        let mut shard = Shard::open(storage, 4).await;
        shard.resume(&recovered, &entries);
        shard.apply(&entries[3], true);
        let (files, _pin) = shard.segments.manifest(shard.segments.extents()).await.unwrap();
        let mut sent = Vec::new();
        while (sent.len() as u64) < files[0].bytes {
            sent.extend(shard.segments.read_file(&files[0], sent.len() as u64, 97).await.unwrap());
        }
        assert!(sent == shard.stored[0].0.concat());
        assert_eq!(crc32c::crc32c(&sent), files[0].crc);
        assert!(bytes_in(&disk, "seg") < 2 * LARGE, "the entry that was applied again is not copied either");

        let staging = shard.segments.stage(files).await.unwrap();
        assert_eq!(staging.next_file(), None);
        staging.commit(at(1, 3), vec![0; 16].into()).await.unwrap();
    });
    disk.crash(Crash::LoseAll);
    run_process(&disk, &config(), async |storage, recovered, _| {
        let mut shard = Shard::open(storage, 4).await;
        shard.resume(&recovered, &entries);
        assert_eq!(shard.applied, 4);
        shard.verify(&entries, "").await;
    });
}

#[test]
fn formats_do_not_change() {
    let entry = Bytes::from_static(b"before, a large body, after");
    let bodies = split_entry::EntryBodies::locate(&entry, &[(partition(2), entry.slice(8..20))]).unwrap();
    let file = body_files::BodyFile::new(Path::new(DIR), partition(2), 77, 0);
    bodies.0[0].placement.get_or_init(|| Some(split_entry::Placement { file, position: 4_000 }));
    let payload = bodies.split(&entry).unwrap();
    golden("journal-split-entry", &payload);
    weft_fuzz::run(&[payload.to_vec()], |input| drop(split_entry::decode_table(input)));
    golden("segment-reference", &Reference::encode(77, 4_000));

    let bodies = Some(BodiesRecord { file: 77, body_bytes: 4_012, stored_bytes: 124 });
    let file = FileRecord { topic: 1, index: 2, base: 1_000, version: 0, bytes: 116, crc: 6, end: 1_001, bodies };
    let meta = Meta { group: 5, replica: 2, term: 7, index: 41, files: vec![file.clone()], state: b"state".to_vec() };
    let disk = MemoryDisk::default();
    let read = may_block(|| {
        disk.create_dir_all(Path::new(DIR)).unwrap();
        meta::read_meta(&disk, Path::new(DIR), &mut meta::write_meta(&disk, Path::new(DIR), 3, &meta).unwrap()).unwrap()
    });
    assert_eq!(read.files, [file]);
    golden("group-state-bodies", &disk.bytes(&meta::meta_path(Path::new(DIR), 3)).unwrap());
}

/// Runs a random operation. `acked` counts the entries that are known to be durable.
async fn operate(shard: &mut Shard, rng: &mut SeededRng, entries: &mut Vec<Vec<Published>>, acked: &Arc<AtomicUsize>) {
    match rng.below(16) {
        0..=5 => {
            let mut draw = || Published {
                is_rejected: rng.below(6) == 0,
                ..published(rng.below(2) as u32, rng.below(3) as u8, [5, 200, LARGE, 5_000][rng.below(4) as usize])
            };
            let batches = vec![draw(), draw(), draw()];
            let index = entries.len();
            let acked = Arc::clone(acked);
            let done =
                move |result: io::Result<()>| acked.store(result.map(|()| index + 1).unwrap(), Ordering::Relaxed);
            shard.log.append(vec![entry(1, index as u64, &encode(&batches))], Box::new(done));
            entries.push(batches);
        }
        6 => {
            entries.truncate(shard.applied + rng.below((entries.len() - shard.applied) as u64 + 1) as usize);
            let last = entries.len().checked_sub(1).map(|last| at(1, last as u64));
            wait(|done| shard.log.truncate_after(last, done)).await;
            acked.store(entries.len(), Ordering::Relaxed);
        }
        7..=10 => {
            for batches in entries.iter().skip(shard.applied).take(1 + rng.below(3) as usize) {
                shard.apply(batches, true);
            }
            shard.segments.flush_ready().await.unwrap();
        }
        11 => shard.log.purge(at(1, rng.below(entries.len() as u64 + 1)), Box::new(drop)),
        12 => {
            let index = rng.below(2) as usize;
            let (stored, start) = &mut shard.stored[index];
            *start += rng.below(stored.len() as u64 - *start + 1);
            shard.segments.trim(partition(index as u32), Offset(*start)).unwrap();
        }
        13 => shard.checkpoint().await,
        14 => {
            shard.freeze();
            let storage = shard.storage.clone();
            tokio::spawn(async move { storage.checkpoint().await });
        }
        _ => shard.verify(entries, "while running").await,
    }
}

#[test]
fn log_and_segments_survive_random_crashes() {
    for seed in 0..60 {
        let mut rng = SeededRng::new(seed);
        let disk = MemoryDisk::default();
        let mut entries = Vec::new();
        let acked = Arc::new(AtomicUsize::new(0));
        for _ in 0..6 {
            let config =
                StorageConfig { checkpoint_bytes: ByteSize::kib([32, 4000][rng.below(2) as usize]), ..config() };
            run_process(&disk, &config, async |storage, recovered, host| {
                assert!(recovered.iter().all(|group| group.fenced.is_none()), "seed {seed}: {recovered:?}");
                let mut shard = Shard::open(storage, 4).await;
                let durable = shard.log.state().last.map_or(0, |last| last.index as usize + 1);
                assert!(durable >= acked.swap(durable, Ordering::Relaxed), "seed {seed}: an entry is lost");
                entries.truncate(durable);
                shard.resume(&recovered, &entries);
                shard.verify(&entries, &format!("seed {seed}")).await;
                for _ in 0..rng.below(100) {
                    operate(&mut shard, &mut rng, &mut entries, &acked).await;
                    for _ in 0..rng.below(6) {
                        tokio::task::yield_now().await;
                    }
                }
                assert_eq!(host.aborted(), None, "seed {seed}");
            });
            match rng.below(4) {
                0 => {}
                1 => disk.crash(Crash::LoseAll),
                _ => disk.crash(Crash::Some(rng.draw())),
            }
        }
    }
}
