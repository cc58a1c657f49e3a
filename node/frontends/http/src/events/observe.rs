//! `GET /v1/topics/{topic}/events`: observes a topic, as a page of events or as server-sent events.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue};
use http::{HeaderMap, StatusCode};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weft_api::Problem;
use weft_broker::sessions::polled::{ObservedEvent, PolledObserver, QualifiedName, RESPONSE_BYTES_MAX, decode_event};
use weft_formats::cloudevents::{self, DeliveredEvent, JSON_BATCH};
use weft_net::budget::MemoryGrant;
use weft_proto::v1::{ErrorCode, Event, StartAt, SubscribeOpen};

use super::EventsState;
use super::accept::DataFormat;
use super::documents::DocumentEncoder;
use super::event_ids::EventIds;
use super::start::{self, LAST_EVENT_ID, PARAMETERS};
use crate::body::{reserve, with_reservation};
use crate::request::RequestContext;

/// The default and maximum number of events per page.
const EVENTS_DEFAULT: u32 = 100;
const EVENTS_MAX: u32 = 1_000;
/// A response body ends, or continues as a stream, once it has this many bytes. Format conversion and JSON escapes can make events
/// many times larger than they are stored.
pub(super) const ENCODED_BYTES_MAX: usize = 8 << 20;
/// The longest that a client may wait for a page.
const WAIT_MAX: Duration = Duration::from_secs(600);
/// The time limit for reading already stored events into a page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// An idle stream sends a comment at this interval, because proxies close silent connections.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// How long a client waits before it reconnects, at least.
const RECONNECT_TIME: Duration = Duration::from_secs(1);
/// The limits on events that are written together. A single event may exceed the byte limit.
pub(super) const SENT_EVENTS_MAX: usize = 100;
pub(super) const SENT_BYTES_MAX: usize = 64 << 10;
/// An estimate of the bytes that a server-sent event adds to the stored event.
const ENVELOPE_BYTES: usize = 384;

pub(super) const SERVER_SENT: &str = "text/event-stream";

/// Returns server-sent events or a page of events, depending on the `Accept` header.
pub(super) async fn observe(State(node): State<EventsState>, context: RequestContext) -> Result<Response, Problem> {
    let accepted = context.header(ACCEPT).to_ascii_lowercase();
    let accepts = |kinds: &[&str]| {
        let mut named = accepted.split(',').map(|part| part.split(';').next().unwrap_or_default().trim());
        named.any(|name| kinds.contains(&name))
    };
    if accepts(&[SERVER_SENT]) {
        return stream(node, &context).await.or_else(retry_later);
    }
    if accepts(&[JSON_BATCH, "*/*", "application/*", ""]) {
        return page(node, &context, JSON_BATCH).await;
    }
    if accepts(&["application/json"]) {
        return page(node, &context, "application/json").await;
    }
    let message =
        format!("events are available as {JSON_BATCH}, application/json or {SERVER_SENT}: accept one of these");
    Err(Problem::from_http_status(StatusCode::NOT_ACCEPTABLE, message))
}

