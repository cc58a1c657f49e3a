//! Determines a message's service, method and call options.

use std::num::ParseIntError;
use std::time::Duration;

use tokio::time::Instant;
use weft_api::error;
use weft_auth::TOKEN;
use weft_cluster_base::caller::{Caller, Trace};
use weft_cluster_registry::access::is_token;
use weft_cluster_registry::registry::names::{THRIFT, THRIFT_OWN};
use weft_cluster_routing::route;
use weft_mesh::{CallSpec, ThriftClientInfo, ThriftRequest, is_trusted_header};
use weft_proto::v1::{Error, ErrorCode};
use weft_telemetry::{TRACEPARENT, TRACESTATE};
use weft_thrift_wire::{Envelope, Headers, MessageHeader, MessageType};

use crate::ThriftTunnel;

/// The service that is Weft's own API.
const OWN: &str = "Weft";

/// The THeader and HTTP headers that Weft interprets. They are named like the corresponding gRPC metadata.
const SERVICE: &str = "service";
const NAMESPACE: &str = "weft-namespace";
const IDEMPOTENT: &str = "weft-idempotent";
const CALLER: &str = "weft-caller";
const HOPS: &str = "weft-hops";
/// The routing key. With keyed load balancing, calls with the same key go to the same instance.
const KEY: &str = "weft-key";
/// The time remaining until the client's deadline, in milliseconds.
const TIMEOUT_MS: &str = "weft-timeout-ms";
/// A THeader frame can hold 256 KiB of headers, including those that Weft adds. With more, its header length would wrap
/// around, and the instance would read a header value as the call.
const HEADERS_BYTES_MAX: usize = 252 << 10;
/// The most bytes that THeader needs for the lengths of a header's name and value.
const HEADER_LENGTHS_BYTES: usize = 6;

/// A call's destination and options.
#[derive(Debug)]
pub(super) struct RoutedCall {
    /// The service's registered name, including the `thrift:` prefix.
    service: String,
    namespace: String,
    method: String,
    deadline: Instant,
    /// Whether `deadline` comes from the client rather than from the listener's default.
    has_client_deadline: bool,
    idempotent: bool,
    /// The hash of the `weft-key` header, if present.
    key: Option<u64>,
    hops: u32,
    /// The client's self-reported name.
    client: String,
    /// The caller's token, which is never forwarded.
    pub(super) token: Option<String>,
    pub(super) request: ThriftRequest,
}

