//! Maps record headers to and from an event's attributes and headers, following the binary mode of the CloudEvents Kafka binding.

use std::borrow::Cow;
use std::collections::BTreeMap;

use weft_batch::{
    ATTRIBUTE_BYTES_MAX, EXACT_TIME, HEADER_NAME_BYTES_MAX, HEADERS_BYTES_MAX, HEADERS_MAX, RAW_HEADERS_MAX, TOMBSTONE,
    counted_headers,
};
use weft_cluster_base::retention::compaction::is_tombstone;
use weft_formats::cloudevents::{OPAQUE_DATA, is_extension, time_attribute};
use weft_kafka_wire::records::{RecordHeader, RecordHeaders};
use weft_proto::v1::{Event, RawHeader};

use super::raw_headers::{split_packed, to_entries};

const PREFIX: &str = "ce_";
const SPEC_VERSION: &str = "ce_specversion";
const ID: &str = "ce_id";
const SOURCE: &str = "ce_source";
const TYPE: &str = "ce_type";
const SUBJECT: &str = "ce_subject";
const TIME: &str = "ce_time";
const CONTENT_TYPE: &str = "content-type";
const TRACEPARENT: &str = "traceparent";
const TRACESTATE: &str = "tracestate";
const VERSION_1: &str = "1.0";
const ATTRIBUTES: [&str; 7] = [SPEC_VERSION, ID, SOURCE, TYPE, SUBJECT, TIME, CONTENT_TYPE];

/// The headers of the record that an event converts to.
pub struct OutboundHeaders<'a> {
    raw: &'a [RawHeader],
    /// Follow `raw`.
    pub packed: RecordHeaders<'a>,
    /// From the attributes and the header map.
    derived: Vec<(Cow<'a, str>, Cow<'a, str>)>,
}

