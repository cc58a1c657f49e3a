//! Build time per crate, from the report of `cargo --timings`.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;

use crate::commands::target_directory;

/// The number of crates to print.
const SLOWEST: usize = 10;

/// Prints the duration of the last build and its slowest crates. The number of compiled crates shows whether the build
/// was cold.
pub(super) fn print(took: Duration) {
    let path = target_directory().join("cargo-timings/cargo-timing.html");
    // The report's format is not stable, so a parse failure must not fail the release.
    let Some(crates) = std::fs::read_to_string(&path).ok().and_then(|page| compiled(&page)) else {
        return println!("the build took {} s; see {} for details", took.as_secs(), path.display());
    };
    println!("the build took {} s and compiled {} crates", took.as_secs(), crates.len());
    for (name, seconds) in crates.iter().take(SLOWEST) {
        println!("{seconds:>9.1} s   {name}");
    }
}

/// The compiled crates, slowest first, each with its time in seconds including its build script.
fn compiled(page: &str) -> Option<Vec<(String, f64)>> {
    let (_, rest) = page.split_once("const UNIT_DATA = ")?;
    let units: Vec<Value> = serde_json::Deserializer::from_str(rest).into_iter().next()?.ok()?;
    let mut seconds: BTreeMap<String, f64> = BTreeMap::new();
    for unit in units {
        *seconds.entry(unit["name"].as_str()?.to_owned()).or_default() += unit["duration"].as_f64()?;
    }
    let mut crates: Vec<(String, f64)> = seconds.into_iter().filter(|(_, seconds)| *seconds > 0.0).collect();
    crates.sort_by(|(_, one), (_, other)| other.total_cmp(one));
    Some(crates)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sorts_crates_by_time_including_build_scripts() {
        let page = r#"<script>const UNIT_DATA = [{"name": "h2", "duration": 3.0}, {"name": "ring", "duration": 2.5},
            {"name": "fresh", "duration": 0.0}, {"name": "ring", "duration": 1.0}];
            const CONCURRENCY_DATA = [];</script>"#;
        assert_eq!(compiled(page), Some(vec![("ring".to_owned(), 3.5), ("h2".to_owned(), 3.0)]));
        assert_eq!(compiled("<html>"), None);
    }
}
