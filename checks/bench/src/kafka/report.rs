//! Reduces the rounds to medians, and compares them with the targets.

use std::collections::BTreeMap;

use super::{Operation, System};
use crate::events::size;
use crate::figure::Figure;
use crate::table;

/// Weft's minimum throughput, as a multiple of another system's.
const RATIO_TARGETS: [(Operation, System, f64); 4] = [
    (Operation::Produce, System::KafkaFsync, 1.5),
    (Operation::Produce, System::Kafka, 1.0),
    (Operation::Fetch, System::Kafka, 1.0),
    (Operation::Transact, System::KafkaFsync, 1.0),
];
/// Weft's maximum time from the kill of a leader to the next acknowledgement.
const FAILOVER_TARGET_MS: f64 = 1_000.0;

const COLUMNS: [(&str, &str); 6] = [
    ("records/s", "records_per_s"),
    ("servers' CPU s per million", "server_cpu_s_per_million"),
    ("Weft's ratio", "weft_ratio"),
    ("median ms", "p50_ms"),
    ("maximum ms", "max_ms"),
    ("target", "target"),
];

/// One run of a performance tool.
#[derive(Clone, Copy)]
pub(super) struct Sample {
    pub(super) records_per_s: f64,
    pub(super) server_cpu_s_per_million: f64,
}

/// All measurements, in the order of the rounds.
#[derive(Default)]
pub(super) struct Measurements {
    /// By operation, record size and system.
    pub(super) samples: BTreeMap<(Operation, usize, System), Vec<Sample>>,
    pub(super) failovers_ms: BTreeMap<System, Vec<f64>>,
}

impl Measurements {
    /// Prints a line of JSON for each figure to stdout, and a table to stderr.
    pub(super) fn print(&self) {
        let figures = self.figures();
        figures.iter().for_each(|figure| println!("{}", figure.to_json()));
        eprintln!();
        table::print_with(&figures, &COLUMNS, |figure, measure| {
            let value = table::number(figure.get(measure)?);
            Some(match measure {
                "target" if figure.get("target_met") == Some(1.0) => format!("{value}, met"),
                "target" => format!("{value}, missed"),
                _ => value,
            })
        });
        eprintln!(
            "\nValues are medians. Weft's ratio is the median of its throughput divided by the row's in the same round."
        );
    }

    fn figures(&self) -> Vec<Figure> {
        let mut figures = Vec::new();
        for (&(operation, record_bytes, system), samples) in &self.samples {
            let mut figure = Figure::new(format!("{} {}, {}", operation.name(), size(record_bytes), system.name()));
            figure.set("records_per_s", median(samples.iter().map(|sample| sample.records_per_s)).round());
            figure.set("server_cpu_s_per_million", median(samples.iter().map(|it| it.server_cpu_s_per_million)));
            let target = RATIO_TARGETS.iter().find(|target| (target.0, target.1) == (operation, system));
            if let Some((_, _, target)) = target
                && let Some(weft) = self.samples.get(&(operation, record_bytes, System::Weft))
            {
                let ratio =
                    median(weft.iter().zip(samples).map(|(weft, peer)| weft.records_per_s / peer.records_per_s));
                figure.set("weft_ratio", ratio);
                figure.set("target", *target);
                figure.count("target_met", u64::from(ratio >= *target));
            }
            figures.push(figure);
        }
        for (system, times_ms) in &self.failovers_ms {
            let mut figure = Figure::new(format!("failover, {}", system.name()));
            let max_ms = times_ms.iter().copied().fold(0.0, f64::max);
            figure.set("p50_ms", median(times_ms.iter().copied()));
            figure.set("max_ms", max_ms);
            if *system == System::Weft {
                figure.set("target", FAILOVER_TARGET_MS);
                figure.count("target_met", u64::from(max_ms <= FAILOVER_TARGET_MS));
            }
            figures.push(figure);
        }
        figures
    }
}

/// Returns NaN if there are no values.
fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    match values.len() {
        0 => f64::NAN,
        count => (values[(count - 1) / 2] + values[count / 2]) / 2.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_compare_runs_of_the_same_round() {
        let mut measurements = Measurements::default();
        let sample = |records_per_s| Sample { records_per_s, server_cpu_s_per_million: 1.0 };
        for (system, rates) in [(System::Weft, [30.0, 14.0, 60.0]), (System::KafkaFsync, [10.0, 20.0, 50.0])] {
            measurements.samples.insert((Operation::Produce, 128, system), rates.map(sample).to_vec());
        }
        let figures = measurements.figures();
        assert_eq!(figures[1].name, "produce 128 B, Kafka with fsync");
        assert_eq!(figures[1].get("weft_ratio"), Some(1.2));
        assert_eq!(figures[1].get("target_met"), Some(0.0));
    }
}