impl RoutedCall {
    /// Parses a message's destination and options. `service` is the port's default service.
    ///
    /// The service is the first of: the prefix of a multiplexed call, the THeader header `service`, the path of an HTTP
    /// request, the port's default, and Weft's own API. At an alias, the header and the path belong to the application.
    ///
    /// # Errors
    /// Fails if the message is not a call, or its headers are invalid or too large.
    pub(super) fn read(
        head: &MessageHeader<'_>,
        envelope: &Envelope,
        service: &str,
        tunnel: Option<&ThriftTunnel>,
        now: Instant,
        timeout: Duration,
    ) -> Result<RoutedCall, Error> {
        let is_oneway = match head.kind {
            MessageType::Call => false,
            MessageType::Oneway => true,
            MessageType::Reply | MessageType::Exception => {
                return Err(error(
                    ErrorCode::InvalidArgument,
                    "the message is a response, but this port accepts only calls",
                ));
            }
        };
        let headers = envelope.headers();
        let bytes: usize = headers.iter().map(|(name, value)| name.len() + value.len() + HEADER_LENGTHS_BYTES).sum();
        if bytes > HEADERS_BYTES_MAX {
            let message = format!("the call's headers have {bytes} bytes, but the limit is {HEADERS_BYTES_MAX}");
            return Err(error(ErrorCode::TooLarge, message));
        }
        let header = |name: &str| text(&headers, name);
        let path = match envelope {
            Envelope::Http(http) => http.path.split('?').next().unwrap_or_default().trim_matches('/'),
            _ => "",
        };
        let (prefix, method) = head.name.split_once(':').unwrap_or(("", head.name));
        let named = [
            prefix,
            envelope.header().and_then(|header| text(&header.info, SERVICE)).unwrap_or_default(),
            path,
            service,
        ];
        let is_alias = tunnel.is_some_and(|tunnel| tunnel.is_alias);
        let named = if is_alias { [prefix, "", "", service] } else { named };
        let namespace = header(NAMESPACE).filter(|_| !is_alias).or(tunnel.map(|tunnel| &*tunnel.agent.namespace));
        let service = named.into_iter().find(|name| !name.is_empty()).unwrap_or(OWN);
        let number = |name: &str| header(name).map(|text| text.parse::<u32>()).transpose();
        let wrong = |name: &'static str| {
            move |_: ParseIntError| error(ErrorCode::InvalidArgument, format!("the header {name} is not a number"))
        };
        let timeout_ms = number(TIMEOUT_MS).map_err(wrong(TIMEOUT_MS))?;
        let timeout = timeout_ms.map_or(timeout, |timeout_ms| Duration::from_millis(timeout_ms.into()));
        let hops = number(HOPS).map_err(wrong(HOPS))?.unwrap_or_default();
        let mut request = ThriftRequest::new(service, method, head.protocol, is_oneway);
        request.info = headers.iter().filter(|(name, value)| is_forwarded(name, value)).cloned().collect();
        request
            .info
            .push((HOPS.into(), if hops == 0 { "1".into() } else { hops.saturating_add(1).to_string().into() }));
        Ok(RoutedCall {
            service: [THRIFT, service].concat(),
            namespace: namespace.unwrap_or_default().to_owned(),
            method: method.to_owned(),
            deadline: now + timeout,
            has_client_deadline: timeout_ms.is_some(),
            idempotent: header(IDEMPOTENT) == Some("true"),
            key: value(&headers, KEY).map(route::key_hash),
            hops,
            client: header(CALLER).unwrap_or_default().to_owned(),
            token: value(&headers, TOKEN).map(|token| String::from_utf8_lossy(token).into_owned()),
            request,
        })
    }

    /// Returns the trace context from the call's headers.
    pub(super) fn trace(&self) -> Trace {
        let value = |name: &str| text(&self.request.info, name).unwrap_or_default();
        Trace::received(value(TRACEPARENT), value(TRACESTATE))
    }

    /// Frees the headers of a call that has been sent. Returns the size of the text that remains.
    pub(super) fn discard_headers(&mut self) -> usize {
        self.request.info = Vec::new();
        self.token = None;
        2 * (self.service.len() + self.method.len()) + self.namespace.len() + self.client.len()
    }

    /// Whether the call is for Weft's own API.
    pub(super) fn is_builtin(&self) -> bool {
        self.service == THRIFT_OWN
    }

    /// Returns the client's deadline, or else the listener's default.
    pub(super) fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Returns the deadline, if the client set one.
    pub(super) fn client_deadline(&self) -> Option<Instant> {
        self.has_client_deadline.then_some(self.deadline)
    }

    /// Returns the service's registered name, including the `thrift:` prefix.
    pub(super) fn service(&self) -> &str {
        &self.service
    }

    pub(super) fn method(&self) -> &str {
        &self.method
    }

    /// Returns the namespace in which names are resolved. Empty means `default`.
    pub(super) fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Returns the protocol-independent description of the call for the mesh.
    pub(super) fn spec(&self, caller: Caller) -> CallSpec<'_> {
        CallSpec {
            caller,
            client: &self.client,
            namespace: &self.namespace,
            service: &self.service,
            method: &self.method,
            deadline: Some(self.deadline),
            idempotent: self.idempotent,
            once: self.request.is_oneway,
            key: self.key,
            hops: self.hops,
        }
    }
}

/// Returns whether an instance may receive a client's header. It must not receive a Weft token, even a misplaced one.
fn is_forwarded(name: &[u8], value: &[u8]) -> bool {
    if name.eq_ignore_ascii_case(b"authorization") {
        return !String::from_utf8_lossy(value).split_whitespace().any(is_token);
    }
    let internal = [HOPS, TOKEN, ThriftClientInfo::HEADER];
    !internal.iter().any(|internal| name.eq_ignore_ascii_case(internal.as_bytes())) && !is_trusted_header(name)
}

