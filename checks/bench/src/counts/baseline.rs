//! The recorded counts, and their comparison with a run.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

use super::MEASURES;
use crate::figure::Figure;
use crate::table::number;

pub(super) const HOW_TO_BLESS: &str = "record one with `cargo xtask bench counts --bless`";

/// The counts of an earlier run, and the conditions under which they hold.
pub(super) struct Baseline(Value);

impl Baseline {
    pub(super) fn new(conditions: Value, figures: &[Figure]) -> Baseline {
        Baseline(json!({"holds_for": conditions, "counts": Vec::from_iter(figures.iter().map(Figure::to_json))}))
    }

    /// # Errors
    /// Fails if there is no baseline at `path`.
    pub(super) fn read(path: &Path) -> Result<Baseline> {
        match fs::read_to_string(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                bail!("there is no baseline in {}, so nothing can be checked; {HOW_TO_BLESS}", path.display())
            }
            text => Ok(Baseline(serde_json::from_str(&text?).with_context(|| format!("read {}", path.display()))?)),
        }
    }

    pub(super) fn write(&self, path: &Path) -> Result<()> {
        fs::write(path, format!("{:#}\n", self.0)).with_context(|| format!("write {}", path.display()))
    }

    /// Describes the conditions that differ from `here`.
    pub(super) fn differences(&self, here: &Value) -> Vec<String> {
        let recorded = &self.0["holds_for"];
        let differing =
            here.as_object().into_iter().flatten().filter(|(name, value)| recorded[name.as_str()] != **value);
        differing.map(|(name, value)| format!("{name} is {value}, not {}", recorded[name.as_str()])).collect()
    }

    pub(super) fn get(&self, figure: &Figure, measure: &str) -> Option<f64> {
        self.0["counts"].as_array()?.iter().find(|line| line["figure"] == figure.name.as_str())?[measure].as_f64()
    }

    /// Returns a message for each count that exceeds its tolerance or has no baseline.
    pub(super) fn regressions(&self, figures: &[Figure]) -> Vec<String> {
        let mut messages = Vec::new();
        for figure in figures {
            // With many publishers, scheduling decides how many batches share a replication round.
            let factor: f64 = if figure.name.starts_with("many") { 4.0 } else { 1.0 };
            for (heading, measure, tolerance) in MEASURES {
                match figure.get(measure).zip(self.get(figure, measure)) {
                    None => messages.push(format!("{} has no baseline for {heading}", figure.name)),
                    Some((count, before)) if count > before * (1.0 + factor * tolerance.share) + tolerance.absolute => {
                        messages.push(format!(
                            "{} takes {} {heading}, up from {}",
                            figure.name,
                            number(count),
                            number(before)
                        ));
                    }
                    Some(_) => {}
                }
            }
        }
        messages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figure(name: &str, instructions: f64) -> Figure {
        let mut figure = Figure::new(name);
        MEASURES.iter().for_each(|(_, measure, _)| figure.set(measure, 10.0));
        figure.set("instructions", instructions);
        figure
    }

    #[test]
    fn fails_above_the_tolerance_and_without_a_baseline() {
        let baseline = Baseline::new(json!({"rustc": "1.95"}), &[figure("bulk", 1_000.0)]);
        assert!(baseline.regressions(&[figure("bulk", 1_040.0), figure("bulk", 1.0)]).is_empty());
        assert_eq!(baseline.regressions(&[figure("bulk", 1_060.0)]), ["bulk takes 1,060 instructions, up from 1,000"]);
        assert_eq!(baseline.regressions(&[figure("call", 1.0)]).len(), MEASURES.len());
        assert_eq!(baseline.differences(&json!({"rustc": "1.96"})), [r#"rustc is "1.96", not "1.95""#]);

        let directory = tempfile::tempdir().expect("a directory");
        let missing = Baseline::read(&directory.path().join("counts.json")).err().expect("there is no file");
        assert!(missing.to_string().contains("there is no baseline"), "{missing}");
    }
}
