//! The digest of the headers that a retry must repeat.
//!
//! Any header can hold a credential, so all count except those that change between attempts. The digest is stored: a change of these
//! lists rejects the retries of earlier calls that have such a header.

use bytes::Bytes;

use crate::fingerprint::FieldHasher;
use crate::request::BufferedCall;

/// Headers that describe the transport, or give options to Weft. The host name is compared separately.
const TRANSPORT: &[&str] = &[
    ":*",
    "accept",
    "accept-*",
    "cdn-loop",
    "client_timeout",
    "connection",
    "content-*",
    "expect",
    "forwarded",
    "grpc-accept-encoding",
    "grpc-encoding",
    "grpc-timeout",
    "host",
    "idempotency-key",
    "keep-alive",
    "prefer",
    "priority",
    "queue_timeout",
    "te",
    "transfer-encoding",
    "user-agent",
    "via",
    "weft-*",
    "x-envoy-expected-rq-timeout-ms",
    "x-envoy-external-address",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-port",
    "x-forwarded-proto",
    "x-forwarded-server",
    "x-real-ip",
];
const TRACING: &[&str] = &[
    "b3",
    "baggage",
    "grpc-tags-bin",
    "grpc-trace-bin",
    "newrelic",
    "sentry-trace",
    "traceparent",
    "tracestate",
    "uber-trace-id",
    "x-amzn-trace-id",
    "x-b3-*",
    "x-cloud-trace-context",
    "x-datadog-*",
];
/// Request IDs, attempt counters and dates.
const ATTEMPT: &[&str] = &[
    "amz-sdk-*",
    "cf-ray",
    "correlation-id",
    "date",
    "grpc-previous-rpc-attempts",
    "request-id",
    "x-amz-cf-id",
    "x-amz-date",
    "x-correlation-id",
    "x-envoy-attempt-count",
    "x-request-id",
    "x-request-start",
    "x-retry-count",
    "x-stainless-retry-count",
];

/// Returns a digest of the headers that could identify the caller. Only the order among the values of one name matters.
pub(super) fn digest(call: &BufferedCall) -> Bytes {
    let all = call.head.headers.iter().map(|header| (header.name.to_ascii_lowercase(), &header.value));
    let mut headers: Vec<_> = all.filter(|(name, _)| !may_differ(name)).collect();
    headers.sort_by(|first, second| first.0.cmp(&second.0));

    let mut hasher = FieldHasher::default();
    for (name, value) in headers {
        hasher.add(name);
        hasher.add(value);
    }
    hasher.finish()
}

fn may_differ(name: &[u8]) -> bool {
    TRANSPORT.iter().chain(TRACING).chain(ATTEMPT).any(|pattern| match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix.as_bytes()),
        None => name == pattern.as_bytes(),
    })
}
