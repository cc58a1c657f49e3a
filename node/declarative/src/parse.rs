//! Parses TOML, JSON and annotations into settings.

use toml::de::{DeTable, DeValue};

use super::{Entries, Setting, SettingError, Value};

/// Parses a TOML document, or a JSON object with the same structure.
///
/// # Errors
/// The text has a syntax error.
pub fn parse_document(text: &str) -> Result<Setting, SettingError> {
    if text.trim_start().starts_with('{') {
        let invalid =
            |error| SettingError { offset: None, field: String::new(), problem: format!("invalid JSON: {error}") };
        return serde_json::from_str(text).map(from_json).map_err(invalid);
    }
    let table = DeTable::parse(text).map_err(|error| syntax_error(text, &error))?;
    Ok(Value::Table(from_table(table.into_inner())).into())
}

/// Parses an annotation: a TOML array, table or quoted string, or else unquoted text.
///
/// # Errors
/// The text starts like a TOML value, but has a syntax error.
pub fn parse_annotation(text: &str) -> Result<Setting, SettingError> {
    let text = text.trim();
    if !text.starts_with(['[', '{', '"', '\'']) {
        return Ok(Value::Plain(text.to_owned()).into());
    }
    let value = DeValue::parse(text).map_err(|error| syntax_error(text, &error))?;
    Ok(from_toml(value.into_inner()).into())
}

fn syntax_error(text: &str, error: &toml::de::Error) -> SettingError {
    let offset = text.floor_char_boundary(error.span().map_or(0, |span| span.start));
    let start = text[..offset].rfind('\n').map_or(0, |newline| newline + 1);
    let line = text[start..].lines().next().unwrap_or_default();
    let assignment = line.split_once('=');
    let is_key = |key: &&str| !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    let key = assignment.map(|(key, _)| key.trim()).filter(is_key);
    let remedy = match assignment {
        _ if line.contains(['“', '”', '‘', '’']) => "; use straight quotes",
        _ if line.contains('\u{a0}') => "; replace the non-breaking spaces",
        _ if line.starts_with("```") => "; remove the Markdown code fence",
        _ if line.contains('\0') => "; save the file as UTF-8",
        None if line.contains(':') || line.starts_with("---") => "; write `key = value`, not YAML",
        Some((_, value)) if is_unquoted_text(value.trim()) => {
            "; put text, durations and sizes in quotes, such as \"5s\""
        }
        _ => "",
    };
    let problem = format!("invalid TOML: {}{remedy}", error.message().trim_end());
    let error = SettingError { offset: Some(offset), field: String::new(), problem };
    match key {
        Some(key) => error.within(key),
        None => error,
    }
}

fn is_unquoted_text(value: &str) -> bool {
    value.starts_with(char::is_alphanumeric) && value.parse::<f64>().is_err() && value.parse::<bool>().is_err()
}

fn from_table(table: DeTable<'_>) -> Entries {
    let mut entries = Entries::new();
    for (key, value) in table {
        let setting = Setting { offset: Some(key.span().start), value: from_toml(value.into_inner()) };
        entries.push((key.into_inner().into_owned(), setting));
    }
    entries.sort_by_key(|(_, setting)| setting.offset);
    entries
}

fn from_toml(value: DeValue<'_>) -> Value {
    match value {
        DeValue::String(text) => Value::Text(text.into_owned()),
        // No field accepts the replacement of a number that is too large.
        DeValue::Integer(number) => {
            Value::Integer(i128::from_str_radix(number.as_str(), number.radix()).unwrap_or(i128::MAX))
        }
        DeValue::Float(number) => Value::Float(number.as_str().parse().unwrap_or(f64::NAN)),
        DeValue::Boolean(flag) => Value::Bool(flag),
        DeValue::Datetime(time) => Value::Text(time.to_string()),
        DeValue::Array(items) => {
            let setting = |item: toml::Spanned<DeValue<'_>>| Setting {
                offset: Some(item.span().start),
                value: from_toml(item.into_inner()),
            };
            Value::List(items.into_iter().map(setting).collect())
        }
        DeValue::Table(table) => Value::Table(from_table(table)),
    }
}

fn from_json(value: serde_json::Value) -> Setting {
    use serde_json::Value as Json;
    let value = match value {
        Json::Null => Value::Text(String::new()),
        Json::Bool(flag) => Value::Bool(flag),
        Json::Number(number) => match number.as_i128() {
            Some(integer) => Value::Integer(integer),
            None => Value::Float(number.as_f64().unwrap_or(f64::NAN)),
        },
        Json::String(text) => Value::Text(text),
        Json::Array(items) => Value::List(items.into_iter().map(from_json).collect()),
        Json::Object(members) => {
            let present = members.into_iter().filter(|(_, member)| !member.is_null());
            Value::Table(present.map(|(key, member)| (key, from_json(member))).collect())
        }
    };
    value.into()
}
