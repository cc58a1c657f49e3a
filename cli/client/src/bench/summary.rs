//! A benchmark's results, as text and as JSON.

use std::time::Duration;

use serde_json::{Map, Value, json};
use weft_cli_base::output::plural;
use weft_load::Histogram;

const PERCENTILES: [(&str, f64); 5] = [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p99.9", 0.999), ("max", 1.0)];

/// What a benchmark measures.
#[derive(Clone, Copy)]
pub(super) struct Workload {
    /// The subcommand.
    pub(super) name: &'static str,
    /// "event" or "call".
    pub(super) unit: &'static str,
    /// The size of an event's data, or of a request message.
    pub(super) size_bytes: usize,
}

pub(super) struct Summary {
    pub(super) workload: Workload,
    pub(super) succeeded: u64,
    pub(super) per_second: f64,
    pub(super) elapsed: Duration,
    /// The latencies in microseconds, if the benchmark measures them.
    pub(super) micros: Option<Histogram<u64>>,
    pub(super) failed: u64,
    /// The requests that were due at a fixed rate, and never started.
    pub(super) unsent: u64,
}

impl Summary {
    /// Formats a number of the workload's events or calls.
    pub(super) fn count(&self, count: u64) -> String {
        plural(count, self.workload.unit)
    }

    fn latencies_ms(&self) -> Option<[(&'static str, f64); 5]> {
        let micros = self.micros.as_ref().filter(|micros| !micros.is_empty())?;
        Some(PERCENTILES.map(|(name, quantile)| (name, micros.value_at_quantile(quantile) as f64 / 1e3)))
    }

    pub(super) fn json(&self) -> Value {
        let latencies = self.latencies_ms().map(|all| all.map(|(name, ms)| (name.replace('.', ""), json!(ms))));
        json!({
            "benchmark": self.workload.name,
            "size_bytes": self.workload.size_bytes,
            "seconds": self.elapsed.as_secs_f64(),
            "succeeded": self.succeeded,
            "failed": self.failed,
            "unsent": self.unsent,
            "per_second": self.per_second,
            "bytes_per_second": self.per_second * self.workload.size_bytes as f64,
            "latency_ms": latencies.map(Map::from_iter),
        })
    }

    pub(super) fn lines(&self) -> Vec<String> {
        let Workload { name, unit, size_bytes } = self.workload;
        let rate = self.per_second;
        let decimals = if rate < 10.0 { 2 } else { 0 };
        let mut lines = vec![
            format!("{name}: {} of {size_bytes} B in {:.1} s", self.count(self.succeeded), self.elapsed.as_secs_f64()),
            format!("rate     {rate:.decimals$} {unit}s/s, {:.2} MB/s", rate * size_bytes as f64 / 1e6),
        ];
        if let Some(latencies) = self.latencies_ms() {
            lines.push(format!("latency  {}", latencies.map(|(name, ms)| format!("{name} {ms:.2} ms")).join(", ")));
        }
        if self.failed > 0 {
            lines.push(format!("failed   {}", self.count(self.failed)));
        }
        // The last requests of any run can miss its end.
        if self.unsent > self.succeeded / 100 {
            let cause = "the cluster, this host or --concurrency does not allow this --rate";
            lines.push(format!("unsent   {}: {cause}", self.count(self.unsent)));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(latencies_us: impl IntoIterator<Item = u64>, elapsed: Duration) -> Summary {
        let mut micros = weft_load::micros();
        latencies_us.into_iter().for_each(|latency| micros.saturating_record(latency));
        let workload = Workload { name: "publish", unit: "event", size_bytes: 1_000 };
        Summary {
            workload,
            succeeded: micros.len(),
            per_second: 50.0,
            elapsed,
            micros: Some(micros),
            failed: 1,
            unsent: 50,
        }
    }

    #[test]
    fn shows_rates_percentiles_and_what_went_wrong() {
        let summary = summary((1..=100).map(|step| step * 10), Duration::from_secs(2));
        assert_eq!(
            summary.lines(),
            [
                "publish: 100 events of 1000 B in 2.0 s",
                "rate     50 events/s, 0.05 MB/s",
                "latency  p50 0.50 ms, p90 0.90 ms, p99 0.99 ms, p99.9 1.00 ms, max 1.00 ms",
                "failed   1 event",
                "unsent   50 events: the cluster, this host or --concurrency does not allow this --rate",
            ]
        );
        assert_eq!(summary.json()["latency_ms"], json!({"p50": 0.5, "p90": 0.9, "p99": 0.99, "p999": 1.0, "max": 1.0}));
    }

    #[test]
    fn a_run_that_ends_during_the_warm_up_has_no_latency() {
        let json = summary([], Duration::ZERO).json();
        assert_eq!(json["latency_ms"], Value::Null);
    }
}
