//! Routes an HTTP request to its service, by host and then by the longest path prefix.

use weft_cluster_registry::access::is_handler_path;
use weft_cluster_registry::policy::CallTarget;
use weft_cluster_registry::registry::limits::SERVICE_CHARS_MAX;
use weft_cluster_registry::registry::{Service, State, names};

/// The header that selects a service by its alias, whatever the request's host and path. Nodes set it for an agent's requests.
pub const DESTINATION: &str = "weft-destination";
/// The [`DESTINATION`] of the public listener's requests. No alias has this form.
pub const PUBLIC_ROUTES: &str = "*";
/// The prefix of every route, before its host.
const NO_HOST: &str = "http://";

/// Returns the service for a request to `host` (with or without a port) and `path`. Routes of that host take precedence
/// over wildcards and those of any host, and the longest prefix of whole segments wins. An empty namespace stands for "default".
pub fn http_service<'a>(registry: &'a State, namespace: &str, host: &str, path: &str) -> Option<&'a Service> {
    best_route(host, path, |route| registry.service_of_grpc(namespace, route))
}

/// Like [`http_service`] for all namespaces, but returns the service only if the request is public. A request for a private route
/// does not fall through to a shorter one of its namespace.
pub fn public_service<'a>(registry: &'a State, method: &str, host: &str, path: &str) -> Option<&'a Service> {
    let namespaces = registry.public_namespaces();
    let is_public = |service: &&Service| {
        let record = service.record();
        service.is_public(&CallTarget { service: &record.name, method, path })
            && !is_handler_path(registry, &record.namespace, &record.name, path)
            && http_service(registry, &record.namespace, host, path).is_some_and(|it| it.record().name == record.name)
    };
    best_route(host, path, |route| {
        namespaces.clone().filter_map(|it| registry.service_of_grpc(it, route)).find(is_public)
    })
}

fn best_route<'a>(host: &str, path: &str, holder: impl Fn(&str) -> Option<&'a Service>) -> Option<&'a Service> {
    let host = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    // `OPTIONS *` is about the whole host.
    let path = if path.starts_with('/') { path } else { "" };
    let long = path.len() > SERVICE_CHARS_MAX;
    // No route is longer.
    let path = &path[..path.floor_char_boundary(SERVICE_CHARS_MAX)];
    let path = if long { parent(path)? } else { path };
    let within = |host: &str| {
        let route = names::http_route(host, path);
        let mut prefix = Some(&*route);
        while let Some(it) = prefix.filter(|it| it.len() >= NO_HOST.len()) {
            let found = holder(it);
            if found.is_some() {
                return found;
            }
            prefix = parent(it);
        }
        None
    };
    // A name with a final dot is the same host, unless a route names it in that form.
    let plain = host.strip_suffix('.');
    let domain = plain.unwrap_or(host).split_once('.').filter(|(_, domain)| domain.ends_with(char::is_alphabetic));
    within(host)
        .or_else(|| within(plain?))
        .or_else(|| within(&format!("*.{}", domain?.1)))
        .or_else(|| within(names::ANY_HOST))
}

/// The path without its last segment.
fn parent(path: &str) -> Option<&str> {
    path.rfind('/').map(|end| &path[..end])
}

#[cfg(test)]
mod tests {
    use weft_proto::internal::v1::{NodeRecord, RegistryState, ServiceRecord};

    use super::*;

    #[test]
    fn the_longest_prefix_within_the_host_wins() {
        let services = [
            ("http:site", "http://shop.example"),
            ("http:cart", "http://shop.example/cart"),
            ("http:items", "http://shop.example/cart/items"),
            ("http:any", "http://*/cart"),
            ("http:tenant", "http://*.shop.example"),
        ];
        let services = services.map(|(name, route)| ServiceRecord {
            namespace: "default".into(),
            name: name.into(),
            grpc_services: vec![name.into(), route.into()],
            ..Default::default()
        });
        let node = NodeRecord { id: 1, name: "n1".into(), registry_replica_id: 1, ..Default::default() };
        let registry = RegistryState {
            cluster_id: 7,
            shards_total: 1,
            nodes: vec![node],
            services: services.into(),
            ..Default::default()
        };
        let registry = State::from_proto(registry).expect("a good state");
        let long = format!("/cart/{}", "x/".repeat(20_000));
        for (host, path, wanted) in [
            ("shop.example", "/", Some("http:site")),
            ("SHOP.example:7400", "/about", Some("http:site")),
            ("shop.example.", "/cart", Some("http:cart")),
            ("Shop.Example.:7400", "/about", Some("http:site")),
            ("shop.example..", "/about", None),
            ("shop.example", "/cart", Some("http:cart")),
            ("shop.example", "/cart/", Some("http:cart")),
            ("shop.example", "/carts", Some("http:site")),
            ("shop.example", "/cart/items/7", Some("http:items")),
            ("shop.example", "/cart/itemsX", Some("http:cart")),
            ("shop.example", &long, Some("http:cart")),
            ("shop.example", "*", Some("http:site")),
            ("other.example", "/cart/7", Some("http:any")),
            ("other.example", "/", None),
            ("Ann.shop.example.:80", "/cart", Some("http:tenant")),
            ("a.b.shop.example", "/", None),
            ("[::1]:7400", "/cart", Some("http:any")),
            ("", "/cart", Some("http:any")),
            ("*", "/x", None),
        ] {
            let found = http_service(&registry, "", host, path).map(|service| &*service.record().name);
            assert_eq!(found, wanted, "{host} {}", names::shown(path));
        }
        assert!(http_service(&registry, "eu", "shop.example", "/").is_none());
    }
}
