//! A single attempt to send a batch to one node.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{Millis, NodeId, PartitionId};
use weft_cluster_events::forward::Redirect;
use weft_cluster_events::rejections;
use weft_cluster_events::shard::Appended;
use weft_cluster_registry::view::Owner;
use weft_host::BoxFuture;
use weft_proto::internal::v1::{
    ForwardAppend, PartitionRef, PartitionStat, PartitionStats, Sequencing, Skipped, control_request, control_response,
};
use weft_proto::v1::{Ack, Condition, Error};

use super::Forwarder;

/// Whose batches they are, and whom they are to wait for.
pub(super) struct Origin {
    pub(super) caller: Caller,
    /// With HANDLED: ids of groups; none: all.
    pub(super) groups: Vec<u32>,
}

/// The optional parts of an append, which require feature level 3.
#[derive(Clone, Debug, Default)]
pub(crate) struct AppendOptions {
    /// The events that use a sequence number but are not stored. A receipt replaces this with the shard's record, which
    /// differs if a condition failed or if the batch was validated differently when it was first sent.
    pub(crate) skipped: Option<Box<Skipped>>,
    pub(crate) condition: Option<Condition>,
    pub(crate) sequencing: Sequencing,
}

/// A batch on its way to a node.
pub(super) struct Attempt {
    /// The node asked; `None`: there was no one to ask.
    pub(super) node: Option<NodeId>,
    /// The owner that the view shows.
    pub(super) owner: Option<Owner>,
    pub(super) answer: BoxFuture<'static, Result<Appended, Error>>,
}

impl Forwarder {
    /// Sends a batch to the owner, or to whom `redirect` names while the view has not changed since.
    /// Returns the node asked, the owner that the view shows, and the future of the answer. Batches come to an owner
    /// in the order of the calls.
    pub(super) fn attempt(
        &self,
        origin: &Origin,
        partition: PartitionId,
        (packed, options): (Bytes, AppendOptions),
        ack: Ack,
        timeout: Duration,
        redirect: Option<Redirect>,
    ) -> Attempt {
        let view = self.view();
        let owner = view.owner_of(partition);
        let redirect = redirect.filter(|redirect| redirect.believed == owner && view.usable(redirect.to));
        let node = redirect.map(|redirect| redirect.to).or(owner.map(|owner| owner.node));
        let shard = view.shard_of(partition);
        if let Some(shard) = shard.filter(|shard| !view.majority_has_room(*shard)) {
            // Its owner would say so too, but one that stood still while its disk filled may not, or be none any more.
            let answer = Box::pin(std::future::ready(Err(rejections::disk_full(&view, shard))));
            return Attempt { node: None, owner, answer };
        }
        let (Some(node), Some(shard)) = (node, shard) else {
            let error = match view.owner_out_of_reach(partition) {
                Some(owner) => rejections::out_of_reach(&view.name_of(owner)),
                None => rejections::no_owner(partition),
            };
            let answer = Box::pin(std::future::ready(Err(error)));
            return Attempt { node: None, owner, answer };
        };
        let mut append = ForwardAppend {
            shard: shard.0,
            epoch: 0,
            topic: partition.topic.0,
            partition: partition.index,
            ack: ack.into(),
            packed,
            caller: None,
            groups: origin.groups.clone(),
            more: Vec::new(),
            skipped: options.skipped.map(|skipped| *skipped),
            condition: options.condition,
            sequencing: options.sequencing.into(),
        };
        if node == view.me {
            self.inner.metrics.local.inc();
            // Queued now, in the order of the calls.
            let outcome = tokio::time::timeout(timeout, self.inner.shards.append(&origin.caller, append));
            let late = |_| Err(rejections::outcome_unknown("the request to the shard leader timed out"));
            let answer = async move { outcome.await.unwrap_or_else(late) };
            return Attempt { node: Some(node), owner, answer: Box::pin(answer) };
        }
        self.inner.metrics.remote.inc();
        append.caller = origin.caller.to_wire();
        Attempt { node: Some(node), owner, answer: Box::pin(self.inner.frames.send(node, append, timeout)) }
    }

