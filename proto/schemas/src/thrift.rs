//! Thrift: structs in the binary or the compact protocol, or as JSON with the names of their fields.

mod changes;
mod description;

use std::collections::BTreeSet;

use serde_json::Value;
use weft_common::text::without_bom;
use weft_thrift_wire::{Limits, Protocol, Tree};

use self::description::{Description, Struct, Type};
use crate::{Compatibility, FieldError, at, essence, excerpt, fault, is_json};

/// The protocols that data may be in, each with its media type.
const FORMS: [(Protocol, &str); 2] = [
    (Protocol::Binary, "application/vnd.apache.thrift.binary"),
    (Protocol::Compact, "application/vnd.apache.thrift.compact"),
];

#[derive(Debug)]
pub(crate) struct Thrift {
    description: Description,
    /// The name of the events' struct.
    name: String,
}

impl Thrift {
    pub(crate) fn new(description: &[u8], name: &str) -> Result<Thrift, FieldError> {
        let description = Description::read(without_bom(description))?;
        if description.find(name).is_none() {
            let names: Vec<&str> = description.names().collect();
            return Err(fault(format!(
                "there is no struct {}: there are {}",
                excerpt(name),
                excerpt(&names.join(", "))
            )));
        }
        Ok(Thrift { description, name: name.to_owned() })
    }