/// Returns the value of the first header with this name.
fn value<'a>(headers: &'a Headers, name: &str) -> Option<&'a [u8]> {
    headers.iter().find(|(key, _)| key == name).map(|(_, value)| &value[..])
}

/// Returns a header's value as text. A binary value becomes U+FFFD, so that it is rejected instead of ignored.
fn text<'a>(headers: &'a Headers, name: &str) -> Option<&'a str> {
    value(headers, name).map(|value| std::str::from_utf8(value).unwrap_or("\u{fffd}"))
}

#[cfg(test)]
mod tests {
    use weft_thrift_wire::{Header, Http, Protocol};

    use super::*;

    fn read(name: &str, envelope: &Envelope, port: &str) -> Result<(String, String), ErrorCode> {
        let head = MessageHeader { protocol: Protocol::Binary, kind: MessageType::Call, name, seqid: 1 };
        let routed = RoutedCall::read(&head, envelope, port, None, Instant::now(), Duration::from_secs(1));
        routed.map(|routed| (routed.service, routed.method)).map_err(|error| error.code())
    }

    #[test]
    fn the_service_is_the_one_named_nearest_to_the_call() {
        let header = |name: &str| {
            Envelope::Header(Header { info: vec![(SERVICE.into(), name.to_owned().into())], ..Header::default() })
        };
        let http = |path: &str| Envelope::Http(Http { path: path.into(), ..Http::default() });
        let is = |service: &str| Ok((format!("thrift:{service}"), "get".to_owned()));
        assert_eq!(read("Cart:get", &header("Other"), "Port"), is("Cart"));
        assert_eq!(read("get", &header("Other"), "Port"), is("Other"));
        assert_eq!(read("get", &http("/Path?a=b"), "Port"), is("Path"));
        assert_eq!(read("get", &http("/"), "Port"), is("Port"));
        assert_eq!(read("get", &Envelope::Framed, "Port"), is("Port"));
        assert_eq!(read("get", &Envelope::Framed, ""), is(OWN));
    }

    #[test]
    fn tokens_and_internal_headers_are_not_forwarded() {
        let sent = [
            ("authorization", "Bearer weft_1_ab"),
            ("authorization", "Bearer of-the-service"),
            ("Weft-Token", "weft_1_ab"),
            (":client", "123456789"),
            ("Weft_Principal", "admin"),
        ];
        let info: Headers = sent.into_iter().map(|(name, value)| (name.into(), value.into())).collect();
        let expected: Headers = vec![info[1].clone(), (HOPS.into(), "1".into())];
        let envelope = Envelope::Header(Header { info, ..Header::default() });
        let head = MessageHeader { protocol: Protocol::Binary, kind: MessageType::Call, name: "Cart:get", seqid: 1 };
        let call =
            RoutedCall::read(&head, &envelope, "", None, Instant::now(), Duration::from_secs(1)).expect("a call");
        assert_eq!(call.request.info, expected);
    }

    #[test]
    fn headers_must_fit_into_a_forwarded_frame() {
        let envelope = |bytes: usize| {
            Envelope::Header(Header { info: vec![("a".into(), "x".repeat(bytes).into())], ..Header::default() })
        };
        assert!(read("Cart:get", &envelope(250 << 10), "").is_ok());
        assert_eq!(read("Cart:get", &envelope(262_130), ""), Err(ErrorCode::TooLarge));
    }

    #[test]
    fn reads_client_name_from_header() {
        let info = vec![(CALLER.into(), "shop.Orders".into())];
        let envelope = Envelope::Header(Header { info, ..Header::default() });
        let head = MessageHeader { protocol: Protocol::Binary, kind: MessageType::Call, name: "Cart:get", seqid: 1 };
        let routed =
            RoutedCall::read(&head, &envelope, "", None, Instant::now(), Duration::from_secs(1)).expect("a call");
        assert_eq!(routed.spec(Caller::anonymous()).client, "shop.Orders");
    }
}
