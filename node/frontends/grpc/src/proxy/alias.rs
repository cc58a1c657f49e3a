//! Selects a gRPC service by the address that its client dialled, so that several services can offer one API.

use http::{HeaderName, Request};
use weft_cluster_registry::registry::{Service, State, names};
use weft_cluster_routing::route;
use weft_mesh::{CallSpec, remove_origin_headers};
use weft_proto::v1::Error;

use super::request::{NAMESPACE, text};

const DESTINATION: HeaderName = HeaderName::from_static(route::DESTINATION);

/// Returns the service that has the request's destination or authority as an alias.
///
/// # Errors
/// `UNKNOWN_SERVICE` if the request names a destination that is not such an alias.
pub(super) fn resolve(registry: &State, head: &mut Request<()>) -> Result<Option<Box<Service>>, Error> {
    let destination = head.headers_mut().remove(DESTINATION);
    let namespace = text(head.headers(), &NAMESPACE)?;
    let is_grpc = |service: &&Service| names::is_grpc(&service.record().name);
    let service = match destination.as_ref().map(|value| value.to_str().unwrap_or_default()) {
        Some(address) => {
            // Kubernetes ports with the name `http` often serve gRPC too.
            let is_named_by_port =
                |service: &&Service| service.is_implicit() && service.record().name.starts_with(names::HTTP);
            let service =
                registry.service_of_destination(namespace, address).filter(|it| is_grpc(it) || is_named_by_port(it));
            Some(service.ok_or_else(|| route::unknown_alias("gRPC service", namespace, address))?)
        }
        None => head.uri().authority().and_then(|it| registry.service_at(namespace, it.as_str())).filter(is_grpc),
    };
    if service.is_some_and(Service::is_external) {
        remove_origin_headers(head.headers_mut());
    }
    Ok(service.cloned().map(Box::new))
}

/// Directs a call to `service`, whichever gRPC service its path names.
pub(super) fn redirect<'a>(call: &mut CallSpec<'a>, service: &'a Service) {
    call.namespace = &service.record().namespace;
    let names = service.grpc_services();
    call.service = names.iter().find(|name| *name == call.service).or(names.first()).unwrap_or(&service.record().name);
}
