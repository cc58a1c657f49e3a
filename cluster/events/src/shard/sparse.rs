//! The state that describes a partition's missing offsets. Most partitions have none, so it is allocated on the first change.

use std::ops::{Deref, DerefMut};

use weft_cluster_base::ids::{Millis, Offset};
use weft_proto::v1::{MirroredPartition, OffsetGap};

use super::Compaction;

/// The offsets that compaction has removed, that a new history skips, or that are lost.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct SparseState {
    pub(super) compaction: Compaction,
    /// If not 0, a gap precedes the next event, and ends at this offset or later.
    pub(super) offset_floor: u64,
    /// The gaps among the retained offsets, in order. None is empty.
    pub(super) gaps: Vec<OffsetGap>,
    /// The retained offsets whose loss an operator has accepted, in order. No two ranges touch.
    pub(super) lost: Vec<OffsetGap>,
    /// Set while a mirror writes the partition.
    pub(super) mirror: Option<MirroredPartition>,
    /// The end of the last range of offsets for which a mirror had no events.
    pub(super) holes_below: Offset,
    pub(super) discarded_below: Offset,
}

static DENSE: SparseState = SparseState {
    compaction: Compaction {
        below: Offset(0),
        tombstones_below: Offset(0),
        cleared_below: Offset(0),
        cleared_since: Millis(0),
        rewritten: Offset(0),
        keys_checked_below: Offset(0),
    },
    offset_floor: 0,
    gaps: Vec::new(),
    lost: Vec::new(),
    mirror: None,
    holes_below: Offset(0),
    discarded_below: Offset(0),
};

/// A [`SparseState`] that takes one word while it has its default value.
#[derive(Clone, Debug, Default)]
pub(super) struct Sparse(Option<Box<SparseState>>);

impl From<SparseState> for Sparse {
    fn from(state: SparseState) -> Sparse {
        Sparse((state != DENSE).then(|| Box::new(state)))
    }
}

impl Deref for Sparse {
    type Target = SparseState;

    fn deref(&self) -> &SparseState {
        self.0.as_deref().unwrap_or(&DENSE)
    }
}

impl DerefMut for Sparse {
    fn deref_mut(&mut self) -> &mut SparseState {
        self.0.get_or_insert_default()
    }
}

impl PartialEq for Sparse {
    fn eq(&self, other: &Sparse) -> bool {
        **self == **other
    }
}
