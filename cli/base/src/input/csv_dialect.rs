//! Detects the delimiter of a CSV file and the lines above its header, from a sample of its first lines.

use std::io::{self, BufRead, Read};

use csv::ByteRecord;

use super::InputError;
use super::csv_filter::{Separator, parser};
use super::csv_rows::CsvOptions;

const DELIMITERS: [u8; 4] = *b",;\t|";
const SAMPLE_LINES: u64 = 100;
const SAMPLE_BYTES_MAX: u64 = 1 << 20;
/// Rows that are compared with the header.
const COMPARED_ROWS: usize = 20;

/// The layout of a CSV file.
pub(super) struct Dialect {
    pub(super) separator: Separator,
    /// Lines above the header that were removed.
    pub(super) skipped_lines: u64,
    /// The input from the header on, as far as it has been read.
    pub(super) sample: Vec<u8>,
}

/// Reads a sample of `text` and detects the settings that `options` do not specify.
///
/// # Errors
/// Returns an error that names the option to pass if the sample is ambiguous.
pub(super) fn detect(text: &mut impl BufRead, options: &CsvOptions) -> Result<Dialect, InputError> {
    let sample = read_sample(text, options.skip_lines.unwrap_or(0) + SAMPLE_LINES)?;
    let mut lines = Lines { rest: &sample, skipped: 0 };
    for _ in 0..options.skip_lines.unwrap_or(0) {
        lines.skip();
    }
    lines.skip_while(|line| line.trim_ascii().is_empty());
    let declared = declared_delimiter(lines.first());
    if declared.is_some() {
        lines.skip();
    }

    let mut body = lines;
    if options.skip_lines.is_none() {
        body.skip_while(|line| line.starts_with(b"#") || line.trim_ascii().is_empty());
    }
    if body.rest.is_empty() {
        body = lines;
    }
    let delimiter = match options.delimiter.or(declared) {
        Some(delimiter) => delimiter,
        None => Table::detect_delimiter(body)?,
    };
    let table = Table::parse(body, delimiter);
    while lines.skipped < body.skipped && table.is_comment(lines.first()) {
        lines.skip();
    }

    let table = Table::parse(lines, delimiter);
    if options.skip_lines.is_none() {
        table.check_header()?;
        // A column that is selected by its name proves that there is a header.
        if options.key_column.is_none() && options.id_column.is_none() {
            table.check_names()?;
        }
    }
    Ok(Dialect { separator: table.separator, skipped_lines: lines.skipped, sample: lines.rest.to_vec() })
}

fn read_sample(text: &mut impl BufRead, lines: u64) -> io::Result<Vec<u8>> {
    let mut sample = Vec::new();
    let mut limited = text.take(SAMPLE_BYTES_MAX);
    for _ in 0..lines {
        if limited.read_until(b'\n', &mut sample)? == 0 {
            break;
        }
    }
    Ok(sample)
}

/// Parses the line `sep=;`, which declares the delimiter for Excel.
fn declared_delimiter(line: &[u8]) -> Option<u8> {
    let line = line.strip_prefix(b"\"").and_then(|line| line.strip_suffix(b"\"")).unwrap_or(line);
    let (name, value) = line.split_at_checked(4)?;
    let (&delimiter, padding) = value.split_first()?;
    let is_padding = padding.iter().all(|byte| *byte == delimiter || *byte == b' ');
    (name.eq_ignore_ascii_case(b"sep=") && delimiter.is_ascii() && is_padding).then_some(delimiter)
}

/// A position in the sample. Lines end with LF, CRLF or CR.
#[derive(Clone, Copy)]
struct Lines<'a> {
    rest: &'a [u8],
    skipped: u64,
}

impl<'a> Lines<'a> {
    fn first(&self) -> &'a [u8] {
        self.rest.split(|byte| b"\r\n".contains(byte)).next().unwrap_or_default()
    }

    fn skip(&mut self) {
        let after = &self.rest[self.first().len()..];
        self.rest = after.strip_prefix(b"\r\n").or(after.get(1..)).unwrap_or_default();
        self.skipped += 1;
    }

    fn skip_while(&mut self, is_skipped: impl Fn(&[u8]) -> bool) {
        while !self.rest.is_empty() && is_skipped(self.first()) {
            self.skip();
        }
    }
}

/// Returns the number of fields that are not blank.
pub(super) fn filled_fields(row: &ByteRecord) -> usize {
    row.iter().filter(|field| !field.trim_ascii().is_empty()).count()
}

/// Returns whether a field consists of digits and the punctuation of numbers and dates.
fn is_numeric(field: &[u8]) -> bool {
    field.iter().any(u8::is_ascii_digit) && field.iter().all(|byte| b"0123456789+-.,:/ ".contains(byte))
}

/// Returns whether a column's first field is a number, recurs below, or has the form of the ID, time or address below it.
fn looks_like_value(first: &[u8], below: &[&[u8]]) -> bool {
    let is_structured = first.iter().any(|byte| byte.is_ascii_digit() || *byte == b'@');
    let has_same_form = |value: &&[u8]| !is_numeric(value) && form(value).eq(form(first));
    is_numeric(first)
        || (!first.is_empty() && below.contains(&first))
        || (is_structured && below.iter().any(has_same_form))
}

