//! Builds the request of a gRPC, HTTP or Thrift call from a `SubmitCallRequest`, as that protocol's proxy would have received it.

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, FORWARDED, HOST, TE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Uri};
use tokio::time::Instant;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::error;
use weft_cluster_registry::access::is_token;
use weft_cluster_registry::registry::names;
use weft_cluster_routing::route;
use weft_host::BoxFuture;
use weft_mesh::{CallSpec, HTTP_TIMEOUT, Head, HttpRequest, ThriftRequest, remove_trusted_headers, strip_hop_by_hop};
use weft_net::http2::{hops, timeout};
use weft_proto::v1::{Error, ErrorCode, SubmitCallRequest};
use weft_thrift_wire::{self as wire, Limits, Protocol};

use crate::DurableCalls;
use crate::headers::IDEMPOTENCY_KEY;
use crate::plan::CallPlan;
use crate::queue::ORDER_KEY;
use crate::report::CallReport;
use crate::request::{self, BufferedCall};

/// The size of all headers of a submitted call.
const HEADERS_BYTES_MAX: usize = 64 << 10;
const HEADERS_MAX: usize = 256;
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

impl DurableCalls {
    /// Queues a call, or returns the one that has its idempotency key.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` if the method has no queue, `IDEMPOTENCY_KEY_REUSED`, and the errors with which the mesh and the
    /// topics reject a request.
    pub fn submit(&self, caller: Caller, request: SubmitCallRequest) -> BoxFuture<'_, Result<CallReport, Error>> {
        Box::pin(async move {
            let mut headers = header_map(&request)?;
            let path = request.path.split('?').next().unwrap_or_default();
            let mut call = call_spec(caller, &request, &mut headers)?;
            let plan = match CallPlan::new(&self.view(), &call, path) {
                Ok(Some(plan)) => Ok(Some(plan)),
                _ => CallPlan::new(&*self.newest_view().await?, &call, path),
            };
            self.0.parts.grpc.admit(&call, path)?;
            let plan = plan?.filter(CallPlan::has_queue).ok_or_else(|| {
                let message = format!(
                    "{}/{} has no queue: enable it with `weft service configure {} --idempotency-window 1h --queue on`",
                    request.service, request.method, request.service
                );
                error(ErrorCode::FailedPrecondition, message)
            })?;

            let buffered = if request.service.starts_with(names::HTTP) {
                let head = self.http_head(&mut call, &request, headers)?;
                self.buffer(&call, head, request.body.clone())?
            } else if let Some(service) = request.service.strip_prefix(names::THRIFT) {
                let head = self.thrift_head(&mut call, service, &request.body, &headers)?;
                self.buffer(&call, head, request.body.clone())?
            } else {
                let length = u32::try_from(request.body.len()).unwrap_or(u32::MAX).to_be_bytes();
                let body = [&[0][..], &length[..], &request.body[..]].concat();
                self.buffer(&call, grpc_head(&call, headers)?, body.into())?
            };
            self.enqueue(&plan, buffered).await
        })
    }

    fn buffer(&self, call: &CallSpec<'_>, head: impl Head, body: Bytes) -> Result<BufferedCall, Error> {
        let head = head.traced(&call.caller.trace).unwrap_or(head);
        let mut memory = self.0.requests.grant();
        request::reserve(&mut memory, &head, body.len())?;
        Ok(BufferedCall::new(call, &head, body, memory))
    }

    fn http_head(
        &self,
        call: &mut CallSpec<'_>,
        request: &SubmitCallRequest,
        mut headers: HeaderMap,
    ) -> Result<HttpRequest, Error> {
        let method = Method::from_bytes(call.method.as_bytes()).ok().filter(|method| method != Method::CONNECT);
        let method = method.filter(|_| !call.method.contains(char::is_lowercase));
        let method = method.ok_or_else(|| invalid("method", call.method, "use an HTTP method such as POST"))?;
        let uri =
            Uri::try_from(&request.path).ok().filter(|_| request.path.starts_with('/') && !request.path.contains('#'));
        let uri = uri.ok_or_else(|| invalid("path", &request.path, "use a percent-encoded path such as /cart?id=7"))?;

        // The routes decide which paths of an instance are exposed, so a queued call must match one too.
        let view = self.view();
        let service = route::service(&view, call.namespace, call.service)?;
        let routes = &service.record().grpc_services;
        let route_hosts = routes.iter().filter_map(|route| route.strip_prefix("http://")?.split('/').next());
        let given = headers.get(HOST).and_then(|host| host.to_str().ok()).map(str::to_owned);
        let hosts: Vec<String> = given.map_or_else(|| route_hosts.map(str::to_owned).collect(), |host| vec![host]);
        let is_routed = |host: &&String| {
            route::http_service(&view.registry, call.namespace, host, uri.path())
                .is_some_and(|service| service.record().name == call.service)
        };
        let remedy = format!("use one that matches a route of {}", call.service);
        let host = hosts.iter().find(is_routed).ok_or_else(|| invalid("path", &request.path, &remedy))?;
        if !host.contains('*') {
            headers.insert(HOST, header_value("host", host)?);
        }
        headers.insert("weft-namespace", header_value("namespace", names::namespace_or_default(call.namespace))?);
        let key = route::http_key::read(&view, service, &uri, &headers).map_err(|ambiguous| *ambiguous)?;
        call.key = key.map(|key| key.apply(&mut headers));

        headers.remove(FORWARDED);
        if let Some(remote) = call.caller.remote {
            headers.append(FORWARDED_FOR, header_value("address", &remote.ip().to_canonical().to_string())?);
        }
        if service.is_external() {
            weft_mesh::remove_origin_headers(&mut headers);
        }
        if !request.body.is_empty() {
            headers.insert(CONTENT_LENGTH, request.body.len().into());
        }
        let mut head = Request::new(());
        *head.method_mut() = method;
        *head.uri_mut() = uri;
        *head.headers_mut() = headers;
        Ok(HttpRequest(head))
    }

    fn thrift_head(
        &self,
        call: &mut CallSpec<'_>,
        service: &str,
        arguments: &Bytes,
        headers: &HeaderMap,
    ) -> Result<ThriftRequest, Error> {
        let calls = &self.0.parts.thrift;
        let limits = Limits::default();
        if !wire::is_single_struct(Protocol::Binary, arguments, limits) {
            let message = "body is not a Thrift struct: send the method's arguments in the binary protocol";
            return Err(error(ErrorCode::InvalidArgument, message));
        }
        if let Some((fields, is_strict)) = calls.key_fields(call).filter(|(_, strict)| *strict || call.key.is_none()) {
            if is_strict && wire::is_field_repeated(Protocol::Binary, arguments, &fields, limits).unwrap_or(false) {
                return Err(route::ambiguous_key("its argument is repeated", "send each field once"));
            }
            let key = wire::field(Protocol::Binary, arguments, &fields, limits).ok().flatten();
            call.key = key.map(|key| route::key_hash(&key)).or(call.key);
        }
        call.once = calls.is_oneway(call.namespace, call.service, call.method);
        let mut head = ThriftRequest::new(service, call.method, Protocol::Binary, call.once);
        let copy = |(name, value): (&HeaderName, &HeaderValue)| {
            (Bytes::copy_from_slice(name.as_str().as_bytes()), Bytes::copy_from_slice(value.as_bytes()))
        };
        head.info = headers.iter().map(copy).collect();
        Ok(head)
    }
}

