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
    places/*=>sets*/: Arc<Mutex<Places<L>>>,
    /// The number of label sets that share the overflow series.
    left_out/*=>overflow_gauge*/: Gauge,
}

struct Places/*=>LabelSets*/<L> {
    taken/*=>admitted*/: BTreeSet<L>,
    left_out/*=>overflow*/: BTreeSet<L>,
}

impl<L: Clone + Default + Ord> LabelLimiter<L> {
    /// Creates a limiter for `max` label sets (`telemetry.label_sets_max`).
    pub fn new(max: usize) -> LabelLimiter<L> {
        let sets = Places { taken: BTreeSet::new(), left_out: BTreeSet::new() };
        LabelLimiter { max, places: Arc::new(Mutex::new(sets)), left_out: Gauge::default() }
    }

    /// Returns the gauge of label sets that are over the limit.
    pub fn left_out/*=>overflow_gauge*/(&self) -> Gauge {
        self.left_out.clone()
    }

    /// Returns `labels` if they are within the limit, otherwise the shared `L::default()`.
    ///
    /// A label set that was over the limit is not admitted later, because its counts would be incomplete.
    pub fn place/*=>admit*/(&self, labels: L) -> L {
        let mut sets = self.places.lock();
        if sets.taken.contains(&labels) {
            return labels;
        }
        if sets.taken.len() < self.max && !sets.left_out.contains(&labels) {
            sets.taken.insert(labels.clone());
            return labels;
        }
        sets.left_out.insert(labels);
        self.left_out.set(i64::try_from(sets.left_out.len()).unwrap_or(i64::MAX));
        L::default()
    }

    /// Frees the label sets for which `exists` is false, and returns those that had their own series.
    pub fn sweep(&self, exists: impl Fn(&L) -> bool) -> Vec<L> {
        let mut sets = self.places.lock();
        sets.left_out.retain(&exists);
        self.left_out.set(i64::try_from(sets.left_out.len()).unwrap_or(i64::MAX));
        sets.taken.extract_if(.., |labels| !exists(labels)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_sets_over_limit_share_one_series() {
        let labels = LabelLimiter::new(2);
        assert_eq!(["a", "b", "c", "d", "a"].map(|name| labels.place(name)), ["a", "b", "", "", "a"]);
        assert_eq!(labels.left_out().get(), 2);
        assert_eq!(labels.sweep(|name| !["a", "c"].contains(name)), ["a"]);
        assert_eq!(["d", "e", "f"].map(|name| labels.place(name)), ["", "e", ""], "d is counted with others already");
        assert_eq!(labels.left_out().get(), 2);
    }
}
