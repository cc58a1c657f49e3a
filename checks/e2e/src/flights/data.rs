//! The input rows, and the faults that can be injected into them.

use std::io::Read;

use anyhow::{Context, Result};
use bytes::Bytes;
use clap::ValueEnum;
use sha2::{Digest, Sha256};

use weft_e2e::cluster::repository_file;

/// Column of the tail number, the key.
const KEY_COLUMN: usize = 11;
/// Rows that the file must have.
pub(crate) const ROWS: usize = 336_776;

/// One row of the file.
#[derive(Clone, Debug)]
pub(crate) struct Row {
    /// Its index in the file, from 0.
    pub(crate) number: u32,
    /// The tail number.
    pub(crate) key: Bytes,
    /// The line, without its terminator.
    pub(crate) line: Bytes,
}

impl Row {
    /// Returns the hash that `weft topic dump` prints for the row.
    pub(crate) fn sha256(&self) -> String {
        Sha256::digest(&self.line).iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

/// Faults to inject into the published rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Break {
    /// Omits a row.
    Drop,
    /// Swaps two rows of one key.
    Swap,
    /// Publishes a row twice.
    Duplicate,
}

/// Reads all rows, in the order of the file.
pub(crate) fn rows() -> Result<Vec<Row>> {
    let mut text = String::new();
    let file = repository_file("examples/flights/flights.csv.xz")?;
    lzma_rust2::XzReader::new(std::io::BufReader::new(file), true).read_to_string(&mut text).context("decode")?;
    let text = Bytes::from(text);
    let mut rows = Vec::with_capacity(ROWS);
    for (number, line) in text.split(|byte| *byte == b'\n').skip(1).filter(|line| !line.is_empty()).enumerate() {
        let key = line.split(|byte| *byte == b',').nth(KEY_COLUMN).context("a row has a tail number")?;
        rows.push(Row { number: number as u32, key: text.slice_ref(key), line: text.slice_ref(line) });
    }
    Ok(rows)
}

/// Returns the rows to publish, with the fault `how` applied.
pub(crate) fn apply_fault(rows: &[Row], how: Option<Break>) -> Vec<Row> {
    let mut published = rows.to_vec();
    let middle = rows.len() / 2;
    match how {
        None => {}
        Some(Break::Drop) => drop(published.remove(middle)),
        Some(Break::Duplicate) => published.insert(middle, rows[middle].clone()),
        Some(Break::Swap) => {
            let same = (middle + 1..rows.len()).find(|other| rows[*other].key == rows[middle].key);
            published.swap(middle, same.unwrap_or(middle + 1));
        }
    }
    published
}
