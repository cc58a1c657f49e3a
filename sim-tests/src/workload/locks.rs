//! Clients that compete for a lock. `guarantees::p13_key_expiry` checks their history.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use weft_sdk::{ErrorCode, KeyValue};

use super::{Phase, WorkloadContext, ms};
use crate::history::HistoryEvent;

/// The lock's topic, unless it shares that of the expiring values.
pub(super) const TOPIC: &str = "locks";
/// The lock's key.
pub(super) const KEY: &str = "leader";
/// The lock's time to live.
pub const TTL: Duration = ms(2_000);
/// Longer than the time to live, so that a holder depends on renewals.
const HOLDS: Duration = ms(5_000);

/// Takes the lock repeatedly until the storm ends. Returns how often it was lost.
pub async fn compete(shared: &WorkloadContext, store: KeyValue, name: String) -> u64 {
    let mut losses = 0;
    loop {
        let lock = tokio::select! {
            biased;
            () = shared.reached(Phase::Drain) => return losses,
            lock = store.lock(KEY).holder(name.clone()).acquire() => lock,
        };
        // File faults can hide the last intact copy of an event for a while, and the key is then unreadable.
        if let Err(error) = &lock
            && error.code() == ErrorCode::Corrupt
            && shared.plan.damages_files
        {
            shared.client_error(&name, error);
            sleep(ms(300)).await;
            continue;
        }
        let lock = lock.expect("acquiring waits through failures");
        let acquired = Instant::now();
        while lock.is_held() && acquired.elapsed() < HOLDS {
            shared.history.add(&name, HistoryEvent::LockHeld { token: lock.token() });
            sleep(ms(20)).await;
        }
        if !lock.is_held() {
            timeout(ms(10), lock.lost()).await.expect("the loss is signalled");
            shared.client_error(&name, "lost the lock");
            losses += 1;
        }
        // After a failure, the lock expires.
        if let Err(error) = lock.release().await {
            shared.client_error(&name, error);
        }
        sleep(ms(300)).await;
    }
}
