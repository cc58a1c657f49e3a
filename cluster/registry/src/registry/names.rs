//! Validation of names. Frontends and `apply` use the same rules.

use std::net::Ipv4Addr;

pub use weft_common::address::host_and_port;

use super::limits::{
    DEDUP_WINDOW_MS_MAX, EVENT_BYTES_MAX, NAME_CHARS_MAX, NAMESPACE_DEFAULT, PARTITIONS_MAX, SERVICE_CHARS_MAX,
    TOPIC_NAME_CHARS_MAX,
};

/// The prefix of Thrift service names. It lets a gRPC service have the same base name.
pub const THRIFT: &str = "thrift:";

/// The prefix of HTTP service names.
pub const HTTP: &str = "http:";

/// The prefix of TCP service names.
pub const TCP: &str = "tcp:";

/// The host of a route that matches every host.
pub const ANY_HOST: &str = "*";

/// Selects all namespaces in a listing.
pub const ALL_NAMESPACES: &str = "*";

/// Weft's own API for Thrift clients, which every node serves.
pub const THRIFT_OWN: &str = "thrift:Weft";

/// Maximum number of characters of an invalid value that an error message quotes.
const SHOWN_CHARS_MAX: usize = 64;

/// An invalid name, route, address or topic setting. The message names the problem and the rule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct CheckError(String);

impl From<CheckError> for String {
    fn from(error: CheckError) -> String {
        error.to_string()
    }
}

/// Returns "default" for an empty namespace, and any other unchanged.
pub fn namespace_or_default(namespace: &str) -> &str {
    if namespace.is_empty() { NAMESPACE_DEFAULT } else { namespace }
}

/// Quotes a value for an error message, and truncates it if it is long.
pub fn shown(text: &str) -> String {
    let cut: String = text.chars().take(SHOWN_CHARS_MAX).collect();
    if cut.len() == text.len() { format!("{text:?}") } else { format!("{cut:?} and so on") }
}

/// Validates a name: 1 to 128 characters of a-z A-Z 0-9 . _ -, starting with a letter or digit. `kind` names the object
/// in the message, such as "namespace" or "group".
///
/// # Errors
/// A sentence that names the problem and the rule.
pub fn check(kind: &str, name: &str) -> Result<(), CheckError> {
    const RULE: &str = "use 1 to 128 characters of a-z A-Z 0-9 . _ - and begin with a letter or digit";
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    if name.is_empty() {
        return Err(CheckError(format!("the {kind} name is empty: {RULE}")));
    }
    let chars = name.chars().count();
    if chars > NAME_CHARS_MAX {
        return Err(CheckError(format!("the {kind} name has {chars} characters: {RULE}")));
    }
    if let Some(wrong) = name.chars().find(|c| !allowed(*c)) {
        return Err(CheckError(format!("the {kind} name {name:?} contains {wrong:?}: {RULE}")));
    }
    if !name.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        return Err(CheckError(format!("the {kind} name {name:?} does not begin with a letter or digit: {RULE}")));
    }
    Ok(())
}

/// Checks a topic's name by Kafka's rule: 1 to 249 characters of a-z A-Z 0-9 . _ -, other than `.` and `..`. `kind` is the
/// topic's role in the message, such as "dead-letter topic".
///
/// # Errors
/// A sentence that names the problem and the rule.
pub fn check_topic(kind: &str, name: &str) -> Result<(), CheckError> {
    const RULE: &str = "use 1 to 249 characters of a-z A-Z 0-9 . _ -";
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    if name.is_empty() {
        return Err(CheckError(format!("the {kind} name is empty: {RULE}")));
    }
    let chars = name.chars().count();
    if chars > TOPIC_NAME_CHARS_MAX {
        return Err(CheckError(format!("the {kind} name has {chars} characters: {RULE}")));
    }
    if let Some(wrong) = name.chars().find(|c| !allowed(*c)) {
        return Err(CheckError(format!("the {kind} name {name:?} contains {wrong:?}: {RULE}")));
    }
    if matches!(name, "." | "..") {
        return Err(CheckError(format!(
            "the {kind} name {name:?} is reserved, because it cannot be part of a URL: use another"
        )));
    }
    Ok(())
}

