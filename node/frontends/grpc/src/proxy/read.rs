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
const NAMESPACE: HeaderName = HeaderName::from_static("weft-namespace");
/// What the client calls itself.
const CALLER: HeaderName = HeaderName::from_static("weft-caller");
/// "true": the call may run more than once.
const IDEMPOTENT: HeaderName = HeaderName::from_static("weft-idempotent");
/// Calls with the same key go to the same instance, where the service is balanced so.
const KEY: HeaderName = HeaderName::from_static("weft-key");
/// What the content type of a gRPC request begins with.
const GRPC: &[u8] = b"application/grpc";

/// The call that a request asks for, and its head as it goes on.
///
/// # Errors
/// It is no gRPC request: what is wrong, and what would be right.
pub(super) fn call(
    head: &mut Request<()>,
    caller: Caller,
    now: Instant,
) -> Result<(CallSpec<'_>, &Request<()>), Error> {
    if head.method() != Method::POST {
        return Err(invalid(format!("the method is {}, but gRPC requests must use POST", head.method())));
    }
    let is_named = head.uri().authority().is_some();
    let headers = head.headers_mut();
    let content_type = headers.get(CONTENT_TYPE).map_or(&b""[..], |value| value.as_bytes());
    if !content_type.starts_with(GRPC) || content_type.starts_with(b"application/grpc-web") {
        let content_type = names::shown(&String::from_utf8_lossy(content_type));
        return Err(invalid(format!(
            "the content type is {content_type}, but gRPC requests must use application/grpc"
        )));
    }
    let left = headers.remove(timeout::NAME).map(|value| timeout::read(&value)).transpose().map_err(invalid)?;
    let hops = hops::read(headers).map_err(invalid)?;
    if is_named {
        // RFC 9113 §8.3.1: `:authority` is what counts, and servers take it ill if `host` says another.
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
        // As every gRPC server says it: there is no such method.
        let message = format!("the path is {}: gRPC paths are /package.Service/Method", names::shown(path));
        error(ErrorCode::UnknownService, message)
    })?;
    // Hours in 8 digits may be more than a clock holds: then there is no deadline to speak of.
    let deadline = left.and_then(|left| now.checked_add(left));
    Ok((CallSpec { caller, client, namespace, service, method, deadline, idempotent, once: false, key, hops }, head))
}

fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Result<&'a str, Error> {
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

    /// The head that these lines make: a method and a target, then headers.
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
    fn an_authority_counts_and_a_host_beside_it_does_not() {
        let host_of = |target: &str| {
            let text = format!("POST {target}\ncontent-type=application/grpc\nhost=other.example");
            let mut head = head(text.as_bytes()).expect("a head");
            let (_, head) = call(&mut head, Caller::anonymous(), Instant::now()).expect("a call");
            head.headers().get(HOST).cloned()
        };
        assert_eq!(host_of("https://shop.example/shop.Cart/Get"), None);
        assert_eq!(host_of("/shop.Cart/Get").expect("nothing else names it"), "other.example");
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
                .all(|mut head| { call(&mut head, Caller::anonymous(), Instant::now()).is_ok() })
        );
        weft_fuzz::run(&[plain, own].map(|text| text.as_bytes().to_vec()), |input| {
            let Some(mut head) = head(input) else { return };
            let method = head.method().clone();
            let path = head.uri().path().to_owned();
            match call(&mut head, Caller::anonymous(), Instant::now()) {
                Ok((call, _)) => {
                    assert_eq!((&method, format!("/{}/{}", call.service, call.method)), (&Method::POST, path));
                }
                Err(refusal) => assert!(!refusal.message.is_empty()),
            }
        });
    }
}
