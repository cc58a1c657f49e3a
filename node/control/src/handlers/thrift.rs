//! Thrift handlers, which use the events and responses defined in `weft.thrift`.

use prost::Message;
use tokio::time::timeout_at;
use weft_cluster_base::caller::Caller;
use weft_mesh::{CallError, CallProxy, CallSpec, ThriftPool, ThriftRequest};
use weft_proto::internal::v1::PushEvent;
use weft_proto::v1::{Event, HandleResponse};
use weft_thrift::{EventContext, HANDLE, handle_arguments, handle_result};
use weft_thrift_wire::{Exception, ExceptionType, Limits, MessageType, Protocol};

use super::call::{Invocation, InvokeError, from_call_error, key_of};

/// Maximum number of Thrift values in a response. A result and the most outputs, each with the most headers, need fewer.
const VALUES_MAX: usize = 150_000;

/// Calls a Thrift handler with the invocation's event. `plain` is the service's name without the `thrift:` prefix.
///
/// # Errors
/// The call failed, or its response is malformed.
pub(super) async fn handle(
    calls: &CallProxy<ThriftPool>,
    caller: Caller,
    invocation: Invocation,
    plain: &str,
) -> Result<HandleResponse, InvokeError> {
    let Invocation { namespace, handler, mut request, deadline, .. } = invocation;
    let invalid = |what: String| InvokeError {
        sent: true,
        is_lost: false,
        reason: format!("{} responded to {HANDLE} with {what}", handler.service),
    };
    let PushEvent { partition, offset, attempt, event, token } =
        request.events.pop().ok_or_else(|| invalid("nothing: there is no event".into()))?;
    let event =
        Event::decode(event).map_err(|error| invalid(format!("nothing: the event cannot be decoded: {error}")))?;
    let context = EventContext { topic: request.topic, group: request.group, partition, offset, attempt, token };
    let call = CallSpec {
        caller,
        client: "",
        namespace: &namespace,
        service: &handler.service,
        method: HANDLE,
        deadline: Some(deadline),
        idempotent: false,
        once: false,
        key: key_of(&event),
        hops: 0,
    };
    let head = ThriftRequest::new(plain, HANDLE, Protocol::Binary, false).within(&call.caller.trace);
    let exchange = Box::pin(calls.exchange(&call, &head, handle_arguments(event, context).into()));
    let whole = timeout_at(deadline, exchange).await.unwrap_or_else(|_| Err(CallError::deadline_exceeded()));
    let response = whole.map_err(|failure| from_call_error(failure, &handler.service))?;
    if response.head.kind == MessageType::Exception {
        let exception =
            Exception::read(Protocol::Binary, &response.data).map_err(|error| invalid(error.to_string()))?;
        // An instance that lacks the method has not processed the event, so the event waits for one that has it.
        let sent = exception.kind != ExceptionType::UnknownMethod as i32;
        return Err(InvokeError { sent, ..invalid(exception.message) });
    }
    handle_result(&response.data, Limits { values_max: VALUES_MAX, ..Limits::default() })
        .map_err(|what| invalid(what.to_string()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests run outside a simulated node")]

    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::time::Duration;

    use bytes::{Bytes, BytesMut};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
    use tokio::time::Instant;
    use weft_cluster_registry::registry::State;
    use weft_proto::internal::v1::{HandlerRecord, PushRequest};
    use weft_proto::v1::{Balance, Verdict};
    use weft_thrift::{Form, Value};
    use weft_thrift_wire::{MessageDecoder, MessageHeader, Transport, Tree};

    use super::*;
    use weft_mesh::CallsConfig;
    use weft_mesh::testing::{MemoryNet, MeshTestNode, authority, record, view};

    fn invocation(service: &str) -> Invocation {
        let event = Event { key: "k".into(), data: "tea".into(), ..Event::default() };
        let event = PushEvent { offset: 7, attempt: 2, event: event.encode_to_vec().into(), ..PushEvent::default() };
        Invocation {
            namespace: "default".into(),
            handler: HandlerRecord { service: service.into(), method: "Handle".into(), ..HandlerRecord::default() },
            request: PushRequest { topic: "orders".into(), events: vec![event], ..PushRequest::default() },
            deadline: Instant::now() + Duration::from_secs(30),
            pauses: std::sync::Arc::default(),
        }
    }

    /// Starts an instance that responds with `respond`, and returns its call counter.
    fn serve(net: &MemoryNet, port: u16, respond: Respond) -> Arc<AtomicU32> {
        let mut accepted = net.take(port);
        let calls = Arc::<AtomicU32>::default();
        let counted = calls.clone();
        tokio::spawn(async move {
            while let Some(io) = accepted.recv().await {
                tokio::spawn(answer(io, respond, counted.clone()));
            }
        });
        calls
    }

    type Respond = fn(MessageHeader<'_>, &Bytes) -> Vec<u8>;

    async fn answer(mut io: DuplexStream, respond: Respond, calls: Arc<AtomicU32>) {
        let mut messages = MessageDecoder::new(Transport::Framed, Limits::default());
        let mut buffer = BytesMut::new();
        loop {
            let Ok(message) = messages.next(&mut buffer) else {
                match io.read_buf(&mut buffer).await {
                    Ok(bytes) if bytes > 0 => continue,
                    _ => return,
                }
            };
            let (head, body) = MessageHeader::split(&message.payload).expect("a call");
            assert_eq!(head.name, HANDLE);
            let answer = respond(head, &body);
            calls.fetch_add(1, Ordering::Relaxed);
            io.write_all(&message.envelope.wrap(answer)).await.expect("taken");
        }
    }

    /// Responds with the event as the result.
    fn handled(head: MessageHeader<'_>, body: &Bytes) -> Vec<u8> {
        let Ok(Tree::Struct(arguments)) = Tree::read(head.protocol, body, Limits::default()) else { panic!() };
        let event = Event::read(arguments[0].1.clone(), Form::Plain).expect("an event");
        let response = HandleResponse { verdict: Verdict::Handled.into(), result: Some(event), ..Default::default() };
        let result = Tree::Struct(vec![(0, response.write(Form::Plain).expect("a struct"))]).write(head.protocol);
        MessageHeader { kind: MessageType::Reply, ..head }.join(&result)
    }

    fn unknown(head: MessageHeader<'_>, _: &Bytes) -> Vec<u8> {
        let exception = Exception { kind: ExceptionType::UnknownMethod as i32, message: "no such method".into() };
        MessageHeader { kind: MessageType::Exception, ..head }.join(&exception.write(head.protocol))
    }

    #[tokio::test]
    async fn keyed_service_sends_events_of_one_key_to_one_instance() {
        let net = MemoryNet::new();
        let node = MeshTestNode::<ThriftPool>::start(&authority(), net.clone(), 1, CallsConfig::default()).await;
        let ports = [80, 81, 82, 83];
        let mut keyed = view(node.id(), &ports.map(|port| record(port.into(), node.id(), port)), &[]);
        let mut state = keyed.registry.to_proto();
        state.services[0].balance = Balance::Keyed.into();
        keyed.registry = Arc::new(State::from_proto(state).expect("a good state"));
        node.view.send_replace(Arc::new(keyed));
        let calls = ports.map(|port| serve(&net, port, handled));
        for _ in 0..12 {
            let response = handle(&node.calls, Caller::anonymous(), invocation("thrift:Echo"), "Echo").await;
            response.expect("an answer");
        }
        let mut counts = calls.map(|count| count.load(Ordering::Relaxed));
        counts.sort_unstable();
        assert_eq!(counts, [0, 0, 0, 12]);
    }

    #[tokio::test]
    async fn unknown_method_does_not_count_as_attempt() {
        let net = MemoryNet::new();
        let node = MeshTestNode::<ThriftPool>::start(&authority(), net.clone(), 1, CallsConfig::default()).await;
        node.view.send_replace(Arc::new(view(node.id(), &[record(1, node.id(), 80)], &[])));
        serve(&net, 80, unknown);
        let response = handle(&node.calls, Caller::anonymous(), invocation("thrift:Echo"), "Echo").await;
        assert!(response.is_err_and(|error| !error.sent && error.reason.contains("no such method")));
    }

    #[tokio::test]
    async fn calls_instance_and_returns_its_response() {
        let net = MemoryNet::new();
        let node = MeshTestNode::<ThriftPool>::start(&authority(), net.clone(), 1, CallsConfig::default()).await;
        node.view.send_replace(Arc::new(view(node.id(), &[record(1, node.id(), 80)], &[])));
        serve(&net, 80, handled);
        let response =
            handle(&node.calls, Caller::anonymous(), invocation("thrift:Echo"), "Echo").await.expect("an answer");
        assert_eq!(
            (response.verdict(), response.result.map(|event| event.data)),
            (Verdict::Handled, Some("tea".into()))
        );

        // For a service without instances, the event waits and no failure is counted.
        let missing = handle(&node.calls, Caller::anonymous(), invocation("thrift:Nobody"), "Nobody").await;
        assert!(missing.is_err_and(|error| !error.sent));
    }
}
