//! Health checks of Thrift instances.

use weft_cluster_registry::registry::names::THRIFT;
use weft_host::Io;
use weft_net::endpoint::thrift;
use weft_proto::internal::v1::InstanceRecord;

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
