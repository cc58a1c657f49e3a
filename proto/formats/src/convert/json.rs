//! JSON: bytes are base64, keys are strings, numbers have 64 bits.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::DeserializeSeed;
use serde::ser::{Error, Serialize, SerializeMap, Serializer};
use serde_json::value::RawValue;
use weft_common::text::without_bom;

use super::number::fits_64_bits;
use super::value::{Value, ValueBudget, ValueSeed, name};
use super::{Output, Unconvertible};
use crate::excerpt;

pub(super) fn is(data: &[u8]) -> bool {
    serde_json::from_slice::<&RawValue>(without_bom(data)).is_ok()
}

pub(super) fn read(data: &[u8]) -> Result<Value, Unconvertible> {
    let mut json = serde_json::Deserializer::from_slice(without_bom(data));
    let budget = ValueBudget::new();
    let value = ValueSeed { budget: &budget, depth: 0 }.deserialize(&mut json).map_err(Unconvertible::new)?;
    json.end().map_err(Unconvertible::new)?;
    match rounded_number(data) {
        Some(number) => Err(Unconvertible(format!("{} does not fit into 64 bits", excerpt(number)))),
        None => Ok(value),
    }
}

/// Returns the first number of valid JSON that the parser had to round.
fn rounded_number(json: &[u8]) -> Option<&str> {
    let mut rest = json;
    while let Some(at) = rest.iter().position(|byte| matches!(byte, b'"' | b'-' | b'0'..=b'9')) {
        rest = &rest[at..];
        if rest[0] == b'"' {
            rest = after_string(&rest[1..]);
            continue;
        }
        let is_number = |byte: &u8| matches!(byte, b'0'..=b'9' | b'-' | b'+' | b'.' | b'e' | b'E');
        let (number, after) = rest.split_at(rest.iter().position(|byte| !is_number(byte)).unwrap_or(rest.len()));
        let text = std::str::from_utf8(number).unwrap_or_default();
        if !fits_64_bits(text) {
            return Some(text);
        }
        rest = after;
    }
    None
}

fn after_string(mut rest: &[u8]) -> &[u8] {
    while let Some(at) = rest.iter().position(|byte| matches!(byte, b'"' | b'\\')) {
        let escaped = rest[at] == b'\\';
        rest = rest.get(at + 1 + usize::from(escaped)..).unwrap_or_default();
        if !escaped {
            break;
        }
    }
    rest
}

pub(super) fn write(value: &Value, output: &mut Output) -> Result<(), Unconvertible> {
    serde_json::to_writer(output, &Json(value)).map_err(Unconvertible::new)
}

struct Json<'a>(&'a Value);

impl Serialize for Json<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::Float(number) if !number.is_finite() => {
                Err(S::Error::custom(format!("JSON cannot represent {number}")))
            }
            Value::Bytes(bytes) => to.serialize_str(&STANDARD.encode(bytes)),
            Value::List(values) => to.collect_seq(values.iter().map(Json)),
            Value::Map(members) => {
                let mut map = to.serialize_map(Some(members.len()))?;
                for (key, value) in members {
                    map.serialize_entry(&name(key).map_err(S::Error::custom)?, &Json(value))?;
                }
                map.end()
            }
            plain => plain.serialize(to),
        }
    }
}
