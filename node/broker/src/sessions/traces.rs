//! Propagates traces in event headers, in W3C Trace Context format.

use bytes::Bytes;
use weft_api::checks;
use weft_batch::Batch;
use weft_cluster_base::caller::{Caller, Trace};
use weft_proto::v1::{Event, PublishRequest};
use weft_telemetry::{SpanKind, TRACEPARENT, TRACESTATE, TraceSpan, Tracer, trace_of};

/// Starts the span of a unary publish, and adds its trace context to the events that have none. Returns the caller with
/// that context, for the work done on behalf of the publish.
pub(super) fn begin(
    tracer: &Tracer,
    caller: Caller,
    request: &mut PublishRequest,
    event_bytes_max: u32,
) -> (Caller, Option<TraceSpan>) {
    let of_request = Some(caller.trace.clone()).filter(|trace| trace.parent().is_some());
    let parent = of_request.or_else(|| request.events.first().map(trace_of)).unwrap_or_default();
    let span = span(tracer, &parent, &request.topic, request.events.len());
    let caller = match &span {
        Some(span) => caller.traced(span.trace().clone()),
        None => caller,
    };
    request.events.iter_mut().for_each(|event| inject(&caller.trace, event, event_bytes_max));
    (caller, span)
}

/// Starts the span for the events of one stream frame, in the trace of the first event.
pub(super) fn begin_events(tracer: &Tracer, topic: &str, events: &[Event]) -> Option<TraceSpan> {
    let first = events.first().filter(|_| tracer.is_on())?;
    span(tracer, &trace_of(first), topic, events.len())
}

/// Like `begin_events`, for a packed batch. The batch is stored unchanged, so a trace that starts here ends at the
/// shard leader.
pub(super) fn begin_batch(tracer: &Tracer, topic: &str, packed: &Bytes) -> Option<TraceSpan> {
    if !tracer.is_on() {
        return None;
    }
    let batch = Batch::parse(packed.clone()).ok()?;
    span(tracer, &trace_of(&batch.decode(0).ok()?), topic, batch.count() as usize)
}

/// Adds the trace context to an event that has none. A header that would exceed a limit of the event is omitted.
pub(super) fn inject(trace: &Trace, event: &mut Event, event_bytes_max: u32) {
    let Some(parent) = trace.parent().filter(|_| !event.headers.contains_key(TRACEPARENT)) else { return };
    for (name, value) in [(TRACEPARENT, parent), (TRACESTATE, trace.state())] {
        if value.is_empty() || event.headers.contains_key(name) {
            return;
        }
        event.headers.insert(name.to_owned(), value.to_owned());
        if checks::event(event, event_bytes_max).is_err() {
            event.headers.remove(name);
            return;
        }
    }
}

fn span(tracer: &Tracer, parent: &Trace, topic: &str, events: usize) -> Option<TraceSpan> {
    let span = tracer.begin(parent, SpanKind::Producer, || format!("publish {topic}"))?;
    let span = span.with("messaging.system", "weft").with("messaging.destination.name", topic);
    Some(span.with("messaging.batch.message_count", events.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const EVENT_BYTES_MAX: u32 = 20_000;
    const OF_REQUEST: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    const OF_EVENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    #[test]
    fn events_inherit_request_trace_unless_they_have_one() {
        let own = Event { headers: [(TRACEPARENT.to_owned(), OF_EVENT.to_owned())].into(), ..Event::default() };
        let mut request = PublishRequest { events: vec![Event::default(), own], ..PublishRequest::default() };
        let caller = Caller::anonymous().traced(Trace::received(OF_REQUEST, "vendor=1"));
        let (caller, span) = begin(&Tracer::default(), caller, &mut request, EVENT_BYTES_MAX);
        assert!(span.is_none());
        assert_eq!(caller.trace.parent(), Some(OF_REQUEST));
        let traces: Vec<Trace> = request.events.iter().map(trace_of).collect();
        assert_eq!([traces[0].parent(), traces[1].parent()], [Some(OF_REQUEST), Some(OF_EVENT)]);
        assert_eq!([traces[0].state(), traces[1].state()], ["vendor=1", ""]);
        let mut request = PublishRequest { events: vec![Event::default()], ..PublishRequest::default() };
        begin(&Tracer::default(), Caller::anonymous(), &mut request, EVENT_BYTES_MAX);
        assert!(request.events[0].headers.is_empty(), "no header is added without a trace");
    }

    #[test]
    fn trace_headers_never_push_an_event_over_a_limit() {
        let added = |mut event: Event| {
            inject(&Trace::received(OF_REQUEST, "vendor=1"), &mut event, EVENT_BYTES_MAX);
            [TRACEPARENT, TRACESTATE].map(|name| event.headers.contains_key(name))
        };
        let with_headers = |count: usize| Event {
            headers: (0..count).map(|index| (index.to_string(), "v".to_owned())).collect(),
            ..Event::default()
        };
        assert_eq!(added(with_headers(weft_batch::HEADERS_MAX - 1)), [true, false]);
        assert_eq!(added(with_headers(weft_batch::HEADERS_MAX)), [false, false]);
        assert_eq!(
            added(Event { data: vec![0; EVENT_BYTES_MAX as usize - 10].into(), ..Event::default() }),
            [false, false]
        );
    }
}
