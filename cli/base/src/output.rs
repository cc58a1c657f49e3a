//! Prints results to stdout: text for people, and JSON or payloads for programs. A closed pipe ends the command.
//!
//! Text always has its control characters escaped. JSON and payloads are exact, unless stdout is a terminal.

use std::io::{self, BufWriter, IsTerminal, Stdout, Write};
use std::time::{Duration, UNIX_EPOCH};

use comfy_table::{ContentArrangement, Table, presets};
use rustix::event::{PollFd, PollFlags, Timespec};
use serde_json::Value;

use super::failure::Failure;
use super::terminal;

/// Streaming commands flush their output after being idle for this long.
pub const IDLE_FLUSH_DELAY: Duration = Duration::from_millis(20);

/// Interval between checks for a closed stdout pipe.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Formats a count with a regular noun: "1 replica", "3 replicas".
pub fn plural(count: impl std::fmt::Display, noun: &str) -> String {
    let count = count.to_string();
    let suffix = if count == "1" { "" } else { "s" };
    format!("{count} {noun}{suffix}")
}

/// Formats milliseconds as flags accept them, in the largest unit that divides them: "7d", "90s".
pub fn duration(ms: u64) -> String {
    let units = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000)];
    match units.into_iter().find(|(_, size)| ms.is_multiple_of(*size) && (ms > 0 || *size == 1_000)) {
        Some((unit, size)) => format!("{}{unit}", ms / size),
        None => format!("{ms}ms"),
    }
}

/// Prints the one line that reports a failure to stderr. Unlike `eprintln!`, it does not panic if stderr is closed.
pub fn report_error(line: impl std::fmt::Display) {
    let _ = writeln!(io::stderr(), "{}", terminal::line(line));
}

/// Buffered stdout.
pub struct Output {
    /// Whether `--json` was given.
    pub json: bool,
    stdout: BufWriter<Stdout>,
    is_terminal: bool,
    dirty: bool,
}

impl Output {
    pub fn new(json: bool) -> Output {
        let stdout = io::stdout();
        let is_terminal = stdout.is_terminal();
        Output { json, stdout: BufWriter::with_capacity(64 << 10, stdout), is_terminal, dirty: false }
    }

    /// Prints one line of text, or of JSON with `--json`. A newline within the text is escaped.
    pub fn line(&mut self, text: impl std::fmt::Display) -> Result<(), Failure> {
        if self.json { self.document(text) } else { self.write(&[terminal::line(text).as_bytes(), b"\n"]) }
    }

    /// Prints a document that may be saved to a file or parsed, such as a schema, and a newline.
    pub fn document(&mut self, text: impl std::fmt::Display) -> Result<(), Failure> {
        self.bytes(text.to_string().as_bytes())
    }

    /// Prints a payload and a newline.
    pub fn bytes(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.payload(bytes)?;
        self.write(&[b"\n"])
    }

    /// Prints a payload, or a part of one.
    pub fn payload(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        if self.is_terminal { self.write(&[terminal::payload(bytes).as_bytes()]) } else { self.write(&[bytes]) }
    }

    fn write(&mut self, parts: &[&[u8]]) -> Result<(), Failure> {
        parts.iter().try_for_each(|part| self.stdout.write_all(part))?;
        self.dirty = true;
        if self.is_terminal { self.flush() } else { Ok(()) }
    }

    /// Prints `object` with `--json`, and `lines` otherwise.
    pub fn print_result_lines(&mut self, object: &Value, lines: &[String]) -> Result<(), Failure> {
        if self.json { self.line(object) } else { lines.iter().try_for_each(|line| self.line(line)) }
    }

    /// Prints `object` with `--json`, and `sentence` otherwise.
    pub fn print_result(&mut self, object: &Value, sentence: impl std::fmt::Display) -> Result<(), Failure> {
        if self.json { self.line(object) } else { self.line(sentence) }
    }

    /// Prints `rows` as a table under the headings in `columns`.
    pub fn table(&mut self, columns: &[&str], rows: Vec<Vec<String>>) -> Result<(), Failure> {
        let mut table = Table::new();
        table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
        table.set_header(columns.iter().map(|name| name.to_uppercase()));
        table.add_rows(rows.iter().map(|row| row.iter().map(|cell| terminal::cell(cell))));
        for column in table.column_iter_mut() {
            column.set_padding((0, 2));
        }
        for line in table.to_string().lines() {
            self.line(line.trim_end())?;
        }
        Ok(())
    }

    /// Flushes buffered output.
    pub fn flush(&mut self) -> Result<(), Failure> {
        self.stdout.flush()?;
        self.dirty = false;
        Ok(())
    }

    /// Resolves when the read end of stdout is closed. Without this, an idle command would not notice until its next
    /// write.
    pub async fn stdout_closed() {
        let stdout = io::stdout();
        loop {
            // `poll` reports `POLLERR` even if no events are requested.
            let mut fds = [PollFd::new(&stdout, PollFlags::empty())];
            let polled = rustix::event::poll(&mut fds, Some(&Timespec::default()));
            if polled.is_ok() && fds[0].revents().intersects(PollFlags::ERR) {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether anything was written since the last flush.
    pub fn is_dirty(&self) -> bool {
        self.dirty
    }
}

/// Whether `--json` is among the arguments. Used when the command line cannot be parsed.
pub fn wants_json() -> bool {
    std::env::args_os().any(|argument| argument == "--json")
}

/// Formats Unix milliseconds as an RFC 3339 timestamp in UTC.
pub fn format_time(ms: i64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(u64::try_from(ms).unwrap_or(0));
    humantime::format_rfc3339_millis(time).to_string()
}
