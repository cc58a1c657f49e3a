//! Schedules webhook validation: one handshake at a time per URL, shared by all groups and shards of this node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};
use weft_common::Backoff;

use super::WebhookValidator;

/// Backoff between handshakes with a webhook that fails validation.
const RETRY_BACKOFF: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(10));
/// How long a successful validation is reused.
const VALID_FOR: Duration = Duration::from_secs(10);

/// The validation state of webhooks, by URL.
pub(super) struct WebhookValidations {
    validator: WebhookValidator,
    by_url: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<ValidationState>>>>,
}

#[derive(Default)]
struct ValidationState {
    /// Failed handshakes since the last success.
    failures: u32,
    /// The earliest time for the next handshake.
    next: Option<Instant>,
    validated_at: Option<Instant>,
}

impl WebhookValidations {
    pub(super) fn new(validator: WebhookValidator) -> WebhookValidations {
        WebhookValidations { validator, by_url: Mutex::default() }
    }

    /// Runs the handshake once its backoff has passed, unless another caller has validated the webhook recently.
    /// `jitter` is a random number from 0 to 1.
    ///
    /// # Errors
    /// The reason why validation failed.
    pub(super) async fn validate(&self, url: &str, jitter: f64) -> Result<(), String> {
        let state = self.of(url);
        // The mutex is fair, so every waiter eventually gets its turn and sees the failure.
        let mut state = state.lock().await;
        if state.validated_at.is_some_and(|at| at.elapsed() < VALID_FOR) {
            return Ok(());
        }
        if let Some(next) = state.next {
            sleep_until(next).await;
        }
        let result = (self.validator)(url.to_owned()).await;
        let now = Instant::now();
        *state = match &result {
            Ok(()) => ValidationState { validated_at: Some(now), ..ValidationState::default() },
            Err(_) => {
                let next = Some(now + RETRY_BACKOFF.pause(state.failures, jitter));
                ValidationState { failures: state.failures.saturating_add(1), next, validated_at: None }
            }
        };
        result
    }

    fn of(&self, url: &str) -> Arc<tokio::sync::Mutex<ValidationState>> {
        let mut states = self.by_url.lock();
        // Drop the entries that have no waiter and have expired.
        states.retain(|_, state| Arc::strong_count(state) > 1 || state.try_lock().is_ok_and(|state| state.matters()));
        states.entry(url.to_owned()).or_default().clone()
    }
}

impl ValidationState {
    fn matters(&self) -> bool {
        self.next.is_some_and(|next| next.elapsed() < RETRY_BACKOFF.max)
            || self.validated_at.is_some_and(|at| at.elapsed() < VALID_FOR)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use futures::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiters_share_one_handshake() {
        let count = Arc::<AtomicU32>::default();
        let counted = count.clone();
        let validator: WebhookValidator = Arc::new(move |_| {
            let agrees = counted.fetch_add(1, Ordering::SeqCst) == 4;
            Box::pin(std::future::ready(if agrees { Ok(()) } else { Err("no".to_owned()) }))
        });
        let consents = WebhookValidations::new(validator);
        let began = Instant::now();
        let waits = (0..8).map(|_| async { while consents.validate("https://shop.example", 1.0).await.is_err() {} });
        join_all(waits).await;
        assert_eq!(count.load(Ordering::SeqCst), 5, "four failures, and one success that all waiters share");
        assert_eq!(began.elapsed().as_secs(), 1 + 2 + 4 + 8);
    }
}
