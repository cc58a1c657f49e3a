//! A checkpoint writes only the changed parts of a large state, and the files that it reuses are protected like its own.

use std::sync::LazyLock;

use weft_cluster_base::Feature;
use weft_common::rng::SeededRng;

use super::missing::delete;
use super::repair::files_named;
use super::*;
use crate::meta::Meta;
use crate::state_parts::{PartRange, SplitState, StateFile, StateLayout};

const PARTS: u32 = Feature::CheckpointParts.level();

pub(super) static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut rng = SeededRng::new(1);
    (0..1 << 17).flat_map(|_| rng.draw().to_le_bytes()).collect()
});

/// A replica whose state stays until the test changes it.
struct LargeReplica {
    storage: Storage,
    state: Mutex<(u64, Bytes)>,
}

impl Checkpointed for LargeReplica {
    fn freeze(&self, _force: bool) -> Option<FrozenReplica> {
        let (index, state) = self.state.lock().clone();
        Some(FrozenReplica { at: at(1, index), state, extents: Extents::default() })
    }
    fn checkpointed(&self, _: LogPosition) {}
}

impl LargeReplica {
    async fn open(storage: &Storage, level: u32) -> Arc<LargeReplica> {
        storage.require_level(level);
        storage.create_group(GROUP, 1).await.unwrap();
        let replica = Arc::new(LargeReplica { storage: storage.clone(), state: Mutex::default() });
        storage.register(GROUP, replica.clone());
        replica
    }

    /// Takes a checkpoint of `state`, and returns the files that it needs, its own first.
    async fn store(&self, state: &[u8]) -> Vec<StateFile> {
        let index = self.state.lock().0 + 1;
        *self.state.lock() = (index, Bytes::copy_from_slice(state));
        self.storage.checkpoint().await.unwrap();
        self.storage.inner.group(GROUP).unwrap().log.lock().checkpoint.as_ref().unwrap().files().collect()
    }
}

fn path_of(file: StateFile) -> PathBuf {
    meta::meta_path(&meta::group_dir(Path::new(DIR), GROUP, 1), file.number)
}

/// Returns the state after a power loss, or why the group is fenced.
fn recovered_state(disk: &MemoryDisk) -> Result<Bytes, String> {
    disk.crash(Crash::LoseAll);
    let group = run_process(disk, &small(), async |_, mut recovered, _| recovered.remove(0));
    group.fenced.map_or_else(|| Ok(group.checkpoint.unwrap().1), Err)
}

/// Columns like those of delayed events: ascending tickets, runs of due times, and one topic.
fn columns(tickets: impl Iterator<Item = u32> + Clone) -> Vec<u8> {
    let mut state = Vec::from_iter(tickets.clone().flat_map(|ticket| ticket.to_le_bytes().into_iter().take(3)));
    state.extend(tickets.clone().flat_map(|ticket| &NOISE[ticket as usize / 1_000 * 6..][..6]));
    state.extend(tickets.map(|_| 1));
    state
}

#[test]
fn a_small_change_of_a_large_state_writes_little() {
    let disk = MemoryDisk::default();
    let states = [columns(0..100_001), columns(1..100_001), columns((1..100_001).filter(|ticket| *ticket != 54_321))];
    run_process(&disk, &small(), async |storage, _, _| {
        let replica = LargeReplica::open(&storage, PARTS).await;
        replica.store(&columns(0..100_000)).await;
        for state in &states {
            let written = disk.bytes(&path_of(replica.store(state).await[0])).unwrap().len();
            assert!(written < state.len() / 10, "{written} of {} bytes", state.len());
        }
    });
    assert!(recovered_state(&disk).unwrap() == states[2]);
}

#[test]
fn files_and_space_stay_bounded_as_a_state_grows_and_shrinks() {
    let disk = MemoryDisk::default();
    run_process(&disk, &small(), async |storage, _, _| {
        let replica = LargeReplica::open(&storage, PARTS).await;
        let growing = (4..=64).map(|step| &NOISE[..step << 14]);
        let shrinking = (1..=60).map(|step| &NOISE[step << 14..]);
        let mut written = 0;
        for state in growing.chain(shrinking) {
            let files = replica.store(state).await;
            assert!(files.len() <= 10, "{files:?}");
            assert!(files.iter().map(|file| file.state_bytes).sum::<u64>() <= 2 * state.len() as u64, "{files:?}");
            written += files[0].state_bytes;
        }
        assert!(written < 10 * NOISE.len() as u64, "{written}");
    });
    assert!(recovered_state(&disk).unwrap() == NOISE[60 << 14..]);

    run_process(&disk, &small(), async |storage, _, _| {
        let replica = LargeReplica::open(&storage, PARTS).await;
        for _ in 0..3 {
            replica.store(b"small").await;
        }
    });
    assert_eq!(files_named(&disk, ".snap").len(), 4, "two checkpoints, each with a copy");
}