    pub(crate) fn content_type_of(&self, data: &[u8]) -> Option<&'static str> {
        let fits = |(protocol, _): &(Protocol, _)| self.check_in(*protocol, data).is_ok();
        FORMS.into_iter().find(fits).map(|(_, media_type)| media_type)
    }

    pub(crate) fn check(&self, content_type: &str, data: &[u8]) -> Result<(), FieldError> {
        let essence = essence(content_type);
        if let Some((protocol, _)) = FORMS.into_iter().find(|(_, media_type)| *media_type == essence) {
            return self.check_in(protocol, data);
        }
        match essence.as_str() {
            json if is_json(json) => {
                let json: Value = serde_json::from_slice(without_bom(data))
                    .map_err(|wrong| fault(format!("it is not valid JSON: {wrong}")))?;
                self.check_json(&Type::Struct(self.name.clone()), &json).map_err(whole)
            }
            "" | "application/x-thrift" => {
                let Err(binary) = self.check_in(Protocol::Binary, data) else { return Ok(()) };
                let Err(compact) = self.check_in(Protocol::Compact, data) else { return Ok(()) };
                Err(fault(format!(
                    "it is not a valid {} in Thrift's binary protocol ({binary}) or compact protocol ({compact}); for JSON, \
             set application/json, as with weft publish --content-type application/json",
                    self.name
                )))
            }
            other => {
                let [(_, binary), (_, compact)] = FORMS;
                let other = excerpt(other);
                Err(fault(format!("its datacontenttype is {other}: use {binary}, {compact} or application/json")))
            }
        }
    }

    pub(crate) fn may_follow(&self, old: &Thrift, rule: Compatibility) -> Result<(), FieldError> {
        changes::check((&self.description, &self.name), (&old.description, &old.name), rule)
    }

    fn check_in(&self, protocol: Protocol, data: &[u8]) -> Result<(), FieldError> {
        let tree = Tree::read_all(protocol, data, Limits::default()).map_err(|wrong| fault(wrong.to_string()))?;
        self.check_value(&Type::Struct(self.name.clone()), &tree).map_err(whole)
    }

    fn check_value(&self, of: &Type, value: &Tree) -> Result<(), FieldError> {
        match (of, value) {
            (Type::Bool, Tree::Bool(_))
            | (Type::I8, Tree::I8(_))
            | (Type::I16, Tree::I16(_))
            | (Type::I32, Tree::I32(_))
            | (Type::I64, Tree::I64(_))
            | (Type::Double, Tree::Double(_))
            | (Type::Binary, Tree::Bytes(_))
            | (Type::Uuid, Tree::Uuid(_)) => Ok(()),
            (Type::Text, Tree::Bytes(bytes)) => {
                std::str::from_utf8(bytes).map(drop).map_err(|_| fault("it is not UTF-8 text"))
            }
            (Type::Struct(name), Tree::Struct(fields)) => {
                let of = self.of(name)?;
                let mut seen = BTreeSet::new();
                for (id, value) in fields {
                    let Some(field) = of.fields.get(id) else {
                        return Err(fault(format!("{name} has no field of id {id}")));
                    };
                    self.check_value(&field.of, value).map_err(|wrong| inside(&field.name, wrong))?;
                    seen.insert(*id);
                }
                complete(name, of, &seen)
            }
            (Type::List(of), Tree::List(_, elements)) | (Type::Set(of), Tree::Set(_, elements)) => {
                each(elements, |element| self.check_value(of, element))
            }
            (Type::Map(key, value), Tree::Map(_, _, entries)) => each(entries, |(its_key, its_value)| {
                self.check_value(key, its_key)?;
                self.check_value(value, its_value)
            }),
            _ => Err(fault(format!("it is not a valid {of}"))),
        }
    }

    fn check_json(&self, of: &Type, json: &Value) -> Result<(), FieldError> {
        let number = json.as_i64();
        let fits = match (of, json) {
            (Type::Struct(name), Value::Object(members)) => {
                let of = self.of(name)?;
                let mut seen = BTreeSet::new();
                for (member, value) in members.iter().filter(|(_, value)| !value.is_null()) {
                    let Some((id, field)) = of.named(member) else {
                        return Err(fault(format!("{name} has no field {}", excerpt(member))));
                    };
                    self.check_json(&field.of, value).map_err(|wrong| inside(member, wrong))?;
                    seen.insert(id);
                }
                return complete(name, of, &seen);
            }
            (Type::List(of) | Type::Set(of), Value::Array(elements)) => {
                return each(elements, |element| self.check_json(of, element));
            }
            (Type::Map(key, value), Value::Object(members)) => {
                return each(members, |(its_key, its_value)| {
                    // JSON object keys are strings, whatever the key type in the IDL.
                    let its_key = match &**key {
                        Type::Text | Type::Binary | Type::Uuid => Value::from(its_key.as_str()),
                        _ => serde_json::from_str(its_key).unwrap_or_default(),
                    };
                    self.check_json(key, &its_key)?;
                    self.check_json(value, its_value)
                });
            }
            (Type::Bool, json) => json.is_boolean(),
            (Type::I8, _) => number.is_some_and(|number| i8::try_from(number).is_ok()),
            (Type::I16, _) => number.is_some_and(|number| i16::try_from(number).is_ok()),
            (Type::I32, _) => number.is_some_and(|number| i32::try_from(number).is_ok()),
            (Type::I64, _) => number.is_some(),
            (Type::Double, json) => json.is_number(),
            (Type::Text | Type::Binary | Type::Uuid, json) => json.is_string(),
            _ => false,
        };
        if fits { Ok(()) } else { Err(fault(format!("it is not a valid {of}"))) }
    }

    fn of(&self, name: &str) -> Result<&Struct, FieldError> {
        self.description.find(name).ok_or_else(|| fault(format!("{name} is not described")))
    }
}

/// Checks that all required fields are present, and that a union has exactly one.
fn complete(name: &str, of: &Struct, seen: &BTreeSet<i16>) -> Result<(), FieldError> {
    if let Some(missing) = of.required.iter().find(|id| !seen.contains(*id)) {
        return Err(fault(format!("it lacks {}, which {name} requires", of.fields[missing].name)));
    }
    if of.is_union && seen.len() != 1 {
        return Err(fault(format!("{name} is a union: it must have one field, but has {}", seen.len())));
    }
    Ok(())
}

fn each<T>(
    elements: impl IntoIterator<Item = T>,
    check: impl Fn(T) -> Result<(), FieldError>,
) -> Result<(), FieldError> {
    for (index, element) in elements.into_iter().enumerate() {
        check(element).map_err(|error| at(format!("[{index}]{}", error.path), error.reason))?;
    }
    Ok(())
}

/// Prepends a field name to an error's path. Paths are built only on failure.
fn inside(field: &str, error: FieldError) -> FieldError {
    at(format!(".{}{}", excerpt(field), error.path), error.reason)
}

/// Removes the leading dot from a finished path.
fn whole(error: FieldError) -> FieldError {
    at(error.path.trim_start_matches('.'), error.reason)
}
