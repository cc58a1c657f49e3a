//! Opens a data directory: removes the unfinished writes that recovery found, and builds the in-memory state.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use weft_cluster_base::ids::{Generation, RaftGroup};

use super::body_files::{BodyFile, body_path};
use super::envelope;
use super::files::Files;
use super::group::{Log, StoredReplica};
use super::identity::{self, Identity};
use super::index_sections::derived_paths;
use super::journal_head::{Head, HeadFiles};
use super::meta::{FenceCause, MetaRef, group_dir, group_of_dir, meta_number};
use super::recovery::{self, GENERATION_SHIFT, LoadedDirectory, LoadedGroup};
use super::scrub_progress::{ScrubProgress, SegmentKey};
use super::segment::Segment;
use super::segments::ShardFiles;
use super::slots::{Slot, Slots, file_name};
use super::space::{self, Space};
use super::split_entry::{EntryBodies, LargeBody};
use super::staging::ReceivedFiles;
use super::{RecoveredGroup, StorageConfig};
use weft_host::{Disk, Host, OpenMode};

/// A marker file, created when journal frames with unknown contents are lost. It describes the problem for operators.
const DAMAGED: &str = "DAMAGED";

/// The state recovered from a data directory.
pub(super) struct OpenedDirectory {
    pub(super) identity: Identity,
    pub(super) slots: Slots,
    pub(super) head: HeadFiles,
    pub(super) groups: BTreeMap<u64, Arc<StoredReplica>>,
    pub(super) recovered: Vec<RecoveredGroup>,
    pub(super) files: Arc<Files>,
    pub(super) lsn_next: u64,
    pub(super) prev_crc: u32,
    pub(super) durable_lsn: u64,
    pub(super) manifest_number: u64,
    pub(super) meta_next: u64,
    /// The state files that at most earlier manifests need.
    pub(super) obsolete_states: Vec<PathBuf>,
    /// The size of all replayed journal files but one, as an estimate of the replayed bytes.
    pub(super) journal_bytes: u64,
    pub(super) problems: Vec<String>,
    /// See `Storage::has_lost_frames`.
    pub(super) lost: bool,
    pub(super) retired: BTreeMap<PathBuf, RaftGroup>,
    pub(super) scrub: ScrubProgress,
}

