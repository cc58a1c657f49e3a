//! Parses field values from path segments and query parameters.

use base64::Engine;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE};
use prost_reflect::{FieldDescriptor, Kind, Value};

/// Parses the value of a field, or one element of a repeated field.
///
/// # Errors
/// A message that describes the expected format.
pub(crate) fn value(field: &FieldDescriptor, text: &str) -> Result<Value, String> {
    let number = |value: Option<Value>| value.ok_or_else(|| format!("{text:?} is not a valid {}", kind(field)));
    match field.kind() {
        Kind::String => Ok(Value::String(text.to_owned())),
        Kind::Bool => number(text.parse().ok().map(Value::Bool)),
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => number(text.parse().ok().map(Value::I32)),
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => number(text.parse().ok().map(Value::I64)),
        Kind::Uint32 | Kind::Fixed32 => number(text.parse().ok().map(Value::U32)),
        Kind::Uint64 | Kind::Fixed64 => number(text.parse().ok().map(Value::U64)),
        Kind::Float => number(text.parse().ok().map(Value::F32)),
        Kind::Double => number(text.parse().ok().map(Value::F64)),
        Kind::Bytes => {
            let bytes = BASE64_STANDARD.decode(text).or_else(|_| BASE64_URL_SAFE.decode(text));
            bytes.map(|bytes| Value::Bytes(bytes.into())).map_err(|error| format!("{text:?} is not base64: {error}"))
        }
        Kind::Enum(of) => {
            let value = of.get_value_by_name(text).map(|value| value.number()).or_else(|| text.parse().ok());
            value.map(Value::EnumNumber).ok_or_else(|| {
                let names: Vec<String> = of.values().map(|value| value.name().to_owned()).collect();
                format!("{text:?} is not one of {}", names.join(", "))
            })
        }
        Kind::Message(_) => Err("an object belongs in the body".into()),
    }
}

/// Describes a field's type for an error message.
fn kind(field: &FieldDescriptor) -> &'static str {
    match field.kind() {
        Kind::Bool => "bool: write true or false",
        Kind::Float | Kind::Double => "number",
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => "whole number of 32 bits",
        Kind::Uint32 | Kind::Fixed32 => "whole number from 0 to 4294967295",
        Kind::Uint64 | Kind::Fixed64 => "whole number from 0 to 18446744073709551615",
        _ => "whole number of 64 bits",
    }
}
