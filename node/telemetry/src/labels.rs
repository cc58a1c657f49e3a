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
    places: Arc<Mutex<Places<L>>>,
    /// How many share the one for all others now.
    left_out: Gauge,
}

struct Places<L> {
    taken: BTreeSet<L>,
    left_out: BTreeSet<L>,
}

impl<L: Clone + Default + Ord> LabelLimiter<L> {
    /// Creates a limiter for `max` label sets (`telemetry.label_sets_max`).
    pub fn new(max: usize) -> LabelLimiter<L> {
        let places = Places { taken: BTreeSet::new(), left_out: BTreeSet::new() };
        LabelLimiter { max, places: Arc::new(Mutex::new(places)), left_out: Gauge::default() }
    }

    /// Returns the gauge of label sets that are over the limit.
    pub fn left_out(&self) -> Gauge {
        self.left_out.clone()
    }

    /// Returns `labels` if they are within the limit, otherwise the shared `L::default()`.
    ///
    /// A label set that was over the limit is not admitted later, because its counts would be incomplete.
    pub fn place(&self, labels: L) -> L {
        let mut places = self.places.lock();
        if places.taken.contains(&labels) {
            return labels;
        }
        if places.taken.len() < self.max && !places.left_out.contains(&labels) {
            places.taken.insert(labels.clone());
            return labels;
        }
        places.left_out.insert(labels);
        self.left_out.set(i64::try_from(places.left_out.len()).unwrap_or(i64::MAX));
        L::default()
    }

    /// Frees the label sets for which `is_there` is false, and returns those that had their own series.
    pub fn sweep(&self, is_there: impl Fn(&L) -> bool) -> Vec<L> {
        let mut places = self.places.lock();
        places.left_out.retain(&is_there);
        self.left_out.set(i64::try_from(places.left_out.len()).unwrap_or(i64::MAX));
        places.taken.extract_if(.., |labels| !is_there(labels)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn those_without_a_place_share_one() {
        let labels = LabelLimiter::new(2);
        assert_eq!(["a", "b", "c", "d", "a"].map(|name| labels.place(name)), ["a", "b", "", "", "a"]);
        assert_eq!(labels.left_out().get(), 2);
        assert_eq!(labels.sweep(|name| !["a", "c"].contains(name)), ["a"]);
        assert_eq!(["d", "e", "f"].map(|name| labels.place(name)), ["", "e", ""], "d is counted with others already");
        assert_eq!(labels.left_out().get(), 2);
    }
}
