//! A token bucket with a variable rate, which also measures the demand for its tokens.

use std::time::{Duration, Instant};

/// The resolution at which demand is measured.
const SLOT: Duration = Duration::from_millis(200);
/// The current slot, and the full slots of the second before it.
const SLOTS: usize = 6;
/// The burst, in seconds of the rate, that remains while demand exceeds the rate. With a full second, a client that is 20 %
/// over its limit would not be throttled for five seconds.
const OVERLOAD_BURST_SECONDS: f64 = 0.2;

/// Holds up to one second of tokens, and at least one token. The balance is negative while bytes are owed.
#[derive(Debug)]
pub(super) struct TokenBucket {
    /// Tokens per second.
    rate: f64,
    tokens: f64,
    updated: Instant,
    /// The tokens requested in each slot, newest first, whether or not they were available.
    requested: [f64; SLOTS],
    slot_began: Instant,
}

impl TokenBucket {
    /// Creates a full bucket.
    pub(super) fn new(rate: f64, now: Instant) -> TokenBucket {
        TokenBucket { rate, tokens: rate.max(1.0), updated: now, requested: [0.0; SLOTS], slot_began: now }
    }

    pub(super) fn rate(&self) -> f64 {
        self.rate
    }

    pub(super) fn tokens(&self) -> f64 {
        self.tokens
    }

    /// Returns the number of tokens that are missing from a full bucket.
    pub(super) fn deficit(&self) -> f64 {
        self.capacity() - self.tokens
    }

    fn capacity(&self) -> f64 {
        self.rate.max(1.0)
    }

    /// Adds the tokens that have accrued until `now`. Threads read the clock before they take the lock, so `now` may be
    /// slightly in the past.
    pub(super) fn advance(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(self.updated);
        self.updated += elapsed;
        self.tokens = (self.tokens + self.rate * elapsed.as_secs_f64()).min(self.capacity());

        if self.updated - self.slot_began >= SLOT * SLOTS as u32 {
            self.requested = [0.0; SLOTS];
            self.slot_began = self.updated;
        }
        while self.updated - self.slot_began >= SLOT {
            self.requested.rotate_right(1);
            self.requested[0] = 0.0;
            self.slot_began += SLOT;
        }
    }

    /// Counts tokens toward the demand.
    pub(super) fn request(&mut self, tokens: f64) {
        self.requested[0] += tokens;
    }

    /// Removes tokens, even if that leaves a debt.
    pub(super) fn take(&mut self, tokens: f64) {
        self.tokens -= tokens;
    }

    /// Returns the tokens requested per second, over about the last second.
    pub(super) fn demand(&self) -> f64 {
        let window = SLOT * (SLOTS as u32 - 1) + (self.updated - self.slot_began);
        self.requested.iter().sum::<f64>() / window.as_secs_f64()
    }

    /// Changes the rate. This never adds tokens, so shares that move between nodes cannot create any.
    pub(super) fn set_rate(&mut self, rate: f64) {
        self.rate = rate;
        let burst_seconds = if self.demand() > rate { OVERLOAD_BURST_SECONDS } else { 1.0 };
        self.tokens = self.tokens.min((rate * burst_seconds).max(1.0));
    }

    /// Multiplies the rate because the limit has changed. A higher limit is available at once, and a lower one does not make the
    /// wait for an existing debt longer.
    pub(super) fn scale(&mut self, factor: f64) {
        let deficit = self.deficit() * factor.min(1.0);
        let debt = self.tokens.min(0.0) * factor.min(1.0);
        self.rate *= factor;
        self.tokens = (self.capacity() - deficit).max(debt);
    }

    /// Replaces a rate that was only assumed. The tokens taken so far are charged to the new capacity, but cause no new debt.
    pub(super) fn correct_rate(&mut self, rate: f64) {
        let deficit = self.deficit();
        self.rate = rate;
        self.tokens = (self.capacity() - deficit).max(self.tokens.min(0.0));
    }
}