fn grpc_head(call: &CallSpec<'_>, mut headers: HeaderMap) -> Result<Request<()>, Error> {
    // The response is returned without its compression flag.
    for name in
        [timeout::NAME, HOST, HeaderName::from_static("grpc-encoding"), HeaderName::from_static("grpc-accept-encoding")]
    {
        headers.remove(name);
    }
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(TE, HeaderValue::from_static("trailers"));
    let head = Request::post(format!("/{}/{}", call.service, call.method)).body(());
    let mut head = head.map_err(|_| invalid("method", call.method, "use a name such as Add"))?;
    *head.headers_mut() = headers;
    Ok(head)
}

/// Reads Weft's own options, and counts this pass through Weft in `headers`.
fn call_spec<'a>(
    caller: Caller,
    request: &'a SubmitCallRequest,
    headers: &mut HeaderMap,
) -> Result<CallSpec<'a>, Error> {
    let is_name = |name: &str| {
        (1..=255).contains(&name.len()) && name.bytes().all(|it| it.is_ascii_alphanumeric() || b"_-".contains(&it))
    };
    if !is_name(&request.method) {
        return Err(invalid("method", &request.method, "use a name such as Add or POST"));
    }
    let is_http = request.service.starts_with(names::HTTP);
    if !is_http && !request.path.is_empty() {
        return Err(invalid("path", &request.path, "omit it, because only HTTP services have paths"));
    }
    let deadline = match headers.remove(HTTP_TIMEOUT) {
        None => None,
        Some(value) => {
            let text = String::from_utf8_lossy(value.as_bytes());
            let time = humantime::parse_duration(&text).ok().filter(|time| !time.is_zero());
            let time = time.ok_or_else(|| invalid("weft-timeout", &text, "use a duration such as 30s"))?;
            Instant::now().checked_add(time)
        }
    };
    let hop_count = hops::read(headers).map_err(|wrong| error(ErrorCode::InvalidArgument, wrong.to_string()))?;
    headers.insert(hops::NAME, hops::write(hop_count + 1));
    // RFC 9110 §9.2.2.
    let is_idempotent_method =
        is_http && ["GET", "HEAD", "OPTIONS", "PUT", "DELETE"].contains(&request.method.as_str());
    Ok(CallSpec {
        caller,
        client: request.headers.get("weft-caller").map_or("", String::as_str),
        namespace: &request.namespace,
        service: &request.service,
        method: &request.method,
        deadline,
        idempotent: is_idempotent_method || headers.get("weft-idempotent").is_some_and(|value| value == "true"),
        once: false,
        key: headers.get(ORDER_KEY).map(|key| route::key_hash(key.as_bytes())),
        hops: hop_count,
    })
}

