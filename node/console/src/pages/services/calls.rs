//! This node's statistics of its clients' calls, by service, read from its metrics.

use std::collections::BTreeMap;

use weft_cluster_registry::registry::names;

use crate::measures;

/// The codes that do not count as errors: success, and cancellation by the client.
const NON_ERROR_CODES: [&str; 2] = ["OK", "CANCELLED"];

/// The calls of one service.
#[derive(Clone, Debug, Default)]
pub(in crate::pages) struct CallCounts {
    pub(in crate::pages) made: f64,
    pub(in crate::pages) retries: f64,
    /// Number of failed calls, by code.
    pub(in crate::pages) errors: BTreeMap<String, f64>,
    /// The total duration of all calls.
    seconds: f64,
    /// The cumulative latency histogram: each upper bound in seconds, ascending to infinity, with the number of calls
    /// that finished within it.
    buckets: Vec<(f64, f64)>,
}

/// The calls of a namespace's services, from the node's metrics.
pub(in crate::pages) fn read<'a>(metrics: &'a str, namespace: &str) -> BTreeMap<&'a str, CallCounts> {
    let namespace = names::namespace_or_default(namespace);
    let mut calls = BTreeMap::<&str, CallCounts>::new();
    let counted = measures::read(metrics).filter(|measure| measure.name.starts_with("weft_calls_"));
    for measure in counted.filter(|measure| measure.label("namespace") == namespace) {
        let of = calls.entry(measure.label("service")).or_default();
        let code = measure.label("code");
        match measure.name {
            "weft_calls_made_total" => of.made = measure.value,
            "weft_calls_retries_total" => of.retries = measure.value,
            "weft_calls_seconds_sum" => of.seconds += measure.value,
            "weft_calls_seconds_count" if !NON_ERROR_CODES.contains(&code) => {
                of.errors.insert(code.to_owned(), measure.value);
            }
            "weft_calls_seconds_bucket" => {
                of.add(measure.label("le").parse().unwrap_or(f64::INFINITY), measure.value);
            }
            _ => {}
        }
    }
    calls
}

impl CallCounts {
    /// Adds one code's count to a histogram bucket. All codes have the same bounds, in the same order.
    fn add(&mut self, bound: f64, count: f64) {
        match self.buckets.iter_mut().find(|(known, _)| *known == bound) {
            Some((_, counted)) => *counted += count,
            None => self.buckets.push((bound, count)),
        }
    }

    /// Converts the call count, total duration and histogram to per-second rates. `retries` and `errors` are left
    /// empty.
    ///
    /// `rate` returns the rate of a named counter. Returns `None` if any rate is not known yet.
    pub(in crate::pages) fn per_second(&self, rate: impl Fn(&str, f64) -> Option<f64>) -> Option<CallCounts> {
        // Call `rate` for every counter before returning early, because each call also records a sample.
        let times: Vec<_> =
            self.buckets.iter().map(|(bound, count)| Some((*bound, rate(&bound.to_string(), *count)?))).collect();
        let made = rate("made", self.made);
        let seconds = rate("seconds", self.seconds);
        let times = times.into_iter().collect::<Option<_>>()?;
        Some(CallCounts { made: made?, seconds: seconds?, buckets: times, ..CallCounts::default() })
    }

    /// Returns the mean duration of a call in seconds, or `None` if there were no calls.
    pub(in crate::pages) fn mean(&self) -> Option<f64> {
        self.buckets.last().filter(|(_, all)| *all > 0.0).map(|(_, all)| self.seconds / all)
    }

    /// Returns the quantile `share` of the call durations in seconds, interpolated linearly within a bucket. Calls
    /// beyond the last finite bound count as that bound. Returns `None` if there were no calls.
    pub(in crate::pages) fn quantile(&self, share: f64) -> Option<f64> {
        let wanted = self.buckets.last().map(|(_, all)| all * share).filter(|wanted| *wanted > 0.0)?;
        let mut start = 0.0;
        let mut before = 0.0;
        for &(end, count) in &self.buckets {
            if count >= wanted {
                let part = (wanted - before) / (count - before);
                return Some(if end.is_finite() { start + (end - start) * part } else { start });
            }
            start = end;
            before = count;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_sums_all_codes() {
        let series = |code: &str, counts: [u32; 3]| {
            let labels = format!("namespace=\"default\",service=\"a\",code=\"{code}\"");
            let buckets = ["0.1", "0.5", "+Inf"].into_iter().zip(counts);
            let line = |(le, count)| format!("weft_calls_seconds_bucket{{le=\"{le}\",{labels}}} {count}\n");
            buckets.map(line).collect::<String>() + &format!("weft_calls_seconds_count{{{labels}}} {}\n", counts[2])
        };
        let page = series("OK", [50, 80, 80]) + &series("INTERNAL", [0, 10, 15]) + &series("CANCELLED", [0, 0, 5]);
        let calls = read(&page, "");
        let a = &calls["a"];
        assert_eq!(a.errors, BTreeMap::from([("INTERNAL".to_owned(), 15.0)]));
        assert_eq!((a.quantile(0.25), a.quantile(0.5), a.quantile(0.99)), (Some(0.05), Some(0.1), Some(0.5)));
        let between = a.quantile(0.7).expect("there are calls");
        assert!((between - 0.3).abs() < 1e-9, "{between}");
        assert_eq!(CallCounts::default().quantile(0.5), None);
        assert!(read(&page, "blue").is_empty());
    }
}
