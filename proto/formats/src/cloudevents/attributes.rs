//! Maps CloudEvents attributes, as text, to and from the fields of `Event`. All modes use it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use weft_batch::{EXACT_TIME, HEADERS_BYTES_MAX, HEADERS_MAX};
use weft_proto::v1::Event;

use super::time::{self, EventTime};
use super::{CloudEventError, DeliveredEvent};
use crate::excerpt;

/// The extension that holds a key that is not UTF-8, in base64. Any other key is `partitionkey`.
pub const KEY_BASE64: &str = "weftkeybase64";
/// The extension for `ttl_s`: seconds.
pub const TTL: &str = "weftttl";
/// The extension for `deliver_at_ms`: a time as in `time`.
pub const DELIVER_AT: &str = "weftdeliverat";
/// The extension that holds the headers whose names no extension may have, `{"name": "value"}` as text.
pub const HEADERS: &str = "weftheaders";
/// The header that marks data published as `data_base64` without a content type, which would otherwise be taken for JSON or text.
pub const OPAQUE_DATA: &str = "weft-opaque-data";
/// Bounds memory only. The publish enforces `HEADERS_MAX`, with the same error in every protocol.
pub(super) const PARSED_HEADERS_MAX: usize = 4 * HEADERS_MAX;
/// Extensions that hold an event's position. They are generated for each delivery and ignored on publish.
const POSITION_EXTENSIONS: [&str; 4] = ["weftpartition", "weftoffset", "weftepoch", "weftattempt"];
/// Reserved attribute names. All names that start with `weft` are reserved too.
const RESERVED_NAMES: [&str; 9] =
    ["specversion", "id", "source", "type", "subject", "time", "datacontenttype", "partitionkey", "data"];

/// Builds an event from attributes that arrive one at a time.
#[derive(Default)]
pub(super) struct EventBuilder {
    event: Event,
    specversion: bool,
    exact_time: Option<String>,
}

/// An invalid attribute.
pub(super) struct AttributeError {
    attribute: String,
    wrong: String,
}

impl AttributeError {
    pub(super) fn new(attribute: &str, wrong: impl Into<String>) -> AttributeError {
        AttributeError { attribute: excerpt(attribute), wrong: wrong.into() }
    }

    /// Adds the event's 1-based position in its batch.
    pub(super) fn of(self, event: Option<usize>) -> CloudEventError {
        CloudEventError::Attribute { event, attribute: self.attribute, wrong: self.wrong }
    }
}

impl EventBuilder {
    /// Sets an attribute. An empty value counts as absent, except for extensions.
    pub(super) fn set(&mut self, name: &str, value: String) -> Result<(), AttributeError> {
        let event = &mut self.event;
        match name {
            "specversion" if value == "1.0" => self.specversion = true,
            "specversion" => {
                return Err(AttributeError::new(name, format!("is {}: only 1.0 is supported", excerpt(&value))));
            }
            "id" => event.id = value,
            "source" => event.source = value,
            "type" => event.r#type = value,
            "subject" => event.subject = value,
            "datacontenttype" => event.datacontenttype = value,
            "time" | DELIVER_AT if value.is_empty() => {}
            "time" => {
                let time = parse_time(name, &value)?;
                event.time_ms = time.ms;
                self.exact_time = time.exact;
            }
            DELIVER_AT => event.deliver_at_ms = parse_time(name, &value)?.ms.max(0),
            TTL => {
                event.ttl_s = value.parse().map_err(|_| {
                    AttributeError::new(name, format!("is {}: use whole seconds, 0 to {}", excerpt(&value), u32::MAX))
                })?
            }
            "partitionkey" => return self.key(name, value.into()),
            KEY_BASE64 => {
                let key = STANDARD
                    .decode(value)
                    .map_err(|error| AttributeError::new(name, format!("is not base64: {error}")))?;
                return self.key(name, key.into());
            }
            HEADERS => {
                let headers: BTreeMap<String, String> = serde_json::from_str(&value)
                    .map_err(|error| AttributeError::new(name, format!("is not a JSON object of strings: {error}")))?;
                headers.into_iter().try_for_each(|(name, value)| self.header(name, value))?;
            }
            _ if POSITION_EXTENSIONS.contains(&name) => {}
            "data" => return Err(AttributeError::new(name, "is not an attribute: send data in the body")),
            _ if has_letters_and_digits(name) => return self.header(name.to_owned(), value),
            _ => {
                return Err(AttributeError::new(
                    name,
                    "is not a valid attribute name: use lower-case letters and digits",
                ));
            }
        }
        Ok(())
    }

    fn key(&mut self, name: &str, key: Bytes) -> Result<(), AttributeError> {
        if !self.event.key.is_empty() {
            return Err(AttributeError::new(name, format!("is a second key: use either partitionkey or {KEY_BASE64}")));
        }
        self.event.key = key;
        Ok(())
    }

