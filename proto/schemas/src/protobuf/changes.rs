//! The rules by which a protobuf message may change, in its binary form and in JSON.
//!
//! Source: <https://protobuf.dev/programming-guides/proto3/#updating>.

use std::collections::{BTreeMap, BTreeSet};

use prost_reflect::{Cardinality, EnumDescriptor, ExtensionDescriptor, FieldDescriptor, Kind, MessageDescriptor};

use super::reserved::ReservedNumbers;
use crate::{ComparisonBudget, Compatibility, FieldError, at, excerpt, joined};

/// Types whose JSON form is not that of a message or enum with the same fields.
const SPECIAL_IN_JSON: [&str; 17] = [
    "Any",
    "BoolValue",
    "BytesValue",
    "DoubleValue",
    "Duration",
    "FieldMask",
    "FloatValue",
    "Int32Value",
    "Int64Value",
    "ListValue",
    "NullValue",
    "StringValue",
    "Struct",
    "Timestamp",
    "UInt32Value",
    "UInt64Value",
    "Value",
];

/// Lists the changes from `old` to `new` that break `rule`.
///
/// # Errors
/// The comparison exceeds `schema_comparison_steps_max`.
pub(super) fn violations(
    new: &MessageDescriptor,
    old: &MessageDescriptor,
    rule: Compatibility,
) -> Result<Vec<FieldError>, FieldError> {
    let pending = vec![(new.clone(), old.clone(), String::new())];
    let mut comparison = Comparison { rule, pending, violations: Vec::new(), budget: ComparisonBudget::new() };
    // Messages can be recursive.
    let mut compared = BTreeSet::new();
    while let Some((new, old, path)) = comparison.pending.pop() {
        if compared.insert((new.full_name().to_owned(), old.full_name().to_owned())) {
            comparison.messages(&new, &old, &path)?;
        }
    }
    Ok(comparison.violations)
}

/// A field or an extension.
struct Field {
    name: String,
    json_name: String,
    kind: Kind,
    cardinality: Cardinality,
    is_map: bool,
    is_group: bool,
    /// `None` also for the synthetic oneof of an `optional` field.
    oneof: Option<String>,
    /// The value that readers see if the field is absent, as text.
    default: String,
}

impl From<FieldDescriptor> for Field {
    fn from(field: FieldDescriptor) -> Field {
        Field {
            name: field.name().to_owned(),
            json_name: field.json_name().to_owned(),
            kind: field.kind(),
            cardinality: field.cardinality(),
            is_map: field.is_map(),
            is_group: field.is_group(),
            oneof: field.containing_oneof().filter(|oneof| !oneof.is_synthetic()).map(|oneof| oneof.name().to_owned()),
            default: field.default_value().to_string(),
        }
    }
}

impl From<ExtensionDescriptor> for Field {
    fn from(extension: ExtensionDescriptor) -> Field {
        Field {
            name: extension.json_name().to_owned(),
            json_name: extension.json_name().to_owned(),
            kind: extension.kind(),
            cardinality: extension.cardinality(),
            is_map: extension.is_map(),
            is_group: extension.is_group(),
            oneof: None,
            default: extension.default_value().to_string(),
        }
    }
}

fn fields(message: &MessageDescriptor) -> BTreeMap<u32, Field> {
    let extensions = message.extensions().map(|extension| (extension.number(), extension.into()));
    message.fields().map(|field| (field.number(), field.into())).chain(extensions).collect()
}

struct Comparison {
    rule: Compatibility,
    /// The new message, the old message and their path.
    pending: Vec<(MessageDescriptor, MessageDescriptor, String)>,
    violations: Vec<FieldError>,
    budget: ComparisonBudget,
}

