//! Index files: their effect on reads, their repair, their memory and their deletion.

use weft_batch::Header;
use weft_cluster_base::ids::Millis;
use weft_common::rng::SeededRng;
use weft_fuzz::golden;

use super::*;
use crate::index_file::IndexContents;

const EVENT_BYTES: usize = 8 << 10;
/// Four sealed segments, and most of a fifth.
const EVENTS: u64 = 600;
/// Two blocks of the index, and the index itself.
const LOOKUP_BYTES_MAX: u64 = 100 << 10;

pub(super) fn config() -> StorageConfig {
    StorageConfig { segment_bytes: ByteSize::mib(1), scrub_bytes_per_second: ByteSize::b(0), ..small() }
}

/// One process's replica, with one partition.
pub(super) struct IndexedShard {
    pub(super) storage: Storage,
    pub(super) segments: Segments,
    replica: Arc<Replica>,
}

/// Runs one process at a feature level.
pub(super) fn run_shard<T>(disk: &MemoryDisk, level: u32, life: impl AsyncFnOnce(&IndexedShard) -> T) -> T {
    run_process(disk, &config(), async |storage, _, _| {
        storage.require_level(level);
        storage.create_group(GROUP, 1).await.unwrap();
        let replica = Arc::new(Replica::default());
        storage.register(GROUP, replica.clone());
        life(&IndexedShard { segments: storage.segments(GROUP), storage, replica }).await
    })
}

impl IndexedShard {
    pub(super) fn append(&self, batch: &Bytes, begins_segment: bool) {
        let base = Offset(Header::read(batch).unwrap().base_offset);
        let parts = (batch.slice(..HEADER_BYTES), batch.slice(HEADER_BYTES..));
        self.segments.append_sparse(partition(0), base, parts, begins_segment).unwrap();
    }

    fn fill(&self, offsets: Range<u64>) {
        offsets.for_each(|offset| self.append(&timed_batch(offset), false));
    }

    /// Takes a checkpoint, and waits for the indexer.
    pub(super) async fn checkpoint(&self) {
        self.replica.set(at(1, 1), b"state", &self.segments);
        self.storage.checkpoint().await.unwrap();
        self.index().await;
    }

    pub(super) async fn index(&self) {
        indexer::round(&self.storage.inner).await;
    }

    pub(super) fn scrub(&self) {
        let files = self.segments.files().unwrap();
        for segment in files.live() {
            may_block(|| segment.verify(files, segment::Extent::default(), segment.written(), 1)).unwrap();
        }
    }

    async fn assert_reads(&self, offset: u64) {
        assert!(
            self.segments.read(partition(0), Offset(offset), 1).await.unwrap() == [timed_batch(offset)],
            "{offset}"
        );
    }

    /// Compares all kinds of lookup of an offset with the stored offsets.
    async fn assert_finds(&self, stored: &[u64], offset: u64) {
        let since = log_time(offset);
        let found = self.segments.seek_log_time(partition(0), Offset(0), Millis(since)).await.unwrap();
        assert_eq!(found.0, stored.iter().rfind(|it| log_time(**it) < since).map_or(0, |last| last + 1));

        let first = stored.iter().position(|it| event_time(*it) >= event_time(offset)).unwrap();
        let found = self.segments.seek_time(partition(0), Offset(0), event_time(offset)).await.unwrap().unwrap();
        assert!((stored[first.saturating_sub(3)]..=stored[first]).contains(&found.0), "{found} for {offset}");
        self.assert_reads(offset).await;
    }
}

/// Event times rise and fall, so a later segment can have earlier ones.
fn event_time(offset: u64) -> i64 {
    offset as i64 + if (130..240).contains(&offset) { 400 } else { 1 }
}

fn log_time(offset: u64) -> i64 {
    offset as i64 / 3
}

fn timed_batch(offset: u64) -> Bytes {
    let batch = joined(batch(partition(0), offset, EVENT_BYTES));
    Header { max_time_ms: event_time(offset), log_time_ms: log_time(offset), ..Header::read(&batch).unwrap() }
        .replace_in(batch)
}

pub(super) fn files_with(disk: &MemoryDisk, extension: &str) -> Vec<PathBuf> {
    disk.files().into_iter().filter(|path| path.extension().is_some_and(|end| end == extension)).collect()
}

/// Returns the bytes that are read while `work` runs.
pub(super) async fn cost(disk: &MemoryDisk, work: impl Future<Output = ()>) -> u64 {
    let before = disk.read_bytes();
    work.await;
    disk.read_bytes() - before
}

