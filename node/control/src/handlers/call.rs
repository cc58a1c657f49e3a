//! One handler call: sends events and reads their results.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;
use tonic::{Code, Status};
use weft_batch::is_webhook;
use weft_cluster_base::caller::{Caller, Trace};
use weft_cluster_base::ids::{Epoch, GroupId, PartitionId, TopicId};
use weft_cluster_registry::registry::HANDLE;
use weft_cluster_registry::registry::names::THRIFT;
use weft_cluster_routing::route;
use weft_host::BoxFuture;
use weft_mesh::{CallError, CallProxy, CallSpec, Http2Pool, ThriftPool, UnaryError};
use weft_proto::internal::v1::{HandlerRecord, PushEvent, PushRequest};
use weft_proto::v1::{Delivery, ErrorCode, Event, HandleBatchResponse, HandleResponse, Verdict};
use weft_telemetry::{SpanKind, TraceSpan, Tracer, trace_of};

use super::pauses::WebhookPauses;
use super::token::Token;
use super::{ReplySender, Spec, WebhookClient, thrift};

/// The service that handlers serve.
const SERVICE: &str = "weft.v1.EventHandler";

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
    /// A description of the failure.
    pub reason: String,
}

/// Calls a handler and returns its encoded response.
pub type HandlerInvoker = Arc<dyn Fn(Invocation) -> BoxFuture<'static, Result<Bytes, InvokeError>> + Send + Sync>;

/// Returns an invoker for gRPC, Thrift and webhook handlers. A call uses the trace and the key of its first event.
pub fn through(
    calls: CallProxy<Http2Pool>,
    of_thrift: CallProxy<ThriftPool>,
    webhooks: WebhookClient,
    caller: Caller,
    tracer: Tracer,
) -> HandlerInvoker {
    Arc::new(move |invocation| {
        let calls = calls.clone();
        let of_thrift = of_thrift.clone();
        let caller = caller.clone();
        let webhooks = webhooks.clone();
        let tracer = tracer.clone();
        Box::pin(async move {
            let (trace, key) = of_first(&invocation.request);
            let span = span(&tracer, &trace, &invocation);
            let caller = caller.traced(span.as_ref().map_or(trace, |span| span.trace().clone()));
            if is_webhook(&invocation.handler.service) {
                let response = webhooks.handle(invocation, &caller.trace).await?;
                return Ok(response.encode_to_vec().into());
            }
            if let Some(plain) = invocation.handler.service.strip_prefix(THRIFT).map(str::to_owned) {
                let response = thrift::handle(&of_thrift, caller, invocation, &plain).await?;
                return Ok(response.encode_to_vec().into());
            }
            let Invocation { namespace, handler, request, deadline, .. } = invocation;
            let namespace = &namespace;
            let service = &handler.service;
            let method = &handler.method;
            // Whether an event is tried again is for its group to say.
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
            let answer = calls.unary(&call, &format!("/{SERVICE}/{method}"), &request).await;
            answer.map_err(|unanswered| unheard(unanswered, service, method))
        })
    })
}

/// The trace of the first event, and the key of a call with it.
fn of_first(request: &PushRequest) -> (Trace, Option<u64>) {
    let first = request.events.first().map(|pushed| decoded(&pushed.event)).unwrap_or_default();
    (trace_of(&first), key_of(&first))
}

/// An event, as far as it can be read.
pub(super) fn decoded(event: &Bytes) -> Event {
    Event::decode(event.clone()).unwrap_or_default()
}

/// The key of a call with an event: where a service is balanced by keys, it goes where calls with the event's key go.
pub(super) fn key_of(event: &Event) -> Option<u64> {
    (!event.key.is_empty()).then(|| route::key_hash(&event.key))
}

/// What is seen of the events in their trace, while they are with their handler.
fn span(tracer: &Tracer, trace: &Trace, invocation: &Invocation) -> Option<TraceSpan> {
    let PushRequest { topic, group, events, .. } = &invocation.request;
    let span = tracer.follow(trace, SpanKind::Consumer, || format!("process {topic}"))?;
    let span = span.with("messaging.system", "weft").with("messaging.destination.name", topic.as_str());
    let span = span.with("messaging.consumer.group.name", group.as_str());
    Some(span.with("messaging.batch.message_count", events.len().to_string()))
}

fn unheard(unanswered: UnaryError, service: &str, method: &str) -> InvokeError {
    let said = |status: Status| {
        let code = status.code();
        let message = status.message();
        format!("{service} responded to {SERVICE}/{method} with {code:?}: {message}")
    };
    match unanswered {
        // One that lacks the method has not looked at the events: they wait for an instance that has it.
        UnaryError::Refused(status) => InvokeError { sent: status.code() != Code::Unimplemented, reason: said(status) },
        UnaryError::Failed(failure) => lost(failure, service),
    }
}

