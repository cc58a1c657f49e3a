//! Extracts metric names and queries from the chart's dashboards and alert rules.

use std::collections::BTreeSet;
use std::io::read_to_string;

use anyhow::{Context, Result};
use serde_json::Value;
use weft_e2e::cluster::repository_file;

/// The file with the alert rules.
pub(super) const RULES: &str = "rules.yaml";
/// The dashboard files.
pub(super) const DASHBOARDS: [&str; 3] =
    ["dashboards/weft-cluster.json", "dashboards/weft-events.json", "dashboards/weft-calls.json"];

/// Reads one of the chart's files.
pub(super) fn read(file: &str) -> Result<String> {
    read_to_string(repository_file(&format!("deploy/helm/weft/files/{file}"))?).with_context(|| format!("read {file}"))
}

/// Returns the names of the Weft metrics that occur in `text`.
pub(super) fn metrics(text: &str) -> BTreeSet<&str> {
    let letters = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    text.split(|letter| !letters(letter)).filter(|word| word.starts_with("weft_")).collect()
}

/// Returns the queries of all dashboards, with Grafana's variables substituted.
pub(super) fn queries() -> Result<Vec<String>> {
    let mut queries = Vec::new();
    let mut rest = Vec::new();
    for file in DASHBOARDS {
        rest.push(serde_json::from_str(&read(file)?).with_context(|| format!("read {file}"))?);
    }
    while let Some(value) = rest.pop() {
        match value {
            Value::Array(values) => rest.extend(values),
            Value::Object(fields) => {
                let query = fields.get("expr").and_then(Value::as_str);
                queries.extend(query.map(|query| query.replace("$job", "weft").replace("$__rate_interval", "1m")));
                rest.extend(fields.into_values());
            }
            _ => {}
        }
    }
    Ok(queries)
}
