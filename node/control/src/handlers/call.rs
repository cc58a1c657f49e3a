//! One handler call: sends events and reads their results.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;
use tonic::{Code, Status};
use weft_batch::is_webhook;
use weft_cluster_base::caller::{Caller, Trace};
use weft_cluster_base::ids::{Epoch, GroupId, PartitionId, TopicId};
use weft_cluster_registry::registry::names::{HTTP, THRIFT};
use weft_cluster_registry::registry::takes_batches;
use weft_cluster_routing::route;
use weft_host::BoxFuture;
use weft_mesh::{CallError, CallProxy, CallSpec, Http1Pool, Http2Pool, ThriftPool, UnaryError};
use weft_proto::internal::v1::{HandlerRecord, PushEvent, PushRequest};
use weft_proto::v1::{Delivery, ErrorCode, Event, HandleBatchResponse, HandleResponse, Verdict};
use weft_telemetry::{SpanKind, TraceSpan, Tracer, trace_of};

use super::outputs::{DeadlineExtender, OutputRejection, OutputRouter, RoutedResponse};
use super::pauses::WebhookPauses;
use super::token::DeliveryToken;
use super::{PushSpec, ReplySender, WebhookClient, thrift};

/// The service that handlers serve.
const SERVICE: &str = "weft.v1.EventHandler";
/// The longest call to an HTTP service. The SDKs hold a delivery for as long by default.
const HTTP_CALL_MAX: Duration = Duration::from_secs(3_600);

/// A protocol-independent handler call.
pub struct Invocation {
    /// The namespace of the handler's service.
    pub namespace: String,
    /// The handler to call.
    pub handler: HandlerRecord,
    /// The events to deliver.
    pub request: PushRequest,
    /// The deadline of the call.
    pub deadline: Instant,
    /// Receives the pause that a webhook requests.
    pub pauses: Arc<WebhookPauses>,
}

/// The reason why a handler call has no response.
#[derive(Debug)]
pub struct InvokeError {
    /// Whether the handler may have received the events. False if the instance lacks the method, or a webhook requests a pause.
    pub sent: bool,
    /// Whether the call was cut off, as by a crash of the handler's process.
    pub is_lost: bool,
    /// A description of the failure.
    pub reason: String,
}

/// Calls a handler and returns its encoded response.
pub type HandlerInvoker = Arc<dyn Fn(Invocation) -> BoxFuture<'static, Result<Bytes, InvokeError>> + Send + Sync>;

/// Returns an invoker for gRPC, Thrift, HTTP and webhook handlers. A call uses the trace and the key of its first event.
pub fn mesh_invoker(
    calls: CallProxy<Http2Pool>,
    thrift_calls: CallProxy<ThriftPool>,
    http_calls: CallProxy<Http1Pool>,
    webhooks: WebhookClient,
    caller: Caller,
    tracer: Tracer,
) -> HandlerInvoker {
    Arc::new(move |invocation| {
        let calls = calls.clone();
        let thrift_calls = thrift_calls.clone();
        let http_calls = http_calls.clone();
        let caller = caller.clone();
        let webhooks = webhooks.clone();
        let tracer = tracer.clone();
        Box::pin(async move {
            let (trace, key) = first_trace_and_key(&invocation.request);
            let span = span(&tracer, &trace, &invocation);
            let caller = caller.traced(span.as_ref().map_or(trace, |span| span.trace().clone()));
            if is_webhook(&invocation.handler.service) {
                let signing_keys = webhooks.signing_keys(&invocation)?;
                let response = webhooks.handle(invocation, &caller.trace, signing_keys.as_ref()).await?;
                return Ok(response.encode_to_vec().into());
            }
            if invocation.handler.service.starts_with(HTTP) {
                let signing_keys = webhooks.signing_keys(&invocation)?;
                let post = webhooks.handle_at_service(http_calls, caller, key, invocation, signing_keys.as_ref());
                return Ok(Box::pin(post).await?.encode_to_vec().into());
            }
            if let Some(plain) = invocation.handler.service.strip_prefix(THRIFT).map(str::to_owned) {
                let response = thrift::handle(&thrift_calls, caller, invocation, &plain).await?;
                return Ok(response.encode_to_vec().into());
            }
            let Invocation { namespace, handler, request, deadline, .. } = invocation;
            let namespace = &namespace;
            let service = &handler.service;
            let method = &handler.method;
            // The group's settings decide on retries, so the mesh must not repeat a call that may have run.
            let call = CallSpec {
                caller,
                client: "",
                namespace,
                service,
                method,
                deadline: Some(deadline),
                idempotent: false,
                once: false,
                key,
                hops: 0,
            };
            let response = calls.unary(&call, &format!("/{SERVICE}/{method}"), &request).await;
            response.map_err(|error| from_unary_error(error, service, method))
        })
    })
}

