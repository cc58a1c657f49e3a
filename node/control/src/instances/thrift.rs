//! The Thrift parts of registration and health checks.

use weft_cluster_base::Feature;
use weft_cluster_base::errors::error;
use weft_cluster_registry::registry::names::THRIFT;
use weft_host::Io;
use weft_net::endpoint::thrift::{self, Detector};
use weft_net::endpoint::{Dialer, InstanceEndpoint};
use weft_proto::internal::v1::InstanceRecord;
use weft_proto::v1::{self, ErrorCode, ThriftInstance, ThriftProtocol, ThriftTransport};

/// Returns the format to store for an instance in a cluster at feature level `cluster_level`.
///
/// An incomplete format is left for the first call to detect, because a probe can crash a server. Older nodes cannot do
/// that, so the server is probed now while the cluster may have any.
///
/// # Errors
/// `UNREACHABLE` if the server is probed and does not respond.
pub(super) async fn format_to_register(
    dialer: &Dialer,
    record: &InstanceRecord,
    cluster_level: u32,
) -> Result<ThriftInstance, v1::Error> {
    let registered = record.thrift.clone().unwrap_or_default();
    if thrift::is_complete(&registered) || cluster_level >= Feature::ThriftClientInfo.level() {
        return Ok(registered);
    }
    let endpoint = InstanceEndpoint::of(record);
    let detector = Detector { dialer, endpoint: &endpoint, service: idl_name(record), registered: &registered };
    let detected = detector.detect(ThriftTransport::Unspecified, ThriftProtocol::Unspecified).await;
    detected.map_err(|reason| {
        error(ErrorCode::Unreachable, format!("cannot detect the Thrift protocol of {}: {reason}", record.address))
    })
}

/// Calls a method without arguments. Passes without a call if the instance's format has not been detected yet.
///
/// # Errors
/// Returns the reason if there is no response, or it is a `TApplicationException`.
pub(super) async fn check(io: Box<dyn Io>, record: &InstanceRecord, method: &str) -> Result<(), String> {
    let Some(format) = record.thrift.as_ref().filter(|format| thrift::is_complete(format)) else { return Ok(()) };
    let response = thrift::call_without_arguments(io, format, &record.address, idl_name(record), method).await;
    match response.map_err(|error| error.to_string())?.exception {
        None => Ok(()),
        Some(exception) => {
            Err(format!("{method} threw TApplicationException {}: {}", exception.kind, exception.message))
        }
    }
}

fn idl_name(record: &InstanceRecord) -> &str {
    record.service.strip_prefix(THRIFT).unwrap_or(&record.service)
}

#[cfg(test)]
mod tests;