/// What a call that has failed says of its events.
pub(super) fn lost(failure: CallError, service: &str) -> InvokeError {
    match failure {
        CallError::Failed(failed) => {
            // What was refused for anything else, as its size, would be refused again.
            let later = [
                ErrorCode::NoInstance,
                ErrorCode::UnknownService,
                ErrorCode::Unreachable,
                ErrorCode::Overloaded,
                ErrorCode::NotReady,
            ];
            let sent = !(failed.not_sent && later.contains(&failed.error.code()));
            InvokeError { sent, reason: failed.error.message }
        }
        CallError::Reset(code) => {
            InvokeError { sent: true, reason: format!("an instance of {service} reset the call with code {code}") }
        }
        CallError::Gone => InvokeError { sent: true, reason: "the call was cancelled".into() },
    }
}

/// Has a handler handle events. Returns what it says of each, its replies delivered.
///
/// # Errors
/// There is no answer, or none that can be read.
pub(super) async fn handle(
    spec: &Spec,
    events: &[Delivery],
    deadline: Instant,
    invoke: &HandlerInvoker,
    reply: &ReplySender,
    pauses: Arc<WebhookPauses>,
) -> Result<Vec<HandleResponse>, InvokeError> {
    let request = request(spec, events);
    let namespace = spec.namespace.clone();
    let handler = spec.handler.clone();
    let answer = invoke(Invocation { namespace, handler, request, deadline, pauses }).await?;
    let mut responses = read(spec, answer, events.len())?;
    for (delivery, response) in events.iter().zip(&mut responses) {
        if let Some(result) = response.result.clone().filter(|_| response.verdict() == Verdict::Handled)
            && let Err(reason) = answered(spec, delivery, result, reply).await
        {
            // It is handled once more, and its reply is tried again with it.
            *response = HandleResponse { verdict: Verdict::Retry.into(), reason, ..HandleResponse::default() };
        }
    }
    Ok(responses)
}

fn request(spec: &Spec, events: &[Delivery]) -> PushRequest {
    let pushed = |delivery: &Delivery| {
        let Delivery { partition: index, offset, attempt, epoch, dispatch, .. } = *delivery;
        let partition = PartitionId { topic: TopicId(spec.topic.0), index };
        let token = Token { partition, group: GroupId(spec.group.0), offset, epoch: Epoch(epoch), dispatch };
        let event = delivery.event.clone();
        let token = token.write();
        PushEvent { partition: index, offset, attempt, event, token }
    };
    PushRequest {
        topic: spec.topic_name.clone(),
        namespace: spec.namespace.clone(),
        group: spec.group_name.clone(),
        events: events.iter().map(pushed).collect(),
    }
}

fn read(spec: &Spec, answer: Bytes, events: usize) -> Result<Vec<HandleResponse>, InvokeError> {
    let responses = match spec.handler.method == HANDLE {
        true => HandleResponse::decode(answer).map(|response| vec![response]),
        false => HandleBatchResponse::decode(answer).map(|batch| batch.responses),
    };
    let HandlerRecord { service, method, .. } = &spec.handler;
    let wrong =
        |what: String| InvokeError { sent: true, reason: format!("{service} responded to {method} with {what}") };
    let responses = responses.map_err(|error| wrong(format!("a malformed message: {error}")))?;
    if responses.len() != events {
        return Err(wrong(format!("the wrong number of responses: {} instead of {events}", responses.len())));
    }
    let unclear = responses.iter().find(|response| response.verdict() == Verdict::Unspecified);
    match unclear {
        Some(response) => Err(wrong(format!("verdict {}: use 1 to 4", response.verdict))),
        None => Ok(responses),
    }
}

