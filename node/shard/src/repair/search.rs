//! Searches a shard's replicas for a usable copy of an offset range.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use weft_cluster_base::ids::{NodeId, PartitionId, RaftGroup};
use weft_cluster_events::range_piece::{FoundPiece, cut};
use weft_cluster_events::shard::State;
use weft_cluster_membership::range_repair::{CopyProgress, MissingCause, MissingRange};
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::{FetchRequest, FetchedRange, RangeSource};

use super::source;
use crate::fetch::{IncomingSnapshot, fetch_range};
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
    /// Like `Compatible`, as if this replica had compacted up to this offset. The caller must have taken all earlier events of the
    /// partition with the same trust.
    CompactedTo(u64),
    /// Like `Compatible`, as if this replica had never compacted. The caller must have taken all later tombstones with the same trust.
    Uncompacted,
}

/// The parameters of a search in one partition.
#[derive(Clone, Copy)]
pub(super) struct RangeSearch<'a> {
    pub(super) replica: &'a ShardReplica,
    pub(super) partition: PartitionId,
    pub(super) trust: Trust,
    pub(super) bytes_max: usize,
    /// If set, the events are for this snapshot, and must agree with its state instead of the replica's.
    pub(super) snapshot: Option<IncomingSnapshot<'a>>,
}

impl<'a> RangeSearch<'a> {
    pub(super) fn compatible(replica: &'a ShardReplica, partition: PartitionId, bytes_max: usize) -> Self {
        RangeSearch { replica, partition, trust: Trust::Compatible, bytes_max, snapshot: None }
    }

    /// Returns the next piece of `offsets`, or the offsets at their start that no replica supplies. Either covers at least one offset.
    pub(super) async fn find(self, offsets: Range<u64>) -> Result<FoundPiece, MissingRange> {
        if let Some(next) = self.with_state(|state| state.deleted_end(self.partition, offsets.start)) {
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
                Ok(range) => self.adopt(range, &offsets, node).await,
                Err(cause) => Err(cause),
            };
            match piece {
                Ok(piece) => return Ok(piece),
                Err(cause) => missing.cause = missing.cause.max(cause),
            }
        }

        let next = self.with_state(|state| state.delayed().first_needed(self.partition, missing.offsets.clone()));
        if next > offsets.start && missing.is_lost() {
            return Ok(FoundPiece { batches: Vec::new(), next });
        }
        Err(missing)
    }

    fn with_state<T>(self, read: impl FnOnce(&State) -> T) -> T {
        match self.snapshot {
            Some(snapshot) => read(snapshot.state),
            None => read(&self.replica.state().shard),
        }
    }

    /// Returns the registered nodes that have a replica or are getting one, in the order in which to try them.
    fn sources(self, view: &ClusterView) -> Vec<NodeId> {
        let replicas =
            view.registry.shard(self.replica.shard).into_iter().flat_map(|row| row.replicas.iter().chain(&row.target));
        let nodes: BTreeSet<NodeId> = replicas.map(|replica| NodeId(replica.node)).collect();
        let mut nodes: Vec<NodeId> =
            nodes.into_iter().filter(|node| *node != view.me && view.registry.node(*node).is_some()).collect();
        let zone_of = |node| view.registry.node(node).map(|record| &record.zone);
        nodes.sort_by_key(|node| zone_of(*node) != zone_of(view.me));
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

        let fetched = timeout(FETCH_TIMEOUT, fetch_range(shared, node, request)).await;
        fetched.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map_err(unavailable)
    }

    /// Turns a node's batches into a piece, if this replica may use them.
    async fn adopt(self, range: FetchedRange, offsets: &Range<u64>, node: NodeId) -> Result<FoundPiece, MissingCause> {
        let source = match self.trust {
            Trust::Any => None,
            Trust::Compatible | Trust::CompactedTo(_) | Trust::Uncompacted => {
                Some(range.source.ok_or(MissingCause::Unproven)?)
            }
        };
        let aborted = source.as_ref().map_or(&[][..], |source| &source.aborted);
        let piece = cut(range.batches, offsets, aborted).map_err(unavailable)?;
        if piece.next <= offsets.start {
            return Err(unavailable("the batches precede the requested offset"));
        }
        if let Some(source) = source.filter(|source| !self.is_own_copy(node, source)) {
            self.check_compatible(&source, offsets.start..piece.next).await?;
        }
        Ok(piece)
    }

    /// Whether the state describes this very copy.
    fn is_own_copy(self, node: NodeId, source: &RangeSource) -> bool {
        let Some(snapshot) = self.snapshot else {
            return node == self.replica.shared.me() && self.trust == Trust::Compatible;
        };
        node == snapshot.leader && source.rewritten_below == source::progress(snapshot.state, self.partition).rewritten
    }

    async fn check_compatible(self, source: &RangeSource, offsets: Range<u64>) -> Result<(), MissingCause> {
        // The source may have removed events because of entries that this replica has yet to apply. Before a snapshot is installed,
        // it cannot apply them.
        if offsets.start < source.contiguous_from && self.snapshot.is_none() {
            timeout(CATCH_UP_TIMEOUT, self.wait_until_applied(source.applied_index)).await.map_err(unavailable)?;
        }
        let theirs = CopyProgress {
            contiguous_from: source.contiguous_from,
            rewritten: source.rewritten_below,
            tombstones_below: source.tombstones_below,
            stable: source.stable_offset,
        };
        let mut local = self.with_state(|state| source::progress(state, self.partition));
        match self.trust {
            Trust::CompactedTo(offset) => local.rewritten = local.rewritten.max(offset),
            Trust::Uncompacted => local = CopyProgress { rewritten: 0, tombstones_below: 0, ..local },
            Trust::Any | Trust::Compatible => {}
        }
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
