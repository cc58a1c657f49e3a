//! Parses XML into values. Entities are never resolved: documents with a DTD or custom entities are rejected.

use std::collections::BTreeMap;
use std::error::Error;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quick_xml::events::{BytesRef, BytesStart, Event};
use quick_xml::{Reader, XmlVersion};

use super::super::Unconvertible;
use super::super::number::fits_64_bits;
use super::super::value::{Value, ValueBudget};
use super::{NAME, NAMESPACE, TYPE};
use crate::excerpt;

/// Maximum number of attributes per element. The parser's duplicate check is quadratic.
const ATTRIBUTES_MAX: usize = 256;

pub(in super::super) fn read(data: &[u8]) -> Result<Value, Unconvertible> {
    let document = std::str::from_utf8(data).map_err(|_| Unconvertible::new("it is not in UTF-8"))?;
    let mut reader = Reader::from_str(document);
    reader.config_mut().expand_empty_elements = true;
    let budget = ValueBudget::new();
    let mut open: Vec<Element> = Vec::new();
    let mut root = None;
    loop {
        match reader.read_event().map_err(invalid)? {
            Event::Start(_) if open.is_empty() && root.is_some() => {
                return Err(Unconvertible::new("it has more than one root element"));
            }
            Event::Start(start) => {
                budget.take(open.len())?;
                open.push(Element::new(&start, &budget)?);
            }
            Event::End(_) => match (open.pop(), open.last_mut()) {
                (Some(element), Some(parent)) => parent.members.push((element.name.clone(), element.value()?)),
                (element, _) => root = element,
            },
            Event::Text(text) => add(&mut open, &text.xml10_content())?,
            Event::CData(text) => add(&mut open, &text.xml10_content())?,
            Event::GeneralRef(reference) => add(&mut open, character(&reference)?.encode_utf8(&mut [0; 4]))?,
            Event::DocType(_) => return Err(Unconvertible::new("it has a DTD, which is not supported")),
            Event::Eof => break,
            Event::Empty(_) | Event::Comment(_) | Event::Decl(_) | Event::PI(_) => {}
        }
    }
    match (open.last(), root) {
        (Some(element), _) => Err(Unconvertible(format!("element {} is not closed", excerpt(&element.name)))),
        (None, None) => Err(Unconvertible::new("it has no element")),
        (None, Some(root)) if root.is_ours => root.value(),
        (None, Some(root)) => Ok(Value::Map(vec![(Value::Text(root.name.clone()), root.value()?)])),
    }
}

/// The parser's error names only a category. Its source has the cause.
fn invalid(error: quick_xml::Error) -> Unconvertible {
    match error.source() {
        Some(cause) => Unconvertible::new(format_args!("{error}: {cause}")),
        None => Unconvertible::new(error),
    }
}

fn add(open: &mut [Element], text: &str) -> Result<(), Unconvertible> {
    match open.last_mut() {
        Some(element) => element.text.push_str(text),
        None if text.trim().is_empty() => {}
        None => return Err(Unconvertible::new("it has text outside of its root element")),
    }
    Ok(())
}

/// Resolves a character reference or a predefined entity.
fn character(reference: &BytesRef) -> Result<char, Unconvertible> {
    if let Some(character) = reference.resolve_char_ref().map_err(invalid)? {
        return Ok(character);
    }
    match &**reference {
        "lt" => Ok('<'),
        "gt" => Ok('>'),
        "amp" => Ok('&'),
        "quot" => Ok('"'),
        "apos" => Ok('\''),
        other => {
            Err(Unconvertible(format!("it has the entity {}, and custom entities are not supported", excerpt(other))))
        }
    }
}

struct Element {
    /// The element's key in its parent.
    name: String,
    /// Its `weft:type`.
    kind: Option<String>,
    /// The element declares Weft's namespace, so it is the root of a document that Weft wrote.
    is_ours: bool,
    /// The number of leading entries of `members` that are attributes.
    attributes: usize,
    members: Vec<(String, Value)>,
    text: String,
}

