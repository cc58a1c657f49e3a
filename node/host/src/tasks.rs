//! Tracked tasks: every long-lived task has a name and ends when the node stops.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tokio_util::task::TaskTracker;
use tracing::Instrument;

use super::capacity::CapacityMonitor;
use super::{Host, Workers, task_times};

/// Spawns tasks and knows when all have ended. Cheap to clone.
#[derive(Clone)]
pub struct Tasks {
    host: Arc<dyn Host>,
    workers: Workers,
    tracker: TaskTracker,
    stop: CancellationToken,
    /// Mirrors `stop`, and can be read without a lock.
    is_stopping: Arc<AtomicBool>,
    failed: CancellationToken,
    retired: CancellationToken,
    /// The reason given to the first call of `fail`.
    reason: Arc<OnceLock<String>>,
    capacity: CapacityMonitor,
}

impl Tasks {
    /// An empty set of tasks on `host`.
    pub fn new(host: Arc<dyn Host>) -> Self {
        let stop = CancellationToken::new();
        let is_stopping = Arc::default();
        Tasks {
            host,
            workers: Workers::default(),
            tracker: TaskTracker::new(),
            stop,
            is_stopping,
            failed: CancellationToken::new(),
            retired: CancellationToken::new(),
            reason: Arc::default(),
            capacity: CapacityMonitor::default(),
        }
    }

    /// Returns a handle to the same task set that spawns on the client workers.
    pub fn for_clients(&self) -> Tasks {
        self.on(Workers::Clients)
    }

    /// Returns a handle to the same task set that spawns on `workers`.
    pub fn on(&self, workers: Workers) -> Tasks {
        Tasks { workers, ..self.clone() }
    }

    /// Runs `work` in the context of this handle's runtime, so that tasks which a library spawns run on the same
    /// workers.
    pub async fn adopt<T>(&self, work: impl Future<Output = T>) -> T {
        let runtime = self.host.runtime(self.workers);
        let mut work = pin!(work);
        poll_fn(|cx| {
            let _entered = runtime.enter();
            work.as_mut().poll(cx)
        })
        .await
    }

    /// Spawns a task that is cancelled at `stop`.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_on(self.workers, name, task);
    }

    /// Like `spawn`, on the given workers.
    pub fn spawn_on(&self, workers: Workers, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let stopped = self.stop.clone().cancelled_owned();
        let stops = self.is_stopping.clone();
        let task = self.capacity.scope(task);
        let task = UntilStop { task, stopped, stops, waits: false }.instrument(tracing::debug_span!("task", name));
        self.host.spawn(workers, task_times::measure(name, Box::pin(self.tracker.track_future(task))));
    }

    /// Spawns a task that the node cannot run without. If it ends before `stop`, the node stops.
    pub fn spawn_vital(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        let failed = self.failed.clone();
        self.spawn(name, async move {
            let guard = failed.drop_guard();
            task.await;
            if stop.is_cancelled() {
                guard.disarm();
            } else {
                tracing::error!(task = name, "a vital task exited; stopping the node");
            }
        });
    }

    /// Stops the node with an error that an operator must resolve.
    pub fn fail(&self, reason: String) {
        let _ = self.reason.set(reason);
        self.failed.cancel();
    }

    /// Shuts the node down gracefully, because it was removed from its cluster.
    pub fn retire(&self) {
        self.retired.cancel();
    }

    /// Resolves once `retire` is called.
    pub async fn retired(&self) {
        self.retired.cancelled().await;
    }

    /// Resolves with the reason once `fail` is called, or a vital task returns or panics.
    pub async fn failed(&self) -> String {
        self.failed.cancelled().await;
        self.reason.get().cloned().unwrap_or_else(|| "a vital task exited; see the log above for its error".to_owned())
    }

    /// Cancelled when `stop` is called.
    pub fn stopping(&self) -> &CancellationToken {
        &self.stop
    }

    /// The capacity limits that these tasks have reached.
    pub fn capacity(&self) -> &CapacityMonitor {
        &self.capacity
    }

    /// Tasks that have not ended.
    pub fn count(&self) -> usize {
        self.tracker.len()
    }

    /// Cancels all tasks and waits up to `timeout` for them to end.
    pub async fn stop(&self, timeout: Duration) {
        self.is_stopping.store(true, Ordering::Release);
        self.stop.cancel();
        self.tracker.close();
        if tokio::time::timeout(timeout, self.tracker.wait()).await.is_err() {
            tracing::warn!(tasks = self.tracker.len(), "tasks did not stop before the timeout");
        }
    }
}

pin_project_lite::pin_project! {
    /// A task that ends when the node stops. An `async` block would store the future twice, and request futures are
    /// kilobytes in size.
    struct UntilStop<F> {
        #[pin]
        task: F,
        #[pin]
        stopped: WaitForCancellationFutureOwned,
        stops: Arc<AtomicBool>,
        waits: bool,
    }
}

impl<F: Future<Output = ()>> Future for UntilStop<F> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = self.project();
        // A task's waker never changes, so it is registered with `stopped` only once. Polling `stopped` every time
        // would take a lock that all tasks share.
        let is_due = !std::mem::replace(this.waits, true) || this.stops.load(Ordering::Acquire);
        if is_due && this.stopped.poll(cx).is_ready() {
            return Poll::Ready(());
        }
        this.task.poll(cx)
    }
}