/// Returns a field's punctuation, with `9` for each word that has a digit, and `a` for each other word.
fn form(field: &[u8]) -> impl Iterator<Item = u8> {
    let words = field.chunk_by(|one, next| one.is_ascii_alphanumeric() && next.is_ascii_alphanumeric());
    words.map(|word| match word[0] {
        _ if word.iter().any(u8::is_ascii_digit) => b'9',
        first if first.is_ascii_alphabetic() => b'a',
        punctuation => punctuation,
    })
}

/// The first rows of the sample that are not empty, as one delimiter splits them.
struct Table {
    separator: Separator,
    rows: Vec<ByteRecord>,
    skipped_lines: u64,
}

impl Table {
    fn parse(lines: Lines<'_>, delimiter: u8) -> Table {
        let mut later_fields = lines.first().split(|byte| *byte == delimiter).skip(1).peekable();
        let is_padded = later_fields.peek().is_some_and(|field| field.starts_with(b" "))
            && later_fields.all(|field| matches!(field.first(), None | Some(b' ' | b'"')));
        let separator = Separator { delimiter, is_padded };
        let rows = parser(lines.rest, separator).into_byte_records().map_while(Result::ok);
        let rows = rows.filter(|row| filled_fields(row) > 0).take(COMPARED_ROWS).collect();
        Table { separator, rows, skipped_lines: lines.skipped }
    }

    fn detect_delimiter(lines: Lines<'_>) -> Result<u8, InputError> {
        let tables = DELIMITERS.map(|delimiter| Table::parse(lines, delimiter));
        let mut regular: Vec<&Table> = tables.iter().filter(|table| is_regular(&table.rows)).collect();
        // A wrong delimiter splits a quoted name, which leaves its quotes in the fields.
        if regular.iter().any(|table| !table.has_quote_in_header()) {
            regular.retain(|table| !table.has_quote_in_header());
        }
        if let [first, second, ..] = regular[..] {
            let [first, second] = [first, second].map(Table::delimiter_name);
            let message = format!("both {first} and {second} could be the delimiter; choose one with --delimiter");
            return Err(InputError::new(None, message));
        }
        // Without a regular table, the header decides, and the row that differs is reported later.
        let widest = tables.iter().rev().max_by_key(|table| table.width()).filter(|table| table.width() > 1);
        // If no delimiter splits the first line, it may be a title.
        let titled = || tables.iter().find(|table| table.rows.len() > 2 && is_regular(&table.rows[1..]));
        Ok(regular.first().copied().or(widest).or_else(titled).map_or(b',', |table| table.separator.delimiter))
    }

    fn width(&self) -> usize {
        self.rows.first().map_or(0, ByteRecord::len)
    }

    fn has_quote_in_header(&self) -> bool {
        self.rows.first().is_some_and(|header| header.as_slice().contains(&b'"'))
    }

    fn delimiter_name(&self) -> String {
        match self.separator.delimiter {
            b'\t' => "tab".to_owned(),
            other => format!("`{}`", char::from(other)),
        }
    }

    /// Returns whether a line above this table is a comment, as opposed to a header whose first name starts with `#`.
    fn is_comment(&self, line: &[u8]) -> bool {
        let Some(Ok(row)) = parser(line, self.separator).into_byte_records().next() else { return true };
        let has_numbers = |row: &ByteRecord| row.iter().any(is_numeric);
        let has_other_shape = match self.width() {
            1 => row.len() > 1 || (line.starts_with(b"# ") && !self.rows.first().is_some_and(has_numbers)),
            width => row.len() != width || filled_fields(&row) < 2,
        };
        let has_own_header =
            matches!(&self.rows[..], [first, second, ..] if !has_numbers(first) && has_numbers(second));
        has_other_shape || (line.starts_with(b"# ") && has_own_header)
    }

    /// Rejects a first row that may be data, because a header is not published.
    fn check_names(&self) -> Result<(), InputError> {
        let Some((header, rows)) = self.rows.split_first() else { return Ok(()) };
        for (index, name) in header.iter().enumerate() {
            let below: Vec<&[u8]> = rows.iter().filter_map(|row| row.get(index)).map(<[u8]>::trim_ascii).collect();
            if looks_like_value(name.trim_ascii(), &below) {
                let message = format!(
                    "field {} of the header looks like data, which would not be published; add a header row, or confirm this one \
                     with --skip-lines {}",
                    index + 1,
                    self.skipped_lines
                );
                return Err(InputError::new(None, message));
            }
        }
        Ok(())
    }

    /// Rejects a first row that has only one field, above rows with several.
    fn check_header(&self) -> Result<(), InputError> {
        let is_title = |row: &&ByteRecord| filled_fields(row) == 1 && !row[0].trim_ascii().is_empty();
        let wider = self.rows.iter().find(|row| filled_fields(row) > 1);
        let Some((title, wider)) = self.rows.first().filter(is_title).zip(wider) else { return Ok(()) };
        let line = |row: &ByteRecord| self.skipped_lines + row.position().map_or(1, csv::Position::line);
        let message = format!(
            "line {} is not a header: it has 1 column name, but line {} has {} fields separated by {}; to start at \
             that line pass --skip-lines {}, or pass another --delimiter",
            line(title),
            line(wider),
            wider.len(),
            self.delimiter_name(),
            line(wider) - 1,
        );
        Err(InputError::new(None, message))
    }
}

/// Returns whether all rows have the same number of fields, and more than one.
fn is_regular(rows: &[ByteRecord]) -> bool {
    rows.first().is_some_and(|first| first.len() > 1 && rows.iter().all(|row| row.len() == first.len()))
}
