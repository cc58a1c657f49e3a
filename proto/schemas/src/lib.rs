//! Topic schemas: validates event data, and checks whether a new schema version is compatible with the previous one.
//!
//! A [`Schema`] is compiled from a JSON Schema, protobuf descriptors or a Thrift description. [`Schema::check`]
//! validates an event's data, and [`Schema::may_follow`] compares two versions under a [`Compatibility`] rule.
//!
//! Schemas and data both come from clients, so the work and memory of each operation are bounded by named limits. The
//! crate does no network or disk I/O, and malformed input returns an error instead of panicking. See
//! docs/events/schemas.md for the rules.

mod descriptors;
mod json;
mod protobuf;
#[cfg(test)]
mod tests;
mod thrift;

pub use descriptors::{PoolError, pool};
pub use json::{ALTERNATIVES_MAX, PATTERNS_BYTES_MAX, STEPS_MIN, STEPS_PER_BYTE, json_schema_warnings};
pub use prost_reflect::MessageDescriptor;
pub use protobuf::NAME_BYTES_MAX;
use serde::de::IgnoredAny;
use weft_common::text::without_bom;
pub use weft_transcode::FieldError;

/// Maximum size of the data to validate. Validation needs many times that much memory.
pub const DATA_BYTES_MAX: usize = 1 << 20;
/// Messages and fields that one comparison of protobuf or Thrift versions may visit (`schema_comparison_steps_max`).
pub const COMPARISON_STEPS_MAX: usize = 100_000;
/// Maximum number of characters that an error message quotes from a schema or from data.
const EXCERPT_CHARS_MAX: usize = 300;

/// A compiled schema. Compilation can take a few milliseconds.
#[derive(Debug)]
pub struct Schema(Kind);

#[derive(Debug)]
enum Kind {
    Json(json::Json),
    Protobuf(protobuf::Protobuf),
    Thrift(thrift::Thrift),
}

/// Whether a definition is subject to the limits on new schemas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A client wants to register it.
    New,
    /// It is in the registry, possibly from a release without these limits.
    Registered,
}

impl Schema {
    /// Compiles a JSON Schema of draft 4 or later. The default draft is 2020-12.
    ///
    /// # Errors
    /// The text is not a valid schema, refers to another document, or has patterns or references that are too
    /// expensive.
    pub fn json(text: &[u8], origin: Origin) -> Result<Schema, FieldError> {
        json::Json::new(without_bom(text), origin).map(|schema| Schema(Kind::Json(schema)))
    }

    /// Compiles a protobuf schema. `descriptors` is an encoded `google.protobuf.FileDescriptorSet` with all imports,
    /// and `message` is the message's full name.
    ///
    /// # Errors
    /// The descriptors are invalid, or an import or the message is missing.
    pub fn protobuf(descriptors: &[u8], message: &str, origin: Origin) -> Result<Schema, FieldError> {
        protobuf::Protobuf::new(descriptors, message, origin).map(|schema| Schema(Kind::Protobuf(schema)))
    }

    /// Compiles a Thrift schema. `description` is the output of `thrift --gen json:merge`, and `name` selects a struct
    /// in it.
    ///
    /// # Errors
    /// The description is invalid, or the struct or a referenced type is missing.
    pub fn thrift(description: &[u8], name: &str) -> Result<Schema, FieldError> {
        thrift::Thrift::new(description, name).map(|schema| Schema(Kind::Thrift(schema)))
    }

