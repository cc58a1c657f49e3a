//! Reads the events of `--csv`, `--json-lines` and `--lines` on a thread of its own, because stdin can only be read by blocking.
//!
//! A regular file is read twice: once to validate it, and once to publish it. A pipe is published as it arrives.

mod cell_types;
mod csv_dialect;
mod csv_filter;
mod csv_rows;
mod decode;
mod json_lines;
mod members;

use std::fs::File;
use std::io::{self, BufRead, Cursor, Read, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use encoding_rs::Encoding;
use tokio::sync::mpsc;
use weft_sdk::Event;

pub use self::csv_rows::CsvOptions;
pub use self::decode::{read_text, text_reader};
use super::failure::Failure;
use super::output::plural;

/// Number of rows that are passed to the publisher at a time.
const CHUNK_ROWS: usize = 128;
/// Maximum number of chunks that are read ahead.
const CHUNKS_AHEAD: usize = 8;
/// The remedy for input that is not UTF-8.
const ENCODING_HINT: &str = "save the file as UTF-8, or pass its encoding, such as --encoding windows-1252";

/// The attributes of every event, unless its row overrides them.
#[derive(Clone, Default)]
pub struct Defaults {
    pub event_type: Option<String>,
    /// The default `datacontenttype`.
    pub content_type: Option<String>,
    pub headers: Vec<(String, String)>,
    /// The time to live in seconds. 0 means no expiry.
    pub ttl_s: u32,
    pub deliver_at_ms: i64,
}

impl Defaults {
    /// Returns an event that has only the default attributes.
    pub fn event(&self) -> Event {
        Event {
            r#type: self.event_type.clone().unwrap_or_default(),
            datacontenttype: self.content_type.clone().unwrap_or_default(),
            headers: self.headers.iter().cloned().collect(),
            ttl_s: self.ttl_s,
            deliver_at_ms: self.deliver_at_ms,
            ..Event::default()
        }
    }
}

/// How an input is split into events.
pub enum Format {
    Csv(CsvOptions),
    JsonLines,
    /// Each line is the data of one event.
    Lines {
        key: Option<String>,
    },
}

/// A file or stdin, and how to read it.
pub struct Source {
    pub path: PathBuf,
    pub format: Format,
    /// Applies if the input has no byte order mark. Defaults to UTF-8.
    pub encoding: Option<&'static Encoding>,
    pub defaults: Defaults,
    /// Earlier rows are skipped.
    pub from_row: u64,
    /// Whether warnings are printed.
    pub warns: bool,
}

/// An event and its position in the input, from 1: the row after the header, or the line.
pub struct Row {
    pub number: u64,
    pub event: Event,
}

/// Why reading ended early.
#[derive(Debug)]
pub struct InputError {
    /// The row at which publishing can resume, if the rows before it were handed over.
    pub row: Option<u64>,
    pub failure: Failure,
}

impl InputError {
    fn new(row: Option<u64>, message: impl Into<String>) -> InputError {
        InputError { row, failure: Failure::invalid(message) }
    }
}

impl From<io::Error> for InputError {
    fn from(error: io::Error) -> InputError {
        InputError { row: None, failure: read_failure(&error) }
    }
}

fn read_failure(error: &io::Error) -> Failure {
    let failure = Failure::invalid(error.to_string());
    if error.kind() == io::ErrorKind::InvalidData { failure.and(ENCODING_HINT) } else { failure }
}

/// Chunks of rows, or why reading ended early.
pub type Rows = mpsc::Receiver<Result<Vec<Row>, InputError>>;

/// Receives the rows of one pass over the input.
type RowSink<'a> = &'a mut dyn FnMut(Row) -> Result<(), InputError>;

/// Starts reading. Dropping the receiver stops it.
pub fn read(source: Source) -> Rows {
    let (sender, receiver) = mpsc::channel(CHUNKS_AHEAD);
    std::thread::spawn(move || {
        let mut chunks = Chunks { sender, rows: Vec::new() };
        let read = source.publish(&mut chunks);
        if let Err(error) = chunks.flush().and(read) {
            // Fails only if the receiver is gone.
            let _ = chunks.sender.blocking_send(Err(error));
        }
    });
    receiver
}

struct Chunks {
    sender: mpsc::Sender<Result<Vec<Row>, InputError>>,
    rows: Vec<Row>,
}

impl Chunks {
    fn flush(&mut self) -> Result<(), InputError> {
        if self.rows.is_empty() {
            return Ok(());
        }
        let sent = self.sender.blocking_send(Ok(std::mem::take(&mut self.rows)));
        sent.map_err(|_| InputError::new(None, "publishing has stopped"))
    }
}

/// Opens a file, or stdin for `-`.
pub fn open(path: &Path) -> Result<File, Failure> {
    let file = match path.to_str() {
        Some("-") => io::stdin().as_fd().try_clone_to_owned().map(File::from),
        _ => File::open(path),
    };
    file.map_err(|error| Failure::from(error).context(&path.display().to_string()))
}

impl Source {
    fn publish(&self, chunks: &mut Chunks) -> Result<(), InputError> {
        let file = open(&self.path).map_err(|failure| InputError { row: None, failure })?;
        self.publish_file(&file, chunks).map_err(|InputError { row, failure }| InputError {
            row,
            failure: failure.context(&self.path.display().to_string()),
        })
    }

    fn publish_file(&self, mut file: &File, chunks: &mut Chunks) -> Result<(), InputError> {
        let is_regular = file.metadata()?.is_file();
        if is_regular {
            let start = file.stream_position()?;
            let mut check = |Row { number, event }| {
                let checked = weft_batch::check_event(&event);
                checked.map(drop).map_err(|error| InputError::new(None, format!("row {number}: {error}")))
            };
            self.scan(file, self.warns, &mut check).map_err(|error| InputError { row: None, ..error })?;
            file.seek(SeekFrom::Start(start))?;
        }
        // Lines that are typed or piped in are published one by one.
        let chunk_rows = if is_regular || matches!(self.format, Format::Csv(_)) { CHUNK_ROWS } else { 1 };
        self.scan(file, self.warns && !is_regular, &mut |row| {
            chunks.rows.push(row);
            if chunks.rows.len() >= chunk_rows { chunks.flush() } else { Ok(()) }
        })
    }

    /// Passes each row from `from_row` on to `sink`.
    fn scan(&self, file: &File, warns: bool, sink: RowSink<'_>) -> Result<(), InputError> {
        let text = text_reader(file, self.encoding);
        let rows = match &self.format {
            Format::Csv(options) => csv_rows::scan(text, options, self, warns, sink)?,
            Format::JsonLines => self.scan_lines(text, b'\n', sink, |line| json_lines::parse(line, &self.defaults))?,
            Format::Lines { key } => {
                let (text, line_end) = detect_line_end(text)?;
                self.scan_lines(text, line_end, sink, |line| {
                    let key = key.clone().unwrap_or_default().into();
                    Ok(Event { key, data: line.to_owned().into(), ..self.defaults.event() })
                })?
            }
        };
        // An input that was published in full resumes one row past its end.
        if self.from_row > rows + 1 {
            let message = format!("--from-row {}: the input has only {}", self.from_row, plural(rows, "row"));
            return Err(InputError::new(None, message));
        }
        Ok(())
    }

    /// Parses each line that is not blank, without its line ending. Returns the number of lines.
    fn scan_lines(
        &self,
        mut text: impl BufRead,
        line_end: u8,
        sink: RowSink<'_>,
        parse: impl Fn(&str) -> Result<Event, Failure>,
    ) -> Result<u64, InputError> {
        let mut bytes = Vec::new();
        let mut number = 0;
        loop {
            number += 1;
            let at_line = |failure: Failure| InputError {
                row: Some(number),
                failure: failure.context(&format!("line {number}")),
            };
            bytes.clear();
            if text.read_until(line_end, &mut bytes).map_err(|error| at_line(read_failure(&error)))? == 0 {
                return Ok(number - 1);
            }
            if number < self.from_row {
                continue;
            }
            let line = std::str::from_utf8(&bytes).expect("decoded text is split only at ASCII characters");
            let line = line.strip_suffix('\n').unwrap_or(line);
            let line = line.strip_suffix('\r').unwrap_or(line);
            if !line.trim().is_empty() {
                sink(Row { number, event: parse(line).map_err(at_line)? })?;
            }
        }
    }
}

/// Returns the unread text, and the byte that ends its lines. That is a carriage return only if the text has no line feed, because
/// a carriage return can otherwise be part of a line's data.
fn detect_line_end(mut text: impl BufRead) -> io::Result<(impl BufRead, u8)> {
    let mut first = Vec::new();
    text.read_until(b'\n', &mut first)?;
    let line_end = if first.ends_with(b"\n") { b'\n' } else { b'\r' };
    Ok((Cursor::new(first).chain(text), line_end))
}

#[cfg(test)]
mod tests;
