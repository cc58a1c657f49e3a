//! Tells the fixed segments of an HTTP path from those that hold IDs, names or secrets.

use weft_cluster_registry::policy::MethodPattern;
use weft_proto::internal::v1::ServiceRecord;

const SEGMENT_BYTES_MAX: usize = 32;
const WORD_LETTERS_MAX: usize = 16;
/// "healthcheck" has five consonants in a row. Random letters soon have more.
const CONSONANTS_MAX: usize = 5;

/// Returns a path without its query, fragment and parameters.
pub(crate) fn bare_path(path: &str) -> &str {
    &path[..path.bytes().position(|byte| matches!(byte, b'?' | b'#' | b';')).unwrap_or(path.len())]
}

/// Returns the paths of a service's routes.
pub(crate) fn mount_paths(service: &ServiceRecord) -> impl Iterator<Item = &str> {
    service.grpc_services.iter().filter_map(|route| {
        let address = route.strip_prefix("http://")?;
        Some(&address[address.find('/')?..])
    })
}

/// Returns the paths of a service's routes and policies.
pub(super) fn configured_paths(service: &ServiceRecord) -> impl Iterator<Item = &str> {
    let policies = service.policies.iter().filter_map(|policy| MethodPattern::new(&policy.method).path);
    mount_paths(service).chain(policies)
}

/// Returns whether `path` begins with the whole segments of `prefix`.
pub(crate) fn is_below(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Splits a path after the longest of `prefixes` that it is below.
pub(crate) fn split_prefix<'a, 'b>(path: &'a str, prefixes: impl Iterator<Item = &'b str>) -> (&'a str, &'a str) {
    path.split_at(prefixes.filter(|prefix| is_below(path, prefix)).map(str::len).max().unwrap_or(0))
}

/// Returns whether a segment only introduces an API, so that the next one names a resource.
pub(crate) fn is_api_prefix(segment: &str) -> bool {
    match segment.as_bytes() {
        b"api" | b"apis" | b"rest" | b"rpc" => true,
        [b'v', b'0'..=b'9', rest @ ..] => matches!(
            rest,
            [] | [b'0'..=b'9'] | [b'.', b'0'..=b'9'] | [b'b', b'e', b't', b'a', _] | [b'a', b'l', b'p', b'h', b'a', _]
        ),
        _ => false,
    }
}

/// Returns whether a segment reads like words that a programmer chose, such as `line-items`, `getUser` or `app.js`.
pub(crate) fn is_fixed(segment: &str) -> bool {
    are_words(segment.as_bytes()) || is_api_prefix(segment) || matches!(segment, "oauth2" | "2fa" | "s3" | "i18n")
}

fn are_words(segment: &[u8]) -> bool {
    if segment.len() > SEGMENT_BYTES_MAX {
        return false;
    }
    let mut letters = 0;
    let mut consonants = 0;
    let mut capitals = 0;
    for byte in segment {
        match byte {
            b'-' | b'_' | b'.' => (letters, consonants) = (0, 0),
            b'a' | b'e' | b'i' | b'o' | b'u' | b'y' => (letters, consonants) = (letters + 1, 0),
            b'b'..=b'z' => (letters, consonants) = (letters + 1, consonants + 1),
            b'A'..=b'Z' if letters != 1 => (letters, consonants, capitals) = (1, 0, capitals + 1),
            _ => return false,
        }
        if letters > WORD_LETTERS_MAX || consonants > CONSONANTS_MAX {
            return false;
        }
    }
    letters > 0 && 3 * capitals <= segment.len()
}

/// Returns whether the segment after this one is usually a person's name or a secret, even if it reads like a word.
pub(super) fn precedes_private(segment: &str) -> bool {
    segment.as_bytes().split(|byte| matches!(byte, b'-' | b'_')).any(|word| {
        matches!(
            word.strip_suffix(b"s").unwrap_or(word),
            b"u" | b"user"
                | b"profile"
                | b"member"
                | b"customer"
                | b"people"
                | b"token"
                | b"key"
                | b"apikey"
                | b"secret"
                | b"password"
                | b"reset"
                | b"session"
                | b"invite"
                | b"verify"
                | b"confirm"
                | b"share"
                | b"unsubscribe"
                | b"hook"
                | b"webhook"
        )
    })
}

/// Returns a request's method, or `OTHER` if it is not a standard one.
pub(super) fn known_method(method: &str) -> &str {
    match method {
        "GET" | "POST" | "PUT" | "DELETE" | "PATCH" | "HEAD" | "OPTIONS" | "CONNECT" | "TRACE" | "QUERY" => method,
        _ => "OTHER",
    }
}

/// Returns whether a role's pattern can name this method.
pub(crate) fn is_method_name(method: &str) -> bool {
    !method.is_empty() && method.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-'))
}
