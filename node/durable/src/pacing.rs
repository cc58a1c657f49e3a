//! Decides when the calls of one queue start.

use std::time::Duration;

use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout_at};
use weft_cluster_routing::durable::{AdaptiveConcurrency, CallTicket};

/// The longest delay that other postponed calls can cause.
const SPREAD_MAX: Duration = Duration::from_secs(60);
/// The range of the gap between two postponed calls.
const GAP_MIN: Duration = Duration::from_millis(1);
const GAP_MAX: Duration = Duration::from_millis(200);

/// The state that the calls of one queue share.
pub(crate) struct QueuePacer {
    state: watch::Sender<PacerState>,
    /// Only its holder waits for the limit, so calls start in the order of their arrival.
    first_in_line: Semaphore,
}

struct PacerState {
    concurrency: AdaptiveConcurrency,
    last_retry: Instant,
}

/// The permission to make one call. Dropping it lets the next one start.
pub(crate) struct CallTurn<'a> {
    pacer: &'a QueuePacer,
    ticket: CallTicket,
    latency: Option<Duration>,
}

impl QueuePacer {
    pub(crate) fn new() -> QueuePacer {
        let now = Instant::now();
        let state = PacerState { concurrency: AdaptiveConcurrency::new(now.into_std()), last_retry: now };
        QueuePacer { state: watch::Sender::new(state), first_in_line: Semaphore::new(1) }
    }

    /// Waits until the service can take another call, which must end within `timeout`.
    pub(crate) async fn turn(&self, timeout: Duration) -> CallTurn<'_> {
        let _first = self.first_in_line.acquire().await;
        let mut changes = self.state.subscribe();
        loop {
            let now = Instant::now().into_std();
            let mut started = Err(now);
            self.state.send_if_modified(|state| {
                started = state.concurrency.start(now, timeout);
                false
            });
            match started {
                Ok(ticket) => return CallTurn { pacer: self, ticket, latency: None },
                Err(retry_at) => {
                    let _ = timeout_at(retry_at.into(), changes.changed()).await;
                }
            }
        }
    }

    /// Returns the least delay of a call whose vain attempt has taken `cost`. Such calls then get about half of the turns at most.
    pub(crate) fn retry_delay(&self, cost: Duration) -> Duration {
        let now = Instant::now();
        self.state.send_modify(|state| {
            let gap = (2 * cost / state.concurrency.limit()).clamp(GAP_MIN, GAP_MAX);
            state.last_retry = (state.last_retry.max(now) + gap).min(now + SPREAD_MAX);
        });
        self.state.borrow().last_retry - now
    }
}

impl CallTurn<'_> {
    /// Ends the turn. `latency` is present if an instance has run the call and responded.
    pub(crate) fn finish(mut self, latency: Option<Duration>) {
        self.latency = latency;
    }
}

impl Drop for CallTurn<'_> {
    fn drop(&mut self) {
        let now = Instant::now().into_std();
        self.pacer.state.send_modify(|state| state.concurrency.finish(now, self.ticket, self.latency));
    }
}