/// Returns the trace context and the routing key of the request's first event.
fn first_trace_and_key(request: &PushRequest) -> (Trace, Option<u64>) {
    let first = request.events.first().map(|pushed| decoded(&pushed.event)).unwrap_or_default();
    (trace_of(&first), key_of(&first))
}

/// Decodes an event, or returns an empty one if it is malformed.
pub(super) fn decoded(event: &Bytes) -> Event {
    Event::decode(event.clone()).unwrap_or_default()
}

/// Returns an event's routing key. For a service with keyed balancing, the event goes to the same instance as calls
/// with its key.
pub(super) fn key_of(event: &Event) -> Option<u64> {
    (!event.key.is_empty()).then(|| route::key_hash(&event.key))
}

/// Starts the span that covers a handler's processing of the events.
fn span(tracer: &Tracer, trace: &Trace, invocation: &Invocation) -> Option<TraceSpan> {
    let PushRequest { topic, group, events, .. } = &invocation.request;
    let span = tracer.follow(trace, SpanKind::Consumer, || format!("process {topic}"))?;
    let span = span.with("messaging.system", "weft").with("messaging.destination.name", topic.as_str());
    let span = span.with("messaging.consumer.group.name", group.as_str());
    Some(span.with("messaging.batch.message_count", events.len().to_string()))
}

fn from_unary_error(error: UnaryError, service: &str, method: &str) -> InvokeError {
    let describe = |status: Status| {
        let code = status.code();
        let message = status.message();
        format!("{service} responded to {SERVICE}/{method} with {code:?}: {message}")
    };
    match error {
        // An instance that lacks the method has not processed the events, so they wait for one that has it.
        UnaryError::Refused(status) => {
            InvokeError { sent: status.code() != Code::Unimplemented, is_lost: false, reason: describe(status) }
        }
        UnaryError::Failed(failure) => from_call_error(failure, service),
    }
}

/// Converts a failed call into an `InvokeError`, and decides whether it counts as a delivery attempt.
pub(super) fn from_call_error(failure: CallError, service: &str) -> InvokeError {
    match failure {
        CallError::Failed(failed) => {
            // Other rejections, such as for size, would only repeat, so they count as an attempt.
            let transient = [
                ErrorCode::NoInstance,
                ErrorCode::UnknownService,
                ErrorCode::Unreachable,
                ErrorCode::Overloaded,
                ErrorCode::NotReady,
            ];
            let sent = !(failed.not_sent && transient.contains(&failed.error.code()));
            let is_lost = !failed.not_sent && failed.error.code() == ErrorCode::OutcomeUnknown;
            InvokeError { sent, is_lost, reason: failed.error.message }
        }
        CallError::Reset(code) => InvokeError {
            sent: true,
            is_lost: true,
            reason: format!("an instance of {service} reset the call with code {code}"),
        },
        CallError::Gone => InvokeError { sent: true, is_lost: false, reason: "the call was cancelled".into() },
    }
}

/// Returns the deadline of a call that starts `now`.
pub(super) fn deadline(spec: &PushSpec, now: Instant, ack_deadline: Duration) -> Instant {
    now + if outlasts_ack_deadline(spec) { HTTP_CALL_MAX } else { ack_deadline.mul_f64(0.9) }
}

/// Whether the node extends the ack deadline for as long as a call is open, as an SDK does for a running job. A web
/// application does not stop when its request is cancelled, so a timeout would run the job twice at once. For the other
/// handlers, the ack deadline is the documented timeout.
fn outlasts_ack_deadline(spec: &PushSpec) -> bool {
    spec.handler.service.starts_with(HTTP) && !is_webhook(&spec.handler.service)
}

