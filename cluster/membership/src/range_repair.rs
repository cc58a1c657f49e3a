//! Decides whether another replica's events can replace damaged ones, and what follows from a failed repair.
//!
//! Replicas compact and delete aborted batches independently, so their copies of an offset range can differ. Mixing them carelessly
//! would bring back deleted keys or aborted events.

use std::ops::Range;

use weft_cluster_base::ids::NodeId;

/// A replica is rebuilt after this many consecutive attempts have found only incompatible copies.
const INCOMPATIBLE_ATTEMPTS_MAX: u32 = 4;

/// The offsets that describe which events one replica has removed from a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopyProgress {
    /// No event from here on was removed.
    pub contiguous_from: u64,
    /// All values that an event below this offset supersedes are removed.
    pub rewritten: u64,
    /// Tombstones below this offset may be removed.
    pub tombstones_below: u64,
    /// All transactions below this offset are decided.
    pub stable: u64,
}

impl CopyProgress {
    /// Whether this copy stays correct if it takes the events in `offsets`, except for aborted ones, from `source`.
    pub fn accepts(&self, source: &CopyProgress, offsets: &Range<u64>) -> bool {
        if offsets.start >= self.contiguous_from.max(source.contiguous_from) {
            return true;
        }
        // Such a value would outlive the tombstone that deletes it.
        let adds_old_values = self.rewritten.max(self.tombstones_below) > source.rewritten.max(offsets.start);
        // This copy may still have the values that those tombstones delete.
        let lacks_tombstones = source.tombstones_below.min(offsets.end) > self.rewritten.max(offsets.start);
        // This copy may have forgotten an abort that the source has not applied.
        let hides_aborts = source.stable < self.stable.min(offsets.end);
        !adds_old_values && !lacks_tombstones && !hides_aborts
    }
}

/// Why no replica supplied a range. If the replicas' causes differ, the greatest applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MissingCause {
    /// No replica has an intact copy.
    Lost,
    /// Only a fenced or retired replica has a copy, and nothing proves it to be the right one.
    Unproven,
    /// A replica did not respond, or this node cannot write the repair.
    Unavailable,
    /// A replica may have a copy, but it is compacted differently, or its release cannot serve ranges.
    Incompatible,
}

/// Offsets that no replica supplied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingRange {
    pub offsets: Range<u64>,
    pub cause: MissingCause,
}

impl MissingRange {
    /// Whether waiting cannot help, so that an operator may accept the loss.
    pub fn is_lost(&self) -> bool {
        self.cause <= MissingCause::Unproven
    }
}

/// The outcome of the failed attempts to repair one segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairFailure {
    /// The first range that the last attempt lacked.
    pub missing: MissingRange,
    /// The number of consecutive attempts that failed with its cause.
    attempts: u32,
}

impl RepairFailure {
    /// Returns the outcome after one more attempt.
    pub fn after(previous: Option<&RepairFailure>, missing: MissingRange) -> RepairFailure {
        let earlier = previous.filter(|it| it.missing.cause == missing.cause).map_or(0, |it| it.attempts);
        RepairFailure { missing, attempts: earlier.saturating_add(1) }
    }

    /// Whether only a copy of a whole replica can repair the segment.
    pub fn needs_rebuild(&self) -> bool {
        self.missing.cause == MissingCause::Incompatible && self.attempts >= INCOMPATIBLE_ATTEMPTS_MAX
    }
}

/// Returns the nodes from which `me` requests a snapshot's file, in order: those in its own zone first, and among equals the leader,
/// which is certain to have the file. `zone_of` is empty for a node without a zone.
pub fn transfer_sources<'a>(
    me: NodeId,
    leader: NodeId,
    replicas: impl Iterator<Item = NodeId>,
    zone_of: impl Fn(NodeId) -> &'a str,
) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> =
        std::iter::once(leader).chain(replicas.filter(|it| ![me, leader].contains(it))).collect();
    nodes.sort_by_key(|node| zone_of(me).is_empty() || zone_of(*node) != zone_of(me));
    nodes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_prefers_its_own_zone_and_then_the_leader() {
        for (zones, order) in
            [(["a", "b", "c", "a"], [3, 2, 1]), (["a", "a", "a", "b"], [2, 1, 3]), (["", "", "c", ""], [2, 1, 3])]
        {
            let sources = transfer_sources(NodeId(0), NodeId(2), (0..4).map(NodeId), |node| zones[node.0 as usize]);
            assert_eq!(sources, order.map(NodeId), "{zones:?}");
        }
    }

    const END: u64 = 6;

    fn copies() -> impl Iterator<Item = CopyProgress> {
        let pairs = (0..=END).flat_map(|rewritten| (0..=END).map(move |below| (rewritten, below)));
        pairs.map(|(rewritten, tombstones_below)| CopyProgress {
            contiguous_from: END,
            rewritten,
            tombstones_below,
            stable: END,
        })
    }

    fn ranges() -> impl Iterator<Item = Range<u64>> {
        (0..END).flat_map(|start| (start + 1..=END).map(move |end| start..end))
    }

    /// The model has one key, with a value and a later tombstone.
    #[test]
    fn no_accepted_mixture_brings_back_a_deleted_key() {
        let mut accepted = 0;
        for (local, source) in copies().flat_map(|local| copies().map(move |source| (local, source))) {
            for offsets in ranges().filter(|offsets| local.accepts(&source, offsets)) {
                accepted += u32::from(local != source);
                let holder = |offset| if offsets.contains(&offset) { source } else { local };
                for Range { start: value, end: tombstone } in ranges() {
                    let has_value = tombstone >= holder(value).rewritten;
                    let has_tombstone =
                        tombstone >= holder(tombstone).rewritten.min(holder(tombstone).tombstones_below);
                    let will_be_compacted = has_tombstone && tombstone >= local.rewritten;
                    assert!(!has_value || will_be_compacted, "{local:?} {source:?} {offsets:?} {value} {tombstone}");
                }
            }
        }
        assert!(accepted > 1_000, "{accepted}");
    }

    #[test]
    fn a_source_must_know_the_aborts_that_may_be_forgotten() {
        let local = CopyProgress { contiguous_from: 50, stable: 90, ..CopyProgress::default() };
        let source = CopyProgress { stable: 30, ..CopyProgress::default() };
        assert_eq!([10..30, 20..40, 50..60].map(|offsets| local.accepts(&source, &offsets)), [true, false, true]);
    }

    #[test]
    fn only_lasting_incompatibility_causes_a_rebuild() {
        use MissingCause::{Incompatible, Lost};
        let mut failure = None;
        let rebuilds = [Lost, Lost, Lost, Lost, Incompatible, Incompatible, Incompatible, Incompatible].map(|cause| {
            let next = RepairFailure::after(failure.as_ref(), MissingRange { offsets: 0..1, cause });
            failure.insert(next).needs_rebuild()
        });
        assert_eq!(rebuilds.iter().position(|rebuilds| *rebuilds), Some(7));
    }
}
