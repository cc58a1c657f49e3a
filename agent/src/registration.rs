//! Keeps the workload's instances registered. Their home nodes decide from health checks whether they get calls.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use weft_sdk::{Error, ErrorCode, InstanceBuilder, Registration};

use crate::Offer;
use crate::inbound::{InboundRelay, tls_name};

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Registers all ports, and retries while the cluster is unavailable.
pub(crate) async fn register_all(offer: Offer, inbound: &InboundRelay, zone: &str) -> Result<Vec<Registration>, Error> {
    inbound.ready().await;
    let mut registering = Vec::new();
    for (index, port) in offer.ports.iter().enumerate() {
        let mut instance = offer.client.services().instance(&port.service, &offer.address);
        for (name, value) in &offer.metadata {
            instance = instance.metadata(name, value);
        }
        let instance = instance.tls(&inbound.ca_pem, tls_name(index)).zone(zone).check(port.check.clone());
        registering.push(register(instance, &port.service));
    }
    try_join_all(registering).await
}

async fn register(instance: InstanceBuilder, service: &str) -> Result<Registration, Error> {
    loop {
        match instance.clone().register().await {
            Ok(registration) => {
                tracing::info!(service, instance = registration.instance(), "registered the workload");
                return Ok(registration);
            }
            Err(error) if matches!(error.code(), ErrorCode::InvalidArgument | ErrorCode::PermissionDenied) => {
                return Err(error);
            }
            Err(error) => tracing::warn!(service, %error, "cannot register the workload; retrying"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

pub(crate) async fn close_all(registrations: Vec<Registration>) {
    for error in join_all(registrations.into_iter().map(Registration::close)).await.into_iter().filter_map(Result::err)
    {
        tracing::warn!(%error, "cannot deregister the workload; its lease will expire");
    }
}
