//! Validation of names. Frontends and `apply` use the same rules.

use std::net::Ipv4Addr;

pub use weft_common::address::host_and_port;

use super::limits::{
    DEDUP_WINDOW_MS_MAX, EVENT_BYTES_MAX, NAME_CHARS_MAX, NAMESPACE_DEFAULT, PARTITIONS_MAX, SERVICE_CHARS_MAX,
    TOPIC_NAME_CHARS_MAX,
};

/// What the names of Thrift services begin with: a gRPC service may have the same name beside it.
pub const THRIFT: &str = "thrift:";

/// What the names of HTTP services begin with.
pub const HTTP: &str = "http:";

/// The host of a route that does not mind it.
pub const ANY_HOST: &str = "*";

/// In place of a namespace, where things are listed: those of all namespaces.
pub const ALL_NAMESPACES: &str = "*";

/// Weft's own API for Thrift clients, which every node serves.
pub const THRIFT_OWN: &str = "thrift:Weft";

/// Characters of a wrong text that a message shows.
const SHOWN_CHARS_MAX: usize = 64;

/// The namespace meant: an empty one stands for "default".
pub fn namespace_or_default(namespace: &str) -> &str {
    if namespace.is_empty() { NAMESPACE_DEFAULT } else { namespace }
}

/// What a message shows of a text that may be long: its beginning, in quotes.
pub fn shown(text: &str) -> String {
    let cut: String = text.chars().take(SHOWN_CHARS_MAX).collect();
    if cut.len() == text.len() { format!("{text:?}") } else { format!("{cut:?} and so on") }
}

/// Checks the name of a `what` ("namespace", "group", ...): 1..=128 characters of a-z A-Z 0-9 . _ - of which the
/// first is a letter or digit.
///
/// # Errors
/// One sentence that says what is wrong and what would be right.
pub fn check(what: &str, name: &str) -> Result<(), String> {
    const RULE: &str = "use 1 to 128 characters of a-z A-Z 0-9 . _ - and begin with a letter or digit";
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    if name.is_empty() {
        return Err(format!("the {what} name is empty: {RULE}"));
    }
    let chars = name.chars().count();
    if chars > NAME_CHARS_MAX {
        return Err(format!("the {what} name has {chars} characters: {RULE}"));
    }
    if let Some(wrong) = name.chars().find(|c| !allowed(*c)) {
        return Err(format!("the {what} name {name:?} contains {wrong:?}: {RULE}"));
    }
    if !name.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        return Err(format!("the {what} name {name:?} does not begin with a letter or digit: {RULE}"));
    }
    Ok(())
}

/// Checks a topic's name by Kafka's rule: 1 to 249 characters of a-z A-Z 0-9 . _ -, other than `.` and `..`. `what` is the
/// topic's role in the message, such as "dead-letter topic".
///
/// # Errors
/// A sentence that names the problem and the rule.
pub fn check_topic(what: &str, name: &str) -> Result<(), String> {
    const RULE: &str = "use 1 to 249 characters of a-z A-Z 0-9 . _ -";
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    if name.is_empty() {
        return Err(format!("the {what} name is empty: {RULE}"));
    }
    let chars = name.chars().count();
    if chars > TOPIC_NAME_CHARS_MAX {
        return Err(format!("the {what} name has {chars} characters: {RULE}"));
    }
    if let Some(wrong) = name.chars().find(|c| !allowed(*c)) {
        return Err(format!("the {what} name {name:?} contains {wrong:?}: {RULE}"));
    }
    if matches!(name, "." | "..") {
        return Err(format!("the {what} name {name:?} is reserved, because it cannot be part of a URL: use another"));
    }
    Ok(())
}

/// Returns whether a topic name is valid only from feature level 3 on, because it is long or begins with `.`, `_` or `-`.
pub fn is_extended_topic(name: &str) -> bool {
    let is_basic = name.len() <= NAME_CHARS_MAX && name.starts_with(|c: char| c.is_ascii_alphanumeric());
    !is_basic && check_topic("topic", name).is_ok()
}

