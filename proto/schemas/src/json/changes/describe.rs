//! Describes the most common changes between two schema versions in plain words.

use serde_json::Value;

use crate::excerpt;

/// Keywords whose value restricts the accepted data.
const LIMITS: [&str; 14] = [
    "const",
    "exclusiveMaximum",
    "exclusiveMinimum",
    "format",
    "maxItems",
    "maxLength",
    "maxProperties",
    "maximum",
    "minItems",
    "minLength",
    "minProperties",
    "minimum",
    "multipleOf",
    "pattern",
];

/// Returns the first keyword that makes `reader` stricter than `writer`, and a description of its change.
pub(super) fn change(reader: &Value, writer: &Value, reader_is_new: bool) -> Option<(String, String)> {
    let words = |now: &str, before: &str| if reader_is_new { now.to_owned() } else { before.to_owned() };
    if let Some(name) = more(reader, writer, "required") {
        return Some((
            "required".to_owned(),
            format!("{name} {}", words("is required now", "is not required any more")),
        ));
    }
    let types = (types(reader), types(writer));
    if !types.0.is_empty() && types.1.iter().any(|wanted| !takes(&types.0, wanted))
        || !types.0.is_empty() && types.1.is_empty()
    {
        return Some(("type".to_owned(), became("type", reader, writer, reader_is_new)));
    }
    if let Some(name) = refused_property(reader, writer) {
        let what = words("is not allowed any more", "is allowed now, and was not before");
        return Some((step(&name), format!("{} {what}", quoted(&name))));
    }
    if reader.get("enum").is_some()
        && let Some(value) = more(writer, reader, "enum")
    {
        let what = words("is not among the values any more", "is among the values now, and was not before");
        return Some(("enum".to_owned(), format!("{value} {what}")));
    }
    let closed = reader.get("additionalProperties") == Some(&Value::Bool(false));
    if closed && !matches!(writer.get("additionalProperties"), Some(Value::Bool(false))) {
        let what =
            words("other properties are not allowed any more", "other properties are allowed now, and were not before");
        return Some(("additionalProperties".to_owned(), what));
    }
    if let Some(name) = limited_property(reader, writer) {
        let what =
            words("has a schema now, and could be anything before", "can be anything now, and had a schema before");
        return Some((step(&name), format!("{} {what}", quoted(&name))));
    }
    let limit = LIMITS.iter().find(|limit| is_narrower(limit, reader.get(**limit), writer.get(**limit)))?;
    Some(((*limit).to_owned(), became(limit, reader, writer, reader_is_new)))
}

fn is_narrower(limit: &str, reader: Option<&Value>, writer: Option<&Value>) -> bool {
    let number = |value: Option<&Value>| value.and_then(Value::as_f64);
    let kind = limit.to_ascii_lowercase();
    match (number(reader), number(writer)) {
        (Some(reader), Some(writer)) if kind.contains("max") => reader < writer,
        (Some(reader), Some(writer)) if kind.contains("min") => reader > writer,
        _ => reader.is_some() && reader != writer,
    }
}

/// Returns the first value that the list `keyword` has in `larger` but not in `smaller`.
fn more(larger: &Value, smaller: &Value, keyword: &str) -> Option<String> {
    let list = |schema: &'_ Value| schema.get(keyword).and_then(Value::as_array).cloned().unwrap_or_default();
    let smaller = list(smaller);
    list(larger).iter().find(|value| !smaller.contains(value)).map(|value| excerpt(&value.to_string()))
}

fn types(schema: &Value) -> Vec<String> {
    let names = match schema.get("type") {
        Some(Value::Array(names)) => names.as_slice(),
        Some(name) => std::slice::from_ref(name),
        None => &[],
    };
    names.iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

fn takes(types: &[String], wanted: &str) -> bool {
    types.iter().any(|name| name == wanted || name == "number" && wanted == "integer")
}

/// Finds a property that the reader's version constrains and the writer's version leaves unconstrained.
fn limited_property(reader: &Value, writer: &Value) -> Option<String> {
    let is_open = writer.get("additionalProperties").is_none_or(|more| *more == true);
    let known = writer.get("properties");
    let properties = reader.get("properties").and_then(Value::as_object).filter(|_| is_open)?;
    let is_new = |name: &&String| known.and_then(|known| known.get(name.as_str())).is_none();
    properties.keys().find(is_new).cloned()
}

/// Returns a property's JSON pointer relative to its schema.
fn step(name: &str) -> String {
    format!("properties/{}", name.replace('~', "~0").replace('/', "~1"))
}

fn quoted(name: &str) -> String {
    excerpt(&Value::from(name).to_string())
}

/// Finds a property that the writer's version declares and the reader's version forbids with `additionalProperties:
/// false`.
fn refused_property(reader: &Value, writer: &Value) -> Option<String> {
    let properties = |schema: &Value| schema.get("properties").and_then(Value::as_object).cloned().unwrap_or_default();
    if reader.get("additionalProperties") != Some(&Value::Bool(false)) || reader.get("patternProperties").is_some() {
        return None;
    }
    let known = properties(reader);
    properties(writer)
        .into_iter()
        .find(|(name, schema)| !known.contains_key(name) && *schema != false)
        .map(|(name, _)| name)
}

fn became(keyword: &str, reader: &Value, writer: &Value, reader_is_new: bool) -> String {
    let (new, old) = if reader_is_new { (reader, writer) } else { (writer, reader) };
    let text = |schema: &Value| schema.get(keyword).map_or("not given".to_owned(), |value| excerpt(&value.to_string()));
    format!("{keyword} was {} and is {} now", text(old), text(new))
}
