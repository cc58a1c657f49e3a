//! Calls a service method from the console's form through the node's JSON API, and keeps as much of the response as a
//! page shows.

use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE, HeaderValue};
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, Full};
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use crate::query::encoded;
use crate::{Backend, JsonBody, show};

/// Maximum number of response bytes that are shown.
pub(crate) const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// Added to a call's timeout. The JSON API enforces the timeout itself, but may first need time to fetch the method's
/// descriptors.
const GRACE: Duration = Duration::from_secs(10);
/// The `weft-caller` name that identifies the console in call statistics.
const NAME: &str = "console";

/// A method to call, and its request.
pub(crate) struct Call<'a> {
    /// The service's namespace. Empty means `default`.
    pub(crate) namespace: &'a str,
    pub(crate) grpc_service: &'a str,
    pub(crate) method: &'a str,
    /// The request as JSON. For a client-streaming method, one JSON value per message.
    pub(crate) message: &'a str,
    pub(crate) metadata: HeaderMap,
    pub(crate) timeout: Duration,
}

/// The result of a call.
#[derive(Debug, PartialEq)]
pub(crate) struct CallOutcome {
    /// The response messages, each as indented JSON.
    pub(crate) messages: Vec<String>,
    /// The error code and message, if the call failed. A streaming call can fail after some messages.
    pub(crate) failure: Option<(String, String)>,
    /// Whether the response was truncated at `RESPONSE_BYTES_MAX`.
    pub(crate) is_truncated: bool,
}

/// Performs a call, and returns its outcome and duration.
pub(crate) async fn invoke(backend: &dyn Backend, call: &Call<'_>) -> (CallOutcome, Duration) {
    let began = Instant::now();
    let until = began + call.timeout + GRACE;
    let outcome = match timeout_at(until, backend.call(call.namespace, call.grpc_service, request(call))).await {
        Ok(response) => read(response, until).await,
        Err(_) => failed("DEADLINE", "timed out waiting for a response"),
    };
    (outcome, began.elapsed())
}

fn request(call: &Call<'_>) -> Request<Full<Bytes>> {
    let service = encoded(call.grpc_service);
    let method = encoded(call.method);
    let seconds = call.timeout.as_secs();
    let namespace = encoded(call.namespace);
    let namespace = if namespace.is_empty() { namespace } else { format!("&namespace={namespace}") };
    let uri = format!("/v1/call/{service}/{method}?timeout={seconds}s{namespace}");
    let request = Request::post(uri).header("weft-caller", NAME).body(Full::from(call.message.to_owned()));
    let mut request = request.expect("percent-encoded segments form a valid URI");
    let headers = request.headers_mut();
    headers.extend(call.metadata.clone());
    // Request server-sent events, so that the messages of a streaming response are shown even if the stream fails
    // later.
    headers.insert(ACCEPT, HeaderValue::from_static("text/event-stream"));
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    request
}

fn failed(code: &str, why: &str) -> CallOutcome {
    CallOutcome { messages: Vec::new(), failure: Some((code.to_owned(), why.to_owned())), is_truncated: false }
}

async fn read(response: Response<JsonBody>, until: Instant) -> CallOutcome {
    let (head, mut body) = response.into_parts();
    let kind = head.headers.get(CONTENT_TYPE).map(|kind| String::from_utf8_lossy(kind.as_bytes()).into_owned());
    let mut ends = ResponseEnds::default();
    let interruption = loop {
        match timeout_at(until, body.frame()).await {
            Ok(Some(Ok(frame))) => ends.push(&frame.into_data().unwrap_or_default()),
            Ok(None) => break None,
            Ok(Some(Err(_))) => break Some(("OUTCOME_UNKNOWN".to_owned(), "the response was interrupted".to_owned())),
            Err(_) => break Some(("DEADLINE".to_owned(), "timed out before the response was complete".to_owned())),
        }
    };

    let text = String::from_utf8_lossy(show::prefix(&ends.first, RESPONSE_BYTES_MAX));
    let (messages, failure) = match kind.unwrap_or_default() {
        kind if kind.starts_with("text/event-stream") => {
            (messages(&text), stream_error(&String::from_utf8_lossy(&ends.last)))
        }
        _ if head.status.is_success() => (vec![show::data(text.as_bytes()).1], None),
        _ => (Vec::new(), Some(problem(&text, head.status.as_str()))),
    };
    CallOutcome { messages, failure: failure.or(interruption), is_truncated: ends.first.len() > RESPONSE_BYTES_MAX }
}

