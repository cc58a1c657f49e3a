//! The scrub periodically verifies all segments at a limited rate, so that corruption is found while other replicas are
//! intact.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use super::Inner;
use super::group::StoredReplica;
use super::segment::Segment;

/// The number of bytes verified per step.
const PIECE_BYTES: usize = 256 << 10;

/// Scrubs for as long as the node runs, unless it is switched off.
pub(super) async fn run(inner: Arc<Inner>) {
    let per_second = inner.config.scrub_bytes_per_second.as_u64();
    if per_second == 0 {
        return;
    }
    loop {
        let next = Instant::now() + inner.config.scrub_interval;
        pass(&inner, per_second).await;
        sleep_until(next).await;
    }
}

/// Verifies every segment that currently exists.
async fn pass(inner: &Arc<Inner>, per_second: u64) {
    let groups: Vec<_> = inner.groups.lock().values().cloned().collect();
    for group in groups {
        // Weak references, because a pass takes hours and must not keep dropped segments on disk.
        let segments: Vec<_> = group.files.live().iter().map(Arc::downgrade).collect();
        for segment in segments {
            let Some(segment) = segment.upgrade() else { continue };
            if !is_intact(&group) {
                break;
            }
            if let Err(error) = scrub(inner, &group, &segment, per_second).await {
                match error.kind() {
                    io::ErrorKind::InvalidData => group.record_damage(inner, &error),
                    // The replica may have been deleted together with its directory.
                    io::ErrorKind::NotFound => {}
                    _ => tracing::warn!(group = %group.id, %error, "cannot verify a segment"),
                }
            }
        }
    }
}

/// Whether the group is worth scrubbing. A corrupt replica is replaced entirely, so one finding is enough.
fn is_intact(group: &StoredReplica) -> bool {
    let log = group.log.lock();
    !log.deleted && log.fenced.is_none() && group.damage().is_none()
}

async fn scrub(
    inner: &Arc<Inner>,
    group: &Arc<StoredReplica>,
    segment: &Arc<Segment>,
    per_second: u64,
) -> io::Result<()> {
    let mut at = 0;
    loop {
        let verify = {
            let group = Arc::clone(group);
            let segment = Arc::clone(segment);
            move || segment.verify(&group.files, at, PIECE_BYTES)
        };
        let Some(next) = inner.host.run_blocking(verify).await? else { return Ok(()) };
        let bytes = next - at;
        inner.metrics.scrubbed_bytes.inc_by(bytes);
        at = next;
        sleep(Duration::from_secs_f64(bytes as f64 / per_second as f64)).await;
    }
}