/// Returns up to `limit` stored events. If there are none, waits up to `wait` for new ones.
async fn page(node: EventsState, context: &RequestContext, kind: &'static str) -> Result<Response, Problem> {
    context.check_parameters(&[&PARAMETERS[..], &["limit", "wait"]].concat())?;
    let accepted = DataFormat::from_request(&node, context)?;
    let limit = context.number("limit", 1..=EVENTS_MAX)?.unwrap_or(EVENTS_DEFAULT) as usize;
    let wait = context.duration("wait", WAIT_MAX)?.unwrap_or_default();
    let open = start::open(context, StartAt::Earliest)?;
    let until_end = SubscribeOpen { until_end: true, ..open.clone() };
    let mut observer = PolledObserver::open(node.consumers.opener(), context.caller.clone(), until_end).await?;
    let deadline = Instant::now() + PAGE_TIMEOUT;
    let mut cursor = observer.offsets().clone();
    let mut events = Vec::new();
    let mut bytes = 0;
    let mut grant = node.memory.grant();
    let is_over =
        |observer: &PolledObserver| observer.is_finished() || Instant::now() >= deadline || node.stop.is_cancelled();
    while events.len() < limit && bytes < RESPONSE_BYTES_MAX && !is_over(&observer) {
        let more = match observer.read(limit - events.len(), RESPONSE_BYTES_MAX - bytes, deadline, &node.stop).await {
            // The intact events come first. The next page reports the loss.
            Err(error) if error.code() == ErrorCode::Corrupt && !events.is_empty() => break,
            read => read?,
        };
        bytes += more.iter().map(|observed| observed.record.len()).sum::<usize>();
        reserve(&mut grant, bytes)?;
        events.extend(more);
    }
    // A client takes an empty page for the end of the topic.
    if events.is_empty() && !observer.is_finished() && Instant::now() >= deadline && *observer.offsets() == cursor {
        let message = "the next events exist, but cannot be read now; retry, and see `weft cluster status`";
        return Err(weft_api::error(ErrorCode::NotReady, message).into());
    }
    if events.is_empty() && !wait.is_zero() {
        let offsets = observer.offsets().clone();
        let open = SubscribeOpen { start: StartAt::Offset.into(), offset: 0, partition: None, offsets, ..open };
        observer = PolledObserver::open(node.consumers.opener(), context.caller.clone(), open).await?;
        events = observer.read(limit, RESPONSE_BYTES_MAX, Instant::now() + wait, &node.stop).await?;
    }
    let topic = context.topic();
    let mut body = b"[".to_vec();
    for observed in events {
        if body.len() >= ENCODED_BYTES_MAX {
            break;
        }
        if body.len() > 1 {
            body.push(b',');
        }
        cursor.insert(observed.partition, observed.next);
        cloudevents::write_json(&DecodedEvent::decode(observed, &accepted)?.delivered(&topic), &mut body);
    }
    body.push(b']');
    let mut headers = HeaderMap::from_iter([
        (CONTENT_TYPE, HeaderValue::from_static(kind)),
        (CACHE_CONTROL, HeaderValue::from_static("no-store")),
    ]);
    if let Ok(token) = HeaderValue::from_str(&start::write(&cursor)) {
        headers.insert(LAST_EVENT_ID, token);
    }
    Ok((headers, with_reservation(body, grant)?).into_response())
}

/// Streams server-sent events until the client disconnects, the subscription fails or the node shuts down.
async fn stream(node: EventsState, context: &RequestContext) -> Result<Response, Problem> {
    context.check_parameters(&PARAMETERS)?;
    let accepted = DataFormat::from_request(&node, context)?;
    let open = start::open(context, StartAt::Now)?;
    let observer = PolledObserver::open(node.consumers.opener(), context.caller.clone(), open).await?;
    let grant = node.memory.grant();
    let encoder = DocumentEncoder::new(&node, context.topic(), observer.topic_id(), accepted);
    let sent = SseStream { encoder, observer, grant, stop: node.stop, phase: Phase::Opening };
    // The client's reading drives the stream. Unread events wait in the session, under its limits.
    let body = futures::stream::unfold(sent, |mut sent| async move {
        let bytes = sent.next().await?;
        Some((Ok::<_, Infallible>(bytes), sent))
    });
    Ok(event_stream(Body::from_stream(body)))
}

/// Turns a transient error into a stream that ends at once. `EventSource` reconnects after that, but never after an error status.
fn retry_later(problem: Problem) -> Result<Response, Problem> {
    let details = problem.json();
    if details["retry"] == "NEVER" {
        return Err(problem);
    }
    let retry_after = Duration::from_secs_f64(details["retry_after"].as_f64().unwrap_or_default());
    let retry_ms = retry_after.max(RECONNECT_TIME).as_millis();
    let mut response = event_stream(format!("retry: {retry_ms}\nevent: problem\ndata: {details}\n\n").into());
    problem.mark_response(&mut response);
    Ok(response)
}

