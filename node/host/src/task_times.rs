//! Finds the busiest tasks. A task uses one core at a time, however many workers its runtime has.
//!
//! Nothing is measured until [`stage::enable`] is called.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::{BoxFuture, stage};

/// The nanoseconds of the busiest task of each name.
static BUSIEST: Mutex<BTreeMap<&'static str, Arc<AtomicU64>>> = Mutex::new(BTreeMap::new());

/// Returns each task name with the most CPU time that one task of that name has used.
pub fn busiest() -> Vec<(&'static str, Duration)> {
    let all = BUSIEST.lock();
    all.iter().map(|(name, most)| (*name, Duration::from_nanos(most.load(Ordering::Relaxed)))).collect()
}

/// Makes a task record its CPU time, if measuring is enabled.
pub(crate) fn measure(name: &'static str, mut task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
    if !stage::is_enabled() {
        return task;
    }
    let most = BUSIEST.lock().entry(name).or_default().clone();
    let mut spent = 0;
    Box::pin(poll_fn(move |cx| {
        let before = stage::thread_cpu_ns();
        let polled = task.as_mut().poll(cx);
        spent += stage::thread_cpu_ns().saturating_sub(before);
        most.fetch_max(spent, Ordering::Relaxed);
        polled
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses `ms` of CPU time in each of two polls.
    async fn work(ms: u64) {
        for _ in 0..2 {
            stage::tests::work(Duration::from_millis(ms));
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn reports_the_busiest_task_of_a_name_and_not_their_sum() {
        stage::enable();
        for ms in [20, 30, 20] {
            measure("some work", Box::pin(work(ms))).await;
        }
        let (_, most) = busiest().into_iter().find(|(name, _)| *name == "some work").expect("it has run");
        assert_eq!(most, Duration::from_millis(60));
    }
}
