//! Random operations on several groups with crashes and lost files, against a simple model.

use std::collections::BTreeMap;

use weft_cluster_base::Feature;
use weft_common::rng::SeededRng;

use super::missing::delete;
use super::*;

/// The expected state of a group's log after an operation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Model {
    purged: Option<LogPosition>,
    entries: Vec<LogEntry>,
    vote: Option<StoredVote>,
}

impl Model {
    fn end(&self) -> u64 {
        self.entries.last().map_or(self.purged.map_or(0, |at| at.index + 1), |entry| entry.at.index + 1)
    }
    fn drop_to(&mut self, purged: Option<LogPosition>) {
        self.purged = purged;
        self.entries.retain(|entry| Some(entry.at.index) > purged.map(|at| at.index));
    }
}

/// A group's history: the model after each operation, the number of durable operations, and the applied entries.
#[derive(Default)]
struct GroupHistory {
    history: Vec<Model>,
    acked: Arc<AtomicUsize>,
    term: u64,
    /// The position and batch size of each applied entry. The index in this list is the batch's base offset.
    applied: Vec<(LogPosition, usize)>,
    replica: Arc<Replica>,
    /// The last position that the storage reported as checkpointed.
    covered: Option<LogPosition>,
    has_large_state: bool,
}

impl GroupHistory {
    fn now(&self) -> &Model {
        self.history.last().unwrap()
    }
    fn state(&self) -> Vec<u8> {
        self.state_after(self.applied.len())
    }
    /// A large state loses bytes at its start and gains more at its end, and soon is stored in parts.
    fn state_after(&self, applied: usize) -> Vec<u8> {
        let mut state = (applied as u64).to_le_bytes().to_vec();
        if self.has_large_state {
            state.extend_from_slice(&state_parts::NOISE[applied * 300..][..30_000 + applied.min(10) * 2_000]);
        }
        state
    }
}

fn storage_config(rng: &mut SeededRng) -> StorageConfig {
    StorageConfig {
        log_cache_bytes: ByteSize::b([0, 4000, 1 << 20][rng.below(3) as usize]),
        checkpoint_bytes: ByteSize::kib([64, 200, 4000][rng.below(3) as usize]),
        ..small()
    }
}

async fn operate(storage: &Storage, rng: &mut SeededRng, histories: &mut BTreeMap<u64, GroupHistory>) {
    let id = 1 + rng.below(3);
    let Some(log) = storage.log(RaftGroup(id)) else { return };
    let life = histories.get_mut(&id).unwrap();
    let mut model = life.now().clone();
    let number = life.history.len();
    let acked = Arc::clone(&life.acked);
    let ack: WriteCallback = Box::new(move |result| {
        result.unwrap();
        assert!(acked.swap(number, Ordering::Relaxed) < number, "in order");
    });
    let applied = life.applied.last().map(|(at, _)| *at);
    match rng.below(10) {
        0..=4 => {
            let count = 1 + rng.below(4);
            let entries: Vec<_> = (0..count)
                .map(|number| {
                    let bytes = [3, 300, 3000, 30_000][rng.below(4) as usize] as usize;
                    entry(life.term, model.end() + number, &vec![rng.draw() as u8; bytes])
                })
                .collect();
            model.entries.extend(entries.clone());
            log.append(entries, ack);
        }
        5 => {
            life.term += 1;
            let vote = StoredVote { term: life.term, voted_for: Some(rng.below(5)), committed: rng.below(2) == 0 };
            model.vote = Some(vote);
            log.save_vote(vote, ack);
        }
        6 => {
            // Never truncate applied entries.
            let low = applied.map_or(0, |at| at.index + 1).max(model.purged.map_or(0, |at| at.index + 1));
            let end = low + rng.below(model.end().saturating_sub(low) + 1);
            model.entries.retain(|entry| entry.at.index < end);
            let last = model.entries.last().map(|entry| entry.at).or(model.purged);
            life.term += 1;
            log.truncate_after(last, ack);
        }
        7 => {
            let Some(applied) = applied else { return };
            log.purge(applied, ack);
            model.drop_to(log.state().purged);
        }
        _ => {
            // Apply the durable entries.
            let durable = &life.history[life.acked.load(Ordering::Relaxed)];
            let from = applied.map_or(0, |at| at.index + 1);
            let segments = storage.segments(RaftGroup(id));
            for entry in durable.entries.iter().filter(|entry| entry.at.index >= from && model.entries.contains(entry))
            {
                let bytes = 10 + entry.payload.len() % 700;
                let (header, body) = batch(partition(id as u32), life.applied.len() as u64, bytes);
                segments.append(partition(id as u32), Offset(life.applied.len() as u64), header, body).unwrap();
                life.applied.push((entry.at, bytes));
            }
            segments.flush().await.unwrap();
            if let Some((at, _)) = life.applied.last() {
                life.replica.set(*at, &life.state(), &segments);
            }
            return;
        }
    }
    life.history.push(model);
}

