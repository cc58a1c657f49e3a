//! Limits the effect of damaged offsets to the keys that may have their latest event there.
//!
//! Nothing shows which keys those offsets had, so an index knows only the keys that were written after them.

use std::ops::Range;

use weft_cluster_base::ids::{Offset, PartitionId};
use weft_cluster_events::key_index::KeyChanges;
use weft_cluster_membership::range_repair::MissingRange;
use weft_proto::v1::Error;

use super::expiry::READ_BYTES_MAX;
use super::unreadable;
use crate::replica::ShardReplica;

impl ShardReplica {
    /// Reads offsets again that were damaged. If they have been repaired or deleted, drops the index that lacks them.
    ///
    /// # Errors
    ///
    /// They are still unreadable.
    pub(super) async fn recheck_damage(&self, partition: PartitionId, offsets: &Range<Offset>) -> Result<(), Error> {
        let start = Offset(self.start(partition));
        if start < offsets.end {
            let _permit = self.shared.keys.reads.acquire().await;
            let read = self.read_stored(partition, offsets.start.max(start), READ_BYTES_MAX).await;
            read.map_err(|error| unreadable(partition, &error))?;
        }
        self.shared.keys.forget_if_lacking(partition, offsets);
        Ok(())
    }
}

/// Returns the changes that take an index past `missing`, but not past the `stable` offset.
pub(super) fn changes_past(missing: &MissingRange, stable: Offset) -> KeyChanges {
    let offsets = offsets_of(missing);
    if offsets.start >= stable {
        return KeyChanges::starting_at(stable);
    }
    KeyChanges::unreadable(offsets.start..offsets.end.min(stable))
}

pub(super) fn offsets_of(missing: &MissingRange) -> Range<Offset> {
    Offset(missing.offsets.start)..Offset(missing.offsets.end)
}
