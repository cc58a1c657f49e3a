//! Finds out within one latency whether a service runs slow calls in parallel.
//!
//! Doubling the concurrency takes several latencies, which matters only if calls are slow. So if the first calls of a burst stay
//! unanswered, a few more start together. A parallel server finishes those together, and a serial one finishes them one by one.

use std::ops::Range;
use std::time::{Duration, Instant};

/// The silence after which a probe begins. Faster services are never probed.
pub(super) const PROBE_DELAY: Duration = Duration::from_millis(600);
/// The most calls per worker that a probe, or the limit after it, can put into a server.
const BACKLOG_MAX: u32 = 6;
const CALLS_MIN: u32 = 3;
/// A serial server must be able to finish a probe within the timeout, if each call takes this long.
const ASSUMED_LATENCY: Duration = Duration::from_secs(5);
const LIMIT_MAX: u32 = 64;
/// Calls that start or end within this time count as simultaneous.
const SIMULTANEOUS: Duration = Duration::from_millis(250);

pub(super) enum ProbeVerdict {
    /// No call had to wait.
    Parallel { limit: u32, latency: Duration },
    /// This many calls ran together, and the others may have waited.
    Partial { limit: u32 },
    /// Calls waited or were declined.
    Saturated,
    /// The queue had too few calls.
    Unknown,
}

/// The calls that start beyond the limit, and their responses.
#[derive(Debug)]
pub(super) struct BurstProbe {
    began: Instant,
    timeout: Duration,
    /// The number of calls that were in flight before.
    earlier: u32,
    numbers: Range<u64>,
    /// The time and latency of the first response to an earlier call.
    leader: Option<(Instant, Duration)>,
    responses: Vec<(Instant, Duration)>,
}

impl BurstProbe {
    /// Returns whether calls with this timeout can afford to wait behind a probe.
    pub(super) fn fits(timeout: Duration) -> bool {
        timeout >= BACKLOG_MAX * ASSUMED_LATENCY
    }

    pub(super) fn new(began: Instant, timeout: Duration, earlier: u32, next_number: u64) -> BurstProbe {
        BurstProbe { began, timeout, earlier, numbers: next_number..next_number, leader: None, responses: Vec::new() }
    }

    /// Adds a call, unless the probe is complete.
    pub(super) fn admit(&mut self, now: Instant, number: u64) -> bool {
        let is_admitted = number == self.numbers.end
            && now <= self.began + SIMULTANEOUS
            && self.size() < BACKLOG_MAX.saturating_sub(self.earlier).max(CALLS_MIN);
        self.numbers.end += u64::from(is_admitted);
        is_admitted
    }

    /// Records the end of any call. Returns the verdict once all of the probe's calls have ended.
    pub(super) fn finish(&mut self, now: Instant, number: u64, latency: Option<Duration>) -> Option<ProbeVerdict> {
        if number < self.numbers.start {
            self.leader = self.leader.or(latency.map(|latency| (now, latency)));
        }
        if !self.numbers.contains(&number) {
            return None;
        }
        let Some(latency) = latency else { return Some(ProbeVerdict::Saturated) };
        self.responses.push((now, latency));
        (self.responses.len() as u32 == self.size()).then(|| self.judge(now))
    }

    /// Returns how long no further call may exceed the limit, because the probe has used that allowance in advance.
    pub(super) fn remaining_pause(&self, from: Instant) -> Duration {
        (self.began + self.size() * Duration::from_secs(1)).saturating_duration_since(from)
    }

    fn size(&self) -> u32 {
        (self.numbers.end - self.numbers.start) as u32
    }

    /// Returns whether all responses followed each other at equal intervals, like those of one worker.
    fn is_evenly_spaced(&self) -> bool {
        let Some((leader_end, _)) = self.leader.filter(|leader| leader.0 <= self.responses[0].0) else { return false };
        let ends: Vec<Instant> = [leader_end].into_iter().chain(self.responses.iter().map(|(end, _)| *end)).collect();
        let mean = (ends[ends.len() - 1] - leader_end) / self.size();
        ends.windows(2).all(|pair| (pair[1] - pair[0]).abs_diff(mean) <= mean / 2 + SIMULTANEOUS / 10)
    }

    fn judge(&self, now: Instant) -> ProbeVerdict {
        if self.size() < CALLS_MIN {
            return ProbeVerdict::Unknown;
        }
        let (first_end, shortest) = self.responses[0];
        let spread = now - first_end;
        let mean = self.responses.iter().map(|(_, latency)| *latency).sum::<Duration>() / self.size();
        if shortest < PROBE_DELAY || self.is_evenly_spaced() {
            return ProbeVerdict::Saturated;
        }
        // The calls can also have waited together, for as many workers as there were earlier calls.
        if self.earlier >= self.size() && self.leader.is_some_and(|(_, latency)| mean > latency.mul_f64(1.4)) {
            return ProbeVerdict::Saturated;
        }
        let simultaneous =
            self.responses.iter().filter(|(_, latency)| *latency <= shortest.mul_f64(1.75)).count() as u32;
        if simultaneous < self.size() {
            return ProbeVerdict::Partial { limit: simultaneous };
        }

        // A small server that was stalled also responds to all calls together, but directly after the earlier one.
        let is_certain = self.leader.is_none_or(|(leader_end, _)| {
            leader_end >= first_end + SIMULTANEOUS || first_end >= leader_end + SIMULTANEOUS.max(spread)
        });
        let affordable = (self.timeout / 2).div_duration_f64(mean) as u32;
        let factor = affordable.clamp(1, if is_certain { BACKLOG_MAX } else { 2 });
        ProbeVerdict::Parallel { limit: (factor * (self.earlier + self.size())).min(LIMIT_MAX), latency: mean }
    }
}