/// Recovers a data directory, or initializes a new one. The caller holds its lock.
pub(super) fn open(
    host: &dyn Host,
    disk: &Arc<dyn Disk>,
    dir: &Path,
    config: &StorageConfig,
    space: &Arc<Space>,
) -> io::Result<OpenedDirectory> {
    // Sync the parent, so that the directory itself survives a crash.
    for above in dir.ancestors().skip(1).take(1).filter(|above| !above.as_os_str().is_empty()) {
        disk.sync_dir(above)?;
    }
    // The following steps need some free space.
    space::release_ballast(&**disk, dir, config)?;
    let identity = identity::open(host, &**disk, dir)?;
    let journal = dir.join("journal");
    disk.create_dir_all(&journal)?;
    disk.sync_dir(dir)?;
    let mut loaded = recovery::load(&**disk, dir, identity.level, Generation(identity.generation.0 - 1))?;
    let slots = open_slots(disk, &journal, &loaded)?;
    let files = Arc::new(Files::new(Arc::clone(disk), config, Arc::clone(space)));
    let mut meta_next = loaded.manifest.meta_next.max(1);
    let mut groups = BTreeMap::new();
    let mut recovered = Vec::new();
    let mut scrub = ScrubProgress::read(&**disk, dir, host.wall());
    let known_damage = std::mem::take(&mut scrub.damaged);
    let mut replica_dirs = BTreeSet::new();
    let mut obsolete_states = Vec::new();
    for (id, mut found) in std::mem::take(&mut loaded.groups) {
        let group = RaftGroup(id);
        let replica_dir = group_dir(dir, group, found.replica);
        meta_next = meta_next.max(found.checkpoint.as_ref().map_or(0, |meta| meta.number) + 1);
        let shard = ShardFiles::new(Arc::clone(&files), replica_dir.clone());
        let mut received = ReceivedFiles::default();
        if found.fenced.is_none() {
            received = ReceivedFiles::load(&shard, found.meta.as_ref().map_or(&[], |meta| &meta.files));
            meta_next = received.segments().map(|segment| segment.version + 1).fold(meta_next, u64::max);
            obsolete_states.extend(repair(&**disk, &shard, &mut found, loaded.manifest.meta_next, &received)?);
            mark_known_damage(group, &shard, &found, &known_damage);
        }
        replica_dirs.insert(replica_dir);
        recovered.push(RecoveredGroup {
            group,
            replica: found.replica,
            checkpoint: found.meta.as_ref().and_then(|meta| {
                let at = found.checkpoint.as_ref()?.at();
                Some((at, meta.state.clone().into()))
            }),
            fenced: found.fenced.clone(),
        });
        let replica = found.replica;
        let log = log_of(found, &shard);
        groups.insert(id, StoredReplica::new(group, replica, shard, log));
        received.keep_for(&groups[&id]);
    }
    let lost = record_frame_loss(&**disk, dir, &loaded)?;
    let lsn_max = loaded.scan.lsn_max.max(loaded.durable_lsn()).max(loaded.last.0);
    let lsn_next = (identity.generation.0 << GENERATION_SHIFT).max(lsn_max + 1);
    let head = HeadFiles::create(disk, dir, Head { has_lost_frames: lost, ..initial_head(&loaded, lsn_next) })?;
    Ok(OpenedDirectory {
        lsn_next,
        head,
        identity,
        slots: Slots::new(Arc::clone(disk), journal, config.journal_slot_bytes.0, slots),
        groups,
        recovered,
        files,
        // New frames must not continue the chain over a lost end. The gap fences the groups again if the process stops before a
        // manifest has their fences.
        prev_crc: if loaded.is_end_lost { !loaded.last.1 } else { loaded.last.1 },
        durable_lsn: loaded.last.0,
        manifest_number: loaded.manifest.number,
        meta_next,
        obsolete_states,
        journal_bytes: loaded
            .scan
            .slots
            .values()
            .filter(|slot| slot.used.is_some())
            .skip(1)
            .map(|slot| slot.bytes)
            .sum(),
        problems: loaded.problems,
        lost,
        retired: find_retired(&**disk, dir, &replica_dirs),
        scrub,
    })
}

/// Returns the head that holds until this process writes frame `lsn_next`. The evidence of a lost end is kept until then.
fn initial_head(loaded: &LoadedDirectory, lsn_next: u64) -> Head {
    match loaded.head {
        Some(head) if loaded.is_end_lost || head.lsn > loaded.last.0 => head,
        None if loaded.is_end_lost => Head { lsn: lsn_next - 1, ..Head::default() },
        _ => match loaded.last_slot {
            Some(slot) => {
                Head { lsn: loaded.last.0, slot, file_bytes: loaded.scan.slots[&slot].bytes, ..Head::default() }
            }
            None => Head::default(),
        },
    }
}

/// Returns whether this directory has ever lost journal frames with unknown contents. The fact is stored in a marker
/// file, because the evidence disappears when the journal file is reused.
fn record_frame_loss(disk: &dyn Disk, dir: &Path, loaded: &LoadedDirectory) -> io::Result<bool> {
    let path = dir.join(DAMAGED);
    if disk.exists(&path) {
        return Ok(true);
    }
    let is_lost = loaded.lost || loaded.head.is_some_and(|head| head.has_lost_frames);
    if is_lost {
        let text = if loaded.lost { loaded.problems.join("\n") } else { "journal frames were lost earlier".to_owned() };
        envelope::replace(disk, &path, text.as_bytes())?;
    }
    Ok(is_lost)
}

