//! Checkpoints, which write state files, MANIFEST and CURRENT so that journal files can be reused.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use tokio::sync::oneshot;
use tokio::time::Instant;
use weft_cluster_base::Feature;
use weft_cluster_base::ids::LogPosition;

use super::group::{Entry, StoredReplica};
use super::meta::{self, GroupRecord, Manifest, Meta, MetaRef};
use super::segment::Segment;
use super::state_parts::{self, SPLIT_BYTES_MIN};
use super::{Checkpointed, FrozenReplica, Inner, space};

/// The maximum number of concurrent segment syncs. Each is one blocking job.
const SYNCS_MAX: usize = 8;
/// The log of a fenced replica may hold back this many times `checkpoint_bytes` of the journal.
const RESERVED_CHECKPOINTS_MAX: u64 = 4;
/// A journal is quiet if it has grown by less than this part of a file since the last checkpoint. It then frees all old files if that
/// takes writing at most this part of their size.
const QUIET_DIVISOR: u64 = 32;
/// The delay before a failed checkpoint is retried.
const FAILED_PAUSE: Duration = Duration::from_millis(500);

/// Counters, and files awaiting deletion, kept between checkpoints.
#[derive(Default)]
pub(super) struct Checkpoints {
    /// The number of the last manifest.
    pub(super) number: u64,
    pub(super) meta_next: u64,
    /// Journal bytes since the last checkpoint.
    pub(super) journal_bytes: u64,
    /// Bytes admitted for lagging replicas since the last checkpoint completed.
    pub(super) catch_up_bytes: u64,
    /// Obsolete state files and directories, each with the number of the last manifest that may refer to it.
    pub(super) meta_garbage: Vec<(PathBuf, u64)>,
    pub(super) dir_garbage: Vec<(PathBuf, u64)>,
}

/// A group's state at the start of a checkpoint.
struct Capture {
    group: Arc<StoredReplica>,
    /// The log's metadata at the capture. It is durable after the next journal barrier.
    record: GroupRecord,
    /// The replica's new state, if any, and the replica to notify once that state is durable.
    frozen: Option<(FrozenReplica, Arc<dyn Checkpointed>)>,
    /// Whether the previous checkpoint's state files and their copies are all in order.
    is_intact: bool,
}

/// The checkpoint task. Takes a checkpoint periodically, when the journal has grown enough, or on request.
pub(super) async fn run(inner: Arc<Inner>, mut requests: tokio::sync::mpsc::Receiver<oneshot::Sender<io::Result<()>>>) {
    let interval = inner.config.checkpoint_interval;
    // The error of the last checkpoint, if it failed.
    let mut failing: Option<String> = None;
    loop {
        let mut reply = None;
        let pause = if failing.is_some() { FAILED_PAUSE } else { Duration::ZERO };
        tokio::select! {
            biased;
            request = requests.recv() => match request {
                Some(request) => reply = Some(request),
                None => return,
            },
            // After a failure the journal is still over its limit, so every frame signals again. The pause limits
            // retries.
            () = async { tokio::time::sleep(pause).await; inner.checkpoint_due.notified().await } => {}
            () = tokio::time::sleep(interval) => {}
        }
        if reply.is_none() && !inner.is_dirty() {
            continue;
        }
        let result = take(&inner).await;
        let reason = result.as_ref().err().map(io::Error::to_string);
        if let Some(reply) = reply {
            drop(reply.send(result));
        } else if let Some(reason) = reason.as_ref().filter(|reason| failing.as_ref() != Some(*reason)) {
            tracing::error!(reason, "cannot take a checkpoint; retrying");
        }
        failing = reason;
    }
}

/// Aborts the process after a failed write or sync, because the contents of the disk are then unknown. A full disk or a
/// lack of file descriptors is returned instead: it leaves the previous checkpoint intact.
fn abort_unless_retryable<T>(inner: &Inner, result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(error) if !space::is_full(&error) => inner.host.abort(&format!("a checkpoint cannot be written: {error}")),
        result => result,
    }
}

