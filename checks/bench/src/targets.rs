//! Performance targets, and the table that compares results with them.

use crate::figure::Figure;
use crate::table::number;

use Bound::{AtLeast, AtMost};

/// The target for one measure of one figure.
struct Target {
    /// The start and end of the figure's name. A peer's version can be between them.
    figure: (&'static str, &'static str),
    /// In a peer's figure, a measure that ends in `_ratio` is Weft's value divided by the peer's.
    measure: &'static str,
    bound: Bound,
}

#[derive(Clone, Copy)]
enum Bound {
    AtLeast(f64),
    AtMost(f64),
}

const fn target(start: &'static str, end: &'static str, measure: &'static str, bound: Bound) -> Target {
    Target { figure: (start, end), measure, bound }
}

const WITH_SYNC: &str = " with sync";
const RATE_RATIO: &str = "events_per_s_ratio";
const CPU_RATIO: &str = "proxy_cpu_s_per_million_ratio";

const TARGETS: &[Target] = &[
    target("one publish", "", "instructions", AtMost(380_000.0)),
    target("one publish", "", "polls", AtMost(40.0)),
    target("one publish", "", "allocations", AtMost(150.0)),
    // 1.2 bytes per byte of an event and replica.
    target("bulk, 1 KiB", "", "disk_bytes", AtMost(1.2 * 1_024.0 * 3.0)),
    target("one at a time, stream, NATS", WITH_SYNC, "p50_ms_ratio", AtMost(0.8)),
    target("single 128 B, 64 publishers in 8 clients, NATS", WITH_SYNC, RATE_RATIO, AtLeast(1.7)),
    target("single 128 B, 64 publishers in 64 clients, NATS", WITH_SYNC, RATE_RATIO, AtLeast(1.1)),
    target("bulk 1 KiB, 128 KiB, Kafka", WITH_SYNC, RATE_RATIO, AtLeast(1.6)),
    target("proxy 1 KiB, 64 connections, HAProxy", "", CPU_RATIO, AtMost(1.9)),
    target("unary 100 B, 64 in flight, HAProxy", "", CPU_RATIO, AtMost(1.4)),
    target("proxy 1 KiB, 64 connections, Weft, other node", "", "cpu_to_haproxy", AtMost(1.7)),
    target("unary 100 B, 64 in flight, Weft, other node", "", "cpu_to_haproxy", AtMost(1.2)),
    target("framed binary 100 B, 64 connections, Weft, session", "", "rate_to_haproxy", AtLeast(1.0)),
    target("framed binary 100 B, 64 connections, Weft, session", "", "cpu_to_haproxy", AtMost(1.2)),
    target("equal groups", WITH_SYNC, RATE_RATIO, AtLeast(1.5)),
    target("secured gRPC", "two Envoys", CPU_RATIO, AtMost(0.6)),
    target("secured HTTP/1.1", "two Envoys", CPU_RATIO, AtMost(0.9)),
    target("secured undeclared", "two Envoys", CPU_RATIO, AtMost(0.35)),
    target("secured", "two Envoys", "p50_us_ratio", AtMost(1.0)),
    target("secured", "idle agent", "private_mib", AtMost(8.0)),
    target("direct Redis, open", "two HAProxies", CPU_RATIO, AtMost(1.0)),
    target("direct Redis, open", "two HAProxies", "p50_us_ratio", AtMost(1.0)),
    target("direct PostgreSQL, open", "two HAProxies", CPU_RATIO, AtMost(1.0)),
    target("direct PostgreSQL, open", "two HAProxies", "p50_us_ratio", AtMost(1.0)),
    target("direct", "new connections, two HAProxies", "p50_us_ratio", AtMost(1.5)),
    target("direct", "idle agent", "private_mib", AtMost(8.0)),
    target("16 cores", "", "thread_percent", AtMost(8.0)),
    target("16 cores", "", "task_percent", AtMost(8.0)),
    target("16 cores", "", "cpu_ratio", AtMost(1.25)),
    target("kill", "", "p50_ms", AtMost(200.0)),
    target("keyed call over gRPC", "", "events_per_s", AtLeast(2_000.0)),
];

/// Measures in the order of [`print_measures`].
const MEASURES: [&str; 24] = [
    "events_per_s",
    "percent_of_grpc",
    "calls_per_s",
    "mb_per_s",
    "node_cpu_s_per_million",
    "node_system_cpu_s_per_million",
    "client_cpu_s_per_million",
    "proxy_cpu_s_per_million",
    "rate_to_haproxy",
    "cpu_to_haproxy",
    "added_p50_to_haproxy",
    "node_cpu_s_per_gb",
    "p50_us",
    "p50_ms",
    "p99_ms",
    "floor_ms",
    "behind_ms_max",
    "kib",
    "cpu_percent",
    "wake_ups_per_s",
    "resident_mib_max",
    "link_bytes_per_event",
    "us_per_kib",
    "ns",
];

/// Prints each figure's main measures, and then the targets. Tables go to stderr, because stdout is reserved for JSON.
pub(crate) fn print_measures(figures: &[Figure]) {
    eprintln!("| figure | measure | measured |\n|---|---|---|");
    for figure in figures {
        for (measure, measured) in MEASURES.iter().filter_map(|measure| Some((measure, figure.get(measure)?))) {
            eprintln!("| {} | {measure} | {} |", figure.name, number(measured));
        }
    }
    print(figures);
}

/// Compares the figures that have a target with it.
pub(crate) fn print(figures: &[Figure]) {
    let rows = rows(figures);
    if !rows.is_empty() {
        eprintln!("\n| figure | measure | measured | target | |\n|---|---|---|---|---|\n{}", rows.join("\n"));
    }
}

fn rows(figures: &[Figure]) -> Vec<String> {
    figures.iter().flat_map(|figure| TARGETS.iter().filter_map(move |target| target.row(figure))).collect()
}

impl Target {
    fn row(&self, figure: &Figure) -> Option<String> {
        figure.name.strip_prefix(self.figure.0)?.strip_suffix(self.figure.1)?;
        let measured = figure.get(self.measure)?;
        let (words, value, is_met) = match self.bound {
            AtLeast(value) => ("at least", value, measured >= value),
            AtMost(value) => ("at most", value, measured <= value),
        };
        let result = if is_met { "met" } else { "missed" };
        Some(format!(
            "| {} | {} | {} | {words} {} | {result} |",
            figure.name,
            self.measure,
            number(measured),
            number(value)
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figure(name: &str, measure: &str, value: f64) -> Figure {
        let mut figure = Figure::new(name);
        figure.set(measure, value);
        figure
    }

    #[test]
    fn compares_only_figures_that_have_a_target() {
        let figures = [
            figure("bulk 1 KiB, 128 KiB, Kafka with sync", RATE_RATIO, 1.7),
            figure("bulk 1 KiB, 128 KiB, Kafka without sync", RATE_RATIO, 0.5),
            figure("one at a time, stream, NATS 2.15 with sync", "p50_ms_ratio", 0.9),
            figure("kill", "kills", 3.0),
        ];
        assert_eq!(
            rows(&figures),
            [
                "| bulk 1 KiB, 128 KiB, Kafka with sync | events_per_s_ratio | 1.70 | at least 1.60 | met |",
                "| one at a time, stream, NATS 2.15 with sync | p50_ms_ratio | 0.90 | at most 0.80 | missed |",
            ]
        );
        assert_eq!(number(12_345.6), "12,346");
    }
}
