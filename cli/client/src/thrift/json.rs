//! Converts between JSON and Thrift values, guided by an IDL.

use serde_json::{Map, Number, Value};
use weft_cli_base::encode;
use weft_thrift_idl::{Enum, Requiredness};
use weft_thrift_wire::{Kind, Tree};

use super::idl::{Fields, Idl, ResolvedType, ScopedType};

impl Idl {
    /// Converts a JSON object to a struct with these fields. `path` locates the object in error messages.
    ///
    /// # Errors
    /// The message gives the path of the invalid value and what was expected.
    pub(super) fn to_struct(&self, fields: &Fields<'_>, json: &Value, path: &str) -> Result<Tree, String> {
        let Value::Object(object) = json else { return Err(format!("{path}: expected an object, found {json}")) };
        let names = || fields.all.iter().map(|field| field.name.as_str());
        if let Some(unknown) = object.keys().find(|key| names().all(|name| name != key.as_str())) {
            let all: Vec<&str> = names().collect();
            let all = if all.is_empty() { "no fields".to_owned() } else { all.join(", ") };
            return Err(format!("{path}: unknown field {unknown:?}; {} accepts {all}", fields.name));
        }
        let mut tree = Vec::new();
        for field in fields.all {
            let name = field.name.as_str();
            match object.get(name).filter(|value| !value.is_null()) {
                Some(value) => {
                    let value = self.to_tree(fields.field_type(field), value, &format!("{path}.{name}"))?;
                    tree.push((field.id, value));
                }
                None if fields.is_strict && field.requiredness == Requiredness::Required => {
                    return Err(format!("{path}: missing field {name:?}, which {} requires", fields.name));
                }
                None => {}
            }
        }
        Ok(Tree::Struct(tree))
    }

    fn to_tree(&self, typed: ScopedType<'_>, json: &Value, path: &str) -> Result<Tree, String> {
        let wrong = |wanted: &str| format!("{path}: expected {wanted}, found {json}");
        let text = |wanted: &str| json.as_str().ok_or_else(|| wrong(wanted));
        let elements = || json.as_array().ok_or_else(|| wrong("a list"));
        let all = |of: ScopedType<'_>| {
            let element = |(at, value)| self.to_tree(of, value, &format!("{path}[{at}]"));
            elements()?.iter().enumerate().map(element).collect::<Result<Vec<_>, _>>()
        };
        Ok(match self.resolve(typed)? {
            ResolvedType::Void => return Err(wrong("no value")),
            ResolvedType::Bool => Tree::Bool(json.as_bool().ok_or_else(|| wrong("true or false"))?),
            ResolvedType::I8 => Tree::I8(integer(json).ok_or_else(|| wrong("an integer from -128 to 127"))?),
            ResolvedType::I16 => Tree::I16(integer(json).ok_or_else(|| wrong("a 16-bit integer"))?),
            ResolvedType::I32 => Tree::I32(integer(json).ok_or_else(|| wrong("a 32-bit integer"))?),
            ResolvedType::I64 => Tree::I64(integer(json).ok_or_else(|| wrong("a 64-bit integer"))?),
            ResolvedType::Double => Tree::Double(json.as_f64().ok_or_else(|| wrong("a number"))?),
            ResolvedType::Text => Tree::Bytes(text("a string")?.to_owned().into()),
            ResolvedType::Binary => Tree::Bytes(encode::decode(text("base64")?).map_err(|_| wrong("base64"))?.into()),
            ResolvedType::Uuid => Tree::Uuid(text("a UUID").ok().and_then(uuid).ok_or_else(|| wrong("a UUID"))?),
            ResolvedType::Enum(names) => {
                let found = json.as_str().and_then(|name| numbers(names).find(|(known, _)| *known == name));
                let number = found.map(|(_, number)| number).or_else(|| integer(json));
                let all = || numbers(names).map(|(name, _)| name).collect::<Vec<_>>().join(", ");
                Tree::I32(number.ok_or_else(|| wrong(&format!("one of {}, or a number", all())))?)
            }
            ResolvedType::Struct(fields) => self.to_struct(&fields, json, path)?,
            ResolvedType::List(of) => Tree::List(self.kind(of)?, all(of)?),
            ResolvedType::Set(of) => Tree::Set(self.kind(of)?, all(of)?),
            ResolvedType::Map(key, value) => {
                let entry = |key_json: &Value, value_json: &Value| {
                    let path = format!("{path}[{key_json}]");
                    Ok::<_, String>((self.to_tree(key, key_json, &path)?, self.to_tree(value, value_json, &path)?))
                };
                let entries = match json {
                    Value::Object(object) => {
                        // JSON keys are always strings, so parse them if the IDL's key type is not.
                        let is_text = matches!(
                            self.resolve(key)?,
                            ResolvedType::Text | ResolvedType::Binary | ResolvedType::Uuid | ResolvedType::Enum(_)
                        );
                        let key_of = |key: &String| match is_text {
                            true => Value::from(key.as_str()),
                            false => serde_json::from_str(key).unwrap_or_else(|_| key.as_str().into()),
                        };
                        object.iter().map(|(key, value)| entry(&key_of(key), value)).collect::<Result<_, _>>()?
                    }
                    Value::Array(pairs) => {
                        let pair = |pair: &Value| match pair.as_array().map(Vec::as_slice) {
                            Some([key, value]) => entry(key, value),
                            _ => Err(wrong("an object, or a list of pairs")),
                        };
                        pairs.iter().map(pair).collect::<Result<_, _>>()?
                    }
                    _ => return Err(wrong("an object, or a list of pairs")),
                };
                Tree::Map(self.kind(key)?, self.kind(value)?, entries)
            }
        })
    }

    /// Returns the wire type of a container's elements.
    fn kind(&self, typed: ScopedType<'_>) -> Result<Kind, String> {
        Ok(match self.resolve(typed)? {
            ResolvedType::Void => return Err("a container element cannot have the type void".to_owned()),
            ResolvedType::Bool => Kind::Bool,
            ResolvedType::I8 => Kind::I8,
            ResolvedType::I16 => Kind::I16,
            ResolvedType::I32 | ResolvedType::Enum(_) => Kind::I32,
            ResolvedType::I64 => Kind::I64,
            ResolvedType::Double => Kind::Double,
            ResolvedType::Text | ResolvedType::Binary => Kind::Bytes,
            ResolvedType::Uuid => Kind::Uuid,
            ResolvedType::Struct(_) => Kind::Struct,
            ResolvedType::List(_) => Kind::List,
            ResolvedType::Set(_) => Kind::Set,
            ResolvedType::Map(..) => Kind::Map,
        })
    }

    /// Converts a Thrift value to JSON. Values that the IDL does not declare, or declares with another type, fall back
    /// to `to_untyped_json`.
    pub(super) fn to_json(&self, typed: ScopedType<'_>, tree: &Tree) -> Result<Value, String> {
        let all = |of: ScopedType<'_>, elements: &[Tree]| {
            elements.iter().map(|element| self.to_json(of, element)).collect::<Result<Vec<_>, _>>()
        };
        Ok(match (self.resolve(typed)?, tree) {
            (ResolvedType::Binary, Tree::Bytes(bytes)) => encode::encode(bytes).into(),
            (ResolvedType::Enum(names), Tree::I32(number)) => match numbers(names).find(|(_, known)| known == number) {
                Some((name, _)) => name.into(),
                None => (*number).into(),
            },
            (ResolvedType::Struct(fields), Tree::Struct(values)) => {
                let mut object = Map::new();
                for (number, value) in values {
                    match fields.all.iter().find(|field| field.id == *number) {
                        Some(field) => {
                            object.insert(field.name.to_string(), self.to_json(fields.field_type(field), value)?)
                        }
                        None => object.insert(number.to_string(), to_untyped_json(value)),
                    };
                }
                object.into()
            }
            (ResolvedType::List(of), Tree::List(_, elements)) | (ResolvedType::Set(of), Tree::Set(_, elements)) => {
                all(of, elements)?.into()
            }
            (ResolvedType::Map(key, value), Tree::Map(_, _, entries)) => {
                let entry = |(entry_key, entry_value): &(Tree, Tree)| {
                    Ok::<_, String>((self.to_json(key, entry_key)?, self.to_json(value, entry_value)?))
                };
                map(&entries.iter().map(entry).collect::<Result<Vec<_>, _>>()?)
            }
            (_, tree) => to_untyped_json(tree),
        })
    }
}

