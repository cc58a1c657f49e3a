//! Parses the headers of a gRPC request.

use http::header::{CONTENT_TYPE, HOST};
use http::{HeaderMap, HeaderName, Method, Request};
use tokio::time::Instant;
use weft_api::error;
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::registry::names;
use weft_cluster_routing::route;
use weft_mesh::{CallSpec, remove_trusted_headers};
use weft_net::http2::{hops, timeout};
use weft_proto::v1::{Error, ErrorCode};

/// The namespace in which the service is looked up.
pub(super) const NAMESPACE: HeaderName = HeaderName::from_static("weft-namespace");
/// The client's self-reported name.
const CALLER: HeaderName = HeaderName::from_static("weft-caller");
/// If `true`, the call may be retried even if it may have run.
const IDEMPOTENT: HeaderName = HeaderName::from_static("weft-idempotent");
/// The routing key. With keyed load balancing, calls with the same key go to the same instance.
const KEY: HeaderName = HeaderName::from_static("weft-key");
/// The prefix of a gRPC request's content type.
const GRPC: &[u8] = b"application/grpc";

/// Parses `head` into a `CallSpec`, and rewrites its headers for forwarding.
///
/// # Errors
/// Fails if the request is not valid gRPC, or one of Weft's headers is malformed.
pub(super) fn parse_call(
    head: &mut Request<()>,
    caller: Caller,
    now: Instant,
) -> Result<(CallSpec<'_>, &Request<()>), Error> {
    if head.method() != Method::POST {
        return Err(invalid(format!("the method is {}, but gRPC requests must use POST", head.method())));
    }
    let has_authority = head.uri().authority().is_some();
    let headers = head.headers_mut();
    let content_type = headers.get(CONTENT_TYPE).map_or(&b""[..], |value| value.as_bytes());
    if !content_type.starts_with(GRPC) || content_type.starts_with(b"application/grpc-web") {
        let content_type = names::shown(&String::from_utf8_lossy(content_type));
        return Err(invalid(format!(
            "the content type is {content_type}, but gRPC requests must use application/grpc"
        )));
    }
    let remaining = headers.remove(timeout::NAME).map(|value| timeout::read(&value)).transpose().map_err(invalid)?;
    let hops = hops::read(headers).map_err(invalid)?;
    if has_authority {
        // RFC 9113 §8.3.1: `:authority` takes precedence, and servers may reject a request whose `host` differs.
        headers.remove(HOST);
    }
    remove_trusted_headers(headers);
    headers.insert(hops::NAME, hops::write(hops + 1));
    let head = &*head;
    let namespace = text(head.headers(), &NAMESPACE)?;
    let client = text(head.headers(), &CALLER)?;
    let idempotent = match text(head.headers(), &IDEMPOTENT)? {
        "" | "false" => false,
        "true" => true,
        other => return Err(invalid(format!("{IDEMPOTENT} is {}: use true or false", names::shown(other)))),
    };
    let key = head.headers().get(&KEY).map(|key| route::key_hash(key.as_bytes()));
    let path = head.uri().path();
    let (service, method) = route::method_of(path).ok_or_else(|| {
        // gRPC servers treat a malformed path as an unknown method.
        let message = format!("the path is {}: gRPC paths are /package.Service/Method", names::shown(path));
        error(ErrorCode::UnknownService, message)
    })?;
    // An eight-digit number of hours can overflow `Instant`. Such a timeout is treated as no deadline.
    let deadline = remaining.and_then(|remaining| now.checked_add(remaining));
    Ok((CallSpec { caller, client, namespace, service, method, deadline, idempotent, once: false, key, hops }, head))
}

pub(super) fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Result<&'a str, Error> {
    let Some(value) = headers.get(name) else { return Ok("") };
    value.to_str().map_err(|_| invalid(format!("{name} is not plain text")))
}

fn invalid(message: impl Into<String>) -> Error {
    error(ErrorCode::InvalidArgument, message)
}

#[cfg(test)]
mod tests {
    use http::{HeaderValue, Request};

    use super::*;

    /// Parses a request from a line with the method and target, followed by one `name=value` line per header.
    fn head(input: &[u8]) -> Option<Request<()>> {
        let mut lines = input.split(|byte| *byte == b'\n');
        let mut first = lines.next()?.splitn(2, |byte| *byte == b' ');
        let mut request = Request::builder().method(first.next()?).uri(first.next()?);
        for line in lines {
            let (name, value) = line.split_at(line.iter().position(|byte| *byte == b'=')?);
            request = request.header(name, HeaderValue::from_bytes(&value[1..]).ok()?);
        }
        request.body(()).ok()
    }

    #[test]
    fn authority_overrides_host_header() {
        let host_of = |target: &str| {
            let text = format!("POST {target}\ncontent-type=application/grpc\nhost=other.example");
            let mut head = head(text.as_bytes()).expect("a head");
            let (_, head) = parse_call(&mut head, Caller::anonymous(), Instant::now()).expect("a call");
            head.headers().get(HOST).cloned()
        };
        assert_eq!(host_of("https://shop.example/shop.Cart/Get"), None);
        assert_eq!(host_of("/shop.Cart/Get").expect("host is kept without an authority"), "other.example");
    }

    #[test]
    fn fuzz_request_heads() {
        let plain = "POST https://shop.example/shop.Cart/Get\ncontent-type=application/grpc\ngrpc-timeout=250m\nhost=a";
        let own = "POST /shop.Cart/Get\ncontent-type=application/grpc+proto\nweft-namespace=eu\nweft-idempotent=true\n\
                   weft-hops=3\nweft-caller=shop.Orders\ntraceparent=00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        assert!(
            [plain, own]
                .map(|text| head(text.as_bytes()).expect("a head"))
                .into_iter()
                .all(|mut head| { parse_call(&mut head, Caller::anonymous(), Instant::now()).is_ok() })
        );
        weft_fuzz::run(&[plain, own].map(|text| text.as_bytes().to_vec()), |input| {
            let Some(mut head) = head(input) else { return };
            let method = head.method().clone();
            let path = head.uri().path().to_owned();
            match parse_call(&mut head, Caller::anonymous(), Instant::now()) {
                Ok((call, _)) => {
                    assert_eq!((&method, format!("/{}/{}", call.service, call.method)), (&Method::POST, path));
                }
                Err(error) => assert!(!error.message.is_empty()),
            }
        });
    }
}
