//! Searches a shard's replicas for a usable copy of an offset range.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{sleep, timeout};
use weft_batch::{Batch, BatchError};
use weft_cluster_base::Feature;
use weft_cluster_base::ids::{NodeId, PartitionId, RaftGroup};
use weft_cluster_membership::range_repair::{CopyProgress, MissingCause, MissingRange};
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::{FetchRequest, FetchedRange, RangeSource};

use super::source;
use crate::fetch::fetch_range;
use crate::replica::ShardReplica;

/// How long a peer may take to send one piece. It may have to read a whole segment first.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// How long this replica may take to apply the entries that a source has applied, and how often that is checked.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
const CATCH_UP_POLL: Duration = Duration::from_millis(20);

/// The copies that a search uses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Trust {
    /// Any intact batches, this node's first. The caller must prove the result by the segment's CRC.
    Any,
    /// Only running replicas whose compaction agrees with this one's, without aborted batches. This node's damaged copy comes last.
    Compatible,
}

/// Verified batches from the start of a range.
pub(super) struct FoundPiece {
    /// All events below `next`, of which there may be none.
    pub(super) batches: Vec<Bytes>,
    pub(super) next: u64,
}

/// The parameters of a search in one partition.
#[derive(Clone, Copy)]
pub(super) struct RangeSearch<'a> {
    pub(super) replica: &'a ShardReplica,
    pub(super) partition: PartitionId,
    pub(super) trust: Trust,
    pub(super) bytes_max: usize,
}

impl RangeSearch<'_> {
    /// Returns the next piece of `offsets`, or the offsets at their start that no replica supplies. Either covers at least one offset.
    pub(super) async fn find(self, offsets: Range<u64>) -> Result<FoundPiece, MissingRange> {
        if let Some(next) = self.deleted_end(offsets.start) {
            return Ok(FoundPiece { batches: Vec::new(), next: next.min(offsets.end) });
        }
        let view = self.replica.shared.view();
        let mut missing = MissingRange { offsets: offsets.clone(), cause: MissingCause::Lost };
        if view.registry.shard(self.replica.shard).is_none() {
            missing.cause = MissingCause::Unavailable;
        }

        for node in self.sources(&view) {
            let piece = match self.request(&view, node, offsets.start).await {
                Ok(range) if range.batches.is_empty() && range.missing_below > offsets.start => {
                    missing.offsets.end = missing.offsets.end.min(range.missing_below);
                    continue;
                }
                Ok(range) => self.adopt(range, &offsets, node == view.me).await,
                Err(cause) => Err(cause),
            };
            match piece {
                Ok(piece) => return Ok(piece),
                Err(cause) => missing.cause = missing.cause.max(cause),
            }
        }
        Err(missing)
    }

    /// If the event at `offset` was trimmed or its loss was accepted, returns the next offset that may have one.
    fn deleted_end(self, offset: u64) -> Option<u64> {
        let start = Some(self.replica.start(self.partition)).filter(|start| offset < *start);
        start.or_else(|| self.replica.state().shard.accepted_loss_end(self.partition, offset))
    }

    /// Returns the registered nodes that have a replica or are getting one, in the order in which to try them.
    fn sources(self, view: &ClusterView) -> Vec<NodeId> {
        let replicas =
            view.registry.shard(self.replica.shard).into_iter().flat_map(|row| row.replicas.iter().chain(&row.target));
        let nodes: BTreeSet<NodeId> = replicas.map(|replica| NodeId(replica.node)).collect();
        let mut nodes: Vec<NodeId> =
            nodes.into_iter().filter(|node| *node != view.me && view.registry.node(*node).is_some()).collect();
        nodes.insert(if self.trust == Trust::Any { 0 } else { nodes.len() }, view.me);
        nodes
    }

    async fn request(self, view: &ClusterView, node: NodeId, from: u64) -> Result<FetchedRange, MissingCause> {
        let shared = &self.replica.shared;
        let request = FetchRequest {
            group: RaftGroup::of(self.replica.shard).0,
            topic: self.partition.topic.0,
            partition: self.partition.index,
            base_offset: from,
            bytes: self.bytes_max as u64,
            is_range: true,
            ..FetchRequest::default()
        };
        if node == view.me {
            return source::read(&shared.storage, Some(self.replica), &request).await.map_err(unavailable);
        }
        if !view.usable(node) {
            return Err(MissingCause::Unavailable);
        }
        if view.registry.node(node).is_none_or(|record| record.level_max < Feature::RangeRepair.level()) {
            return Err(MissingCause::Incompatible);
        }

        let fetched = timeout(FETCH_TIMEOUT, fetch_range(&shared.links, node, request)).await;
        let range = fetched.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map_err(unavailable)?;
        shared.storage.metrics().fetched_bytes.inc_by(range.batches.iter().map(|batch| batch.len() as u64).sum());
        Ok(range)
    }

    /// Turns a node's batches into a piece, if this replica may use them.
    async fn adopt(
        self,
        range: FetchedRange,
        offsets: &Range<u64>,
        is_local: bool,
    ) -> Result<FoundPiece, MissingCause> {
        let source = match self.trust {
            Trust::Any => None,
            Trust::Compatible => Some(range.source.ok_or(MissingCause::Unproven)?),
        };
        let aborted = source.as_ref().map_or(&[][..], |source| &source.aborted);
        let piece = cut(range.batches, offsets, aborted).map_err(unavailable)?;
        if piece.next <= offsets.start {
            return Err(unavailable("the batches precede the requested offset"));
        }
        if let Some(source) = source.filter(|_| !is_local) {
            self.check_compatible(&source, offsets.start..piece.next).await?;
        }
        Ok(piece)
    }

    async fn check_compatible(self, source: &RangeSource, offsets: Range<u64>) -> Result<(), MissingCause> {
        // The source may have removed events because of entries that this replica has yet to apply.
        if offsets.start < source.contiguous_from {
            timeout(CATCH_UP_TIMEOUT, self.wait_until_applied(source.applied_index)).await.map_err(unavailable)?;
        }
        let theirs = CopyProgress {
            contiguous_from: source.contiguous_from,
            rewritten: source.rewritten_below,
            tombstones_below: source.tombstones_below,
            stable: source.stable_offset,
        };
        let local = source::progress(&self.replica.state().shard, self.partition);
        if local.accepts(&theirs, &offsets) { Ok(()) } else { Err(MissingCause::Incompatible) }
    }

    async fn wait_until_applied(self, index: u64) {
        while self.replica.state().shard.applied().is_none_or(|at| at.index < index) {
            sleep(CATCH_UP_POLL).await;
        }
    }
}

