//! Benchmark results, and the measurement of CPU cost.

use std::time::Instant;

use anyhow::Result;
use hdrhistogram::Histogram;
use serde_json::{Map, Value, json};
use weft_e2e::cluster::Cluster;
pub(crate) use weft_load::micros;

use crate::process::Cpu;

/// A named benchmark result, with a value for each measure.
pub(crate) struct Figure {
    /// The name in tables and for `--only`, such as `bulk 128 B, 128 KiB`.
    pub(crate) name: String,
    values: Map<String, Value>,
}

impl Figure {
    pub(crate) fn new(name: impl Into<String>) -> Figure {
        Figure { name: name.into(), values: Map::new() }
    }

    /// Returns this figure under another name.
    pub(crate) fn named(self, name: &str) -> Figure {
        Figure { name: name.to_owned(), ..self }
    }

    /// Returns the median of each measure, or `None` without figures.
    pub(crate) fn median(name: &str, figures: &[&Figure]) -> Option<Figure> {
        let number = |value: &Value| value.as_f64().unwrap_or_default();
        let median = |measure: &str| {
            let mut values: Vec<&Value> = figures.iter().filter_map(|figure| figure.values.get(measure)).collect();
            values.sort_by(|one, other| number(one).total_cmp(&number(other)));
            (measure.to_owned(), values[values.len() / 2].clone())
        };
        Some(Figure { name: name.to_owned(), values: figures.first()?.measures().map(median).collect() })
    }

    /// Adds a value, to three decimals.
    pub(crate) fn set(&mut self, measure: &str, value: f64) {
        self.values.insert(measure.to_owned(), json!((value * 1000.0).round() / 1000.0));
    }

    /// Adds a whole number.
    pub(crate) fn count(&mut self, measure: &str, count: u64) {
        self.values.insert(measure.to_owned(), json!(count));
    }

    /// Adds p50 and p99 in milliseconds, from a histogram of microseconds.
    pub(crate) fn percentiles(&mut self, micros: &Histogram<u64>) {
        for (measure, quantile) in [("p50_ms", 0.5), ("p99_ms", 0.99)] {
            self.set(measure, micros.value_at_quantile(quantile) as f64 / 1000.0);
        }
    }

    pub(crate) fn get(&self, measure: &str) -> Option<f64> {
        self.values.get(measure).and_then(Value::as_f64)
    }

    /// Returns the names of all measures.
    pub(crate) fn measures(&self) -> impl Iterator<Item = &str> {
        self.values.keys().map(String::as_str)
    }

    pub(crate) fn to_json(&self) -> Value {
        let mut line = Map::from_iter([("figure".to_owned(), json!(self.name))]);
        line.extend(self.values.clone());
        Value::Object(line)
    }
}

impl From<Figure> for Vec<Figure> {
    fn from(figure: Figure) -> Vec<Figure> {
        vec![figure]
    }
}

/// Measures the wall time of an interval, and the CPU time that the servers and this process use during it.
pub(crate) struct CostMeter {
    nodes: Vec<u32>,
    nodes_cpu: Cpu,
    client_cpu: Cpu,
    started: Instant,
}

impl CostMeter {
    pub(crate) fn begin(cluster: &Cluster) -> Result<CostMeter> {
        CostMeter::of(cluster.pids())
    }

    /// Starts measuring arbitrary server processes.
    pub(crate) fn of(nodes: Vec<u32>) -> Result<CostMeter> {
        let nodes_cpu = Cpu::of(&nodes)?;
        let client_cpu = Cpu::of(&[std::process::id()])?;
        Ok(CostMeter { nodes, nodes_cpu, client_cpu, started: Instant::now() })
    }

    pub(crate) fn end(self) -> Result<Cost> {
        let seconds = self.started.elapsed().as_secs_f64();
        let nodes_cpu = Cpu::of(&self.nodes)?.since(&self.nodes_cpu);
        let client_cpu = Cpu::of(&[std::process::id()])?.since(&self.client_cpu);
        Ok(Cost { seconds, nodes_cpu, client_cpu })
    }
}

/// The wall time and CPU time of a measured interval.
pub(crate) struct Cost {
    seconds: f64,
    nodes_cpu: Cpu,
    client_cpu: Cpu,
}

impl Cost {
    /// Adds the rate of `events`, and the CPU seconds per million of them.
    pub(crate) fn of(&self, events: u64, figure: &mut Figure) {
        self.of_servers(events, figure);
        figure.set("client_cpu_s_per_million", self.client_cpu.total() / (events.max(1) as f64 / 1e6));
    }

    /// Like [`Cost::of`], but omits the client's CPU time. Use it when the client is another process.
    pub(crate) fn of_servers(&self, events: u64, figure: &mut Figure) {
        let millions = events.max(1) as f64 / 1e6;
        figure.count("events", events);
        figure.set("events_per_s", (events as f64 / self.seconds).round());
        figure.set("node_cpu_s_per_million", self.nodes_cpu.total() / millions);
        // System time depends mostly on the machine: on the cost of page faults, fsyncs and wake-ups.
        figure.set("node_system_cpu_s_per_million", self.nodes_cpu.system / millions);
    }

    /// Adds the megabytes per second, and the CPU seconds per gigabyte.
    pub(crate) fn of_bytes(&self, bytes: u64, figure: &mut Figure) {
        figure.count("bytes", bytes);
        figure.set("mb_per_s", bytes as f64 / 1e6 / self.seconds);
        figure.set("node_cpu_s_per_gb", self.nodes_cpu.total() / (bytes.max(1) as f64 / 1e9));
    }
}
