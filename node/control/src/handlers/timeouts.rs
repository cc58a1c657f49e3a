//! Keeps a group's calls from timing out in a server's queue, which the adaptive limit cannot see because it learns only from responses.

use std::time::Duration;

use tokio::time::Instant;

/// With a shorter timeout, a few slow jobs in a serial server's queue exceed it.
const SHORT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a timeout limits the concurrency.
const CEILING_LIFETIME: Duration = Duration::from_secs(600);

/// A call in flight.
#[derive(Clone, Copy)]
pub(super) struct TimedCall {
    pub(super) started: Instant,
    timeout: Duration,
    /// The number of calls in flight when it started, including itself.
    concurrency: u32,
    /// It has exceeded the ceiling.
    pub(super) is_probe: bool,
}

impl TimedCall {
    /// Whether a call that ends at `now` without a response has used up its time.
    pub(super) fn has_timed_out(&self, now: Instant) -> bool {
        now - self.started >= self.timeout.mul_f64(0.9)
    }
}

/// Restricts the calls that the adaptive limit would allow.
#[derive(Default)]
pub(super) struct TimeoutGuard {
    in_flight: u32,
    /// The number of calls that have exceeded the limit since the last response, and when the next may.
    excess: Option<(u32, Instant)>,
    /// The most calls in flight after a timeout, and until when.
    ceiling: Option<(u32, Instant)>,
    /// Nothing has been responded to since a timeout. Perhaps only the jobs hang, so probes may exceed the ceiling.
    is_silent: bool,
    /// The latest start of a call that was responded to.
    responded_start: Option<Instant>,
}

impl TimeoutGuard {
    /// Returns the time until which no call may start, unless one ends.
    pub(super) fn blocked_until(&self, now: Instant, exceeds_limit: bool) -> Option<Instant> {
        match (self.reached_ceiling_until(now), self.excess) {
            (Some(until), _) if !self.is_silent => Some(until),
            (ceiling, Some((_, until))) if (exceeds_limit || ceiling.is_some()) && now < until => Some(until),
            _ => None,
        }
    }

    fn reached_ceiling_until(&self, now: Instant) -> Option<Instant> {
        self.ceiling.filter(|(calls, until)| self.in_flight >= *calls && now < *until).map(|(_, until)| until)
    }

    /// Whether a call has recently timed out without being overtaken.
    pub(super) fn has_timed_out(&self, now: Instant) -> bool {
        self.ceiling.is_some_and(|(_, until)| now < until)
    }

    /// Records a call. While a server is silent, the pause between calls beyond the limit doubles.
    pub(super) fn start(&mut self, now: Instant, timeout: Duration, exceeds_limit: bool) -> TimedCall {
        let is_probe = self.reached_ceiling_until(now).is_some();
        self.in_flight += 1;
        if is_probe || exceeds_limit && timeout < SHORT_TIMEOUT {
            let count = self.excess.map_or(1, |(count, _)| count.saturating_add(1));
            self.excess = Some((count, now + Duration::from_secs(1 << count.min(4))));
        }
        TimedCall { started: now, timeout, concurrency: self.in_flight, is_probe }
    }

    /// Records the end of a call. A timeout halves the concurrency, unless a later call has overtaken this one: then only its job hangs.
    pub(super) fn finish(&mut self, now: Instant, call: TimedCall, has_response: bool) {
        let latency = now - call.started;
        if has_response {
            self.excess = None;
            self.is_silent = false;
            self.responded_start = self.responded_start.max(Some(call.started));
            if let Some((calls, _)) = &mut self.ceiling
                && call.concurrency >= *calls
                && latency < call.timeout / 2
            {
                // A probe that has overtaken the silent calls shows that they did not wait in a queue.
                *calls = if call.is_probe && self.in_flight > 1 { u32::MAX } else { calls.saturating_add(1) };
            }
        } else if call.has_timed_out(now) && call.concurrency > 1 && self.responded_start <= Some(call.started) {
            self.ceiling = Some(((self.in_flight / 2).max(1), now + CEILING_LIFETIME));
            self.is_silent = true;
        }
        self.in_flight -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(27);
    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test]
    async fn a_silent_server_gets_calls_at_doubling_intervals() {
        let mut guard = TimeoutGuard::default();
        let mut now = Instant::now();
        for pause in [2, 4, 8, 16, 16] {
            guard.start(now, TIMEOUT, true);
            assert_eq!(
                (guard.blocked_until(now, true), guard.blocked_until(now, false)),
                (Some(now + SECOND * pause), None)
            );
            now += SECOND * pause;
        }
    }

    #[tokio::test]
    async fn a_timeout_lowers_the_concurrency_unless_its_call_was_overtaken() {
        for is_overtaken in [false, true] {
            let mut guard = TimeoutGuard::default();
            let now = Instant::now();
            let [_, second, third] = [0, 1, 2].map(|seconds| guard.start(now + SECOND * seconds, TIMEOUT, false));
            guard.finish(now + SECOND * 3, third, is_overtaken);
            guard.finish(second.started + TIMEOUT, second, false);
            assert_eq!(guard.start(second.started + TIMEOUT, TIMEOUT, false).is_probe, !is_overtaken);
        }
    }

    #[tokio::test]
    async fn further_timeouts_do_not_put_off_a_probe() {
        let mut guard = TimeoutGuard::default();
        let now = Instant::now();
        let calls = [0, 1, 2, 3, 4, 5].map(|seconds| guard.start(now + SECOND * seconds, TIMEOUT, false));
        let at = |call: usize| calls[call].started + TIMEOUT;
        guard.finish(at(1), calls[1], false);
        let probe = guard.start(at(1), TIMEOUT, false);
        guard.finish(at(2), calls[2], false);
        assert_eq!(guard.blocked_until(at(2), false), Some(probe.started + SECOND * 2));

        guard.finish(at(2), calls[0], true);
        assert_eq!(guard.blocked_until(at(2), false), Some(at(2) + CEILING_LIFETIME), "the server is only slow");
    }
}