fn unavailable(error: impl std::fmt::Display) -> MissingCause {
    tracing::debug!(%error, "a replica did not supply a range");
    MissingCause::Unavailable
}

/// Verifies batches and reduces them to `offsets`. Omits those whose base offsets are in `aborted`.
fn cut(batches: Vec<Bytes>, offsets: &Range<u64>, aborted: &[u64]) -> Result<FoundPiece, BatchError> {
    let mut piece = FoundPiece { batches: Vec::new(), next: offsets.start };
    for batch in batches {
        let batch = Batch::parse(batch)?;
        batch.check_body()?;
        let whole = batch.header().base_offset..batch.header().end_offset();
        let kept = whole.start.max(piece.next)..whole.end.min(offsets.end);
        piece.next = piece.next.max(kept.end);

        if kept.is_empty() || aborted.binary_search(&whole.start).is_ok() {
            continue;
        }
        if kept == whole {
            piece.batches.push(batch.bytes().clone());
        } else {
            let indexes = (kept.start - whole.start) as u32..(kept.end - whole.start) as u32;
            piece.batches.extend(batch.parts(&[indexes])?);
        }
    }
    Ok(piece)
}

#[cfg(test)]
mod tests {
    use weft_batch::{Header, Limits, Packer, Stamp};
    use weft_proto::v1::Event;

    use super::*;

    /// Returns a batch of four events.
    fn batch(base_offset: u64) -> Bytes {
        let mut packer = Packer::new(Limits::default());
        for _ in 0..4 {
            packer.push(&Event { data: "data".into(), ..Event::default() }, 1).expect("it fits");
        }
        let batch = Batch::parse(packer.finish(None, None).expect("it has events")).expect("it is valid");
        let stamp = Stamp { topic: 1, partition: 0, base_offset, term: 1, raft_index: 1, log_time_ms: 1 };
        [batch.stamp(stamp), batch.body()].concat().into()
    }

    #[test]
    fn a_piece_has_only_the_requested_events_that_are_not_aborted() {
        for (offsets, events, next) in [(2..22, vec![2, 3, 20, 21], 22), (4..15, vec![], 15), (23..99, vec![23], 24)] {
            let piece = cut([0, 4, 20].map(batch).into(), &offsets, &[4]).expect("they are intact");
            let headers = piece.batches.iter().map(|batch| Header::read(batch).expect("it is valid"));
            assert_eq!((headers.flat_map(|it| it.base_offset..it.end_offset()).collect(), piece.next), (events, next));
        }
    }

    #[test]
    fn rejects_a_batch_with_any_flipped_bit() {
        for bit in 0..batch(0).len() * 8 {
            let mut bytes = batch(0).to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(cut(vec![bytes.into()], &(0..4), &[]).is_err(), "bit {bit}");
        }
    }
}