async fn take(inner: &Arc<Inner>) -> io::Result<()> {
    let _exclusive = inner.checkpoint_lock.lock().await;
    let started = Instant::now();
    let covered = std::mem::take(&mut inner.checkpoints.lock().journal_bytes);
    // Recovery replays everything queued after this point on top of the manifest.
    let capture_lsn = inner.journal.lsn_next();
    let captures = {
        let inner = Arc::clone(inner);
        let host = Arc::clone(&inner.host);
        host.run_blocking(move || capture(&inner)).await
    };
    let unused = take_unused_body_files(inner);
    inner.journal.barrier().await?;
    if !unused.is_empty() {
        let files = Arc::clone(&inner.files);
        inner.host.run_blocking(move || files.remove_with_empty_dirs(unused.iter().map(PathBuf::as_path))).await;
    }
    let result = finish(inner, capture_lsn, covered, captures).await;
    if result.is_ok() {
        inner.checkpoints.lock().catch_up_bytes = 0;
    } else {
        inner.checkpoints.lock().journal_bytes += covered;
    }
    inner.metrics.checkpoint_seconds.observe(started.elapsed().as_secs_f64());
    abort_unless_retryable(inner, result)
}

/// Returns the body files that can be deleted after the next journal barrier. Until then, a crash could bring back entries
/// that refer to them.
fn take_unused_body_files(inner: &Inner) -> Vec<PathBuf> {
    let groups: Vec<_> = inner.groups.lock().values().cloned().collect();
    let unused = |group: &Arc<StoredReplica>| {
        // With the log locked, every entry that is gone has the record of its removal in the journal's queue.
        let _log = group.log.lock();
        group.files.bodies.take_unreferenced()
    };
    groups.iter().flat_map(unused).collect()
}

fn capture(inner: &Inner) -> Vec<Capture> {
    let groups: Vec<_> = inner.groups.lock().values().cloned().collect();
    let registered = inner.registered.lock().clone();
    let capture = |group: Arc<StoredReplica>| {
        limit_reservation(inner, &group);
        let replica = registered.get(&group.id.0).filter(|_| group.is_usable());
        let is_intact = !group.is_state_lost.load(Ordering::Relaxed) && !lacks_copy(inner, &group);
        let force = group.files.is_rewritten() || !is_intact;
        let frozen = replica.and_then(|replica| Some((replica.freeze(force)?, Arc::clone(replica))));
        let frozen = frozen.filter(|(frozen, _)| match group.files.write(&frozen.extents) {
            Ok(()) => true,
            // Skip this replica. Its previous checkpoint and the journal still hold all its data.
            Err(error) if space::is_full(&error) => false,
            Err(error) => inner.host.abort(&format!("the segments of {} cannot be written: {error}", group.id)),
        });
        Capture { record: record(&group), group, frozen, is_intact }
    };
    groups.into_iter().map(capture).collect()
}

/// Whether the manifest and the state files get copies. Any replica can turn out to be the last one with an event.
fn keeps_copies(inner: &Inner) -> bool {
    inner.identity.lock().level >= Feature::CheckpointCopies.level()
}

fn lacks_copy(inner: &Inner, group: &StoredReplica) -> bool {
    let Some(checkpoint) = group.log.lock().checkpoint.clone() else { return false };
    let mut copies = checkpoint.files().map(|file| meta::copy_path(&meta::meta_path(&group.files.dir, file.number)));
    keeps_copies(inner) && copies.any(|copy| !inner.disk.exists(&copy))
}

/// Releases the log of a fenced replica once it holds back too much of the journal, which would otherwise grow without limit.
fn limit_reservation(inner: &Inner, group: &StoredReplica) {
    let Some(lsn) = group.log.lock().reserved_from_lsn else { return };
    let later = inner.journal.slots.used().into_iter().filter(|(first_lsn, _)| *first_lsn > lsn);
    if later.map(|(_, bytes)| bytes).sum::<u64>()
        > inner.config.checkpoint_bytes.0.saturating_mul(RESERVED_CHECKPOINTS_MAX)
    {
        tracing::error!(group = %group.id, "the log of a fenced replica is released; it can only continue from its checkpoint");
        group.log.lock().release_reservation();
    }
}

