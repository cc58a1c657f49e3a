//! Keeps the workload's instances registered. Their home nodes decide from health checks whether they get calls.

use std::future::{pending, ready};
use std::time::Duration;

use futures::future::{TryFutureExt, join_all, try_join_all};
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use weft_sdk::{Error, ErrorCode, InstanceBuilder, Registration};

use crate::Offer;
use crate::inbound::InboundRelay;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// A registration that only [`close_all`] ends if its host stays in the mesh. After an error, callers would otherwise turn to plaintext.
pub(crate) struct Lease {
    registration: Option<Registration>,
    pub(crate) stays_member: bool,
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Some(registration) = self.registration.take_if(|_| self.stays_member) {
            registration.abandon();
        }
    }
}

/// Returns whether callers must keep using the mesh while the agent is stopped, and find it again without a node.
pub(crate) fn stays_member(offer: &Offer, inbound: &InboundRelay) -> bool {
    !offer.is_ephemeral && inbound.has_packet_rules()
}

/// Follows [`Offer::serving`] until `stop`. Returns the registrations that the caller must then close.
pub(crate) async fn follow(
    offer: &Offer,
    inbound: &InboundRelay,
    zone: &str,
    stop: &CancellationToken,
) -> Result<Vec<Lease>, Error> {
    while stop.run_until_cancelled(wait_for_serving(offer, true)).await.is_some() {
        let mut registrations = Vec::new();
        tokio::select! {
            biased;
            error = keep_registered(offer, inbound, zone, &mut registrations) => return Err(error),
            _ = stop.run_until_cancelled(wait_for_serving(offer, false)) => {}
        }
        if stop.is_cancelled() {
            offer.registered.send_replace(false);
            return Ok(registrations);
        }
        close_all(registrations).await;
        offer.registered.send_replace(false);
    }
    Ok(Vec::new())
}

/// Registers all ports, and again whenever their metadata or the token changes, or a server starts. Each registration includes a health check.
async fn keep_registered(offer: &Offer, inbound: &InboundRelay, zone: &str, current: &mut Vec<Lease>) -> Error {
    let mut metadata: Vec<_> = offer.ports.iter().map(|port| port.metadata.clone()).collect();
    let mut token = inbound.control.nodes.token.clone();
    loop {
        token.mark_unchanged();
        metadata.iter_mut().for_each(watch::Receiver::mark_unchanged);
        let starts = inbound.tasks.starts.count();
        match register_all(offer, inbound, zone, None).await {
            // The new registrations have taken over the instances.
            Ok(registrations) => close_all(std::mem::replace(current, registrations)).await,
            Err(error) => return error,
        }
        offer.registered.send_replace(true);

        let changes: FuturesUnordered<_> = metadata.iter_mut().map(watch::Receiver::changed).collect();
        tokio::select! {
            biased;
            true = changes.any(|changed| ready(changed.is_ok())) => {}
            () = inbound.tasks.starts.await_next(starts) => {}
            // An instance outlasts its lease only while its token is valid. The client reads the file a little later.
            Ok(()) = token.changed() => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}

async fn wait_for_serving(offer: &Offer, wanted: bool) {
    let is_final = offer.serving.clone().wait_for(|serving| *serving == wanted).await.is_err();
    if is_final {
        pending().await
    }
}

/// Registers all ports, and retries while the cluster is unavailable. `flag` is a further metadata key.
pub(crate) async fn register_all(
    offer: &Offer,
    inbound: &InboundRelay,
    zone: &str,
    flag: Option<&str>,
) -> Result<Vec<Lease>, Error> {
    inbound.ready().await;
    let mut registering = Vec::new();
    for port in &offer.ports {
        let mut instance = offer.client.services().instance(&port.service, &offer.address);
        for (name, value) in offer.metadata.iter().chain(&*port.metadata.borrow()) {
            instance = instance.metadata(name, value);
        }
        if let Some(flag) = flag {
            instance = instance.metadata(flag, "true");
        }
        let name = weft_tunnel::agent_tls_name(offer.client.namespace(), &port.service);
        let instance = instance.tls(&inbound.key.ca_pem, name).zone(zone).check(port.check.clone());
        let lease = |it| Lease { registration: Some(it), stays_member: stays_member(offer, inbound) };
        registering.push(register_with_grants(offer, instance, &port.service).map_ok(lease));
    }
    try_join_all(registering).await
}

/// Nodes relay the connections of an instance whose metadata has no room to announce that its agent accepts grants.
async fn register_with_grants(offer: &Offer, instance: InstanceBuilder, service: &str) -> Result<Registration, Error> {
    if service.starts_with("tcp:") {
        match register(offer, instance.clone().metadata(weft_common::instance_metadata::GRANTS_KEY, "true"), service)
            .await
        {
            Err(error) if error.code() == ErrorCode::InvalidArgument => {
                tracing::warn!(service, %error, "cannot register the workload for direct connections");
            }
            result => return result,
        }
    }
    register(offer, instance, service).await
}

async fn register(offer: &Offer, instance: InstanceBuilder, service: &str) -> Result<Registration, Error> {
    loop {
        match instance.clone().register().await {
            Ok(registration) => {
                tracing::info!(service, instance = registration.instance(), "registered the workload");
                return Ok(registration);
            }
            Err(error) if error.code() == ErrorCode::InvalidArgument => return Err(error),
            Err(error) if error.code() == ErrorCode::PermissionDenied && offer.serving.has_changed().is_err() => {
                return Err(error);
            }
            Err(error) => tracing::warn!(service, %error, "cannot register the workload; retrying"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

pub(crate) async fn close_all(leases: Vec<Lease>) {
    let closing = leases.into_iter().filter_map(|mut lease| lease.registration.take()).map(Registration::close);
    for error in join_all(closing).await.into_iter().filter_map(Result::err) {
        tracing::warn!(%error, "cannot deregister the workload; its lease will expire");
    }
}
