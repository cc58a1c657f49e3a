//! Restores the settings of a service, which usually has no instances yet.

use bytes::Bytes;
use weft_proto::v1;
use weft_sdk::{Client, Error as Refusal, Services};

/// Sets a service to its state in the backup, and creates it if necessary.
pub(super) async fn set_service(
    client: &Client,
    service: &v1::Service,
    descriptors: Option<Bytes>,
) -> Result<(), Refusal> {
    if service.name.starts_with("thrift:") && !service.thrift_sessions {
        declare_balancing_per_call(&client.services(), &service.name).await?;
    } else if !has_settings(service) && has_default_names(service) {
        // Its instances create it again.
        return Ok(());
    }
    let service = &with_original_defaults(service);
    create(&client.services(), service, request(service, descriptors)).await
}

/// Ends the sessions that a new Thrift service has. Keyed balancing declares that, and the mode stays when the service's own
/// balancing replaces it.
async fn declare_balancing_per_call(services: &Services, name: &str) -> Result<(), Refusal> {
    match services.describe(name).await {
        Ok(found) if found.service.as_ref().is_some_and(|service| !service.thrift_sessions) => return Ok(()),
        Err(error) if error.code() != v1::ErrorCode::UnknownService => return Err(error),
        _ => {}
    }
    let request = v1::ConfigureServiceRequest {
        service: name.to_owned(),
        balance: v1::Balance::Keyed.into(),
        create: true,
        ..Default::default()
    };
    match services.update(request).await {
        // An instance of this cluster is registered for sessions, which overrides the backup.
        Err(error) if error.code() == v1::ErrorCode::FailedPrecondition => Ok(()),
        declared => declared.map(drop),
    }
}

/// Removes a service's settings. Its instances stay registered, with their routes.
pub(crate) async fn reset_service(client: &Client, name: &str) -> Result<(), Refusal> {
    let service =
        v1::Service { name: name.to_owned(), balance: v1::Balance::LeastRequest.into(), ..Default::default() };
    let request = v1::ConfigureServiceRequest {
        set_policies: true,
        set_routes: false,
        allow_empty_subsets: true,
        ..request(&service, None)
    };
    client.services().update(request).await.map(drop)
}

/// Whether a service has more than its instances have registered.
pub(crate) fn has_settings(service: &v1::Service) -> bool {
    without_settings(service) != *service
}

/// Returns a service as it is if it was only registered. Any field that is not named here counts as a setting.
fn without_settings(service: &v1::Service) -> v1::Service {
    v1::Service {
        name: service.name.clone(),
        namespace: service.namespace.clone(),
        grpc_services: service.grpc_services.clone(),
        instances: service.instances,
        instances_healthy: service.instances_healthy,
        thrift_sessions: service.thrift_sessions,
        balance: if service.balance() == v1::Balance::LeastRequest { service.balance } else { 0 },
        ..v1::Service::default()
    }
}

/// Whether a service has the route or the gRPC name that follows from its name.
fn has_default_names(service: &v1::Service) -> bool {
    let default = service.name.strip_prefix("http:").map_or(service.name.clone(), |name| format!("http://*/{name}"));
    service.grpc_services.iter().all(|name| *name == default)
}

/// Returns the request for all settings but the policies.
fn request(service: &v1::Service, descriptors: Option<Bytes>) -> v1::ConfigureServiceRequest {
    let is_http = service.name.starts_with("http:");
    v1::ConfigureServiceRequest {
        service: service.name.clone(),
        balance: service.balance,
        idempotent_methods: service.idempotent_methods.clone(),
        set_idempotent_methods: true,
        oneway_methods: service.oneway_methods.clone(),
        set_oneway_methods: true,
        call_keys: service.call_keys.clone(),
        set_call_keys: true,
        routes: if is_http { service.grpc_services.clone() } else { Vec::new() },
        set_routes: is_http,
        // Early backups lack the descriptors of a service that has some.
        set_descriptors: descriptors.is_some() || service.descriptors_bytes == 0,
        descriptors: descriptors.unwrap_or_default(),
        timeout_ms: Some(service.timeout_ms),
        ..Default::default()
    }
}

/// Creates or updates a service with its policies, whose subsets may have no instances yet.
async fn create(
    services: &Services,
    service: &v1::Service,
    request: v1::ConfigureServiceRequest,
) -> Result<(), Refusal> {
    let request = v1::ConfigureServiceRequest {
        policies: service.policies.clone(),
        set_policies: true,
        create: true,
        allow_empty_subsets: true,
        grpc_services: if request.set_routes { Vec::new() } else { service.grpc_services.clone() },
        ..request
    };
    services.update(request).await?;
    // Routes, aliases and a Thrift mode alone do not keep a service without instances, so such a service stays retained.
    if !service.retained && has_settings(service) {
        // A change without `create` resets the flag.
        services.update(v1::ConfigureServiceRequest { service: service.name.clone(), ..Default::default() }).await?;
    }
    Ok(())
}

/// A split that was stored before `split_fallback` existed has no fallback, but a new cluster would give it one. The same holds
/// for an idempotency window and its `not_run_statuses` and `queue_ttl_ms`.
fn with_original_defaults(service: &v1::Service) -> v1::Service {
    let mut service = service.clone();
    for policy in service.policies.iter_mut().filter(|it| !it.split.is_empty()) {
        policy.split_fallback.get_or_insert(false);
    }
    for durable in service.policies.iter_mut().filter_map(|policy| policy.durable.as_mut()) {
        if durable.not_run_statuses.is_empty() {
            durable.not_run_statuses = vec!["none".into()];
        }
        if durable.queue_ttl_ms == 0 {
            durable.queue_ttl_ms = durable.idempotency_window_ms;
        }
    }
    service
}