/// Adds the consequence and the remedy to the error of a call that has run until its deadline.
pub(super) fn explain_timeout(mut error: InvokeError, deadline: Instant, remedy: &str) -> InvokeError {
    if error.sent && Instant::now() >= deadline {
        error.reason = format!(
            "{}; the event is delivered again although its job may still be running: {remedy}, or accept the event and \
             report its result later",
            error.reason
        );
    }
    error
}

/// Calls a handler, routes its outputs, delivers its replies to their requesters, and returns its response for each event.
///
/// # Errors
/// The call failed, or its response is malformed.
pub(super) async fn handle(
    spec: &PushSpec,
    events: &[Delivery],
    deadline: Instant,
    invoke: &HandlerInvoker,
    (reply, route): (&ReplySender, &OutputRouter),
    pauses: Arc<WebhookPauses>,
    extender: &mut DeadlineExtender,
) -> Result<Vec<RoutedResponse>, InvokeError> {
    let request = request(spec, events);
    let namespace = spec.namespace.clone();
    let handler = spec.handler.clone();
    let call = invoke(Invocation { namespace, handler, request, deadline, pauses });
    let encoded = if outlasts_ack_deadline(spec) {
        extender.during(events, call).await?
    } else {
        call.await.map_err(|error| explain_timeout(error, deadline, "raise the group's ack deadline"))?
    };
    let responses = parse_responses(spec, encoded, events.len())?;
    let mut all = Vec::with_capacity(responses.len());
    for (delivery, response) in events.iter().zip(responses) {
        let caller = || Caller::handler(&spec.namespace, &spec.topic_name);
        let routing = RoutedResponse::of(response, route, caller, &spec.namespace);
        let mut routed = extender.during(events, routing).await.unwrap_or_else(|error| RoutedResponse {
            rejection: Some(OutputRejection::of(&error)),
            ..RoutedResponse::retry(format!("outputs were rejected: {}", error.message))
        });
        if let Some(result) = routed.response.result.clone().filter(|_| routed.response.verdict() == Verdict::Handled)
            && let Err(reason) = send_reply(spec, delivery, result, reply).await
        {
            // Redeliver the event, so that its reply is produced and sent again.
            routed = RoutedResponse::retry(reason);
        }
        all.push(routed);
    }
    Ok(all)
}

fn request(spec: &PushSpec, events: &[Delivery]) -> PushRequest {
    let pushed = |delivery: &Delivery| {
        let Delivery { partition: index, offset, attempt, epoch, dispatch, .. } = *delivery;
        let partition = PartitionId { topic: TopicId(spec.topic.0), index };
        let token = DeliveryToken { partition, group: GroupId(spec.group.0), offset, epoch: Epoch(epoch), dispatch };
        let event = delivery.event.clone();
        let token = token.encode();
        PushEvent { partition: index, offset, attempt, event, token }
    };
    PushRequest {
        topic: spec.topic_name.clone(),
        namespace: spec.namespace.clone(),
        group: spec.group_name.clone(),
        events: events.iter().map(pushed).collect(),
    }
}

fn parse_responses(spec: &PushSpec, encoded: Bytes, events: usize) -> Result<Vec<HandleResponse>, InvokeError> {
    let responses = match takes_batches(&spec.handler) {
        true => HandleBatchResponse::decode(encoded).map(|batch| batch.responses),
        false => HandleResponse::decode(encoded).map(|response| vec![response]),
    };
    let HandlerRecord { service, method, .. } = &spec.handler;
    let invalid = |what: String| InvokeError {
        sent: true,
        is_lost: false,
        reason: format!("{service} responded to {method} with {what}"),
    };
    let responses = responses.map_err(|error| invalid(format!("a malformed message: {error}")))?;
    if responses.len() != events {
        return Err(invalid(format!("the wrong number of responses: {} instead of {events}", responses.len())));
    }
    let unclear = responses.iter().find(|response| response.verdict() == Verdict::Unspecified);
    match unclear {
        Some(response) => Err(invalid(format!("verdict {}: use 1 to 5", response.verdict))),
        None => Ok(responses),
    }
}

