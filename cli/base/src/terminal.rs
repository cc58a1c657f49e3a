//! Escapes control characters in everything that the CLI prints for people.
//!
//! Results go through `Output`. For all other text, this module shadows the standard printing macros in every crate of the command line,
//! which imports them with `#[macro_use]`.
//! A test rejects any other access to stdout and stderr.

use std::fmt::{Display, Write};

use weft_common::text::escape;

/// Like `std::println!`, but escapes control characters.
#[macro_export]
macro_rules! println {
    () => { std::println!() };
    ($($argument:tt)*) => { std::println!("{}", $crate::terminal::line(format_args!($($argument)*))) };
}

/// Like `std::eprintln!`, but escapes control characters.
#[macro_export]
macro_rules! eprintln {
    () => { std::eprintln!() };
    ($($argument:tt)*) => { std::eprintln!("{}", $crate::terminal::line(format_args!($($argument)*))) };
}

/// Like `std::eprint!`, but escapes control characters.
#[macro_export]
macro_rules! eprint {
    ($($argument:tt)*) => { std::eprint!("{}", $crate::terminal::line(format_args!($($argument)*))) };
}

/// Escapes one line. Tabs separate columns, and newlines at either end are blank lines, so both are kept.
pub fn line(text: impl Display) -> String {
    let text = text.to_string();
    let (before, rest) = text.split_at(text.len() - text.trim_start_matches('\n').len());
    let (line, after) = rest.split_at(rest.trim_end_matches('\n').len());
    [before, &escape(line, &['\t']), after].concat()
}

/// Escapes a value that shares its line with others.
pub fn cell(text: &str) -> String {
    escape(text, &[]).into_owned()
}

/// Escapes a payload of any number of lines. Bytes that are not UTF-8 become `\xNN`.
pub fn payload(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(&escape(&chunk.valid().replace("\r\n", "\n"), &['\n', '\t']));
        for byte in chunk.invalid() {
            // Writing to a `String` cannot fail.
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn only_layout_is_kept() {
        assert_eq!(line("\na\tb\nc\x1b[2J\r\n"), "\na\tb\\nc\\u001b[2J\\r\n");
        assert_eq!(line("\n\n"), "\n\n");
        assert_eq!(cell("a\tb\n"), "a\\tb\\n");
        assert_eq!(payload(b"a\r\n\tb\r\x9b\xc2\x9b"), "a\n\tb\\r\\x9b\\u009b");
    }

    fn find_bypasses(path: &Path, found: &mut Vec<String>) {
        // These escape their text, draw a screen of escaped text, or print the CLI's own completion script.
        const WRITERS: [&str; 4] = ["src/terminal.rs", "src/output.rs", "top/terminal.rs", "src/completion.rs"];
        const BYPASSES: [&str; 5] = ["stdout()", "stderr()", "::print", "::eprint", " print!"];
        if path.is_dir() {
            return path.read_dir().unwrap().for_each(|entry| find_bypasses(&entry.unwrap().path(), found));
        }
        if WRITERS.iter().any(|writer| path.ends_with(writer)) {
            return;
        }
        for line in std::fs::read_to_string(path).unwrap().lines() {
            let line = line.replace("().is_terminal()", "").replace("use_stderr()", "");
            if BYPASSES.iter().any(|bypass| line.contains(bypass)) {
                found.push(format!("{}: {}", path.display(), line.trim()));
            }
        }
    }

    #[test]
    fn nothing_else_writes_to_stdout_or_stderr() {
        let mut found = Vec::new();
        let cli = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        find_bypasses(&cli, &mut found);
        for root in ["client/src/lib.rs", "node/src/lib.rs", "src/main.rs"] {
            let text = std::fs::read_to_string(cli.join(root)).unwrap();
            assert!(text.contains("#[macro_use]\nextern crate weft_cli_base;"), "{root} uses the standard macros");
        }
        assert!(found.is_empty(), "print through `Output` or `eprintln!`, which escape control characters: {found:#?}");
    }
}
