//! Forwards stateless reads to shard leaders, or to followers in this zone.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all, select_all};
use prost::Message;
use tokio::time::{sleep, timeout};
use weft_cluster_base::ids::{NodeId, PartitionId, TopicId};
use weft_cluster_events::read_replica::near_follower;
use weft_cluster_events::rejections::no_owner;
use weft_cluster_registry::view::ClusterView;
use weft_link::{Lane, LinkStream};
use weft_proto::internal::v1::deliver_request::Frame;
use weft_proto::internal::v1::{DeliverRequest, PartitionQuery, PartitionRead, ReadMode, ReadQuery, ReadResponse};
use weft_proto::v1::Error;
use weft_shard::{READ_BYTES_MAX, READ_PARTITIONS_MAX};
use weft_telemetry::GaugeGuard;

use super::Forwarder;

/// How long a leader may take to read. A query to a leader that stops responding to pings ends much earlier.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum waits at other nodes. Each occupies one of the 4,096 streams of a link, which other traffic also needs.
const REMOTE_POLLS_MAX: i64 = 1_024;
/// Replaces a wait that cannot be placed at a leader.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Selects the replicas that serve a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadSource {
    Leader,
    /// An in-sync replica in this node's zone, or else the leader. Its start and end offsets can be behind the leader's.
    Nearest,
}

/// The partitions of a query that one node serves.
struct NodeQuery {
    node: NodeId,
    source: ReadSource,
    allows_follower: bool,
    /// The partitions' positions in the whole query.
    positions: Vec<usize>,
    partitions: Vec<PartitionQuery>,
}

impl Forwarder {
    /// Reads committed batches from each partition's offset on, and returns one result for each partition. The leader serves
    /// what a follower fails to. Nothing else is retried.
    ///
    /// The nodes share `bytes_max` (uncompressed, at most [`READ_BYTES_MAX`]), and each serves its partitions in order. A node's
    /// first batch may exceed the limits.
    pub async fn read_batches(
        &self,
        partitions: &[PartitionQuery],
        bytes_max: u64,
        source: ReadSource,
    ) -> Vec<Result<PartitionRead, Error>> {
        let bytes_max = bytes_max.min(READ_BYTES_MAX);
        let queries = by_node(&self.view(), partitions, source);
        let mut reads = self.query_nodes(ReadMode::Batches, partitions, &queries, bytes_max).await;

        let at_followers = queries.iter().filter(|query| query.allows_follower).flat_map(|query| &query.positions);
        let failed: Vec<usize> = at_followers.copied().filter(|position| reads[*position].is_err()).collect();
        if !failed.is_empty() {
            self.inner.metrics.follower_fallbacks.inc();
            let again: Vec<PartitionQuery> = failed.iter().map(|position| partitions[*position]).collect();
            let queries = by_node(&self.view(), &again, ReadSource::Leader);
            let share = bytes_max * again.len() as u64 / partitions.len() as u64;
            let results = self.query_nodes(ReadMode::Batches, &again, &queries, share).await;
            for (position, read) in failed.into_iter().zip(results) {
                reads[position] = read;
            }
        }
        reads
    }

