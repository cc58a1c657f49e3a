//! Validation of requests about services and instances.

use weft_cluster_registry::registry::{check_put, limits, names};
use weft_proto::internal::v1::{InstanceRecord, PutInstance};
use weft_proto::v1::{
    Balance, ConfigureServiceRequest, DeregisterInstanceRequest, Error, RegisterInstanceRequest, health_check::Kind,
};

use super::invalid;

/// Checks the names of a namespace and a service. An empty namespace means `default`.
pub fn service(namespace: &str, service: &str) -> Result<(), Error> {
    names::check_service("service", service).map_err(invalid)?;
    super::name("namespace", names::namespace_or_default(namespace))
}

/// Converts a registration into a registry command with defaults filled in. The home node is not chosen yet.
pub fn register_instance(request: RegisterInstanceRequest) -> Result<PutInstance, Error> {
    let needs_tls = !request.tls_ca_pem.is_empty() || !request.tls_name.is_empty();
    if needs_tls && !request.tls {
        return Err(invalid("tls_ca_pem and tls_name are set, but tls is not: set tls too, or omit them"));
    }
    if request.service == names::THRIFT_OWN {
        let message =
            format!("the service name {:?} is not allowed: it is reserved for Weft's own API", request.service);
        return Err(invalid(message));
    }
    if let Some(Kind::Tcp(false)) = request.check.as_ref().and_then(|check| check.kind.as_ref()) {
        return Err(invalid("check.tcp is false, but every instance needs a health check: use true, or another kind"));
    }
    check_put(PutInstance {
        namespace: request.namespace,
        service: request.service,
        grpc_services: request.grpc_services,
        instance: Some(InstanceRecord {
            address: request.address,
            tls: request.tls,
            tls_ca_pem: request.tls_ca_pem,
            tls_name: request.tls_name,
            weight: request.weight,
            zone: request.zone,
            metadata: request.metadata,
            check: request.check,
            ttl_ms: request.ttl_ms,
            thrift: request.thrift,
            ..Default::default()
        }),
    })
}

/// An unknown health check. The message lists the valid forms.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct CheckKindError(String);

impl From<CheckKindError> for String {
    fn from(error: CheckKindError) -> String {
        error.to_string()
    }
}

/// Parses a health check: `tcp`, `grpc`, `grpc:NAME`, `http:/PATH` or `thrift:METHOD`.
///
/// # Errors
/// Returns a message that lists the valid forms.
pub fn check_kind(text: &str) -> Result<Kind, CheckKindError> {
    match text.split_once(':') {
        None if text == "tcp" => Ok(Kind::Tcp(true)),
        None if text == "grpc" => Ok(Kind::GrpcService(String::new())),
        Some(("grpc", name)) => Ok(Kind::GrpcService(name.to_owned())),
        Some(("http", path)) if path.starts_with('/') => Ok(Kind::HttpPath(path.to_owned())),
        Some(("thrift", method)) if !method.is_empty() => Ok(Kind::ThriftMethod(method.to_owned())),
        _ => Err(CheckKindError(format!(
            "the check {text:?} is unknown: use tcp, grpc, grpc:NAME, http:/PATH or thrift:METHOD"
        ))),
    }
}

/// Checks that a request identifies an instance either by ID, or by service and address.
pub fn deregister_instance(request: &DeregisterInstanceRequest) -> Result<(), Error> {
    let named = !request.service.is_empty() || !request.address.is_empty();
    match (request.instance != 0, named) {
        (true, true) => Err(invalid("set either the instance, or the service and the address, but not both")),
        (true, false) => Ok(()),
        (false, _) => {
            service(&request.namespace, &request.service)?;
            names::check_address(&request.address).map_err(invalid)
        }
    }
}

/// Checks a change to a service's settings.
pub fn configure_service(request: ConfigureServiceRequest) -> Result<ConfigureServiceRequest, Error> {
    service(&request.namespace, &request.service)?;
    if Balance::try_from(request.balance).is_err() {
        return Err(invalid(format!("balance is {}: use 1 to 6, or 0 to leave it unchanged", request.balance)));
    }
    if !request.set_idempotent_methods && !request.idempotent_methods.is_empty() {
        return Err(invalid("idempotent_methods is given, but set_idempotent_methods is not: set it too"));
    }
    if !request.set_oneway_methods && !request.oneway_methods.is_empty() {
        return Err(invalid("oneway_methods is given, but set_oneway_methods is not: set it too"));
    }
    if !request.set_call_keys && !request.call_keys.is_empty() {
        return Err(invalid("call_keys is given, but set_call_keys is not: set it too"));
    }
    if !request.set_routes && !request.routes.is_empty() {
        return Err(invalid("routes is given, but set_routes is not: set it too"));
    }
    if !request.set_descriptors && !request.descriptors.is_empty() {
        return Err(invalid("descriptors is given, but set_descriptors is not: set it too"));
    }
    if !request.set_policies && !request.policies.is_empty() {
        return Err(invalid("policies is given, but set_policies is not: set it too"));
    }
    if request.policy.is_some() && request.policy_fields.is_empty() {
        return Err(invalid("policy is given, but policy_fields is not: name the fields to change, or * for all"));
    }
    let count = request.idempotent_methods.len();
    if count > limits::IDEMPOTENT_METHODS_MAX {
        let most = limits::IDEMPOTENT_METHODS_MAX;
        return Err(invalid(format!("idempotent_methods has {count} entries: use at most {most}")));
    }
    Ok(request)
}
