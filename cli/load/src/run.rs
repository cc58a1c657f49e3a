//! Runs clients in a closed loop, or at a fixed rate.

use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::meter::{Meter, Progress, Report, Timing};
use crate::schedule::Schedule;

/// The shortest pause of the pacing thread. At high rates, it releases several requests at once.
const PACING_PAUSE_MIN: Duration = Duration::from_micros(20);
/// Unsent requests are recorded in at most this many groups, because there can be billions.
const UNSENT_GROUPS_MAX: u64 = 10_000;

/// A client with one request in flight at a time.
pub trait LoadClient<E = anyhow::Error>: Send + 'static {
    /// Waits until the next request of a closed loop is due. The wait does not count as latency.
    fn due(&mut self) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }

    /// Sends a request and reads the whole response. `turn` is the number of this client's earlier requests.
    fn send_request(&mut self, turn: usize) -> impl Future<Output = Result<(), E>> + Send;
}

/// How long and how fast clients send.
#[derive(Clone, Copy, Debug)]
pub struct LoadPlan {
    /// Precedes `duration`. Requests that end within it are not measured.
    pub warm_up: Duration,
    pub duration: Duration,
    /// The requests per second of all clients. Without it, each client sends again as soon as it has a response.
    ///
    /// Latency then counts from when a request was due, so it includes the wait for a free client.
    pub rate: Option<NonZeroU32>,
}

/// A load in progress. Dropping it cancels its requests.
pub struct LoadRun<E> {
    shared: Arc<Shared<E>>,
    clients: JoinSet<()>,
}

struct Shared<E> {
    meter: Meter<E>,
    pacing: Option<Arc<Pacing>>,
}

struct Pacing {
    schedule: Schedule,
    /// One permit for each request that is due and has not started.
    due: Semaphore,
    started: AtomicU64,
    started_in_warm_up: AtomicU64,
}

impl<E: Send + 'static> LoadRun<E> {
    /// Starts one task for each client.
    pub fn start(clients: Vec<impl LoadClient<E>>, plan: LoadPlan) -> LoadRun<E> {
        let start = Instant::now();
        let measured_from = start + plan.warm_up;
        let end = measured_from + plan.duration;
        let pacing = plan.rate.map(|rate| Pacing::start(Schedule::new(start, rate), end));
        let shared = Arc::new(Shared { meter: Meter::new(measured_from..end), pacing });

        let tasks = clients.into_iter().enumerate().map(|(index, client)| shared.clone().drive(index, client));
        LoadRun { clients: tasks.collect(), shared }
    }

    /// Returns a function that reads the progress while [`LoadRun::ended`] is awaited.
    pub fn progress_source(&self) -> impl Fn() -> Progress + use<E> {
        let shared = self.shared.clone();
        move || shared.meter.progress()
    }

    /// Waits until the time is over and all requests have ended. It is cancel-safe.
    pub async fn ended(&mut self) {
        while let Some(result) = self.clients.join_next().await {
            if let Err(error) = result {
                std::panic::resume_unwind(error.into_panic());
            }
        }
    }

    /// Returns the results so far, and cancels the requests in flight.
    pub fn into_report(self) -> Report<E> {
        let Shared { meter, pacing } = &*self.shared;
        let end = Instant::now().min(meter.measured.end);
        let mut report = meter.report(end);
        if let Some(pacing) = pacing {
            let due = pacing.schedule.due_before(end);
            // The warm-up can leave a backlog, which the measured time starts with.
            let backlog = pacing
                .schedule
                .due_before(meter.measured.start)
                .saturating_sub(pacing.started_in_warm_up.load(Ordering::Relaxed));
            report.unsent = due.saturating_sub(pacing.started.load(Ordering::Relaxed) + backlog);
            let step = report.unsent.div_ceil(UNSENT_GROUPS_MAX).max(1);
            for number in (due - report.unsent..due).step_by(step as usize) {
                let waited = end - pacing.schedule.due(number);
                report.unsent_micros.saturating_record_n(waited.as_micros() as u64, step.min(due - number));
            }
        }
        report
    }
}

impl<E> Shared<E> {
    async fn drive(self: Arc<Self>, index: usize, mut client: impl LoadClient<E>) {
        let measured = &self.meter.measured;
        for turn in 0.. {
            // Waiting past the end would add idle time to the measurement.
            let is_due = tokio::time::timeout_at(measured.end.into(), self.next_due(&mut client)).await.is_ok();
            let sent = Instant::now();
            if !is_due || sent >= measured.end {
                return;
            }

            let due = self.pacing.as_ref().map_or(sent, |pacing| pacing.take(sent < measured.start));
            match client.send_request(turn).await {
                Ok(()) => self.meter.record_success(index, Timing { due, sent, ended: Instant::now() }),
                Err(error) => {
                    self.meter.record_failure(index, sent, error);
                    // A client that fails at once would never yield.
                    tokio::task::yield_now().await;
                }
            }
        }
    }

