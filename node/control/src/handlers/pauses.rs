//! Tracks webhooks that have responded with 429 and `Retry-After`. All groups and shards of this node share a URL's pause.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::time::Instant;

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

    /// Pauses `url` for `delay`, unless it is already paused for longer.
    pub(super) fn start(&self, url: &str, delay: Duration, reason: &str) {
        let now = Instant::now();
        let until = now + delay.max(PAUSE_MIN);
        let mut by_url = self.by_url.lock();
        by_url.retain(|_, pause| pause.until > now);
        match by_url.get(url) {
            Some(current) if current.until >= until => return,
            Some(_) => {}
            None => {
                self.started.inc();
                tracing::warn!(reason, "a webhook is rate limiting deliveries; its events are waiting");
            }
        }
        by_url.insert(url.to_owned(), WebhookPause { until, reason: reason.to_owned() });
    }

    /// Returns the pause of `url`, unless it has ended.
    pub(super) fn get(&self, url: &str) -> Option<WebhookPause> {
        self.by_url.lock().get(url).filter(|pause| pause.until > Instant::now()).cloned()
    }
}
