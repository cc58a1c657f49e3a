//! The scrub periodically verifies all segments and state files at a limited rate, so that corruption is found while other replicas
//! are intact. `scrub_progress` lets it continue after a restart.

pub(super) mod journal;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use weft_cluster_base::Feature;
use weft_cluster_base::ids::RaftGroup;

use super::group::StoredReplica;
use super::scrub_progress::{ScrubProgress, SegmentKey};
use super::segment::{Extent, Segment};
use super::{Inner, Storage, audit, meta};

/// The number of bytes verified per step.
const PIECE_BYTES: usize = 256 << 10;
/// The time between two updates of the stored progress and of its metric.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Scrubs for as long as the node runs, unless it is switched off.
pub(super) async fn run(inner: Arc<Inner>) {
    futures::future::join(journal::run(Arc::clone(&inner)), scrub_replicas(inner)).await;
}

async fn scrub_replicas(inner: Arc<Inner>) {
    let per_second = inner.config.scrub_bytes_per_second.as_u64();
    if per_second == 0 {
        return;
    }
    loop {
        let next = Instant::now() + inner.config.scrub_interval.saturating_sub(begin_pass(&inner));
        pass(&inner, per_second).await;
        inner.scrub.lock().finish_pass();
        sleep_until(next).await;
    }
}

/// Begins a pass unless one is unfinished. Returns the time since the pass began.
fn begin_pass(inner: &Inner) -> Duration {
    let now = inner.host.wall().0;
    let mut progress = inner.scrub.lock();
    if progress.verified_through.is_none() {
        progress.pass_began_ms = now;
    }
    Duration::from_millis(u64::try_from(now.saturating_sub(progress.pass_began_ms)).unwrap_or(0))
}

/// Verifies the segments that the current pass has not reached.
async fn pass(inner: &Arc<Inner>, per_second: u64) {
    let resumed = inner.scrub.lock().verified_through;
    let groups: Vec<_> =
        inner.groups.lock().range(resumed.map_or(0, |key| key.group)..).map(|(_, it)| it.clone()).collect();
    for group in groups {
        // Weak references, because a pass takes hours and must not keep dropped segments on disk.
        let segments: Vec<_> = group.files.live().iter().map(Arc::downgrade).collect();
        for segment in segments {
            let Some(segment) = segment.upgrade() else { continue };
            let key = Some(SegmentKey::of(group.id, &segment));
            if key <= resumed || segment.is_damaged() || !group.is_usable() {
                continue;
            }
            verify_segment(inner, &group, &segment, per_second).await;
            inner.scrub.lock().verified_through = key;
        }
        if group.is_usable() {
            let shared = Arc::clone(inner);
            inner.host.run_blocking(move || verify_state(&shared, &group)).await;
        }
    }
}

impl Storage {
    /// Verifies a replica's segments now, at no more than `bytes_per_second`. Returns whether each is intact, or is recorded as damaged.
    pub async fn scrub_replica(&self, group: RaftGroup, bytes_per_second: u64) -> bool {
        let Some(group) = self.inner.group(group) else { return false };
        let segments: Vec<_> = group.files.live().iter().map(Arc::downgrade).collect();
        let mut is_complete = true;
        for segment in segments {
            let Some(segment) = segment.upgrade() else { continue };
            is_complete &=
                verify_segment(&self.inner, &group, &segment, bytes_per_second).await || segment.is_damaged();
        }
        is_complete && group.is_usable()
    }
}

/// Returns whether a segment is intact, and records it if it is damaged.
async fn verify_segment(
    inner: &Arc<Inner>,
    group: &Arc<StoredReplica>,
    segment: &Arc<Segment>,
    per_second: u64,
) -> bool {
    let Err(error) = scrub(inner, group, segment, per_second).await else { return true };
    // The replica may have been deleted together with its directory.
    if group.is_usable() {
        let error = group.files.read_failed(segment, error);
        tracing::warn!(group = %group.id, %error, "cannot verify a segment");
    }
    false
}

fn verify_state(inner: &Inner, group: &StoredReplica) {
    audit::check_state(inner, group, |which| meta::verify_meta(&*inner.disk, &group.files.dir, which));
}

async fn scrub(
    inner: &Arc<Inner>,
    group: &Arc<StoredReplica>,
    segment: &Arc<Segment>,
    per_second: u64,
) -> io::Result<()> {
    // Later batches wait for the next pass, so that a busy partition cannot hold up this one.
    let whole = segment.written();
    let mut verified = Extent::default();
    while verified.bytes < whole.bytes {
        let group = Arc::clone(group);
        let segment = Arc::clone(segment);
        let next = inner.host.run_blocking(move || segment.verify(&group.files, verified, whole, PIECE_BYTES)).await?;
        let bytes = next.bytes - verified.bytes;
        inner.metrics.scrubbed_bytes.inc_by(bytes);
        verified = next;
        sleep(Duration::from_secs_f64(bytes as f64 / per_second as f64)).await;
    }
    Ok(())
}

/// Keeps the stored progress and its metric up to date, for as long as the node runs.
pub(super) async fn report(inner: Arc<Inner>) {
    loop {
        let age_ms = inner.host.wall().0.saturating_sub(inner.scrub.lock().verified_since_ms);
        inner.metrics.unverified_seconds.set(age_ms.max(0) / 1_000);
        sleep(REPORT_INTERVAL).await;
        save(&inner).await;
    }
}

/// Stores the progress and the known damage if they have changed. A failure only causes repeated work.
pub(super) async fn save(inner: &Inner) {
    if inner.identity.lock().level < Feature::RangeRepair.level() {
        return;
    }
    let mut saved = inner.saved_scrub.lock().await;
    let mut progress: ScrubProgress = inner.scrub.lock().clone();
    let groups: Vec<_> = inner.groups.lock().values().cloned().collect();
    for group in groups {
        let damaged = group.files.damaged().into_iter();
        progress.damaged.extend(damaged.map(|it| (SegmentKey::of(group.id, &it.segment), it.reason)));
    }
    if saved.as_ref() == Some(&progress) {
        return;
    }

    let disk = Arc::clone(&inner.disk);
    let dir = inner.dir.clone();
    match inner.host.run_blocking(move || progress.write(&*disk, &dir).map(|()| progress)).await {
        Ok(progress) => *saved = Some(progress),
        Err(error) => tracing::debug!(%error, "cannot store the progress of the scrub"),
    }
}
