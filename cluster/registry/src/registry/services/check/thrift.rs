//! Validates the settings that only Thrift services and their instances have.

use weft_proto::internal::v1::{InstanceRecord, ServiceRecord};
use weft_proto::v1::health_check::Kind;
use weft_proto::v1::{Error, ThriftProtocol, ThriftTransport};

use crate::registry::apply::invalid;
use crate::registry::limits::{NODE_TEXT_BYTES_MAX, ONEWAY_METHODS_MAX};
use crate::registry::names::{self, THRIFT};

/// Validates the Thrift settings of an instance of `service`.
///
/// # Errors
/// INVALID_ARGUMENT, with the problem and the remedy.
pub(super) fn check(service: &str, grpc_services: &[String], instance: &InstanceRecord) -> Result<(), Error> {
    let method = match instance.check.as_ref().and_then(|check| check.kind.as_ref()) {
        Some(Kind::ThriftMethod(method)) => Some(method),
        _ => None,
    };
    if !service.starts_with(THRIFT) {
        if service.starts_with(names::TCP) {
            if grpc_services != [service] {
                return Err(invalid("a TCP service has no gRPC service names: omit grpc_services"));
            }
        } else if let Some(name) = grpc_services.iter().find(|name| !names::is_grpc(name)) {
            return Err(invalid(format!("{name:?} is not a gRPC service name: register the instance as {name:?}")));
        }
        return match instance.thrift.is_some() || method.is_some() {
            true => Err(invalid(format!(
                "only Thrift services can have Thrift settings: register it as \"{THRIFT}{service}\""
            ))),
            false => Ok(()),
        };
    }
    if grpc_services != [service] {
        return Err(invalid("a Thrift service has no gRPC service names: omit grpc_services"));
    }
    if method.is_some_and(|method| method.is_empty() || method.len() > NODE_TEXT_BYTES_MAX) {
        return Err(invalid(format!("thrift_method of the check must be 1 to {NODE_TEXT_BYTES_MAX} bytes")));
    }
    let Some(thrift) = &instance.thrift else { return Ok(()) };
    let known =
        ThriftProtocol::try_from(thrift.protocol).is_ok() && ThriftTransport::try_from(thrift.transport).is_ok();
    if !known {
        return Err(invalid("the protocol or the transport of the Thrift instance is unknown to this version"));
    }
    let path = &thrift.http_path;
    let is_path = path.is_empty() || (path.starts_with('/') && path.len() <= NODE_TEXT_BYTES_MAX && is_plain(path));
    let is_http = matches!(thrift.transport(), ThriftTransport::Http | ThriftTransport::HeaderHttp);
    if !is_path || (!path.is_empty() && !is_http) {
        return Err(invalid(format!(
            "thrift.http_path is {path:?}: begin with /, and use it with the transport HTTP only"
        )));
    }
    Ok(())
}

/// Checks that every entry names a method of this Thrift service.
pub(in crate::registry::services) fn oneway_methods(service: &ServiceRecord, methods: &[String]) -> Result<(), Error> {
    let name = &service.name;
    if !name.starts_with(THRIFT) && !methods.is_empty() {
        return Err(invalid(format!("service {name:?} cannot have oneway methods: only Thrift services can")));
    }
    if methods.len() > ONEWAY_METHODS_MAX {
        return Err(invalid(format!("oneway_methods must have at most {ONEWAY_METHODS_MAX} entries")));
    }
    let is_identifier = |method: &str| {
        (1..=NODE_TEXT_BYTES_MAX).contains(&method.len())
            && method.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    };
    for entry in methods {
        if !entry.split_once('/').is_some_and(|(service, method)| service == name && is_identifier(method)) {
            return Err(invalid(format!("{entry:?} is not a method of service {name:?}: use {name}/METHOD")));
        }
    }
    Ok(())
}

fn is_plain(path: &str) -> bool {
    path.bytes().all(|byte| byte.is_ascii_graphic())
}
