//! Writes YAML that has one meaning in versions 1.1 and 1.2.

use serde_json::Value;

use super::read::plain_scalar;

/// Returns a document with its leading `---`.
pub(crate) fn document(value: &Value) -> String {
    let mut text = "---\n".to_owned();
    write_value(&mut text, value, 0);
    text
}

/// Continues the current line. Further lines are indented by `level`.
fn write_value(out: &mut String, value: &Value, level: usize) {
    match value {
        Value::Object(entries) if is_block(value) => {
            for (key, value) in entries {
                indent(out, level);
                write_string(out, key);
                out.push_str(if is_block(value) { ":\n" } else { ": " });
                write_value(out, value, level + 1);
            }
        }
        Value::Array(items) if is_block(value) => {
            for item in items {
                indent(out, level);
                out.push_str("- ");
                write_value(out, item, level + 1);
            }
        }
        Value::String(text) => {
            write_string(out, text);
            out.push('\n');
        }
        _ => out.push_str(&format!("{value}\n")),
    }
}

fn is_block(value: &Value) -> bool {
    value.get(0).is_some() || value.as_object().is_some_and(|entries| !entries.is_empty())
}

fn indent(out: &mut String, level: usize) {
    if out.ends_with('\n') {
        out.push_str(&"  ".repeat(level));
    }
}

fn write_string(out: &mut String, text: &str) {
    let is_word = text.starts_with(|first: char| first.is_ascii_alphabetic() || first == '/')
        && text.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_./".contains(letter));
    if is_word && plain_scalar(text).is_string() {
        return out.push_str(text);
    }
    // JSON leaves some characters unescaped that YAML forbids or treats as line breaks.
    for letter in Value::from(text).to_string().chars() {
        if weft_common::text::is_control(letter) || matches!(letter, '\u{feff}' | '\u{fffe}' | '\u{ffff}') {
            out.push_str(&format!("\\u{:04x}", u32::from(letter)));
        } else {
            out.push(letter);
        }
    }
}
