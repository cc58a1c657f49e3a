//! Passes renewals and releases of an instance's lease to its home node.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{InstanceId, NodeId};
use weft_cluster_routing::home::Holder;
use weft_host::BoxFuture;
use weft_proto::internal::v1::control_request::Request;
use weft_proto::internal::v1::control_response::Response;
use weft_proto::internal::v1::{InstanceRecord, ReleaseLease, RenewLease};
use weft_proto::v1::{self, ErrorCode};

use super::watch::{LeaseRequest, MonitorMessage};
use super::{CHANGE_TIMEOUT, InstanceManager};

/// Timeout for a request to the instance's home node.
const HOME_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of attempts of a renewal or release, while the instance moves or is registered again.
const ATTEMPTS_MAX: u32 = 5;
/// How long a home node waits for an instance's holders after a move or a repeated registration, before it decides on a release.
pub(super) const TRANSFER_TIME: Duration = Duration::from_secs(1);
/// How often a holder is sent to a new home node.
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
        let mut instance = self.find(id).await?;
        for _ in 0..ATTEMPTS_MAX {
            let renewed = if instance.home == inner.me.0 {
                self.renew_here(caller, id, holder).await
            } else {
                let renew = Request::RenewLease(RenewLease { instance: id.0, caller: caller.to_wire(), holder });
                let response = inner.links.control_request(NodeId(instance.home), renew, HOME_TIMEOUT).await;
                let silent = |why: String| error(ErrorCode::NoOwner, format!("the home node of instance {id}: {why}"));
                match response.map_err(|lost| silent(lost.to_string()))? {
                    Some(Response::Done(_)) => Ok(()),
                    Some(Response::Error(refusal)) => Err(refusal),
                    _ => return Err(silent("its response is malformed".into())),
                }
            };
            match renewed {
                Err(refusal) if refusal.code() == ErrorCode::NoOwner => instance = self.read(id, HOME_TIMEOUT).await?,
                renewed => return renewed.map(|()| instance.ttl_ms),
            }
        }
        Err(moved(id))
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
            if inner.registry.state().instance(id).is_none_or(|instance| instance.home != inner.me.0) {
                // The sender may have applied the registration or the move before this node.
                self.read(id, HOME_TIMEOUT).await?;
            }
            let is_renewed = self.ask_monitor(id, |reply| LeaseRequest::Renew(holder, reply)).await?;
            if is_renewed { Ok(()) } else { Err(gone(id)) }
        })
    }

    /// Ends a holder's share of a lease, and deregisters the instance unless other holders remain.
    ///
    /// If the home node does not respond, the instance is removed, and other holders register it again at their next renewal.
    ///
    /// # Errors
    /// As for [`InstanceManager::deregister`].
    pub async fn release(&self, caller: &Caller, id: InstanceId, mut holder: Holder) -> Result<(), v1::Error> {
        for _ in 0..ATTEMPTS_MAX {
            let instance = self.read(id, CHANGE_TIMEOUT).await?;
            if instance.ttl_ms == 0 {
                return self.deregister(caller, id).await;
            }
            let Ok(is_shared) = self.release_at(NodeId(instance.home), id, holder).await else { continue };
            if is_shared {
                return Ok(());
            }
            match self.remove(caller, id, instance.registered_ms).await {
                // Another holder may have registered meanwhile. This one is no longer recorded, and must not count as an operator.
                Err(refusal) if refusal.code() == ErrorCode::NotFound => holder.is_named = true,
                removed => return removed,
            }
        }
        Err(moved(id))
    }

    async fn release_at(&self, home: NodeId, id: InstanceId, holder: Holder) -> Result<bool, v1::Error> {
        if home == self.inner.me {
            return self.release_here(id, holder).await;
        }
        let release =
            Request::ReleaseLease(ReleaseLease { instance: id.0, holder: holder.id, is_named: holder.is_named });
        match self.inner.links.control_request(home, release, HOME_TIMEOUT + TRANSFER_TIME).await {
            Ok(Some(Response::ReleaseLease(answer))) => Ok(answer.is_shared),
            Ok(Some(Response::Error(refusal))) => Err(refusal),
            _ => Ok(false),
        }
    }

    /// Ends a holder's share of the lease of an instance whose home is this node, and returns whether other holders remain.
    ///
    /// # Errors
    /// `NOT_FOUND` if the instance does not exist. `NO_OWNER` if it has moved to another home node.
    pub async fn release_here(&self, id: InstanceId, holder: Holder) -> Result<bool, v1::Error> {
        // The sender removes the registration that it has read, so the result must cover that registration.
        self.read(id, HOME_TIMEOUT).await?;
        if let Some(deadline) = self.ask_monitor(id, LeaseRequest::TransferDeadline).await? {
            tokio::time::sleep_until(deadline).await;
        }
        self.ask_monitor(id, |reply| LeaseRequest::Release(holder, reply)).await
    }

    async fn ask_monitor<T>(
        &self,
        id: InstanceId,
        request: impl FnOnce(oneshot::Sender<T>) -> LeaseRequest,
    ) -> Result<T, v1::Error> {
        let (reply, response) = oneshot::channel();
        // The monitor task ends only at shutdown, and then the instance moves to another node.
        self.inner.messages.send(MonitorMessage::Lease(id, request(reply))).await.map_err(|_| moved(id))?;
        response.await.map_err(|_| moved(id))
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

    async fn find(&self, id: InstanceId) -> Result<Arc<InstanceRecord>, v1::Error> {
        let known = self.inner.registry.state().instance(id).cloned();
        match known {
            Some(known) => Ok(known),
            // The instance may be newer than this node's copy of the registry.
            None => self.read(id, HOME_TIMEOUT).await,
        }
    }

    /// Returns an instance from a linearizable read, which also brings this node's copy of the registry up to date.
    async fn read(&self, id: InstanceId, timeout: Duration) -> Result<Arc<InstanceRecord>, v1::Error> {
        self.inner.registry.read(timeout).await?.instance(id).cloned().ok_or_else(|| gone(id))
    }
}

fn moved(id: InstanceId) -> v1::Error {
    error(ErrorCode::NoOwner, format!("instance {id} has moved to another home node"))
}

fn gone(id: InstanceId) -> v1::Error {
    error(ErrorCode::NotFound, format!("instance {id} does not exist: its lease expired or it was deregistered"))
}
