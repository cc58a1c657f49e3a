//! Pages that keep themselves up to date. Each is its own stream of server-sent events, for whoever accepts that: its content
//! again and again, as often as it changes.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use futures::stream;
use http::header::{ACCEPT, CONTENT_TYPE, HeaderValue};
use http::{HeaderMap, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::query::Query;
use crate::{Body, Console, Refusal};

/// Pages that are kept up to date at once. Each has a connection of those that probes and metrics need, too.
const STREAMS_MAX: usize = 16;
/// Between two looks.
const EVERY: Duration = Duration::from_secs(2);
const KIND: &str = "text/event-stream";

/// What limits and counts the streams.
pub(crate) struct Live {
    places: Arc<Semaphore>,
    open: Gauge,
    refused: Counter,
}

impl Default for Live {
    fn default() -> Live {
        Live { places: Arc::new(Semaphore::new(STREAMS_MAX)), open: Gauge::default(), refused: Counter::default() }
    }
}

/// A stream's place among those that may be open.
struct StreamPermit {
    open: Gauge,
    _permit: OwnedSemaphorePermit,
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.open.dec();
    }
}

/// Whether a browser wants a page's changes.
pub(crate) fn is_asked(headers: &HeaderMap) -> bool {
    headers.get(ACCEPT).is_some_and(|accept| accept.as_bytes().starts_with(KIND.as_bytes()))
}

impl Live {
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "weft_console_live_pages",
            "Number of console pages that are receiving live updates",
            self.open.clone(),
        );
        registry.register(
            "weft_console_live_refused",
            "Number of console pages denied live updates because the limit of live pages was reached",
            self.refused.clone(),
        );
    }

    /// Sends the content of a page whenever it has changed, until the reader goes or `closing` is cancelled.
    pub(crate) fn serve(&self, console: Console, query: Query, closing: CancellationToken) -> Response<Body> {
        let Ok(permit) = self.places.clone().try_acquire_owned() else {
            self.refused.inc();
            let message =
                format!("The limit of {STREAMS_MAX} live pages is reached. Reload this page to see current data");
            return Refusal::new(StatusCode::SERVICE_UNAVAILABLE, message).into_page().response(&console, &query);
        };
        self.open.inc();
        let place = StreamPermit { open: self.open.clone(), _permit: permit };
        let mut response = Response::new(StreamBody::new(changes(console, query, closing, place)).boxed_unsync());
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(KIND));
        response
    }
}

fn changes(
    console: Console,
    query: Query,
    closing: CancellationToken,
    place: StreamPermit,
) -> impl Stream<Item = Result<Frame<Bytes>, Infallible>> + Send {
    stream::unfold((String::new(), place), move |(last, place)| {
        let console = console.clone();
        let query = query.clone();
        let closing = closing.clone();
        async move {
            tokio::select! {
                biased;
                () = closing.cancelled() => return None,
                () = tokio::time::sleep(EVERY) => {}
            }
            let content = console.page(&query).await.content().into_string();
            // A comment is as good as a ping: it finds out whether anybody reads.
            let event = if content == last { ":\n\n".to_owned() } else { event(&content) };
            Some((Ok(Frame::data(event.into())), (content, place)))
        }
    })
}

/// Text as an event. A carriage return would end a line, too.
fn event(text: &str) -> String {
    let lines = text.replace("\r\n", "\n").replace('\r', "\n");
    lines.split('\n').fold(String::with_capacity(text.len() + 64), |event, line| event + "data: " + line + "\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_of_a_text_is_a_line_of_its_event() {
        assert_eq!(event("<pre>a\r\nb\rc\n</pre>"), "data: <pre>a\ndata: b\ndata: c\ndata: </pre>\n\n");
    }
}
