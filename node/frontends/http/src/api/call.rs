//! `POST /v1/call/{service}/{method}`: calls a gRPC service with JSON, using its descriptors.

use std::time::Duration;

use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, HeaderValue};
use prost_reflect::{MethodDescriptor, ServiceDescriptor};
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tower::ServiceExt;
use weft_api::reflection::GrpcChannel;
use weft_api::{Problem, error};
use weft_durable::REPLAYED;
use weft_net::http2::timeout;
use weft_proto::v1::ErrorCode;
use weft_transcode::{read, read_all};

use super::errors::JsonApiError;
use super::invoke::{CallContext, invoke};
use super::response::ResponseFormat;
use super::{Node, check_json};

/// The timeout for fetching a service's descriptors.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(10);
/// The metadata that names the namespace of a call.
pub(super) const NAMESPACE: &str = "weft-namespace";

/// Calls a method with the body as its request. For a client-streaming method, each JSON value in the body is one
/// message.
pub(crate) async fn call(
    State(node): State<Node>,
    Path((service, method)): Path<(String, String)>,
    request: Request,
) -> Response {
    call_method(&node, &service, &method, request).await.unwrap_or_else(JsonApiError::into_response)
}

async fn call_method(node: &Node, service: &str, method: &str, request: Request) -> Result<Response, JsonApiError> {
    let mut call_context = CallContext::from_request(&request);
    let form = ResponseFormat::from_accept(request.headers());
    let (head, body) = request.into_parts();
    apply_parameters(head.uri.query().unwrap_or_default(), &mut call_context.headers)?;
    let body = node.read_body(body).await?;
    check_json(&head.headers, &body.bytes)?;
    let method = find(&describe(node, service, &call_context).await?, method)?;
    let messages = match method.is_client_streaming() {
        true => read_all(&method.input(), &body.bytes)?,
        false => vec![read(&method.input(), &body.bytes)?],
    };
    if let Some(queued) = super::queued::submit_json(node, &method, &messages, &call_context).await? {
        return Ok(queued);
    }
    let started = invoke(node, &method, messages, call_context).await;
    let is_replay = started.as_ref().map_or_else(Status::metadata, tonic::Response::metadata).contains_key(REPLAYED);
    let written = async { form.for_method(&method).write(node, started?.into_inner()).await };
    let mut response = written.await.unwrap_or_else(JsonApiError::into_response);
    if is_replay {
        response.headers_mut().insert(REPLAYED, HeaderValue::from_static("true"));
    }
    Ok(response)
}

/// Copies the query parameters `timeout` and `namespace` to the equivalent headers. Rejects any other parameter.
fn apply_parameters(query: &str, headers: &mut HeaderMap) -> Result<(), Problem> {
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        let invalid = |why: &str| Problem::from(error(ErrorCode::InvalidArgument, format!("{name}: {value:?} {why}")));
        match &*name {
            "timeout" => {
                let left = humantime::parse_duration(&value)
                    .map_err(|_| invalid("is not a duration: use a value such as 5s or 250ms"))?;
                headers.insert(timeout::NAME, timeout::write(left));
            }
            "namespace" => {
                let namespace = HeaderValue::try_from(&*value).map_err(|_| invalid("is not a valid name"))?;
                headers.insert(NAMESPACE, namespace);
            }
            _ => return Err(invalid("is given for an unknown parameter: use timeout or namespace")),
        }
    }
    Ok(())
}

pub(super) async fn describe(
    node: &Node,
    service: &str,
    call_context: &CallContext,
) -> Result<ServiceDescriptor, Problem> {
    let namespace = call_context.headers.get(NAMESPACE).and_then(|name| name.to_str().ok()).unwrap_or_default();
    let mut headers = call_context.headers.clone();
    // The call's timeout does not apply to fetching descriptors.
    headers.remove(timeout::NAME);
    let metadata = MetadataMap::from_headers(headers);
    // The reflection requests are authorized as the caller of the call.
    let caller = call_context.caller();
    let query_caller = caller.clone();
    let grpc = GrpcChannel::new(node.grpc.clone().map_request(move |mut request: http::Request<Body>| {
        request.extensions_mut().insert(query_caller.clone());
        request
    }));
    let described = node.descriptors.service(&caller, grpc, namespace, service, &metadata);
    match tokio::time::timeout(DESCRIBE_TIMEOUT, described).await {
        Ok(described) => described.map_err(|why| why.error().into()),
        Err(_) => {
            let message = format!("{service} did not return its descriptors within {DESCRIBE_TIMEOUT:?}");
            Err(error(ErrorCode::Deadline, message).into())
        }
    }
}

pub(super) fn find(service: &ServiceDescriptor, name: &str) -> Result<MethodDescriptor, Problem> {
    service.methods().find(|method| method.name() == name).ok_or_else(|| {
        let known: Vec<String> = service.methods().map(|method| method.name().to_owned()).collect();
        let message = format!("{} has no method {name:?}; it has {}", service.full_name(), known.join(", "));
        error(ErrorCode::UnknownService, message).into()
    })
}
