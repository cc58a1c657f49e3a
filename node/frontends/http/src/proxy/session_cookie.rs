//! Adds the cookie of a sticky session to a response.

use http::header::{CACHE_CONTROL, FORWARDED, SET_COOKIE};
use http::request::Parts;
use http::uri::Scheme;
use http::{HeaderMap, HeaderValue};

/// Shared caches obey these instead of `Cache-Control`.
const SHARED_CACHE_HEADERS: [&str; 3] = ["cdn-cache-control", "surrogate-control", "x-accel-expires"];

/// Returns whether the visitor uses TLS, to this node or to a load balancer. The listener has removed the claims of untrusted senders.
pub(super) fn is_encrypted(head: &Parts) -> bool {
    // The first element describes the visitor's own connection.
    let first = |name: &str| head.headers.get(name)?.to_str().ok()?.split(',').next();
    let is_https = |pair: &str| pair.trim().replace('"', "").eq_ignore_ascii_case("proto=https");
    head.extensions.get() == Some(&Scheme::HTTPS)
        || head.uri.scheme() == Some(&Scheme::HTTPS)
        || first("x-forwarded-proto").is_some_and(|scheme| scheme.trim().eq_ignore_ascii_case("https"))
        || first(FORWARDED.as_str()).is_some_and(|element| element.split(';').any(is_https))
}

/// Sets the cookie, and keeps shared caches from giving it to other visitors (RFC 9111 §7.3).
pub(super) fn set(headers: &mut HeaderMap, cookie: HeaderValue) {
    headers.append(SET_COOKIE, cookie);
    for name in SHARED_CACHE_HEADERS {
        headers.remove(name);
    }

    let mut private = b"private".to_vec();
    for directive in headers.get_all(CACHE_CONTROL).iter().flat_map(|value| directives(value.as_bytes())) {
        let name = directive.split(|byte| *byte == b'=').next().unwrap_or_default().to_ascii_lowercase();
        if !matches!(&name[..], b"" | b"public" | b"private" | b"s-maxage") {
            private.extend([b", ", directive].concat());
        }
    }
    headers.insert(CACHE_CONTROL, HeaderValue::from_bytes(&private).expect("it consists of header values"));
}

/// Splits a value at the commas outside quotes.
fn directives(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut is_quoted = false;
    let is_separator = move |byte: &u8| {
        is_quoted ^= *byte == b'"';
        *byte == b',' && !is_quoted
    };
    value.split(is_separator).map(<[u8]>::trim_ascii)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_with_the_cookie_is_private() {
        for (before, after) in [
            (&[][..], "private"),
            (&["Public, max-age=60", "s-maxage=600"], "private, max-age=60"),
            (&["private=\"a, b\", no-cache=\"c, public\""], "private, no-cache=\"c, public\""),
            (&["no-store,"], "private, no-store"),
        ] {
            let mut headers: HeaderMap =
                before.iter().map(|value| (CACHE_CONTROL, HeaderValue::from_static(value))).collect();
            headers.insert("cdn-cache-control", HeaderValue::from_static("max-age=60"));
            set(&mut headers, HeaderValue::from_static("a=b"));
            assert_eq!(headers[CACHE_CONTROL], after);
            assert_eq!(headers.len(), 2, "{headers:?}");
        }
    }

    #[test]
    fn a_balancer_can_declare_tls() {
        for (name, value, expected) in [
            ("x-forwarded-proto", "HTTPS, http", true),
            ("x-forwarded-proto", "http, https", false),
            ("forwarded", "for=1.2.3.4; proto=\"https\", for=a", true),
            ("forwarded", "for=1.2.3.4;proto=http", false),
            ("accept", "https", false),
        ] {
            let (head, ()) = http::Request::builder().header(name, value).body(()).unwrap().into_parts();
            assert_eq!(is_encrypted(&head), expected, "{name}: {value}");
        }
    }
}
