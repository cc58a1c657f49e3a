//! A partition's part of a cut.

use std::collections::BTreeMap;

use weft_batch::Header;
use weft_proto::v1::CutTickets;

/// What the copy of a partition needs to know about the cut, besides its offsets.
#[derive(Clone, Debug, Default)]
pub(crate) struct PartitionCut {
    /// The first offset of each open transaction, by producer ID.
    pub(super) open_transactions: BTreeMap<u64, u64>,
    pub(crate) delayed: Option<CutTickets>,
    pub(crate) redeliveries: BTreeMap<u32, Vec<u64>>,
    /// The lowest position of any group.
    pub(crate) unconsumed_from: u64,
}

impl PartitionCut {
    /// Whether a committed batch belongs to a transaction that was open at the cut.
    pub(crate) fn excludes(&self, batch: &Header) -> bool {
        let first = batch.producer.and_then(|producer| self.open_transactions.get(&producer.id));
        first.is_some_and(|first| *first <= batch.base_offset)
    }
}
