//! The scrub periodically verifies all segments and state files at a limited rate, so that corruption is found while other replicas
//! are intact. `scrub_progress` lets it continue after a restart, and `passes` lets an operator start it.

pub(super) mod journal;
mod passes;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use weft_cluster_base::Feature;
use weft_cluster_base::ids::RaftGroup;
use weft_proto::v1::ScrubPass;

use super::group::StoredReplica;
use super::scrub_progress::{ScrubProgress, SegmentKey};
use super::segment::{Extent, Segment};
use super::{Inner, Storage, audit, is_full, meta};
pub(super) use passes::Passes;
use passes::Trigger;

/// The number of bytes verified per step.
const PIECE_BYTES: usize = 256 << 10;
/// The time between two updates of the stored progress and of its metric.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Scrubs for as long as the node runs. If the scrub is switched off, only requested passes run.
pub(super) async fn run(inner: Arc<Inner>) {
    futures::future::join(journal::run(Arc::clone(&inner)), scrub_replicas(inner)).await;
}

async fn scrub_replicas(inner: Arc<Inner>) {
    let mut requested = None;
    loop {
        let passes = async {
            let mut next = Instant::now();
            if let Some(per_second) = requested {
                inner.scrub.lock().verified_through = None;
                next = Pass { inner: &inner, trigger: Trigger::Requested, per_second }.run().await;
            }
            run_periodically(&inner, next).await;
        };
        tokio::select! {
            biased;
            per_second = inner.scrub_passes.next_request() => requested = Some(per_second),
            () = passes => return,
        }
    }
}

/// Never returns.
async fn run_periodically(inner: &Arc<Inner>, mut next: Instant) {
    let per_second = inner.config.scrub_bytes_per_second.as_u64();
    if per_second == 0 {
        return std::future::pending().await;
    }
    loop {
        if next > Instant::now() {
            sleep_until(next).await;
        }
        next = Pass { inner, trigger: Trigger::Periodic, per_second }.run().await;
    }
}

/// One pass over all replicas.
struct Pass<'a> {
    inner: &'a Arc<Inner>,
    trigger: Trigger,
    per_second: u64,
}

impl Pass<'_> {
    /// Verifies the files that an unfinished pass has not reached, or else all. Returns when the next periodic pass is due.
    async fn run(&self) -> Instant {
        let inner = self.inner;
        let now = inner.host.wall().0;
        let (began_ms, resumed) = inner.scrub.lock().begin_pass(now);
        let elapsed = Duration::from_millis(u64::try_from(now.saturating_sub(began_ms)).unwrap_or(0));
        let next = Instant::now() + inner.config.scrub_interval.saturating_sub(elapsed);
        if self.trigger == Trigger::Periodic {
            inner.scrub_passes.begin_periodic(began_ms, self.per_second);
        }

        let groups: Vec<_> = inner.groups.lock().values().cloned().collect();
        self.estimate(&groups, resumed);
        // The periodic scrub of the journal has its own schedule.
        if self.trigger == Trigger::Requested {
            let damaged = journal::verify(inner, self.per_second).await;
            self.update(|pass| pass.damaged_files += damaged);
        }
        for group in groups.into_iter().filter(|group| resumed.is_none_or(|key| group.id.0 >= key.group)) {
            self.verify_replica(group, resumed).await;
        }

        inner.scrub.lock().finish_pass();
        self.update(|pass| {
            pass.bytes_total = pass.bytes_done;
            pass.finished_ms = inner.host.wall().0;
        });
        next
    }

    fn update(&self, change: impl FnOnce(&mut ScrubPass)) {
        self.inner.scrub_passes.update(self.trigger, change);
    }

    fn estimate(&self, groups: &[Arc<StoredReplica>], resumed: Option<SegmentKey>) {
        let mut bytes_total = 0;
        let mut bytes_done = 0;
        for group in groups {
            for segment in group.files.live() {
                let bytes = segment.written().bytes;
                bytes_total += bytes;
                if Some(SegmentKey::of(group.id, &segment)) <= resumed {
                    bytes_done += bytes;
                }
            }
        }
        self.update(|pass| *pass = ScrubPass { bytes_done, bytes_total, ..*pass });
    }

    async fn verify_replica(&self, group: Arc<StoredReplica>, resumed: Option<SegmentKey>) {
        let inner = self.inner;
        let advance = |bytes| {
            self.update(|pass| {
                pass.bytes_done += bytes;
                pass.bytes_total = pass.bytes_total.max(pass.bytes_done);
            });
        };
        // Weak references, because a pass takes hours and must not keep dropped segments on disk.
        let segments: Vec<_> = group.files.live().iter().map(Arc::downgrade).collect();
        for segment in segments {
            let Some(segment) = segment.upgrade() else { continue };
            let key = Some(SegmentKey::of(group.id, &segment));
            if key <= resumed || !group.is_usable() {
                continue;
            }
            if segment.is_damaged() {
                self.update(|pass| pass.damaged_files += 1);
                continue;
            }
            match verify_segment(inner, &group, &segment, self.per_second, &advance).await {
                Finding::Intact => {}
                Finding::Damaged => self.update(|pass| pass.damaged_files += 1),
                Finding::Unverified if group.is_usable() => self.update(|pass| pass.unverified_files += 1),
                Finding::Unverified => {}
            }
            inner.scrub.lock().verified_through = key;
        }

        if group.is_usable() {
            let shared = Arc::clone(inner);
            if inner.host.run_blocking(move || verify_state(&shared, &group)).await == Finding::Damaged {
                self.update(|pass| pass.damaged_files += 1);
            }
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
            let finding = verify_segment(&self.inner, &group, &segment, bytes_per_second, &|_| {}).await;
            is_complete &= finding != Finding::Unverified;
        }
        is_complete && group.is_usable()
    }
}

/// The result of reading a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Finding {
    Intact,
    /// The damage is recorded, so that the file is repaired.
    Damaged,
    Unverified,
}

/// Calls `advance` with the size of each piece that it has verified.
async fn verify_segment(
    inner: &Arc<Inner>,
    group: &Arc<StoredReplica>,
    segment: &Arc<Segment>,
    per_second: u64,
    advance: &(dyn Fn(u64) + Sync),
) -> Finding {
    let Err(error) = scrub(inner, group, segment, per_second, advance).await else { return Finding::Intact };
    // The replica may have been deleted together with its directory.
    if group.is_usable() {
        let error = group.files.read_failed(segment, error);
        tracing::warn!(group = %group.id, %error, "cannot verify a segment");
    }
    if segment.is_damaged() { Finding::Damaged } else { Finding::Unverified }
}

fn verify_state(inner: &Inner, group: &StoredReplica) -> Finding {
    let mut finding = Finding::Intact;
    audit::check_state(inner, group, |which| {
        let verified = meta::verify_meta(&*inner.disk, &group.files.dir, which);
        // A checkpoint can replace the file while it is read.
        let is_current = group.log.lock().checkpoint.as_ref() == Some(which);
        finding = match &verified {
            Err(error) if is_full(error) => Finding::Unverified,
            Err(_) if is_current => Finding::Damaged,
            _ => Finding::Intact,
        };
        verified
    });
    finding
}

async fn scrub(
    inner: &Arc<Inner>,
    group: &Arc<StoredReplica>,
    segment: &Arc<Segment>,
    per_second: u64,
    advance: &(dyn Fn(u64) + Sync),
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
        advance(bytes);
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
