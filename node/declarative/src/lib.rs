//! The text form of settings, which `weft apply`, `weft export` and Kubernetes annotations share.
//!
//! Text is parsed into a tree of [`Setting`]s. A [`Section`] lists its fields once, each with its [`syntax`], and is both read and
//! written from that list. Values are validated by [`rehearse`], which runs the real commands on a copy of the registry.

mod documents;
mod fields;
mod instance;
mod list;
mod parse;
mod policy;
mod render;
mod service;
mod suggest;
pub mod syntax;
#[cfg(test)]
mod tests;

use std::fmt;

use weft_cluster_base::ids::LogPosition;
use weft_cluster_registry::registry::{State, command};
use weft_proto::internal::v1::RegistryEntry;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::v1::Error;

pub use documents::{Document, split_documents};
pub use fields::{Fields, Section, keys_of, read_section, write_section};
pub use instance::ServiceConfig;
pub use list::list_or_commas;
pub use parse::{parse_annotation, parse_document};
pub use render::{flatten, render_document, to_json};
pub use service::ServiceSettings;
pub use suggest::nearest_key;
// The checks that nodes make before they propose a command.
pub use weft_api::checks::{check_accept, check_descriptors, handler_record};
pub use weft_api::records::handler_method;

/// A value with its position in the text.
#[derive(Clone, Debug)]
pub struct Setting {
    /// The byte offset of the value's key, or of the value itself in a list. `None` if it was not parsed from TOML.
    pub offset: Option<usize>,
    /// The value.
    pub value: Value,
}

/// The keys of a table with their values, in the order of the text.
pub type Entries = Vec<(String, Setting)>;

/// A value of a setting.
#[derive(Clone, Debug)]
pub enum Value {
    /// A string.
    Text(String),
    /// The unquoted text of an annotation. The field's syntax decides whether it is a string, a number or a list.
    Plain(String),
    /// An integer.
    Integer(i128),
    /// A floating-point number.
    Float(f64),
    /// A boolean.
    Bool(bool),
    /// An array.
    List(Vec<Setting>),
    /// A table.
    Table(Entries),
}

impl From<Value> for Setting {
    fn from(value: Value) -> Setting {
        Setting { offset: None, value }
    }
}

/// Text that is not a valid setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingError {
    /// The byte offset in the text, if known.
    pub offset: Option<usize>,
    /// The dotted path of the field. Empty if the text cannot be parsed at all.
    pub field: String,
    /// The problem and its remedy.
    pub problem: String,
}

impl SettingError {
    /// Creates an error about `setting`.
    pub fn new(setting: &Setting, problem: impl Into<String>) -> SettingError {
        SettingError { offset: setting.offset, field: String::new(), problem: problem.into() }
    }

    /// Adds the key of the enclosing table to the field's path.
    pub fn within(self, key: &str) -> SettingError {
        let key = render::key(&key[..key.floor_char_boundary(KEY_SHOWN_BYTES_MAX)]);
        let field = if self.field.is_empty() { key } else { format!("{key}.{}", self.field) };
        SettingError { field, ..self }
    }
}

/// The longest part of a key that an error repeats.
const KEY_SHOWN_BYTES_MAX: usize = 64;

impl fmt::Display for SettingError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.field.is_empty() {
            write!(formatter, "{}: ", self.field)?;
        }
        formatter.write_str(&self.problem)
    }
}

impl std::error::Error for SettingError {}

/// Applies a command to a private copy of the registry.
///
/// # Errors
/// The error with which the cluster would reject the command, including `FEATURE_LEVEL`.
pub fn rehearse(registry: &mut State, change: Command) -> Result<(), Error> {
    // Below feature level 4, nodes check these rules before they propose a command.
    registry.check_feature_rules(&change)?;
    if let Command::ConfigureTopic(configure) = &change {
        registry.check_compacted_growth(configure)?;
    }
    let applied = registry.applied().unwrap_or(LogPosition { term: 1, index: 0 });
    let entry = RegistryEntry { log_time_ms: 0, command: Some(command(change)) };
    match registry.apply(LogPosition { index: applied.index + 1, ..applied }, &entry).outcome {
        Some(Outcome::Error(error)) => Err(error),
        _ => Ok(()),
    }
}
