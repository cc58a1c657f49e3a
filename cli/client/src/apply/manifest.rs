//! Reads the file of `weft apply`, and locates errors in it.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use weft_cli_base::failure::Failure;
use weft_cli_base::input::text_reader;
use weft_cluster_registry::registry::limits::NAMESPACE_DEFAULT;
use weft_cluster_registry::registry::names;
use weft_declarative::syntax::{Syntax, Text};
use weft_declarative::{Setting, SettingError, Value, flatten, nearest_key, parse_document};

use super::resource::{KINDS, Kind, Resource, kind_keys};

/// The maximum size of a file.
const FILE_BYTES_MAX: u64 = 16 << 20;
/// The maximum number of commas, equals signs, dots and opening brackets, which bounds the parser's time and memory.
const SEPARATORS_MAX: usize = 500_000;
/// The maximum number of problems that an error describes. Validation stops after one more.
pub(super) const PROBLEMS_SHOWN_MAX: usize = 5;

/// A parsed file.
pub(super) struct Manifest {
    source: Source,
    /// The directory that paths in the file are relative to.
    pub(super) directory: PathBuf,
    /// In the order of the file.
    pub(super) definitions: Vec<Definition>,
}

struct Source {
    name: String,
    text: String,
}

/// One object that a file defines.
pub(super) struct Definition {
    pub(super) kind: &'static Kind,
    /// Empty for a kind without namespaces.
    pub(super) namespace: String,
    pub(super) resource: Box<dyn Resource>,
    table: Setting,
}

impl fmt::Display for Definition {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.resource.name();
        write!(formatter, "{} {name:.300}", self.kind.noun())?;
        match self.namespace.as_str() {
            "" | NAMESPACE_DEFAULT => Ok(()),
            namespace => write!(formatter, " in {namespace}"),
        }
    }
}

impl Definition {
    /// Returns the error for a rejection of this object, at the field that the message mentions first.
    pub(super) fn locate(&self, message: &str) -> SettingError {
        let fields = match &self.table.value {
            Value::Table(entries) => flatten(entries),
            _ => Vec::new(),
        };
        // The API's names have units.
        let plain = message.replace("_ms", "");
        let words: Vec<&str> =
            plain.split(|character: char| !character.is_alphanumeric() && character != '_').collect();
        let mentioned = fields.iter().filter_map(|(path, setting)| {
            let position = |key: &str| words.iter().position(|word| *word == key.trim_matches('"'));
            let positions: Vec<usize> = path.split('.').filter_map(position).collect();
            let unmentioned = path.split('.').count() - positions.len();
            Some(((usize::MAX - positions.len(), *positions.iter().min()?, unmentioned), setting.offset))
        });
        let offset = mentioned.min().and_then(|(_, offset)| offset).or(self.table.offset);
        SettingError { offset, field: self.to_string(), problem: message.to_owned() }
    }
}

impl Manifest {
    /// Reads a file, or stdin for `-`. `namespace` applies unless the file names another.
    pub(super) fn read(path: &Path, namespace: &str) -> Result<Manifest, Failure> {
        let is_stdin = path == Path::new("-");
        let name = if is_stdin { "stdin".to_owned() } else { path.display().to_string() };
        let text = if is_stdin { read_text(io::stdin()) } else { File::open(path).and_then(read_text) };
        let text = text.map_err(|error| Failure::invalid(format!("cannot read {name}: {error}")))?;
        let directory = path.parent().unwrap_or(Path::new("")).to_owned();
        Ok(Manifest { directory, ..Manifest::parse(name, text, namespace)? })
    }

    /// Parses the text of the file `name`.
    pub(super) fn parse(name: String, text: String, namespace: &str) -> Result<Manifest, Failure> {
        if text.bytes().filter(|byte| b",=.[{".contains(byte)).count() > SEPARATORS_MAX {
            return Err(Failure::invalid(format!("{name} has too many values; split it into several files")));
        }
        let source = Source { name, text };
        let document = parse_document(&source.text).map_err(|error| source.failure(&[error]))?;
        let definitions = definitions(document, namespace).map_err(|errors| source.failure(&errors))?;

        let mut first_offsets = BTreeMap::new();
        for definition in &definitions {
            let identity = (definition.kind.key, &definition.namespace, definition.resource.name());
            if let Some(first) = first_offsets.insert(identity, definition.table.offset) {
                let problem = format!("it is also defined at {}; keep one definition", source.position(first));
                let error = SettingError { offset: definition.table.offset, field: definition.to_string(), problem };
                return Err(source.failure(&[error]));
            }
        }
        Ok(Manifest { source, directory: PathBuf::new(), definitions })
    }

