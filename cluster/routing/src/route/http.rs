//! Routes an HTTP request to its service, by host and then by the longest path prefix.

use std::borrow::Cow;

use weft_cluster_registry::access::{is_handler_path, may_be_below};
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
/// does not fall through to a shorter one of its namespace, in any spelling.
pub fn public_service<'a>(registry: &'a State, method: &str, host: &str, path: &str) -> Option<&'a Service> {
    let namespaces = registry.public_namespaces();
    let is_public = |service: &&Service| {
        let record = service.record();
        service.is_public(&CallTarget { service: &record.name, method, path })
            && !is_handler_path(registry, &record.namespace, &record.name, path)
            && http_service(registry, &record.namespace, host, path).is_some_and(|it| it.record().name == record.name)
            && !evades_private_route(registry, &record.namespace, method, host, path)
    };
    best_route(host, path, |route| {
        namespaces.clone().filter_map(|it| registry.service_of_grpc(it, route)).find(is_public)
    })
}

/// Returns whether `path` misses a private route only by its spelling. One server can be an instance of both services.
fn evades_private_route(registry: &State, namespace: &str, method: &str, host: &str, path: &str) -> bool {
    let is_evaded = |(prefix, service): (&str, &Service)| {
        let is_spelled_alike = path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
        !is_spelled_alike
            && !service.is_public(&CallTarget { service: &service.record().name, method, path: prefix })
            && may_be_below(path, prefix)
    };
    route_hosts(host).any(|host| registry.http_paths(namespace, &host).any(is_evaded))
}

/// Returns the hosts whose routes apply to a request's host, by precedence.
fn route_hosts(host: &str) -> impl Iterator<Item = Cow<'_, str>> {
    let host = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    // A name with a final dot is the same host, unless a route names it in that form.
    let plain = host.strip_suffix('.');
    let domain = plain.unwrap_or(host).split_once('.').filter(|(_, domain)| domain.ends_with(char::is_alphabetic));
    let wildcard = domain.into_iter().map(|(_, domain)| Cow::Owned(format!("*.{domain}")));
    [host].into_iter().chain(plain).map(Cow::Borrowed).chain(wildcard).chain([Cow::Borrowed(names::ANY_HOST)])
}

fn best_route<'a>(host: &str, path: &str, holder: impl Fn(&str) -> Option<&'a Service>) -> Option<&'a Service> {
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
    route_hosts(host).find_map(|host| within(&host))
}

/// The path without its last segment.
fn parent(path: &str) -> Option<&str> {
    path.rfind('/').map(|end| &path[..end])
}

#[cfg(test)]
mod tests {
    use weft_proto::internal::v1::{NodeRecord, RegistryState, ServiceRecord};
    use weft_proto::v1::Policy;

    use super::*;

    fn service(name: &str, route: &str) -> ServiceRecord {
        let grpc_services = vec![name.into(), route.into()];
        ServiceRecord { namespace: "default".into(), name: name.into(), grpc_services, ..Default::default() }
    }

    fn registry(services: Vec<ServiceRecord>) -> State {
        let nodes = vec![NodeRecord { id: 1, name: "n1".into(), registry_replica_id: 1, ..Default::default() }];
        let registry = RegistryState { cluster_id: 7, shards_total: 1, nodes, services, ..Default::default() };
        State::from_proto(registry).expect("a good state")
    }

    #[test]
    fn no_spelling_of_a_private_route_is_public() {
        let public = |record| ServiceRecord { policies: vec![Policy { public: true, ..Policy::default() }], ..record };
        let registry = registry(vec![
            public(service("http:site", "http://shop.example")),
            public(service("http:cart", "http://shop.example/cart")),
            service("http:admin", "http://shop.example/admin"),
            public(service("http:help", "http://shop.example/admin/help")),
            service("http:reports", "http://shop.example/Reports"),
        ]);
        let find = |path| public_service(&registry, "GET", "shop.example:443", path).map(|it| &*it.record().name);
        for path in ["/admin", "/Admin", "/ADMIN/users", "//admin", "/%61dmin", "/x/../admin", "/admin;x", "/reports"] {
            assert_eq!(find(path), None, "{path}");
        }
        for path in ["/", "/admin.css", "/administration", "/x/admin", "/Cart"] {
            assert_eq!(find(path), Some("http:site"), "{path}");
        }
        assert_eq!(find("/admin/help/1"), Some("http:help"));
    }

    #[test]
    fn the_longest_prefix_within_the_host_wins() {
        let registry = registry(vec![
            service("http:site", "http://shop.example"),
            service("http:cart", "http://shop.example/cart"),
            service("http:items", "http://shop.example/cart/items"),
            service("http:any", "http://*/cart"),
            service("http:tenant", "http://*.shop.example"),
        ]);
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
