//! Performance targets, and the table that compares results with them.

use crate::figure::Figure;
use crate::table::number;

/// The target for one measure of one figure.
struct Target {
    figure: &'static str,
    measure: &'static str,
    value: f64,
    /// The best result among NATS 2.15, Kafka 4.1, etcd 3.4, nginx 1.22, HAProxy 2.6 and Envoy 1.40, with three
    /// replicas on a two-core machine that also ran the client. `bench peers` measures them on the current machine.
    peer: &'static str,
}

const fn target(figure: &'static str, measure: &'static str, value: f64, peer: &'static str) -> Target {
    Target { figure, measure, value, peer }
}

const RATE: &str = "events_per_s";
const CPU: &str = "node_cpu_s_per_million";
const CALLS: &str = "calls_per_s";
const PROXY_CPU: &str = "proxy_cpu_s_per_million";

/// Measures where higher is better. For all others, lower is better.
const MORE_IS_BETTER: [&str; 4] = [RATE, CALLS, "mb_per_s", "percent_of_grpc"];

const TARGETS: &[Target] = &[
    target("bulk 128 B, 128 KiB", RATE, 1_200_000.0, "Kafka 500,000; 316,000 with sync"),
    target("bulk 128 B, 128 KiB", CPU, 1.0, "Kafka 1.8; 3.4 with sync"),
    target("bulk 1 KiB, 128 KiB", RATE, 250_000.0, "Kafka 94,500; 58,000 with sync"),
    target("bulk 1 KiB, 128 KiB", CPU, 5.0, "Kafka 10.8; 21.7 with sync"),
    target("single 128 B, 1 publisher", RATE, 300_000.0, "NATS 192,000; 104,000 with sync"),
    target("single 128 B, 1 publisher", CPU, 3.5, "NATS 7.3; 13.5 with sync"),
    target("single 128 B, 64 publishers in 8 clients", RATE, 200_000.0, "NATS 150,000; 143,000 with sync"),
    target("single 128 B, 64 publishers in 8 clients", CPU, 6.0, "NATS 6.7; 9.7 with sync"),
    target("single 1 KiB, 1 publisher", RATE, 130_000.0, "NATS 120,000; 62,000 with sync"),
    target("single 16 KiB, 1 publisher", RATE, 25_000.0, "NATS 10,700; 9,100 with sync"),
    target("one at a time, unary", "p50_ms", 0.45, "NATS 0.20; 0.62 with sync"),
    target("one at a time, unary", "p99_ms", 0.9, "NATS 0.48; 0.97 with sync"),
    target("one at a time, unary", CPU, 350.0, "NATS 280; 680 with sync"),
    target("one at a time, stream", "p50_ms", 0.45, "NATS 0.20; 0.62 with sync"),
    target("one at a time, stream", "p99_ms", 0.9, "NATS 0.48; 0.97 with sync"),
    target("one at a time, stream", CPU, 350.0, "NATS 280; 680 with sync"),
    target("end to end at 5,000/s", "p50_ms", 1.0, "NATS 0.37; 2.5 with sync"),
    target("end to end at 5,000/s", "p99_ms", 3.0, "NATS 1.55; 5.8 with sync"),
    target("end to end at 5,000/s", CPU, 60.0, ""),
    target("consume, bulk", RATE, 4_100_000.0, "Kafka 1,300,000"),
    target("consume, bulk", CPU, 0.34, "Kafka 0.34"),
    target("consume, ack per event", RATE, 718_000.0, "Kafka 70,000; NATS 62,000"),
    target("idle, per node", "cpu_percent", 0.5, "NATS 0.4"),
    target("idle, per node", "wake_ups_per_s", 20.0, ""),
    target("idle, per node", "resident_mib_max", 25.0, "NATS 20"),
    target("kill", "p50_ms", 110.0, "etcd 1,300; NATS 5,200; Kafka 9,500"),
    target("kill", "p99_ms", 235.0, ""),
    target("unary 100 B, 64 in flight, Weft, one hop", CALLS, 46_000.0, "HAProxy 44,300"),
    target("unary 100 B, 64 in flight, Weft, one hop", PROXY_CPU, 13.0, "HAProxy 13.4"),
    target("unary 100 B, 64 in flight, Weft, two hops", CALLS, 30_000.0, "two Envoys 7,700"),
    target("unary 100 B, 64 in flight, Weft, two hops", PROXY_CPU, 35.0, "two Envoys 122"),
    target("keyed call over gRPC", RATE, 2_000.0, ""),
    target("one call at a time, Weft, one hop", "p50_us", 120.0, "nginx 120"),
    target("one call at a time, Weft, two hops", "p50_us", 220.0, "two Envoys 797"),
    target("2,000 calls/s, Weft, one hop", PROXY_CPU, 50.0, "nginx 50"),
    target("64 streams, Weft, one hop", CALLS, 115_000.0, "HAProxy 103,000"),
    target("unary 64 KiB, 16 in flight, Weft, one hop", CALLS, 9_000.0, "nginx 7,600"),
    target("unary 64 KiB, 16 in flight, Weft, two hops", CALLS, 6_000.0, ""),
    target("handler, in batches", RATE, 60_000.0, ""),
    target("handler, in batches", CPU, 15.0, ""),
    target("request and reply", "p50_ms", 0.6, ""),
    target("request, durable", "p50_ms", 1.5, ""),
    target("delayed, 10,000 waiting", "p99_ms", 20.0, ""),
    target("publish over HTTP, batches of 100", "percent_of_grpc", 50.0, ""),
    target("observe by SSE, 1,000 clients at 1,000/s", "behind_ms_max", 1000.0, ""),
    target("console, first page", "p99_ms", 50.0, ""),
    target("console, first page", "kib", 100.0, ""),
    target("upload", "mb_per_s", 200.0, ""),
    target("proxy 1 KiB, 64 connections, Weft, one hop", "cpu_to_haproxy", 1.3, "HAProxy 1"),
    target("framed binary 100 B, 1 connection, Weft, one hop", "added_p50_to_haproxy", 1.2, "HAProxy 1"),
    target("framed binary 100 B, 64 connections, Weft, one hop", "cpu_to_haproxy", 1.3, "HAProxy 1"),
    target("framed binary 100 B, 64 connections, Weft, two hops", PROXY_CPU, 60.0, ""),
    target("detection and head, framed binary", "ns", 50.0, ""),
    target("detection and head, unframed compact", "ns", 150.0, ""),
];

