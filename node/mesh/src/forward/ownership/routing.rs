//! Sends a call from a client of this node to the owner of its key, waiting while the key moves.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::InstanceId;
use weft_cluster_registry::registry::DRAIN_TIMEOUT_DEFAULT;
use weft_cluster_registry::registry::names::shown;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::ownership::CALL_CHAIN;
use weft_cluster_routing::route::{self, KeyOwner, NoKeyOwner};
use weft_proto::internal::v1::CallArrival;
use weft_proto::v1::ErrorCode;

use super::redirect;
use crate::call::CallSpec;
use crate::call::body::{BodySource, CallClient, ReplayableRequest};
use crate::call::failure::CallError;
use crate::call::protocol::{Head, Protocol};
use crate::call::relay::while_sending;
use crate::forward::remote::RemoteTarget;
use crate::{CallProxy, CallRouter};

/// How much longer than the drain timeout a call waits for its key to have an owner. Even with a short drain timeout, it waits as long
/// as with the default, which covers the failure of a home node.
const OWNER_MARGIN: Duration = Duration::from_secs(5);
/// The header with the call's key.
const KEY: &str = "weft-key";
/// How soon a waiting call tries again if the view does not change.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

impl<P: Protocol> CallProxy<P> {
    /// Makes one attempt of a call to an owned service, and routes the call again as long as it has reached no
    /// instance. `began` is when the call arrived. `at` is set to the instance that was tried last.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` unless it has one key, `NO_INSTANCE` if the key gets no owner in time, and a redirect if the service is no
    /// longer owned.
    pub(crate) async fn call_owner(
        &self,
        call: &CallSpec<'_>,
        began: Instant,
        request: &mut ReplayableRequest<'_, P, impl BodySource<P>>,
        client: &mut impl CallClient<P>,
        at: &mut Option<InstanceId>,
    ) -> Result<(), CallError> {
        let router = &self.router;
        let key = call.key.ok_or_else(|| route::missing_key(call.service))?;
        let first = request.head().header_values(KEY).next();
        if request.head().header_values(KEY).any(|value| Some(value) != first) {
            return Err(route::ambiguous_key("weft-key has different values", "send it once").into());
        }
        client.set_waiting(true);
        let mut give_up_at = None;
        let mut has_caught_up = false;
        loop {
            let view = router.view.borrow().clone();
            let service = route::service(&view, call.namespace, call.service)?;
            let reason = match route::key_owner(&view, service, key) {
                Ok(mut owner) => {
                    router.check_reach(call, service.record(), Some(&owner.instance))?;
                    if give_up_at.is_some() {
                        owner.route.arrival = Some(router.arrival(began));
                    }
                    *at = Some(InstanceId(owner.instance.id));
                    let sent = Instant::now();
                    let failed = match self.attempt_at(&owner, &call.caller, request, client).await {
                        Err(CallError::Failed(failed)) if failed.not_sent && request.is_replayable() => failed,
                        ended => return ended,
                    };
                    if failed.is_redirect() {
                        router.slots.metrics().redirects.inc();
                        // The call may have waited in its key's queue again, through the start of another handoff.
                        give_up_at = give_up_at.filter(|_| sent.elapsed() < OWNER_MARGIN);
                    } else if failed.error.code() != ErrorCode::Unreachable {
                        return Err(CallError::Failed(failed));
                    }
                    request.rewind();
                    failed.error.message
                }
                Err(NoKeyOwner::Pending(reason)) => reason.to_owned(),
                Err(NoKeyOwner::NotOwned) => return Err(redirect("the service is no longer owned")),
                Err(NoKeyOwner::NoInstance) if has_caught_up => return Err(route::no_instance(&view, service).into()),
                Err(NoKeyOwner::NoInstance) => {
                    has_caught_up = true;
                    wait(request, client, async { Ok(router.catch_up(call.deadline).await?) }).await?;
                    continue;
                }
            };

            // Time in a key's queue does not count, because the limit starts with the first failure.
            let drain_timeout = view.registry.drain_timeout(call.namespace, &service.record().name);
            let until =
                *give_up_at.get_or_insert(Instant::now() + drain_timeout.max(DRAIN_TIMEOUT_DEFAULT) + OWNER_MARGIN);
            client.set_waiting(true);
            let until = call.deadline.map_or(until, |deadline| deadline.min(until));
            if !wait(request, client, router.pause(&view, until)).await? {
                let message = format!("the key has no available owner in service {}: {reason}", shown(call.service));
                return Err(CallError::refused(ErrorCode::NoInstance, message));
            }
        }
    }

    async fn attempt_at(
        &self,
        owner: &KeyOwner,
        caller: &Caller,
        request: &mut ReplayableRequest<'_, P, impl BodySource<P>>,
        client: &mut impl CallClient<P>,
    ) -> Result<(), CallError> {
        if owner.home != self.router.me {
            let target = RemoteTarget { instance: &owner.instance, home: owner.home, route: Some(owner.route) };
            return self.forward(target, caller, request, client).await;
        }
        let chain = request.head().header(CALL_CHAIN);
        let admitted = wait(request, client, self.router.admit_to_slot(owner.route, chain)).await?;
        client.set_waiting(false);
        self.dispatch(admitted, caller, request, client).await
    }
}

/// Waits for `work` before any of the request is sent, while the client stays.
///
/// The request's data is taken out of its connection's flow-control window meanwhile. Otherwise waiting calls could fill that
/// window, and block the call that they wait for.
///
/// # Errors
/// Fails if `work`, the request or the client fails.
pub(crate) async fn wait<P: Protocol, T>(
    request: &mut ReplayableRequest<'_, P, impl BodySource<P>>,
    client: &mut impl CallClient<P>,
    work: impl Future<Output = Result<T, CallError>>,
) -> Result<T, CallError> {
    request.release_buffered();
    while_sending(pin!(request.read_ahead()), pin!(work), client).await
}

impl CallRouter {
    fn arrival(&self, began: Instant) -> CallArrival {
        let waited_us = began.elapsed().as_micros() as u64;
        CallArrival { clock: self.links.me().start, at_us: self.micros(began), waited_us }
    }

    /// Waits until the view changes or it is time to retry. Returns false if `until` came first.
    async fn pause(&self, view: &Arc<ClusterView>, until: Instant) -> Result<bool, CallError> {
        let _waiting = self.enter_wait_queue().ok_or_else(|| self.too_many_waiting())?;
        let mut views = self.view.clone();
        let changed = async { drop(views.wait_for(|newer| !Arc::ptr_eq(newer, view)).await) };
        let _ = timeout_at(until.min(Instant::now() + RETRY_INTERVAL), changed).await;
        Ok(Instant::now() < until)
    }
}
