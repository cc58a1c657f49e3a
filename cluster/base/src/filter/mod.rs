//! Subscription filters.
//!
//! A filter is a list of conditions that must all hold, such as `type in (order.placed, order.paid) and subject matches eu.*.#
//! and header.tenant = acme and header.urgent`. The hashes in a batch's envelopes exclude most events without decoding
//! them. The remaining events are decoded, because hashes can collide.

pub mod glob;
mod parse;
mod words;

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use prost::Message;
use weft_batch::{Batch, BatchError, Envelope, key_hash, type_hash};
use weft_proto::v1::{Event, GroupSettings};

pub use parse::FilterError;
use words::WordPattern;

use crate::Feature;

/// Bytes of a filter's text.
pub const FILTER_BYTES_MAX: usize = 1_024;
/// Conditions of one filter.
pub const FILTER_CONDITIONS_MAX: usize = 16;
/// Words in all patterns of one filter. Matching takes time in proportion to them, and to the size of the event's fields.
pub const FILTER_WORDS_MAX: usize = 64;

/// A parsed filter. `parse` and `to_string` convert from and to its text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filter {
    conditions: Vec<Condition>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Condition {
    field: Field,
    test: Test,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Field {
    Type,
    Key,
    Subject,
    Header(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Test {
    /// A header without an operator.
    Present,
    /// `=`. In a subject, `*` stands for any text.
    Equals(String),
    /// `in`, which holds if `=` holds for one of the values.
    In(BTreeSet<String>),
    /// `matches`, which holds if one of the patterns matches.
    Matches(BTreeSet<WordPattern>),
}

impl Condition {
    fn may_match(&self, envelope: &Envelope) -> bool {
        let has_hash = |value: &String| match self.field {
            Field::Type => envelope.type_hash == type_hash(value),
            Field::Key => envelope.key_hash == key_hash(value.as_bytes()),
            Field::Subject | Field::Header(_) => true,
        };
        match &self.test {
            Test::Equals(value) => has_hash(value),
            Test::In(values) => values.iter().any(has_hash),
            Test::Present | Test::Matches(_) => true,
        }
    }

    fn matches(&self, event: &Event) -> bool {
        let found: &[u8] = match &self.field {
            Field::Type => event.r#type.as_bytes(),
            Field::Key => &event.key,
            Field::Subject => event.subject.as_bytes(),
            Field::Header(name) => match event.headers.get(name) {
                Some(value) => value.as_bytes(),
                None => return false,
            },
        };
        let equals = |value: &String| match self.field {
            Field::Subject => glob::matches(value, &event.subject),
            _ => found == value.as_bytes(),
        };
        match &self.test {
            Test::Present => true,
            Test::Equals(value) => equals(value),
            Test::In(values) => values.iter().any(equals),
            Test::Matches(patterns) => {
                // A key can be binary, and wildcards must still match it.
                let text = String::from_utf8_lossy(found);
                patterns.iter().any(|pattern| pattern.matches(&text))
            }
        }
    }

    /// True only if no event satisfies both conditions.
    fn excludes(&self, other: &Condition) -> bool {
        let values = self.values().filter(|_| self.field == other.field && self.field != Field::Subject);
        values.is_some_and(|values| !values.iter().any(|value| other.covers_value(value)))
    }

    /// Returns the values of `=` or `in`.
    fn values(&self) -> Option<BTreeSet<String>> {
        match &self.test {
            Test::Equals(value) => Some([value.clone()].into()),
            Test::In(values) => Some(values.clone()),
            Test::Present | Test::Matches(_) => None,
        }
    }

    /// Returns the condition that holds if either does, if both list values, or both list patterns, of one field.
    fn union(&self, other: &Condition) -> Option<Condition> {
        let test = match (&self.test, &other.test) {
            (Test::Matches(own), Test::Matches(patterns)) => Test::Matches(own | patterns),
            _ => Test::In(&self.values()? | &other.values()?),
        };
        (self.field == other.field).then(|| Condition { field: self.field.clone(), test })
    }

    /// True only if this condition holds whenever `other` does.
    fn follows_from(&self, other: &Condition) -> bool {
        if self.field != other.field {
            return false;
        }
        match (&self.test, &other.test) {
            (Test::Present, _) => true,
            (_, Test::Equals(value)) => self.covers_value(value),
            (_, Test::In(values)) => values.iter().all(|value| self.covers_value(value)),
            (Test::Matches(own), Test::Matches(patterns)) => own.is_superset(patterns),
            (_, Test::Present | Test::Matches(_)) => false,
        }
    }

    /// True only if this condition holds whenever `FIELD = value` does.
    fn covers_value(&self, value: &str) -> bool {
        let is_subject = self.field == Field::Subject;
        // A `*` in `value` can only be matched by a `*`, which then also matches the text that it stands for.
        let covers = |own: &String| own == value || (is_subject && glob::matches(own, value));
        match &self.test {
            Test::Present => true,
            Test::Equals(own) => covers(own),
            Test::In(own) => own.iter().any(covers),
            Test::Matches(_) if is_subject && value.contains('*') => false,
            Test::Matches(patterns) => patterns.iter().any(|pattern| pattern.matches(value)),
        }
    }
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

    /// True only if this filter matches every event that `other` matches. Patterns of `matches` are compared by their text, so
    /// `order.#` does not cover `order.*`, but `(order.*, order.#)` does.
    pub fn covers(&self, other: &Filter) -> bool {
        self.conditions.iter().all(|own| other.conditions.iter().any(|condition| own.follows_from(condition)))
    }

    /// Returns the filter that matches exactly the events that either matches, if they differ only in one condition's list.
    pub fn union(&self, other: &Filter) -> Option<Filter> {
        let (mut conditions, own): (Vec<_>, Vec<_>) =
            self.conditions.iter().cloned().partition(|condition| other.conditions.contains(condition));
        let theirs: Vec<_> = other.conditions.iter().filter(|condition| !conditions.contains(condition)).collect();
        let ([own], [theirs]) = (&own[..], &theirs[..]) else { return None };
        conditions.push(own.union(theirs)?);
        Some(Filter { conditions })
    }

    /// Returns the feature that all nodes need in order to read this filter.
    pub fn feature(&self) -> Feature {
        let is_basic = |condition: &Condition| matches!(condition.test, Test::Present | Test::Equals(_));
        if self.conditions.iter().all(is_basic) { Feature::Filters } else { Feature::FilterOperators }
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
        self.conditions.iter().all(|condition| condition.may_match(envelope))
    }

    /// Whether an event matches.
    pub fn matches(&self, event: &Event) -> bool {
        self.conditions.iter().all(|condition| condition.matches(event))
    }
}

impl fmt::Display for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, condition) in self.conditions.iter().enumerate() {
            if index > 0 {
                f.write_str(" and ")?;
            }
            write!(f, "{condition}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let field = &self.field;
        match &self.test {
            Test::Present => write!(f, "{field}"),
            Test::Equals(value) => write!(f, "{field} = {}", parse::written(value)),
            Test::In(values) => write!(f, "{field} in {}", parse::written_list(values.iter().cloned())),
            Test::Matches(patterns) => {
                write!(f, "{field} matches {}", parse::written_list(patterns.iter().map(WordPattern::text)))
            }
        }
    }
}

impl fmt::Display for Field {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Field::Type => f.write_str("type"),
            Field::Key => f.write_str("key"),
            Field::Subject => f.write_str("subject"),
            Field::Header(name) => write!(f, "header.{}", parse::written(name)),
        }
    }
}

#[cfg(test)]
mod tests;
