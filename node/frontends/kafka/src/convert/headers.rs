//! Maps record headers to and from an event's attributes and headers, following the binary mode of the CloudEvents Kafka binding.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use weft_batch::{ATTRIBUTE_BYTES_MAX, EXACT_TIME, TOMBSTONE};
use weft_cluster_base::retention::compaction::is_tombstone;
use weft_formats::cloudevents::{OPAQUE_DATA, is_extension, time_attribute};
use weft_kafka_wire::records::RecordHeader;
use weft_proto::v1::{Event, RawHeader};
use weft_telemetry::{TRACEPARENT, TRACESTATE};

const PREFIX: &str = "ce_";
const SPEC_VERSION: &str = "ce_specversion";
const ID: &str = "ce_id";
const SOURCE: &str = "ce_source";
const TYPE: &str = "ce_type";
const SUBJECT: &str = "ce_subject";
const TIME: &str = "ce_time";
const CONTENT_TYPE: &str = "content-type";
const VERSION_1: &str = "1.0";

/// The headers of the record that an event converts to.
pub(super) struct OutboundHeaders<'a> {
    raw: &'a [RawHeader],
    /// From the attributes and the header map.
    derived: Vec<(Cow<'a, str>, Cow<'a, str>)>,
}

impl<'a> OutboundHeaders<'a> {
    pub(super) fn of(event: &'a Event) -> OutboundHeaders<'a> {
        let mut headers = OutboundHeaders { raw: &event.raw_headers, derived: Vec::new() };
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
            if !value.is_empty() && !headers.has_raw("", name, &value) {
                headers.derived.push((name.into(), value));
            }
        }

        for (name, value) in &event.headers {
            let is_internal = name == EXACT_TIME || name == OPAQUE_DATA;
            if is_internal || headers.has_raw("", name, value) || headers.has_raw(PREFIX, name, value) {
                continue;
            }
            // Tracing libraries for Kafka expect their headers without a prefix.
            let is_prefixed = is_cloud_event && is_extension(name) && name != TRACEPARENT && name != TRACESTATE;
            let name = if is_prefixed { Cow::Owned([PREFIX, name.as_str()].concat()) } else { name.as_str().into() };
            headers.derived.push((name, value.as_str().into()));
        }
        headers
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = RecordHeader<'_>> {
        let raw = self.raw.iter().map(|raw| RecordHeader { name: &raw.name, value: raw.value.as_deref() });
        raw.chain(self.derived.iter().map(|(name, value)| RecordHeader { name, value: Some(value.as_bytes()) }))
    }

    /// Whether the last raw header of this name has this value. Consumers read the last one, so an earlier one must not stand in
    /// for a header that the node added.
    fn has_raw(&self, prefix: &str, name: &str, value: &str) -> bool {
        let last = self.raw.iter().rfind(|raw| raw.name.strip_prefix(prefix) == Some(name));
        last.is_some_and(|raw| raw.value.as_deref() == Some(value.as_bytes()))
    }
}

/// Sets an event's attributes and headers from those of its record. All its other fields must be set already.
///
/// Without `takes_id`, `ce_id` remains an ordinary header.
pub(super) fn read_headers(headers: &[RecordHeader<'_>], takes_id: bool, event: &mut Event) {
    let mut texts = last_text_values(headers);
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

    if !OutboundHeaders::of(event).iter().eq(headers.iter().copied()) {
        event.raw_headers = raw_headers(headers);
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

pub(super) fn raw_headers(headers: &[RecordHeader<'_>]) -> Vec<RawHeader> {
    let raw = |header: &RecordHeader<'_>| RawHeader {
        name: header.name.to_owned(),
        value: header.value.map(Bytes::copy_from_slice),
    };
    headers.iter().map(raw).collect()
}

/// Returns the last value of each name, if that value is UTF-8.
fn last_text_values<'a>(headers: &[RecordHeader<'a>]) -> BTreeMap<&'a str, &'a str> {
    let mut texts = BTreeMap::new();
    for header in headers.iter().filter(|header| !header.name.is_empty()) {
        match header.value.and_then(|value| std::str::from_utf8(value).ok()) {
            Some(text) => texts.insert(header.name, text),
            None => texts.remove(header.name),
        };
    }
    texts
}
