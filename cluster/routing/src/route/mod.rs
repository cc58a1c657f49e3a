//! Routing: which instance a call goes to, whether a failed call may be retried, and which broker a Kafka client uses.
//!
//! Everything here is a function of the cluster view, the counters, the time and a random number.

pub mod affinity;
mod balance;
mod blame;
mod breaker;
mod broken_routes;
mod budget;
mod http;
pub mod http_key;
mod kafka;
mod latency;
mod outlier;
mod owner;
mod policy_text;
mod rate_limits;
mod retry;
mod share;
mod traffic;

use std::sync::Arc;

use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{InstanceId, NodeId};
use weft_cluster_registry::registry::{Service, is_draining, is_unready, names};
use weft_cluster_registry::view::ClusterView;
use weft_common::instance_metadata::{AGENT_DOMAIN, GRANTS_KEY};
use weft_proto::internal::v1::InstanceRecord;
use weft_proto::v1::{Error, ErrorCode};

pub use balance::{Candidate, choose, key_hash};
pub use blame::{CallOrigin, CallTraits, CircuitScope};
pub use breaker::{Circuit, CircuitChange, CircuitOutcome, CircuitPass};
pub use broken_routes::{BrokenRoutes, route_hash};
pub use budget::Budget;
pub use http::{DESTINATION, PUBLIC_ROUTES, http_service, public_service};
pub use kafka::{KafkaBroker, KafkaBrokers, KafkaReplicas};
pub use latency::{FailureRate, Latency, is_overdue};
pub use outlier::{
    EjectionChange, EjectionReason, InstanceFailure, OutlierDetector, OutlierSettings, slow_start_admits,
};
pub use owner::{KeyOwner, NoKeyOwner, ambiguous_key, key_owner, missing_key};
pub use policy_text::describe_policy;
pub use rate_limits::{policy_subject, take_rate_limits};
pub use retry::{Failed, PUSHBACK_MAX, RetryPlan, may_retry};
pub use share::Fault;
pub use traffic::{Availability, RoutedCall, Subsets, fallback_instances};

/// The service that calls of a gRPC service go to. An empty namespace stands for "default".
///
/// # Errors
/// `UNKNOWN_SERVICE`.
pub fn service<'a>(view: &'a ClusterView, namespace: &str, grpc_service: &str) -> Result<&'a Service, Error> {
    view.registry.service_of_grpc(namespace, grpc_service).ok_or_else(|| {
        let namespace = names::namespace_or_default(namespace);
        let service = names::shown(grpc_service);
        let namespace = names::shown(namespace);
        let kind = if names::is_grpc(grpc_service) { "gRPC service" } else { "service" };
        let message = format!("no {kind} {service} is registered in namespace {namespace}");
        error(ErrorCode::UnknownService, message)
    })
}

/// Returns `UNKNOWN_SERVICE` for an address that is not an alias of a `kind` of service.
pub fn unknown_alias(kind: &str, namespace: &str, address: &str) -> Error {
    let namespace = names::shown(names::namespace_or_default(namespace));
    let address = names::shown(address);
    let remedy = "add it with `weft service configure --alias`, or serve a port with several protocols as tcp:NAME";
    error(ErrorCode::UnknownService, format!("no {kind} for namespace {namespace} has the alias {address}: {remedy}"))
}

/// Returns the instances that can take new calls, in address order: those that are healthy and not draining, and that
/// this node [`can_reach`].
pub fn callable<'a>(view: &'a ClusterView, service: &'a Service) -> impl Iterator<Item = &'a Arc<InstanceRecord>> {
    view.registry.instances_of(service).filter(|instance| is_in_service(instance) && can_reach(view, instance))
}

/// Returns the busy and the draining instances that this node can reach. They take the calls of clients for which no
/// [`callable`] instance is eligible. Work that can wait does not go to them.
pub fn last_resorts<'a>(view: &'a ClusterView, service: &'a Service) -> impl Iterator<Item = &'a Arc<InstanceRecord>> {
    let is_last_resort = |instance: &InstanceRecord| can_serve(instance) && (instance.is_busy || is_draining(instance));
    view.registry.instances_of(service).filter(move |instance| is_last_resort(instance) && can_reach(view, instance))
}