    /// Returns each partition's start and end offsets, and the event that its `time_ms` selects. The results reflect all commits
    /// before the call. Does not retry.
    pub fn read_offsets<'a>(
        &'a self,
        partitions: &'a [PartitionQuery],
    ) -> BoxFuture<'a, Vec<Result<PartitionRead, Error>>> {
        Box::pin(async move {
            let queries = by_node(&self.view(), partitions, ReadSource::Leader);
            self.query_nodes(ReadMode::Offsets, partitions, &queries, 0).await
        })
    }

    /// Resolves when a partition has events from its offset on, is deleted, or changes its leader. It can also resolve early, but
    /// not in a busy loop. Dropping the future cancels the wait on all nodes.
    pub async fn wait_for_events(&self, partitions: &[PartitionQuery], source: ReadSource) {
        let queries = by_node(&self.view(), partitions, source);
        let has_all_leaders = queries.iter().map(|query| query.partitions.len()).sum::<usize>() == partitions.len();
        let mut waits: Vec<_> = queries.iter().map(|query| self.wait_at(query).boxed()).collect();
        if waits.is_empty() || !has_all_leaders {
            waits.push(sleep(POLL_INTERVAL).boxed());
        }
        select_all(waits).await;
    }

    async fn wait_at(&self, query: &NodeQuery) {
        let polls = &self.inner.metrics.remote_polls;
        let is_remote = query.node != self.inner.links.me().id;
        if is_remote && polls.get() >= REMOTE_POLLS_MAX {
            return sleep(POLL_INTERVAL).await;
        }
        let counted = is_remote.then(|| GaugeGuard::new(polls));
        let response = self.query_node(query, ReadMode::Wait, 0).await;
        drop(counted);
        if response.is_none_or(|response| !response.partitions.is_empty()) && query.is_current(&self.view()) {
            sleep(POLL_INTERVAL).await;
        }
    }

    fn query_nodes<'a>(
        &'a self,
        mode: ReadMode,
        partitions: &'a [PartitionQuery],
        queries: &'a [NodeQuery],
        bytes_max: u64,
    ) -> BoxFuture<'a, Vec<Result<PartitionRead, Error>>> {
        Box::pin(async move {
            let mut attempts = Vec::with_capacity(queries.len());
            for query in queries {
                let share = bytes_max * query.partitions.len() as u64 / partitions.len() as u64;
                attempts.push(timeout(READ_TIMEOUT, self.query_node(query, mode, share)));
            }
            let responses = join_all(attempts).await;

            let mut reads = vec![None; partitions.len()];
            for (query, response) in queries.iter().zip(responses) {
                let response = response.ok().flatten().unwrap_or_default();
                for (position, read) in query.positions.iter().zip(response.partitions) {
                    reads[*position] = Some(read);
                }
            }
            let result = |(read, query): (Option<PartitionRead>, &PartitionQuery)| {
                let mut read = read.ok_or_else(|| no_owner(partition_id(query)))?;
                read.error.take().map_or(Ok(read), Err)
            };
            reads.into_iter().zip(partitions).map(result).collect()
        })
    }

    /// Returns `None` if the node cannot be reached or is replaced.
    async fn query_node(&self, query: &NodeQuery, mode: ReadMode, bytes_max: u64) -> Option<ReadResponse> {
        let request = ReadQuery {
            mode: mode.into(),
            partitions: query.partitions.clone(),
            bytes_max,
            allows_follower: query.allows_follower,
        };
        let response = match query.node == self.inner.links.me().id {
            true => self.inner.shards.read(request).map(Some).boxed(),
            false => self.query_peer(query.node, request).boxed(),
        };
        // A read reports a single shard that has moved as an error of its partitions, and still serves the others.
        let is_obsolete = |view: &ClusterView| match mode {
            ReadMode::Wait => !query.is_current(view),
            _ => !view.usable(query.node),
        };
        let mut view = self.inner.view.clone();
        let obsolete = async { view.wait_for(|view| is_obsolete(view)).await.is_ok() };
        tokio::select! {
            biased;
            response = response => response,
            _ = obsolete => None,
        }
    }

    async fn query_peer(&self, node: NodeId, query: ReadQuery) -> Option<ReadResponse> {
        let LinkStream { mut send, mut receive } = self.inner.links.open(node, Lane::Deliver).await.ok()?;
        let request = DeliverRequest { frame: Some(Frame::Read(query)) }.encode_to_vec();
        send.send(vec![request.into()]).await.ok()?;
        // The stream stays open until the response arrives, because ending it cancels the query.
        let response = receive.next().await.ok()??;
        ReadResponse::decode(response).ok()
    }
}

impl NodeQuery {
    fn is_current(&self, view: &ClusterView) -> bool {
        self.partitions
            .iter()
            .all(|query| node_for(view, query, self.source) == Some((self.node, self.allows_follower)))
    }
}

/// Splits a query by node, in order. Omits partitions that have no leader.
fn by_node(view: &ClusterView, partitions: &[PartitionQuery], source: ReadSource) -> Vec<NodeQuery> {
    let mut positions = BTreeMap::<(NodeId, bool), Vec<usize>>::new();
    for (position, query) in partitions.iter().enumerate() {
        if let Some(target) = node_for(view, query, source) {
            positions.entry(target).or_default().push(position);
        }
    }
    let mut queries = Vec::new();
    for ((node, allows_follower), positions) in positions {
        for positions in positions.chunks(READ_PARTITIONS_MAX) {
            let partitions = positions.iter().map(|position| partitions[*position]).collect();
            queries.push(NodeQuery { node, source, allows_follower, positions: positions.to_vec(), partitions });
        }
    }
    queries
}

/// Returns the node that serves a partition, and whether it is a follower.
fn node_for(view: &ClusterView, query: &PartitionQuery, source: ReadSource) -> Option<(NodeId, bool)> {
    let shard = view.shard_of(partition_id(query))?;
    if source == ReadSource::Nearest
        && let Some(follower) = near_follower(view, shard)
    {
        return Some((follower, true));
    }
    view.owner_of_shard(shard).map(|owner| (owner.node, false))
}

fn partition_id(query: &PartitionQuery) -> PartitionId {
    PartitionId { topic: TopicId(query.topic), index: query.partition }
}
