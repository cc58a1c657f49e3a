//! Passes renewals and releases of an instance's lease to its home node.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use weft_cluster_base::Feature;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{InstanceId, NodeId};
use weft_cluster_routing::home::Holder;
use weft_host::BoxFuture;
use weft_proto::internal::v1::control_request::Request;
use weft_proto::internal::v1::control_response::Response;
use weft_proto::internal::v1::{InstanceRecord, ReleaseLease, RenewLease};
use weft_proto::v1::{self, ErrorCode};

use super::InstanceManager;
use super::watch::MonitorMessage;

/// Timeout for a request to the instance's home node.
const HOME_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a holder is sent to a new home node, which may not have applied the move yet.
const TRANSFER_ATTEMPTS: u32 = 10;
const TRANSFER_PAUSE: Duration = Duration::from_millis(20);

impl InstanceManager {
    /// Renews an instance's lease at its home node, for the holder with the ID `holder` unless it is 0. Returns the lease's
    /// duration in milliseconds, or 0 if it has none.
    ///
    /// # Errors
    /// `NOT_FOUND` if the instance does not exist. `NO_OWNER` if its home node does not respond; it will get a new one.
    pub async fn renew(&self, caller: &Caller, id: InstanceId, holder: u64) -> Result<u32, v1::Error> {
        let inner = &self.inner;
        let instance = self.find(id).await?;
        let holder = if self.tracks_holders() { holder } else { 0 };
        if instance.home == inner.me.0 {
            self.renew_here(caller, id, holder).await?;
            return Ok(instance.ttl_ms);
        }
        let renew = RenewLease { instance: id.0, caller: caller.to_wire(), holder };
        let response =
            inner.links.control_request(NodeId(instance.home), Request::RenewLease(renew), HOME_TIMEOUT).await;
        let silent = |why: String| error(ErrorCode::NoOwner, format!("the home node of instance {id}: {why}"));
        match response.map_err(|lost| silent(lost.to_string()))? {
            Some(Response::Done(_)) => Ok(instance.ttl_ms),
            Some(Response::Error(refusal)) => Err(refusal),
            _ => Err(silent("its response is malformed".into())),
        }
    }

    /// Renews the lease of an instance whose home is this node.
    ///
    /// # Errors
    /// `NOT_FOUND` if the instance does not exist or its lease has expired. `NO_OWNER` if it has moved to another home node.
    pub fn renew_here<'a>(
        &'a self,
        caller: &'a Caller,
        id: InstanceId,
        holder: u64,
    ) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(async move {
            let inner = &self.inner;
            tracing::trace!(%caller, instance = %id, "renewing a lease");
            let moved = || error(ErrorCode::NoOwner, format!("instance {id} has moved to another home node"));
            match inner.registry.state().instance(id) {
                None => return Err(gone(id)),
                Some(instance) if instance.home != inner.me.0 => return Err(moved()),
                Some(_) => {}
            }
            let (reply, renewed) = oneshot::channel();
            // The monitor task ends only at shutdown, and then the instance moves to another node.
            inner.messages.send(MonitorMessage::Renew(id, holder, reply)).await.map_err(|_| moved())?;
            if renewed.await.map_err(|_| moved())? { Ok(()) } else { Err(gone(id)) }
        })
    }

    /// Ends a holder's share of a lease, and returns whether other holders remain.
    ///
    /// Returns false if the home node does not respond. The instance is then removed, and other holders register it again at
    /// their next renewal.
    pub async fn release(&self, id: InstanceId, holder: Holder) -> bool {
        let inner = &self.inner;
        let Ok(instance) = self.find(id).await else { return false };
        if instance.ttl_ms == 0 || !self.tracks_holders() {
            return false;
        }
        if instance.home == inner.me.0 {
            return self.release_here(id, holder).await;
        }
        let release =
            Request::ReleaseLease(ReleaseLease { instance: id.0, holder: holder.id, is_named: holder.is_named });
        let response = inner.links.control_request(NodeId(instance.home), release, HOME_TIMEOUT).await;
        matches!(response, Ok(Some(Response::ReleaseLease(answer))) if answer.is_shared)
    }

    /// Like [`InstanceManager::release`], for an instance whose home is this node.
    pub async fn release_here(&self, id: InstanceId, holder: Holder) -> bool {
        let (reply, is_shared) = oneshot::channel();
        self.inner.messages.send(MonitorMessage::Release(id, holder, reply)).await.is_ok()
            && is_shared.await.unwrap_or(false)
    }

    /// Sends the holders of an instance that has moved away to its new home node, in the background. If that fails, their next
    /// renewals tell it.
    pub(super) fn transfer_holders(&self, id: InstanceId, mut holders: Vec<u64>) {
        let instances = self.clone();
        self.inner.tasks.spawn("lease holders", async move {
            let caller = instances.inner.registry.node_caller();
            let mut failures = 0;
            while let Some(&holder) = holders.last()
                && failures < TRANSFER_ATTEMPTS
            {
                if instances.renew(&caller, id, holder).await.is_ok() {
                    holders.pop();
                } else {
                    failures += 1;
                    tokio::time::sleep(TRANSFER_PAUSE).await;
                }
            }
        });
    }

    fn tracks_holders(&self) -> bool {
        self.inner.registry.state().supports(Feature::LeaseHolders)
    }

    async fn find(&self, id: InstanceId) -> Result<Arc<InstanceRecord>, v1::Error> {
        let registry = &self.inner.registry;
        let known = registry.state().instance(id).cloned();
        match known {
            Some(known) => Ok(known),
            // The instance may be newer than this node's copy of the registry.
            None => registry.read(HOME_TIMEOUT).await?.instance(id).cloned().ok_or_else(|| gone(id)),
        }
    }
}

fn gone(id: InstanceId) -> v1::Error {
    error(ErrorCode::NotFound, format!("instance {id} does not exist: its lease expired or it was deregistered"))
}
