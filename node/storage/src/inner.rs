//! The shared state behind `Storage`, `GroupLog` and `Segments`.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use weft_cluster_base::ids::{NodeId, RaftGroup, Start};
use weft_cluster_membership::lineage::Lineage;

use tokio::sync::{Notify, Semaphore, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::checkpoint::{self, Checkpoints};
use super::files::Files;
use super::frame::{Kind, Record};
use super::group::{Log, StoredReplica};
use super::identity::{self, Identity};
use super::journal::{self, Item, Journal};
use super::meta::group_dir;
use super::open::{self, OpenedDirectory};
use super::scrub_progress::ScrubProgress;
use super::segments::ShardFiles;
use super::space::{self, Space};
use super::{Checkpointed, Metrics, RecoveredGroup, StorageConfig, audit, indexer, level, scrub, starts};
use weft_host::{Disk, Host, Tasks};

/// The log cache is trimmed at least once per this many journal bytes.
const EVICT_EVERY_BYTES: u64 = 1 << 20;
/// The maximum number of blocking threads that replicas and their readers occupy. tokio has 512 per runtime.
pub(super) const DISK_JOBS_MAX: usize = 256;
/// The maximum time that `close` waits.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Inner {
    pub(super) host: Arc<dyn Host>,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
    pub(super) config: StorageConfig,
    pub(super) metrics: Metrics,
    pub(super) journal: Journal,
    /// The `prev_crc` of the first frame that this process writes.
    pub(super) prev_crc: u32,
    pub(super) files: Arc<Files>,
    pub(super) identity: Mutex<Identity>,
    /// The feature level that `identity` must have before the next journal write.
    pub(super) required_level: watch::Sender<u32>,
    pub(super) groups: Mutex<BTreeMap<u64, Arc<StoredReplica>>>,
    pub(super) registered: Mutex<BTreeMap<u64, Arc<dyn Checkpointed>>>,
    /// The directories of replicas that no longer exist, but may be needed for repairs.
    pub(super) retired: Mutex<BTreeMap<PathBuf, RaftGroup>>,
    pub(super) scrub: Mutex<ScrubProgress>,
    pub(super) scrub_passes: scrub::Passes,
    /// The contents of the SCRUB file, once this process has written it. Held during a write.
    pub(super) saved_scrub: tokio::sync::Mutex<Option<ScrubProgress>>,
    pub(super) checkpoints: Mutex<Checkpoints>,
    /// Serializes checkpoints and snapshot installations.
    pub(super) checkpoint_lock: tokio::sync::Mutex<()>,
    /// When the disk probe in progress began.
    pub(super) probing_since: Mutex<Option<tokio::time::Instant>>,
    /// Serializes writes of FORMAT and STARTS. Separate from `checkpoint_lock`, because link handshakes wait for these
    /// writes and must not wait for a checkpoint.
    identity_lock: tokio::sync::Mutex<()>,
    pub(super) checkpoint_due: Notify,
    pub(super) spare_due: Notify,
    pub(super) closed: Notify,
    pub(super) space: Arc<Space>,
    pub(super) has_lost_frames: bool,
    disk_jobs: Arc<Semaphore>,
    evict_bytes: Mutex<u64>,
    checkpoint_requests: mpsc::Sender<oneshot::Sender<io::Result<()>>>,
    stopping: CancellationToken,
}

