//! Finds and reads the files of `weft apply`.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use weft_cli_base::failure::Failure;
use weft_declarative::{Value, parse_document, split_documents};

use super::resource::kind_keys;

/// The maximum size of all files together.
const INPUT_BYTES_MAX: u64 = 16 << 20;
/// The maximum number of commas, equals signs, dots, opening brackets and document separators, which bounds the parser's time and
/// memory.
const SEPARATORS_MAX: usize = 500_000;
/// The maximum number of files and directories that are visited.
const PATHS_MAX: usize = 10_000;

/// The text of one file.
pub(super) struct InputFile {
    pub(super) name: String,
    /// The directory that paths in the file are relative to.
    pub(super) directory: PathBuf,
    pub(super) text: String,
}

/// Reads files, directories, and stdin for `-`. A file that is reached twice is read once.
pub(super) fn read_all(paths: &[PathBuf]) -> Result<Vec<InputFile>, Failure> {
    let mut reader = InputReader::default();
    for path in paths {
        if !reader.read(path, true)? {
            return Err(Failure::invalid(format!("{} has no .toml or .json files with definitions", path.display())));
        }
    }
    Ok(reader.files)
}

#[derive(Default)]
struct InputReader {
    files: Vec<InputFile>,
    /// Canonical paths. They also end cycles of symbolic links.
    visited: BTreeSet<PathBuf>,
    paths: usize,
    bytes: u64,
    separators: usize,
}

impl InputReader {
    /// Returns whether `path` has definitions. `is_named` is false for the contents of a directory.
    fn read(&mut self, path: &Path, is_named: bool) -> Result<bool, Failure> {
        let is_stdin = path == Path::new("-");
        let name = if is_stdin { "stdin".to_owned() } else { path.display().to_string() };
        let unreadable = |error: io::Error| Failure::invalid(format!("cannot read {name}: {error}"));
        self.paths += 1;
        if self.paths > PATHS_MAX {
            return Err(Failure::invalid(format!("there are more than {PATHS_MAX} files; name smaller directories")));
        }
        let has_extension = |wanted: &str| path.extension().is_some_and(|it| it.eq_ignore_ascii_case(wanted));
        let is_directory = !is_stdin && path.is_dir();
        if !(is_named || is_directory || has_extension("toml") || has_extension("json")) {
            return Ok(false);
        }
        // A pipe, such as that of `<(command)`, has no canonical path.
        let canonical = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        if self.visited.contains(&canonical) {
            return Ok(true);
        }
        if is_directory {
            self.visited.insert(canonical);
            let mut has_definitions = false;
            for child in visible_children(path).map_err(unreadable)? {
                has_definitions |= self.read(&child, false)?;
            }
            return Ok(has_definitions);
        }

        let text = if is_stdin { read_text(io::stdin()) } else { File::open(path).and_then(read_text) };
        let text = text.map_err(unreadable)?;
        self.bytes += text.len() as u64;
        self.separators += text.bytes().filter(|byte| b",=.[{".contains(byte)).count() + text.matches("\n---").count();
        if self.bytes > INPUT_BYTES_MAX || self.separators > SEPARATORS_MAX {
            return Err(Failure::invalid(format!("{name}: the input has too many values; apply it in several parts")));
        }
        if !is_named && has_extension("json") && is_other_json(&text) {
            return Ok(false);
        }
        self.visited.insert(canonical);
        self.files.push(InputFile { name, directory: path.parent().unwrap_or(Path::new("")).to_owned(), text });
        Ok(true)
    }
}

/// Lists a directory by name. Hidden entries include `.git`, and the copies in a mounted Kubernetes ConfigMap.
fn visible_children(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut children = Vec::new();
    for entry in fs::read_dir(directory)?.take(PATHS_MAX + 1) {
        let entry = entry?;
        if !entry.file_name().as_encoded_bytes().starts_with(b".") {
            children.push(entry.path());
        }
    }
    children.sort();
    Ok(children)
}

/// Returns whether a file is valid JSON without definitions, such as a schema. Invalid JSON may be meant to have some.
fn is_other_json(text: &str) -> bool {
    let has_no_kinds = |text: &str| match parse_document(text).map(|document| document.value) {
        Ok(Value::Table(entries)) => !entries.iter().any(|(key, _)| kind_keys().contains(&key.as_str())),
        _ => serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok(),
    };
    split_documents(text).iter().all(|document| has_no_kinds(document.text))
}

/// Reads text of limited size. CRLF becomes LF, so that multi-line strings have the same value on every platform.
pub(super) fn read_text(input: impl Read) -> io::Result<String> {
    let mut raw = Vec::new();
    input.take(INPUT_BYTES_MAX + 1).read_to_end(&mut raw)?;
    if raw.len() as u64 > INPUT_BYTES_MAX {
        return Err(io::Error::other(format!(
            "it is larger than {} MiB; apply it in several parts",
            INPUT_BYTES_MAX >> 20
        )));
    }
    Ok(weft_common::text::decode(&raw).map_err(io::Error::other)?.replace("\r\n", "\n"))
}
