//! Gives compressed batches a compact envelope table before they are replicated.

use bytes::Bytes;
use weft_batch::{Batch, Compression, Header, has_compact_table};
use weft_cluster_events::rejections::invalid;
use weft_proto::v1::Error;

/// Returns a batch as it is to be stored. An invalid one is unchanged, and its shard rejects it.
///
/// Delayed batches must keep their table, because backups export them as they are stored.
pub(super) fn compacted(packed: Bytes) -> Bytes {
    let is_eligible = |header: Header| header.compression != Compression::None && !has_compact_table(&header, &packed);
    if !Header::read(&packed).is_ok_and(is_eligible) {
        return packed;
    }
    Batch::parse(packed.clone()).map_or(packed, |batch| batch.with_compact_table(0).bytes().clone())
}

/// Rejects a client's batch that has a compact table, which only nodes write.
pub(crate) fn check_standard_table(packed: &[u8]) -> Result<(), Error> {
    if Header::read(packed).is_ok_and(|header| has_compact_table(&header, packed)) {
        return Err(invalid(
            "the batch has a compact envelope table, which only nodes write; send 24 bytes per envelope",
        ));
    }
    Ok(())
}
