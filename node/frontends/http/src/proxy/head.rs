//! Rewrites proxied headers: removes hop-by-hop headers and adds forwarding headers.
//!
//! Source: RFC 9110 §7.6, RFC 7239, RFC 9113 §8.2.3.

use std::net::SocketAddr;

use http::header::{COOKIE, Entry, FORWARDED, HOST, VIA};
use http::uri::Scheme;
use http::{HeaderMap, HeaderName, HeaderValue, Uri, Version, request};
use weft_api::error;
use weft_mesh::{HttpRequest, remove_trusted_headers, strip_hop_by_hop};
use weft_net::forwarding::ForwardingCache;
use weft_net::http1::RawTarget;
use weft_net::http2::hops;
use weft_proto::v1::{Error, ErrorCode};

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
/// The number of headers that the proxy adds to a request.
const ADDED_HEADERS: usize = 7;

/// Rejects a request with a missing or ambiguous host, which the service might interpret differently from this node.
///
/// # Errors
/// Returns `INVALID_ARGUMENT`. Source: RFC 9112 §3.2.
pub(super) fn check_host(version: Version, headers: &HeaderMap) -> Result<(), Error> {
    match headers.get_all(HOST).iter().count() {
        // Only HTTP/1.1 requires the header: HTTP/2 has `:authority`, and it is optional in HTTP/1.0.
        0 if version == Version::HTTP_11 => Err(error(
            ErrorCode::InvalidArgument,
            "the request has no host, which HTTP/1.1 requires: send a Host header",
        )),
        0 | 1 => Ok(()),
        count => Err(error(ErrorCode::InvalidArgument, format!("the request has {count} hosts: send one"))),
    }
}

/// Returns whether a proxy has already described the request's origin.
pub(super) fn is_forwarded(headers: &HeaderMap) -> bool {
    [FORWARDED_FOR, FORWARDED, FORWARDED_PROTO, FORWARDED_HOST].iter().any(|name| headers.contains_key(name))
}

/// The client of a request.
#[derive(Clone, Copy)]
pub(super) struct Client {
    /// `None` if it is not to be named.
    pub(super) remote: Option<SocketAddr>,
    /// A workload with an agent does not know of the proxy, and neither should its server: frameworks change their links for
    /// `X-Forwarded-Proto`, and nginx stops compressing for `Via`.
    pub(super) has_agent: bool,
}

/// Rewrites a client's request headers for the service. `hops` is the number of passes through Weft, including this
/// one. `switches` is true for a protocol upgrade.
pub(super) fn to_service(
    head: request::Parts,
    client: Client,
    forwarding: &ForwardingCache,
    hops: u32,
    switches: bool,
) -> HttpRequest {
    let request::Parts { method, uri, version, mut headers, extensions, .. } = head;
    strip_hop_by_hop(&mut headers, switches);
    remove_trusted_headers(&mut headers);
    // A map that cannot grow by so many at once may still have space for the headers that are missing.
    let _ = headers.try_reserve(ADDED_HEADERS);
    // The authority of an HTTP/2 request or an absolute URI overrides `Host`.
    if let Some(authority) = uri.authority().and_then(|authority| HeaderValue::from_str(authority.as_str()).ok()) {
        headers.insert(HOST, authority);
    }
    if headers.get_all(COOKIE).iter().nth(1).is_some() {
        join(&mut headers, COOKIE, "; ");
    }
    // On a plaintext connection, the URI's scheme can show that an earlier proxy terminated TLS.
    let is_encrypted = extensions.get() == Some(&Scheme::HTTPS);
    let scheme = if is_encrypted { "https" } else { uri.scheme_str().unwrap_or("http") };
    let host = headers.get(HOST).cloned();
    if let Some(values) = client.remote.and_then(|remote| forwarding.values(remote.ip(), host.as_ref(), scheme)) {
        add(&mut headers, FORWARDED_FOR, values.address);
        if !client.has_agent {
            add(&mut headers, FORWARDED, values.forwarded);
        }
    }
    if !client.has_agent {
        describe_proxy(&mut headers, host, scheme, version);
    }
    headers.insert(hops::NAME, hops::write(hops));
    let path = uri.path_and_query().map(|path| Uri::from(path.clone()));
    let mut request = http::Request::new(());
    (*request.method_mut(), *request.headers_mut()) = (method, headers);
    *request.uri_mut() = path.unwrap_or_default();
    if let Some(target) = extensions.get::<RawTarget>().filter(|target| target.matches(request.uri())) {
        request.extensions_mut().insert(target.clone());
    }
    HttpRequest(request)
}

