//! Adapts the number of concurrent queued calls, or pushed jobs, to what a service's instances process at a time.
//!
//! A call that waits in a server's listen backlog is lost when that server restarts, so it should wait in the queue instead. Such
//! waiting shows as latency that grows with the concurrency. The limit is judged once per round of responses, as in TCP Vegas.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::probe::{BurstProbe, PROBE_DELAY, ProbeVerdict};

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
/// How long a service is not probed after a probe has saturated it.
const PROBE_PAUSE: Duration = Duration::from_secs(600);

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
    /// Whether a call is waiting for the limit.
    has_backlog: bool,
    /// Whether the limit may not suit the next calls, because the queue has been empty or its calls have become much slower.
    needs_probe: bool,
    probes_from: Instant,
    probe: Option<BurstProbe>,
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
    is_probe: bool,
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
            has_backlog: false,
            needs_probe: true,
            probes_from: now,
            probe: None,
        }
    }

    /// Returns the current limit.
    pub fn limit(&self) -> u32 {
        self.limit
    }

    /// Returns the number of calls that can start within the current limit.
    pub fn free_slots(&self) -> usize {
        (self.limit as usize).saturating_sub(self.in_flight.len())
    }

    /// Returns the number of calls in flight, if no call can start until one of them ends, and none has for `silence`.
    pub fn stalled_calls(&self, now: Instant, silence: Duration) -> Option<usize> {
        let is_full = self.in_flight.len() >= self.limit.max(UNANSWERED_MAX) as usize;
        (is_full && now >= self.last_change + silence).then_some(self.in_flight.len())
    }

    /// Starts a call that must end within `timeout`.
    ///
    /// # Errors
    /// The time at which to try again, unless a call ends earlier.
    pub fn start(&mut self, now: Instant, timeout: Duration) -> Result<CallTicket, Instant> {
        let concurrency = self.in_flight.len() as u32 + 1;
        self.has_backlog = true;
        let is_probe = concurrency > self.limit && self.exceed_limit(now, timeout)?;
        self.has_backlog = false;

        let number = self.next_number;
        self.next_number += 1;
        self.in_flight.insert(number);
        self.last_change = now;
        Ok(CallTicket { number, concurrency, is_probe })
    }

    /// Lets a call exceed the limit after a silence, and returns whether it is part of a probe.
    fn exceed_limit(&mut self, now: Instant, timeout: Duration) -> Result<bool, Instant> {
        let in_flight = self.in_flight.len() as u32;
        let mut silence = self.baseline.map_or(SILENCE_MIN, |baseline| (4 * baseline).max(SILENCE_MIN));
        if in_flight >= UNANSWERED_MAX {
            return Err(now + silence);
        }

        if self.needs_probe && self.probe.is_none() && now >= self.probes_from && BurstProbe::fits(timeout) {
            if now < self.last_change + PROBE_DELAY {
                return Err(self.last_change + PROBE_DELAY);
            }
            self.needs_probe = false;
            self.probe = Some(BurstProbe::new(now, timeout, in_flight, self.next_number));
        }
        if let Some(probe) = &mut self.probe {
            if probe.admit(now, self.next_number) {
                return Ok(true);
            }
            silence = silence.max(probe.remaining_pause(self.last_change));
        }
        if now < self.last_change + silence { Err(self.last_change + silence) } else { Ok(false) }
    }

    fn end_probe(&mut self, now: Instant, verdict: ProbeVerdict) {
        self.probe = None;
        match verdict {
            ProbeVerdict::Parallel { limit, latency } => {
                self.limit = self.limit.max(limit);
                self.baseline = Some(latency);
                self.decreased_at = None;
                self.is_slow_start = true;
                self.hold_rounds = 0;
                self.first_number = self.next_number;
                self.round = Round::default();
                self.needs_probe = false;
            }
            ProbeVerdict::Partial { limit } => {
                self.limit = self.limit.max(limit);
                self.probes_from = now + PROBE_PAUSE;
            }
            ProbeVerdict::Saturated => self.probes_from = now + PROBE_PAUSE,
            ProbeVerdict::Unknown => {}
        }
    }

    /// Ends a call. `latency` is present if an instance has run it and responded.
    pub fn finish(&mut self, now: Instant, ticket: CallTicket, latency: Option<Duration>) {
        self.in_flight.remove(&ticket.number);
        self.last_change = now;
        let is_much_slower =
            latency.zip(self.baseline).is_some_and(|(latency, baseline)| latency > (4 * baseline).max(SILENCE_MIN));
        // A probe in the middle of a backlog would send more calls into a server that is silent because it restarts.
        if latency.is_some() {
            self.needs_probe = (self.in_flight.is_empty() && !self.has_backlog) || is_much_slower;
        }
        if let Some(verdict) = self.probe.as_mut().and_then(|probe| probe.finish(now, ticket.number, latency)) {
            self.end_probe(now, verdict);
        }

        let Some(latency) = latency else { return };
        if ticket.is_probe {
            // Its latency may include waiting that the limit did not cause. Overtaking a call that hangs still counts.
            let overtaken = self.in_flight.range(..ticket.number).next().is_some();
            self.limit = self.limit.max(1 + u32::from(overtaken));
            return;
        }
        if self.is_slow_start {
            // A cold start must not hide the waiting of the fast calls after it.
            self.baseline = self.baseline.map(|baseline| baseline.min(4 * latency));
        }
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

    const TIMEOUT: Duration = Duration::from_secs(30);

    /// A queue whose server runs calls in the order of their arrival.
    struct Queue {
        now: Instant,
        limiter: AdaptiveConcurrency,
        workers: usize,
        timeout: Duration,
    }

    #[derive(Debug, Default)]
    struct BurstResult {
        seconds: f64,
        peak: usize,
        latency_max: Duration,
    }

    impl Queue {
        fn new(workers: usize) -> Queue {
            let now = testing::origin();
            Queue { now, limiter: AdaptiveConcurrency::new(now), workers, timeout: TIMEOUT }
        }

        fn burst(&mut self, calls: u64, work_ms: impl Fn(u64) -> u64) -> BurstResult {
            let began = self.now;
            let mut free_at = vec![began; self.workers];
            let mut running = BTreeMap::new();
            let mut result = BurstResult::default();
            let mut started = 0;
            while started < calls || !running.is_empty() {
                match (started < calls).then(|| self.limiter.start(self.now, self.timeout)) {
                    Some(Ok(ticket)) => {
                        let worker = free_at.iter_mut().min().expect("there is a worker");
                        *worker = self.now.max(*worker) + Duration::from_millis(work_ms(started));
                        running.insert((*worker, started), (ticket, self.now));
                        started += 1;
                        result.peak = result.peak.max(running.len());
                    }
                    Some(Err(retry)) if running.keys().all(|(end, _)| retry < *end) => self.now = retry,
                    _ => {
                        let ((end, _), (ticket, start)) = running.pop_first().expect("a call is running");
                        self.now = end;
                        self.limiter.finish(end, ticket, Some(end - start));
                        result.latency_max = result.latency_max.max(end - start);
                    }
                }
            }
            BurstResult { seconds: (self.now - began).as_secs_f64(), ..result }
        }
    }

    #[test]
    fn a_burst_of_slow_calls_takes_two_latencies_whatever_came_before() {
        for (workers, calls, work_ms) in [(1, 0, 0), (1, 20, 100), (4, 300, 20), (100, 20, 5), (100, 1, 2_000)] {
            let mut queue = Queue::new(workers);
            queue.burst(calls, |_| work_ms);
            queue.workers = 100;
            let result = queue.burst(40, |_| 2_000);
            assert!(result.seconds < 5.0, "after {calls} calls of {work_ms} ms: {result:?}");
        }
    }

    #[test]
    fn a_serial_server_is_probed_once_and_only_if_it_is_slow() {
        for (work_ms, timeout_s, peak) in [(200, 30, 2), (500, 30, 2), (2_000, 30, 6), (4_500, 30, 6), (2_000, 7, 3)] {
            let mut queue = Queue { timeout: Duration::from_secs(timeout_s), ..Queue::new(1) };
            let [first, second] = [(); 2].map(|()| queue.burst(40, |_| work_ms));
            assert!(first.peak <= peak && first.latency_max < queue.timeout, "{work_ms} ms: {first:?}");
            assert!(second.peak <= 3, "{work_ms} ms: {second:?}");
        }
    }

    #[test]
    fn a_stall_does_not_make_a_serial_server_look_parallel() {
        let workloads: [fn(u64) -> u64; 2] =
            [|call| if call == 0 { 5_000 } else { 100 }, |call| if mix(call).is_multiple_of(10) { 1_500 } else { 50 }];
        for work_ms in workloads {
            let result = Queue::new(1).burst(500, work_ms);
            assert!(result.peak <= 8, "{result:?}");
        }
    }

    #[test]
    fn a_server_that_falls_silent_between_calls_is_not_probed() {
        let mut queue = Queue::new(4);
        queue.burst(50, |_| 100);
        let Queue { now, mut limiter, .. } = queue;
        let [first, _] = [(); 2].map(|()| limiter.start(now, TIMEOUT).expect("the limit has grown"));
        limiter.finish(now, first, Some(Duration::from_millis(100)));
        while limiter.start(now, TIMEOUT).is_ok() {}
        assert!(limiter.start(now + PROBE_DELAY, TIMEOUT).is_err());
    }

    #[test]
    fn no_number_of_workers_makes_a_burst_time_out() {
        for workers in 1..40 {
            for work_ms in [700, 2_000, 4_000] {
                let result = Queue::new(workers).burst(300, |_| work_ms);
                assert!(result.latency_max < TIMEOUT, "{workers} workers, {work_ms} ms: {result:?}");
            }
        }
    }

    /// Drains a backlog into a server with `workers`, and returns the mean concurrency.
    fn mean_concurrency(workers: usize, work_ms: impl Fn(u64) -> u64) -> f64 {
        const CALLS: u32 = 3_000;
        let mut now = testing::origin();
        let mut limiter = AdaptiveConcurrency::new(now);
        let mut free_at = vec![now; workers];
        let mut running = BTreeMap::new();
        let mut sum = 0;
        for _ in 0..CALLS {
            while let Ok(ticket) = limiter.start(now, TIMEOUT) {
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
        let mut running = vec![limiter.start(now, TIMEOUT).expect("the first call starts")];
        let mut counts = Vec::new();
        for _ in 0..5 {
            now += LATENCY;
            for ticket in std::mem::take(&mut running) {
                limiter.finish(now, ticket, Some(LATENCY));
                running.extend(std::iter::from_fn(|| limiter.start(now, TIMEOUT).ok()));
            }
            counts.push(running.len());
        }
        assert_eq!(counts, [2, 4, 8, 16, 32]);
    }

    #[test]
    fn a_call_that_hangs_delays_the_others_only_once() {
        let began = testing::origin();
        let mut limiter = AdaptiveConcurrency::new(began);
        limiter.start(began, TIMEOUT).expect("the first call starts");
        let later = limiter.start(began, TIMEOUT).expect_err("the limit is reached");
        let second = limiter.start(later, TIMEOUT).expect("the first call is overdue");
        limiter.finish(later, second, Some(JITTER));
        assert!(limiter.start(later, TIMEOUT).is_ok());
    }
}
