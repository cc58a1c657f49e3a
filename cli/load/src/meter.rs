//! Collects the results of a run's requests.

use std::num::NonZero;
use std::ops::Range;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use parking_lot::Mutex;

/// Returns an empty histogram of microseconds, up to 10 minutes.
pub fn micros() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 600_000_000, 3).expect("the bounds are valid")
}

/// The number of requests that have ended so far, including those of the warm-up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    pub succeeded: u64,
    pub failed: u64,
}

/// The result of a run. Its counts are of the requests that started in the measured time.
pub struct Report<E> {
    /// The latencies of the successful requests that were in flight during the measured time, in microseconds.
    pub micros: Histogram<u64>,
    /// The measured time, which is less than planned if the run was interrupted.
    pub elapsed: Duration,
    /// The rate of successful requests. Each counts by the share of its duration that fell into the measured time, so slow
    /// requests at either end do not distort it.
    pub per_second: f64,
    pub succeeded: u64,
    pub failed: u64,
    /// It can be from the warm-up.
    pub first_failure: Option<E>,
    /// At a fixed rate, the number of requests by which the run fell short.
    pub unsent: u64,
    /// How long those had been due when the run ended, in microseconds.
    pub unsent_micros: Histogram<u64>,
}

/// The times of a request that has ended.
#[derive(Clone, Copy)]
pub(crate) struct Timing {
    pub(crate) due: Instant,
    pub(crate) sent: Instant,
    pub(crate) ended: Instant,
}

pub(crate) struct Meter<E> {
    pub(crate) measured: Range<Instant>,
    /// Clients share these, because a histogram takes 170 KB.
    stripes: Vec<Mutex<Stripe>>,
    first_failure: Mutex<Option<E>>,
}

struct Stripe {
    micros: Histogram<u64>,
    progress: Progress,
    /// The requests that started in the measured time.
    measured: Progress,
    /// The sum of the successful requests' shares of the measured time.
    shares: f64,
}

impl<E> Meter<E> {
    pub(crate) fn new(measured: Range<Instant>) -> Meter<E> {
        let count = 4 * std::thread::available_parallelism().map_or(1, NonZero::get);
        let none = Progress::default();
        let stripes =
            (0..count).map(|_| Mutex::new(Stripe { micros: micros(), progress: none, measured: none, shares: 0.0 }));
        Meter { measured, stripes: stripes.collect(), first_failure: Mutex::new(None) }
    }

    pub(crate) fn record_success(&self, client: usize, Timing { due, sent, ended }: Timing) {
        let Range { start, end } = self.measured;
        let mut stripe = self.stripes[client % self.stripes.len()].lock();
        stripe.progress.succeeded += 1;
        if ended >= start {
            stripe.micros.saturating_record((ended - due).as_micros() as u64);
            stripe.measured.succeeded += u64::from(sent >= start);
            let within = ended.min(end) - sent.max(start);
            stripe.shares += if ended > sent { within.div_duration_f64(ended - sent) } else { 1.0 };
        }
    }

    pub(crate) fn record_failure(&self, client: usize, sent: Instant, error: E) {
        let mut stripe = self.stripes[client % self.stripes.len()].lock();
        stripe.progress.failed += 1;
        stripe.measured.failed += u64::from(sent >= self.measured.start);
        drop(stripe);
        self.first_failure.lock().get_or_insert(error);
    }

    pub(crate) fn progress(&self) -> Progress {
        let mut total = Progress::default();
        for stripe in &self.stripes {
            let progress = stripe.lock().progress;
            total.succeeded += progress.succeeded;
            total.failed += progress.failed;
        }
        total
    }

    /// Returns the results at `now`, without unsent requests.
    pub(crate) fn report(&self, now: Instant) -> Report<E> {
        let elapsed = now.min(self.measured.end) - self.measured.start;
        let first_failure = self.first_failure.lock().take();
        let mut report = Report {
            micros: micros(),
            elapsed,
            per_second: 0.0,
            succeeded: 0,
            failed: 0,
            first_failure,
            unsent: 0,
            unsent_micros: micros(),
        };
        for stripe in &self.stripes {
            let stripe = stripe.lock();
            report.micros.add(&stripe.micros).expect("the histograms have the same bounds");
            report.succeeded += stripe.measured.succeeded;
            report.failed += stripe.measured.failed;
            if !elapsed.is_zero() {
                report.per_second += stripe.shares / elapsed.as_secs_f64();
            }
        }
        report
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the report of one client whose requests take these times, with 1 s of warm-up and 2 s that are measured.
    fn report_of(durations_ms: impl IntoIterator<Item = u64>) -> Report<()> {
        let mut now = Instant::now();
        let meter = Meter::new(now + Duration::from_secs(1)..now + Duration::from_secs(3));
        for duration in durations_ms {
            let sent = now;
            now += Duration::from_millis(duration);
            meter.record_success(0, Timing { due: sent, sent, ended: now });
        }
        meter.report(now)
    }

    #[test]
    fn slow_requests_at_either_end_do_not_distort_the_rate() {
        let slow = report_of([2_500, 2_500]);
        assert!((slow.per_second - 0.4).abs() < 1e-9, "{}", slow.per_second);
        assert_eq!((slow.succeeded, slow.micros.len()), (1, 2));

        let tail = report_of([10; 299].into_iter().chain([10_000]));
        assert!((tail.per_second - 99.5).abs() < 0.01, "{}", tail.per_second);
        assert_eq!((tail.succeeded, tail.elapsed), (200, Duration::from_secs(2)));
    }
}
