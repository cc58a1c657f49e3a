//! Adapts the number of concurrent queued calls to what a service's instances process at a time.
//!
//! A call that waits in a server's listen backlog is lost when that server restarts, so it should wait in the queue instead. Such
//! waiting shows as latency that grows with the concurrency. The limit is judged once per round of responses, as in TCP Vegas.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// The highest limit.
pub const QUEUED_CALLS_MAX: u32 = 128;
/// The number of calls that can start without any response.
const UNANSWERED_MAX: u32 = 32;
/// The shortest silence after which a call may exceed the limit, so that slow calls do not block the queue.
const SILENCE_MIN: Duration = Duration::from_secs(1);
/// Latency up to this multiple of the baseline, plus `JITTER`, does not count as waiting.
const TOLERANCE: f64 = 1.25;
const JITTER: Duration = Duration::from_millis(5);
/// The number of rounds between a decrease and the next increase.
const HOLD_ROUNDS: u32 = 16;

/// The concurrency limit of one queue.
#[derive(Debug)]
pub struct AdaptiveConcurrency {
    limit: u32,
    in_flight: BTreeSet<u64>,
    next_number: u64,
    /// When a call last started or ended.
    last_change: Instant,
    /// The mean latency without waiting.
    baseline: Option<Duration>,
    /// The mean latency of the previous round, if it caused a decrease.
    decreased_at: Option<Duration>,
    is_slow_start: bool,
    hold_rounds: u32,
    /// The number of the first call under the current limit.
    first_number: u64,
    round: Round,
}

#[derive(Debug, Default)]
struct Round {
    responses: u32,
    latency_sum: Duration,
    /// The highest concurrency at which one of its calls started.
    peak: u32,
    /// The concurrency that is proven, because a response overtook earlier calls.
    proven: u32,
}

/// A call in flight.
#[derive(Clone, Copy, Debug)]
pub struct CallTicket {
    number: u64,
    concurrency: u32,
}

impl AdaptiveConcurrency {
    /// Starts with a limit of one call.
    pub fn new(now: Instant) -> AdaptiveConcurrency {
        AdaptiveConcurrency {
            limit: 1,
            in_flight: BTreeSet::new(),
            next_number: 0,
            last_change: now,
            baseline: None,
            decreased_at: None,
            is_slow_start: true,
            hold_rounds: 0,
            first_number: 0,
            round: Round::default(),
        }
    }

    /// Returns the current limit.
    pub fn limit(&self) -> u32 {
        self.limit
    }

    /// Starts a call.
    ///
    /// # Errors
    /// The time at which to try again, unless a call ends earlier.
    pub fn start(&mut self, now: Instant) -> Result<CallTicket, Instant> {
        let concurrency = self.in_flight.len() as u32 + 1;
        if concurrency > self.limit {
            let silence = self.baseline.map_or(SILENCE_MIN, |baseline| (4 * baseline).max(SILENCE_MIN));
            if concurrency > UNANSWERED_MAX {
                return Err(now + silence);
            }
            if now < self.last_change + silence {
                return Err(self.last_change + silence);
            }
        }

        let number = self.next_number;
        self.next_number += 1;
        self.in_flight.insert(number);
        self.last_change = now;
        Ok(CallTicket { number, concurrency })
    }

    /// Ends a call. `latency` is present if an instance has run it and responded.
    pub fn finish(&mut self, now: Instant, ticket: CallTicket, latency: Option<Duration>) {
        self.in_flight.remove(&ticket.number);
        self.last_change = now;
        let Some(latency) = latency else { return };
        if self.is_slow_start && self.baseline.is_some_and(|baseline| !has_waited(latency, baseline)) {
            // Waiting for a whole round under each limit would take twice as long.
            self.limit = self.limit.max((2 * ticket.concurrency).min(UNANSWERED_MAX));
        }
        if ticket.number < self.first_number {
            return;
        }

        let round = &mut self.round;
        round.responses += 1;
        round.latency_sum += latency;
        round.peak = round.peak.max(ticket.concurrency);
        round.proven = round.proven.max(self.in_flight.range(..ticket.number).count() as u32 + 1);
        if round.responses >= self.limit.max(if self.is_slow_start { 1 } else { 4 }) {
            let round = std::mem::take(round);
            let limit = self.judge(&round).clamp(1, QUEUED_CALLS_MAX);
            if limit != self.limit {
                self.limit = limit;
                self.first_number = self.next_number;
            }
        }
    }