/// Converts a Thrift value to JSON without an IDL. Fields are keyed by ID, and bytes are shown as text where possible.
pub(super) fn to_untyped_json(tree: &Tree) -> Value {
    let all = |elements: &[Tree]| elements.iter().map(to_untyped_json).collect::<Vec<_>>().into();
    match tree {
        Tree::Bool(value) => (*value).into(),
        Tree::I8(value) => (*value).into(),
        Tree::I16(value) => (*value).into(),
        Tree::I32(value) => (*value).into(),
        Tree::I64(value) => (*value).into(),
        // JSON cannot represent NaN or infinity, so those become strings.
        Tree::Double(value) => Number::from_f64(*value).map_or_else(|| value.to_string().into(), Value::Number),
        Tree::Bytes(bytes) => encode::show(bytes).into(),
        Tree::Uuid(bytes) => {
            let hex = format!("{:032x}", u128::from_be_bytes(*bytes));
            [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-").into()
        }
        Tree::Struct(fields) => {
            fields.iter().map(|(id, value)| (id.to_string(), to_untyped_json(value))).collect::<Map<_, _>>().into()
        }
        Tree::List(_, elements) | Tree::Set(_, elements) => all(elements),
        Tree::Map(_, _, entries) => {
            map(&entries.iter().map(|(key, value)| (to_untyped_json(key), to_untyped_json(value))).collect::<Vec<_>>())
        }
    }
}

/// Converts map entries to a JSON object if all keys are scalars, and to a list of pairs otherwise.
fn map(entries: &[(Value, Value)]) -> Value {
    let name = |key: &Value| match key {
        Value::String(name) => Some(name.clone()),
        Value::Number(_) | Value::Bool(_) => Some(key.to_string()),
        _ => None,
    };
    let named: Option<Map<String, Value>> =
        entries.iter().map(|(key, value)| Some((name(key)?, value.clone()))).collect();
    let pairs = || entries.iter().map(|(key, value)| Value::from(vec![key.clone(), value.clone()])).collect();
    named.map_or_else(pairs, Value::Object)
}

fn integer<T: TryFrom<i64>>(json: &Value) -> Option<T> {
    json.as_i64().and_then(|number| T::try_from(number).ok())
}

fn uuid(text: &str) -> Option<[u8; 16]> {
    let hex: String = text.chars().filter(|letter| *letter != '-').collect();
    let number = (hex.len() == 32).then(|| u128::from_str_radix(&hex, 16).ok())?;
    number.map(u128::to_be_bytes)
}

/// The names and numbers of an enum's members.
fn numbers(names: &Enum) -> impl Iterator<Item = (&str, i32)> {
    names.values.iter().map(|value| (value.name.as_str(), value.number))
}
