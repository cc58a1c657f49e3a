//! Reads struct definitions from the output of `thrift --gen json:merge`, so that validation needs no IDL parser.
//!
//! Source: <https://github.com/apache/thrift/blob/master/compiler/cpp/src/thrift/generate/t_json_generator.cc>.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;

use crate::{FieldError, at, excerpt, fault};

/// Structs, unions and exceptions, by name.
#[derive(Debug)]
pub(super) struct Description(BTreeMap<String, Struct>);

#[derive(Debug)]
pub(super) struct Struct {
    pub(super) is_union: bool,
    /// By id.
    pub(super) fields: BTreeMap<i16, Field>,
    /// The IDs of the required fields, precomputed so that validating many small structs does not scan every field each
    /// time.
    pub(super) required: Vec<i16>,
    ids: BTreeMap<String, i16>,
}

#[derive(Debug)]
pub(super) struct Field {
    pub(super) name: String,
    pub(super) of: Type,
    pub(super) is_required: bool,
}

/// A field type. Enums are `I32`, as on the wire.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Type {
    Bool,
    I8,
    I16,
    I32,
    I64,
    Double,
    Text,
    Binary,
    Uuid,
    Struct(String),
    List(Box<Type>),
    Set(Box<Type>),
    Map(Box<Type>, Box<Type>),
}

#[derive(Deserialize)]
struct Program {
    structs: Vec<RawStruct>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawStruct {
    name: String,
    #[serde(default)]
    is_union: bool,
    fields: Vec<RawField>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawField {
    key: i16,
    name: String,
    type_id: String,
    #[serde(rename = "type")]
    inner: Option<Inner>,
    #[serde(default)]
    required: String,
}

/// The details that a type ID omits: a struct's name, or a container's element types.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Inner {
    class: String,
    elem_type_id: String,
    elem_type: Option<Box<Inner>>,
    key_type_id: String,
    key_type: Option<Box<Inner>>,
    value_type_id: String,
    value_type: Option<Box<Inner>>,
}

impl Description {
    /// Parses a description, and checks that every referenced struct is defined.
    pub(super) fn read(text: &[u8]) -> Result<Description, FieldError> {
        let program: Program = serde_json::from_slice(text).map_err(|error| {
            let error = excerpt(&error.to_string());
            fault(format!("not the output of `thrift --gen json:merge`: {error}"))
        })?;
        let mut structs = BTreeMap::new();
        for RawStruct { name, is_union, fields } in program.structs {
            let mut known = BTreeMap::new();
            for RawField { key, name: field, type_id, inner, required } in fields {
                let of = Type::read(&type_id, inner.as_ref())
                    .map_err(|error| at(format!("{}.{}", excerpt(&name), excerpt(&field)), error))?;
                known.insert(key, Field { name: field, of, is_required: required == "required" });
            }
            structs.insert(name, Struct::new(is_union, known));
        }
        let description = Description(structs);
        for (name, of) in &description.0 {
            let is_open = |field: &&Field| field.of.structs().any(|inner| description.find(inner).is_none());
            if let Some(field) = of.fields.values().find(is_open) {
                let path = format!("{}.{}", excerpt(name), excerpt(&field.name));
                return Err(at(
                    path,
                    format!("{} is not described: generate the description with its includes", field.of),
                ));
            }
        }
        Ok(description)
    }

    pub(super) fn find(&self, name: &str) -> Option<&Struct> {
        self.0.get(name)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }
}

impl Struct {
    fn new(is_union: bool, fields: BTreeMap<i16, Field>) -> Struct {
        let required = fields.iter().filter(|(_, field)| field.is_required).map(|(id, _)| *id).collect();
        let ids = fields.iter().map(|(id, field)| (field.name.clone(), *id)).collect();
        Struct { is_union, fields, required, ids }
    }

    /// The field of this name, with its id.
    pub(super) fn named(&self, name: &str) -> Option<(i16, &Field)> {
        let id = *self.ids.get(name)?;
        Some((id, self.fields.get(&id)?))
    }
}

impl Type {
    fn read(id: &str, inner: Option<&Inner>) -> Result<Type, String> {
        let of = |id: &str, inner: &Option<Box<Inner>>| Type::read(id, inner.as_deref()).map(Box::new);
        Ok(match (id, inner) {
            ("bool", _) => Type::Bool,
            ("i8" | "byte", _) => Type::I8,
            ("i16", _) => Type::I16,
            ("i32", _) => Type::I32,
            ("i64", _) => Type::I64,
            ("double", _) => Type::Double,
            ("string", _) => Type::Text,
            ("binary", _) => Type::Binary,
            ("uuid", _) => Type::Uuid,
            ("struct" | "union" | "exception", Some(inner)) => Type::Struct(inner.class.clone()),
            ("list", Some(inner)) => Type::List(of(&inner.elem_type_id, &inner.elem_type)?),
            ("set", Some(inner)) => Type::Set(of(&inner.elem_type_id, &inner.elem_type)?),
            ("map", Some(inner)) => {
                Type::Map(of(&inner.key_type_id, &inner.key_type)?, of(&inner.value_type_id, &inner.value_type)?)
            }
            _ => return Err(format!("{} is not a type, or is incomplete", excerpt(id))),
        })
    }

    /// Returns the names of the structs that this type refers to.
    pub(super) fn structs(&self) -> Box<dyn Iterator<Item = &str> + '_> {
        match self {
            Type::Struct(name) => Box::new(std::iter::once(name.as_str())),
            Type::List(of) | Type::Set(of) => of.structs(),
            Type::Map(key, value) => Box::new(key.structs().chain(value.structs())),
            _ => Box::new(std::iter::empty()),
        }
    }
}

impl fmt::Display for Type {
    /// Formats the type in IDL syntax.
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self {
            Type::Bool => "bool",
            Type::I8 => "i8",
            Type::I16 => "i16",
            Type::I32 => "i32",
            Type::I64 => "i64",
            Type::Double => "double",
            Type::Text => "string",
            Type::Binary => "binary",
            Type::Uuid => "uuid",
            Type::Struct(name) => name,
            Type::List(of) => return write!(out, "list<{of}>"),
            Type::Set(of) => return write!(out, "set<{of}>"),
            Type::Map(key, value) => return write!(out, "map<{key}, {value}>"),
        };
        out.write_str(name)
    }
}