/// Returns the instances that this node can reach, and that take only the calls to their own addresses.
pub fn unready<'a>(view: &'a ClusterView, service: &'a Service) -> impl Iterator<Item = &'a Arc<InstanceRecord>> {
    view.registry.instances_of(service).filter(|it| is_up(it) && is_unready(it) && can_reach(view, it))
}

/// Returns whether an instance has a usable home node, or [`is_orphan`].
pub fn can_reach(view: &ClusterView, instance: &InstanceRecord) -> bool {
    view.usable(NodeId(instance.home)) || is_orphan(view, instance)
}

/// Returns whether each node calls an instance itself, because its home node is down and no majority can choose another. Without
/// TLS, that could expose its calls on another network path.
pub fn is_orphan(view: &ClusterView, instance: &InstanceRecord) -> bool {
    instance.tls
        && !view.usable(NodeId(instance.home))
        && !instance.service.starts_with(names::THRIFT)
        && (view.health.is_isolated || !view.has_majority())
}

/// Returns whether an instance's agent accepts grants, and therefore direct connections.
pub fn accepts_grants(instance: &InstanceRecord) -> bool {
    instance.service.starts_with(names::TCP)
        && instance.tls
        && instance.tls_name.ends_with(AGENT_DOMAIN)
        && instance.metadata.contains_key(GRANTS_KEY)
}

/// Returns whether an instance is healthy, ready and not draining.
pub fn is_in_service(instance: &InstanceRecord) -> bool {
    instance.healthy && !is_draining(instance) && !is_unready(instance)
}

/// Returns whether an instance takes the calls to its own address.
pub fn is_up(instance: &InstanceRecord) -> bool {
    instance.healthy || instance.is_busy
}

/// Returns whether an instance takes its service's calls, at least as a last resort.
pub fn can_serve(instance: &InstanceRecord) -> bool {
    is_up(instance) && !is_unready(instance)
}

/// Returns the instance that keyed balancing chooses for a key's hash, unless that instance is overloaded.
pub fn of_key(instances: &[&Arc<InstanceRecord>], key: u64) -> Option<InstanceId> {
    let score = |it: &InstanceRecord| balance::keyed_score(key, it.weight, key_hash(it.address.as_bytes()));
    let scored = instances.iter().map(|instance| (InstanceId(instance.id), score(instance)));
    scored.max_by(|first, second| first.1.total_cmp(&second.1)).map(|(id, _)| id)
}

/// Returns `NO_INSTANCE`, with the reason why no instance can be called.
pub fn no_instance(view: &ClusterView, service: &Service) -> Error {
    let record = service.record();
    let reason = view.registry.instances_of(service).map(|instance| match instance.healthy {
        _ if is_unready(instance) => format!("{} is not ready", instance.address),
        false if instance.reason.is_empty() => format!("{} is not healthy", instance.address),
        false => format!("{} is not healthy: {}", instance.address, instance.reason),
        true => format!("{}'s home node {} is not responding", instance.address, view.name_of(NodeId(instance.home))),
    });
    let reason = reason.into_iter().next().unwrap_or_else(|| "none is registered".into());
    let message = format!("service {}/{} has no instance to call: {reason}", record.namespace, record.name);
    error(ErrorCode::NoInstance, message)
}

/// Whether a service that is unknown or has no callable instance may have one soon. Either a healthy instance is
/// waiting for its home node to respond or be replaced, or this node knows no registry leader and its copy may be
/// outdated.
pub fn is_settling(view: &ClusterView, namespace: &str, grpc_service: &str) -> bool {
    let service = view.registry.service_of_grpc(namespace, grpc_service);
    let healthy =
        service.is_some_and(|service| view.registry.instances_of(service).any(|instance| can_serve(instance)));
    healthy || view.registry_leader.is_none()
}

/// Splits a gRPC path: "/shop.Cart/Get" is ("shop.Cart", "Get"). Rejects names with a colon, which belong to other
/// protocols.
pub fn method_of(path: &str) -> Option<(&str, &str)> {
    let (service, method) = path.strip_prefix('/')?.rsplit_once('/')?;
    (!service.is_empty() && !method.is_empty() && !service.contains(['/', ':'])).then_some((service, method))
}

#[cfg(test)]
mod tests;
