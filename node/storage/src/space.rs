//! Disk space: the watermark, the reserve, the ballast, and spare journal files.
//!
//! There are three thresholds. Below the watermark (`free_bytes_min`), publishes are rejected and leadership moves to
//! nodes with free space. Below the reserve (half the ballast), segment writes wait, so that the journal and
//! checkpoints, which are small and release space, can continue. With no space left, every write that needs space waits
//! for it. A disk with few free inodes counts as below the watermark. See docs/adr/006-full-disks.md.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, watch};

use super::{Inner, Metrics, StorageConfig};
use weft_host::descriptors::is_out_of_descriptors;
use weft_host::instants::interval;
use weft_host::{Disk, InodeCounts, OpenMode};

/// The interval between free space checks. A write that hits a full disk triggers one immediately.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before retrying a write that hit a full disk.
pub const FULL_PAUSE: Duration = Duration::from_millis(250);
/// The delay before blocking work retries opening a file after running out of descriptors.
const DESCRIPTOR_PAUSE: Duration = Duration::from_millis(20);
/// The delay before retrying to create a spare journal file.
const SPARE_RETRY_DELAY: Duration = Duration::from_secs(3);
/// The disk stops being full only when free space exceeds the watermark by the watermark divided by this, so that the
/// temporary files of checkpoints do not toggle the state.
const HYSTERESIS_DIVISOR: u64 = 16;
/// The watermark for inodes. It leaves enough for checkpoints, which delete files.
const FREE_INODES_MIN: u64 = 8_192;
/// On a small file system, that watermark is the number of its inodes divided by this.
const INODES_DIVISOR: u64 = 20;
/// Lagging replicas may append the free space divided by this per checkpoint. Their entries are also written to segments, and stay
/// in the journal for up to three checkpoints.
const CATCH_UP_DIVISOR: u64 = 8;

/// Whether an error reports a lack of disk space or of file descriptors. Nothing is corrupt, and the operation can be
/// retried later.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) || is_out_of_descriptors(error)
}

/// Describes, for operators, the resource that has run out. [`is_full`] must be true for `error`.
pub fn describe_shortage(error: &io::Error) -> &'static str {
    if is_out_of_descriptors(error) { "no file descriptors are left (ulimit -n)" } else { "the disk is full" }
}

/// Maps a sync error to one that is not retryable, even on a full disk, because the state of the file or directory is
/// then unknown. A lack of file descriptors stays retryable, because the sync never started.
pub(super) fn sync_error(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| match is_out_of_descriptors(&error) {
        true => error,
        false => io::Error::other(format!("sync {}: {error}", path.display())),
    }
}

/// Retries `work` until a file descriptor is available. For steps of blocking work that cannot be restarted.
pub(super) fn with_descriptor<T>(mut work: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match work() {
            Err(error) if is_out_of_descriptors(&error) => std::thread::sleep(DESCRIPTOR_PAUSE),
            done => return done,
        }
    }
}

/// An estimate of the free disk space.
pub(super) struct Space {
    min: u64,
    reserve: u64,
    /// The free bytes at the last check.
    free: AtomicU64,
    /// The bytes of log entries appended since the last check. They will soon be written to segments.
    taken: AtomicU64,
    /// The bytes that snapshot transfers have yet to write.
    reserved: AtomicU64,
    /// The size of the journal files that a new node had yet to create at the last check.
    journal_missing: AtomicU64,
    full: watch::Sender<bool>,
    /// Notified when a write hits a full disk, to trigger a check.
    pub(super) due: Notify,
}

impl Space {
    pub(super) fn new(config: &StorageConfig) -> Space {
        Space {
            min: config.free_bytes_min.0,
            reserve: config.ballast_bytes.0 / 2,
            free: AtomicU64::new(u64::MAX),
            taken: AtomicU64::new(0),
            reserved: AtomicU64::new(0),
            journal_missing: AtomicU64::new(0),
            full: watch::Sender::new(false),
            due: Notify::new(),
        }
    }

    fn left(&self) -> u64 {
        self.free.load(Ordering::Relaxed).saturating_sub(self.taken.load(Ordering::Relaxed))
    }

