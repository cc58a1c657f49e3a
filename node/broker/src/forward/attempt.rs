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
    BatchIds, ForwardAppend, PartitionRef, PartitionStat, PartitionStats, Sequencing, Skipped, control_request,
    control_response,
};
use weft_proto::v1::{Ack, Condition, Error, ErrorCode, Retry};

use super::Forwarder;
use super::mailbox::ResultSlot;

/// The publisher of a batch, and the consumer groups that it waits for.
pub(super) struct Origin {
    pub(super) caller: Caller,
    /// The IDs of the groups to wait for with HANDLED. Empty means all groups.
    pub(super) groups: Vec<u32>,
}

/// The optional parts of an append.
#[derive(Clone, Debug, Default)]
pub(crate) struct AppendOptions {
    /// The events that use a sequence number but are not stored. A receipt replaces this with the shard's record, which
    /// differs if a condition failed or if the batch was validated differently when it was first sent.
    pub(crate) skipped: Option<Box<Skipped>>,
    pub(crate) condition: Option<Condition>,
    pub(crate) sequencing: Sequencing,
    /// The batch must not be sent to another node.
    pub(crate) is_local: bool,
    /// All events are stored, even if their IDs repeat.
    pub(crate) keeps_duplicates: bool,
}

/// A batch in flight to a node.
pub(super) struct Attempt {
    /// The node that the batch was sent to, or `None` if the attempt failed without sending it.
    pub(super) node: Option<NodeId>,
    /// The shard leader according to the view.
    pub(super) owner: Option<Owner>,
    /// The result, unless the batch was sent to another node. That node's result goes to the attempt's slot.
    pub(super) response: Option<BoxFuture<'static, Result<Appended, Error>>>,
}

impl Forwarder {
    /// Sends a batch to its shard leader, or to the node in `redirect` if the view still shows the leader that it
    /// showed at the time of the redirect. Batches reach a leader in call order.
    pub(super) fn attempt(
        &self,
        origin: &Origin,
        (partition, slot): (PartitionId, impl FnOnce() -> ResultSlot),
        (packed, ids, options): (Bytes, Option<BatchIds>, AppendOptions),
        ack: Ack,
        timeout: Duration,
        redirect: Option<Redirect>,
    ) -> Attempt {
        let view = self.view();
        let owner = view.owner_of(partition);
        let redirect = redirect.filter(|redirect| redirect.view_owner == owner && view.usable(redirect.to));
        let node = redirect.map(|redirect| redirect.to).or(owner.map(|owner| owner.node));
        let shard = view.shard_of(partition);
        if let Err(error) = view.check_not_isolated() {
            return Attempt { node: None, owner, response: Some(Box::pin(std::future::ready(Err(error)))) };
        }
        if let Some(shard) = shard.filter(|shard| !view.majority_has_disk_space(*shard)) {
            // Reject locally, because a leader that stalled while its disk filled may not respond, or may have lost its
            // leadership.
            let response = Box::pin(std::future::ready(Err(rejections::disk_full(&view, shard))));
            return Attempt { node: None, owner, response: Some(response) };
        }
        let (Some(node), Some(shard)) = (node, shard) else {
            let error = match view.owner_out_of_reach(partition) {
                Some(owner) => rejections::out_of_reach(&view.name_of(owner)),
                None => rejections::no_owner(partition),
            };
            let response = Box::pin(std::future::ready(Err(error)));
            return Attempt { node: None, owner, response: Some(response) };
        };
        if options.is_local && node != view.me {
            // Unlike NOT_OWNER, this code is not retried by the publisher.
            let error = weft_api::error(ErrorCode::StaleEpoch, "this node no longer leads the partition");
            let response = Box::pin(std::future::ready(Err(Error { retry: Retry::Same.into(), ..error })));
            return Attempt { node: None, owner, response: Some(response) };
        }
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
            ids,
        };
        if node == view.me {
            self.inner.metrics.local.inc();
            // `append` queues the batch before its future is polled, which preserves call order.
            let outcome = tokio::time::timeout(timeout, self.inner.shards.append(&origin.caller, append));
            let timed_out = |_| Err(rejections::outcome_unknown("the request to the shard leader timed out"));
            let response = async move { outcome.await.unwrap_or_else(timed_out) };
            return Attempt { node: Some(node), owner, response: Some(Box::pin(response)) };
        }
        self.inner.metrics.remote.inc();
        append.caller = origin.caller.to_wire();
        self.inner.frames.send(node, append, timeout, slot());
        Attempt { node: Some(node), owner, response: None }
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
        let requests = owners.map(|(node, partitions)| self.stats_of(caller, node, partitions, since, timeout));
        futures::future::join_all(requests).await.into_iter().flatten().collect()
    }

    /// Returns only the sizes of partitions in bytes, which is cheap. Omits partitions whose leader did not respond.
    pub async fn sizes(&self, caller: &Caller, partitions: &[PartitionId], timeout: Duration) -> Vec<PartitionStat> {
        let requests = self.by_owner(partitions).into_iter().map(|(node, partitions)| async move {
            if node == self.inner.links.me().id {
                return self.inner.shards.sizes(&partitions);
            }
            let request = PartitionStats { sizes: true, ..PartitionStats::default() };
            self.remote_stats(caller, (node, &partitions), request, timeout).await
        });
        futures::future::join_all(requests).await.into_iter().flatten().collect()
    }

    /// Returns end offsets and group cursors without waking quiescent shards. Omits partitions whose leader did not respond
    /// or is too old to support the request.
    pub async fn progress(&self, caller: &Caller, partitions: &[PartitionId], timeout: Duration) -> Vec<PartitionStat> {
        let requests = self.by_owner(partitions).into_iter().map(|(node, partitions)| async move {
            if node == self.inner.links.me().id {
                return self.inner.shards.progress(&partitions);
            }
            let request = PartitionStats { sizes: true, progress: true, ..PartitionStats::default() };
            self.remote_stats(caller, (node, &partitions), request, timeout).await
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
            // Treat a local timeout like a missing response from another node.
            return tokio::time::timeout(timeout, self.inner.shards.stats(caller, &partitions, since))
                .await
                .unwrap_or_default();
        }
        let request = PartitionStats { since_ms: since.map(|since| since.0), ..PartitionStats::default() };
        self.remote_stats(caller, (node, &partitions), request, timeout).await
    }

    /// Requests the statistics of `partitions` from another node. `query` holds the other fields of the request.
    async fn remote_stats(
        &self,
        caller: &Caller,
        (node, partitions): (NodeId, &[PartitionId]),
        query: PartitionStats,
        timeout: Duration,
    ) -> Vec<PartitionStat> {
        let partitions = partitions.iter().map(|id| PartitionRef { topic: id.topic.0, partition: id.index }).collect();
        let query = PartitionStats { partitions, caller: caller.to_wire(), ..query };
        let request = control_request::Request::PartitionStats(query);
        match self.inner.links.control_request(node, request, timeout).await {
            Ok(Some(control_response::Response::PartitionStats(response))) => response.stats,
            _ => Vec::new(),
        }
    }
}
