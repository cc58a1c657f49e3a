//! Collects the results of a run's requests.

use std::num::NonZero;
use std::time::Duration;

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

/// The result of a run.
pub struct Report<E> {
    /// The latencies of the requests that succeeded after the warm-up, in microseconds.
    pub micros: Histogram<u64>,
    /// The time from the end of the warm-up until the last request ended.
    pub elapsed: Duration,
    /// The number of requests that failed, also during the warm-up.
    pub failed: u64,
    pub first_failure: Option<E>,
    /// The number of requests that were due at a fixed rate, but had not started when the run ended.
    pub unsent: u64,
}

pub(crate) struct Meter<E> {
    /// Clients share these, because a histogram takes 170 KB.
    stripes: Vec<Mutex<Stripe>>,
    first_failure: Mutex<Option<E>>,
}

struct Stripe {
    micros: Histogram<u64>,
    progress: Progress,
}

impl<E> Meter<E> {
    pub(crate) fn new() -> Meter<E> {
        let count = 4 * std::thread::available_parallelism().map_or(1, NonZero::get);
        let stripes = (0..count).map(|_| Mutex::new(Stripe { micros: micros(), progress: Progress::default() }));
        Meter { stripes: stripes.collect(), first_failure: Mutex::new(None) }
    }

    /// `latency` is `None` during the warm-up.
    pub(crate) fn record_success(&self, client: usize, latency: Option<Duration>) {
        let mut stripe = self.stripes[client % self.stripes.len()].lock();
        stripe.progress.succeeded += 1;
        if let Some(latency) = latency {
            stripe.micros.saturating_record(latency.as_micros() as u64);
        }
    }

    pub(crate) fn record_failure(&self, client: usize, error: E) {
        self.stripes[client % self.stripes.len()].lock().progress.failed += 1;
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

    pub(crate) fn report(&self, elapsed: Duration, unsent: u64) -> Report<E> {
        let mut all = micros();
        for stripe in &self.stripes {
            all.add(&stripe.lock().micros).expect("the histograms have the same bounds");
        }
        let first_failure = self.first_failure.lock().take();
        Report { micros: all, elapsed, failed: self.progress().failed, first_failure, unsent }
    }
}
