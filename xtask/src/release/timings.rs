//! Where the time of a build went, from the report that `cargo --timings` leaves.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;

use crate::commands::target_directory;

/// How many crates are named.
const SLOWEST: usize = 10;

/// Says how long the last build `took`, and which crates took longest. It was a cold one if it compiled all of them.
pub(super) fn print(took: Duration) {
    let path = target_directory().join("cargo-timings/cargo-timing.html");
    // Cargo promises nothing of that page, and a release does not depend on it.
    let Some(crates) = std::fs::read_to_string(&path).ok().and_then(|page| compiled(&page)) else {
        return println!("the build took {} s; {} says what for", took.as_secs(), path.display());
    };
    println!("the build took {} s and compiled {} crates", took.as_secs(), crates.len());
    for (name, seconds) in crates.iter().take(SLOWEST) {
        println!("{seconds:>9.1} s   {name}");
    }
}

/// The crates that were compiled, each with its seconds and those of its build script; the slowest first.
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
    fn the_slowest_crate_comes_first_with_its_build_script() {
        let page = r#"<script>const UNIT_DATA = [{"name": "h2", "duration": 3.0}, {"name": "ring", "duration": 2.5},
            {"name": "fresh", "duration": 0.0}, {"name": "ring", "duration": 1.0}];
            const CONCURRENCY_DATA = [];</script>"#;
        assert_eq!(compiled(page), Some(vec![("ring".to_owned(), 3.5), ("h2".to_owned(), 3.0)]));
        assert_eq!(compiled("<html>"), None);
    }
}
