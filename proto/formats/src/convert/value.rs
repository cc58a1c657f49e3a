//! The intermediate representation of event data during a conversion.

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde::ser::{Serialize, SerializeMap, Serializer};

use super::{DEPTH_MAX, Unconvertible, VALUES_MAX};

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Value {
    Null,
    Bool(bool),
    /// Always negative. Other integers are `Unsigned`.
    Signed(i64),
    Unsigned(u64),
    Float(f64),
    Text(String),
    Bytes(Vec<u8>),
    List(Vec<Value>),
    /// Members keep their order, and keys can have any type.
    Map(Vec<(Value, Value)>),
}

impl From<i64> for Value {
    fn from(number: i64) -> Value {
        u64::try_from(number).map_or(Value::Signed(number), Value::Unsigned)
    }
}

impl Value {
    /// Rejects maps from which a reader would drop a member. Without `typed_keys`, keys become strings, so `1` and `"1"` collide.
    pub(super) fn check_keys(&self, typed_keys: bool) -> Result<(), Unconvertible> {
        match self {
            Value::List(values) => values.iter().try_for_each(|value| value.check_keys(typed_keys)),
            Value::Map(members) => {
                let mut seen = BTreeSet::new();
                for (key, value) in members {
                    let is_distinct_type = typed_keys && !matches!(key, Value::Text(_));
                    if name(key).is_ok_and(|name| !seen.insert((is_distinct_type, name))) {
                        return Err(Unconvertible::new("a map has a duplicate key"));
                    }
                    value.check_keys(typed_keys)?;
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

/// Converts a key to a string, for formats that have only string keys.
pub(super) fn name(key: &Value) -> Result<Cow<'_, str>, Unconvertible> {
    match key {
        Value::Text(text) => Ok(text.into()),
        Value::Signed(number) => Ok(number.to_string().into()),
        Value::Unsigned(number) => Ok(number.to_string().into()),
        Value::Bool(value) => Ok(value.to_string().into()),
        _ => Err(Unconvertible::new("a map key is not a string, integer or boolean")),
    }
}

/// The serialization for binary formats.
impl Serialize for Value {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            Value::Null => to.serialize_unit(),
            Value::Bool(value) => to.serialize_bool(*value),
            Value::Signed(number) => to.serialize_i64(*number),
            Value::Unsigned(number) => to.serialize_u64(*number),
            Value::Float(number) => to.serialize_f64(*number),
            Value::Text(text) => to.serialize_str(text),
            Value::Bytes(bytes) => to.serialize_bytes(bytes),
            Value::List(values) => to.collect_seq(values),
            Value::Map(members) => {
                let mut map = to.serialize_map(Some(members.len()))?;
                members.iter().try_for_each(|(key, value)| map.serialize_entry(key, value))?;
                map.end()
            }
        }
    }
}

/// Limits the number of values and their nesting, so that a small input cannot expand to a large tree.
pub(super) struct ValueBudget(Cell<usize>);

impl ValueBudget {
    pub(super) fn new() -> ValueBudget {
        ValueBudget(Cell::new(VALUES_MAX))
    }

    /// Accounts for one value at nesting level `depth`.
    pub(super) fn take(&self, depth: usize) -> Result<(), Unconvertible> {
        if depth > DEPTH_MAX {
            return Err(Unconvertible(format!("lists and maps are nested more than {DEPTH_MAX} deep")));
        }
        let left = self.0.get().checked_sub(1);
        self.0.set(left.ok_or_else(|| Unconvertible(format!("it holds more than {VALUES_MAX} values")))?);
        Ok(())
    }
}

/// Deserializes a `Value` from any self-describing format, within a budget.
#[derive(Clone, Copy)]
pub(super) struct ValueSeed<'a> {
    pub(super) budget: &'a ValueBudget,
    pub(super) depth: usize,
}

impl ValueSeed<'_> {
    fn within(self) -> Self {
        ValueSeed { depth: self.depth + 1, ..self }
    }
}

impl<'de> DeserializeSeed<'de> for ValueSeed<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Value, D::Error> {
        self.budget.take(self.depth).map_err(D::Error::custom)?;
        from.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ValueSeed<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("a value that all formats have")
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<Value, E> {
        Ok(Value::Unsigned(number))
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<Value, E> {
        Ok(Value::Float(number))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Value, E> {
        Ok(Value::Text(text.to_owned()))
    }

    fn visit_string<E: Error>(self, text: String) -> Result<Value, E> {
        Ok(Value::Text(text))
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Value, E> {
        Ok(Value::Bytes(bytes.to_vec()))
    }

    /// Only MessagePack has these.
    fn visit_newtype_struct<D: Deserializer<'de>>(self, _: D) -> Result<Value, D::Error> {
        Err(D::Error::custom("it has an extension type, which only MessagePack supports"))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        let mut values = Vec::new();
        while let Some(value) = list.next_element_seed(self.within())? {
            values.push(value);
        }
        Ok(Value::List(values))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut members = Vec::new();
        while let Some(member) = map.next_entry_seed(self.within(), self.within())? {
            members.push(member);
        }
        Ok(Value::Map(members))
    }
}