/// Checks that the recovered state is one that the model allows, and resets the model to it.
async fn verify(
    seed: u64,
    storage: &Storage,
    recovered: &[RecoveredGroup],
    histories: &mut BTreeMap<u64, GroupHistory>,
) {
    for (id, life) in histories {
        let found = recovered.iter().find(|group| group.group.0 == *id).expect("the group is there");
        assert_eq!(found.fenced, None, "seed {seed} group {id}");
        let log = storage.log(RaftGroup(*id)).unwrap();
        let state = log.state();
        let entries = log.read(0..u64::MAX, usize::MAX).await.unwrap();
        let now = Model { purged: state.purged, entries, vote: state.vote };
        let acked = life.acked.load(Ordering::Relaxed);
        let fits = |model: &&Model| {
            model.vote == now.vote && {
                // A manifest may record a purge before it is acknowledged.
                let mut model = (*model).clone();
                model.drop_to(model.purged.max(now.purged));
                model == now
            }
        };
        let model = life.history[acked..].iter().find(fits);
        assert!(model.is_some(), "seed {seed} group {id}: {acked} of {} acked, found {state:?}", life.history.len());
        let reported = life.replica.checkpointed_at.lock().take();
        life.covered = life.covered.max(reported);
        let checkpoint = found.checkpoint.as_ref().map(|(at, _)| *at);
        assert!(checkpoint >= life.covered, "seed {seed} group {id}");
        let segments = storage.segments(RaftGroup(*id));
        let from = found.checkpoint.as_ref().map_or(0, |(_, state)| envelope::u64_at(state, 0)) as usize;
        assert!(
            found.checkpoint.as_ref().is_none_or(|(_, state)| *state == life.state_after(from)),
            "seed {seed} group {id}"
        );
        for (base, (at, bytes)) in life.applied.iter().enumerate() {
            let expected = batch(partition(*id as u32), base as u64, *bytes);
            if base < from {
                assert!(Some(*at) <= checkpoint);
                let read = segments.read(partition(*id as u32), Offset(base as u64), 0).await.unwrap();
                assert_eq!(read, vec![joined(expected)], "seed {seed} group {id}");
            } else {
                assert!(now.entries.iter().any(|entry| entry.at == *at), "seed {seed}: an applied entry is gone");
                segments.append(partition(*id as u32), Offset(base as u64), expected.0, expected.1).unwrap();
            }
        }
        segments.flush().await.unwrap();
        life.history = vec![now];
        life.acked = Arc::default();
        storage.register(RaftGroup(*id), life.replica.clone());
        if let Some((at, _)) = life.applied.last() {
            life.replica.set(*at, &life.state(), &segments);
        }
    }
}

/// A file's contents at the end of each earlier process.
type Versions = BTreeMap<PathBuf, Vec<Vec<u8>>>;