    /// Infers the content type of data that has none. Returns `None` if the data is not in the schema's format, which
    /// is possible for events that predate the schema.
    pub fn content_type_of(&self, data: &[u8]) -> Option<&'static str> {
        match &self.0 {
            Kind::Json(_) => json_content_type(data),
            Kind::Protobuf(schema) => {
                (data.len() <= DATA_BYTES_MAX && schema.recognizes(data)).then_some("application/protobuf")
            }
            Kind::Thrift(schema) => schema.content_type_of(data),
        }
    }

    /// Returns the events' message type, if this is a protobuf schema.
    pub fn message(&self) -> Option<&MessageDescriptor> {
        match &self.0 {
            Kind::Protobuf(schema) => Some(schema.message()),
            Kind::Json(_) | Kind::Thrift(_) => None,
        }
    }

    /// Validates an event's data of at most [`DATA_BYTES_MAX`]. `content_type` is the event's `datacontenttype`. If it
    /// is empty, the schema's native format is assumed: JSON, binary protobuf, or Thrift's binary or compact protocol.
    ///
    /// # Errors
    /// Returns the first violation with its path: a JSON pointer (`/items/0/price`) or a field path (`items[0].price`).
    /// JSON Schema validation also fails if it needs more than [`STEPS_MIN`] steps plus [`STEPS_PER_BYTE`] per byte of
    /// data.
    pub fn check(&self, content_type: &str, data: &[u8]) -> Result<(), FieldError> {
        let mut unlimited = u64::MAX;
        self.check_within(content_type, data, &mut unlimited).expect("validation has its own, lower limit")
    }

    /// Like [`Schema::check`], but deducts its work from `allowance` and returns `None` if that is not enough. A step takes
    /// roughly ten nanoseconds.
    pub fn check_within(&self, content_type: &str, data: &[u8], allowance: &mut u64) -> Option<Result<(), FieldError>> {
        if data.len() > DATA_BYTES_MAX {
            let reason = format!("validation is limited to {DATA_BYTES_MAX} bytes, and the data has {}", data.len());
            return Some(Err(fault(reason)));
        }
        let steps_per_byte = match &self.0 {
            Kind::Json(_) => 1,
            Kind::Protobuf(schema) => schema.steps_per_byte(),
            Kind::Thrift(_) => 2,
        };
        *allowance = allowance.checked_sub(steps_per_byte * (1 + data.len() as u64))?;
        match &self.0 {
            Kind::Json(schema) => schema.check(content_type, without_bom(data), allowance),
            Kind::Protobuf(schema) => Some(schema.check(content_type, data)),
            Kind::Thrift(schema) => Some(schema.check(content_type, data)),
        }
    }

    /// Checks that this schema is a compatible successor of `old` under `rule`.
    ///
    /// # Errors
    /// Returns the incompatible change and its path in the schema. It also fails if compatibility cannot be determined.
    pub fn may_follow(&self, old: &Schema, rule: Compatibility) -> Result<(), FieldError> {
        match (&self.0, &old.0) {
            (Kind::Json(new), Kind::Json(old)) => new.may_follow(old, rule),
            (Kind::Protobuf(new), Kind::Protobuf(old)) => new.may_follow(old, rule),
            (Kind::Thrift(new), Kind::Thrift(old)) => new.may_follow(old, rule),
            _ => Err(fault("the versions are not of the same kind (JSON Schema, protobuf or Thrift)")),
        }
    }

    /// Checks this schema against a version before `latest`, whose events may still be stored.
    ///
    /// Only protobuf needs this: a field can be removed in one version and its name or number reused in a later one. Violations
    /// that `latest` has too were forced earlier, and are ignored.
    ///
    /// # Errors
    /// As for [`Schema::may_follow`].
    pub fn may_follow_older(&self, older: &Schema, latest: &Schema, rule: Compatibility) -> Result<(), FieldError> {
        match (&self.0, &older.0, &latest.0) {
            (Kind::Protobuf(new), Kind::Protobuf(older), Kind::Protobuf(latest)) => {
                new.may_follow_older(older, latest, rule)
            }
            _ => Ok(()),
        }
    }
}

/// Returns `application/json` if `data` is JSON.
pub fn json_content_type(data: &[u8]) -> Option<&'static str> {
    serde_json::from_slice::<IgnoredAny>(without_bom(data)).is_ok().then_some("application/json")
}

/// The remaining steps of a comparison. Two recursive schemas can pair each type of one with each type of the other.
struct ComparisonBudget(usize);

impl ComparisonBudget {
    fn new() -> ComparisonBudget {
        ComparisonBudget(COMPARISON_STEPS_MAX)
    }

    fn take(&mut self, steps: usize) -> Result<(), FieldError> {
        self.0 = self.0.checked_sub(steps).ok_or_else(|| {
            fault(format!(
                "comparing the versions takes more than {COMPARISON_STEPS_MAX} steps (schema_comparison_steps_max)"
            ))
        })?;
        Ok(())
    }
}

/// The compatibility rule between successive versions of a topic's schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compatibility {
    /// Readers of the new version can read data that is valid in the old one.
    Backward,
    /// Readers of the old version can read data that is valid in the new one.
    Forward,
    /// Both.
    Full,
}

impl Compatibility {
    fn backward(self) -> bool {
        self != Compatibility::Forward
    }

    fn forward(self) -> bool {
        self != Compatibility::Backward
    }
}

/// Creates an error without a path.
fn fault(reason: impl Into<String>) -> FieldError {
    at("", reason)
}

fn at(path: impl Into<String>, reason: impl Into<String>) -> FieldError {
    FieldError { path: path.into(), reason: reason.into() }
}

/// Appends a field name to a dotted path.
fn joined(path: &str, name: &str) -> String {
    if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") }
}

/// Truncates text and puts it on one line, for an error message.
fn excerpt(text: &str) -> String {
    let mut shown: String =
        text.chars().take(EXCERPT_CHARS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect();
    if text.chars().nth(EXCERPT_CHARS_MAX).is_some() {
        shown.push('…');
    }
    shown
}

/// `type/subtype` of a content type, in lower case and without parameters.
fn essence(content_type: &str) -> String {
    content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// Whether a content type is JSON.
fn is_json(essence: &str) -> bool {
    matches!(essence.split_once('/'), Some((_, subtype)) if subtype == "json" || subtype.ends_with("+json"))
}
