//! Live updates of pages. A request that accepts server-sent events receives the page's content again whenever it
//! changes.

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
use crate::{Body, Console, PageError};

/// Maximum number of concurrent live pages. Each holds one of the admin port's connections, which probes and metric
/// scrapes need too.
const STREAMS_MAX: usize = 16;
/// Interval at which a live page is rendered again.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
const KIND: &str = "text/event-stream";

/// Limits and counts the live streams.
pub(crate) struct LiveStreams {
    permits: Arc<Semaphore>,
    open: Gauge,
    refused: Counter,
}

impl Default for LiveStreams {
    fn default() -> LiveStreams {
        LiveStreams {
            permits: Arc::new(Semaphore::new(STREAMS_MAX)),
            open: Gauge::default(),
            refused: Counter::default(),
        }
    }
}

/// One of the `STREAMS_MAX` slots. Dropping it releases the slot.
struct StreamPermit {
    open: Gauge,
    _permit: OwnedSemaphorePermit,
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.open.dec();
    }
}

/// Whether a request accepts server-sent events, that is, subscribes to a page's live updates.
pub(crate) fn is_requested(headers: &HeaderMap) -> bool {
    headers.get(ACCEPT).is_some_and(|accept| accept.as_bytes().starts_with(KIND.as_bytes()))
}

impl LiveStreams {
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

    /// Streams a page's content whenever it changes, until the client disconnects or `closing` is cancelled.
    pub(crate) fn serve(&self, console: Console, query: Query, closing: CancellationToken) -> Response<Body> {
        let Ok(permit) = self.permits.clone().try_acquire_owned() else {
            self.refused.inc();
            let message =
                format!("The limit of {STREAMS_MAX} live pages is reached. Reload this page to see current data");
            return PageError::new(StatusCode::SERVICE_UNAVAILABLE, message).into_page().response(&console, &query);
        };
        self.open.inc();
        let slot = StreamPermit { open: self.open.clone(), _permit: permit };
        let mut response = Response::new(StreamBody::new(changes(console, query, closing, slot)).boxed_unsync());
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(KIND));
        response
    }
}

fn changes(
    console: Console,
    query: Query,
    closing: CancellationToken,
    slot: StreamPermit,
) -> impl Stream<Item = Result<Frame<Bytes>, Infallible>> + Send {
    stream::unfold((String::new(), slot), move |(last, slot)| {
        let console = console.clone();
        let query = query.clone();
        let closing = closing.clone();
        async move {
            tokio::select! {
                biased;
                () = closing.cancelled() => return None,
                () = tokio::time::sleep(REFRESH_INTERVAL) => {}
            }
            let content = console.page(&query).await.content().into_string();
            // If nothing changed, send a comment as a keep-alive. The write detects a client that has disconnected.
            let event = if content == last { ":\n\n".to_owned() } else { event(&content) };
            Some((Ok(Frame::data(event.into())), (content, slot)))
        }
    })
}

/// Encodes text as one server-sent event. Carriage returns are normalized, because they also end a line in that format.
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