    /// Subtracts bytes that are about to be written from the estimate.
    pub(super) fn take(&self, bytes: u64) {
        self.taken.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Whether free space is below the watermark.
    pub(super) fn full(&self) -> bool {
        *self.full.borrow() || self.left() < self.min
    }

    /// Watches the value of `full` as of the last check.
    pub(super) fn watch(&self) -> watch::Receiver<bool> {
        self.full.subscribe()
    }

    /// Whether free space is below the reserve, which only the journal and checkpoints may use.
    pub(super) fn is_below_reserve(&self) -> bool {
        self.left() < self.reserve
    }

    /// The error for a segment write that would use the reserve.
    pub(super) fn reserve_error(&self) -> io::Error {
        let message =
            format!("{} bytes are free, and the last {} are reserved for the journal", self.left(), self.reserve);
        io::Error::new(io::ErrorKind::StorageFull, message)
    }

    /// Whether free space stays at or above the watermark after writing `bytes`.
    pub(super) fn has_space_for(&self, bytes: u64) -> bool {
        self.left() >= self.min.saturating_add(bytes)
    }

    /// Returns the free bytes above the watermark, less those that were written since the last check, and those that the journal needs.
    pub(super) fn spare(&self) -> u64 {
        self.left().saturating_sub(self.min).saturating_sub(self.journal_missing.load(Ordering::Relaxed))
    }

    /// Returns how much lagging replicas may append between two checkpoints.
    pub(super) fn catch_up_bytes_max(&self) -> u64 {
        self.left() / CATCH_UP_DIVISOR
    }

    fn update(&self, free: u64, inodes: Option<InodeCounts>, taken_before: u64, metrics: &Metrics) {
        self.free.store(free, Ordering::Relaxed);
        self.taken.fetch_sub(taken_before, Ordering::Relaxed);
        metrics.free_bytes.set(free.min(i64::MAX as u64) as i64);
        let was = *self.full.borrow();
        let watermark = |min: u64| if was { min.saturating_add(min / HYSTERESIS_DIVISOR) } else { min };
        let lacks_inodes = inodes.is_some_and(|it| it.free < watermark(FREE_INODES_MIN.min(it.total / INODES_DIVISOR)));
        let full = lacks_inodes || free < watermark(self.min);
        if full == was {
            return;
        }
        if lacks_inodes {
            tracing::error!("the disk has few free inodes (df -i); this node rejects publishes");
        } else if full {
            let min = self.min;
            tracing::error!(free, min, "the disk is nearly full (storage.free_bytes_min); this node rejects publishes");
        } else {
            tracing::info!(free, "the disk has free space again");
        }
        metrics.full.set(i64::from(full));
        self.full.send_replace(full);
    }
}

/// Disk space that one transfer will use, and that no other can reserve. Dropping it releases the unused part.
pub(super) struct SpaceReservation {
    space: Arc<Space>,
    bytes: u64,
}

impl SpaceReservation {
    pub(super) fn new(space: &Arc<Space>) -> SpaceReservation {
        SpaceReservation { space: Arc::clone(space), bytes: 0 }
    }

    /// Changes the size. Returns false if all reservations together would then take free space below the watermark.
    pub(super) fn resize(&mut self, bytes: u64) -> bool {
        let available = self.space.spare();
        let change = |all: u64| (all - self.bytes).checked_add(bytes).filter(|all| bytes == 0 || *all <= available);
        let fits = self.space.reserved.try_update(Ordering::Relaxed, Ordering::Relaxed, change).is_ok();
        if fits {
            self.bytes = bytes;
        }
        fits
    }