/// Peer results for measures that have no target.
const PEERS: [(&str, &str, &str); 7] = [
    ("bulk 128 B, 16 KiB", RATE, "Kafka 284,000; 123,000 with sync"),
    ("bulk 128 B, 16 KiB", CPU, "Kafka 3.6; 8.9 with sync"),
    ("bulk 1 KiB, 16 KiB", RATE, "Kafka 50,000; 17,000 with sync"),
    ("bulk 1 KiB, 16 KiB", CPU, "Kafka 26; 67 with sync"),
    ("bulk 16 KiB, 128 KiB", RATE, "Kafka 4,200 with sync"),
    ("bulk 16 KiB, 128 KiB", CPU, "Kafka 259 with sync"),
    ("single 1 KiB, 1 publisher", CPU, "NATS 23; 38 with sync"),
];

/// Measures in the order of the table.
const MEASURES: [&str; 23] = [
    RATE,
    "percent_of_grpc",
    CALLS,
    "mb_per_s",
    CPU,
    "node_system_cpu_s_per_million",
    "client_cpu_s_per_million",
    PROXY_CPU,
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

/// Prints the table to stderr, because stdout is reserved for JSON. A ratio above 1 beats the target.
pub(crate) fn print(figures: &[Figure]) {
    print_where(figures, |_, _| true);
}

/// Like [`print()`], but prints only the rows that have a target.
pub(crate) fn print_with_targets(figures: &[Figure]) {
    print_where(figures, |figure, measure| {
        TARGETS.iter().any(|target| target.figure == figure && target.measure == measure)
    });
}

fn print_where(figures: &[Figure], is_wanted: impl Fn(&str, &str) -> bool) {
    eprintln!("| figure | measure | measured | target | ratio | best peer |");
    eprintln!("|---|---|---|---|---|---|");
    for figure in figures {
        for measure in MEASURES {
            if let Some(measured) = figure.get(measure).filter(|_| is_wanted(&figure.name, measure)) {
                eprintln!("{}", row(&figure.name, measure, measured));
            }
        }
    }
}

fn row(figure: &str, measure: &str, measured: f64) -> String {
    let target = TARGETS.iter().find(|target| target.figure == figure && target.measure == measure);
    let peer = PEERS.iter().find(|peer| peer.0 == figure && peer.1 == measure).map_or("", |peer| peer.2);
    let (target_text, ratio, peer) = match target {
        Some(target) => (number(target.value), format!("{:.2}", ratio(measure, measured, target.value)), target.peer),
        None => (String::new(), String::new(), peer),
    };
    format!("| {figure} | {measure} | {} | {target_text} | {ratio} | {peer} |", number(measured))
}

/// Returns a ratio that is above 1 if the result beats the target.
fn ratio(measure: &str, measured: f64, target: f64) -> f64 {
    if MORE_IS_BETTER.contains(&measure) { measured / target } else { target / measured.max(f64::MIN_POSITIVE) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_above_one_beats_target() {
        assert_eq!(
            row("bulk 128 B, 128 KiB", RATE, 2_400_000.0),
            "| bulk 128 B, 128 KiB | events_per_s | 2,400,000 | 1,200,000 | 2.00 | Kafka 500,000; 316,000 with sync |"
        );
        assert!(row("bulk 128 B, 128 KiB", CPU, 4.0).contains("| 4.00 | 1.00 | 0.25 |"));
        assert!(row("64 streams, Weft, one hop", CALLS, 57_500.0).contains("| 115,000 | 0.50 |"));
        assert!(
            TARGETS.iter().all(|it| MEASURES.contains(&it.measure)),
            "a target's measure is missing from the table"
        );
        assert!(row("upload", "mb_per_s", 100.0).contains("| 200 | 0.50 |"));
        assert_eq!(row("kill", "kills", 3.0), "| kill | kills | 3.00 |  |  |  |");
        assert_eq!(number(12_345.6), "12,346");
    }
}
