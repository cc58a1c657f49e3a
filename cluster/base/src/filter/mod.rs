//! Filters: which events of a topic a subscriber wants.
//!
//! `type = order.placed and subject = eu/* and header.tenant = acme and header.urgent and key = alice`: conditions that must
//! all hold. What a batch's envelopes say rules most events out without decoding them; what they let through is looked at
//! itself, for hashes may agree by chance.

pub(crate) mod glob;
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

/// What an event must be like. Read from its text with `parse`, and written as text by `to_string`.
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
        /// `None`: it is there, whatever it says.
        value: Option<String>,
    },
}

impl Filter {
    /// That of a group; `None`: it wants all events.
    ///
    /// # Errors
    /// The text is no filter.
    pub fn of(settings: &GroupSettings) -> Result<Option<Filter>, FilterError> {
        Filter::parse_any(settings.filter())
    }

    /// Reads a filter, where an empty text stands for none.
    ///
    /// # Errors
    /// As of `parse`.
    pub fn parse_any(text: &str) -> Result<Option<Filter>, FilterError> {
        if text.is_empty() { Ok(None) } else { Filter::parse(text).map(Some) }
    }

    /// The places in a batch, from 0, of the events that match, in order. Records are decompressed only if one of them may.
    ///
    /// # Errors
    /// They cannot be.
    pub fn pick(&self, batch: &Batch) -> Result<Vec<u32>, BatchError> {
        if !batch.envelopes().any(|envelope| self.may_match(&envelope)) {
            return Ok(Vec::new());
        }
        let events = batch.envelopes().zip(batch.records()?);
        let wanted = events.filter(|(envelope, (_, record))| self.wants(envelope, record));
        Ok(wanted.map(|(_, (place, _))| place).collect())
    }

    fn wants(&self, envelope: &Envelope, record: &Bytes) -> bool {
        // What cannot be read is shown to whoever asked: it would be lost in silence otherwise.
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
        for (place, condition) in self.conditions.iter().enumerate() {
            if place > 0 {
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