/// Deletes or truncates a file of a random kind, or replaces it with an older version. Returns what was done.
fn lose_file(disk: &MemoryDisk, rng: &mut SeededRng, versions: &Versions) -> String {
    let kinds = [".wal", ".wal", ".wal", ".seg", ".snap", ".snap", "MANIFEST", "CURRENT", "FORMAT", "HEAD"];
    let paths = repair::files_named(disk, kinds[rng.below(kinds.len() as u64) as usize]);
    let Some(path) = paths.get(rng.below(paths.len().max(1) as u64) as usize) else { return String::new() };
    let bytes = disk.bytes(path).unwrap();
    let fault = match (rng.below(3), versions.get(path)) {
        (0, Some(older)) => {
            let older = &older[rng.below(older.len() as u64) as usize];
            disk.corrupt(path, |bytes| bytes.clone_from(older));
            "older"
        }
        (0 | 1, _) => {
            let cut = rng.below(bytes.len().max(1) as u64) as usize;
            let kept = [cut, cut / 4096 * 4096][rng.below(2) as usize];
            disk.corrupt(path, |bytes| bytes.truncate(kept));
            "truncated"
        }
        _ => {
            delete(disk, path);
            "deleted"
        }
    };
    format!("{} is {fault}", path.display())
}

/// Checks that each group is whole, or is reported as fenced or damaged. Returns whether any is reported.
fn verify_after_loss(seed: u64, disk: &MemoryDisk, mut histories: BTreeMap<u64, GroupHistory>) -> bool {
    run_process(disk, &small(), async |storage, recovered, _| {
        histories.retain(|id, life| {
            // The previous manifest can take the place of a lost one.
            life.covered = None;
            *life.replica.checkpointed_at.lock() = None;
            match recovered.iter().find(|group| group.group.0 == *id) {
                Some(found) => found.fenced.is_none() && storage.segments(found.group).damaged().is_empty(),
                None => !storage.has_lost_frames(),
            }
        });
        verify(seed, &storage, &recovered, &mut histories).await;
        histories.len() < 3
    })
}

/// Runs several processes that crash or stop. Returns the disk, the model, and the versions that the files had before the last one.
fn run(seed: u64, processes: u64) -> (MemoryDisk, BTreeMap<u64, GroupHistory>, Versions) {
    let mut versions = Versions::new();
    let mut rng = SeededRng::new(seed);
    let disk = MemoryDisk::default();
    let mut histories: BTreeMap<u64, GroupHistory> = BTreeMap::new();
    run_process(&disk, &small(), async |storage, _, _| {
        storage.require_level([0, 6, Feature::RecordedFiles.level()][seed as usize % 3]);
        for id in 1..=3 {
            storage.create_group(RaftGroup(id), id).await.unwrap();
        }
    });
    for id in 1..=3 {
        let history = vec![Model::default()];
        histories.insert(id, GroupHistory { history, term: 1, has_large_state: id == 1, ..GroupHistory::default() });
    }
    for _ in 0..processes {
        for path in disk.files() {
            versions.entry(path.clone()).or_default().extend(disk.bytes(&path));
        }
        let config = storage_config(&mut rng);
        run_process(&disk, &config, async |storage, recovered, host| {
            verify(seed, &storage, &recovered, &mut histories).await;
            for _ in 0..rng.below(120) {
                operate(&storage, &mut rng, &mut histories).await;
                for _ in 0..rng.below(4) {
                    tokio::task::yield_now().await;
                }
                match rng.below(25) {
                    0 => drop(tokio::spawn({
                        let storage = storage.clone();
                        async move { storage.checkpoint().await }
                    })),
                    1 => storage.checkpoint().await.unwrap(),
                    _ => {}
                }
            }
            if rng.below(5) == 0 {
                storage.close().await;
            }
            assert_eq!(host.aborted(), None, "seed {seed}");
        });
        match rng.below(4) {
            0 => {}
            1 => disk.crash(Crash::LoseAll),
            _ => disk.crash(Crash::Some(rng.draw())),
        }
    }
    (disk, histories, versions)
}

#[test]
fn recovery_matches_model_after_random_crashes() {
    for seed in 0..40 {
        run(seed, 6);
    }
}

#[test]
fn a_lost_file_is_harmless_or_reported() {
    let mut reported = 0;
    for seed in 0..150 {
        let (disk, histories, versions) = run(seed, 2);
        let fault = lose_file(&disk, &mut SeededRng::new(!seed), &versions);
        println!("seed {seed}: {fault}");
        reported += u32::from(verify_after_loss(seed, &disk, histories));
    }
    assert!((15..135).contains(&reported), "{reported} losses were reported");
}
