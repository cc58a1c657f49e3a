//! The atomic counters that calls increment.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use weft_cluster_routing::call_stats::{BUCKETS, CallSample, bucket_of};
use weft_proto::v1::CallResult;

/// The calls since the last [`CallCounters::drain`].
#[derive(Default)]
pub(super) struct CallCounters {
    successes: AtomicU32,
    failures: AtomicU32,
    rejections: AtomicU32,
    cancellations: AtomicU32,
    /// Allocated by the first call, because a node may never call most instances.
    latency: OnceLock<Box<[AtomicU32; BUCKETS]>>,
}

impl CallCounters {
    /// Counts a call. The latency of rejected and cancelled calls is not recorded, because it does not reflect the
    /// service.
    pub(super) fn record(&self, result: CallResult, latency: Duration) {
        let counter = match result {
            CallResult::Success | CallResult::ClientError => &self.successes,
            CallResult::Failure => &self.failures,
            CallResult::Rejected | CallResult::Denied => &self.rejections,
            CallResult::Cancelled | CallResult::Unspecified => &self.cancellations,
        };
        if matches!(result, CallResult::Success | CallResult::Failure) {
            let buckets = self.latency.get_or_init(|| Box::new([const { AtomicU32::new(0) }; BUCKETS]));
            buckets[bucket_of(latency.as_micros() as u64)].fetch_add(1, Ordering::Relaxed);
        }
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// Takes the counted calls, if there are any. A concurrent call may be split between this sample and the next.
    pub(super) fn drain(&self) -> Option<CallSample> {
        let mut sample = CallSample {
            successes: take(&self.successes),
            failures: take(&self.failures),
            denials: 0,
            rejections: take(&self.rejections),
            cancellations: take(&self.cancellations),
            latency: Vec::new(),
        };
        if sample == CallSample::default() {
            return None;
        }
        if let Some(buckets) = self.latency.get() {
            let counts = (0..=u8::MAX).zip(buckets.iter().map(take));
            sample.latency = counts.filter(|(_, count)| *count > 0).collect();
        }
        Some(sample)
    }
}

/// Resets a counter and returns its value. Most are 0, and are only read.
fn take(counter: &AtomicU32) -> u32 {
    if counter.load(Ordering::Relaxed) == 0 { 0 } else { counter.swap(0, Ordering::Relaxed) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drain_returns_each_call_once() {
        let counters = CallCounters::default();
        assert_eq!(counters.drain(), None);
        counters.record(CallResult::Success, Duration::from_micros(3));
        counters.record(CallResult::Failure, Duration::from_secs(86_400));
        counters.record(CallResult::Rejected, Duration::from_micros(1));
        counters.record(CallResult::Cancelled, Duration::from_micros(2));
        let latency = vec![(3, 1), (u8::try_from(BUCKETS - 1).expect("bucket numbers fit a byte"), 1)];
        let expected = CallSample { successes: 1, failures: 1, rejections: 1, cancellations: 1, denials: 0, latency };
        assert_eq!(counters.drain(), Some(expected));
        assert_eq!(counters.drain(), None);
    }
}
