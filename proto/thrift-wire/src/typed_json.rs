//! Values in Thrift's JSON, which names their types: `{"1":{"str":"a"},"2":{"lst":["i32",2,7,8]}}`.
//!
//! Source: apache/thrift, lib/cpp/src/thrift/protocol/TJSONProtocol.cpp.

use std::cell::Cell;
use std::fmt::{self, Write};

use bytes::Bytes;
use serde::de::{DeserializeSeed, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};

use crate::value::Kind;
use crate::{Error, Limits, Tree};

const NAMES: [(Kind, &str); 12] = [
    (Kind::Bool, "tf"),
    (Kind::I8, "i8"),
    (Kind::I16, "i16"),
    (Kind::I32, "i32"),
    (Kind::I64, "i64"),
    (Kind::Double, "dbl"),
    (Kind::Bytes, "str"),
    (Kind::Struct, "rec"),
    (Kind::Map, "map"),
    (Kind::Set, "set"),
    (Kind::List, "lst"),
    (Kind::Uuid, "uid"),
];

fn name(kind: Kind) -> &'static str {
    NAMES.iter().find(|(known, _)| *known == kind).expect("every kind has a name").1
}

fn kind<E: serde::de::Error>(name: &str) -> Result<Kind, E> {
    let found = NAMES.iter().find(|(_, known)| *known == name);
    found.map(|(kind, _)| *kind).ok_or_else(|| E::custom(format_args!("the type {name:?} is unknown")))
}

/// Reads the struct `body`. serde_json bounds how deep it may be.
pub(crate) fn read(body: &[u8], limits: Limits) -> Result<Tree, Error> {
    // The struct itself does not count.
    let left = Cell::new(Some(limits.values_max.saturating_add(1)));
    let mut json = serde_json::Deserializer::from_slice(body);
    let read = Seed { kind: Kind::Struct, left: &left }.deserialize(&mut json);
    read.and_then(|tree| json.end().map(|()| tree)).map_err(|error| match left.get() {
        None => Error::TooManyValues(limits.values_max),
        Some(_) => Error::JsonValue(error.to_string()),
    })
}

/// Deserializes a value of a known type.
#[derive(Clone, Copy)]
struct Seed<'a> {
    kind: Kind,
    /// The number of values still allowed, or `None` once the limit is exceeded.
    left: &'a Cell<Option<usize>>,
}

impl<'de> DeserializeSeed<'de> for Seed<'_> {
    type Value = Tree;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<Tree, D::Error> {
        self.left.set(self.left.get().and_then(|left| left.checked_sub(1)));
        if self.left.get().is_none() {
            return Err(D::Error::custom("too many values"));
        }
        json.deserialize_any(self)
    }
}

impl Seed<'_> {
    fn number<E: serde::de::Error>(self, number: i64) -> Result<Tree, E> {
        let small = |_| E::custom(format_args!("{number} is too large for its type, {}", name(self.kind)));
        Ok(match self.kind {
            Kind::Bool => Tree::Bool(number != 0),
            Kind::I8 => Tree::I8(number.try_into().map_err(small)?),
            Kind::I16 => Tree::I16(number.try_into().map_err(small)?),
            Kind::I32 => Tree::I32(number.try_into().map_err(small)?),
            Kind::I64 => Tree::I64(number),
            Kind::Double => Tree::Double(number as f64),
            _ => return Err(E::custom(format_args!("{number} is not a valid {}", name(self.kind)))),
        })
    }
}

impl<'de> Visitor<'de> for Seed<'_> {
    type Value = Tree;

    fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "a value of the type {}", name(self.kind))
    }

    fn visit_i64<E: serde::de::Error>(self, number: i64) -> Result<Tree, E> {
        self.number(number)
    }

    fn visit_u64<E: serde::de::Error>(self, number: u64) -> Result<Tree, E> {
        if self.kind == Kind::Double {
            return Ok(Tree::Double(number as f64));
        }
        self.number(i64::try_from(number).map_err(|_| E::custom("a number has more than 64 bits"))?)
    }

    fn visit_f64<E: serde::de::Error>(self, number: f64) -> Result<Tree, E> {
        if self.kind == Kind::Double { Ok(Tree::Double(number)) } else { Err(E::custom("a number is not whole")) }
    }

    /// Keys of maps are text, whatever their type is.
    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Tree, E> {
        let wrong = || E::custom(format_args!("{text:?} is not a valid {}", name(self.kind)));
        match self.kind {
            Kind::Bytes => Ok(Tree::Bytes(Bytes::copy_from_slice(text.as_bytes()))),
            Kind::Uuid => {
                let hex = text.replace('-', "");
                let number = (hex.len() == 32).then(|| u128::from_str_radix(&hex, 16).ok()).flatten();
                number.map(|number| Tree::Uuid(number.to_be_bytes())).ok_or_else(wrong)
            }
            Kind::Double => text.parse().map(Tree::Double).map_err(|_| wrong()),
            _ => self.number(text.parse().map_err(|_| wrong())?),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut json: A) -> Result<Tree, A::Error> {
        let short = || A::Error::custom("a container must begin with the types and the number of its elements");
        let mut next_kind = || kind(&json.next_element::<String>()?.ok_or_else(short)?);
        let first = next_kind()?;
        let second = if self.kind == Kind::Map { next_kind()? } else { first };
        json.next_element::<u32>()?.ok_or_else(short)?;
        let of = Seed { kind: first, left: self.left };
        if self.kind == Kind::Map {
            let entries = Entries { key: of, value: Seed { kind: second, ..of } };
            let entries = json.next_element_seed(entries)?.ok_or_else(short)?;
            return Ok(Tree::Map(first, second, entries));
        }
        let mut elements = Vec::new();
        while let Some(element) = json.next_element_seed(of)? {
            elements.push(element);
        }
        match self.kind {
            Kind::List => Ok(Tree::List(first, elements)),
            Kind::Set => Ok(Tree::Set(first, elements)),
            _ => Err(A::Error::custom(format_args!("a list is not a valid {}", name(self.kind)))),
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut json: A) -> Result<Tree, A::Error> {
        if self.kind != Kind::Struct {
            return Err(A::Error::custom(format_args!("an object is not a valid {}", name(self.kind))));
        }
        let mut fields = Vec::new();
        while let Some(id) = json.next_key::<String>()? {
            let id = id.parse().map_err(|_| A::Error::custom(format_args!("{id:?} is not a field ID")))?;
            fields.push((id, json.next_value_seed(Field(self.left))?));
        }
        Ok(Tree::Struct(fields))
    }
}

/// `{"TYPE":VALUE}`.
struct Field<'a>(&'a Cell<Option<usize>>);

