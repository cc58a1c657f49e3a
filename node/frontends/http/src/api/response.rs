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
use weft_transcode::{Found, write};

use super::errors::Refusal;
use super::invoke::{Beside, invoke};
use super::{Node, check_json};

/// Answers a request of the table.
pub(super) async fn to(node: &Node, found: &Found<'_>, request: Request) -> Result<Response, Refusal> {
    let beside = Beside::of(&request);
    let form = Form::of(request.headers());
    let (head, body) = request.into_parts();
    let body = node.read(body).await?;
    check_json(&head.headers, &body.bytes)?;
    let message = found.message(head.uri.query().unwrap_or_default(), &body.bytes)?;
    let method = &found.operation.rpc;
    let answers = invoke(node, method, vec![message], beside).await?;
    form.of_method(method).write(node, answers).await
}

/// How answers are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// One object.
    Object,
    /// All responses in one list, after the stream has ended.
    List,
    /// Each response as a server-sent event.
    Events,
}

impl Form {
    /// What a client accepts of a stream of answers: events, unless it names JSON alone.
    pub(super) fn of(headers: &HeaderMap) -> Form {
        let accept = headers.get(ACCEPT).and_then(|accept| accept.to_str().ok()).unwrap_or_default();
        let names = |kind| accept.contains(kind);
        let list = names("application/json") && !names("text/event-stream") && !names("*/*");
        if list { Form::List } else { Form::Events }
    }

    /// That of a method's answers: where there is one, it is an object.
    pub(super) fn of_method(self, method: &MethodDescriptor) -> Form {
        if method.is_server_streaming() { self } else { Form::Object }
    }

    /// Writes what comes.
    ///
    /// # Errors
    /// The status of a call that has failed before there was anything to say.
    pub(super) async fn write(self, node: &Node, mut answers: Streaming<DynamicMessage>) -> Result<Response, Refusal> {
        match self {
            Form::Object => {
                let message = answers.message().await?;
                let message = message.ok_or_else(|| Status::internal("the call succeeded but returned no response"))?;
                // What follows is the status: it may say that the answer does not count.
                answers.message().await?;
                Ok(json(write(&message)?))
            }
            Form::List => list(answers, node.body_bytes_max).await.map(json),
            Form::Events => Ok(Sse::new(events(answers)).keep_alive(KeepAlive::default()).into_response()),
        }
    }
}

fn json(body: Vec<u8>) -> Response {
    ([(CONTENT_TYPE, HeaderValue::from_static("application/json"))], body).into_response()
}

async fn list(mut answers: Streaming<DynamicMessage>, bytes_max: u64) -> Result<Vec<u8>, Refusal> {
    let mut list = vec![b'['];
    while let Some(message) = answers.message().await? {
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

/// Each answer as an event, then `end`, or `error` with problem details: a client that sees neither has lost the connection.
fn events(answers: Streaming<DynamicMessage>) -> impl Stream<Item = Result<Event, Infallible>> {
    stream::unfold(Some(answers), |answers| async {
        let mut answers = answers?;
        let event = match answers.message().await {
            Ok(Some(message)) => match write(&message) {
                Ok(json) => return Some((Ok(event(&json)), Some(answers))),
                Err(fault) => failed(&fault.into()),
            },
            Ok(None) => Event::default().event("end").data("{}"),
            Err(status) => failed(&status.into()),
        };
        Some((Ok(event), None))
    })
}

fn event(json: &[u8]) -> Event {
    Event::default().data(String::from_utf8_lossy(json))
}

fn failed(refusal: &Refusal) -> Event {
    Event::default().event("error").data(refusal.json().to_string())
}
