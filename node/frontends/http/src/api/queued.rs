//! Queued calls over HTTP: the 202 response, and `GET /v1/calls/{id}/response`.
//!
//! Source: RFC 7240.

use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE, LOCATION, RETRY_AFTER};
use http::{HeaderValue, StatusCode};
use prost::Message;
use prost_reflect::{DynamicMessage, MethodDescriptor};
use tokio::time::Instant;
use tonic::{Code, Status};
use weft_api::{Problem, error};
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::registry::names;
use weft_durable::{AsyncPreference, CALL_ID_PREFIX, CallReport, DurableCalls};
use weft_mesh::{Fields, Head, strip_hop_by_hop};
use weft_net::http2::timeout;
use weft_proto::v1::{CallResponse, ErrorCode, QueuedCall, SubmitCallRequest};
use weft_transcode::write;

use super::call::{NAMESPACE, describe, find};
use super::errors::JsonApiError;
use super::invoke::CallContext;
use super::{Node, TABLE};

const CALLS_PATH: &str = "/v1/calls/";
const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// Returns whether a path belongs to a queued call. Its URL must work on a host whose other paths all belong to a service.
pub(crate) fn is_call_path(path: &str) -> bool {
    path.strip_prefix(CALLS_PATH).is_some_and(|id| id.starts_with(CALL_ID_PREFIX))
}

/// Waits for a call as long as its client prefers, but not so long that the 202 misses its deadline.
pub(crate) async fn wait(
    durable: &DurableCalls,
    caller: &Caller,
    report: CallReport,
    preference: AsyncPreference,
    deadline: Option<Instant>,
) -> CallReport {
    let left = deadline.map_or(Duration::MAX, |deadline| deadline.saturating_duration_since(Instant::now()) / 2);
    if preference.wait.is_zero() {
        return report;
    }
    // The call is stored, so a failure to read it must not fail its submission.
    let later = durable.get(caller, &report.call.id, preference.wait.min(left)).await;
    later.unwrap_or(report)
}

/// Returns the 202 response, whose body is that of `GET /v1/calls/{id}`.
pub(crate) fn accepted(call: &QueuedCall) -> http::Response<Bytes> {
    let operation = TABLE.operations().find(|it| it.route.rpc == "Calls/GetCall").expect("the table has this route");
    let mut message = DynamicMessage::new(operation.rpc.output());
    message.transcode_from(call).expect("the descriptor matches the type");
    let json = write(&message).expect("a queued call has a JSON form");
    http::Response::builder()
        .status(StatusCode::ACCEPTED)
        .header(LOCATION, format!("{CALLS_PATH}{}", call.id))
        .header("preference-applied", "respond-async")
        .header(RETRY_AFTER, "1")
        .header(CACHE_CONTROL, "no-store")
        .header(CONTENT_TYPE, JSON)
        .header(CONTENT_LENGTH, json.len())
        .body(json.into())
        .expect("an ID is plain text")
}

/// Queues a JSON call of a gRPC method. Returns `None` if its client does not prefer that, or its service does not allow it.
pub(super) async fn submit_json(
    node: &Node,
    method: &MethodDescriptor,
    messages: &[DynamicMessage],
    context: &CallContext,
) -> Result<Option<Response>, JsonApiError> {
    let (Some(preference), [message]) = (AsyncPreference::read(&context.headers), messages) else { return Ok(None) };
    let namespace = context.headers.get(NAMESPACE).and_then(|name| name.to_str().ok()).unwrap_or_default();
    let service = method.parent_service().full_name();
    if method.is_server_streaming() || !node.durable.has_queue(namespace, service, method.name()) {
        return Ok(None);
    }
    let texts =
        context.headers.iter().filter_map(|(name, value)| Some((name.to_string(), value.to_str().ok()?.into())));
    let mut request = SubmitCallRequest {
        service: service.to_owned(),
        namespace: namespace.to_owned(),
        method: method.name().to_owned(),
        headers: texts.collect(),
        body: message.encode_to_vec().into(),
        ..SubmitCallRequest::default()
    };
    if let Some(time) = timeout::grpc_timeout(&context.headers) {
        request.headers.insert(weft_mesh::HTTP_TIMEOUT.to_string(), format!("{}ms", time.as_millis().max(1)));
    }
    let caller = context.caller();
    let report = node.durable.submit(caller.clone(), request).await.map_err(Problem::from)?;
    let report = wait(&node.durable, &caller, report, preference, None).await;
    match &report.call.response {
        Some(response) if !preference.wait.is_zero() => grpc_as_json(method, response).map(Some),
        _ => Ok(Some(accepted(&report.call).map(Body::from))),
    }
}

/// `GET /v1/calls/{id}/response`: returns what the call would have returned if it had not been queued, or 202 until it has ended.
pub(crate) async fn response(State(node): State<Node>, Path(id): Path<String>, request: Request) -> Response {
    let context = CallContext::from_request(&request);
    let mut response = stored_response(&node, &id, context).await.unwrap_or_else(JsonApiError::into_response);
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

async fn stored_response(node: &Node, id: &str, mut context: CallContext) -> Result<Response, JsonApiError> {
    let report = node.durable.get(&context.caller(), id, Duration::ZERO).await;
    let CallReport { call, response } = report.map_err(Problem::from)?;
    if let Some(failure) = &call.error {
        let problem = Problem::from(failure.clone());
        let is_unknown = failure.code() == ErrorCode::OutcomeUnknown;
        return Err((if is_unknown { problem.with_status(StatusCode::BAD_GATEWAY) } else { problem }).into());
    }
    let Some((whole, public)) = response.zip(call.response.as_ref()) else {
        return Ok(accepted(&call).map(Body::from));
    };
    if names::is_grpc(&call.service) {
        context.headers.insert(NAMESPACE, HeaderValue::try_from(&call.namespace).expect("a namespace is plain text"));
        let method = find(&describe(node, &call.service, &context).await?, &call.method)?;
        return grpc_as_json(&method, public);
    }
    if !call.service.starts_with(names::HTTP) {
        return Ok(([(CONTENT_TYPE, "application/vnd.apache.thrift.binary")], whole.data).into_response());
    }
    let head = <http::Response<()> as Head>::read(Fields {
        status: whole.status,
        headers: whole.headers,
        ..Fields::default()
    });
    let mut head = head.map_err(|reason| Problem::from(error(ErrorCode::Internal, reason)))?;
    strip_hop_by_hop(head.headers_mut(), false);
    // The response to HEAD has the length of a body that it lacks.
    head.headers_mut().remove(CONTENT_LENGTH);
    Ok(head.map(|()| Body::from(whole.data)))
}

fn grpc_as_json(method: &MethodDescriptor, response: &CallResponse) -> Result<Response, JsonApiError> {
    if response.status != 0 {
        return Err(Status::new(Code::from_i32(response.status as i32), response.message.clone()).into());
    }
    let message = DynamicMessage::decode(method.output(), response.body.clone());
    let message = message.map_err(|cause| Status::internal(format!("the response cannot be decoded: {cause}")))?;
    Ok(([(CONTENT_TYPE, JSON)], write(&message)?).into_response())
}