async fn finish(inner: &Arc<Inner>, capture_lsn: u64, covered_bytes: u64, captures: Vec<Capture>) -> io::Result<()> {
    move_old_entries(inner, inner.config.checkpoint_bytes.0.saturating_mul(2), 2).await?;
    if covered_bytes < inner.config.journal_slot_bytes.0 / QUIET_DIVISOR && !inner.space.full() {
        // A restart reads every file from the oldest entry on, and idle groups keep their last entries.
        move_old_entries(inner, 0, QUIET_DIVISOR).await?;
    }
    release_body_files(inner).await;
    let floor = floor(inner, capture_lsn);
    assert!(floor.0 <= capture_lsn, "records queued since the capture must be replayed");
    // The floor excludes truncated and purged entries. The Truncate and Purge records must be durable before the
    // manifest releases those entries' frames, or recovery would find a gap in the log.
    inner.journal.barrier().await?;
    sync_segments(inner, &captures).await?;
    let to_notify = {
        let inner = Arc::clone(inner);
        let host = Arc::clone(&inner.host);
        host.run_blocking(move || write(&inner, floor, captures)).await?
    };
    for (replica, at) in to_notify {
        replica.checkpointed(at);
    }
    Ok(())
}

/// Syncs the segments of all frozen replicas, `SYNCS_MAX` at a time, because the file system merges concurrent syncs
/// into one commit. Data written meanwhile belongs to no captured state and waits for the next checkpoint.
async fn sync_segments(inner: &Arc<Inner>, captures: &[Capture]) -> io::Result<()> {
    let mut dirty = Vec::new();
    for Capture { group, frozen, .. } in captures {
        let Some(is_read) = frozen.as_ref().map(|(_, replica)| replica.is_read()) else { continue };
        dirty.extend(group.files.take_dirty().into_iter().map(|segment| (segment, is_read)));
    }
    let taken = dirty.clone();
    let sync = |(segment, is_read): (Arc<Segment>, bool)| {
        let host = Arc::clone(&inner.host);
        let files = Arc::clone(&inner.files);
        let sync = if is_read { Segment::sync } else { Segment::sync_and_evict };
        async move { host.run_blocking(move || sync(&segment, &files)).await }
    };
    let synced = futures::stream::iter(dirty).map(sync).buffer_unordered(SYNCS_MAX).try_collect().await;
    if synced.is_err() {
        // A failure to open a file is retryable, so the next checkpoint must sync that file and any that were not
        // reached.
        taken.iter().for_each(|(segment, _)| segment.set_dirty());
    }
    synced
}

/// Returns the LSN and `prev_crc` of the first frame that recovery needs.
fn floor(inner: &Inner, capture_lsn: u64) -> (u64, u32) {
    let groups: Vec<_> = inner.groups.lock().values().cloned().collect();
    let lsn_min = groups.iter().filter_map(|group| group.log.lock().lsn_min()).min();
    let lsn = lsn_min.map_or(capture_lsn, |lsn| lsn.min(capture_lsn));
    inner.journal.slots.floor(lsn).unwrap_or((capture_lsn, inner.prev_crc))
}

/// Rewrites old entries of stalled groups at the head of the journal, so that they do not pin old files. Runs only if
/// the files in use exceed `limit` bytes, and if it frees at least `gain_min` times as much as it writes.
async fn move_old_entries(inner: &Arc<Inner>, limit: u64, gain_min: u64) -> io::Result<()> {
    let used = inner.journal.slots.used();
    let mut left: u64 = used.iter().map(|(_, bytes)| bytes).sum();
    let mut freed = 0;
    let mut cutoff = 0;
    for pair in used.windows(2) {
        if left <= limit {
            break;
        }
        (freed, cutoff) = (freed + pair[0].1, pair[1].0);
        left -= pair[0].1;
    }
    if freed == 0 {
        return Ok(());
    }
    let groups: Vec<_> = inner.groups.lock().values().cloned().collect();
    let moved = {
        let inner = Arc::clone(inner);
        let host = Arc::clone(&inner.host);
        host.run_blocking(move || {
            let cost: u64 = groups.iter().map(|group| group.old_bytes(cutoff)).sum();
            if cost == 0 || cost > freed / gain_min {
                return false;
            }
            for group in groups {
                // Corrupt entries fence their group. The checkpoint continues for the other groups.
                let is_old = |_, entry: &Entry| entry.position.as_ref().is_some_and(|position| position.lsn < cutoff);
                if let Err(error) = group.move_entries(&inner, is_old) {
                    tracing::warn!(group = %group.id, %error, "old log entries cannot be moved");
                }
            }
            true
        })
        .await
    };
    if moved { inner.journal.barrier().await } else { Ok(()) }
}