fn filled(level: u32) -> MemoryDisk {
    let disk = MemoryDisk::default();
    run_shard(&disk, level, async |shard| {
        shard.fill(0..EVENTS);
        assert_eq!(cost(&disk, shard.checkpoint()).await, 0, "new batches are indexed without reading them");
    });
    disk
}

/// Returns the bytes that the first lookups of an offset read after a restart.
fn first_lookup_cost(disk: &MemoryDisk, level: u32, offset: u64) -> u64 {
    run_shard(disk, level, async |shard| cost(disk, shard.assert_finds(&Vec::from_iter(0..EVENTS), offset)).await)
}

/// The ways in which a file gets damaged. Each receives the contents of another segment's file.
pub(super) const DAMAGES: [fn(&mut Vec<u8>, &[u8]); 6] = [
    |bytes, _| bytes.clear(),
    |bytes, _| bytes.fill(0),
    |bytes, _| bytes.truncate(bytes.len() - 5),
    |bytes, _| bytes[26] ^= 1,
    |bytes, _| *bytes.last_mut().unwrap() ^= 1,
    |bytes, other| *bytes = other.to_vec(),
];

#[test]
fn first_lookups_after_a_restart_read_little() {
    let disk = filled(5);
    for offset in [0, 124, 239, 400, EVENTS - 1] {
        let bytes = first_lookup_cost(&disk, 5, offset);
        assert!(bytes < 2 * LOOKUP_BYTES_MAX, "{bytes} bytes for offset {offset}");
    }
    run_shard(&disk, 5, async |shard| {
        let summaries = async {
            assert_eq!(shard.segments.time_ms_max(partition(0), Offset(0)).await.unwrap(), Some(event_time(239)));
            for retention::Segment { end, .. } in shard.segments.list(partition(0)) {
                assert_eq!(shard.segments.last_log_time(partition(0), end).await, Some(Millis(log_time(end.0 - 1))));
            }
        };
        assert!(cost(&disk, summaries).await < 500);
    });
}

#[test]
fn existing_segments_are_indexed_once_the_level_allows_it() {
    let disk = filled(4);
    assert!(first_lookup_cost(&disk, 4, 400) > 2 << 20);
    assert_eq!(files_with(&disk, "idx").len(), 0);
    run_shard(&disk, 5, IndexedShard::index);
    assert_eq!(files_with(&disk, "idx").len(), 5);
    assert!(first_lookup_cost(&disk, 5, 400) < 2 * LOOKUP_BYTES_MAX);
}

#[test]
fn damaged_index_is_ignored_and_built_again() {
    let disk = filled(5);
    let paths = files_with(&disk, "idx");
    let other = disk.bytes(&paths[0]).unwrap();
    for (path, offset) in [(&paths[1], 200), (&paths[4], EVENTS - 1)] {
        let intact = disk.bytes(path);
        for (damage, is_read) in DAMAGES.into_iter().flat_map(|damage| [(damage, true), (damage, false)]) {
            disk.corrupt(path, |bytes| damage(bytes, &other));
            run_shard(&disk, 5, async |shard| {
                match is_read {
                    true => shard.assert_finds(&Vec::from_iter(0..EVENTS), offset).await,
                    false => shard.scrub(),
                }
                shard.index().await;
                assert_eq!(first_damage(&shard.storage), None);
            });
            assert!(disk.bytes(path) == intact);
        }
    }
}

#[test]
fn data_overrules_an_index_with_a_valid_checksum() {
    let disk = filled(5);
    let path = &files_with(&disk, "seg")[0];
    // The position is inside a batch, or that of a later batch.
    for shift in [7, timed_batch(0).len() as u64] {
        let mut contents = may_block(|| IndexContents::read(&disk, path)).unwrap();
        contents.blocks[3].position += shift;
        may_block(|| contents.write(&disk, path)).unwrap();
        run_shard(&disk, 5, async |shard| {
            shard.assert_reads(contents.blocks[3].base_offset).await;
            assert_eq!(first_damage(&shard.storage), None);
            shard.index().await;
        });
    }
}

#[test]
fn lookups_work_while_index_files_cannot_be_written() {
    let disk = filled(4);
    disk.set_denied(Some(".idx"));
    run_shard(&disk, 5, async |shard| {
        shard.index().await;
        assert_eq!(shard.storage.metrics().unindexed_segments.get(), 5);
        shard.assert_reads(300).await;
        disk.set_denied(None);
        shard.index().await;
        assert_eq!((shard.storage.metrics().unindexed_segments.get(), first_damage(&shard.storage)), (0, None));
    });
}