/// The start of a response, which is shown, and its end, which holds a stream's error.
#[derive(Default)]
struct ResponseEnds {
    first: Vec<u8>,
    last: Vec<u8>,
}

impl ResponseEnds {
    fn push(&mut self, bytes: &[u8]) {
        if self.first.len() <= RESPONSE_BYTES_MAX {
            self.first.extend_from_slice(bytes);
        }
        self.last.extend_from_slice(bytes);
        if self.last.len() > 2 * RESPONSE_BYTES_MAX {
            self.last.drain(..self.last.len() - RESPONSE_BYTES_MAX);
        }
    }
}

/// Returns the messages of server-sent events. One that was cut is returned only if it is the first.
fn messages(text: &str) -> Vec<String> {
    let whole = text.rsplit_once("\n\n").map_or(text, |(whole, _)| whole);
    let events = whole.split("\n\n").filter(|event| !matches!(field(event, "event:"), "end" | "error"));
    // Keep-alive comments have no data.
    let data = events.map(|event| field(event, "data:")).filter(|data| !data.is_empty());
    data.map(|data| show::data(data.as_bytes()).1).collect()
}

/// Returns the error among server-sent events, if there is one.
fn stream_error(text: &str) -> Option<(String, String)> {
    let event = text.rsplit("\n\n").find(|event| field(event, "event:") == "error")?;
    Some(problem(field(event, "data:"), "UNKNOWN"))
}

fn field<'a>(event: &'a str, name: &str) -> &'a str {
    event.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default().trim_start()
}

/// Returns the error code and message of a problem details document. `code` is the default if it has no code.
fn problem(json: &str, code: &str) -> (String, String) {
    let problem: Value = serde_json::from_str(json).unwrap_or_default();
    let text = |name: &str| problem[name].as_str().filter(|text| !text.is_empty());
    let why = text("detail").or_else(|| text("title")).unwrap_or("no details were returned");
    (text("code").unwrap_or(code).to_owned(), why.to_owned())
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http_body::Frame;
    use http_body_util::StreamBody;

    use super::*;

    async fn outcome_of(status: u16, kind: &str, body: impl Into<Bytes>) -> CallOutcome {
        let frames = [Ok::<_, Infallible>(Frame::data(body.into()))];
        let body: JsonBody =
            StreamBody::new(futures::stream::iter(frames)).map_err(|never| match never {}).boxed_unsync();
        let response = Response::builder().status(status).header(CONTENT_TYPE, kind).body(body).expect("a response");
        read(response, Instant::now() + GRACE).await
    }

    #[tokio::test]
    async fn response_yields_message_or_error() {
        let one = outcome_of(200, "application/json", r#"{"id":"c7"}"#).await;
        assert_eq!(
            one,
            CallOutcome { messages: vec!["{\n  \"id\": \"c7\"\n}".into()], failure: None, is_truncated: false }
        );
        let refused =
            outcome_of(404, "application/problem+json", r#"{"code":"NOT_FOUND","detail":"no such cart"}"#).await;
        assert_eq!(refused.failure, Some(("NOT_FOUND".into(), "no such cart".into())));
        assert_eq!(
            outcome_of(502, "text/html", "<p>").await.failure,
            Some(("502".into(), "no details were returned".into()))
        );
    }

    #[tokio::test]
    async fn stream_yields_complete_messages_before_error_or_limit() {
        let text = "data: 1\n\n:\n\ndata: 2\n\nevent: error\ndata: {\"code\":\"DEADLINE\",\"detail\":\"late\"}\n\n";
        let outcome = outcome_of(200, "text/event-stream", text).await;
        assert_eq!(outcome.messages, ["1", "2"]);
        assert_eq!(outcome.failure, Some(("DEADLINE".into(), "late".into())));
        assert_eq!(outcome_of(200, "text/event-stream", "data: 1\n\nevent: end\ndata: {}\n\n").await.failure, None);
        let long = outcome_of(200, "text/event-stream", "data: 123\n\n".repeat(30_000) + &text[8..]).await;
        assert_eq!(long.failure, outcome.failure, "the error follows the part that is shown");
        assert!(
            long.is_truncated && long.messages.iter().all(|message| message == "123"),
            "a truncated message is dropped"
        );
    }
}