    async fn next_due(&self, client: &mut impl LoadClient<E>) {
        match &self.pacing {
            Some(pacing) => pacing.due.acquire().await.expect("the semaphore is never closed").forget(),
            None => client.due().await,
        }
    }
}

impl Pacing {
    /// Releases requests from a thread, because Tokio's timers would add a millisecond to each latency.
    fn start(schedule: Schedule, end: Instant) -> Arc<Pacing> {
        let pacing = Arc::new(Pacing {
            schedule,
            due: Semaphore::new(0),
            started: AtomicU64::new(0),
            started_in_warm_up: AtomicU64::new(0),
        });
        let weak = Arc::downgrade(&pacing);
        std::thread::spawn(move || Pacing::release_until(&weak, end));
        pacing
    }

    /// Counts the next request as started, and returns when it was due.
    fn take(&self, is_warming_up: bool) -> Instant {
        self.started_in_warm_up.fetch_add(u64::from(is_warming_up), Ordering::Relaxed);
        self.schedule.due(self.started.fetch_add(1, Ordering::Relaxed))
    }

    fn release_until(pacing: &Weak<Pacing>, end: Instant) {
        let mut released = 0;
        while let Some(pacing) = pacing.upgrade() {
            let now = Instant::now().min(end);
            let due = pacing.schedule.due_before(now);
            pacing.due.add_permits((due - released) as usize);
            released = due;
            if now == end {
                return;
            }
            std::thread::sleep(pacing.schedule.due(due).saturating_duration_since(now).max(PACING_PAUSE_MIN));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLOSED_LOOP: LoadPlan =
        LoadPlan { warm_up: Duration::ZERO, duration: Duration::from_secs(3_600), rate: None };

    /// Takes `first` for its first request, fails its odd ones if `fails`, and stops after `count`.
    struct Scripted {
        first: Duration,
        count: usize,
        fails: bool,
    }

    impl LoadClient<usize> for Scripted {
        async fn due(&mut self) {
            if self.count == 0 {
                std::future::pending().await
            }
        }

        async fn send_request(&mut self, turn: usize) -> Result<(), usize> {
            self.count = self.count.saturating_sub(1);
            if turn == 0 {
                tokio::time::sleep(self.first).await;
            }
            if self.fails && turn % 2 == 1 { Err(turn) } else { Ok(()) }
        }
    }

    async fn report_of(client: Scripted, plan: LoadPlan) -> Report<usize> {
        let mut run = LoadRun::start(vec![client], plan);
        run.ended().await;
        run.into_report()
    }

    #[tokio::test(start_paused = true)]
    async fn counts_failures_apart_and_does_not_wait_for_a_request_that_is_due_after_the_end() {
        let report = report_of(Scripted { first: Duration::ZERO, count: 7, fails: true }, CLOSED_LOOP).await;
        assert_eq!((report.micros.len(), report.failed, report.first_failure), (4, 3, Some(1)));
    }

    #[tokio::test(start_paused = true)]
    async fn the_warm_up_is_not_counted_but_its_first_failure_is_reported() {
        let plan = LoadPlan { warm_up: Duration::from_secs(3_600), ..CLOSED_LOOP };
        let report = report_of(Scripted { first: Duration::ZERO, count: 7, fails: true }, plan).await;
        assert_eq!(report.per_second, 0.0);
        assert_eq!((report.micros.len(), report.succeeded, report.failed, report.first_failure), (0, 0, 0, Some(1)));
    }

    #[tokio::test]
    async fn a_stall_counts_for_every_request_that_was_due_during_it() {
        let plan = LoadPlan { rate: NonZeroU32::new(100), ..CLOSED_LOOP };
        let client = Scripted { first: Duration::from_millis(200), count: 0, fails: false };
        let run = LoadRun::start(vec![client], plan);
        let progress = run.progress_source();
        for _ in 0..6_000 {
            if progress().succeeded >= 10 {
                break;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        // The first ten requests were due within 90 ms.
        assert!(run.into_report().micros.count_between(100_000, u64::MAX) >= 10);
    }

    #[tokio::test]
    async fn reports_the_requests_that_it_could_not_start() {
        let duration = Duration::from_millis(100);
        let plan = LoadPlan { warm_up: Duration::ZERO, duration, rate: NonZeroU32::new(1_000) };
        let report = report_of(Scripted { first: duration, count: 0, fails: false }, plan).await;
        assert_eq!((report.micros.len() + report.unsent, report.micros.len() <= 1), (100, true));
        assert_eq!(report.unsent_micros.count_between(49_500, u64::MAX) + report.succeeded, 51);
    }
}