/// Moves applied entries back into the journal if only they still need a body file. An idle shard keeps its last entries
/// indefinitely, which would otherwise keep deleted events on disk.
///
/// Each call uses at most half of a free journal file, so that it cannot block the journal on a full disk.
async fn release_body_files(inner: &Arc<Inner>) {
    let groups: Vec<_> = inner.groups.lock().values().cloned().collect();
    let orphans = groups.into_iter().map(|group| (group.files.orphaned_body_files(), group));
    let orphans: Vec<_> = orphans.filter(|(files, _)| !files.is_empty()).collect();
    if orphans.is_empty() || inner.journal.slots.count().1 == 0 {
        return;
    }
    let shared = Arc::clone(inner);
    let work = move || {
        let mut budget = shared.config.journal_slot_bytes.0 / 2;
        for (files, group) in orphans {
            let applied = group.log.lock().checkpoint.as_ref().map(|checkpoint| checkpoint.index);
            let is_selected = |index, entry: &Entry| {
                let is_orphaned = entry.large.as_ref().is_some_and(|large| large.uses(|file| files.contains(file)));
                let is_selected = is_orphaned && Some(index) <= applied && entry.position.is_some() && budget > 0;
                if is_selected {
                    budget = budget.saturating_sub(entry.bytes.into());
                }
                is_selected
            };
            if let Err(error) = group.move_entries(&shared, is_selected) {
                tracing::warn!(group = %group.id, %error, "log entries cannot be moved out of a body file");
            }
        }
    };
    inner.host.run_blocking(work).await;
}

fn write(
    inner: &Inner,
    (floor_lsn, floor_prev_crc): (u64, u32),
    captures: Vec<Capture>,
) -> io::Result<Vec<(Arc<dyn Checkpointed>, LogPosition)>> {
    let disk = &*inner.disk;
    let mut to_notify = Vec::new();
    let mut metas: BTreeMap<u64, (MetaRef, bool)> = BTreeMap::new();
    let mut referenced = Vec::new();
    let mut records = Vec::new();
    for Capture { group, record, frozen, is_intact } in captures {
        records.push(record);
        let Some((FrozenReplica { at, state, extents }, replica)) = frozen else { continue };
        if group.log.lock().deleted {
            continue;
        }
        group.files.sync_dirs()?;
        let new = !disk.exists(&group.files.dir);
        disk.create_dir_all(&group.files.dir)?;
        // These syncs must succeed in this attempt: a retry would see an existing directory and skip them.
        for dir in group.files.dir.ancestors().skip(1).take(if new { 2 } else { 0 }) {
            space::with_descriptor(|| disk.sync_dir(dir)).map_err(space::sync_error(dir))?;
        }
        let meta = Meta {
            group: group.id.0,
            replica: group.replica,
            term: at.term,
            index: at.index,
            files: extents.records(),
            state: state.into(),
        };
        metas.insert(group.id.0, (write_state(inner, &group, meta, is_intact)?, is_intact));
        referenced.push((group, extents));
        to_notify.push((replica, at));
    }
    let groups: Vec<_> = inner.groups.lock().values().cloned().collect();
    let (number, meta_next) = {
        let counts = inner.checkpoints.lock();
        (counts.number + 1, counts.meta_next)
    };
    // A group created after the capture has no record here. Recovery finds it in the replayed frames.
    for record in &mut records {
        if let Some((meta, _)) = metas.get(&record.group) {
            record.checkpoint = Some(meta.clone());
        }
    }
    let durable_lsn = inner.journal.durable_lsn();
    let manifest = Manifest { number, floor_lsn, floor_prev_crc, durable_lsn, meta_next, groups: records };
    meta::write_manifest(disk, &inner.dir, &manifest, keeps_copies(inner))?;
    // This drops the extents before `collect` runs, because a segment that is still referenced is not deleted.
    referenced.into_iter().for_each(|(group, extents)| group.files.mark_referenced(&extents));
    {
        let mut counts = inner.checkpoints.lock();
        assert_eq!(counts.number + 1, number, "one checkpoint is taken at a time");
        counts.number = number;
    }
    for (id, (meta, was_intact)) in metas {
        let group = groups.iter().find(|group| group.id.0 == id);
        let Some(group) = group else { continue };
        // Damage that was found during this checkpoint may be in a file that it has reused.
        if !was_intact {
            group.is_state_lost.store(false, Ordering::Relaxed);
        }
        replace_state(inner, group, meta, number - 1);
    }
    let recycled = inner.journal.slots.recycle(floor_lsn);
    inner.metrics.slots_recycled.inc_by(recycled as u64);
    inner.journal.slots.shrink(inner.config.journal_slots as usize)?;
    inner.spare_due.notify_one();
    collect_garbage(inner, number, &groups);
    Ok(to_notify)
}

