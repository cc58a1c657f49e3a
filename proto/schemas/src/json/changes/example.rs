//! Finds an example document that illustrates an incompatibility between two schema versions.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use crate::{Origin, Schema};

/// Maximum nesting of arrays, objects and alternatives in an example.
const DEPTH_MAX: u32 = 5;
/// The largest `minLength` for which an example string is generated.
const CHARS_MAX: u64 = 40;
/// Bytes of an array whose items are repeated to reach `minItems`.
const ARRAY_BYTES_MAX: u64 = 256;

/// Searches for a short document that the writer's schema accepts and the reader's rejects. `left` is the difference of
/// the two schemas, if `jsonschema` computed it.
pub(super) fn between(reader: &Value, writer: &Value, left: Option<&Value>) -> Option<Value> {
    let compile = |schema: &Value| Schema::json(schema.to_string().as_bytes(), Origin::Registered).ok();
    let reader_schema = compile(reader)?;
    let writer_schema = compile(writer)?;
    let left = left.and_then(|left| guess(left, false, DEPTH_MAX));
    let mut guesses = left.into_iter().chain([false, true].into_iter().filter_map(|all| guess(writer, all, DEPTH_MAX)));
    guesses.find(|data| {
        let text = data.to_string();
        writer_schema.check("", text.as_bytes()).is_ok() && reader_schema.check("", text.as_bytes()).is_err()
    })
}

/// Builds a candidate from a few common keywords. The caller validates it against the rest. With `all`, optional
/// properties are included.
fn guess(schema: &Value, all: bool, depth: u32) -> Option<Value> {
    let depth = depth.checked_sub(1)?;
    if let Some(value) = schema.get("const") {
        return Some(value.clone());
    }
    for keyword in ["enum", "examples"] {
        if let Some(value) = schema.get(keyword).and_then(|values| values.get(0)) {
            return Some(value.clone());
        }
    }
    for keyword in ["anyOf", "oneOf"] {
        if let Some(kinds) = schema.get(keyword).and_then(Value::as_array) {
            return kinds.iter().find_map(|one| guess(one, all, depth));
        }
    }
    let kind = match schema.get("type") {
        Some(Value::Array(names)) => names.first()?.as_str()?,
        Some(name) => name.as_str()?,
        None => "object",
    };
    Some(match kind {
        "null" => Value::Null,
        "boolean" => json!(true),
        "string" => text(schema)?,
        "integer" => number(schema, 1.0),
        "number" => number(schema, 0.5),
        "array" => {
            let count = schema.get("minItems").and_then(Value::as_u64).unwrap_or(0);
            let item = schema.get("items").map_or(Some(json!(1)), |items| guess(items, all, depth));
            if count == 0 {
                return Some(json!([]));
            }
            let item = item.filter(|item| count.saturating_mul(item.to_string().len() as u64) <= ARRAY_BYTES_MAX)?;
            Value::Array(vec![item; usize::try_from(count).ok()?])
        }
        _ => object(schema, all, depth)?,
    })
}

fn text(schema: &Value) -> Option<Value> {
    let length = schema.get("minLength").and_then(Value::as_u64).unwrap_or(1);
    (length <= CHARS_MAX).then(|| Value::from("a".repeat(usize::try_from(length).unwrap_or(1))))
}

/// A number at a limit, or one `step` beyond it.
fn number(schema: &Value, step: f64) -> Value {
    let limit = |keyword| schema.get(keyword).cloned();
    let beyond = |keyword, step: f64| schema.get(keyword).and_then(Value::as_f64).map(|limit| whole(limit + step));
    limit("minimum")
        .or_else(|| limit("maximum"))
        .or_else(|| beyond("exclusiveMinimum", step))
        .or_else(|| beyond("exclusiveMaximum", -step))
        .unwrap_or_else(|| whole(step))
}

/// Writes whole numbers without a fraction.
fn whole(number: f64) -> Value {
    if number.fract() == 0.0 && number.abs() < 1e15 { json!(number as i64) } else { json!(number) }
}

fn object(schema: &Value, all: bool, depth: u32) -> Option<Value> {
    let properties = schema.get("properties").and_then(Value::as_object);
    let required = schema.get("required").and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str);
    let optional = properties.filter(|_| all).into_iter().flat_map(|all| all.keys().map(String::as_str));
    let mut members = Map::new();
    for name in required.chain(optional).collect::<BTreeSet<_>>() {
        let value = properties.and_then(|properties| properties.get(name)).filter(|value| **value != true);
        members.insert(name.to_owned(), value.map_or(Some(json!(1)), |value| guess(value, all, depth))?);
    }
    Some(Value::Object(members))
}