#[test]
fn unloads_the_least_recently_used_indexes() {
    let disk = filled(5);
    run_shard(&disk, 5, async |shard| {
        for offset in [0, 200, 300, 400, 550, 200] {
            shard.index().await;
            shard.assert_reads(offset).await;
        }
        let memory = &shard.storage.metrics().index_memory_bytes;
        assert!(memory.get() > 4_000);
        indexer::limit_memory(&shard.storage.inner, 1_200);
        assert!(memory.get() <= 1_200);
        let loaded = cost(&disk, shard.assert_reads(200)).await;
        assert_eq!(cost(&disk, shard.assert_reads(200)).await, loaded);
        assert!(cost(&disk, shard.assert_reads(400)).await < LOOKUP_BYTES_MAX);
    });
}

#[test]
fn lookups_stay_right_through_crashes_rewrites_and_unloading() {
    for seed in 0..12 {
        let disk = MemoryDisk::default();
        let mut rng = SeededRng::new(seed);
        let mut durable: Vec<u64> = Vec::new();
        for life in 0..4 {
            run_shard(&disk, 5, async |shard| {
                let mut stored = durable.clone();
                for _ in 0..14 {
                    for _ in 0..=rng.below(9) {
                        let offset = stored.last().map_or(0, |last| last + 1 + rng.below(2));
                        shard.append(&timed_batch(offset), rng.below(30) == 0);
                        stored.push(offset);
                    }
                    match rng.below(6) {
                        0 | 1 => {
                            shard.checkpoint().await;
                            durable.clone_from(&stored);
                        }
                        2 => indexer::limit_memory(&shard.storage.inner, 0),
                        3 => {
                            let sealed = shard.segments.list(partition(0)).iter().nth_back(1).map_or(0, |it| it.end.0);
                            stored.retain(|offset| *offset >= sealed || rng.below(5) > 0);
                            rewrite::compact_to(&shard.segments, sealed, 300 << 10, &stored).await;
                        }
                        _ => shard.segments.flush().await.unwrap(),
                    }
                    shard.assert_finds(&stored, stored[rng.below(stored.len() as u64) as usize]).await;
                }
                assert_eq!(first_damage(&shard.storage), None, "seed {seed}");
            });
            if life != 1 {
                disk.crash(Crash::Some(seed));
            }
        }
    }
}

#[test]
fn indexes_and_directories_are_deleted_with_their_segments() {
    let disk = filled(5);
    let first = files_with(&disk, "seg").remove(0);
    may_block(|| disk.open(&first.with_extension("v99.idx"), weft_host::OpenMode::Create)).unwrap();
    let counts = || ["seg", "idx", "keys"].map(|extension| files_with(&disk, extension).len());
    run_shard(&disk, 5, async |shard| {
        shard.storage.store_keys_of(Box::new(|_| true));
        shard.index().await;
        assert_eq!(counts(), [5; 3]);

        shard.segments.trim(partition(0), Offset(130)).unwrap();
        rewrite::compact_to(&shard.segments, 300, 0, &[200]).await;
        for _ in 0..3 {
            shard.checkpoint().await;
        }
        assert_eq!(counts(), [3; 3]);

        shard.segments.drop_partition(partition(0)).unwrap();
        for _ in 0..3 {
            shard.checkpoint().await;
        }
        assert!(!may_block(|| disk.exists(first.parent().unwrap())));
    });
}

#[test]
fn index_file_does_not_change() {
    let disk = filled(5);
    golden("segment-index", &disk.bytes(&files_with(&disk, "idx")[4]).unwrap());
}

/// Gives each section of a mutated file a valid CRC, which would otherwise shield the decoders.
pub(super) fn with_valid_crcs(input: &[u8]) -> Vec<u8> {
    let mut bytes = input.to_vec();
    for at in (0..input.len().saturating_sub(24)).filter(|at| input[*at..].starts_with(b"WEFT")) {
        if let Some(content) = input[at + 24..].get(..envelope::u64_at(input, at + 16) as usize) {
            bytes[at + 12..at + 16].copy_from_slice(&crc32c::crc32c(content).to_le_bytes());
        }
    }
    bytes
}

/// Mutates the first segment's file with this extension, and calls `read` with a newly opened segment each time.
pub(super) fn fuzz_file(
    disk: &MemoryDisk,
    segments: &Segments,
    extension: &str,
    read: impl Fn(&ShardFiles, &Arc<segment::Segment>),
) {
    let shard = segments.files().unwrap();
    let first = shard.live().remove(0);
    let path = first.path.with_extension(extension);
    let seeds = [disk.bytes(&path).unwrap()];
    may_block(|| {
        weft_fuzz::run(&seeds, |input| {
            disk.open(&path, weft_host::OpenMode::Replace).unwrap().write_at(&with_valid_crcs(input), 0).unwrap();
            read(shard, &segment::Segment::open(&shard.dir, &first.record(first.written()), first.layout.body_file()));
        });
    });
}
