//! Makes every capacity limit that a node reaches visible: in its log, in a metric and in `weft check`.
//!
//! Limits are enforced all over the node, so the code that enforces one needs no handle. It calls [`reached`], [`overloaded`] or
//! [`record`], which find the node's [`CapacityMonitor`] through the current task, as a log statement finds its subscriber. Outside
//! the tasks that [`Tasks`](crate::Tasks) spawns, they record nothing.
//!
//! A limit on the size of one request is not a capacity limit, because it says nothing about the node.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use tokio::time::Instant;
use weft_cluster_base::errors::over;
use weft_proto::internal::v1::LimitReport;
use weft_proto::v1::{Error, ErrorCode};

/// How long a limit is reported after it was last reached.
const REPORTED_FOR: Duration = Duration::from_secs(600);
/// The time between two warnings about the same limit.
const WARN_INTERVAL: Duration = Duration::from_secs(60);
/// The number of limits that are tracked. Their names come from the code of this node or of a peer, never from a client.
const LIMITS_MAX: usize = 128;
/// The length of a limit's description, in bytes.
const DETAIL_BYTES_MAX: usize = 256;

tokio::task_local! {
    static MONITOR: CapacityMonitor;
}

/// Reports that this node has reached the limit with the configuration key or name `limit`. `detail` describes the effect, and is
/// formatted at most once a minute.
pub fn reached(limit: &str, detail: impl Display) {
    let _ = MONITOR.try_with(|monitor| monitor.add(Instant::now(), limit, &detail));
}

/// Reports the limit that an error names, if the error is `OVERLOADED`.
pub fn record(error: &Error) {
    if error.code() == ErrorCode::Overloaded && !error.limit.is_empty() {
        reached(&error.limit, &error.message);
    }
}

/// Reports that a limit with the value `max` was reached, and returns the `OVERLOADED` error for the client.
pub fn overloaded(limit: &str, max: u64, message: impl Into<String>) -> Error {
    let error = over(ErrorCode::Overloaded, limit, max, message);
    record(&error);
    error
}

/// The limits that one node has reached. Cheap to clone.
#[derive(Clone, Default)]
pub struct CapacityMonitor(Arc<MonitorState>);

#[derive(Default)]
struct MonitorState {
    limits: Mutex<BTreeMap<String, ReachedLimit>>,
    limits_reached: Family<CapacityLabel, Counter>,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct CapacityLabel {
    limit: String,
}

struct ReachedLimit {
    counter: Counter,
    last: Instant,
    warned: Option<Instant>,
    /// The description in the last warning.
    detail: String,
}

impl CapacityMonitor {
    /// Registers `weft_limits_reached_total`.
    pub fn register(&self, registry: &mut Registry) {
        let state = &*self.0;
        registry.register(
            "weft_limits_reached",
            "Number of times that a capacity limit rejected, delayed or evicted something, by the name of the limit",
            state.limits_reached.clone(),
        );
    }

    /// Runs `task` so that the limits that it reaches are reported to this monitor.
    pub fn scope<F: Future>(&self, task: F) -> impl Future<Output = F::Output> + use<F> {
        MONITOR.scope(self.clone(), task)
    }

    /// Returns the limits that were reached in the 10 minutes before `now`, by name.
    pub fn recent(&self, now: Instant) -> Vec<LimitReport> {
        let limits = self.0.limits.lock();
        let recent = limits.iter().filter(|(_, reached)| now < reached.last + REPORTED_FOR);
        recent.map(|(limit, reached)| LimitReport { limit: limit.clone(), detail: reached.detail.clone() }).collect()
    }

    /// Counts an occurrence, and returns whether it logged a warning.
    fn add(&self, now: Instant, limit: &str, detail: &dyn Display) -> bool {
        let mut limits = self.0.limits.lock();
        if !limits.contains_key(limit) && limits.len() < LIMITS_MAX {
            let counter = self.0.limits_reached.get_or_create(&CapacityLabel { limit: limit.to_owned() }).clone();
            limits.insert(limit.to_owned(), ReachedLimit { counter, last: now, warned: None, detail: String::new() });
        }
        let Some(reached) = limits.get_mut(limit) else { return false };
        let times = reached.counter.inc() + 1;
        reached.last = now;
        if reached.warned.is_some_and(|warned| now < warned + WARN_INTERVAL) {
            return false;
        }

        let mut detail = detail.to_string();
        detail.truncate(detail.floor_char_boundary(DETAIL_BYTES_MAX));
        reached.warned = Some(now);
        reached.detail.clone_from(&detail);
        drop(limits);
        tracing::warn!(limit, times, "a capacity limit was reached: {detail}");
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Tasks;
    use crate::testing::{MemoryDisk, TestHost};

    fn names(monitor: &CapacityMonitor, now: Instant) -> Vec<String> {
        monitor.recent(now).into_iter().map(|report| report.limit).collect()
    }

    #[test]
    fn warns_once_a_minute_counts_every_time_and_forgets_after_ten_minutes() {
        let monitor = CapacityMonitor::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let warned: Vec<u64> = (0..130).filter(|second| monitor.add(at(*second), "a_max", &"é".repeat(200))).collect();
        assert_eq!(warned, [0, 60, 120]);
        assert!(monitor.add(at(130), "b_max", &"full"), "each limit has its own interval");
        assert_eq!(monitor.recent(at(130))[0].detail, "é".repeat(128));
        assert_eq!(names(&monitor, at(728)), ["a_max", "b_max"]);
        assert_eq!(names(&monitor, at(729)), ["b_max"]);

        let mut registry = Registry::default();
        monitor.register(&mut registry);
        let mut page = String::new();
        prometheus_client::encoding::text::encode(&mut page, &registry).expect("a String takes every write");
        assert!(page.contains("weft_limits_reached_total{limit=\"a_max\"} 130\n"), "{page}");
    }

    #[tokio::test]
    async fn a_limit_is_attributed_to_the_node_whose_task_reaches_it() {
        let [first, second] = [1, 2].map(|seed| Tasks::new(TestHost::new(MemoryDisk::default(), seed)));
        let (done, finished) = tokio::sync::oneshot::channel();
        first.for_clients().spawn("request", async move {
            record(&over(ErrorCode::TooLarge, "key_bytes_max", 1, "the request is at fault, not the node"));
            let _ = done.send(overloaded("calls.waiting_max", 7, "too many calls are waiting"));
        });
        let error = finished.await.expect("the task runs");
        assert_eq!((error.code(), error.limit_max), (ErrorCode::Overloaded, 7));
        assert_eq!(names(first.capacity(), Instant::now()), ["calls.waiting_max"]);
        assert!(names(second.capacity(), Instant::now()).is_empty());
    }
}
