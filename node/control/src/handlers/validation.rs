//! Schedules webhook validation: one handshake at a time per URL, shared by all groups and shards of this node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};
use weft_common::Backoff;

use super::WebhookValidator;

/// Between two questions to a webhook that does not take events.
const ASKED_AGAIN: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(10));
/// What one has heard holds for all who wait.
const GOOD_FOR: Duration = Duration::from_secs(10);

/// What is known of the webhooks that somebody waits for, by their URLs.
pub(super) struct Consents {
    ask: WebhookValidator,
    asked: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<ValidationState>>>>,
}

#[derive(Default)]
struct ValidationState {
    /// Refusals since it has last agreed.
    refusals: u32,
    /// Not to be asked before.
    next: Option<Instant>,
    agreed: Option<Instant>,
}

impl Consents {
    pub(super) fn new(ask: WebhookValidator) -> Consents {
        Consents { ask, asked: Mutex::default() }
    }

    /// Asks a webhook when it is to be asked next, unless another one hears meanwhile that it agrees. `roll`: a random number from 0
    /// to 1.
    ///
    /// # Errors
    /// It does not take events: why.
    pub(super) async fn ask(&self, url: &str, roll: f64) -> Result<(), String> {
        let asked = self.of(url);
        // Those who wait get their turns in order, so each hears of a refusal some time.
        let mut asked = asked.lock().await;
        if asked.agreed.is_some_and(|at| at.elapsed() < GOOD_FOR) {
            return Ok(());
        }
        if let Some(next) = asked.next {
            sleep_until(next).await;
        }
        let answer = (self.ask)(url.to_owned()).await;
        let now = Instant::now();
        *asked = match &answer {
            Ok(()) => ValidationState { agreed: Some(now), ..ValidationState::default() },
            Err(_) => {
                let next = Some(now + ASKED_AGAIN.pause(asked.refusals, roll));
                ValidationState { refusals: asked.refusals.saturating_add(1), next, agreed: None }
            }
        };
        answer
    }

    fn of(&self, url: &str) -> Arc<tokio::sync::Mutex<ValidationState>> {
        let mut asked = self.asked.lock();
        // What nobody waits for may be forgotten once its time is over.
        asked.retain(|_, asked| Arc::strong_count(asked) > 1 || asked.try_lock().is_ok_and(|asked| asked.matters()));
        asked.entry(url.to_owned()).or_default().clone()
    }
}

impl ValidationState {
    fn matters(&self) -> bool {
        self.next.is_some_and(|next| next.elapsed() < ASKED_AGAIN.max)
            || self.agreed.is_some_and(|at| at.elapsed() < GOOD_FOR)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use futures::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_webhook_is_asked_once_for_all_who_wait() {
        let count = Arc::<AtomicU32>::default();
        let counted = count.clone();
        let ask: WebhookValidator = Arc::new(move |_| {
            let agrees = counted.fetch_add(1, Ordering::SeqCst) == 4;
            Box::pin(std::future::ready(if agrees { Ok(()) } else { Err("no".to_owned()) }))
        });
        let consents = Consents::new(ask);
        let began = Instant::now();
        let waits = (0..8).map(|_| async { while consents.ask("https://shop.example", 1.0).await.is_err() {} });
        join_all(waits).await;
        assert_eq!(count.load(Ordering::SeqCst), 5, "four refusals, and one agreement that all have heard");
        assert_eq!(began.elapsed().as_secs(), 1 + 2 + 4 + 8);
    }
}