/// Brings a result to whoever has asked for it, if anybody has.
async fn answered(spec: &Spec, delivery: &Delivery, result: Event, reply: &ReplySender) -> Result<(), String> {
    let asked =
        Event::decode(delivery.event.clone()).map_err(|error| format!("the event cannot be decoded: {error}"))?;
    let Some(result) = weft_batch::reply_to(&asked, result) else { return Ok(()) };
    // Not in the node's name, which may publish anywhere: whoever publishes an event says where its reply goes.
    match reply(Caller::handler(&spec.namespace, &spec.topic_name), result).await {
        Err(error) if error.code() != ErrorCode::NotFound => {
            Err(format!("cannot deliver the reply: {}", error.message))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::v1::{HandleBatchRequest, HandleRequest, PushedEvent};

    use super::*;

    fn spec(method: &str) -> Spec {
        Spec {
            topic: TopicId(1),
            partitions: vec![0],
            group: GroupId(2),
            handler: HandlerRecord { service: "shop.Billing".into(), method: method.into(), structured: false },
            namespace: "default".into(),
            topic_name: "orders".into(),
            group_name: "billing".into(),
        }
    }

    #[tokio::test]
    async fn a_reply_is_made_in_the_name_of_the_handler() {
        let headers = [(weft_batch::REPLY_TO.to_owned(), "topic/bank/payments".to_owned())].into();
        let event = Event { headers, ..Event::default() }.encode_to_vec().into();
        let refuse: ReplySender = Arc::new(|caller, _| {
            let refusal = weft_api::error(ErrorCode::PermissionDenied, format!("not for {caller}"));
            Box::pin(std::future::ready(Err(refusal)))
        });
        let said = answered(&spec(HANDLE), &Delivery { event, ..Delivery::default() }, Event::default(), &refuse).await;
        assert_eq!(said, Err("cannot deliver the reply: not for handler:default/orders".to_owned()));
    }

    #[tokio::test]
    async fn an_event_whose_reply_is_over_a_quota_comes_again() {
        let headers = [(weft_batch::REPLY_TO.to_owned(), "topic/default/answers".to_owned())].into();
        let event = Event { headers, ..Event::default() }.encode_to_vec().into();
        let invoke: HandlerInvoker = Arc::new(|_| {
            let verdict = Verdict::Handled.into();
            let result = Some(Event::default());
            let handled = HandleResponse { verdict, result, ..HandleResponse::default() };
            Box::pin(std::future::ready(Ok(handled.encode_to_vec().into())))
        });
        let refuse: ReplySender =
            Arc::new(|_, _| Box::pin(std::future::ready(Err(weft_api::error(ErrorCode::Overloaded, "no room")))));
        let events = [Delivery { event, ..Delivery::default() }];
        let said = handle(&spec(HANDLE), &events, Instant::now(), &invoke, &refuse, Arc::default())
            .await
            .expect("it has answered");
        assert_eq!((said[0].verdict(), &*said[0].reason), (Verdict::Retry, "cannot deliver the reply: no room"));
    }

    /// The messages that nodes write are those that handlers read.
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
    fn what_is_no_answer_is_said() {
        let said = |verdict: i32| HandleResponse { verdict, ..HandleResponse::default() };
        let batch = |verdicts: &[i32]| -> Bytes {
            HandleBatchResponse { responses: verdicts.iter().copied().map(said).collect() }.encode_to_vec().into()
        };
        let read = |method, answer, events| {
            read(&spec(method), answer, events).map(|it| it.len()).map_err(|unheard| unheard.reason)
        };
        assert_eq!(read("HandleBatch", batch(&[1, 2, 3]), 3), Ok(3));
        assert_eq!(read("Handle", said(4).encode_to_vec().into(), 1), Ok(1));
        for (method, answer, events, reason) in [
            ("HandleBatch", batch(&[1]), 2, "responses: 1 instead of 2"),
            ("HandleBatch", batch(&[1, 0]), 2, "verdict 0"),
            ("Handle", Bytes::new(), 1, "verdict 0"),
            ("Handle", said(9).encode_to_vec().into(), 1, "verdict 9"),
            ("Handle", Bytes::from_static(b"\xff"), 1, "a malformed message"),
        ] {
            let found = read(method, answer, events).expect_err(reason);
            assert!(found.contains(reason), "{found}");
        }
    }

    #[test]
    fn events_wait_while_no_instance_has_the_method() {
        let said = |code| unheard(UnaryError::Refused(Status::new(code, "no")), "shop.Billing", HANDLE);
        let lacking = said(Code::Unimplemented);
        assert!(!lacking.sent && lacking.reason.contains("weft.v1.EventHandler/Handle"), "{lacking:?}");
        assert!(said(Code::Internal).sent);
    }

    #[test]
    fn fuzz_answers_of_handlers() {
        let one = HandleResponse { verdict: 3, reason: "r".into(), result: Some(Event::default()), delay_ms: 5 };
        let batch = HandleBatchResponse { responses: vec![one.clone(), one.clone()] };
        weft_fuzz::run(&[one.encode_to_vec(), batch.encode_to_vec()], |input| {
            for method in ["Handle", "HandleBatch"] {
                let _ = read(&spec(method), Bytes::copy_from_slice(input), 2);
            }
        });
    }
}
