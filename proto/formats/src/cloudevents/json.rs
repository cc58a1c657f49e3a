//! Structured and batched mode: events are JSON objects.

use std::borrow::Cow;
use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::Deserialize;
use serde::de::{Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;
use weft_batch::HEADERS_MAX;
use weft_common::text::without_bom;
use weft_proto::v1::Event;

use super::attributes::{AttributeError, EventBuilder, OPAQUE_DATA, PARSED_HEADERS_MAX, for_each_attribute};
use super::{CloudEventError, DeliveredEvent, EVENTS_MAX};
use crate::{excerpt, media};

/// Maximum number of JSON members in one event: the extensions plus the standard attributes.
const MEMBERS_MAX: usize = PARSED_HEADERS_MAX + 20;

pub(super) fn read(body: &Bytes) -> Result<Event, CloudEventError> {
    let members = serde_json::from_slice(without_bom(body))
        .map_err(|error| CloudEventError::Document { expected: "a CloudEvent in JSON", wrong: error.to_string() })?;
    event(members, body).map_err(|wrong| wrong.of(None))
}

pub(super) fn read_batch(body: &Bytes) -> Result<Vec<Event>, CloudEventError> {
    let wrong = |wrong| CloudEventError::Document { expected: "an array of CloudEvents in JSON", wrong };
    let Documents(documents) = serde_json::from_slice(without_bom(body)).map_err(|error| wrong(error.to_string()))?;
    if documents.len() > EVENTS_MAX {
        return Err(CloudEventError::TooMany);
    }
    let events = documents.iter().enumerate().map(|(index, document)| {
        let members = serde_json::from_str(document.get()).map_err(|e| wrong(format!("event {}: {e}", index + 1)))?;
        event(members, body).map_err(|wrong| wrong.of(Some(index + 1)))
    });
    events.collect()
}

/// The unparsed events of a batch. At most `EVENTS_MAX + 1` are retained, enough to detect an oversized batch.
struct Documents<'a>(Vec<&'a RawValue>);

impl<'de: 'a, 'a> Deserialize<'de> for Documents<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Visit;
        impl<'de> Visitor<'de> for Visit {
            type Value = Documents<'de>;

            fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
                f.write_str("an array of events")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Documents<'de>, A::Error> {
                let mut documents = Vec::new();
                while let Some(document) = array.next_element()? {
                    if documents.len() <= EVENTS_MAX {
                        documents.push(document);
                    }
                }
                Ok(Documents(documents))
            }
        }
        deserializer.deserialize_seq(Visit)
    }
}

/// The unparsed members of one event. Duplicate names are rejected.
struct Members<'a>(Vec<(Cow<'a, str>, &'a RawValue)>);

#[derive(Deserialize)]
#[serde(transparent)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'de: 'a, 'a> Deserialize<'de> for Members<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Visit;
        impl<'de> Visitor<'de> for Visit {
            type Value = Members<'de>;

            fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
                f.write_str("an object with the attributes of an event")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Members<'de>, A::Error> {
                let mut members: Vec<(Cow<'de, str>, &RawValue)> = Vec::new();
                while let Some((Name(name), value)) = object.next_entry()? {
                    if members.len() == MEMBERS_MAX {
                        return Err(A::Error::custom(format!("an event has at most {HEADERS_MAX} extensions")));
                    }
                    if members.iter().any(|(known, _)| *known == name) {
                        return Err(A::Error::custom(format!("`{}` appears twice", excerpt(&name))));
                    }
                    members.push((name, value));
                }
                Ok(Members(members))
            }
        }
        deserializer.deserialize_map(Visit)
    }
}

/// Builds an event from `members`, which must borrow from `body`.
fn event(Members(members): Members, body: &Bytes) -> Result<Event, AttributeError> {
    let mut draft = EventBuilder::default();
    let mut data = None;
    for (name, value) in members {
        if matches!(&*name, "data" | "data_base64") {
            if let Some((other, _)) = data.replace((name, value)) {
                return Err(AttributeError::new(&other, "conflicts with other data: use either data or data_base64"));
            }
        } else if let Some(value) = attribute(&name, value)? {
            draft.set(&name, value)?;
        }
    }
    let data = match data {
        None => Bytes::new(),
        Some((name, value)) if name == "data" => plain(value, &mut draft, body)?,
        Some((_, value)) if value.get() == "null" => Bytes::new(),
        Some((name, value)) => {
            let text = string(value).ok_or_else(|| AttributeError::new(&name, "is not a string: use base64"))?;
            let bytes = STANDARD
                .decode(&*text)
                .map_err(|error| AttributeError::new(&name, format!("is not base64: {error}")))?;
            if draft.content_type().is_empty() && !bytes.is_empty() && std::str::from_utf8(&bytes).is_ok() {
                draft.header(OPAQUE_DATA.to_owned(), "true".to_owned())?;
            }
            bytes.into()
        }
    };
    draft.finish(data)
}