#[test]
fn level_6_writes_the_whole_state_in_the_earlier_format() {
    let disk = MemoryDisk::default();
    run_process(&disk, &small(), async |storage, _, _| {
        let replica = LargeReplica::open(&storage, PARTS - 1).await;
        replica.store(&NOISE).await;
        let path = path_of(replica.store(&NOISE).await[0]);
        let meta: Meta = envelope::unseal(&path, b"WEFTMETA", 1, &disk.bytes(&path).unwrap()).unwrap();
        assert!(meta.state == *NOISE);
    });
}

const STATE_BYTES: usize = 100_000;

/// Deletion, truncation, a changed bit, and the content of another state file.
const FAULTS: [fn(&MemoryDisk, &Path); 4] = [
    delete,
    |disk, path| disk.corrupt(path, |bytes| bytes.truncate(50_000)),
    |disk, path| disk.flip_bit(path, 50_000, 1),
    |disk, path| {
        let other = disk.bytes(files_named(disk, ".snap").last().unwrap()).unwrap();
        disk.corrupt(path, |bytes| bytes.clone_from(&other));
    },
];

/// Takes checkpoints until no manifest names the first state file, and returns that base.
async fn store_with_base(replica: &LargeReplica) -> PathBuf {
    let base = replica.store(&NOISE[..STATE_BYTES - 3]).await[0];
    for missing in [2, 1, 0] {
        assert!(replica.store(&NOISE[..STATE_BYTES - missing]).await[1..].contains(&base));
    }
    path_of(base)
}

#[test]
fn a_damaged_base_is_read_from_its_copy_or_fences() {
    for fault in FAULTS {
        let disk = MemoryDisk::default();
        let base = run_process(&disk, &small(), async |storage, _, _| {
            store_with_base(&*LargeReplica::open(&storage, PARTS).await).await
        });
        fault(&disk, &base);
        assert!(recovered_state(&disk).unwrap() == NOISE[..STATE_BYTES]);
        fault(&disk, &meta::copy_path(&base));
        assert!(recovered_state(&disk).is_err());
    }
}

#[test]
fn a_damaged_base_or_copy_is_replaced_while_the_node_runs() {
    for (fault, is_copy) in FAULTS.into_iter().flat_map(|fault| [(fault, false), (fault, true)]) {
        let disk = MemoryDisk::default();
        run_process(&disk, &small(), async |storage, _, _| {
            let replica = LargeReplica::open(&storage, PARTS).await;
            let base = store_with_base(&replica).await;
            fault(&disk, &if is_copy { meta::copy_path(&base) } else { base.clone() });
            storage.start_scrub(0);
            full::until(|| storage.scrub_status().requested.is_some_and(|pass| pass.finished_ms > 0)).await;
            assert!(replica.store(&NOISE[..STATE_BYTES]).await.into_iter().all(|file| path_of(file) != base));
        });
        assert!(recovered_state(&disk).unwrap() == NOISE[..STATE_BYTES]);
    }
}

#[test]
fn the_audit_finds_a_deleted_or_truncated_base() {
    for fault in &FAULTS[..2] {
        let disk = MemoryDisk::default();
        run_process(&disk, &small(), async |storage, _, _| {
            let replica = LargeReplica::open(&storage, PARTS).await;
            let base = store_with_base(&replica).await;
            fault(&disk, &base);
            audit::round(&storage.inner, Default::default()).await;
            assert!(replica.store(&NOISE[..STATE_BYTES]).await.into_iter().all(|file| path_of(file) != base));
        });
    }
}

#[test]
fn the_previous_manifest_keeps_its_bases_across_a_restart() {
    let disk = MemoryDisk::default();
    let number = run_process(&disk, &small(), async |storage, _, _| {
        let replica = LargeReplica::open(&storage, PARTS).await;
        store_with_base(&replica).await;
        replica.store(b"small").await;
        storage.inner.checkpoints.lock().number
    });
    assert_eq!(recovered_state(&disk).unwrap(), "small");
    files_named(&disk, &format!("MANIFEST-{number}")).iter().for_each(|path| delete(&disk, path));
    assert!(recovered_state(&disk).unwrap() == NOISE[..STATE_BYTES]);
}

#[test]
fn a_split_state_file_does_not_change() {
    let disk = MemoryDisk::default();
    let dir = Path::new(DIR);
    let meta = Meta { group: 5, replica: 2, term: 7, index: 41, files: Vec::new(), state: b"old state".to_vec() };
    let read = may_block(|| {
        disk.create_dir_all(dir).unwrap();
        let bases = meta::write_meta(&disk, dir, 2, &meta).unwrap().files().collect();
        let ranges = vec![PartRange { file: 3, start: 0, end: 3 }, PartRange { file: 2, start: 3, end: 9 }];
        let layout = StateLayout { bases, ranges, crc: crc32c::crc32c(b"new state") };
        let split = SplitState { new_parts: b"new".to_vec(), layout, index: BTreeMap::new() };
        meta::read_meta(&disk, dir, &mut meta::write_split_meta(&disk, dir, 3, meta, split).unwrap()).unwrap()
    });
    assert_eq!(read.state, b"new state");
    weft_fuzz::golden("group-state-parts", &disk.bytes(&meta::meta_path(dir, 3)).unwrap());
}
