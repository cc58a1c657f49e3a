//! Writes settings as TOML or JSON.

use std::fmt;

use weft_common::text::{escape, is_control};

use super::{Entries, Setting, Value};

/// The length above which a list gets one line per item.
const LINE_BYTES_MAX: usize = 100;

/// Formats the value as TOML on one line.
impl fmt::Display for Value {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Text(text) | Value::Plain(text) => formatter.write_str(&quoted(text)),
            Value::Integer(number) => write!(formatter, "{number}"),
            Value::Float(number) => write!(formatter, "{number:?}"),
            Value::Bool(flag) => write!(formatter, "{flag}"),
            Value::List(items) => {
                let items: Vec<String> = items.iter().map(|item| item.value.to_string()).collect();
                write!(formatter, "[{}]", items.join(", "))
            }
            Value::Table(entries) if entries.is_empty() => formatter.write_str("{}"),
            Value::Table(entries) => {
                let assign = |(name, setting): &(String, Setting)| format!("{} = {}", key(name), setting.value);
                write!(formatter, "{{ {} }}", entries.iter().map(assign).collect::<Vec<_>>().join(", "))
            }
        }
    }
}

fn quoted(text: &str) -> String {
    if text.contains('"') && !text.contains('\'') && !text.contains(is_control) {
        return format!("'{text}'");
    }
    format!("\"{}\"", escape(&text.replace('\\', "\\\\").replace('"', "\\\""), &[]))
}

/// Formats a key, in quotes if TOML requires them.
pub(super) fn key(name: &str) -> String {
    let is_bare = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
    if is_bare { name.to_owned() } else { quoted(name) }
}

/// Formats a TOML document. Each top-level list of tables becomes an array of tables; other top-level values must precede those.
pub fn render_document(entries: &Entries) -> String {
    let mut text = String::new();
    for (name, setting) in entries {
        let Value::List(items) = &setting.value else {
            text += &assignment(name, &setting.value);
            continue;
        };
        for item in items {
            if let Value::Table(entries) = &item.value {
                text += &format!("\n[[{name}]]\n{}", table_body(name, entries));
            }
        }
    }
    text.trim_start().to_owned()
}

/// Formats the fields of a table. A field that holds only tables, such as the methods of a service, gets a header for each.
fn table_body(path: &str, entries: &Entries) -> String {
    let mut fields = String::new();
    let mut subtables = String::new();
    for (name, setting) in entries {
        match tables_in(&setting.value) {
            None => fields += &assignment(name, &setting.value),
            Some(tables) => {
                for (inner_name, inner) in tables {
                    subtables += &format!("\n[{path}.{}.{}]\n", key(name), key(inner_name));
                    subtables.extend(inner.iter().map(|(name, setting)| assignment(name, &setting.value)));
                }
            }
        }
    }
    fields + &subtables
}

fn tables_in(value: &Value) -> Option<Vec<(&String, &Entries)>> {
    let Value::Table(entries) = value else { return None };
    let tables = entries.iter().map(|(name, setting)| match &setting.value {
        Value::Table(inner) => Some((name, inner)),
        _ => None,
    });
    tables.collect::<Option<Vec<_>>>().filter(|tables| !tables.is_empty())
}

fn assignment(name: &str, value: &Value) -> String {
    let line = format!("{} = {value}\n", key(name));
    match value {
        Value::List(items) if line.len() > LINE_BYTES_MAX => {
            let items: String = items.iter().map(|item| format!("  {},\n", item.value)).collect();
            format!("{} = [\n{items}]\n", key(name))
        }
        Value::Text(text) if fits_multiline_literal(text) => format!("{} = '''\n{text}'''\n", key(name)),
        _ => line,
    }
}

fn fits_multiline_literal(text: &str) -> bool {
    let needs_escape = |character: char| is_control(character) && !matches!(character, '\n' | '\t');
    text.trim_end().contains('\n') && !text.contains("'''") && !text.ends_with('\'') && !text.contains(needs_escape)
}

/// Returns the values in a table and its subtables by dotted path.
pub fn flatten(entries: &Entries) -> Vec<(String, &Setting)> {
    let mut fields = Vec::new();
    for (name, setting) in entries {
        match &setting.value {
            Value::Table(inner) if !inner.is_empty() => {
                fields.extend(flatten(inner).into_iter().map(|(path, leaf)| (format!("{}.{path}", key(name)), leaf)));
            }
            _ => fields.push((key(name), setting)),
        }
    }
    fields
}

/// Converts a value to JSON with the same structure.
pub fn to_json(value: &Value) -> serde_json::Value {
    match value {
        Value::Text(text) | Value::Plain(text) => text.as_str().into(),
        Value::Integer(number) => serde_json::Number::from_i128(*number).into(),
        Value::Float(number) => (*number).into(),
        Value::Bool(flag) => (*flag).into(),
        Value::List(items) => items.iter().map(|item| to_json(&item.value)).collect(),
        Value::Table(entries) => {
            entries.iter().map(|(name, setting)| (name.clone(), to_json(&setting.value))).collect()
        }
    }
}
