//! Serves the Kafka groups of the shards that this node leads.
//!
//! Reads use the shard's state. All other requests go to the shard's coordinator task (`driver`), which starts only when a shard has
//! a group or a request for one.

mod driver;
mod metrics;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Semaphore, mpsc, oneshot};
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{Epoch, ShardId};
use weft_cluster_events::rejections;
use weft_cluster_kafka::group::coordinator_shard;
use weft_proto::internal::v1::kafka_group_request::Request;
use weft_proto::internal::v1::{
    KafkaGroupListing, KafkaGroupRequest, KafkaGroupResponse, KafkaListQuery, KafkaOffset, KafkaPeerRequest,
    KafkaPeerResponse, KafkaStamp,
};
use weft_proto::v1::{Error, ErrorCode};
use weft_telemetry::GaugeGuard;

pub(super) use metrics::KafkaGroupMetrics;

use super::ShardManager;
use super::replica::ShardReplica;
use driver::QueuedRequest;

/// Bytes of requests that a coordinator has not finished. Further requests wait.
const QUEUE_BYTES_MAX: usize = 16 << 20;
/// Requests that a coordinator has not finished, not counting joins and syncs that wait for other members.
const QUEUE_REQUESTS_MAX: usize = 4_096;
/// How long a join or sync waits before its sender has to repeat it. A rebalance can take minutes, and a link serves a limited number of
/// requests at a time.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long other requests wait before their sender has to repeat them.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A list of groups takes no further shard once it has this size, so that it fits into a frame.
const LIST_BYTES_MAX: usize = 4 << 20;

/// A replica's access to its coordinator task.
#[derive(Default)]
pub(super) struct CoordinatorSlot {
    running: Mutex<Option<CoordinatorHandle>>,
    /// A node never leads twice in one epoch, even after a restart, so stamps are unique.
    stamps: AtomicU64,
}

#[derive(Clone)]
struct CoordinatorHandle {
    epoch: Epoch,
    /// Bounded by `capacity`.
    requests: mpsc::UnboundedSender<QueuedRequest>,
    capacity: Arc<Semaphore>,
}

impl ShardManager {
    /// Serves a request for Kafka groups as a shard leader, within 10 s.
    ///
    /// Any request can be repeated safely. A join or sync that still waits gets an empty response, and must be repeated.
    pub async fn serve_kafka_groups(&self, request: KafkaPeerRequest) -> KafkaPeerResponse {
        let empty = KafkaPeerResponse::default;
        let response = match request {
            KafkaPeerRequest { group: Some(request), stamp, .. } => {
                self.kafka_group(request, stamp).await.map(|group| KafkaPeerResponse { group, ..empty() })
            }
            KafkaPeerRequest { stamp_shard: Some(shard), .. } => {
                self.kafka_stamp(ShardId(shard)).map(|stamp| KafkaPeerResponse { stamp: Some(stamp), ..empty() })
            }
            KafkaPeerRequest { list: Some(query), .. } => Ok(self.list_kafka_groups(query).await),
            _ => Err(rejections::invalid("the request for Kafka groups is empty")),
        };
        response.unwrap_or_else(|error| KafkaPeerResponse { error: Some(error), ..empty() })
    }

    /// Returns the groups and offsets of the shards that this node leads, without confirming its leadership.
    pub fn local_kafka_groups(&self) -> Vec<(KafkaGroupListing, Vec<KafkaOffset>)> {
        let replicas: Vec<_> = self.replicas().values().cloned().collect();
        let mut groups = Vec::new();
        for replica in replicas.iter().filter(|replica| replica.leadership().acting) {
            groups.extend(replica.state().shard.kafka_groups().list_with_offsets());
        }
        groups
    }

    async fn kafka_group(
        &self,
        request: KafkaGroupRequest,
        stamp: Option<KafkaStamp>,
    ) -> Result<Option<KafkaGroupResponse>, Error> {
        let shard = coordinator_shard(&self.inner.shared.view(), &request.namespace, &request.group);
        let replica = shard.and_then(|shard| self.replica(shard)).ok_or_else(|| rejections::elsewhere(None))?;
        let timeout = match request.request {
            Some(Request::Describe(parts)) => {
                replica.confirm().await?;
                let state = replica.state();
                return Ok(Some(state.shard.kafka_groups().describe(&request.namespace, &request.group, parts)));
            }
            Some(Request::Join(_) | Request::Sync(_)) => POLL_TIMEOUT,
            _ => REQUEST_TIMEOUT,
        };
        tokio::time::timeout(timeout, submit(&replica, request, stamp)).await.ok().transpose()
    }