/// Writes a group's state file and its copy. Nothing is reused from the previous checkpoint unless `is_intact`.
fn write_state(inner: &Inner, group: &StoredReplica, meta: Meta, is_intact: bool) -> io::Result<MetaRef> {
    let disk = &*inner.disk;
    let dir = &group.files.dir;
    let number = inner.meta_number();
    let level = inner.identity.lock().level;
    let written = if level >= Feature::CheckpointParts.level() && meta.state.len() >= SPLIT_BYTES_MIN {
        let previous = if is_intact { group.log.lock().checkpoint.clone() } else { None };
        let secret = inner.identity.lock().secret;
        let split = state_parts::split(&meta.state, number, previous.as_ref(), &secret);
        meta::write_split_meta(disk, dir, number, meta, split)?
    } else {
        meta::write_meta(disk, dir, number, &meta)?
    };
    if keeps_copies(inner) {
        meta::write_copy(disk, &meta::meta_path(dir, number))?;
    }
    Ok(written)
}

/// Makes `new` a group's checkpoint. No manifest after number `last` needs the state files that it does not.
pub(super) fn replace_state(inner: &Inner, group: &StoredReplica, new: MetaRef, last: u64) {
    let needed: Vec<_> = new.files().map(|file| file.number).collect();
    let Some(old) = group.log.lock().checkpoint.replace(new) else { return };
    let obsolete = old.files().filter(|file| !needed.contains(&file.number));
    let obsolete = obsolete.map(|file| (meta::meta_path(&group.files.dir, file.number), last));
    inner.checkpoints.lock().meta_garbage.extend(obsolete);
}

fn record(group: &StoredReplica) -> GroupRecord {
    let log = group.log.lock();
    GroupRecord {
        group: group.id.0,
        replica: group.replica,
        vote: log.vote.map(meta::pack_vote),
        committed: log.committed.map(meta::pack),
        purged: log.purged.map(meta::pack),
        checkpoint: log.checkpoint.clone(),
        fenced: if log.is_fence_provisional { None } else { log.fenced.clone() },
        fence_cause: log.fence_cause,
    }
}

/// Deletes files that neither of the last two manifests refers to.
fn collect_garbage(inner: &Inner, number: u64, groups: &[Arc<StoredReplica>]) {
    let (files, dirs) = {
        let mut counts = inner.checkpoints.lock();
        let is_old = |(_, last): &(PathBuf, u64)| last + 1 < number;
        let (files, kept) = std::mem::take(&mut counts.meta_garbage).into_iter().partition::<Vec<_>, _>(is_old);
        counts.meta_garbage = kept;
        let (dirs, kept) = std::mem::take(&mut counts.dir_garbage).into_iter().partition::<Vec<_>, _>(is_old);
        if !kept.is_empty() {
            inner.checkpoint_due.notify_one();
        }
        counts.dir_garbage = kept;
        (files, dirs)
    };
    files.iter().for_each(|(path, _)| meta::remove_with_copy(&*inner.disk, path));
    for (dir, _) in dirs {
        inner.files.forget(&dir);
        drop(inner.disk.remove_dir_all(&dir));
    }
    meta::remove_manifests(&*inner.disk, &inner.dir, number);
    groups.iter().for_each(|group| group.files.checkpointed());
}