    /// Returns the failure that reports `errors` with their lines.
    pub(super) fn failure(&self, errors: &[SettingError]) -> Failure {
        self.source.failure(errors)
    }
}

impl Source {
    fn position(&self, offset: Option<usize>) -> String {
        let Some(offset) = offset else { return self.name.clone() };
        let line = self.text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1;
        format!("{}:{line}", self.name)
    }

    fn failure(&self, errors: &[SettingError]) -> Failure {
        let shown = errors.iter().take(PROBLEMS_SHOWN_MAX);
        let mut parts: Vec<String> = shown.map(|error| format!("{}: {error}", self.position(error.offset))).collect();
        if errors.len() > PROBLEMS_SHOWN_MAX {
            parts.push("and more".to_owned());
        }
        Failure::invalid(parts.join(" | "))
    }
}

/// Reads text of limited size in UTF-8 or UTF-16, and converts its line endings to LF.
pub(super) fn read_text(input: impl Read) -> io::Result<String> {
    let mut raw = Vec::new();
    input.take(FILE_BYTES_MAX + 1).read_to_end(&mut raw)?;
    if raw.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!(
            "it is larger than {} MiB; split it into several files",
            FILE_BYTES_MAX >> 20
        )));
    }
    let mut bytes = Vec::new();
    text_reader(&raw[..], None)?.read_to_end(&mut bytes)?;
    let text = String::from_utf8(bytes).map_err(|error| {
        let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = valid.iter().filter(|byte| **byte == b'\n').count() + 1;
        io::Error::other(format!("line {line} is not valid UTF-8; save the file as UTF-8"))
    })?;
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// Parses all entries of a document, and returns the first errors.
fn definitions(document: Setting, namespace: &str) -> Result<Vec<Definition>, Vec<SettingError>> {
    let Value::Table(mut sections) = document.value else { return Ok(Vec::new()) };
    let namespace = match sections.iter().position(|(key, _)| key == "namespace") {
        Some(index) => {
            let (key, setting) = sections.remove(index);
            Text.read(&setting).and_then(|name| checked(name, &setting)).map_err(|error| vec![error.within(&key)])?
        }
        None => namespace.to_owned(),
    };

    let mut definitions = Vec::new();
    let mut errors = Vec::new();
    for (key, section) in sections {
        if errors.len() > PROBLEMS_SHOWN_MAX {
            break;
        }
        let Some(kind) = KINDS.iter().find(|kind| kind.key == key) else {
            errors.push(unknown_section(&key, &section));
            continue;
        };
        let Value::List(tables) = section.value else {
            errors.push(SettingError::new(&section, format!("start each {} with [[{key}]]", kind.noun())).within(&key));
            continue;
        };
        for table in tables {
            if errors.len() > PROBLEMS_SHOWN_MAX {
                break;
            }
            match definition(kind, table, &namespace) {
                Ok(definition) => definitions.push(definition),
                Err(error) => errors.push(error.within(&key)),
            }
        }
    }
    errors.sort_by_key(|error| error.offset);
    if errors.is_empty() { Ok(definitions) } else { Err(errors) }
}

fn definition(kind: &'static Kind, table: Setting, default_namespace: &str) -> Result<Definition, SettingError> {
    let (mut namespace, resource) = (kind.read)(&table)?;
    if kind.has_namespace() {
        let name = if namespace.is_empty() { names::namespace_or_default(default_namespace) } else { &namespace };
        namespace = checked(name.to_owned(), &table).map_err(|error| error.within("namespace"))?;
    }
    Ok(Definition { kind, namespace, resource, table })
}

fn checked(namespace: String, setting: &Setting) -> Result<String, SettingError> {
    names::check("namespace", &namespace).map_err(|problem| SettingError::new(setting, problem))?;
    Ok(namespace)
}

fn unknown_section(key: &str, section: &Setting) -> SettingError {
    let mut known = kind_keys();
    known.push("namespace");
    let problem = match nearest_key(key, &known) {
        Some(nearest) => format!("unknown key; did you mean `{nearest}`?"),
        None => format!("unknown key; expected one of {}", known.join(", ")),
    };
    SettingError::new(section, problem).within(key)
}
