//! The rules by which a protobuf message may change: those of the wire, and, since events may be JSON, of names.
//!
//! Source: <https://protobuf.dev/programming-guides/proto3/#updating>.

use std::collections::BTreeSet;

use prost_reflect::{Cardinality, EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor};

use crate::{Compatibility, Fault, at, joined};

/// Whether a message may come after another one.
pub(super) fn check(new: &MessageDescriptor, old: &MessageDescriptor, rule: Compatibility) -> Result<(), Fault> {
    Changes { rule, seen: BTreeSet::new() }.message(new, old, "")
}

struct Changes {
    rule: Compatibility,
    /// Messages may hold themselves.
    seen: BTreeSet<(String, String)>,
}

impl Changes {
    fn message(&mut self, new: &MessageDescriptor, old: &MessageDescriptor, path: &str) -> Result<(), Fault> {
        if !self.seen.insert((new.full_name().to_owned(), old.full_name().to_owned())) {
            return Ok(());
        }
        for was in old.fields() {
            let path = joined(path, was.name());
            match new.get_field(was.number()) {
                Some(is) => self.field(&is, &was, &path)?,
                None => self.removed(new, &was, &path)?,
            }
        }
        for is in new.fields().filter(|field| old.get_field(field.number()).is_none()) {
            self.added(old, &is, &joined(path, is.name()))?;
        }
        Ok(())
    }

    fn removed(&self, new: &MessageDescriptor, was: &FieldDescriptor, path: &str) -> Result<(), Fault> {
        let number = was.number();
        if !is_reserved(new, number) {
            return Err(at(path, format!("the field was removed: reserve its number, {number}")));
        }
        if self.rule.forward() && was.cardinality() == Cardinality::Required {
            return Err(at(path, "the field was removed, but the old version requires it"));
        }
        Ok(())
    }

    fn added(&self, old: &MessageDescriptor, is: &FieldDescriptor, path: &str) -> Result<(), Fault> {
        let number = is.number();
        if is_reserved(old, number) {
            return Err(at(path, format!("the number {number} was reserved: use a number that was never used")));
        }
        if self.rule.backward() && is.cardinality() == Cardinality::Required {
            return Err(at(path, "the field is new and required, and old messages do not have it"));
        }
        Ok(())
    }

    fn field(&mut self, new: &FieldDescriptor, old: &FieldDescriptor, path: &str) -> Result<(), Fault> {
        if new.json_name() != old.json_name() {
            return Err(at(path, format!("the field was renamed to {}, which breaks JSON messages", new.name())));
        }
        if new.is_list() != old.is_list() || new.is_map() != old.is_map() {
            return Err(at(path, "the field is repeated in only one version"));
        }
        let required = |field: &FieldDescriptor| field.cardinality() == Cardinality::Required;
        if self.rule.backward() && required(new) && !required(old)
            || self.rule.forward() && required(old) && !required(new)
        {
            return Err(at(path, "the field is required in only one version"));
        }
        if oneof(new) != oneof(old) {
            return Err(at(path, "the field has moved into a oneof, or out of one"));
        }
        match (new.kind(), old.kind()) {
            (Kind::Message(new), Kind::Message(old)) => self.message(&new, &old, path),
            (Kind::Enum(new), Kind::Enum(old)) => values(&new, &old, path),
            (new, old) => {
                if self.rule.backward() && !reads(&new, &old) || self.rule.forward() && !reads(&old, &new) {
                    return Err(at(path, format!("the field was {old:?} and is {new:?} now")));
                }
                Ok(())
            }
        }
    }
}

fn is_reserved(message: &MessageDescriptor, number: u32) -> bool {
    message.reserved_ranges().any(|range| range.contains(&number))
}

/// The name of the oneof that a field is in; that of an `optional` field is none.
fn oneof(field: &FieldDescriptor) -> Option<String> {
    field.containing_oneof().filter(|oneof| !oneof.is_synthetic()).map(|oneof| oneof.name().to_owned())
}

/// Values may be added, and none may go or be renamed.
fn values(new: &EnumDescriptor, old: &EnumDescriptor, path: &str) -> Result<(), Fault> {
    let gone = old.values().find(|was| {
        let same = new.get_value_by_name(was.name()).is_some_and(|is| is.number() == was.number());
        !same
    });
    match gone {
        Some(was) => {
            Err(at(path, format!("the value {} = {} was removed from {}", was.name(), was.number(), new.full_name())))
        }
        None => Ok(()),
    }
}

/// Whether all values of a type are read as they are by who expects another: the same, or the wider one of its kind.
fn reads(reader: &Kind, writer: &Kind) -> bool {
    reader == writer
        || matches!(
            (reader, writer),
            (Kind::Int64, Kind::Int32 | Kind::Uint32) | (Kind::Uint64, Kind::Uint32) | (Kind::Sint64, Kind::Sint32)
        )
}
