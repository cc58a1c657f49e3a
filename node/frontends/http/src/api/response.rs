//! Converts gRPC responses into one JSON object, a list, or server-sent events.

use std::convert::Infallible;

use axum::extract::Request;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures::stream::{self, Stream};
use http::HeaderMap;
use http::header::{ACCEPT, CONTENT_TYPE, HeaderValue};
use prost_reflect::{DynamicMessage, MethodDescriptor};
use tonic::{Status, Streaming};
use weft_api::{Problem, over};
use weft_proto::v1::ErrorCode;
use weft_transcode::{RouteMatch, write};

use super::errors::JsonApiError;
use super::invoke::{CallContext, invoke};
use super::{Node, check_json};

/// Serves a request that matches the route table.
pub(super) async fn handle_route(
    node: &Node,
    found: &RouteMatch<'_>,
    request: Request,
) -> Result<Response, JsonApiError> {
    let context = CallContext::from_request(&request);
    let form = ResponseFormat::from_accept(request.headers());
    let (head, body) = request.into_parts();
    let body = node.read_body(body).await?;
    check_json(&head.headers, &body.bytes)?;
    let message = found.message(head.uri.query().unwrap_or_default(), &body.bytes)?;
    let method = &found.operation.rpc;
    let responses = invoke(node, method, vec![message], context).await?.into_inner();
    form.for_method(method).write(node, responses).await
}

/// The format in which a call's responses are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseFormat {
    /// One object.
    Object,
    /// All responses in one list, after the stream has ended.
    List,
    /// Each response as a server-sent event.
    Events,
}

impl ResponseFormat {
    /// Selects the format for a response stream: server-sent events, unless the client accepts only JSON.
    pub(super) fn from_accept(headers: &HeaderMap) -> ResponseFormat {
        let accept = headers.get(ACCEPT).and_then(|accept| accept.to_str().ok()).unwrap_or_default();
        let names = |kind| accept.contains(kind);
        let list = names("application/json") && !names("text/event-stream") && !names("*/*");
        if list { ResponseFormat::List } else { ResponseFormat::Events }
    }

    /// Returns `self` for a server-streaming method, and `Object` for any other.
    pub(super) fn for_method(self, method: &MethodDescriptor) -> ResponseFormat {
        if method.is_server_streaming() { self } else { ResponseFormat::Object }
    }

    /// Writes `responses` in this format.
    ///
    /// # Errors
    /// Fails if the call fails, except with `Events`, which reports failures within the stream.
    pub(super) async fn write(
        self,
        node: &Node,
        mut responses: Streaming<DynamicMessage>,
    ) -> Result<Response, JsonApiError> {
        match self {
            ResponseFormat::Object => {
                let message = responses.message().await?;
                let message = message.ok_or_else(|| Status::internal("the call succeeded but returned no response"))?;
                // Read the trailers too, because the call can still fail after its response.
                responses.message().await?;
                Ok(json(write(&message)?))
            }
            ResponseFormat::List => list(responses, node.body_bytes_max).await.map(json),
            ResponseFormat::Events => Ok(Sse::new(events(responses)).keep_alive(KeepAlive::default()).into_response()),
        }
    }
}

fn json(body: Vec<u8>) -> Response {
    ([(CONTENT_TYPE, HeaderValue::from_static("application/json"))], body).into_response()
}

async fn list(mut responses: Streaming<DynamicMessage>, bytes_max: u64) -> Result<Vec<u8>, JsonApiError> {
    let mut list = vec![b'['];
    while let Some(message) = responses.message().await? {
        if list.len() > 1 {
            list.push(b',');
        }
        list.extend(write(&message)?);
        if list.len() as u64 > bytes_max {
            const LIMIT: &str = "api.message_bytes_max";
            let message =
                format!("the responses exceed {LIMIT} ({bytes_max} bytes): accept text/event-stream to stream them");
            return Err(Problem::from(over(ErrorCode::TooLarge, LIMIT, bytes_max, message)).into());
        }
    }
    list.push(b']');
    Ok(list)
}

/// Streams one event per response, then `end`, or `error` with problem details. A client that sees neither has lost the
/// connection.
fn events(responses: Streaming<DynamicMessage>) -> impl Stream<Item = Result<Event, Infallible>> {
    stream::unfold(Some(responses), |responses| async {
        let mut responses = responses?;
        let event = match responses.message().await {
            Ok(Some(message)) => match write(&message) {
                Ok(json) => return Some((Ok(event(&json)), Some(responses))),
                Err(fault) => error_event(&fault.into()),
            },
            Ok(None) => Event::default().event("end").data("{}"),
            Err(status) => error_event(&status.into()),
        };
        Some((Ok(event), None))
    })
}

fn event(json: &[u8]) -> Event {
    Event::default().data(String::from_utf8_lossy(json))
}

fn error_event(failure: &JsonApiError) -> Event {
    Event::default().event("error").data(failure.json().to_string())
}
