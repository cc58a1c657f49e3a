//! Calls that a form asks for: requests to the node's JSON API, and as much of their answers as a page shows.

use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE};
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use crate::query::encoded;
use crate::{Backend, Reply, show};

/// Bytes of an answer that are read.
pub(crate) const ANSWER_BYTES_MAX: usize = 64 << 10;
/// The API keeps to the call's own time; it may take as long again to learn what the method takes.
const GRACE: Duration = Duration::from_secs(10);
/// What such calls are called among those of other clients.
const NAME: &str = "console";

/// What is called, and with what.
pub(crate) struct Call<'a> {
    /// Empty: `default`.
    pub(crate) namespace: &'a str,
    pub(crate) grpc_service: &'a str,
    pub(crate) method: &'a str,
    /// JSON; of a method that takes a stream, as many values as it is to get.
    pub(crate) message: &'a str,
    pub(crate) timeout: Duration,
}

/// What came of it.
#[derive(Debug, PartialEq)]
pub(crate) struct Answer {
    /// Each as JSON with a line for each member.
    pub(crate) messages: Vec<String>,
    /// The code and the sentence that came in place of an answer, or after a part of it.
    pub(crate) failure: Option<(String, String)>,
    /// Beyond `ANSWER_BYTES_MAX` nothing was read.
    pub(crate) is_cut: bool,
}

/// Makes a call, and how long that took.
pub(crate) async fn make(backend: &dyn Backend, call: &Call<'_>) -> (Answer, Duration) {
    let began = Instant::now();
    let until = began + call.timeout + GRACE;
    let answer = match timeout_at(until, backend.call(request(call))).await {
        Ok(response) => read(response, until).await,
        Err(_) => failed("DEADLINE", "timed out waiting for a response"),
    };
    (answer, began.elapsed())
}

fn request(call: &Call<'_>) -> Request<Full<Bytes>> {
    let service = encoded(call.grpc_service);
    let method = encoded(call.method);
    let seconds = call.timeout.as_secs();
    let namespace = encoded(call.namespace);
    let namespace = if namespace.is_empty() { namespace } else { format!("&namespace={namespace}") };
    let place = format!("/v1/call/{service}/{method}?timeout={seconds}s{namespace}");
    // Answers of a stream come one by one, so that those before its end are there, whatever it is.
    let request = Request::post(place).header(ACCEPT, "text/event-stream").header(CONTENT_TYPE, "application/json");
    let request = request.header("weft-caller", NAME).body(Full::new(Bytes::from(call.message.to_owned())));
    request.expect("what is encoded may stand in a path")
}

fn failed(code: &str, why: &str) -> Answer {
    Answer { messages: Vec::new(), failure: Some((code.to_owned(), why.to_owned())), is_cut: false }
}

async fn read(response: Response<Reply>, until: Instant) -> Answer {
    let (head, mut body) = response.into_parts();
    let kind = head.headers.get(CONTENT_TYPE).map(|kind| String::from_utf8_lossy(kind.as_bytes()).into_owned());
    let mut bytes = Vec::new();
    let mut end = None;
    while bytes.len() <= ANSWER_BYTES_MAX {
        match timeout_at(until, body.frame()).await {
            Ok(Some(Ok(frame))) => bytes.extend_from_slice(&frame.into_data().unwrap_or_default()),
            Ok(None) => break,
            Ok(Some(Err(_))) => {
                end = Some(("OUTCOME_UNKNOWN".to_owned(), "the response was interrupted".to_owned()));
                break;
            }
            Err(_) => {
                end = Some(("DEADLINE".to_owned(), "timed out before the response was complete".to_owned()));
                break;
            }
        }
    }
    let is_cut = bytes.len() > ANSWER_BYTES_MAX;
    bytes.truncate(ANSWER_BYTES_MAX);
    let text = String::from_utf8_lossy(&bytes);
    let (messages, failure) = match kind.unwrap_or_default() {
        kind if kind.starts_with("text/event-stream") => events(&text),
        _ if head.status.is_success() => (vec![show::data(text.as_bytes()).1], None),
        _ => (Vec::new(), Some(problem(&text, head.status.as_str()))),
    };
    Answer { messages, failure: failure.or(end), is_cut }
}

/// The messages of a stream that are whole, and how it failed.
fn events(text: &str) -> (Vec<String>, Option<(String, String)>) {
    let mut messages = Vec::new();
    let mut failure = None;
    let (whole, _) = text.rsplit_once("\n\n").unwrap_or_default();
    for event in whole.split("\n\n") {
        let field =
            |name: &str| event.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default().trim_start();
        match (field("event:"), field("data:")) {
            // What keeps the connection alive has no data.
            ("end", _) | (_, "") => {}
            ("error", data) => failure = Some(problem(data, "UNKNOWN")),
            (_, data) => messages.push(show::data(data.as_bytes()).1),
        }
    }
    (messages, failure)
}

/// The code and the sentence of problem details. `code`: if they have none.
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

    async fn answer(status: u16, kind: &str, body: impl Into<Bytes>) -> Answer {
        let frames = [Ok::<_, Infallible>(Frame::data(body.into()))];
        let body: Reply = StreamBody::new(futures::stream::iter(frames)).map_err(|never| match never {}).boxed_unsync();
        let response = Response::builder().status(status).header(CONTENT_TYPE, kind).body(body).expect("a response");
        read(response, Instant::now() + GRACE).await
    }

    #[tokio::test]
    async fn an_answer_is_a_message_or_says_why_there_is_none() {
        let one = answer(200, "application/json", r#"{"id":"c7"}"#).await;
        assert_eq!(one, Answer { messages: vec!["{\n  \"id\": \"c7\"\n}".into()], failure: None, is_cut: false });
        let refused = answer(404, "application/problem+json", r#"{"code":"NOT_FOUND","detail":"no such cart"}"#).await;
        assert_eq!(refused.failure, Some(("NOT_FOUND".into(), "no such cart".into())));
        assert_eq!(
            answer(502, "text/html", "<p>").await.failure,
            Some(("502".into(), "no details were returned".into()))
        );
    }

    #[tokio::test]
    async fn a_stream_is_shown_as_far_as_it_came() {
        let text = "data: 1\n\n:\n\ndata: 2\n\nevent: error\ndata: {\"code\":\"DEADLINE\",\"detail\":\"late\"}\n\n";
        let answered = answer(200, "text/event-stream", text).await;
        assert_eq!(answered.messages, ["1", "2"]);
        assert_eq!(answered.failure, Some(("DEADLINE".into(), "late".into())));
        assert_eq!(answer(200, "text/event-stream", "data: 1\n\nevent: end\ndata: {}\n\n").await.failure, None);
        let long = answer(200, "text/event-stream", "data: 123\n\n".repeat(10_000)).await;
        assert!(long.is_cut && long.messages.iter().all(|message| message == "123"), "what is cut off is no message");
    }
}