impl Comparison {
    fn messages(&mut self, new: &MessageDescriptor, old: &MessageDescriptor, path: &str) -> Result<(), FieldError> {
        for message in [new, old] {
            let reserved = message.reserved_ranges().len() + message.reserved_names().len();
            self.budget.take(1 + message.fields().len() + message.extensions().len() + reserved)?;
        }
        if let Some(reason) = json_form_change(new.full_name(), old.full_name()) {
            self.violations.push(at(path, reason));
            return Ok(());
        }
        let new_fields = fields(new);
        let old_fields = fields(old);
        let new_reserved = ReservedNumbers::of(new);
        let old_reserved = ReservedNumbers::of(old);
        let path_of = |field: &Field| excerpt(&joined(path, &field.name));

        for (number, old) in &old_fields {
            let reason = match new_fields.get(number) {
                Some(new) => self.field_change(new, old, path_of(old))?,
                None if !new_reserved.contains(*number) => {
                    Some(format!("the field was removed: reserve its number, {number}"))
                }
                None if self.rule.forward() && old.cardinality == Cardinality::Required => {
                    Some("the field was removed, but the old version requires it".to_owned())
                }
                None => None,
            };
            self.violations.extend(reason.map(|reason| at(path_of(old), reason)));
        }

        // JSON parsers accept both names of a field.
        let old_names = old_fields.values().flat_map(|field| [field.name.as_str(), &field.json_name]);
        let old_names: BTreeSet<&str> = old_names.chain(old.reserved_names()).collect();
        for (number, added) in new_fields.iter().filter(|(number, _)| !old_fields.contains_key(number)) {
            let reason = if old_reserved.contains(*number) {
                format!("the number {number} was reserved: use a number that was never used")
            } else if old_names.contains(added.name.as_str()) || old_names.contains(added.json_name.as_str()) {
                "the name belonged to another field, so old JSON messages would be misread: use a new name".to_owned()
            } else if self.rule.backward() && added.cardinality == Cardinality::Required {
                "the field is new and required, and old messages do not have it".to_owned()
            } else {
                continue;
            };
            self.violations.push(at(path_of(added), reason));
        }

        // Old versions are eventually dropped. From then on, only the reservation protects their events.
        for number in old_reserved.missing_from(&new_reserved).filter(|number| !new_fields.contains_key(number)) {
            self.violations.push(at(path, format!("the number {number} is no longer reserved: keep it reserved")));
        }
        Ok(())
    }

    /// Returns why a field's change is incompatible. Queues its message types for comparison.
    fn field_change(&mut self, new: &Field, old: &Field, path: String) -> Result<Option<String>, FieldError> {
        let is_required = |field: &Field| field.cardinality == Cardinality::Required;
        let is_repeated = |field: &Field| field.cardinality == Cardinality::Repeated;
        let rule = self.rule;
        let breaks = |reads: &dyn Fn(&Field, &Field) -> bool| {
            rule.backward() && !reads(new, old) || rule.forward() && !reads(old, new)
        };
        let reason = if new.name != old.name || new.json_name != old.json_name {
            let name = if new.name == old.name { &new.json_name } else { &new.name };
            format!("the field was renamed to {}, which breaks JSON messages", excerpt(name))
        } else if is_repeated(new) != is_repeated(old) || new.is_map != old.is_map {
            "the field is repeated in only one version".to_owned()
        } else if new.is_group != old.is_group {
            "the field is a group in only one version".to_owned()
        } else if breaks(&|reader, writer| is_required(writer) || !is_required(reader)) {
            "the field is required in only one version".to_owned()
        } else if new.oneof != old.oneof {
            "the field has moved into a oneof, or out of one".to_owned()
        } else if breaks(&|reader, writer| reads(&reader.kind, &writer.kind)) {
            format!("the field was {:?} and is {:?} now", old.kind, new.kind)
        } else if let (Kind::Message(new), Kind::Message(old)) = (&new.kind, &old.kind) {
            self.pending.push((new.clone(), old.clone(), path));
            return Ok(None);
        } else if let (Kind::Enum(new), Kind::Enum(old)) = (&new.kind, &old.kind)
            && let Some(reason) = self.enum_change(new, old)?
        {
            reason
        } else if new.default != old.default {
            format!("the field's default was {} and is {} now", excerpt(&old.default), excerpt(&new.default))
        } else {
            return Ok(None);
        };
        Ok(Some(reason))
    }

    /// Values can be added, but not removed or renamed.
    fn enum_change(&mut self, new: &EnumDescriptor, old: &EnumDescriptor) -> Result<Option<String>, FieldError> {
        self.budget.take(old.values().len() / 64)?;
        let removed = old.values().find(|value| {
            new.get_value_by_name(value.name()).is_none_or(|counterpart| counterpart.number() != value.number())
        });
        let removed = removed.map(|value| {
            format!("the value {} = {} was removed from {}", value.name(), value.number(), new.full_name())
        });
        Ok(json_form_change(new.full_name(), old.full_name()).or(removed))
    }
}

fn json_form_change(new: &str, old: &str) -> Option<String> {
    let is_special = |name: &str| name.strip_prefix("google.protobuf.").is_some_and(|it| SPECIAL_IN_JSON.contains(&it));
    (new != old && (is_special(new) || is_special(old)))
        .then(|| format!("the type was {old} and is {new} now, which has a different JSON form"))
}

/// Returns whether `reader` reads every value of `writer` unchanged. Messages and enums are compared separately.
fn reads(reader: &Kind, writer: &Kind) -> bool {
    matches!(
        (reader, writer),
        (Kind::Message(_), Kind::Message(_))
            | (Kind::Enum(_), Kind::Enum(_))
            | (Kind::Int64, Kind::Int32 | Kind::Uint32)
            | (Kind::Uint64, Kind::Uint32)
            | (Kind::Sint64, Kind::Sint32)
    ) || reader == writer
}