/// The text of an attribute, if it is set.
fn attribute(name: &str, value: &RawValue) -> Result<Option<String>, AttributeError> {
    match value.get() {
        "null" => Ok(None),
        text if text.starts_with(['{', '[']) => {
            Err(AttributeError::new(name, "is not a string, number or boolean: send it as data"))
        }
        text if text.starts_with('"') => match string(value) {
            Some(text) => Ok(Some(text.into_owned())),
            None => Err(AttributeError::new(name, "is a string with an unpaired surrogate")),
        },
        text => Ok(Some(text.to_owned())),
    }
}

fn string(value: &RawValue) -> Option<Cow<'_, str>> {
    serde_json::from_str::<Name>(value.get()).ok().map(|Name(text)| text)
}

/// Reads the member `data`. JSON data is preserved verbatim. For any other content type, the data is the string's
/// contents.
fn plain(value: &RawValue, draft: &mut EventBuilder, body: &Bytes) -> Result<Bytes, AttributeError> {
    draft.implied_content_type("application/json");
    if media::is_json(draft.content_type()) {
        return Ok(body.slice_ref(value.get().as_bytes()));
    }
    let text = string(value).ok_or_else(|| {
        let content_type = excerpt(draft.content_type());
        AttributeError::new(
            "data",
            format!("is not a string, but datacontenttype is {content_type}: use a string or data_base64"),
        )
    })?;
    Ok(text.into_owned().into())
}

/// Writes a delivered event as one JSON object, of content type [`super::JSON`].
///
/// JSON data is embedded verbatim, including line breaks, unless it is nested more than 64 levels deep. Text is written
/// as a string, and anything else as `data_base64`. Data without a content type is treated as JSON if it parses,
/// otherwise as `text/plain` if it is UTF-8, otherwise as bytes.
pub fn write_json(delivered: &DeliveredEvent, document: &mut Vec<u8>) {
    let event = delivered.event;
    let (content_type, data) = data_representation(event);
    let mut before = b'{';
    let mut member = |name: &str, value: &[u8]| {
        document.push(before);
        before = b',';
        string_into(name, document);
        document.push(b':');
        document.extend_from_slice(value);
    };
    let mut text = Vec::new();
    let mut emit = |name: &str, value: &str| {
        text.clear();
        string_into(value, &mut text);
        member(name, &text);
    };
    for_each_attribute(delivered, &mut emit);
    if !content_type.is_empty() {
        emit("datacontenttype", content_type);
    }
    match data {
        Data::None => {}
        Data::Json(json) => member("data", json.as_bytes()),
        Data::Text(text) => emit("data", text),
        Data::Bytes => emit("data_base64", &STANDARD.encode(&event.data)),
    }
    document.push(b'}');
}

fn string_into(text: &str, document: &mut Vec<u8>) {
    serde_json::to_writer(document, text).expect("a string can be written to memory");
}

enum Data<'a> {
    None,
    Json(&'a str),
    Text(&'a str),
    Bytes,
}

/// Maximum nesting depth of embedded JSON data. A client whose parser rejects the depth would also lose the other
/// events in the document. Python's limit is 1,000, and some parsers stop at 100.
const DEPTH_MAX: usize = 64;

/// Returns the nesting depth of valid JSON.
fn depth(json: &[u8]) -> usize {
    let mut depth = 0_usize;
    let mut deepest = 0;
    let mut quoted = false;
    let mut escaped = false;
    for byte in json {
        match byte {
            _ if escaped => escaped = false,
            b'\\' if quoted => escaped = true,
            b'"' => quoted = !quoted,
            b'[' | b'{' if !quoted => {
                depth += 1;
                deepest = deepest.max(depth);
            }
            b']' | b'}' if !quoted => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    deepest
}

/// Chooses the content type and the representation of an event's data.
fn data_representation(event: &Event) -> (&str, Data<'_>) {
    let content_type = event.datacontenttype.as_str();
    let data = &event.data[..];
    if data.is_empty() {
        return (content_type, Data::None);
    }
    if content_type.is_empty() && event.headers.contains_key(OPAQUE_DATA) {
        return (content_type, Data::Bytes);
    }
    // Without a content type, " 12 " is more likely text than a padded number.
    let looks_like_json = |json: &str| json.len() == data.len() || json.starts_with(['{', '[']);
    if (content_type.is_empty() || media::is_json(content_type))
        && let Ok(json) = serde_json::from_slice::<&RawValue>(without_bom(data))
        && (!content_type.is_empty() || looks_like_json(json.get()))
        && depth(data) <= DEPTH_MAX
    {
        return (content_type, Data::Json(json.get()));
    }
    match std::str::from_utf8(data) {
        Ok(text) if content_type.is_empty() => ("text/plain", Data::Text(text)),
        Ok(text) if media::is_text(content_type) && !media::is_json(content_type) => (content_type, Data::Text(text)),
        _ => (content_type, Data::Bytes),
    }
}