impl Element {
    fn new(start: &BytesStart, budget: &ValueBudget) -> Result<Element, Unconvertible> {
        let name = start.name().as_ref().to_owned();
        let mut element =
            Element { name, kind: None, is_ours: false, attributes: 0, members: Vec::new(), text: String::new() };
        for (index, attribute) in start.attributes().enumerate() {
            if index == ATTRIBUTES_MAX {
                return Err(Unconvertible(format!("an element has more than {ATTRIBUTES_MAX} attributes")));
            }
            let attribute = attribute.map_err(Unconvertible::new)?;
            let value = attribute.normalized_value(XmlVersion::Implicit1_0).map_err(invalid)?.into_owned();
            match attribute.key.as_ref() {
                NAME => element.name = value,
                TYPE => element.kind = Some(value),
                key if (key, value.as_str()) == NAMESPACE => element.is_ours = true,
                key => {
                    budget.take(0)?;
                    element.members.push((format!("@{key}"), Value::Text(value)));
                    element.attributes += 1;
                }
            }
        }
        Ok(element)
    }

    fn value(mut self) -> Result<Value, Unconvertible> {
        let wrong = |kind: &str, text: &str| Unconvertible(format!("{} is not a valid {kind}", excerpt(text)));
        let is_plain = self.members.is_empty();
        let is_blank = self.text.trim_ascii().is_empty();
        Ok(match self.kind.as_deref() {
            None if is_plain => Value::Text(self.text),
            None if is_blank => grouped(self.members),
            None if self.attributes == self.members.len() => {
                self.members.push(("#text".to_owned(), Value::Text(self.text)));
                grouped(self.members)
            }
            None => {
                let name = excerpt(&self.name);
                return Err(Unconvertible(format!(
                    "element {name} has text between its elements, whose order would be lost"
                )));
            }
            Some("array") if is_blank && self.attributes == 0 => {
                Value::List(self.members.into_iter().map(|(_, value)| value).collect())
            }
            Some("object") if is_blank => grouped(self.members),
            Some("null") if is_plain => Value::Null,
            Some("boolean") if is_plain => Value::Bool(self.text.parse().map_err(|_| wrong("boolean", &self.text))?),
            Some("number") if is_plain => number(&self.text).ok_or_else(|| wrong("number", &self.text))?,
            Some("bytes") if is_plain => {
                Value::Bytes(STANDARD.decode(&self.text).map_err(|_| wrong("base64", &self.text))?)
            }
            Some(kind) => {
                let name = excerpt(&self.name);
                let kind = excerpt(kind);
                return Err(Unconvertible(format!("element {name} has {TYPE} {kind}, which does not fit it")));
            }
        })
    }
}

fn number(text: &str) -> Option<Value> {
    // NaN and the infinities have no digits.
    if text.contains(|letter: char| letter.is_ascii_digit()) && !fits_64_bits(text) {
        return None;
    }
    let integer = text.parse().map(Value::Unsigned).or_else(|_| text.parse::<i64>().map(Value::from));
    integer.or_else(|_| text.parse().map(Value::Float)).ok()
}

/// Builds a map. Elements with the same name become one list, at the position of the first.
fn grouped(members: Vec<(String, Value)>) -> Value {
    let mut indexes = BTreeMap::<String, usize>::new();
    let mut groups: Vec<(String, Vec<Value>)> = Vec::new();
    for (name, value) in members {
        match indexes.get(&name) {
            Some(index) => groups[*index].1.push(value),
            None => {
                indexes.insert(name.clone(), groups.len());
                groups.push((name, vec![value]));
            }
        }
    }
    let members = groups.into_iter().map(|(name, mut values)| {
        let single = if values.len() == 1 { values.pop() } else { None };
        (Value::Text(name), single.unwrap_or(Value::List(values)))
    });
    Value::Map(members.collect())
}
