//! Subscription filters.
//!
//! A filter is a list of conditions that must all hold, such as `type = order.placed and subject = eu/* and
//! header.tenant = acme and header.urgent and key = alice`. The hashes in a batch's envelopes exclude most events
//! without decoding them. The remaining events are decoded, because hashes can collide.

pub mod glob;
mod parse;

use std::fmt;

use bytes::Bytes;
use prost::Message;
use weft_batch::{Batch, BatchError, Envelope, key_hash, type_hash};
use weft_proto::v1::{Event, GroupSettings};

pub use parse::FilterError;

/// Bytes of a filter's text.
pub const FILTER_BYTES_MAX: usize = 1_024;
/// Conditions of one filter.
pub const FILTER_CONDITIONS_MAX: usize = 16;

/// A parsed filter. `parse` and `to_string` convert from and to its text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filter {
    conditions: Vec<Condition>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Condition {
    Type(String),
    Key(String),
    /// `*` stands for any text.
    Subject(String),
    Header {
        name: String,
        /// `None` requires only that the header is present.
        value: Option<String>,
    },
}

impl Filter {
    /// Returns a group's filter, or `None` if the group receives all events.
    ///
    /// # Errors
    /// The text is not a valid filter.
    pub fn of(settings: &GroupSettings) -> Result<Option<Filter>, FilterError> {
        Filter::parse_any(settings.filter())
    }

    /// Parses a filter. An empty text means no filter.
    ///
    /// # Errors
    /// As for `parse`.
    pub fn parse_any(text: &str) -> Result<Option<Filter>, FilterError> {
        if text.is_empty() { Ok(None) } else { Filter::parse(text).map(Some) }
    }

    /// Whether both filters have the same conditions, in any order.
    pub fn is_equivalent(&self, other: &Filter) -> bool {
        self.conditions.iter().all(|condition| other.conditions.contains(condition))
            && other.conditions.iter().all(|condition| self.conditions.contains(condition))
    }

    /// Returns a warning for each condition with a `*` that is not a wildcard. Such filters are valid, because a value can contain one.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for condition in &self.conditions {
            let (Condition::Type(value) | Condition::Key(value) | Condition::Header { value: Some(value), .. }) =
                condition
            else {
                continue;
            };
            if value.contains('*') {
                let condition = Filter { conditions: vec![condition.clone()] };
                warnings.push(format!(
                    "the filter condition `{condition}` compares `*` literally, because it is a wildcard only in a subject; \
                     name the exact value, or filter by subject"
                ));
            }
        }
        warnings
    }

    /// Returns the indexes of the matching events of a batch, in order. Decompresses the records only if an envelope
    /// may match.
    ///
    /// # Errors
    /// The records cannot be decompressed.
    pub fn pick(&self, batch: &Batch) -> Result<Vec<u32>, BatchError> {
        if !batch.envelopes().any(|envelope| self.may_match(&envelope)) {
            return Ok(Vec::new());
        }
        let events = batch.envelopes().zip(batch.records()?);
        let wanted = events.filter(|(envelope, (_, record))| self.wants(envelope, record));
        Ok(wanted.map(|(_, (index, _))| index).collect())
    }

    fn wants(&self, envelope: &Envelope, record: &Bytes) -> bool {
        // An undecodable record matches, because it would otherwise be lost silently.
        self.may_match(envelope) && Event::decode(record.clone()).map_or(true, |event| self.matches(&event))
    }

    /// False only if the event of this envelope certainly does not match.
    pub fn may_match(&self, envelope: &Envelope) -> bool {
        self.conditions.iter().all(|condition| match condition {
            Condition::Type(value) => envelope.type_hash == type_hash(value),
            Condition::Key(value) => envelope.key_hash == key_hash(value.as_bytes()),
            Condition::Subject(_) | Condition::Header { .. } => true,
        })
    }

    /// Whether an event matches.
    pub fn matches(&self, event: &Event) -> bool {
        self.conditions.iter().all(|condition| match condition {
            Condition::Type(value) => event.r#type == *value,
            Condition::Key(value) => event.key == value.as_bytes(),
            Condition::Subject(pattern) => glob::matches(pattern, &event.subject),
            Condition::Header { name, value } => {
                event.headers.get(name).is_some_and(|found| value.as_ref().is_none_or(|value| value == found))
            }
        })
    }
}

impl fmt::Display for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, condition) in self.conditions.iter().enumerate() {
            if index > 0 {
                f.write_str(" and ")?;
            }
            match condition {
                Condition::Type(value) => write!(f, "type = {}", parse::written(value))?,
                Condition::Key(value) => write!(f, "key = {}", parse::written(value))?,
                Condition::Subject(pattern) => write!(f, "subject = {}", parse::written(pattern))?,
                Condition::Header { name, value } => {
                    write!(f, "header.{}", parse::written(name))?;
                    if let Some(value) = value {
                        write!(f, " = {}", parse::written(value))?;
                    }
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