    /// Returns offsets, sizes and cursors of partitions, reflecting all commits before the call. Omits partitions whose leader did not
    /// respond or could not confirm its leadership. With `since`, also returns the first offset stored at or after that time.
    pub async fn stats(
        &self,
        caller: &Caller,
        partitions: &[PartitionId],
        since: Option<Millis>,
        timeout: Duration,
    ) -> Vec<PartitionStat> {
        let owners = self.by_owner(partitions).into_iter();
        let ask = owners.map(|(node, partitions)| self.stats_of(caller, node, partitions, since, timeout));
        futures::future::join_all(ask).await.into_iter().flatten().collect()
    }

    /// Returns only the sizes of partitions in bytes, which is cheap. Omits partitions whose leader did not respond.
    pub async fn sizes(&self, caller: &Caller, partitions: &[PartitionId], timeout: Duration) -> Vec<PartitionStat> {
        let ask = self.by_owner(partitions).into_iter().map(|(node, partitions)| async move {
            if node == self.inner.links.me().id {
                return self.inner.shards.sizes(&partitions);
            }
            let asked = PartitionStats { sizes: true, ..PartitionStats::default() };
            self.ask_stats(caller, (node, &partitions), asked, timeout).await
        });
        futures::future::join_all(ask).await.into_iter().flatten().collect()
    }

    /// Returns end offsets and group cursors without waking quiescent shards. Omits partitions whose leader did not respond
    /// or is too old to support the request.
    pub async fn progress(&self, caller: &Caller, partitions: &[PartitionId], timeout: Duration) -> Vec<PartitionStat> {
        let requests = self.by_owner(partitions).into_iter().map(|(node, partitions)| async move {
            if node == self.inner.links.me().id {
                return self.inner.shards.progress(&partitions);
            }
            let request = PartitionStats { sizes: true, progress: true, ..PartitionStats::default() };
            self.ask_stats(caller, (node, &partitions), request, timeout).await
        });
        futures::future::join_all(requests).await.into_iter().flatten().filter(|stat| stat.epoch > 0).collect()
    }

    fn by_owner(&self, partitions: &[PartitionId]) -> BTreeMap<NodeId, Vec<PartitionId>> {
        let view = self.view();
        let mut by_owner = BTreeMap::<NodeId, Vec<PartitionId>>::new();
        for partition in partitions {
            if let Some(owner) = view.owner_of(*partition) {
                by_owner.entry(owner.node).or_default().push(*partition);
            }
        }
        by_owner
    }

    async fn stats_of(
        &self,
        caller: &Caller,
        node: NodeId,
        partitions: Vec<PartitionId>,
        since: Option<Millis>,
        timeout: Duration,
    ) -> Vec<PartitionStat> {
        if node == self.inner.links.me().id {
            // Too late is as good as no answer, as it is from another node.
            return tokio::time::timeout(timeout, self.inner.shards.stats(caller, &partitions, since))
                .await
                .unwrap_or_default();
        }
        let asked = PartitionStats { since_ms: since.map(|since| since.0), ..PartitionStats::default() };
        self.ask_stats(caller, (node, &partitions), asked, timeout).await
    }

    /// Asks another node for what `asked` says of these partitions.
    async fn ask_stats(
        &self,
        caller: &Caller,
        (node, partitions): (NodeId, &[PartitionId]),
        asked: PartitionStats,
        timeout: Duration,
    ) -> Vec<PartitionStat> {
        let partitions = partitions.iter().map(|id| PartitionRef { topic: id.topic.0, partition: id.index }).collect();
        let asked = PartitionStats { partitions, caller: caller.to_wire(), ..asked };
        let request = control_request::Request::PartitionStats(asked);
        match self.inner.links.ask(node, request, timeout).await {
            Ok(Some(control_response::Response::PartitionStats(answer))) => answer.stats,
            _ => Vec::new(),
        }
    }
}
