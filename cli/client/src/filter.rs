//! Checks the filters that commands are given.

use weft_cli_base::failure::Failure;
use weft_cluster_base::filter::Filter;

/// Checks a filter before anything changes. An empty text means no filter.
pub(crate) fn check(filter: &str) -> Result<(), Failure> {
    Filter::check(filter).map_err(|error| Failure::invalid(error.to_string()))
}
