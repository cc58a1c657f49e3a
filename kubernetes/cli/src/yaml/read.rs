//! Parses a stream of YAML or JSON documents.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use granit_parser::{Event, Options, Parser, ScalarStyle, StrInput};
use serde_json::{Map, Value};

const DEPTH_MAX: usize = 128;
/// The limit for the copies that anchors and aliases make, which can grow exponentially.
const COPIED_BYTES_MAX: usize = 32 << 20;

/// Returns the documents that are not empty.
pub(crate) fn documents(text: &str) -> Result<Vec<Value>> {
    if text.trim_start().starts_with('{')
        && let Ok(documents) = serde_json::Deserializer::from_str(text).into_iter::<Value>().collect()
    {
        return Ok(documents);
    }
    ensure!(!text.contains('\0'), "it contains a NUL character; save it as UTF-8");

    let mut options = Options::default();
    options.emit_comments = false;
    let parser = Parser::new_from_str_with_options(text, options);
    let mut reader = YamlReader { parser, anchors: BTreeMap::new(), copied_bytes: 0, line: 0 };
    let mut documents = Vec::new();
    loop {
        match reader.next()? {
            Event::StreamEnd { .. } => return Ok(documents),
            Event::StreamStart { .. } | Event::DocumentStart { .. } | Event::DocumentEnd { .. } => {}
            event => documents.extend(Some(reader.value(event, 0)?).filter(|document| !document.is_null())),
        }
    }
}

struct YamlReader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    anchors: BTreeMap<usize, Value>,
    copied_bytes: usize,
    line: usize,
}

impl<'a> YamlReader<'a> {
    fn next(&mut self) -> Result<Event<'a>> {
        let (event, span) = self.parser.next_event().context("it ends unexpectedly")?.context("invalid YAML")?;
        self.line = span.start.line();
        Ok(event)
    }

    fn value(&mut self, event: Event<'a>, depth: usize) -> Result<Value> {
        let line = self.line;
        ensure!(depth < DEPTH_MAX, "line {line} is nested more than {DEPTH_MAX} levels deep");
        let anchor = event.anchor_id();
        let is_copied = anchor.is_some() || event.is_alias();
        let value = match event {
            Event::Scalar { value: text, style, tag, .. } => match tag.as_ref().map(|tag| tag.core_suffix()) {
                None if matches!(style, ScalarStyle::Plain { .. }) => plain_scalar(&text),
                None | Some(Some("str")) => text.into(),
                Some(Some(_)) => plain_scalar(&text),
                Some(None) => bail!("line {line} has an unsupported tag; quote values that begin with !"),
            },
            Event::SequenceStart { .. } => self.sequence(depth + 1)?.into(),
            Event::MappingStart { .. } => self.mapping(depth + 1)?.into(),
            Event::Alias { anchor_id: anchor, .. } if self.anchors.contains_key(&anchor) => {
                self.anchors[&anchor].clone()
            }
            _ => bail!("line {line} refers to an anchor that is not complete"),
        };

        if is_copied {
            self.copied_bytes += size_bytes(&value);
            ensure!(
                self.copied_bytes <= COPIED_BYTES_MAX,
                "the aliases up to line {line} exceed {COPIED_BYTES_MAX} bytes"
            );
        }
        self.anchors.extend(anchor.map(|anchor| (anchor, value.clone())));
        Ok(value)
    }

    fn sequence(&mut self, depth: usize) -> Result<Vec<Value>> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                Event::SequenceEnd { .. } => return Ok(items),
                event => items.push(self.value(event, depth)?),
            }
        }
    }

    /// As in `kubectl`, a later key or merge overrides an earlier one.
    fn mapping(&mut self, depth: usize) -> Result<Map<String, Value>> {
        let mut entries = Map::new();
        loop {
            let event = self.next()?;
            if matches!(event, Event::MappingEnd { .. }) {
                return Ok(entries);
            }
            let line = self.line;
            let is_merge = matches!(event.scalar(), Some(("<<", ScalarStyle::Plain { .. })));
            let key = match self.value(event, depth)? {
                Value::String(key) => key,
                key @ (Value::Bool(_) | Value::Number(_)) => key.to_string(),
                _ => bail!("line {line} has a key that is not text; if this is a template, render it first"),
            };

            let event = self.next()?;
            let value = self.value(event, depth)?;
            if !is_merge {
                let is_second_object = depth == 1 && key == "kind" && entries.contains_key(&key);
                ensure!(!is_second_object, "line {line} has a second `kind`; separate objects with a line of ---");
                entries.insert(key, value);
                continue;
            }
            for merged in value.as_array().map_or(std::slice::from_ref(&value), Vec::as_slice).iter().rev() {
                entries
                    .extend(merged.as_object().cloned().with_context(|| format!("line {line} must merge mappings"))?);
            }
        }
    }
}

fn size_bytes(value: &Value) -> usize {
    let contents = match value {
        Value::String(text) => text.len(),
        Value::Array(items) => items.iter().map(size_bytes).sum(),
        Value::Object(entries) => entries.iter().map(|(key, value)| key.len() + size_bytes(value)).sum(),
        _ => 0,
    };
    size_of::<Value>() + contents
}

/// Resolves a scalar without quotes.
pub(super) fn plain_scalar(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => true.into(),
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => false.into(),
        _ => number(text).unwrap_or_else(|| text.into()),
    }
}

fn number(text: &str) -> Option<Value> {
    if !text.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first)) {
        return None;
    }
    let text = text.replace('_', "").to_ascii_lowercase();
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(&text);
    let bases = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8), ("", 10)];
    let integer = bases.into_iter().find_map(|(prefix, base)| {
        u64::from_str_radix(unsigned.strip_prefix(prefix).filter(|digits| !digits.starts_with('+'))?, base).ok()
    });
    match integer {
        Some(integer) if text.starts_with('-') => 0_i64.checked_sub_unsigned(integer).map(Value::from),
        Some(integer) => Some(integer.into()),
        None => text.parse().ok().and_then(serde_json::Number::from_f64).map(Value::Number),
    }
}
