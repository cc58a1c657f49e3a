//! Limits the cardinality of labels that hold user-defined names: topics, groups and services.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;

/// The label value shared by all names over the limit. It cannot collide with a real name, because its namespace is empty.
pub const OTHER: &str = "other";

/// Decides which label sets get their own time series. Cheap to clone.
///
/// Callers look a label set up once and keep the resulting metric.
#[derive(Clone)]
pub struct LabelLimiter<L> {
    max: usize,
    sets: Arc<Mutex<LabelSets<L>>>,
    /// The number of label sets that share the overflow series.
    overflow_gauge: Gauge,
}

struct LabelSets<L> {
    admitted: BTreeSet<L>,
    overflow: BTreeSet<L>,
}

impl<L: Clone + Default + Ord> LabelLimiter<L> {
    /// Creates a limiter for `max` label sets (`telemetry.label_sets_max`).
    pub fn new(max: usize) -> LabelLimiter<L> {
        let sets = LabelSets { admitted: BTreeSet::new(), overflow: BTreeSet::new() };
        LabelLimiter { max, sets: Arc::new(Mutex::new(sets)), overflow_gauge: Gauge::default() }
    }

    /// Returns the gauge of label sets that are over the limit.
    pub fn overflow_gauge(&self) -> Gauge {
        self.overflow_gauge.clone()
    }

    /// Returns `labels` if they are within the limit, otherwise the shared `L::default()`.
    ///
    /// A label set that was over the limit is not admitted later, because its counts would be incomplete.
    pub fn admit(&self, labels: L) -> L {
        let mut sets = self.sets.lock();
        if sets.admitted.contains(&labels) {
            return labels;
        }
        if sets.admitted.len() < self.max && !sets.overflow.contains(&labels) {
            sets.admitted.insert(labels.clone());
            return labels;
        }
        if sets.overflow.insert(labels) {
            weft_host::capacity::reached("telemetry.label_sets_max", "further names share the metric label `other`");
        }
        self.overflow_gauge.set(i64::try_from(sets.overflow.len()).unwrap_or(i64::MAX));
        L::default()
    }

    /// Frees the label sets for which `exists` is false, and returns those that had their own series.
    pub fn sweep(&self, exists: impl Fn(&L) -> bool) -> Vec<L> {
        let mut sets = self.sets.lock();
        sets.overflow.retain(&exists);
        self.overflow_gauge.set(i64::try_from(sets.overflow.len()).unwrap_or(i64::MAX));
        sets.admitted.extract_if(.., |labels| !exists(labels)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_sets_over_limit_share_one_series() {
        let labels = LabelLimiter::new(2);
        assert_eq!(["a", "b", "c", "d", "a"].map(|name| labels.admit(name)), ["a", "b", "", "", "a"]);
        assert_eq!(labels.overflow_gauge().get(), 2);
        assert_eq!(labels.sweep(|name| !["a", "c"].contains(name)), ["a"]);
        assert_eq!(["d", "e", "f"].map(|name| labels.admit(name)), ["", "e", ""], "d is counted with others already");
        assert_eq!(labels.overflow_gauge().get(), 2);
    }
}