    /// Returns the limit that follows a round.
    fn judge(&mut self, round: &Round) -> u32 {
        let mean = round.latency_sum / round.responses;
        let baseline = self.baseline.map_or(mean, |baseline| baseline.min(mean));
        self.baseline = Some(baseline);
        let decrease_was_useless = self.decreased_at.take().is_some_and(|before| mean > before.mul_f64(0.9));

        if has_waited(mean, baseline) {
            if !decrease_was_useless && 4 * round.proven <= 3 * round.peak {
                self.decreased_at = Some(mean);
                self.is_slow_start = false;
                self.hold_rounds = HOLD_ROUNDS;
                let processed = (f64::from(round.peak) * baseline.div_duration_f64(mean)).round() as u32;
                return processed.min(self.limit - 1).max(self.limit / 2).max(round.proven);
            }
            // The calls themselves have become slower.
            self.baseline = Some(mean);
            self.hold_rounds = 0;
        }

        self.hold_rounds = self.hold_rounds.saturating_sub(1);
        let increase = match self.is_slow_start {
            _ if self.hold_rounds > 0 || round.peak < self.limit => 0,
            true => self.limit,
            false => self.limit.div_ceil(4),
        };
        (self.limit + increase).max(round.proven)
    }
}

fn has_waited(latency: Duration, baseline: Duration) -> bool {
    latency > baseline.mul_f64(TOLERANCE) + JITTER
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use weft_cluster_base::testing;
    use weft_common::rng::mix;

    use super::*;

    /// Drains a backlog into a server with `workers`, and returns the mean concurrency.
    fn mean_concurrency(workers: usize, work_ms: impl Fn(u64) -> u64) -> f64 {
        const CALLS: u32 = 3_000;
        let mut now = testing::origin();
        let mut limiter = AdaptiveConcurrency::new(now);
        let mut free_at = vec![now; workers];
        let mut running = BTreeMap::new();
        let mut sum = 0;
        for _ in 0..CALLS {
            while let Ok(ticket) = limiter.start(now) {
                let worker = free_at.iter_mut().min().expect("there is a worker");
                *worker = now.max(*worker) + Duration::from_millis(work_ms(ticket.number));
                running.insert((*worker, ticket.number), (ticket, now));
            }
            sum += running.len();
            let ((end, _), (ticket, began)) = running.pop_first().expect("a call is running");
            now = end;
            limiter.finish(now, ticket, Some(now - began));
        }
        sum as f64 / f64::from(CALLS)
    }

    #[test]
    fn the_concurrency_follows_the_number_of_workers() {
        let workloads: [fn(u64) -> u64; 5] = [
            |_| 200,
            |call| 150 + mix(call) % 100,
            |call| if mix(call).is_multiple_of(10) { 900 } else { 50 },
            |call| if call < 100 { 50 } else { 400 },
            |call| if call == 0 { 900 } else { 100 },
        ];
        let expected = [(1, 1.0..3.0), (2, 1.8..4.5), (16, 12.0..28.0), (1_000, 32.0..128.0)];
        let means = expected.clone().map(|(workers, _)| workloads.map(|work_ms| mean_concurrency(workers, work_ms)));
        for ((workers, range), row) in expected.iter().zip(&means) {
            assert!(row.iter().all(|mean| range.contains(mean)), "{workers} workers: {means:.1?}");
        }
    }

    #[test]
    fn a_burst_doubles_its_concurrency_with_each_latency() {
        const LATENCY: Duration = Duration::from_secs(2);
        let mut now = testing::origin();
        let mut limiter = AdaptiveConcurrency::new(now);
        let mut running = vec![limiter.start(now).expect("the first call starts")];
        let mut counts = Vec::new();
        for _ in 0..5 {
            now += LATENCY;
            for ticket in std::mem::take(&mut running) {
                limiter.finish(now, ticket, Some(LATENCY));
                running.extend(std::iter::from_fn(|| limiter.start(now).ok()));
            }
            counts.push(running.len());
        }
        assert_eq!(counts, [2, 4, 8, 16, 32]);
    }

    #[test]
    fn a_call_that_hangs_delays_the_others_only_once() {
        let began = testing::origin();
        let mut limiter = AdaptiveConcurrency::new(began);
        limiter.start(began).expect("the first call starts");
        let later = limiter.start(began).expect_err("the limit is reached");
        let second = limiter.start(later).expect("the first call is overdue");
        limiter.finish(later, second, Some(JITTER));
        assert!(limiter.start(later).is_ok());
    }
}
