//! Counts the calls that wait for an instance's response.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;

use weft_cluster_routing::call_stats::ResponseSample;

/// The calls to one instance since the last [`ResponseWatch::drain`].
#[derive(Default)]
pub(crate) struct ResponseWatch(Arc<ResponseCounters>);

#[derive(Default)]
struct ResponseCounters {
    sent: AtomicU32,
    /// At least 1 if there was a response.
    slowest_response_ms: AtomicU64,
}

/// A call that counts as waiting until this is dropped.
pub(crate) struct AwaitedResponse(Arc<ResponseCounters>);

impl ResponseWatch {
    /// Records that a call is sent.
    pub(crate) fn begin(&self) -> AwaitedResponse {
        self.0.sent.fetch_add(1, Relaxed);
        AwaitedResponse(self.0.clone())
    }

    /// Records a response that began after `latency`.
    pub(super) fn record(&self, latency: Duration) {
        self.0.record(latency);
    }

    pub(super) fn drain(&self) -> ResponseSample {
        let slowest_ms = self.0.slowest_response_ms.swap(0, Relaxed);
        ResponseSample {
            sent: self.0.sent.swap(0, Relaxed),
            slowest_response_ms: (slowest_ms > 0).then_some(slowest_ms),
            is_waiting: Arc::strong_count(&self.0) > 1,
        }
    }
}

impl AwaitedResponse {
    /// Records that the response began after `latency`.
    pub(crate) fn arrived(self, latency: Duration) {
        self.0.record(latency);
    }
}

impl ResponseCounters {
    fn record(&self, latency: Duration) {
        let latency_ms = (latency.as_millis() as u64).max(1);
        // Most responses only read the counter.
        if latency_ms > self.slowest_response_ms.load(Relaxed) {
            self.slowest_response_ms.fetch_max(latency_ms, Relaxed);
        }
    }
}
