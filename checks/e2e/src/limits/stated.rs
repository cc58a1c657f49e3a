//! Reads the limits that the manual states.

use std::io::read_to_string;

use anyhow::{Context, Result};
use weft_e2e::cluster::repository_file;

/// Returns the number in the row of `docs/reference/limits.md` whose first cell is `subject`, or starts with it as a sentence.
pub(super) fn limit(subject: &str) -> Result<u64> {
    let page = read_to_string(repository_file("docs/reference/limits.md")?)?;
    let value = page.lines().find_map(|line| {
        let mut cells = line.split('|').skip(1).map(str::trim);
        let first = cells.next()?.trim_matches('`');
        (first.split(". ").next() == Some(subject)).then(|| cells.next())?
    });
    value.and_then(|value| value.parse().ok()).with_context(|| format!("the manual states no limit of {subject:?}"))
}
