//! Generates `docs/reference/metrics.md`, and checks the metric names in the manual, the dashboards and the alerts.
#![allow(clippy::disallowed_methods, reason = "a test reads sources and docs")]

mod sources;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::path::{Path, PathBuf};

use sources::{Metric, files, registered};

const INTRODUCTION: &str = "# Metrics

<!-- Generated from the source. To update: WEFT_BLESS=1 cargo xtask unit node metrics_tests -->

Each node serves these metrics at `/metrics` on its admin port. A histogram is exposed as `_bucket`, `_sum` and `_count` series.
Metrics of a disabled feature are absent, and a metric with labels has no series until its first use.
See [Monitoring](../operations/monitoring.md) for dashboards and alerts.
";

fn path(from_node: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(from_node)
}

fn page(metrics: &BTreeMap<String, Metric>) -> String {
    let mut page = INTRODUCTION.to_owned();
    let mut section = "";
    for (name, Metric { kind, labels, help }) in metrics {
        let area = name.split('_').nth(1).expect("names start with weft_");
        if area != section {
            section = area;
            writeln!(page, "\n## `weft_{area}_*`\n\n| Metric | Type | Labels | Description |\n|---|---|---|---|")
                .expect("writing to a String cannot fail");
        }
        let labels: Vec<_> = labels.iter().map(|label| format!("`{label}`")).collect();
        let help = help.trim_end_matches('.').replace('|', "\\|");
        writeln!(page, "| `{name}` | {kind} | {} | {help} |", labels.join(", "))
            .expect("writing to a String cannot fail");
    }
    page
}

/// The metric names and prefixes in a file. Paths into crates, crate names, tokens and file names are skipped.
fn mentioned(file: &Path) -> BTreeSet<String> {
    let text = std::fs::read_to_string(file).expect("the file is text").replace("::", "CRATE ");
    let words = text.split(|letter: char| !(letter.is_ascii_alphanumeric() || letter == '_'));
    let is_metric = |word: &&str| {
        let Some(rest) = word.strip_prefix("weft_") else { return false };
        rest.starts_with(|letter: char| letter.is_ascii_lowercase())
            && rest.contains('_')
            && !rest.contains(|letter: char| letter.is_ascii_uppercase())
    };
    words.filter(is_metric).map(str::to_owned).collect()
}

/// The names that are neither a metric, a series of a histogram, nor a prefix such as `weft_link_`.
fn unknown(mut names: BTreeSet<String>, metrics: &BTreeMap<String, Metric>) -> BTreeSet<String> {
    names.retain(|name| {
        let base = ["_bucket", "_sum", "_count"].iter().find_map(|suffix| name.strip_suffix(suffix));
        let is_series = base.and_then(|base| metrics.get(base)).is_some_and(|metric| metric.kind == "histogram");
        let is_prefix = name.ends_with('_') && metrics.keys().any(|known| known.starts_with(name.as_str()));
        !(metrics.contains_key(name) || is_series || is_prefix)
    });
    names
}

#[test]
fn the_reference_lists_every_metric() {
    let metrics = registered(&path(".."));
    assert!(metrics.len() > 200 && metrics.contains_key("weft_admin_connections_total"), "{:?}", metrics.keys());
    let file = path("../docs/reference/metrics.md");
    if std::env::var_os("WEFT_BLESS").is_some() {
        std::fs::write(&file, page(&metrics)).expect("the page is writable");
    }
    let current = std::fs::read_to_string(&file).expect("the page exists");
    assert!(current == page(&metrics), "the page is stale: run WEFT_BLESS=1 cargo xtask unit node metrics_tests");
}

#[test]
fn alerts_and_dashboards_use_existing_metrics() {
    let metrics = registered(&path(".."));
    let dashboards = files(&path("../deploy/helm/weft/files/dashboards"), "json");
    assert_eq!(dashboards.len(), 3);
    for file in dashboards.into_iter().chain([path("../deploy/helm/weft/files/rules.yaml")]) {
        let names = mentioned(&file);
        assert!(names.len() > 5, "{} uses few metrics: {names:?}", file.display());
        assert_eq!(unknown(names, &metrics), BTreeSet::new(), "unknown metrics in {}", file.display());
    }
}

#[test]
fn the_manual_names_existing_metrics() {
    let pages = files(&path("../docs"), "md");
    let written = pages.iter().filter(|page| !page.ends_with("reference/metrics.md"));
    let names: BTreeSet<_> = written.flat_map(|page| mentioned(page)).collect();
    assert!(names.len() > 30, "the manual names few metrics: {names:?}");
    assert_eq!(unknown(names, &registered(&path(".."))), BTreeSet::new(), "unknown metrics in docs/");
}
