//! Parses one line of `--json-lines`.

use serde_json::Value;
use weft_sdk::{Event, RawHeader};

use super::{Defaults, members};
use crate::encode;
use crate::failure::Failure;

const LINES_HINT: &str = "to publish each line as an event's data, use --lines FILE --content-type application/json";

/// Converts a line to an event. Data that is not a string is published byte for byte.
pub(super) fn parse(line: &str, defaults: &Defaults) -> Result<Event, Failure> {
    let members = members::of(line).map_err(|reason| explain(line.trim(), reason))?;
    if !members.iter().any(|(name, _)| name == "data" || name == "data_base64") {
        return Err(Failure::invalid("`data` is missing").and(LINES_HINT));
    }
    let mut event = defaults.event();
    let mut is_json = false;
    for (name, raw) in members {
        let text = || scalar_text(&name, raw);
        let base64 = || encode::decode(&text()?).map_err(|reason| Failure::invalid(format!("`{name}` is {reason}")));
        match name.as_str() {
            "data" if !raw.starts_with('"') => {
                event.data = raw.to_owned().into();
                is_json = true;
            }
            "data" => event.data = text()?.into(),
            "data_base64" => event.data = base64()?.into(),
            // The output of `weft subscribe --json` can be published again.
            "partition" | "offset" | "epoch" | "attempt" => {}
            // Exports write null for an absent value.
            "key" | "key_base64" | "id" | "source" | "type" | "subject" | "datacontenttype" | "time_ms" | "headers"
                if raw == "null" => {}
            "key" => event.key = text()?.into(),
            "key_base64" => event.key = base64()?.into(),
            "id" => event.id = text()?,
            "source" => event.source = text()?,
            "type" => event.r#type = text()?,
            "subject" => event.subject = text()?,
            "datacontenttype" => event.datacontenttype = text()?,
            "time_ms" => {
                event.time_ms = text()?.parse().map_err(|_| Failure::invalid("`time_ms` is not an integer"))?
            }
            "headers" => {
                let headers = members::of(raw).map_err(|_| Failure::invalid("`headers` is not an object"))?;
                for (name, raw) in headers.into_iter().filter(|(_, raw)| *raw != "null") {
                    let value = scalar_text(&name, raw).map_err(|failure| failure.context("`headers`"))?;
                    event.headers.insert(name, value);
                }
            }
            "empty_key" => event.empty_key = flag(&name, raw)?,
            "null_data" => event.null_data = flag(&name, raw)?,
            "raw_headers" => event.raw_headers = raw_headers(raw)?,
            _ => {
                let message = format!(
                    "unknown field `{name}`; expected key, data, type, headers, id, source, subject, \
                     datacontenttype or time_ms"
                );
                return Err(Failure::invalid(message).and(LINES_HINT));
            }
        }
    }
    if is_json && event.datacontenttype.is_empty() {
        event.datacontenttype = "application/json".into();
    }
    Ok(event)
}

fn flag(name: &str, raw: &str) -> Result<bool, Failure> {
    raw.parse().map_err(|_| Failure::invalid(format!("`{name}` is not true or false")))
}

fn raw_headers(raw: &str) -> Result<Vec<RawHeader>, Failure> {
    let parse = |entry: &Value| {
        let value = match (&entry["value"], &entry["value_base64"]) {
            (Value::Null, Value::Null) => None,
            (Value::String(text), Value::Null) => Some(text.clone().into()),
            (Value::Null, Value::String(text)) => Some(encode::decode(text).ok()?.into()),
            _ => return None,
        };
        Some(RawHeader { name: entry["name"].as_str()?.to_owned(), value })
    };
    let headers = serde_json::from_str::<Vec<Value>>(raw).ok().and_then(|entries| entries.iter().map(parse).collect());
    headers.ok_or_else(|| {
        Failure::invalid("`raw_headers` is not an array of objects with a `name` and a `value` or `value_base64`")
    })
}

/// Returns the contents of a JSON string, or a number or boolean as it is written.
fn scalar_text(name: &str, raw: &str) -> Result<String, Failure> {
    match raw.bytes().next() {
        Some(b'"') => serde_json::from_str(raw).map_err(|error| Failure::invalid(format!("`{name}`: {error}"))),
        Some(b'{' | b'[' | b'n') => Err(Failure::invalid(format!("`{name}` is not a string or a number"))),
        _ => Ok(raw.to_owned()),
    }
}

/// Names the likely cause if a line is not a JSON object.
fn explain(line: &str, reason: String) -> Failure {
    let is_incomplete = serde_json::from_str::<Value>(line).is_err_and(|error| error.is_eof());
    let cause = match line.as_bytes() {
        [b'[', rest @ ..] if matches!(rest.trim_ascii().first(), None | Some(b'{')) => {
            return Failure::invalid(
                "the input is one JSON array, but --json-lines needs one object per line; convert it with `jq -c '.[]'`",
            );
        }
        [b'{', ..] if is_incomplete => "each object must be on one line; convert indented JSON with `jq -c .`",
        [b'{', .., b','] => "remove the comma at the end of the line",
        [b'{', ..] if line.contains("}\r") => "lines must end with a line feed, not a carriage return alone",
        [b'{', .., b',', b'}'] => "remove the comma after the last member",
        [b'{', ..] if line.contains("NaN") || line.contains("Infinity") => "JSON has no NaN or Infinity; use null",
        [b'{', ..] => return Failure::invalid(reason),
        _ if line.starts_with('\u{feff}') => "a byte order mark is inside the input; publish each file separately",
        [b'#', ..] | [b'/', b'/', ..] => "JSON Lines has no comments",
        [b'`', b'`', b'`', ..] => "remove the Markdown code fence",
        _ => "to publish each line as an event's data, use --lines",
    };
    Failure::invalid(reason).and(cause)
}