/// Returns whether a topic name is valid only from feature level 3 on, because it is long or begins with `.`, `_` or `-`.
pub fn is_extended_topic(name: &str) -> bool {
    let is_basic = name.len() <= NAME_CHARS_MAX && name.starts_with(|c: char| c.is_ascii_alphanumeric());
    !is_basic && check_topic("topic", name).is_ok()
}

/// Validates a service name or a gRPC service name: 1 to 255 characters of a-z A-Z 0-9 . _ -, starting with a letter or
/// digit, after an optional "thrift:", "http:" or "tcp:" prefix. The packages of Weft and of gRPC's own services are reserved.
///
/// # Errors
/// A sentence that names the problem and the rule.
pub fn check_service(kind: &str, name: &str) -> Result<(), CheckError> {
    const RULE: &str = "use 1 to 255 characters of a-z A-Z 0-9 . _ - and begin with a letter or digit";
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    let plain = [THRIFT, HTTP, TCP].iter().find_map(|prefix| name.strip_prefix(*prefix)).unwrap_or(name);
    let begins = plain.starts_with(|c: char| c.is_ascii_alphanumeric());
    if !begins || name.len() > SERVICE_CHARS_MAX || !plain.chars().all(allowed) {
        return Err(CheckError(format!("the {kind} name {} is not allowed: {RULE}", shown(name))));
    }
    match ["weft.v1.", "grpc.health.", "grpc.reflection."].iter().find(|own| name.starts_with(**own)) {
        Some(own) => Err(CheckError(format!(
            "the {kind} name {name:?} is not allowed: names that begin with {own} are reserved for Weft"
        ))),
        None => Ok(()),
    }
}

/// The stem of the name of a service for pods' ports that no Kubernetes Service leads to. No Service's name has an underscore.
pub const POD_PORT: &str = "pod_port";

/// Returns the name of the service for a port of pods that no Kubernetes Service leads to. `prefix` is that of its protocol.
pub fn pod_port_service(prefix: &str, port: u16) -> String {
    format!("{prefix}{POD_PORT}.{port}")
}

/// Returns the name of the TCP service for that port of one workload's pods, or `None` if that is no valid name.
pub fn workload_port_service(port: u16, workload: &str) -> Option<String> {
    Some(format!("{}.{workload}", pod_port_service(TCP, port))).filter(|it| check_service("service", it).is_ok())
}

/// The inverse of those two for TCP. Only closed ports have another protocol.
pub fn pod_port_of(service: &str) -> Option<u16> {
    service.strip_prefix(TCP)?.strip_prefix(POD_PORT)?.strip_prefix('.')?.split('.').next()?.parse().ok()
}

/// Whether a service uses gRPC. Other services' names have a protocol prefix.
pub fn is_grpc(service: &str) -> bool {
    !service.contains(':')
}

/// Returns the canonical form of an HTTP route, which matches requests to `host` whose path starts with the segments of
/// `path`. An empty host or "*" matches any host. An empty path or "/" matches all paths.
pub fn http_route(host: &str, path: &str) -> String {
    let host = if host.is_empty() { ANY_HOST } else { host };
    let slash = if path.is_empty() || path.starts_with('/') { "" } else { "/" };
    let mut route = ["http://", host, slash, path.trim_end_matches('/')].concat();
    route[.."http://".len() + host.len()].make_ascii_lowercase();
    route
}

/// Returns whether one request can match both of two canonical routes.
pub fn routes_overlap(one: &str, other: &str) -> bool {
    let (one_host, one_path) = host_and_path(one);
    let (other_host, other_path) = host_and_path(other);
    (covers_host(one_host, other_host) || covers_host(other_host, one_host))
        && (covers_path(one_path, other_path) || covers_path(other_path, one_path))
}