/// Opens the journal files and makes them durable. A killed process may have left a file's name or its last frame unsynced.
fn open_slots(disk: &Arc<dyn Disk>, journal: &Path, loaded: &LoadedDirectory) -> io::Result<BTreeMap<u32, Slot>> {
    let open = |(id, scan): (&u32, &super::scan::SlotScan)| {
        let file = disk.open_direct(&journal.join(file_name(*id)), OpenMode::Write)?;
        if scan.used.is_some() {
            file.sync_data()?;
        }
        Ok((*id, Slot { file, bytes: scan.bytes, is_blank: false, used: scan.used }))
    };
    disk.sync_dir(journal)?;
    loaded.scan.slots.iter().map(open).collect()
}

fn log_of(found: LoadedGroup, shard: &ShardFiles) -> Log {
    let mut log = Log::default();
    (log.purged, log.vote, log.committed) = (found.purged, found.vote, found.committed);
    log.checkpoint = found.checkpoint;
    if found.fenced.is_some() {
        let applied = log.checkpoint.as_ref().map(|checkpoint| checkpoint.index);
        log.remains = found.entries.clone().split_off(&applied.map_or(0, |index| index + 1));
        log.is_fence_provisional = found.is_fence_provisional;
        log.fence_cause = if found.is_fence_provisional { FenceCause::ReplicaFile } else { FenceCause::Log };
        let reserved = if found.is_fence_provisional { &found.entries } else { &log.remains };
        log.reserved_from_lsn = reserved.values().map(|entry| entry.position.lsn).min();
    }
    // The log of a fenced group may have gaps and must not be used.
    if found.fenced.is_none() {
        for (_, entry) in found.entries {
            let bodies = entry.bodies.iter().map(|row| {
                LargeBody::restore(row, shard.bodies.get(row.partition, row.file).expect("`repair` has opened it"))
            });
            let large = (!entry.bodies.is_empty()).then(|| Arc::new(EntryBodies(bodies.collect())));
            log.push(entry.term, entry.bytes, entry.crc, Some(entry.position), None, large);
        }
    }
    log.fenced = found.fenced;
    log
}

/// Registers the body files that the checkpoint or the log refers to, and returns their paths.
fn open_body_files(disk: &dyn Disk, shard: &ShardFiles, found: &mut LoadedGroup) -> io::Result<BTreeSet<PathBuf>> {
    let applied = found.checkpoint.as_ref().map(|checkpoint| checkpoint.index);
    let segments = found.meta.iter().flat_map(|meta| &meta.files);
    let of_segments = segments.filter_map(|segment| Some((segment.partition(), segment.bodies?.file, true)));
    let of_entries = found.entries.iter().flat_map(|(index, entry)| {
        entry.bodies.iter().map(move |row| (row.partition, row.file, Some(*index) <= applied))
    });
    let mut paths = BTreeSet::new();
    for (partition, id, is_applied) in of_segments.chain(of_entries) {
        let path = body_path(&shard.dir, partition, id);
        if !paths.contains(&path) {
            let bytes = match disk.open(&path, OpenMode::Read).and_then(|file| file.len()) {
                Ok(bytes) => bytes,
                Err(error) if space::is_full(&error) || !is_applied => return Err(error),
                Err(error) => {
                    found.damaged_bodies.insert(path.clone(), error.to_string());
                    0
                }
            };
            let file = BodyFile::new(&shard.dir, partition, id, bytes);
            // Such a file belongs to a segment, or did. Another segment would keep its deleted events on disk.
            if is_applied {
                file.claim();
            }
            shard.bodies.insert(&file);
            paths.insert(path);
        }
    }
    Ok(paths)
}

