//! Live updates of pages. A request that accepts server-sent events receives the page's content again whenever it
//! changes, and otherwise an `unchanged` event, from which the browser knows the age of its data.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use http::header::{ACCEPT, CONTENT_TYPE, HeaderValue};
use http::{HeaderMap, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, broadcast};
use tokio_util::sync::CancellationToken;

use crate::query::Query;
use crate::{Body, Console, PageError, Viewer};

/// Maximum number of concurrent live pages. Each holds one of the admin port's connections, which probes and metric
/// scrapes need too.
const STREAMS_MAX: usize = 16;
/// Interval at which a live page is rendered again.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
const KIND: &str = "text/event-stream";
const UNCHANGED: &str = "event: unchanged\ndata:\n\n";
/// Makes the browser load the page again, because it is no longer one with live updates.
const RELOAD: &str = "event: reload\ndata:\n\n";

/// Limits and counts the live streams.
pub(crate) struct LiveStreams {
    permits: Arc<Semaphore>,
    open: Gauge,
    refused: Counter,
    sign_outs: broadcast::Sender<Viewer>,
}

impl Default for LiveStreams {
    fn default() -> LiveStreams {
        LiveStreams {
            permits: Arc::new(Semaphore::new(STREAMS_MAX)),
            open: Gauge::default(),
            refused: Counter::default(),
            sign_outs: broadcast::Sender::new(STREAMS_MAX),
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

    /// Ends the streams of a viewer who has signed out. Their other browsers still have a cookie, and reconnect.
    pub(crate) fn end_streams_of(&self, viewer: Viewer) {
        // There may be no stream.
        let _ = self.sign_outs.send(viewer);
    }

    /// Streams a page's content whenever it changes, until the client disconnects or signs out, or `closing` is cancelled.
    pub(crate) fn serve(&self, console: Console, query: Query, closing: CancellationToken) -> Response<Body> {
        let Ok(permit) = self.permits.clone().try_acquire_owned() else {
            self.refused.inc();
            let message =
                format!("The limit of {STREAMS_MAX} live pages is reached. Reload this page to see current data");
            return PageError::new(StatusCode::SERVICE_UNAVAILABLE, message).into_page().response(&console, &query);
        };
        self.open.inc();
        let slot = StreamPermit { open: self.open.clone(), _permit: permit };
        let mut sign_outs = self.sign_outs.subscribe();
        let viewer = console.backend().viewer();
        let signed_out = async move { while sign_outs.recv().await.is_ok_and(|other| other != viewer) {} };
        let events = changes(console, query, slot).take_until(closing.cancelled_owned()).take_until(signed_out);
        let frames = events.map(|event| Ok::<_, Infallible>(Frame::data(Bytes::from(event))));
        event_response(StreamBody::new(frames).boxed_unsync())
    }
}

/// Responds to a request for live updates whose token is no longer valid.
pub(crate) fn reload() -> Response<Body> {
    event_response(Full::from(RELOAD).boxed_unsync())
}

fn event_response(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(KIND));
    response
}

/// Returns the events of a page. The first one comes at once, because the browser may have been without updates for long.
fn changes(console: Console, query: Query, slot: StreamPermit) -> impl Stream<Item = String> + Send {
    stream::unfold(Some((String::new(), slot)), move |state| {
        let console = console.clone();
        let query = query.clone();
        async move {
            let (last, slot) = state?;
            if !last.is_empty() {
                tokio::time::sleep(REFRESH_INTERVAL).await;
            }
            let page = console.page(&query).await;
            if !page.is_live() {
                return Some((RELOAD.to_owned(), None));
            }
            let content = page.content().into_string();
            let event = if content == last { UNCHANGED.to_owned() } else { event(&content) };
            Some((event, Some((content, slot))))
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