/// Sends a handler's result to the requester, if the event is a request. A requester that has stopped waiting is not an
/// error.
async fn send_reply(spec: &PushSpec, delivery: &Delivery, result: Event, reply: &ReplySender) -> Result<(), String> {
    let request =
        Event::decode(delivery.event.clone()).map_err(|error| format!("the event cannot be decoded: {error}"))?;
    let Some(result) = weft_batch::reply_to(&request, result) else { return Ok(()) };
    // Use the handler's identity, not the node's, which may publish anywhere: the event's publisher chooses the reply's
    // destination.
    match reply(Caller::handler(&spec.namespace, &spec.topic_name), result).await {
        Err(error) if error.code() != ErrorCode::NotFound => {
            Err(format!("cannot deliver the reply: {}", error.message))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use weft_cluster_registry::registry::HANDLE;
    use weft_proto::v1::{HandleBatchRequest, HandleRequest, PushedEvent};

    use super::*;

    fn spec(method: &str) -> PushSpec {
        PushSpec {
            topic: TopicId(1),
            first_partition: 0,
            group: GroupId(2),
            handler: HandlerRecord {
                service: "shop.Billing".into(),
                method: method.into(),
                ..HandlerRecord::default()
            },
            namespace: "default".into(),
            topic_name: "orders".into(),
            group_name: "billing".into(),
        }
    }

    #[tokio::test]
    async fn sends_reply_with_handler_identity() {
        let headers = [(weft_batch::REPLY_TO.to_owned(), "topic/bank/payments".to_owned())].into();
        let event = Event { headers, ..Event::default() }.encode_to_vec().into();
        let refuse: ReplySender = Arc::new(|caller, _| {
            let refusal = weft_api::error(ErrorCode::PermissionDenied, format!("not for {caller}"));
            Box::pin(std::future::ready(Err(refusal)))
        });
        let result =
            send_reply(&spec(HANDLE), &Delivery { event, ..Delivery::default() }, Event::default(), &refuse).await;
        assert_eq!(result, Err("cannot deliver the reply: not for handler:default/orders".to_owned()));
    }

    #[tokio::test]
    async fn redelivers_event_whose_reply_exceeds_quota() {
        let headers = [(weft_batch::REPLY_TO.to_owned(), "topic/default/answers".to_owned())].into();
        let event = Event { headers, ..Event::default() }.encode_to_vec().into();
        let invoke: HandlerInvoker = Arc::new(|_| {
            let verdict = Verdict::Handled.into();
            let result = Some(Event::default());
            let handled = HandleResponse { verdict, result, ..HandleResponse::default() };
            Box::pin(std::future::ready(Ok(handled.encode_to_vec().into())))
        });
        let refuse: ReplySender =
            Arc::new(|_, _| Box::pin(std::future::ready(Err(weft_api::error(ErrorCode::Overloaded, "over quota")))));
        let route: OutputRouter = Arc::new(|_, _, _| Box::pin(std::future::ready(Ok(Vec::new()))));
        let events = [Delivery { event, ..Delivery::default() }];
        let extensions = tokio::sync::mpsc::channel(1).0;
        let extender = &mut DeadlineExtender { extensions, period: Duration::from_secs(10), extended: Instant::now() };
        let responses =
            handle(&spec(HANDLE), &events, Instant::now(), &invoke, (&refuse, &route), Arc::default(), extender)
                .await
                .expect("the handler responded");
        assert_eq!(
            (responses[0].response.verdict(), &*responses[0].response.reason),
            (Verdict::Retry, "cannot deliver the reply: over quota")
        );
    }

    #[test]
    fn only_calls_to_http_services_outlast_the_ack_deadline() {
        let now = Instant::now();
        for (service, timeout_s) in [("http:shop", 3_600), ("http://shop/a", 27), ("thrift:Shop", 27), ("a.Shop", 27)] {
            let mut spec = spec(HANDLE);
            spec.handler.service = service.into();
            assert_eq!(
                deadline(&spec, now, Duration::from_secs(30)) - now,
                Duration::from_secs(timeout_s),
                "{service}"
            );
        }
    }

    #[test]
    fn a_timeout_names_its_remedy() {
        let reason = |deadline| {
            explain_timeout(InvokeError { sent: true, is_lost: false, reason: "no".into() }, deadline, "wait").reason
        };
        assert!(reason(Instant::now()).contains("may still be running: wait"));
        assert_eq!(reason(Instant::now() + HTTP_CALL_MAX), "no");
    }

    /// The internal `PushRequest` must be wire-compatible with the public requests that handlers decode.
    #[test]
    fn events_are_pushed_as_they_are_stored() {
        let event = Event { key: "k".into(), time_ms: 5, ..Event::default() };
        let delivery = Delivery {
            partition: 0,
            offset: 17,
            epoch: 3,
            attempt: 2,
            event: event.encode_to_vec().into(),
            ..Delivery::default()
        };
        let token = "1.0.2.11.3".into();
        let pushed = PushedEvent { partition: 0, offset: 17, attempt: 2, event: Some(event), token };
        let one = request(&spec("Handle"), std::slice::from_ref(&delivery)).encode_to_vec();
        let topic = "orders".to_owned();
        let namespace = "default".to_owned();
        let group = "billing".to_owned();
        let wanted = HandleRequest {
            topic: topic.clone(),
            namespace: namespace.clone(),
            group: group.clone(),
            event: Some(pushed.clone()),
        };
        assert_eq!(HandleRequest::decode(&*one), Ok(wanted));
        let two = request(&spec("HandleBatch"), &[delivery.clone(), delivery]).encode_to_vec();
        let wanted = HandleBatchRequest { topic, namespace, group, events: vec![pushed.clone(), pushed] };
        assert_eq!(HandleBatchRequest::decode(&*two), Ok(wanted));
    }

    #[test]
    fn reports_invalid_handler_responses() {
        let response = |verdict: i32| HandleResponse { verdict, ..HandleResponse::default() };
        let batch = |verdicts: &[i32]| -> Bytes {
            HandleBatchResponse { responses: verdicts.iter().copied().map(response).collect() }.encode_to_vec().into()
        };
        let read = |method, answer, events| {
            parse_responses(&spec(method), answer, events).map(|it| it.len()).map_err(|error| error.reason)
        };
        assert_eq!(read("HandleBatch", batch(&[1, 2, 3]), 3), Ok(3));
        assert_eq!(read("Handle", response(4).encode_to_vec().into(), 1), Ok(1));
        for (method, answer, events, reason) in [
            ("HandleBatch", batch(&[1]), 2, "responses: 1 instead of 2"),
            ("HandleBatch", batch(&[1, 0]), 2, "verdict 0"),
            ("Handle", Bytes::new(), 1, "verdict 0"),
            ("Handle", response(9).encode_to_vec().into(), 1, "verdict 9"),
            ("Handle", Bytes::from_static(b"\xff"), 1, "a malformed message"),
        ] {
            let found = read(method, answer, events).expect_err(reason);
            assert!(found.contains(reason), "{found}");
        }
    }

    #[test]
    fn events_wait_while_no_instance_has_the_method() {
        let error_for = |code| from_unary_error(UnaryError::Refused(Status::new(code, "no")), "shop.Billing", HANDLE);
        let lacking = error_for(Code::Unimplemented);
        assert!(!lacking.sent && lacking.reason.contains("weft.v1.EventHandler/Handle"), "{lacking:?}");
        assert!(error_for(Code::Internal).sent);
    }

    #[test]
    fn fuzz_handler_responses() {
        let one = HandleResponse {
            verdict: 3,
            reason: "r".into(),
            result: Some(Event::default()),
            delay_ms: 5,
            postpone: true,
            outputs: Vec::new(),
        };
        let batch = HandleBatchResponse { responses: vec![one.clone(), one.clone()] };
        weft_fuzz::run(&[one.encode_to_vec(), batch.encode_to_vec()], |input| {
            for method in ["Handle", "HandleBatch"] {
                let _ = parse_responses(&spec(method), Bytes::copy_from_slice(input), 2);
            }
        });
    }
}