impl Inner {
    pub(super) async fn open(
        host: Arc<dyn Host>,
        dir: PathBuf,
        config: StorageConfig,
        tasks: &Tasks,
    ) -> io::Result<(Arc<Inner>, Vec<RecoveredGroup>)> {
        let disk = host.disk();
        let space = Arc::new(Space::new(&config));
        let work = {
            let host = Arc::clone(&host);
            let disk = Arc::clone(&disk);
            let dir = dir.clone();
            let config = config.clone();
            let space = Arc::clone(&space);
            move || {
                disk.create_dir_all(&dir)?;
                let lock: Arc<dyn Send + Sync> = Arc::from(disk.lock(&dir.join("LOCK"))?);
                open::open(&*host, &disk, &dir, &config, &space).map(|opened| (lock, opened))
            }
        };
        let (lock, opened) = host.run_blocking(work).await?;
        let OpenedDirectory { identity, slots, head, groups, recovered, files, .. } = opened;
        opened.problems.iter().for_each(|problem| tracing::error!(problem, "the data directory is corrupt"));
        let journal = Journal::new(slots, head, config.journal_slot_bytes.0, opened.lsn_next, opened.durable_lsn);
        let metrics = Metrics {
            files_open: files.open_count.clone(),
            segments_damaged: files.damaged_count.clone(),
            ..Metrics::default()
        };
        metrics.groups_fenced.set(recovered.iter().filter(|group| group.fenced.is_some()).count() as i64);
        let (checkpoint_requests, requests) = mpsc::channel(16);
        let checkpoints = Checkpoints {
            number: opened.manifest_number,
            meta_next: opened.meta_next,
            meta_garbage: opened.obsolete_states.into_iter().map(|path| (path, opened.manifest_number)).collect(),
            // Count the replayed bytes, because without a checkpoint the next start would replay them again.
            journal_bytes: opened.journal_bytes,
            ..Checkpoints::default()
        };
        let inner = Arc::new(Inner {
            host,
            disk,
            dir,
            config,
            metrics,
            journal,
            prev_crc: opened.prev_crc,
            files,
            required_level: watch::Sender::new(identity.level),
            identity: Mutex::new(identity),
            groups: Mutex::new(groups),
            registered: Mutex::default(),
            retired: Mutex::new(opened.retired),
            scrub: Mutex::new(opened.scrub),
            scrub_passes: scrub::Passes::default(),
            saved_scrub: tokio::sync::Mutex::default(),
            checkpoints: Mutex::new(checkpoints),
            checkpoint_lock: tokio::sync::Mutex::default(),
            probing_since: Mutex::default(),
            identity_lock: tokio::sync::Mutex::default(),
            checkpoint_due: Notify::new(),
            spare_due: Notify::new(),
            closed: Notify::new(),
            space,
            has_lost_frames: opened.lost,
            disk_jobs: Arc::new(Semaphore::new(DISK_JOBS_MAX)),
            evict_bytes: Mutex::default(),
            checkpoint_requests,
            stopping: tasks.stopping().clone(),
        });
        space::check(&inner).await;
        let tasks = tasks.on(weft_host::Workers::Storage);
        tasks.spawn_vital(
            "storage journal",
            weft_host::Stage::Journal.of(journal::run(Arc::clone(&inner), inner.prev_crc, lock)),
        );
        tasks.spawn_vital("storage checkpoints", checkpoint::run(Arc::clone(&inner), requests));
        tasks.spawn("storage feature level", level::run(Arc::clone(&inner)));
        tasks.spawn("storage space", space::watch(Arc::clone(&inner)));
        tasks.spawn("storage scrub", scrub::run(Arc::clone(&inner)));
        tasks.spawn("storage scrub progress", scrub::report(Arc::clone(&inner)));
        tasks.spawn("storage indexer", indexer::run(Arc::clone(&inner)));
        tasks.spawn("storage audit", audit::run(Arc::clone(&inner)));
        tasks.spawn("storage journal files", space::spares(Arc::clone(&inner)));
        Ok((inner, recovered))
    }

    pub(super) fn group(&self, group: RaftGroup) -> Option<Arc<StoredReplica>> {
        self.groups.lock().get(&group.0).cloned()
    }

