//! Finds the service of an HTTP request.

use http::header::HOST;
use http::{HeaderMap, HeaderName, Method, Uri};
use weft_cluster_registry::registry::{HttpKey, Service, names};
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::route::affinity::AFFINITY_COOKIE;
use weft_cluster_routing::route::http_key::{self, RequestKey};
use weft_cluster_routing::route::{self, PUBLIC_ROUTES};
use weft_proto::v1::Error;

use super::text;

/// The header with the namespace in which the service is looked up.
pub(super) const NAMESPACE: HeaderName = HeaderName::from_static("weft-namespace");
pub(super) const DESTINATION: HeaderName = HeaderName::from_static(route::DESTINATION);

/// The service that matches an HTTP request.
pub(super) struct HttpRoute {
    pub(super) namespace: String,
    /// The service's name, such as `http:shop`.
    pub(super) service: String,
    /// The request's key, or why it is ambiguous.
    pub(super) key: Result<Option<RequestKey>, Box<Error>>,
    pub(super) has_affinity_cookie: bool,
    pub(super) is_external: bool,
    /// Whether only its pods' agents have brought the service into the mesh.
    pub(super) is_implicit: bool,
}

/// Returns the service that has `destination`, the request's [`DESTINATION`], or its host as an alias, or else a route for it.
pub(super) fn find(
    view: &ClusterView,
    method: &Method,
    uri: &Uri,
    headers: &HeaderMap,
    destination: &str,
) -> Option<HttpRoute> {
    let registry = &view.registry;
    let namespace = text(headers, &NAMESPACE);
    let host = uri.authority().map_or_else(|| text(headers, &HOST), |authority| authority.as_str());
    let is_http = |service: &&Service| service.record().name.starts_with(names::HTTP);
    let service = match destination {
        "" => {
            let aliased = registry.service_at(namespace, host).filter(is_http);
            aliased.or_else(|| route::http_service(registry, namespace, host, uri.path()))?
        }
        PUBLIC_ROUTES => route::public_service(registry, method.as_str(), host, uri.path())?,
        destination => registry.service_of_destination(namespace, destination).filter(is_http)?,
    };
    Some(HttpRoute {
        namespace: service.record().namespace.clone(),
        service: service.record().name.clone(),
        key: http_key::read(view, service, uri, headers),
        has_affinity_cookie: service.http_keys().any(|key| key == HttpKey::Cookie(AFFINITY_COOKIE)),
        is_external: service.is_external(),
        is_implicit: service.is_implicit(),
    })
}
