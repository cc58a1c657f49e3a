//! The SCRUB file records how far the scrub has come, and which segments are known to be damaged.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use weft_cluster_base::ids::{Millis, RaftGroup};
use weft_host::Disk;

use super::envelope::{self, Magic};
use super::segment::Segment;

const MAGIC: &Magic = b"WEFTSCRB";
const VERSION: u32 = 1;
const FILE: &str = "SCRUB";

/// Identifies a segment file. The scrub proceeds in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct SegmentKey {
    pub(super) group: u64,
    pub(super) topic: u32,
    pub(super) index: u32,
    pub(super) base: u64,
    pub(super) version: u64,
}

impl SegmentKey {
    pub(super) fn of(group: RaftGroup, segment: &Segment) -> SegmentKey {
        let Segment { partition, base, version, .. } = *segment;
        SegmentKey { group: group.0, topic: partition.topic.0, index: partition.index, base: base.0, version }
    }
}

/// The contents of the file. Times are wall times.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ScrubProgress {
    /// When the last complete pass began. Before there is one, when this record was created.
    pub(super) verified_since_ms: i64,
    pub(super) pass_began_ms: i64,
    /// The last segment that an unfinished pass has verified.
    pub(super) verified_through: Option<SegmentKey>,
    /// The damaged segments, with their reasons. Empty in memory, where the segments hold them.
    pub(super) damaged: BTreeMap<SegmentKey, String>,
}

impl ScrubProgress {
    /// Reads the file. If it is missing or corrupt, the scrub starts over.
    pub(super) fn read(disk: &dyn Disk, dir: &Path, now: Millis) -> ScrubProgress {
        let path = dir.join(FILE);
        let read = envelope::read_file(disk, &path).and_then(|bytes| envelope::unseal(&path, MAGIC, VERSION, &bytes));
        read.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, "the scrub's progress is lost; it starts over");
            }
            ScrubProgress { verified_since_ms: now.0, ..ScrubProgress::default() }
        })
    }

    /// Replaces the file. Durable on return.
    pub(super) fn write(&self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        envelope::replace(disk, &dir.join(FILE), &envelope::seal(MAGIC, VERSION, self)?)
    }

    /// Begins a pass unless one is unfinished. Returns when the pass began, and the last segment that it has verified.
    pub(super) fn begin_pass(&mut self, now_ms: i64) -> (i64, Option<SegmentKey>) {
        if self.verified_through.is_none() {
            self.pass_began_ms = now_ms;
        }
        (self.pass_began_ms, self.verified_through)
    }

    pub(super) fn finish_pass(&mut self) {
        self.verified_since_ms = self.pass_began_ms;
        self.verified_through = None;
    }
}
