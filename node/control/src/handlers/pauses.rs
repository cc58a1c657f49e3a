//! Tracks webhooks and HTTP services that have responded with 429 and `Retry-After`, and webhooks that are gone.
//! All groups and shards of this node share a URL's pause.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::time::Instant;
use weft_cluster_registry::registry::http_path;
use weft_proto::internal::v1::HandlerRecord;

/// The shortest pause, so that `Retry-After: 0` or a date in the past does not cause a busy loop.
const PAUSE_MIN: Duration = Duration::from_millis(250);

/// A period during which a webhook must not receive requests.
#[derive(Clone)]
pub(super) struct WebhookPause {
    pub(super) until: Instant,
    /// The problem that the handler's status shows.
    pub(super) reason: String,
}

/// The current pauses by URL. Holds at most one entry per URL that was bound to a group within the last day.
#[derive(Default)]
pub struct WebhookPauses {
    by_url: Mutex<BTreeMap<String, WebhookPause>>,
    started: Counter,
}

impl WebhookPauses {
    /// `started` counts the pauses.
    pub(super) fn new(started: Counter) -> WebhookPauses {
        WebhookPauses { by_url: Mutex::default(), started }
    }

    /// Pauses the URL of a handler for `delay`, unless it is already paused for longer.
    pub(super) fn start(&self, namespace: &str, handler: &HandlerRecord, delay: Duration, reason: &str) {
        let url = url_of(namespace, handler);
        let now = Instant::now();
        let until = now + delay.max(PAUSE_MIN);
        let mut by_url = self.by_url.lock();
        by_url.retain(|_, pause| pause.until > now);
        match by_url.get(&*url) {
            Some(current) if current.until >= until => return,
            Some(_) => {}
            None => {
                self.started.inc();
                tracing::warn!(reason, "a handler is paused; its events are waiting");
            }
        }
        by_url.insert(url.into_owned(), WebhookPause { until, reason: reason.to_owned() });
    }

    /// Returns the pause of a handler's URL, unless it has ended.
    pub(super) fn get(&self, namespace: &str, handler: &HandlerRecord) -> Option<WebhookPause> {
        let url = url_of(namespace, handler);
        self.by_url.lock().get(&*url).filter(|pause| pause.until > Instant::now()).cloned()
    }
}

/// Returns a webhook's URL, or what takes its place for an HTTP service.
fn url_of<'a>(namespace: &str, handler: &'a HandlerRecord) -> Cow<'a, str> {
    match http_path(handler) {
        Some(path) => format!("{namespace}/{}{path}", handler.service).into(),
        None => Cow::Borrowed(&handler.service),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_service_is_paused_by_namespace_and_path() {
        let handler =
            |path: &str| HandlerRecord { service: "http:shop".into(), method: path.into(), ..HandlerRecord::default() };
        let pauses = WebhookPauses::default();
        pauses.start("eu", &handler("mail"), Duration::from_secs(5), "429");
        assert!(pauses.get("eu", &handler("mail")).is_some());
        assert!(pauses.get("us", &handler("mail")).is_none());
        assert!(pauses.get("eu", &handler("invoices")).is_none());
    }
}
