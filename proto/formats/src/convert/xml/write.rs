//! Writes values as XML elements.

use std::io::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::super::value::{Value, name};
use super::super::{Output, Unconvertible};
use super::{NAME, NAMESPACE, TYPE, is_element_name};

pub(in super::super) fn write(value: &Value, output: &mut Output) -> Result<(), Unconvertible> {
    let (prefix, urn) = NAMESPACE;
    element("data", &format!(" {prefix}=\"{urn}\""), value, output)
}

/// Each attribute in `attributes` must be preceded by a space.
fn element(tag: &str, attributes: &str, value: &Value, output: &mut Output) -> Result<(), Unconvertible> {
    let typed = |kind: &str| format!("<{tag}{attributes} {TYPE}=\"{kind}\">");
    match value {
        Value::Null => put(output, &typed("null"))?,
        Value::Bool(value) => put(output, &format!("{}{value}", typed("boolean")))?,
        Value::Signed(number) => put(output, &format!("{}{number}", typed("number")))?,
        Value::Unsigned(number) => put(output, &format!("{}{number}", typed("number")))?,
        // Always with a point or an exponent, unlike integers.
        Value::Float(number) => put(output, &format!("{}{number:?}", typed("number")))?,
        Value::Bytes(bytes) => put(output, &format!("{}{}", typed("bytes"), STANDARD.encode(bytes)))?,
        Value::Text(text) => put(output, &format!("<{tag}{attributes}>{}", escaped(text)?))?,
        Value::List(values) => {
            put(output, &typed("array"))?;
            values.iter().try_for_each(|value| element("item", "", value, output))?;
        }
        Value::Map(members) if members.is_empty() => put(output, &typed("object"))?,
        Value::Map(members) => {
            put(output, &format!("<{tag}{attributes}>"))?;
            self::members(members, output)?;
        }
    }
    put(output, &format!("</{tag}>"))
}

fn members(members: &[(Value, Value)], output: &mut Output) -> Result<(), Unconvertible> {
    for (key, value) in members {
        let key = name(key)?;
        if is_element_name(&key) {
            element(&key, "", value, output)?;
        } else {
            element("member", &format!(" {NAME}=\"{}\"", escaped(&key)?), value, output)?;
        }
    }
    Ok(())
}

fn put(output: &mut Output, text: &str) -> Result<(), Unconvertible> {
    output.write_all(text.as_bytes()).map_err(Unconvertible::new)
}

/// Text for an element or an attribute. Parsers change line ends and tabs unless they are references.
fn escaped(text: &str) -> Result<String, Unconvertible> {
    let mut escaped = String::with_capacity(text.len());
    for letter in text.chars() {
        match letter {
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '&' => escaped.push_str("&amp;"),
            '"' => escaped.push_str("&quot;"),
            '\t' => escaped.push_str("&#9;"),
            '\n' => escaped.push_str("&#10;"),
            '\r' => escaped.push_str("&#13;"),
            '\0'..'\x20' | '\u{FFFE}' | '\u{FFFF}' => {
                return Err(Unconvertible(format!("XML cannot represent the character {}", letter.escape_unicode())));
            }
            _ => escaped.push(letter),
        }
    }
    Ok(escaped)
}
