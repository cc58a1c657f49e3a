//! Converts the rows of a CSV file to events whose data is a JSON object.

use std::io::{BufRead, Cursor, Read};

use bytes::Bytes;
use csv::ByteRecord;
use serde_json::Value;
use weft_sdk::Event;

use super::cell_types::{CellType, DecimalMark};
use super::csv_dialect::{self, filled_fields};
use super::{InputError, Row, RowSink, Source, csv_filter, read_failure};
use crate::failure::Failure;
use crate::output::plural;

const HEADER_HINT: &str = "if the header is further down, pass --skip-lines";
/// First cells that mark a spreadsheet's row of sums.
const TOTAL_LABELS: [&str; 6] = ["total", "totals", "grand total", "sum", "summe", "gesamt"];

/// The options of `--csv`. Those that are `None` are detected or unused.
#[derive(Clone, Default)]
pub struct CsvOptions {
    pub key_column: Option<String>,
    pub id_column: Option<String>,
    pub delimiter: Option<u8>,
    pub skip_lines: Option<u64>,
    pub decimal_mark: Option<char>,
    /// The topic's JSON Schema, which gives columns their types. Without one, all values are strings.
    pub schema: Option<Value>,
}

struct Column {
    /// Empty if the header does not name the column.
    name: String,
    /// The name as a JSON string.
    json_name: String,
    cell_type: CellType,
}

/// The header of a file, with the columns that the options select.
struct Header {
    columns: Vec<Column>,
    key: Option<usize>,
    id: Option<usize>,
    decimal_mark: DecimalMark,
}

/// Passes each row from `source.from_row` on to `sink`. Returns the number of rows after the header, including empty ones.
pub(super) fn scan(
    mut text: impl BufRead,
    options: &CsvOptions,
    source: &Source,
    warns: bool,
    sink: RowSink<'_>,
) -> Result<u64, InputError> {
    let dialect = csv_dialect::detect(&mut text, options)?;
    let mut parser = csv_filter::parser(Cursor::new(dialect.sample).chain(text), dialect.separator);
    let unclosed = || Failure::invalid("a quote is not closed before the end of the file");
    let warn = |warning: &str| {
        if warns {
            eprintln!("weft: warning: {}: {warning}", source.path.display());
        }
    };

    let mut row = ByteRecord::new();
    while filled_fields(&row) == 0 {
        if !parser.read_byte_record(&mut row).map_err(|error| unreadable(&error, None))? {
            return Ok(0);
        }
    }
    let header = match parser.get_ref().has_unclosed_quote() {
        true => Err(unclosed()),
        false => Header::new(&row, options, dialect.separator.delimiter),
    };
    let header = header.map_err(|failure| InputError { row: None, failure: failure.context("the header") })?;

    let properties = options.schema.as_ref().and_then(|schema| schema["properties"].as_object());
    for property in properties.into_iter().flat_map(serde_json::Map::keys) {
        let column = find_column(&header.columns, property).ok().map(|index| &header.columns[index].name);
        if let Some(name) = column.filter(|name| *name != property) {
            warn(&format!("column `{name}` is not the schema's `{property}`, because names are case-sensitive"));
        }
    }

    let mut template = source.defaults.event();
    template.r#type = source.defaults.event_type.clone().unwrap_or_else(|| "csv.row".into());
    template.datacontenttype = "application/json".into();
    let mut number = 0;
    let mut ends_with_totals = false;
    while parser.read_byte_record(&mut row).map_err(|error| unreadable(&error, Some(number + 1)))? {
        number += 1;
        let at_row = |failure: Failure| {
            let line = dialect.skipped_lines + row.position().map_or(0, csv::Position::line);
            InputError { row: Some(number), failure: failure.context(&format!("row {number} (line {line})")) }
        };
        if parser.get_ref().has_unclosed_quote() {
            return Err(at_row(unclosed()));
        }
        if number < source.from_row || filled_fields(&row) == 0 {
            continue;
        }
        ends_with_totals = TOTAL_LABELS.iter().any(|label| row[0].trim_ascii().eq_ignore_ascii_case(label.as_bytes()));
        sink(Row { number, event: header.event(&row, &template, number == 1).map_err(at_row)? })?;
    }
    if ends_with_totals {
        warn("the last row looks like a row of totals, but is published like the others");
    }
    Ok(number)
}