impl<'de> DeserializeSeed<'de> for Field<'_> {
    type Value = Tree;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<Tree, D::Error> {
        json.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for Field<'_> {
    type Value = Tree;

    fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "an object with a type and a value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut json: A) -> Result<Tree, A::Error> {
        let named = json.next_key::<String>()?.ok_or_else(|| A::Error::custom("a field has no type"))?;
        json.next_value_seed(Seed { kind: kind(&named)?, left: self.0 })
    }
}

struct Entries<'a> {
    key: Seed<'a>,
    value: Seed<'a>,
}

impl<'de> DeserializeSeed<'de> for Entries<'_> {
    type Value = Vec<(Tree, Tree)>;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<Self::Value, D::Error> {
        json.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for Entries<'_> {
    type Value = Vec<(Tree, Tree)>;

    fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "an object with the entries of a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut json: A) -> Result<Self::Value, A::Error> {
        let mut entries = Vec::new();
        while let Some(key) = json.next_key_seed(self.key)? {
            entries.push((key, json.next_value_seed(self.value)?));
        }
        Ok(entries)
    }
}

/// Appends a value.
pub(crate) fn write(out: &mut String, tree: &Tree) {
    let quoted = |out: &mut String, text: &str| out.push_str(&serde_json::Value::from(text).to_string());
    match tree {
        Tree::Bool(value) => out.push(if *value { '1' } else { '0' }),
        Tree::I8(value) => put(out, value),
        Tree::I16(value) => put(out, value),
        Tree::I32(value) => put(out, value),
        Tree::I64(value) => put(out, value),
        Tree::Double(value) if value.is_finite() => put(out, value),
        Tree::Double(value) if value.is_nan() => out.push_str("\"NaN\""),
        Tree::Double(value) => out.push_str(if *value > 0.0 { "\"Infinity\"" } else { "\"-Infinity\"" }),
        Tree::Bytes(bytes) => quoted(out, &String::from_utf8_lossy(bytes)),
        Tree::Uuid(bytes) => {
            let hex = format!("{:032x}", u128::from_be_bytes(*bytes));
            quoted(out, &[&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-"));
        }
        Tree::Struct(fields) => {
            out.push('{');
            for (index, (id, value)) in fields.iter().enumerate() {
                let comma = if index > 0 { "," } else { "" };
                put(out, format_args!("{comma}\"{id}\":{{\"{}\":", name(value.kind())));
                write(out, value);
                out.push('}');
            }
            out.push('}');
        }
        Tree::List(kind, elements) | Tree::Set(kind, elements) => {
            put(out, format_args!("[\"{}\",{}", name(*kind), elements.len()));
            for element in elements {
                out.push(',');
                write(out, element);
            }
            out.push(']');
        }
        Tree::Map(key, value, entries) => {
            put(out, format_args!("[\"{}\",\"{}\",{},{{", name(*key), name(*value), entries.len()));
            for (index, (key, value)) in entries.iter().enumerate() {
                out.push_str(if index > 0 { "," } else { "" });
                let mut text = String::new();
                write(&mut text, key);
                // JSON keys must be strings, so other keys are quoted.
                if text.starts_with('"') {
                    out.push_str(&text)
                } else {
                    quoted(out, &text)
                }
                out.push(':');
                write(out, value);
            }
            out.push_str("}]");
        }
    }
}

fn put(out: &mut String, value: impl fmt::Display) {
    write!(out, "{value}").expect("writing to a String cannot fail");
}
