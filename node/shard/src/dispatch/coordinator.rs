//! Serves and sends the requests for permits under a group's rate and concurrency limits.

use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{Epoch, GroupId, NodeId, PartitionId, TopicId};
use weft_cluster_events::delivery::Config;
use weft_cluster_events::permits::{Ledger, WARM_UP};
use weft_link::Lane;
use weft_proto::internal::v1::control_response::Response;
use weft_proto::internal::v1::{
    ControlResponse, DeliverReply, PermitRequest, PermitResponse, RatePermit, TimedCommands,
};
use weft_proto::v1::{Error, ErrorCode};

use crate::replica::ShardReplica;
use crate::{ShardManager, timer};

/// Shorter than the warm-up, so that a former coordinator's permits are never used after the next one has begun to grant.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The ledger of a group that this shard coordinates.
pub(super) struct GroupLedger {
    epoch: Epoch,
    ledger: Ledger,
    /// Notified of each report, which may have freed a permit.
    reports: watch::Sender<()>,
}

/// A ledger's response, the limits that it applied, and a receiver for the reports after it.
type Consultation = (PermitResponse, Config, watch::Receiver<()>);

/// Returns the partition whose leader coordinates the groups of the request's topic.
fn coordinating_partition(request: &PermitRequest) -> PartitionId {
    PartitionId { topic: TopicId(request.topic), index: 0 }
}

impl ShardManager {
    /// Grants permits to deliver events of a group with limits.
    ///
    /// # Errors
    ///
    /// `NOT_OWNER` if this node is not the group's coordinator, `NOT_READY` if its shard does not have the group, or
    /// `OUTCOME_UNKNOWN`.
    pub async fn grant_permits(&self, request: &PermitRequest) -> Result<PermitResponse, Error> {
        let replica = self.replica_of(coordinating_partition(request))?;
        let (mut response, mut config, mut reports) = consult_ledger(&replica, request, true)?;
        // A shard without deliveries has nothing more to report, so its request can wait here for the next free permit.
        if request.wanted > 0 && request.in_flight == 0 && config.rate.is_none() && response.granted == 0 {
            let until = Instant::now() + Duration::from_millis(response.retry_after_ms.into());
            let again = PermitRequest { released: 0, ..*request };
            while response.granted == 0 && timeout_at(until, reports.changed()).await.is_ok() {
                (response, config, reports) = consult_ledger(&replica, &again, false)?;
            }
            if response.granted == 0 {
                response.retry_after_ms = 0;
            }
        }
        // The next coordinator's warm-up covers only a shorter interval.
        if response.granted > 0 && config.rate.is_some_and(|rate| rate.interval() > WARM_UP) {
            let rate_permits = vec![RatePermit { topic: request.topic, group: request.group }];
            timer::commit(&replica, TimedCommands { rate_permits, ..TimedCommands::default() }).await?;
        }
        Ok(response)
    }
}

/// Passes a request to the group's ledger. A new one wakes the requests that wait.
fn consult_ledger(replica: &ShardReplica, request: &PermitRequest, is_new: bool) -> Result<Consultation, Error> {
    let epoch = replica.acting()?.epoch;
    replica.record_acting(epoch);
    let now = Instant::now().into_std();
    let since = now.checked_sub(Duration::from_millis(replica.acting_ms())).unwrap_or(now);

    let state = replica.state();
    let group_of = |topic, group| state.shard.partition(PartitionId { topic, index: 0 })?.group(group);
    let key = (TopicId(request.topic), GroupId(request.group));
    let group = group_of(key.0, key.1).ok_or_else(|| error(ErrorCode::NotReady, "its shard lacks the group"))?;
    let config = Config::of(&group.settings);
    let log_time = replica.log_time(state.shard.log_time());
    let mut ledgers = replica.dispatchers.ledgers.lock();
    if ledgers.get(&key).is_none_or(|group| group.epoch != epoch) {
        ledgers.retain(|(topic, group), kept| kept.epoch == epoch && group_of(*topic, *group).is_some());
    }
    let GroupLedger { ledger, reports, .. } = ledgers.entry(key).or_insert_with(|| {
        let mut ledger = Ledger::new(since);
        if let Some(rate) = config.rate.filter(|_| group.permitted.0 > 0) {
            ledger.resume(now, rate, Duration::from_millis(log_time.0.abs_diff(group.permitted.0)));
        }
        GroupLedger { epoch, ledger, reports: watch::Sender::new(()) }
    });
    let response = ledger.request(now, &config, request);
    reports.send_if_modified(|()| is_new);
    Ok((response, config, reports.subscribe()))
}

/// Sends one request to the group's coordinator. Fails as soon as another node takes that role.
pub(super) async fn request(replica: Arc<ShardReplica>, request: PermitRequest) -> Result<PermitResponse, String> {
    let id = coordinating_partition(&request);
    let mut view = replica.shared.view.clone();
    let owner = view.borrow_and_update().owner_of(id);
    let node = owner.ok_or("the shard of partition 0 has no leader")?.node;
    tokio::select! {
        biased;
        response = request_node(&replica, node, request) => response,
        () = async { drop(view.wait_for(|view| view.owner_of(id) != owner).await) } => {
            Err("the shard of partition 0 is changing its leader".to_owned())
        }
    }
}

async fn request_node(replica: &ShardReplica, node: NodeId, request: PermitRequest) -> Result<PermitResponse, String> {
    let shared = &replica.shared;
    if node == shared.me() {
        let manager = shared.manager().ok_or("the node is stopping")?;
        return manager.grant_permits(&request).await.map_err(|error| error.message);
    }
    let body = DeliverReply { permits: Some(request), ..DeliverReply::default() }.encode_to_vec();
    let response = shared.links.request(node, Lane::Deliver, vec![body.into()], REQUEST_TIMEOUT).await;
    let response = response.map_err(|error| error.to_string())?;
    match ControlResponse::decode(response).ok().and_then(|response| response.response) {
        Some(Response::Permits(response)) => Ok(response),
        Some(Response::Error(error)) => Err(error.message),
        _ => Err("the response is invalid".to_owned()),
    }
}