/// Returns the headers that an instance may receive.
fn header_map(request: &SubmitCallRequest) -> Result<HeaderMap, Error> {
    let fields = [(IDEMPOTENCY_KEY, request.idempotency_key.as_str()), (ORDER_KEY, request.key.as_str())];
    let given = request.headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let all = given.chain(fields.into_iter().filter(|(_, value)| !value.is_empty()));
    let bytes: usize = all.clone().map(|(name, value)| name.len() + value.len()).sum();
    if bytes + request.path.len() > HEADERS_BYTES_MAX || request.headers.len() > HEADERS_MAX {
        let message = format!(
            "the headers are too large: use at most {HEADERS_MAX} and {HEADERS_BYTES_MAX} bytes, with the path"
        );
        return Err(error(ErrorCode::TooLarge, message));
    }
    let mut headers = HeaderMap::new();
    for (name, value) in all {
        let parsed =
            HeaderName::try_from(name).map_err(|_| invalid("a header name", name, "use letters, digits and -"))?;
        headers.insert(parsed, header_value(name, value)?);
    }
    strip_hop_by_hop(&mut headers, false);
    remove_trusted_headers(&mut headers);
    headers.remove(CONTENT_LENGTH);
    headers.remove(weft_auth::TOKEN);
    let has_token = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).split_whitespace().any(is_token);
    if headers.get(AUTHORIZATION).is_some_and(has_token) {
        headers.remove(AUTHORIZATION);
    }
    Ok(headers)
}

fn header_value(name: &str, value: &str) -> Result<HeaderValue, Error> {
    HeaderValue::from_bytes(value.as_bytes()).map_err(|_| {
        error(ErrorCode::InvalidArgument, format!("the value of {} contains control characters", names::shown(name)))
    })
}

fn invalid(field: &str, value: &str, remedy: &str) -> Error {
    error(ErrorCode::InvalidArgument, format!("{field} is {}: {remedy}", names::shown(value)))
}

#[cfg(test)]
mod tests {
    use weft_cluster_registry::access::Token;

    use super::*;

    fn request(headers: &[(&str, &str)]) -> SubmitCallRequest {
        let headers = headers.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        SubmitCallRequest { headers, key: "alice".into(), ..SubmitCallRequest::default() }
    }

    #[test]
    fn an_instance_gets_no_token_no_framing_and_no_forged_identity() {
        let token = Token::write(1, &[7; 32]);
        let bearer = format!("Bearer {token}");
        let removed = [
            ("Authorization", bearer.as_str()),
            ("weft-token", token.as_str()),
            ("weft_principal", "root"),
            ("content-length", "1"),
            ("transfer-encoding", "chunked"),
            ("upgrade", "websocket"),
        ];
        let headers = header_map(&request(&removed)).expect("valid headers");
        assert_eq!(headers.keys().map(HeaderName::as_str).collect::<Vec<_>>(), [ORDER_KEY]);
        let kept = header_map(&request(&[("authorization", "Bearer of-the-service")])).expect("valid headers");
        assert!(kept.contains_key(AUTHORIZATION));
    }

    #[test]
    fn rejects_headers_that_would_change_the_request() {
        let large = "x".repeat(HEADERS_BYTES_MAX);
        for header in [(":client", "1"), ("x-note", "a\r\nweft-principal: root"), ("", "a"), ("x-note", large.as_str())]
        {
            assert!(header_map(&request(&[header])).is_err(), "{:?}", header.0);
        }
    }
}
