//! Checks the metric names in the manual, the dashboards and the alerts against the sources of all node crates.
#![allow(clippy::disallowed_methods, reason = "a test reads sources and docs")]

use std::collections::BTreeSet;
use std::path::Path;

/// The first string literal of `text` that begins with `weft_`, if a help text follows it, and what comes after it.
fn next_name(text: &str) -> Option<(Option<&str>, &str)> {
    let (_, rest) = text.split_once("\"weft_")?;
    let (name, rest) = rest.split_once('"')?;
    let follows = rest.trim_start_matches([')', ',', '\n', ' ']);
    Some((follows.starts_with('"').then_some(name), rest))
}

/// The names that sources register, without what Prometheus adds to counters.
fn registered(folder: &Path, names: &mut BTreeSet<String>) {
    for entry in std::fs::read_dir(folder).expect("the sources are there").map(Result::unwrap) {
        let path = entry.path();
        if path.is_dir() {
            registered(&path, names);
        } else if path.extension().is_some_and(|extension| extension == "rs") && !path.ends_with("metrics_tests.rs") {
            let text = std::fs::read_to_string(&path).expect("a source is text");
            let end = text.find("\nmod tests {").unwrap_or(text.len());
            let mut rest = &text[..end];
            while let Some((name, after)) = next_name(rest) {
                rest = after;
                // The doors have the same metrics under their own names.
                let doors = |name: &str| ["api", "admin", "thrift"].map(|door| name.replace("{door}", door));
                names.extend(name.into_iter().flat_map(doors).map(|name| format!("weft_{name}")));
            }
        }
    }
}

/// The words of a text that begin with `weft_`, without what Prometheus adds.
fn mentioned(text: &str) -> BTreeSet<String> {
    let letters = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || letter == '_';
    let words = text.split(|letter| !letters(letter)).filter(|word| word.starts_with("weft_"));
    let bare = |word: &str| word.trim_end_matches("_total").trim_end_matches("_info").to_owned();
    words.map(bare).collect()
}

/// All metrics of a node, by its sources.
fn all_names(root: &Path) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    registered(root, &mut names);
    names
}

#[test]
fn alerts_and_dashboards_ask_for_metrics_that_there_are() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let (names, files) = (all_names(root), root.join("../deploy/helm/weft/files"));
    let dashboards = std::fs::read_dir(files.join("dashboards")).expect("the dashboards are there");
    let dashboards: Vec<_> = dashboards.map(|entry| entry.expect("the folder can be read").path()).collect();
    assert_eq!(dashboards.len(), 3);
    for file in dashboards.into_iter().chain([files.join("rules.yaml")]) {
        let text = std::fs::read_to_string(&file).expect("it is text");
        let of_histogram = |name: &String| {
            let parts = ["_bucket", "_sum", "_count"];
            parts.iter().any(|part| name.strip_suffix(part).is_some_and(|name| names.contains(name)))
        };
        let asked = mentioned(&text);
        let gone: Vec<_> = asked.iter().filter(|name| !names.contains(*name) && !of_histogram(name)).collect();
        assert!(asked.len() > 5 && gone.is_empty(), "in {}, but no metric: {gone:?}", file.display());
    }
}

#[test]
fn operations_md_names_every_metric_and_no_other() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let names = all_names(root);
    assert!(names.len() > 50 && names.contains("weft_admin_connections"), "{names:?}");
    let text = std::fs::read_to_string(root.join("../docs/operations.md")).expect("docs/operations.md is there");
    let (_, table) = text.split_once("## All metrics").expect("a section of all metrics");
    let listed = mentioned(table);
    let missing: Vec<_> = names.difference(&listed).collect();
    assert!(missing.is_empty(), "not in docs/operations.md, section All metrics: {missing:?}");
    let gone: Vec<_> = mentioned(&text).difference(&names).cloned().collect();
    assert!(gone.is_empty(), "in docs/operations.md, but no metric of this node: {gone:?}");
}