    /// Runs disk work of which requests can cause any amount.
    ///
    /// Work that has begun keeps its thread even if its caller gives up. On a paused disk, retried reads would otherwise take all
    /// blocking threads, which name resolution, validation and metrics need too.
    pub(super) async fn run_limited<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let permit = Arc::clone(&self.disk_jobs).acquire_owned().await.expect("the semaphore is never closed");
        let work = move || {
            let _permit = permit;
            work()
        };
        self.host.run_blocking(work).await
    }

    /// Allocates a unique number for a state file, a received snapshot or a rewritten segment.
    pub(super) fn meta_number(&self) -> u64 {
        let mut counts = self.checkpoints.lock();
        counts.meta_next += 1;
        counts.meta_next - 1
    }

    pub(super) async fn join_cluster(self: &Arc<Self>, cluster: u64) -> io::Result<()> {
        match self.identity.lock().cluster {
            Some(known) if known == cluster => return Ok(()),
            Some(known) => {
                let dir = self.dir.display();
                let message = format!("{dir} belongs to cluster {known:016x}, not to {cluster:016x}");
                return Err(io::Error::new(io::ErrorKind::AlreadyExists, message));
            }
            None => {}
        }
        self.change_identity(|identity| identity.cluster = Some(cluster)).await
    }

    pub(super) async fn move_to_cluster(self: &Arc<Self>, cluster: u64) -> io::Result<()> {
        // The operator has chosen this directory to bootstrap the recovered cluster, even if it is an old copy.
        self.change_identity(|identity| {
            identity.cluster = Some(cluster);
            identity.lineage = Lineage::default();
        })
        .await
    }

    /// Changes the identity. The change is durable on return.
    pub(super) async fn change_identity(self: &Arc<Self>, change: impl FnOnce(&mut Identity)) -> io::Result<()> {
        let _exclusive = self.identity_lock.lock().await;
        let mut identity = self.identity.lock().clone();
        change(&mut identity);
        let inner = Arc::clone(self);
        let written = identity.clone();
        self.host.run_blocking(move || identity::write(&*inner.disk, &inner.dir, &written)).await?;
        *self.identity.lock() = identity;
        Ok(())
    }

    pub(super) async fn starts(self: &Arc<Self>) -> BTreeMap<NodeId, Start> {
        let inner = Arc::clone(self);
        self.host.run_blocking(move || starts::read(&*inner.disk, &inner.dir)).await
    }

    pub(super) async fn save_starts(self: &Arc<Self>, newer: BTreeMap<NodeId, Start>) {
        let _exclusive = self.identity_lock.lock().await;
        let inner = Arc::clone(self);
        let saved = self.host.run_blocking(move || {
            let mut all = starts::read(&*inner.disk, &inner.dir);
            all.extend(newer);
            starts::write(&*inner.disk, &inner.dir, &all)
        });
        if let Err(error) = saved.await {
            tracing::warn!(%error, "cannot save the start records of other nodes");
        }
    }

    pub(super) async fn create_group(self: &Arc<Self>, id: RaftGroup, replica: u64) -> io::Result<Arc<StoredReplica>> {
        let group = {
            let mut groups = self.groups.lock();
            if let Some(existing) = groups.get(&id.0) {
                let fenced = existing.log.lock().fenced.clone();
                if existing.replica == replica && fenced.is_none() {
                    return Ok(Arc::clone(existing));
                }
                let fenced = fenced.map_or_else(String::new, |reason| format!(", fenced: {reason}"));
                let message = format!("group {id} is on this node as replica {}{fenced}", existing.replica);
                return Err(io::Error::new(io::ErrorKind::AlreadyExists, message));
            }
            let files = ShardFiles::new(Arc::clone(&self.files), group_dir(&self.dir, id, replica));
            self.retired.lock().remove(&files.dir);
            let group = StoredReplica::new(id, replica, files, Log::default());
            // Insert the group before its record is queued. A manifest may list a group early, but must not omit it
            // once the Create record is below the floor.
            groups.insert(id.0, Arc::clone(&group));
            group
        };
        let record = Record::bare(Kind::Create, 0, id.0, replica, 0);
        self.journal.write(Some(Arc::clone(&group)), vec![record]).await?;
        Ok(group)
    }

    /// Removes a group durably. Returns its directory, if it existed.
    pub(super) async fn remove_group(self: &Arc<Self>, id: RaftGroup) -> io::Result<Option<PathBuf>> {
        self.registered.lock().remove(&id.0);
        // A manifest may omit the group before its Delete record is written, but must never list it afterwards.
        let Some(group) = self.groups.lock().remove(&id.0) else { return Ok(None) };
        let (done, written) = oneshot::channel();
        {
            let mut log = group.log.lock();
            log.deleted = true;
            if log.fenced.is_some() {
                self.metrics.groups_fenced.dec();
            }
            let records = vec![Record::bare(Kind::Delete, 0, id.0, 0, 0)];
            let done = Box::new(move |result| drop(done.send(result)));
            drop(self.journal.push(Item {
                group: Some(Arc::clone(&group)),
                records,
                done: Some(done),
                ..Item::default()
            }));
        }
        written.await.unwrap_or_else(|_| Err(io::ErrorKind::BrokenPipe.into()))?;
        Ok(Some(group.files.dir.clone()))
    }

    /// Schedules a replica's directory for deletion. The checkpoints that this takes run at once, because a move may need the space.
    pub(super) fn discard_dir(&self, dir: PathBuf) {
        let mut counts = self.checkpoints.lock();
        let last = counts.number + 1;
        counts.dir_garbage.push((dir, last));
        self.checkpoint_due.notify_one();
    }

    pub(super) fn retired_dirs(&self, group: RaftGroup) -> Vec<PathBuf> {
        self.retired.lock().iter().filter(|(_, of)| **of == group).map(|(dir, _)| dir.clone()).collect()
    }

    /// Requests a checkpoint even if nothing has changed, and does not wait for it.
    pub(super) fn force_checkpoint(&self) {
        // A full queue already holds requests.
        drop(self.checkpoint_requests.try_send(oneshot::channel().0));
    }

    pub(super) async fn checkpoint(&self) -> io::Result<()> {
        let closed = || io::Error::new(io::ErrorKind::BrokenPipe, "the storage is closed");
        let (reply, taken) = oneshot::channel();
        self.checkpoint_requests.send(reply).await.map_err(|_| closed())?;
        taken.await.unwrap_or_else(|_| Err(closed()))
    }

    pub(super) async fn close(self: &Arc<Self>) {
        if self.stopping.is_cancelled() {
            tracing::warn!(
                "storage was closed after its tasks stopped; the next start will replay more of the journal"
            );
            return;
        }
        let last = async {
            if let Err(error) = self.checkpoint().await {
                tracing::warn!(%error, "the final checkpoint failed; the next start will replay more of the journal");
            }
            scrub::save(self).await;
            indexer::round(self).await;
            // A later checkpoint may have begun, and would abort the process if the journal closed during it.
            let _exclusive = self.checkpoint_lock.lock().await;
            let seal = Record::bare(Kind::Seal, 0, 0, 0, 0);
            drop(self.journal.write(None, vec![seal]).await);
            self.journal.close();
            self.closed.notified().await;
        };
        tokio::select! {
            biased;
            () = last => {}
            () = self.stopping.cancelled() => {}
            () = tokio::time::sleep(CLOSE_TIMEOUT) => tracing::warn!("timed out closing the storage"),
        }
    }

    pub(super) async fn erase(&self) -> io::Result<()> {
        let disk = Arc::clone(&self.disk);
        let dir = self.dir.clone();
        let work = move || {
            // `close` released the lock, so another process may have opened the directory.
            let _lock = disk.lock(&dir.join("LOCK"))?;
            identity::erase(&*disk, &dir)
        };
        self.host.run_blocking(work).await
    }

    /// Triggers a free space check and sleeps before a write that hit a full disk is retried.
    ///
    /// # Errors
    /// `BrokenPipe` if the storage is stopping.
    pub(super) async fn wait_for_space(&self) -> io::Result<()> {
        self.space.due.notify_one();
        tokio::select! {
            biased;
            () = self.stopping.cancelled() => Err(io::Error::new(io::ErrorKind::BrokenPipe, "the storage is closed")),
            () = tokio::time::sleep(space::FULL_PAUSE) => Ok(()),
        }
    }

    pub(super) fn admit_catch_up(&self, bytes: u64) -> bool {
        let mut counts = self.checkpoints.lock();
        let total = counts.catch_up_bytes + bytes;
        // The first append is admitted at any size, so that every checkpoint allows progress.
        if counts.catch_up_bytes > 0 && total > self.space.catch_up_bytes_max() {
            self.checkpoint_due.notify_one();
            return false;
        }
        counts.catch_up_bytes = total;
        true
    }

    /// True if a checkpoint would change anything.
    pub(super) fn is_dirty(&self) -> bool {
        let counts = self.checkpoints.lock();
        if counts.journal_bytes > 0 || counts.catch_up_bytes > 0 || !counts.dir_garbage.is_empty() {
            return true;
        }
        drop(counts);
        self.groups.lock().values().any(|group| group.files.has_garbage())
    }

    /// Accounts for a durable frame of `bytes` bytes, and triggers a checkpoint, a spare file or cache eviction if due.
    pub(super) fn frame_written(&self, bytes: u64) {
        {
            let mut counts = self.checkpoints.lock();
            counts.journal_bytes += bytes;
            if counts.journal_bytes >= self.config.checkpoint_bytes.0 {
                self.checkpoint_due.notify_one();
            }
        }
        if self.journal.slots.count().1 == 0 {
            self.spare_due.notify_one();
        }
        let budget = self.config.log_cache_bytes.0;
        let due = {
            let mut waited = self.evict_bytes.lock();
            *waited += bytes;
            let due = *waited >= EVICT_EVERY_BYTES.min(budget / 8);
            if due {
                *waited = 0;
            }
            due
        };
        if due {
            self.evict(budget as usize);
        }
    }

    /// If the log caches together exceed `budget`, evicts payloads from the groups that hold more than an equal share.
    fn evict(&self, budget: usize) {
        let groups: Vec<_> = self.groups.lock().values().cloned().collect();
        let held: Vec<_> = groups.iter().map(|group| group.log.lock().cached()).collect();
        let holders = held.iter().filter(|bytes| **bytes > 0).count();
        if held.iter().sum::<usize>() <= budget || holders == 0 {
            return;
        }
        // Trim to three quarters of the budget, so that the next frame does not trigger eviction again.
        let part = budget / 4 * 3 / holders;
        for (group, bytes) in groups.iter().zip(held) {
            if bytes > part {
                group.log.lock().evict(part);
            }
        }
    }
}
