//! Stateless reads, for clients that keep their own position: batches, waits for new events, and offsets.

mod batches;
mod offsets;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all, select_all};
use tokio::sync::Notify;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{PartitionId, ShardId, TopicId};
use weft_cluster_events::rejections;
use weft_proto::internal::v1::{PartitionQuery, PartitionRead, ReadMode, ReadQuery, ReadResponse};
use weft_proto::v1::{Error, ErrorCode};

use super::ShardManager;
use super::follower_read::FollowerRead;
use super::replica::ShardReplica;

/// Maximum uncompressed bytes of the batches in one response, unless it has a single batch.
pub const READ_BYTES_MAX: u64 = 8 << 20;
/// Maximum partitions in one query. Their results and the batches fit in one frame between nodes.
pub const READ_PARTITIONS_MAX: usize = 4_096;

/// A partition's offsets in the applied state.
#[derive(Clone, Copy)]
struct OffsetBounds {
    start: u64,
    /// The first offset that is not in a gap.
    first: u64,
    end: u64,
    /// The stable offset, if Kafka transactions use the partition.
    stable: Option<u64>,
    /// The offset that the next event gets. A reader from an earlier history can be between `end` and this offset.
    next: u64,
    /// No event is missing from this offset on.
    whole_from: u64,
}

/// A partition of a query, in a shard that this node leads or may serve as a follower.
struct ServedPartition {
    replica: Arc<ShardReplica>,
    id: PartitionId,
    follower: Option<FollowerRead>,
}

impl ShardManager {
    /// Runs a query. Each partition succeeds or fails separately, with `NOT_OWNER`, `NOT_READY`,
    /// `UNKNOWN_TOPIC` or `CORRUPT`. Dropping the future releases everything that the query holds.
    pub fn read(&self, query: ReadQuery) -> BoxFuture<'_, ReadResponse> {
        Box::pin(async move {
            let results = match query.mode() {
                ReadMode::Batches => self.read_batches(&query).await,
                ReadMode::Offsets => self.read_offsets(&query.partitions).await,
                ReadMode::Wait => match self.wait_for_events(&query.partitions, query.allows_follower).await {
                    None if query.allows_follower => vec![Err(rejections::elsewhere(None))],
                    _ => Vec::new(),
                },
                ReadMode::Unspecified => {
                    vec![Err(rejections::invalid("the mode of a read query is unknown")); query.partitions.len()]
                }
            };
            let failed = |error| PartitionRead { error: Some(error), ..PartitionRead::default() };
            ReadResponse { partitions: results.into_iter().map(|result| result.unwrap_or_else(failed)).collect() }
        })
    }

    /// Resolves when a partition has events from its offset on, is deleted, or changes its leader. Involves no other replica, so
    /// quiescent shards stay quiescent.
    async fn wait_for_events(&self, queries: &[PartitionQuery], allows_follower: bool) -> Option<()> {
        let notify = Arc::new(Notify::new());
        let mut partitions = Vec::with_capacity(queries.len());
        let mut shards = BTreeMap::new();
        for query in queries {
            let partition = self.served_partition(query, allows_follower).ok()?;
            // Listening allocates state for the partition, so it must exist.
            partition.bounds().ok()?;
            let reader = partition.replica.listen(partition.id, &notify);
            let replica = partition.replica.clone();
            shards.entry(replica.shard).or_insert_with(|| match partition.follower {
                Some(_) => async move { replica.until_unreadable().await }.boxed(),
                None => replica.deposed().boxed(),
            });
            partitions.push((partition, *query, reader));
        }

        let has_news = |(partition, query, _): &(ServedPartition, PartitionQuery, _)| {
            partition.readable_end(query) > query.offset || partition.bounds().is_err()
        };
        let news = async {
            while !partitions.iter().any(has_news) {
                notify.notified().await;
            }
        };
        select_all(shards.into_values().chain([news.boxed()])).await;
        Some(())
    }

    fn served_partition(&self, query: &PartitionQuery, allows_follower: bool) -> Result<ServedPartition, Error> {
        let id = PartitionId { topic: TopicId(query.topic), index: query.partition };
        let replica = self.replica_of(id)?;
        let follower = match replica.acting() {
            Ok(_) => None,
            Err(_) if allows_follower => Some(FollowerRead::begin(&replica)?),
            Err(error) => return Err(error),
        };
        Ok(ServedPartition { replica, id, follower })
    }
}

impl ShardReplica {
    /// Resolves when this node does not lead the shard.
    async fn deposed(self: Arc<Self>) {
        let Some(mut leaderships) = self.leaderships() else { return };
        let deposed = async { leaderships.wait_for(|leadership| !leadership.acting).await.is_ok() };
        self.gone.run_until_cancelled(deposed).await;
    }
}

impl ServedPartition {
    fn bounds(&self) -> Result<OffsetBounds, Error> {
        let id = self.id;
        let state = self.replica.state();
        match state.shard.partition(id) {
            Some(partition) => Ok(OffsetBounds {
                start: partition.start().0,
                first: partition.first_offset().0,
                end: partition.visible_end().0,
                stable: partition.reported_stable_offset(),
                next: partition.next_offset().0,
                whole_from: partition.contiguous_from().0,
            }),
            None if state.shard.dropped(id.topic) => {
                Err(error(ErrorCode::UnknownTopic, format!("topic {} was deleted", id.topic)))
            }
            None => Err(error(ErrorCode::NotReady, format!("the shard does not have partition {id} yet"))),
        }
    }

    /// Returns the offset up to which a query may read.
    fn readable_end(&self, query: &PartitionQuery) -> u64 {
        if query.is_committed_only { self.replica.stable_end(self.id) } else { self.replica.end(self.id) }
    }

    fn unreadable(&self, cause: &io::Error) -> Error {
        crate::repair::unreadable(self.id, cause)
    }
}

/// Confirms the leadership of the partitions' shards concurrently, once per shard. Returns the shards that a quorum confirmed.
async fn confirm_shards(partitions: Vec<&ServedPartition>) -> BTreeSet<ShardId> {
    let replicas: BTreeMap<_, _> = partitions.iter().map(|it| (it.replica.shard, it.replica.clone())).collect();
    let confirm = |replica: Arc<ShardReplica>| async move { replica.confirm().await.ok().map(|_| replica.shard) };
    let confirmations: Vec<_> = replicas.into_values().map(confirm).collect();
    join_all(confirmations).await.into_iter().flatten().collect()
}