    /// Accounts for bytes that have been written.
    pub(super) fn consume(&mut self, bytes: u64) {
        let released = bytes.min(self.bytes);
        self.space.take(bytes);
        self.space.reserved.fetch_sub(released, Ordering::Relaxed);
        self.bytes -= released;
    }
}

impl Drop for SpaceReservation {
    fn drop(&mut self) {
        self.space.reserved.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Checks free space and maintains the ballast, every second and on demand.
pub(super) async fn watch(inner: Arc<Inner>) {
    let mut checks = interval(CHECK_INTERVAL);
    loop {
        tokio::select! {
            biased;
            _ = checks.tick() => {}
            () = inner.space.due.notified() => {}
        }
        check(&inner).await;
        ballast(&inner).await;
    }
}

/// Measures free space and updates the full state.
pub(super) async fn check(inner: &Arc<Inner>) {
    let disk = Arc::clone(&inner.disk);
    let dir = inner.dir.clone();
    let taken = inner.space.taken.load(Ordering::Relaxed);
    let files_missing = u64::from(inner.config.journal_slots).saturating_sub(inner.journal.slots.count().0 as u64);
    match inner.host.run_blocking(move || io::Result::Ok((disk.free_bytes(&dir)?, disk.inodes(&dir)?))).await {
        Ok((free, inodes)) => {
            inner.space.journal_missing.store(files_missing * inner.config.journal_slot_bytes.0, Ordering::Relaxed);
            inner.space.update(free, inodes, taken, &inner.metrics);
        }
        Err(error) => tracing::warn!(%error, "cannot determine the free disk space"),
    }
}

/// Deletes discarded files. Then creates the ballast if there is enough space, or releases it if the disk is almost
/// full.
async fn ballast(inner: &Arc<Inner>) {
    let work = {
        let inner = Arc::clone(inner);
        move || {
            let disk = &*inner.disk;
            let dir = &inner.dir;
            let config = &inner.config;
            inner.files.sweep();
            let released = release_ballast(disk, dir, config)?;
            if !released {
                make_ballast(disk, dir, config)?;
            }
            io::Result::Ok(released)
        }
    };
    match inner.host.run_blocking(work).await {
        Ok(true) => check(inner).await,
        Ok(false) => {}
        Err(error) => tracing::warn!(%error, "the ballast file cannot be changed"),
    }
}

/// Deletes the ballast if its space is needed. Returns whether it did.
pub(super) fn release_ballast(disk: &dyn Disk, dir: &Path, config: &StorageConfig) -> io::Result<bool> {
    let path = dir.join("BALLAST");
    if !disk.exists(&path) {
        return Ok(false);
    }
    let free = disk.free_bytes(dir)?;
    if free >= config.ballast_bytes.0.min(config.free_bytes_min.0 / 2) {
        return Ok(false);
    }
    tracing::error!(free, "the disk is full, so the ballast file was released; free up disk space");
    disk.remove(&path)?;
    Ok(true)
}

fn make_ballast(disk: &dyn Disk, dir: &Path, config: &StorageConfig) -> io::Result<()> {
    let path = dir.join("BALLAST");
    let bytes = config.ballast_bytes.0;
    let enough = config.free_bytes_min.0.saturating_add(bytes.saturating_mul(2));
    if bytes == 0 || disk.exists(&path) || disk.free_bytes(dir)? < enough {
        return Ok(());
    }
    let made = disk.open(&path, OpenMode::Replace)?.allocate(bytes);
    if made.is_err() {
        // A partial file would be mistaken for a complete ballast.
        drop(disk.remove(&path));
    }
    made
}

/// Keeps a spare journal file ready, but creates no more than `journal_slots` files while the disk is below the
/// watermark. Files beyond that number are not zero-filled while frames are large: the disk is then busy, and the zeros
/// would be a third of all its writes.
pub(super) async fn spares(inner: Arc<Inner>) {
    loop {
        let (count, free) = inner.journal.slots.count();
        inner.metrics.slots.set(count as i64);
        let enough = count >= inner.config.journal_slots as usize;
        if enough && (free > 0 || inner.space.full()) {
            let due = inner.spare_due.notified();
            match free {
                // Poll, because there is no notification when space becomes free.
                0 => drop(tokio::time::timeout(SPARE_RETRY_DELAY, due).await),
                _ => due.await,
            }
            continue;
        }
        let work = {
            let inner = Arc::clone(&inner);
            move || inner.journal.slots.add(0, !enough || inner.journal.slots.has_small_frames())
        };
        if let Err(error) = inner.host.run_blocking(work).await {
            tracing::warn!(%error, "cannot preallocate a journal file");
            tokio::time::sleep(SPARE_RETRY_DELAY).await;
        }
    }
}
