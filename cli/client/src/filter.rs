//! Warnings about the filters that commands are given.

use weft_cli_base::output::Output;
use weft_cluster_base::filter::Filter;

/// Returns the warnings about a filter. An invalid one has none, because the command fails.
pub(crate) fn warnings(filter: &str) -> Vec<String> {
    Filter::parse_any(filter).ok().flatten().map(|filter| filter.warnings()).unwrap_or_default()
}

/// Prints warnings on standard error, unless the output is JSON.
pub(crate) fn warn(warnings: &[String], output: &Output) {
    for warning in warnings.iter().filter(|_| !output.json) {
        eprintln!("weft: warning: {warning}");
    }
}