fn event_stream(body: Body) -> Response {
    let headers = [
        (CONTENT_TYPE, HeaderValue::from_static(SERVER_SENT)),
        (CACHE_CONTROL, HeaderValue::from_static("no-store")),
        // Stops nginx from buffering the stream.
        (HeaderName::from_static("x-accel-buffering"), HeaderValue::from_static("no")),
    ];
    (headers, body).into_response()
}

/// A stream of server-sent events.
struct SseStream {
    encoder: DocumentEncoder,
    observer: PolledObserver,
    /// Memory reserved for data that the client has not yet read.
    grant: MemoryGrant,
    stop: CancellationToken,
    phase: Phase,
}

#[derive(PartialEq)]
enum Phase {
    Opening,
    Open,
    Finished,
}

impl SseStream {
    /// Returns the next chunk of the response, or `None` at its end.
    async fn next(&mut self) -> Option<Bytes> {
        match self.phase {
            Phase::Opening => {
                self.phase = Phase::Open;
                // An ID without data dispatches no event, but lets a client that reconnects before the first event
                // resume from here.
                let cursor = start::write(self.observer.offsets());
                return Some(format!("retry: {}\nid: {cursor}\n\n", RECONNECT_TIME.as_millis()).into());
            }
            Phase::Finished => return None,
            Phase::Open => {}
        }
        // One event can wake many subscribers, so let other tasks run between them.
        tokio::task::yield_now().await;
        let before = self.observer.offsets().clone();
        let deadline = Instant::now() + KEEP_ALIVE;
        let read = self.observer.read(SENT_EVENTS_MAX, SENT_BYTES_MAX, deadline, &self.stop).await;
        match read.map_err(Problem::from).and_then(|observed| self.write(observed, before)) {
            // End the stream, so that the client reconnects to another node.
            Ok(written) if written.is_empty() && self.stop.is_cancelled() => None,
            Ok(written) if written.is_empty() => Some(Bytes::from_static(b":\n\n")),
            Ok(written) => Some(written.into()),
            Err(problem) => {
                self.phase = Phase::Finished;
                Some(format!("event: problem\ndata: {}\n\n", problem.json()).into())
            }
        }
    }

    /// Encodes `observed` as server-sent events. `offsets` is the client's cursor before them.
    fn write(&mut self, observed: Vec<ObservedEvent>, offsets: BTreeMap<u32, u64>) -> Result<Vec<u8>, Problem> {
        let encode = self.encoder.for_current_schema();
        let mut out = Vec::with_capacity(observed.iter().map(|observed| observed.record.len() + ENVELOPE_BYTES).sum());
        let mut ids = EventIds::new(offsets, observed.len());
        for observed in observed {
            if let Some(id) = ids.advance(observed.partition, observed.next) {
                write_field(&mut out, "id: ", id.as_bytes());
            }
            let document = encode(observed)?;
            if document.is_multiline {
                let lines = document.json.split(|byte| matches!(byte, b'\n' | b'\r'));
                lines.for_each(|line| write_field(&mut out, "data: ", line));
            } else {
                write_field(&mut out, "data: ", &document.json);
            }
            out.push(b'\n');
        }
        reserve(&mut self.grant, out.len() + self.observer.bytes())?;
        Ok(out)
    }
}

fn write_field(out: &mut Vec<u8>, name: &str, value: &[u8]) {
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(value);
    out.push(b'\n');
}

/// A decoded event and its position.
pub(super) struct DecodedEvent {
    partition: u32,
    offset: u64,
    epoch: u64,
    event: Event,
}

impl DecodedEvent {
    pub(super) fn decode(
        observed: ObservedEvent,
        accepted: &DataFormat,
    ) -> Result<DecodedEvent, weft_proto::v1::Error> {
        let ObservedEvent { partition, offset, epoch, record, .. } = observed;
        Ok(DecodedEvent { partition, offset, epoch, event: accepted.convert(decode_event(record)?) })
    }

    pub(super) fn delivered<'a>(&'a self, topic: &'a QualifiedName) -> DeliveredEvent<'a> {
        DeliveredEvent {
            namespace: &topic.namespace,
            topic: &topic.name,
            partition: self.partition,
            offset: self.offset,
            epoch: self.epoch,
            attempt: None,
            event: &self.event,
        }
    }
}