/// Splits a route. A host with a final dot is the same host.
fn host_and_path(route: &str) -> (&str, &str) {
    let rest = route.trim_start_matches("http://");
    let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    (host.trim_end_matches('.'), path)
}

/// A wildcard stands for one label.
fn covers_host(pattern: &str, host: &str) -> bool {
    match pattern.strip_prefix("*.") {
        Some(domain) => host.split_once('.').is_some_and(|(_, rest)| rest == domain),
        None => pattern == ANY_HOST || pattern == host,
    }
}

fn covers_path(prefix: &str, path: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Whether a path is reserved for the node. A service can use it only under its own host name.
pub fn is_own_path(path: &str) -> bool {
    matches!(path, "" | "/" | "/v1") || path.starts_with("/v1/")
}

/// Validates an HTTP route, such as "http://shop.example/cart" or "http://*/cart", and returns its canonical form.
///
/// # Errors
/// A sentence that names the problem and the rule.
pub fn check_http_route(route: &str) -> Result<String, CheckError> {
    let reject = |rule: &str| Err(CheckError(format!("the route {} is not allowed: {rule}", shown(route))));
    let Some(rest) = route.strip_prefix("http://").filter(|_| route.len() <= SERVICE_CHARS_MAX) else {
        return reject("write http://HOST/PATH with at most 255 characters, and * for any host");
    };
    let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let is_host =
        |host: &str| host.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_'));
    // A wildcard must not match the addresses that clients use to reach the nodes.
    let domain = host.strip_prefix("*.").filter(|domain| domain.ends_with(char::is_alphabetic)).unwrap_or(host);
    if host != ANY_HOST && (host.is_empty() || !is_host(domain)) {
        return reject("the host must be a name or an IPv4 address without a port, *.DOMAIN, or * for any host");
    }
    if !path.bytes().all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'?' | b'#')) || path.contains("//") {
        return reject("the path must not contain spaces, ?, # or empty segments");
    }
    let path = path.trim_end_matches('/');
    // Clients use these hosts to reach the nodes themselves.
    let is_of_nodes = host == ANY_HOST || host.eq_ignore_ascii_case("localhost") || host.parse::<Ipv4Addr>().is_ok();
    if is_of_nodes && is_own_path(path) {
        return reject(
            "/ and /v1 are reserved for the node on *, localhost and IP addresses; use a host name or another path",
        );
    }
    Ok(http_route(host, path))
}

/// Checks an instance's address, host:port.
///
/// # Errors
/// A sentence that names the problem and the rule.
pub fn check_address(address: &str) -> Result<(), CheckError> {
    const RULE: &str = "use a host:port that the home node can reach, such as 10.0.0.7:8080 or [fd00::7]:8080";
    match host_and_port(address).filter(|_| address.len() <= 255) {
        Some(_) => Ok(()),
        None => Err(CheckError(format!("the address {} is not allowed: {RULE}", shown(address)))),
    }
}

/// Validates a topic's deduplication window.
///
/// # Errors
/// A sentence that names the allowed range.
pub fn check_dedup_window(ms: u32) -> Result<(), CheckError> {
    match ms {
        0..=DEDUP_WINDOW_MS_MAX => Ok(()),
        _ => Err(CheckError(format!(
            "dedup_window_ms is {ms}: use up to {DEDUP_WINDOW_MS_MAX} (one day), or 0 to disable deduplication"
        ))),
    }
}

/// Checks a topic's partition count and largest event.
///
/// # Errors
/// A sentence that names the allowed range.
pub fn check_topic_sizes(partitions: u32, event_bytes_max: u32) -> Result<(), CheckError> {
    if !(1..=PARTITIONS_MAX).contains(&partitions) {
        return Err(CheckError(format!("partitions is {partitions}: use 1 to {PARTITIONS_MAX}")));
    }
    if !(1..=EVENT_BYTES_MAX).contains(&event_bytes_max) {
        return Err(CheckError(format!("event_bytes_max is {event_bytes_max}: use 1 to {EVENT_BYTES_MAX} (8 MiB)")));
    }
    Ok(())
}
