//! Converts service and instance records to their API types.

use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::registry::{Service, is_draining, is_unready, names};
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::route::is_in_service;
use weft_proto::internal::v1::{InstanceRecord, ServiceRecord};
use weft_proto::v1;

/// Converts a service record. `known` is the registry's entry, from which the instances are counted.
pub(super) fn service(view: &ClusterView, record: &ServiceRecord, known: Option<&Service>) -> v1::Service {
    let instances = || known.into_iter().flat_map(|known| view.registry.instances_of(known));
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let balance = match record.balance() {
        v1::Balance::Unspecified => v1::Balance::LeastRequest,
        set => set,
    };
    v1::Service {
        name: record.name.clone(),
        namespace: record.namespace.clone(),
        grpc_services: called_as(record),
        balance: balance.into(),
        idempotent_methods: record.idempotent_methods.clone(),
        oneway_methods: record.oneway_methods.clone(),
        call_keys: record.call_keys.clone(),
        descriptors_bytes: count(record.descriptors.len()),
        timeout_ms: record.timeout_ms,
        policies: record.policies.clone(),
        retained: record.retained,
        thrift_sessions: record.thrift_sessions || known.is_some_and(|known| view.registry.uses_thrift_sessions(known)),
        instances: count(instances().count()),
        instances_healthy: count(instances().filter(|instance| callable(view, instance)).count()),
    }
}

/// Returns the names that calls use: gRPC service names, or the routes of an HTTP service. Omits a non-gRPC service's
/// own name.
fn called_as(record: &ServiceRecord) -> Vec<String> {
    let names = record.grpc_services.iter().filter(|name| names::is_grpc(&record.name) || **name != record.name);
    names.cloned().collect()
}

/// Returns a service with its instances, sorted by address.
pub(super) fn description(view: &ClusterView, known: &Service) -> v1::ServiceDescription {
    let instances = view.registry.instances_of(known).map(|record| instance(view, record)).collect();
    v1::ServiceDescription {
        service: Some(service(view, known.record(), Some(known))),
        instances,
        ..Default::default()
    }
}

/// Whether an instance is in service, and its home node is reachable.
fn callable(view: &ClusterView, record: &InstanceRecord) -> bool {
    is_in_service(record) && view.usable(NodeId(record.home))
}

fn instance(view: &ClusterView, record: &InstanceRecord) -> v1::Instance {
    let home = view.name_of(NodeId(record.home));
    let reason = match record.healthy {
        true if callable(view, record) => String::new(),
        true if is_unready(record) => "it is not ready".to_owned(),
        true if view.usable(NodeId(record.home)) => "it is shutting down".to_owned(),
        true => format!("its home node {home} is unreachable"),
        false => record.reason.clone(),
    };
    v1::Instance {
        id: record.id,
        address: record.address.clone(),
        tls: record.tls,
        weight: record.weight,
        zone: record.zone.clone(),
        metadata: record.metadata.clone(),
        home,
        healthy: callable(view, record),
        busy: record.is_busy,
        draining: record.healthy && is_draining(record),
        reason,
        registered_ms: record.registered_ms,
        health_since_ms: record.health_since_ms,
        check: record.check.clone(),
        ttl_ms: record.ttl_ms,
        thrift: record.thrift.clone(),
    }
}