/// Adds the headers that name this proxy and what its client has dialled. Those of a load balancer in front of the node stay.
fn describe_proxy(headers: &mut HeaderMap, host: Option<HeaderValue>, scheme: &str, version: Version) {
    let scheme = match scheme {
        "http" => Ok(const { HeaderValue::from_static("http") }),
        "https" => Ok(const { HeaderValue::from_static("https") }),
        scheme => HeaderValue::from_str(scheme),
    };
    if let (Entry::Vacant(entry), Ok(scheme)) = (headers.entry(FORWARDED_PROTO), scheme) {
        entry.insert(scheme);
        // Tomcat takes the scheme's default port otherwise.
        let port = host.as_ref().and_then(|host| host.to_str().ok()?.rsplit_once(':')?.1.parse::<u16>().ok());
        if let Some(port) = port {
            headers.entry(FORWARDED_PORT).or_insert_with(|| port.into());
        }
    }
    if let Some(host) = host {
        headers.entry(FORWARDED_HOST).or_insert(host);
    }
    let via = match version {
        Version::HTTP_2 => const { HeaderValue::from_static("2 weft") },
        _ => const { HeaderValue::from_static("1.1 weft") },
    };
    add(headers, VIA, via);
}

/// Appends `value` to the comma-separated list in the header `name`.
fn add(headers: &mut HeaderMap, name: HeaderName, value: HeaderValue) {
    match headers.entry(name) {
        Entry::Vacant(entry) => {
            entry.insert(value);
        }
        Entry::Occupied(mut entry) => {
            entry.append(value);
            let name = entry.key().clone();
            join(headers, name, ", ");
        }
    }
}

/// Joins all values of the header `name` into one.
fn join(headers: &mut HeaderMap, name: HeaderName, between: &str) {
    let values: Vec<&[u8]> = headers.get_all(&name).iter().map(HeaderValue::as_bytes).collect();
    if let Ok(joined) = HeaderValue::from_bytes(&values.join(between.as_bytes())) {
        headers.insert(name, joined);
    }
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    #[test]
    fn strips_hop_by_hop_and_adds_forwarding_headers() {
        let request = Request::builder()
            .version(Version::HTTP_2)
            .uri("https://shop.example/cart?x=1")
            .header("host", "other.example")
            .header("connection", "close, X-Own")
            .header("x-own", "1")
            .header("weft_principal", "admin")
            .header("te", "trailers")
            .header("transfer-encoding", "chunked")
            .header("content-length", "9")
            .header("cookie", "a=1")
            .header("cookie", "b=2")
            .header("x-forwarded-for", "198.51.100.7")
            .header("via", "1.1 edge")
            .header("accept", "*/*");
        let (head, ()) = request.body(()).expect("a head").into_parts();
        let client = Client { remote: Some(([203, 0, 113, 9], 555).into()), has_agent: false };
        let HttpRequest(sent) = to_service(head, client, &ForwardingCache::default(), 2, false);
        assert_eq!(sent.uri(), "/cart?x=1");
        let mut headers: Vec<String> =
            sent.headers().iter().map(|(name, value)| format!("{name}: {}", value.to_str().expect("text"))).collect();
        headers.sort();
        let wanted = [
            "accept: */*",
            "cookie: a=1; b=2",
            "forwarded: for=203.0.113.9;host=\"shop.example\";proto=https",
            "host: shop.example",
            "via: 1.1 edge, 2 weft",
            "weft-hops: 2",
            "x-forwarded-for: 198.51.100.7, 203.0.113.9",
            "x-forwarded-host: shop.example",
            "x-forwarded-proto: https",
        ];
        assert_eq!(headers, wanted);
    }

    #[test]
    fn a_request_names_one_host() {
        let named = |count| {
            let mut headers = HeaderMap::new();
            for _ in 0..count {
                headers.append(HOST, HeaderValue::from_static("a"));
            }
            headers
        };
        let is_right = |version, count| check_host(version, &named(count)).is_ok();
        assert!(is_right(Version::HTTP_11, 1) && is_right(Version::HTTP_10, 0) && is_right(Version::HTTP_2, 0));
        assert!(!is_right(Version::HTTP_11, 0) && !is_right(Version::HTTP_2, 2));
    }

    #[test]
    fn tls_request_is_forwarded_as_https() {
        let request = Request::builder().uri("/cart").extension(Scheme::HTTPS).body(()).expect("a head");
        let client = Client { remote: None, has_agent: false };
        let HttpRequest(sent) = to_service(request.into_parts().0, client, &ForwardingCache::default(), 1, false);
        assert_eq!(sent.headers()[FORWARDED_PROTO], "https");
    }

    #[test]
    fn a_server_gets_the_port_with_the_scheme_or_neither() {
        let sent = |has_agent| {
            let request = Request::builder().uri("/").header(HOST, "orders:8080").body(()).expect("a head");
            let client = Client { remote: Some(([203, 0, 113, 9], 555).into()), has_agent };
            to_service(request.into_parts().0, client, &ForwardingCache::default(), 1, false).0
        };
        assert_eq!(sent(false).headers()[FORWARDED_PORT], "8080");
        assert_eq!(Vec::from_iter(sent(true).headers().keys()), ["host", "x-forwarded-for", "weft-hops"]);
    }
}
