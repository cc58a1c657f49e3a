//! Compares systems that were measured in alternating rounds. A ratio is taken within each round, because the machine's speed varies
//! more between rounds than within one.

use anyhow::Result;

use crate::figure::Figure;

/// The measures that get a ratio.
const COMPARED: [&str; 11] = [
    "events_per_s",
    "calls_per_s",
    "node_cpu_s_per_million",
    "proxy_cpu_s_per_million",
    "p50_ms",
    "p99_ms",
    "p50_us",
    "p99_us",
    "cpu_percent",
    "wake_ups_per_s",
    "resident_mib_max",
];

/// One system's results for one workload.
pub(crate) struct Rounds {
    /// The workload and the system.
    name: String,
    /// `None` for a round that failed.
    figures: Vec<Option<Figure>>,
}

/// Weft's value divided by a peer's.
#[derive(Debug, PartialEq)]
pub(crate) struct Ratio {
    pub(crate) median: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
}

impl Rounds {
    pub(crate) fn new(workload: &str, system: &str) -> Rounds {
        Rounds { name: format!("{workload}, {system}"), figures: Vec::new() }
    }

    /// Adds a round, or reports its failure on stderr.
    pub(crate) fn push(&mut self, round: Result<Figure>) {
        self.figures.push(round.inspect_err(|error| eprintln!("a round of {} failed: {error:#}", self.name)).ok());
    }

    /// Returns the medians, with the ratios of `weft` to them. Returns `None` if every round failed.
    pub(crate) fn summary(&self, weft: Option<&Rounds>) -> Option<Figure> {
        let mut figure = Figure::median(&self.name, &Vec::from_iter(self.figures.iter().flatten()))?;
        for measure in COMPARED {
            if let Some(ratio) = weft.and_then(|weft| weft.ratio_to(self, measure)) {
                figure.set(&format!("{measure}_ratio"), ratio.median);
                figure.set(&format!("{measure}_ratio_min"), ratio.min);
                figure.set(&format!("{measure}_ratio_max"), ratio.max);
            }
        }
        Some(figure)
    }

    fn ratio_to(&self, peer: &Rounds, measure: &str) -> Option<Ratio> {
        let value = |round: &Option<Figure>| round.as_ref()?.get(measure);
        let ratio = |(weft, peer)| Some(value(weft)? / value(peer).filter(|peer| *peer > 0.0)?);
        let ratios: Vec<f64> = self.figures.iter().zip(&peer.figures).filter_map(ratio).collect();
        let min = ratios.iter().copied().reduce(f64::min)?;
        let max = ratios.iter().copied().reduce(f64::max)?;
        Some(Ratio { median: median(ratios), min, max })
    }
}

impl Ratio {
    /// Reads a ratio from a [summary](Rounds::summary).
    pub(crate) fn of(figure: &Figure, measure: &str) -> Option<Ratio> {
        let value = |suffix: &str| figure.get(&format!("{measure}_ratio{suffix}"));
        Some(Ratio { median: value("")?, min: value("_min")?, max: value("_max")? })
    }
}

/// Returns the median, or the upper of the two middle values.
///
/// # Panics
/// If there are no values.
pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

#[cfg(test)]
mod tests {
    use anyhow::Context;

    use super::*;

    fn rounds(system: &str, rates: &[Option<f64>]) -> Rounds {
        let mut rounds = Rounds::new("load", system);
        for rate in rates {
            rounds.push(rate.context("no response").map(|rate| {
                let mut figure = Figure::new("round");
                figure.set("events_per_s", rate);
                figure
            }));
        }
        rounds
    }

    #[test]
    fn ratios_pair_the_rounds_that_both_systems_finished() {
        let weft = rounds("Weft", &[Some(100.0), Some(900.0), None, Some(400.0), Some(50.0)]);
        let peer = rounds("NATS", &[Some(200.0), Some(300.0), Some(1.0), Some(200.0), None]);
        let summary = peer.summary(Some(&weft)).expect("some rounds finished");
        assert_eq!((summary.name.as_str(), summary.get("events_per_s")), ("load, NATS", Some(200.0)));
        assert_eq!(Ratio::of(&summary, "events_per_s"), Some(Ratio { median: 2.0, min: 0.5, max: 3.0 }));
        assert_eq!(Ratio::of(&summary, "p50_ms"), None);
        assert!(rounds("NATS", &[None]).summary(Some(&weft)).is_none());
    }
}
