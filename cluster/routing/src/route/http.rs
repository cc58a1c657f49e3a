//! Routes an HTTP request to its service, by host and then by the longest path prefix.

use weft_cluster_registry::registry::limits::SERVICE_CHARS_MAX;
use weft_cluster_registry::registry::{Service, State, names};

/// The prefix of every route, before its host.
const NO_HOST: &str = "http://";

/// Returns the service for a request to `host` (with or without a port) and `path`. Routes of that host take precedence
/// over those of any host, and the longest prefix of whole segments wins. An empty namespace stands for "default".
pub fn http_service<'a>(registry: &'a State, namespace: &str, host: &str, path: &str) -> Option<&'a Service> {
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
    // A name with a final dot is the same host, unless a route names it in that form.
    [Some(host), host.strip_suffix('.'), Some(names::ANY_HOST)].into_iter().flatten().find_map(|host| {
        let route = names::http_route(host, path);
        let mut prefix = Some(&*route);
        while let Some(it) = prefix.filter(|it| it.len() >= NO_HOST.len()) {
            let found = registry.service_of_grpc(namespace, it);
            if found.is_some() {
                return found;
            }
            prefix = parent(it);
        }
        None
    })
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