/// Checks the name of a service, or of a gRPC service: 1..=255 characters of a-z A-Z 0-9 . _ - of which the first is a
/// letter or digit, and not one of Weft's own or of gRPC's. Those of Thrift and HTTP services are behind "thrift:" and "http:".
///
/// # Errors
/// One sentence that says what is wrong and what would be right.
pub fn check_service(what: &str, name: &str) -> Result<(), String> {
    const RULE: &str = "use 1 to 255 characters of a-z A-Z 0-9 . _ - and begin with a letter or digit";
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    let plain = [THRIFT, HTTP].iter().find_map(|kind| name.strip_prefix(*kind)).unwrap_or(name);
    let begins = plain.starts_with(|c: char| c.is_ascii_alphanumeric());
    if !begins || name.len() > SERVICE_CHARS_MAX || !plain.chars().all(allowed) {
        return Err(format!("the {what} name {} is not allowed: {RULE}", shown(name)));
    }
    match ["weft.v1.", "grpc.health.", "grpc.reflection."].iter().find(|own| name.starts_with(**own)) {
        Some(own) => {
            Err(format!("the {what} name {name:?} is not allowed: names that begin with {own} are reserved for Weft"))
        }
        None => Ok(()),
    }
}

/// Whether a service is called over gRPC: the names of others begin with their protocol.
pub fn is_grpc(service: &str) -> bool {
    !service.contains(':')
}

/// Which requests an HTTP service takes, as the registry has it: those to a host whose path begins with the segments of `path`.
/// An empty host, or "*", stands for any; an empty path, or "/", for all of a host.
pub fn http_route(host: &str, path: &str) -> String {
    let host = if host.is_empty() { ANY_HOST } else { host };
    let slash = if path.is_empty() || path.starts_with('/') { "" } else { "/" };
    format!("http://{}{slash}{}", host.to_ascii_lowercase(), path.trim_end_matches('/'))
}

/// Whether a path is a node's own, unless a service has it at a host of its own.
pub fn is_own_path(path: &str) -> bool {
    matches!(path, "" | "/" | "/v1") || path.starts_with("/v1/")
}

/// Checks a route of an HTTP service, "http://shop.example/cart" or "http://*/cart", and writes it as the registry has it.
///
/// # Errors
/// One sentence that says what is wrong and what would be right.
pub fn check_http_route(route: &str) -> Result<String, String> {
    let wrong = |rule: &str| Err(format!("the route {} is not allowed: {rule}", shown(route)));
    let Some(rest) = route.strip_prefix("http://").filter(|_| route.len() <= SERVICE_CHARS_MAX) else {
        return wrong("write http://HOST/PATH with at most 255 characters, and * for any host");
    };
    let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let is_host =
        |host: &str| host.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_'));
    if host != ANY_HOST && (host.is_empty() || !is_host(host)) {
        return wrong("the host must be a name or an IPv4 address without a port, or * for any host");
    }
    if !path.bytes().all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'?' | b'#')) || path.contains("//") {
        return wrong("the path must not contain spaces, ?, # or empty segments");
    }
    let path = path.trim_end_matches('/');
    // Clients reach the nodes themselves by these.
    let is_of_nodes = host == ANY_HOST || host.eq_ignore_ascii_case("localhost") || host.parse::<Ipv4Addr>().is_ok();
    if is_of_nodes && is_own_path(path) {
        return wrong(
            "/ and /v1 are reserved for the node on *, localhost and IP addresses; use a host name or another path",
        );
    }
    Ok(http_route(host, path))
}

/// Checks an instance's address, host:port.
///
/// # Errors
/// One sentence that says what is wrong and what would be right.
pub fn check_address(address: &str) -> Result<(), String> {
    const RULE: &str = "use a host:port that the home node can reach, such as 10.0.0.7:8080 or [fd00::7]:8080";
    match host_and_port(address).filter(|_| address.len() <= 255) {
        Some(_) => Ok(()),
        None => Err(format!("the address {} is not allowed: {RULE}", shown(address))),
    }
}

/// Checks for how long a topic is to know the ids of its events.
///
/// # Errors
/// One sentence that says what is wrong and what would be right.
pub fn check_dedup_window(ms: u32) -> Result<(), String> {
    match ms {
        0..=DEDUP_WINDOW_MS_MAX => Ok(()),
        _ => Err(format!(
            "dedup_window_ms is {ms}: use up to {DEDUP_WINDOW_MS_MAX} (one day), or 0 to disable deduplication"
        )),
    }
}

/// Checks a topic's partition count and largest event.
///
/// # Errors
/// One sentence that says what is wrong and what would be right.
pub fn check_topic_sizes(partitions: u32, event_bytes_max: u32) -> Result<(), String> {
    if !(1..=PARTITIONS_MAX).contains(&partitions) {
        return Err(format!("partitions is {partitions}: use 1 to {PARTITIONS_MAX}"));
    }
    if !(1..=EVENT_BYTES_MAX).contains(&event_bytes_max) {
        return Err(format!("event_bytes_max is {event_bytes_max}: use 1 to {EVENT_BYTES_MAX} (8 MiB)"));
    }
    Ok(())
}
