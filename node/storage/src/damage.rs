//! Tracks the segments that cannot be read back. See docs/adr/030-range-repair.md.
//!
//! A damaged segment does not affect its replica's log, so the replica keeps voting. The segment takes no more batches, and its
//! intact ones stay readable until a repair replaces it.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use weft_cluster_base::ids::{Offset, PartitionId, RaftGroup};
use weft_cluster_membership::range_repair::RepairFailure;

use super::envelope::invalid;
use super::intact::IntactMap;
use super::segment::Segment;
use super::segments::ShardFiles;
use super::{Segments, Storage, is_full};

/// The known facts about a damaged segment.
pub(super) struct Damage {
    reason: String,
    failure: Option<RepairFailure>,
    pub(super) intact: Option<Arc<IntactMap>>,
}

/// A segment that is corrupt, missing or unreadable. Its files are kept while this value exists.
#[derive(Clone)]
pub struct DamagedSegment {
    pub partition: PartitionId,
    /// The offsets of the whole segment.
    pub offsets: Range<u64>,
    /// The error that revealed the damage. It names the file.
    pub reason: String,
    /// The outcome of the last attempt to repair it.
    pub failure: Option<RepairFailure>,
    pub(super) segment: Arc<Segment>,
}

impl DamagedSegment {
    /// Records that an attempt to repair the segment has failed.
    pub fn record_failure(&self, failure: RepairFailure) {
        if let Some(damage) = self.segment.damage.get() {
            damage.lock().failure = Some(failure);
        }
    }
}

impl Storage {
    /// Returns the groups that have damaged segments and are not fenced.
    pub fn damaged_groups(&self) -> Vec<RaftGroup> {
        let groups: Vec<_> = self.inner.groups.lock().values().cloned().collect();
        let damaged = groups.iter().filter(|group| !group.files.damaged().is_empty() && group.is_usable());
        damaged.map(|group| group.id).collect()
    }

    /// Waits until a segment was found to be damaged, or [`Storage::request_repair`] was called. Only one task may wait.
    pub async fn repair_requested(&self) {
        self.inner.files.repair_due.notified().await;
    }

    /// Wakes the task that waits in [`Storage::repair_requested`].
    pub fn request_repair(&self) {
        self.inner.files.repair_due.notify_one();
    }
}

impl Segments {
    /// Returns the replica's damaged segments, in the order in which they were found.
    pub fn damaged(&self) -> Vec<DamagedSegment> {
        self.files().map(|files| files.damaged()).unwrap_or_default()
    }

    /// Returns the segments of a damaged segment's partition that begin in `bases`, in order, for a repair that must replace them too.
    pub fn neighbours(&self, damaged: &DamagedSegment, bases: Range<u64>) -> Vec<DamagedSegment> {
        let Ok(files) = self.files() else { return Vec::new() };
        let all = files.segments_from(damaged.partition, Offset(0)).into_iter();
        all.filter(|segment| bases.contains(&segment.base.0))
            .map(|segment| DamagedSegment { offsets: segment.base.0..segment.all().end.0, segment, ..damaged.clone() })
            .collect()
    }
}

impl ShardFiles {
    /// Records that `segment` cannot be read back.
    pub(super) fn mark_damaged(&self, segment: &Arc<Segment>, reason: String) {
        let damage = Damage { reason: reason.clone(), failure: None, intact: None };
        if segment.damage.set(Box::new(damage.into())).is_err() {
            return;
        }
        tracing::error!(partition = %segment.partition, reason, "a segment is damaged");
        self.damaged.lock().push(Arc::downgrade(segment));
        self.files.damaged_count.inc();
        self.files.repair_due.notify_one();
    }

    /// Marks `segment` as damaged and returns `InvalidData`, unless its read failed only for lack of file descriptors.
    pub(super) fn read_failed(&self, segment: &Arc<Segment>, error: io::Error) -> io::Error {
        if is_full(&error) {
            return error;
        }
        let reason = match error.raw_os_error() {
            Some(_) => format!("read {}: {error}", segment.path.display()),
            None => error.to_string(),
        };
        self.mark_damaged(segment, reason.clone());
        invalid(reason)
    }

    pub(super) fn damaged(&self) -> Vec<DamagedSegment> {
        let mut known = self.damaged.lock();
        // A dropped segment stays listed until it is deleted, because a snapshot can bring it back.
        known.retain(|segment| segment.strong_count() > 0);
        let live = known.iter().filter_map(|segment| segment.upgrade()).filter(|segment| self.is_live(segment));
        live.filter_map(|segment| describe(&segment)).collect()
    }
}

fn describe(segment: &Arc<Segment>) -> Option<DamagedSegment> {
    let offsets = segment.base.0..segment.all().end.0;
    let damage = segment.damage.get()?.lock();
    Some(DamagedSegment {
        partition: segment.partition,
        offsets,
        reason: damage.reason.clone(),
        failure: damage.failure.clone(),
        segment: Arc::clone(segment),
    })
}
