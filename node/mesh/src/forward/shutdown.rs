//! Lets the calls that other nodes have forwarded finish before this node stops.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::CallProxy;
use crate::call::protocol::Protocol;

/// The calls are polled, so that a call pays nothing for a shutdown.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time that a message may need to reach another node.
const DELIVERY_TIME: Duration = Duration::from_millis(250);

impl<P: Protocol> CallProxy<P> {
    /// Waits until the forwarded calls of all protocols have ended, and rejects further ones as not sent. Returns how many are left
    /// at `deadline`.
    pub async fn finish_forwarded(&self, deadline: Instant) -> u32 {
        let metrics = self.metrics();
        if metrics.served.get() > 0 {
            // Other nodes may not have learned of the instances' new home nodes yet.
            sleep(DELIVERY_TIME).await;
        }

        self.router.is_stopping.store(true, Ordering::SeqCst);
        while metrics.served_open.get() > 0 && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }

        if metrics.served.get() > 0 {
            // Closing a link discards the responses that it has not delivered.
            sleep(DELIVERY_TIME).await;
        }
        u32::try_from(metrics.served_open.get()).unwrap_or(u32::MAX)
    }
}
