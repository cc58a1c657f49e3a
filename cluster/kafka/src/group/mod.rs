//! Consumer groups of Kafka clients, with Kafka's classic protocol (`join`) or its consumer protocol (`consumer`).
//!
//! A group belongs to the shard that its name hashes to. The shard's replicated state holds the group's membership and committed
//! offsets ([`GroupStore`]). The shard leader runs a [`Coordinator`], which adds what need not survive a failover: timers and waiting
//! requests.
//!
//! Every change of membership is replicated before a client can see it. A new leader therefore continues even a rebalance in
//! progress, and a generation number never has two meanings.

mod active;
mod consumer;
mod coordinator;
mod eviction;
mod join;
mod leader_watch;
mod limits;
mod membership;
mod offsets;
mod store;

use weft_cluster_base::hashing::shard_of_hash;
use weft_cluster_base::ids::ShardId;
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::{KafkaGroupError, KafkaGroupResponse};
use xxhash_rust::xxh3::xxh3_64;

pub use consumer::{AWAY_EPOCH, JOIN_EPOCH, reports_change};
pub use coordinator::{Coordinator, CoordinatorEffects, RequestId};
pub use limits::{
    CONSUMER_SESSION_TIMEOUT_MS, GROUP_ID_BYTES_MAX, HEARTBEAT_INTERVAL_MS, MEMBERS_BYTES_MAX, MEMBERS_MAX,
    OFFSET_METADATA_BYTES_MAX, OFFSETS_BYTES_MAX, OFFSETS_RETENTION_MS, SESSION_TIMEOUTS_MS,
};
pub use store::GroupStore;

/// The protocol type of consumers, as opposed to Kafka Connect workers, for example.
const CONSUMER_PROTOCOL_TYPE: &str = "consumer";

/// Identifies a group in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey {
    namespace: String,
    group: String,
}

/// Returns the shard whose leader coordinates a group, or `None` before the cluster is bootstrapped.
pub fn coordinator_shard(view: &ClusterView, namespace: &str, group: &str) -> Option<ShardId> {
    let shards = view.registry.shards_total();
    (shards > 0).then(|| shard_of_group(namespace, group, shards))
}

/// Stored groups depend on this hash, so it must never change. A namespace contains no zero byte.
fn shard_of_group(namespace: &str, group: &str, shards: u32) -> ShardId {
    shard_of_hash(xxh3_64(&[namespace.as_bytes(), &[0], group.as_bytes()].concat()), shards)
}

/// Returns a response that has only an error code.
pub fn response_with(error: KafkaGroupError) -> KafkaGroupResponse {
    KafkaGroupResponse { error: error.into(), ..KafkaGroupResponse::default() }
}

#[cfg(test)]
mod tests;