    pub(super) fn kafka_stamp(&self, shard: ShardId) -> Result<KafkaStamp, Error> {
        let replica = self.replica(shard).ok_or_else(|| rejections::elsewhere(None))?;
        let epoch = replica.acting()?.epoch.0;
        Ok(KafkaStamp { epoch, sequence: replica.kafka_coordinator.stamps.fetch_add(1, Ordering::Relaxed) })
    }

    /// Lists the groups of those requested shards that this node leads.
    async fn list_kafka_groups(&self, query: KafkaListQuery) -> KafkaPeerResponse {
        let replicas = query.shards.iter().filter_map(|shard| self.replica(ShardId(*shard)));
        let led = replicas.map(|replica| async move { check_leadership(&replica).await.ok().map(|()| replica) });
        let mut response = KafkaPeerResponse::default();
        let mut bytes = 0;
        for replica in futures::future::join_all(led).await.into_iter().flatten() {
            if bytes >= LIST_BYTES_MAX {
                break;
            }
            let listings = listings(&replica, &query);
            bytes += listings.iter().map(Message::encoded_len).sum::<usize>();
            response.listings.extend(listings);
            response.shards.push(replica.shard.0);
        }
        response
    }
}

fn listings(replica: &ShardReplica, query: &KafkaListQuery) -> Vec<KafkaGroupListing> {
    if !query.with_offsets {
        return replica.state().shard.kafka_groups().list(query.namespace.as_deref());
    }
    let mut groups = replica.state().shard.kafka_groups().list_with_offsets();
    groups.retain(|(listing, _)| query.namespace.as_ref().is_none_or(|namespace| *namespace == listing.namespace));
    if query.omits_abandoned {
        let previous = replica.state().shard.log_time();
        let now = replica.log_time(previous);
        let state = replica.state();
        groups.retain(|(listing, _)| !state.shard.kafka_groups().is_abandoned(&listing.namespace, &listing.group, now));
    }
    let with_offsets = |(listing, mut offsets): (KafkaGroupListing, Vec<KafkaOffset>)| {
        offsets.iter_mut().for_each(|offset| offset.metadata.clear());
        KafkaGroupListing { offsets, ..listing }
    };
    groups.into_iter().map(with_offsets).collect()
}

/// Starts the coordinator if this node leads a shard that has groups, so that sessions and offsets expire even without requests.
pub(super) fn resume(replica: &Arc<ShardReplica>) {
    let has_groups = !replica.state().shard.kafka_groups().is_empty();
    if has_groups && let Ok(leadership) = replica.acting() {
        coordinator(replica, leadership.epoch);
    }
}

/// Returns the coordinator of this epoch or a later one, and starts it if necessary.
fn coordinator(replica: &Arc<ShardReplica>, epoch: Epoch) -> CoordinatorHandle {
    let mut running = replica.kafka_coordinator.running.lock();
    if let Some(handle) = running.as_ref().filter(|handle| handle.epoch >= epoch && !handle.requests.is_closed()) {
        return handle.clone();
    }
    let (requests, receiver) = mpsc::unbounded_channel();
    replica.spawn("kafka coordinator", driver::run(replica.clone(), epoch, receiver));
    running.insert(CoordinatorHandle { epoch, requests, capacity: Arc::new(Semaphore::new(QUEUE_BYTES_MAX)) }).clone()
}

async fn submit(
    replica: &Arc<ShardReplica>,
    request: KafkaGroupRequest,
    stamp: Option<KafkaStamp>,
) -> Result<KafkaGroupResponse, Error> {
    let coordinator = coordinator(replica, replica.acting()?.epoch);
    let interrupted = || error(ErrorCode::OutcomeUnknown, "the group's coordinator changed before it responded");
    let cost = request.encoded_len().clamp(QUEUE_BYTES_MAX / QUEUE_REQUESTS_MAX, QUEUE_BYTES_MAX);
    let counted = GaugeGuard::new(replica.shared.metrics.kafka_groups.queued_requests.clone());
    let permit = coordinator.capacity.acquire_many_owned(cost as u32).await.map_err(|_| interrupted())?;
    let (reply, response) = oneshot::channel();
    let queued = QueuedRequest { request, stamp, reply, reservation: (permit, counted) };
    coordinator.requests.send(queued).map_err(|_| rejections::elsewhere(None))?;
    response.await.unwrap_or_else(|_| Err(interrupted()))
}

/// Checks that this node led the shard until recently. Unlike a read point, this does not wake a healthy quiescent shard.
pub(super) async fn check_leadership(replica: &ShardReplica) -> Result<(), Error> {
    replica.acting()?;
    let view = replica.shared.view();
    let reachable = view.replicas_of(replica.shard).filter(|node| view.usable(*node)).count();
    let has_majority = reachable * 2 > view.replicas_of(replica.shard).count();
    if has_majority && replica.group().is_some_and(|group| group.has_recent_quorum()) {
        return Ok(());
    }
    replica.confirm().await.map(drop)
}