fn unreadable(error: &csv::Error, row: Option<u64>) -> InputError {
    let failure = match error.kind() {
        csv::ErrorKind::Io(error) => read_failure(error),
        _ => Failure::invalid(error.to_string()),
    };
    match row {
        Some(number) => InputError { row, failure: failure.context(&format!("row {number}")) },
        None => InputError { row, failure },
    }
}

fn field_text(row: &ByteRecord, index: usize) -> Result<&str, Failure> {
    let text = std::str::from_utf8(row.get(index).unwrap_or_default());
    text.map_err(|_| Failure::invalid(format!("the delimiter splits a character in field {}", index + 1)))
}

impl Header {
    fn new(row: &ByteRecord, options: &CsvOptions, delimiter: u8) -> Result<Header, Failure> {
        let mut columns = Vec::new();
        let mut names = std::collections::BTreeSet::new();
        for index in 0..row.len() {
            let name = field_text(row, index)?.trim();
            if !name.is_empty() && !names.insert(name) {
                return Err(Failure::invalid(format!("two columns are named `{name}`; column names must be unique")));
            }
            let cell_type = CellType::of_property(options.schema.as_ref(), name);
            columns.push(Column { name: name.to_owned(), json_name: Value::from(name).to_string(), cell_type });
        }
        // Spreadsheets pad every row with empty columns.
        let is_ragged = columns.iter().filter(|column| column.name.is_empty()).count() > 1;
        if is_ragged {
            columns.iter_mut().filter(|column| column.name.is_empty()).for_each(|column| column.json_name.clear());
        }
        let find = |wanted: &Option<String>| wanted.as_deref().map(|name| find_column(&columns, name)).transpose();
        let key = find(&options.key_column)?;
        let id = find(&options.id_column)?;
        Ok(Header { columns, key, id, decimal_mark: DecimalMark::new(options.decimal_mark, delimiter) })
    }

    /// Converts a row. Its data has the members in the order of the columns.
    fn event(&self, row: &ByteRecord, template: &Event, is_first: bool) -> Result<Event, Failure> {
        let misshapen = |message: String| match is_first {
            true => Failure::invalid(message).and(HEADER_HINT),
            false => Failure::invalid(message),
        };
        let lacks_field = self.columns.iter().skip(row.len()).any(|column| !column.name.is_empty());
        let has_extra_field = row.iter().skip(self.columns.len()).any(|field| !field.trim_ascii().is_empty());
        if lacks_field || has_extra_field {
            return Err(misshapen(format!(
                "{}, but the header has {}",
                plural(row.len(), "field"),
                self.columns.len()
            )));
        }
        let mut data = String::with_capacity(row.as_slice().len() + 16 * row.len());
        data.push('{');
        for (index, column) in self.columns.iter().enumerate() {
            let text = field_text(row, index)?;
            if column.name.is_empty() && text.trim().is_empty() {
                continue;
            }
            if column.json_name.is_empty() {
                return Err(misshapen(format!("field {} has a value, but its column has no name", index + 1)));
            }
            let value = column.cell_type.convert(text, self.decimal_mark);
            let value = value.map_err(|failure| failure.context(&format!("column `{}`", column.name)))?;
            if let Some(value) = value {
                data.extend([if data.len() > 1 { "," } else { "" }, &column.json_name, ":", &value]);
            }
        }
        data.push('}');
        let field = |index: Option<usize>| index.map_or(Ok(""), |index| field_text(row, index));
        let key = Bytes::copy_from_slice(field(self.key)?.as_bytes());
        Ok(Event { key, id: field(self.id)?.to_owned(), data: data.into(), ..template.clone() })
    }
}

/// Finds a column by its name, or else by its name in another letter case.
fn find_column(columns: &[Column], name: &str) -> Result<usize, Failure> {
    let name = name.trim();
    let exact = columns.iter().position(|column| column.name == name);
    exact.or_else(|| columns.iter().position(|column| column.name.eq_ignore_ascii_case(name))).ok_or_else(|| {
        let names: Vec<&str> = columns.iter().map(|column| column.name.as_str()).collect();
        Failure::invalid(format!("there is no column `{name}`; available columns: {}", names.join(", ")))
    })
}
