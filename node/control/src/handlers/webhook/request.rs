//! Builds requests to webhooks.

use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE, HeaderName, HeaderValue, USER_AGENT};
use http::{HeaderMap, Request};
use http_body_util::Full;
use prost::Message;
use serde::de::IgnoredAny;
use weft_cluster_base::caller::Trace;
use weft_cluster_registry::registry::http_path;
use weft_formats::cloudevents::{self, DeliveredEvent, JSON};
use weft_proto::internal::v1::{HandlerRecord, PushRequest, SigningKeys};
use weft_proto::v1::Event;
use weft_telemetry::{TRACEPARENT, TRACESTATE};

use super::signature;
use crate::handlers::token::DeliveryToken;

const AGENT: &str = "weft";
const ORIGIN: HeaderName = HeaderName::from_static("webhook-request-origin");
/// The header with the delivery token, with which a webhook later finishes an accepted event.
const TOKEN: HeaderName = HeaderName::from_static("weft-token");

/// Builds the validation request for `origin`.
pub(super) fn validation(url: &str, origin: &str) -> http::Result<Request<Full<Bytes>>> {
    Request::options(url).header(USER_AGENT, AGENT).header(ORIGIN, origin).body(Full::default())
}

/// Builds the request that posts the single event of `pushed` as a CloudEvent, in the handler's content mode and as
/// part of `trace`. `now_s` is the Unix time for its signatures.
///
/// # Errors
/// A one-sentence reason if the request cannot be built.
pub(super) fn post(
    handler: &HandlerRecord,
    pushed: &PushRequest,
    trace: &Trace,
    origin: &str,
    signing_keys: Option<&SigningKeys>,
    now_s: u64,
) -> Result<Request<Bytes>, String> {
    let one = pushed.events.first().ok_or("there is no event")?;
    let event = Event::decode(one.event.clone()).map_err(|error| format!("the event cannot be decoded: {error}"))?;
    let delivered = DeliveredEvent {
        namespace: &pushed.namespace,
        topic: &pushed.topic,
        partition: one.partition,
        offset: one.offset,
        epoch: DeliveryToken::parse(&one.token).map_or(0, |token| token.epoch.0),
        attempt: Some(one.attempt),
        event: &event,
    };
    let mut headers = HeaderMap::from_iter([(USER_AGENT, HeaderValue::from_static(AGENT))]);
    headers.insert(ORIGIN, HeaderValue::from_str(origin).map_err(|error| format!("invalid origin: {error}"))?);
    // The URL may contain an access token. Source: the specification's §3.2.
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    let body: Bytes = if handler.structured {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
        let mut document = Vec::new();
        cloudevents::write_json(&delivered, &mut document);
        document.into()
    } else {
        cloudevents::write_headers(&delivered, &mut headers);
        headers.entry(CONTENT_TYPE).or_insert_with(|| implied_content_type(&event.data));
        event.data.clone()
    };
    if let Ok(token) = HeaderValue::from_str(&one.token) {
        headers.insert(TOKEN, token);
    }
    if let Some(parent) = trace.parent().and_then(|parent| HeaderValue::from_str(parent).ok()) {
        headers.insert(TRACEPARENT, parent);
        if let Some(state) = HeaderValue::from_str(trace.state()).ok().filter(|state| !state.is_empty()) {
            headers.insert(TRACESTATE, state);
        }
    }
    // hyper omits `Content-Length` for an empty body, and many servers then return 411 or fail.
    headers.insert(CONTENT_LENGTH, body.len().into());
    let request = Request::post(http_path(handler).unwrap_or_else(|| handler.service.clone())).body(body);
    let mut request = request.map_err(|error| format!("invalid webhook URL: {error}"))?;
    *request.headers_mut() = headers;
    if let Some(keys) = signing_keys {
        signature::sign(&mut request, keys, &signature::message_id(pushed, one, &event), now_s);
    }
    Ok(request)
}

/// Returns the content type for an event without one, because every delivery must have one. CloudEvents SDKs decode data without
/// a content type as JSON, so JSON data is labelled as such.
fn implied_content_type(data: &[u8]) -> HeaderValue {
    let is_json = std::str::from_utf8(data).is_ok_and(|text| serde_json::from_str::<IgnoredAny>(text).is_ok());
    HeaderValue::from_static(if is_json { "application/json" } else { "application/octet-stream" })
}