/// Truncates segments to their checkpointed lengths and deletes files that neither the checkpoint nor the log refers to.
/// Raft recreates that data from the log. Returns the unused state files below number `meta_next`, which a manifest may still need.
fn repair(
    disk: &dyn Disk,
    shard: &Arc<ShardFiles>,
    found: &mut LoadedGroup,
    meta_next: u64,
    received: &ReceivedFiles,
) -> io::Result<Vec<PathBuf>> {
    let mut kept = open_body_files(disk, shard, found)?;
    let mut segments = Vec::new();
    for file in found.meta.iter().flat_map(|meta| &meta.files) {
        let bodies = file.bodies.and_then(|bodies| shard.bodies.get(file.partition(), bodies.file));
        let segment = Segment::open(&shard.dir, file, bodies);
        match segment.check_files(&shard.files) {
            Ok(()) => truncate(disk, &segment.path, file.stored_bytes())?,
            Err(error) if space::is_full(&error) => return Err(error),
            Err(error) => shard.mark_damaged(&segment, error.to_string()),
        }
        segments.push(segment);
    }
    kept.extend(segments.iter().chain(received.segments()).map(|segment| segment.path.clone()));
    shard.switch(segments);
    if !disk.exists(&shard.dir) {
        return Ok(Vec::new());
    }

    let current: Vec<_> = found.checkpoint.iter().flat_map(MetaRef::files).map(|file| file.number).collect();
    let mut obsolete = Vec::new();
    for name in disk.list(&shard.dir)? {
        let path = shard.dir.join(&name);
        if let Some(number) = meta_number(&name) {
            if current.contains(&number) {
                continue;
            }
            if number < meta_next {
                obsolete.push(path);
            } else {
                disk.remove(&path)?;
            }
        } else if name.extension().is_some_and(|extension| extension == "tmp") {
            disk.remove(&path)?;
        } else if name.to_str().is_some_and(|name| name.starts_with('t')) {
            clean_partition_dir(disk, &path, &kept)?;
        }
    }
    Ok(obsolete)
}

fn truncate(disk: &dyn Disk, path: &Path, bytes: u64) -> io::Result<()> {
    let file = disk.open(path, OpenMode::Write)?;
    if file.len()? > bytes {
        file.set_len(bytes)?;
        file.sync_data()?;
    }
    Ok(())
}

/// Deletes the files that are neither in `kept` nor their indexes, and the directory if none remains.
fn clean_partition_dir(disk: &dyn Disk, dir: &Path, kept: &BTreeSet<PathBuf>) -> io::Result<()> {
    // The directory of a missing file stays, so that the file can be put back.
    if !kept.range(dir.to_owned()..).next().is_some_and(|path| path.starts_with(dir)) {
        return disk.remove_dir_all(dir);
    }
    let (used, others): (Vec<_>, Vec<_>) =
        disk.list(dir)?.into_iter().map(|name| dir.join(name)).partition(|path| kept.contains(path));
    let indexes: BTreeSet<_> = used.iter().flat_map(|path| derived_paths(path)).collect();
    others.iter().filter(|path| !indexes.contains(*path)).try_for_each(|path| disk.remove(path))
}

/// Marks the segments that an earlier process found to be damaged, and those whose body file is.
fn mark_known_damage(group: RaftGroup, shard: &ShardFiles, found: &LoadedGroup, known: &BTreeMap<SegmentKey, String>) {
    for segment in shard.live() {
        let of_bodies = segment.layout.body_file().and_then(|file| found.damaged_bodies.get(&file.path));
        if let Some(reason) = of_bodies.or(known.get(&SegmentKey::of(group, &segment))) {
            shard.mark_damaged(&segment, reason.clone());
        }
    }
}

/// Returns the directories of replicas that do not exist, with their groups.
fn find_retired(disk: &dyn Disk, dir: &Path, replica_dirs: &BTreeSet<PathBuf>) -> BTreeMap<PathBuf, RaftGroup> {
    let mut retired = BTreeMap::new();
    for name in disk.list(dir).unwrap_or_default() {
        let Some(group) = group_of_dir(&name) else { continue };
        let parent = dir.join(name);
        let paths = disk.list(&parent).unwrap_or_default().into_iter().map(|replica| parent.join(replica));
        retired.extend(paths.filter(|path| !replica_dirs.contains(path)).map(|path| (path, group)));
    }
    retired
}