    pub(super) fn header(&mut self, name: String, value: String) -> Result<(), AttributeError> {
        if self.event.headers.contains_key(&name) {
            return Err(AttributeError::new(&name, format!("appears twice: remove it from {HEADERS}")));
        }
        if self.event.headers.len() == PARSED_HEADERS_MAX {
            return Err(AttributeError::new(
                &name,
                format!("exceeds the limit: an event has at most {HEADERS_MAX} extensions"),
            ));
        }
        self.event.headers.insert(name, value);
        Ok(())
    }

    /// Sets the content type unless an attribute has set it.
    pub(super) fn implied_content_type(&mut self, content_type: &str) {
        if self.event.datacontenttype.is_empty() {
            self.event.datacontenttype = content_type.to_owned();
        }
    }

    pub(super) fn content_type(&self) -> &str {
        &self.event.datacontenttype
    }

    /// Returns the event, or an error if a required attribute is missing.
    pub(super) fn finish(mut self, data: Bytes) -> Result<Event, AttributeError> {
        if let Some(time) = self.exact_time.take() {
            let headers = &mut self.event.headers;
            let bytes: usize = headers.iter().map(|(name, value)| name.len() + value.len()).sum();
            let fits = headers.len() < HEADERS_MAX && bytes + EXACT_TIME.len() + time.len() <= HEADERS_BYTES_MAX;
            // An event at its header limits keeps milliseconds only. The epoch would become the arrival time, so it fails instead.
            if fits || self.event.time_ms == 0 {
                headers.insert(EXACT_TIME.to_owned(), time);
            }
        }
        let event = &self.event;
        let there = [
            ("specversion", self.specversion),
            ("id", !event.id.is_empty()),
            ("source", !event.source.is_empty()),
            ("type", !event.r#type.is_empty()),
        ];
        match there.iter().find(|(_, there)| !there) {
            Some((name, _)) => {
                Err(AttributeError::new(name, "is missing: a CloudEvent has specversion (1.0), id, source and type"))
            }
            None => Ok(Event { data, ..self.event }),
        }
    }
}

fn parse_time(name: &str, value: &str) -> Result<EventTime, AttributeError> {
    time::parse(value).ok_or_else(|| {
        AttributeError::new(name, format!("is {}: use a time such as 2018-04-05T17:31:00Z", excerpt(value)))
    })
}

fn has_letters_and_digits(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
}

/// Returns an event's `time` attribute, which is empty if the event has no time that RFC 3339 can express.
pub fn time_attribute(event: &Event) -> Cow<'_, str> {
    time::exact(event).map_or_else(|| time::format(event.time_ms).into(), Cow::Borrowed)
}

/// Whether a header's name is valid as a CloudEvents extension, and not reserved.
pub fn is_extension(name: &str) -> bool {
    has_letters_and_digits(name) && !name.starts_with("weft") && !RESERVED_NAMES.contains(&name)
}

/// Calls `emit` with the name and value of every attribute except `datacontenttype`.
pub(super) fn for_each_attribute(delivered: &DeliveredEvent, mut emit: impl FnMut(&str, &str)) {
    let DeliveredEvent { namespace, topic, partition, offset, epoch, attempt, event } = *delivered;
    let or = |value: &'_ str, missing: String| if value.is_empty() { missing } else { value.to_owned() };
    emit("specversion", "1.0");
    emit("id", &or(&event.id, format!("{namespace}/{topic}/{partition}/{offset}")));
    emit("source", &or(&event.source, format!("weft:{namespace}/{topic}")));
    emit("type", &or(&event.r#type, "weft.event".to_owned()));
    let mut some = |name: &str, value: Cow<'_, str>| {
        if !value.is_empty() {
            emit(name, &value);
        }
    };
    some("subject", event.subject.as_str().into());
    some("time", time_attribute(event));
    match std::str::from_utf8(&event.key) {
        Ok(key) => some("partitionkey", key.into()),
        Err(_) => some(KEY_BASE64, STANDARD.encode(&event.key).into()),
    }
    some(DELIVER_AT, time::format(event.deliver_at_ms).into());
    if event.ttl_s > 0 {
        some(TTL, event.ttl_s.to_string().into());
    }
    for (name, value) in
        POSITION_EXTENSIONS.iter().zip([Some(partition.into()), Some(offset), Some(epoch), attempt.map(u64::from)])
    {
        some(name, value.map(|value| value.to_string()).unwrap_or_default().into());
    }
    let is_internal = |name: &str| name == OPAQUE_DATA || name == EXACT_TIME && time::exact(event).is_some();
    let (extensions, others): (BTreeMap<_, _>, BTreeMap<_, _>) =
        event.headers.iter().filter(|(name, _)| !is_internal(name)).partition(|(name, _)| is_extension(name));
    if !others.is_empty() {
        some(HEADERS, serde_json::to_string(&others).unwrap_or_default().into());
    }
    extensions.into_iter().for_each(|(name, value)| emit(name, value));
}