impl<'a> OutboundHeaders<'a> {
    pub fn of(event: &'a Event) -> OutboundHeaders<'a> {
        let (raw, packed) = split_packed(&event.raw_headers);
        let mut headers = OutboundHeaders { raw, packed, derived: Vec::new() };
        let last_raw = headers.last_raw_values(event);
        // Consumers read the last header of a name, so an earlier one must not stand in for a header that the node added.
        let has_raw = |name: &str, value: &str| last_raw.get(name).is_some_and(|raw| *raw == Some(value.as_bytes()));
        // A null value already marks a tombstone.
        let event_type = if is_tombstone(event) { "" } else { event.r#type.as_str() };
        let is_cloud_event = !event.id.is_empty() && !event.source.is_empty() && !event_type.is_empty();
        // Raw headers are the complete list that a Kafka producer sent.
        let adds_context = is_cloud_event && event.raw_headers.is_empty();

        let attributes = [
            (SPEC_VERSION, Cow::Borrowed(if adds_context { VERSION_1 } else { "" })),
            (ID, Cow::Borrowed(event.id.as_str())),
            (SOURCE, Cow::Borrowed(event.source.as_str())),
            (TYPE, Cow::Borrowed(event_type)),
            (SUBJECT, Cow::Borrowed(event.subject.as_str())),
            (TIME, if adds_context { time_attribute(event) } else { Cow::Borrowed("") }),
            (CONTENT_TYPE, Cow::Borrowed(event.datacontenttype.as_str())),
        ];
        for (name, value) in attributes {
            if !value.is_empty() && !has_raw(name, &value) {
                headers.derived.push((name.into(), value));
            }
        }

        for (name, value) in &event.headers {
            let is_internal = name == EXACT_TIME || name == OPAQUE_DATA;
            let has_raw_extension = || !last_raw.is_empty() && has_raw(&[PREFIX, name.as_str()].concat(), value);
            if is_internal || has_raw(name, value) || has_raw_extension() {
                continue;
            }
            // Tracing libraries for Kafka expect their headers without a prefix.
            let is_prefixed = is_cloud_event && is_extension(name) && name != TRACEPARENT && name != TRACESTATE;
            let name = if is_prefixed { Cow::Owned([PREFIX, name.as_str()].concat()) } else { name.as_str().into() };
            headers.derived.push((name, value.as_str().into()));
        }
        headers
    }

    /// Returns the headers that precede the packed ones.
    pub fn raw(&self) -> impl Iterator<Item = RecordHeader<'a>> + use<'a> {
        let raw: &'a [RawHeader] = self.raw;
        raw.iter().map(|raw| RecordHeader { name: &raw.name, value: raw.value.as_deref() })
    }

    /// Returns the headers that follow the packed ones.
    pub fn derived(&self) -> impl Iterator<Item = RecordHeader<'_>> {
        self.derived.iter().map(|(name, value)| RecordHeader { name, value: Some(value.as_bytes()) })
    }

    /// Returns the last raw value of each name that an attribute or an entry of the map could have.
    fn last_raw_values(&self, event: &Event) -> BTreeMap<&'a str, Option<&'a [u8]>> {
        let is_mapped = |name: &str| event.headers.contains_key(name);
        let mut values = BTreeMap::new();
        for RecordHeader { name, value } in self.raw().chain(self.packed.clone()) {
            if ATTRIBUTES.contains(&name) || is_mapped(name) || name.strip_prefix(PREFIX).is_some_and(is_mapped) {
                values.insert(name, value);
            }
        }
        values
    }
}

/// Sets an event's attributes and headers from those of its record. All its other fields must be set already.
///
/// Without `takes_id`, `ce_id` remains an ordinary header.
pub(super) fn read_headers(headers: &RecordHeaders<'_>, takes_id: bool, event: &mut Event) {
    let mut texts = last_text_values(headers.clone());
    let is_cloud_event = texts.get(SPEC_VERSION) == Some(&VERSION_1);
    if is_cloud_event {
        texts.remove(SPEC_VERSION);
        if texts.get(TIME).is_some_and(|time| take_time(time, event)) {
            texts.remove(TIME);
        }
    }

    for (name, value) in texts {
        let attribute = match name {
            ID if takes_id => Some(&mut event.id),
            SOURCE => Some(&mut event.source),
            // Only a null value makes a tombstone.
            TYPE if event.r#type.is_empty() && value != TOMBSTONE => Some(&mut event.r#type),
            SUBJECT => Some(&mut event.subject),
            CONTENT_TYPE => Some(&mut event.datacontenttype),
            _ => None,
        };
        match attribute.filter(|_| (1..=ATTRIBUTE_BYTES_MAX).contains(&value.len())) {
            Some(attribute) => value.clone_into(attribute),
            None => {
                let extension = name.strip_prefix(PREFIX).filter(|name| is_cloud_event && is_extension(name));
                event.headers.insert(extension.unwrap_or(name).to_owned(), value.to_owned());
            }
        }
    }

    trim_map(event);
    if !OutboundHeaders::of(event).derived().eq(headers.clone()) {
        event.raw_headers = to_entries(headers.clone(), RAW_HEADERS_MAX);
    }
}

/// Removes the largest entries from the header map until it is within its limits. Filters and traces use small ones.
fn trim_map(event: &mut Event) {
    let sizes = || counted_headers(event).map(|(name, value)| (name.len() + value.len(), name));
    let mut count = sizes().count();
    let mut bytes: usize = sizes().map(|(bytes, _)| bytes).sum();
    let fits = |count: usize, bytes: usize| count <= HEADERS_MAX && bytes <= HEADERS_BYTES_MAX;
    if fits(count, bytes) {
        return;
    }

    let is_needed = |name: &str| name == TRACEPARENT || name == EXACT_TIME;
    let rank = |(size, name): (usize, &String)| (!is_needed(name) || size > ATTRIBUTE_BYTES_MAX, size, name.clone());
    let mut entries: Vec<_> = sizes().map(rank).collect();
    entries.sort_unstable();
    while !fits(count, bytes)
        && let Some((_, size, name)) = entries.pop()
    {
        event.headers.remove(&name);
        count -= 1;
        bytes -= size;
    }
}

/// Makes `text` the event's `time` attribute if it denotes the record's timestamp, in any notation. Returns whether it does.
fn take_time(text: &str, event: &mut Event) -> bool {
    if time_attribute(event) == text {
        return true;
    }
    let headers = [(EXACT_TIME.to_owned(), text.to_owned())].into();
    let mut candidate = Event { time_ms: event.time_ms, headers, ..Event::default() };
    let is_exact = !text.is_empty() && time_attribute(&candidate) == text;
    if is_exact {
        event.headers.append(&mut candidate.headers);
    }
    is_exact
}

/// Returns the last value of each name that the map can hold, if that value is UTF-8. To bound memory, it ignores further names once
/// it has `RAW_HEADERS_MAX`.
fn last_text_values(headers: RecordHeaders<'_>) -> BTreeMap<&str, &str> {
    let is_legal = |name: &str| (1..=HEADER_NAME_BYTES_MAX).contains(&name.len()) && name != RecordHeader::BINARY_NAME;
    let mut texts = BTreeMap::new();
    for header in headers.filter(|header| is_legal(header.name)) {
        match header.value.and_then(|value| std::str::from_utf8(value).ok()) {
            Some(text) if texts.len() < RAW_HEADERS_MAX || texts.contains_key(header.name) => {
                texts.insert(header.name, text)
            }
            _ => texts.remove(header.name),
        };
    }
    texts
}
