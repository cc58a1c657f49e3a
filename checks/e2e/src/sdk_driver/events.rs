//! Converts events and receipts from and to the driver's JSON.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Result;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};
use weft_sdk::{Event, EventReceipt, Handled, Json, RawHeader, Serializer};

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct EventInput {
    key: String,
    data: String,
    json: Option<Value>,
    id: String,
    source: String,
    r#type: String,
    subject: String,
    content_type: String,
    time_ms: i64,
    delay_ms: i64,
    replace: bool,
    headers: BTreeMap<String, String>,
    raw_headers: Vec<RawHeaderInput>,
    empty_key: bool,
    null_data: bool,
}

#[derive(Deserialize)]
struct RawHeaderInput {
    name: String,
    value: Option<String>,
}

impl EventInput {
    pub(super) fn into_event(self) -> Result<Event> {
        let raw_header =
            |it: RawHeaderInput| Ok(RawHeader { name: it.name, value: it.value.as_deref().map(decode).transpose()? });
        let now_ms = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis())?;
        if let Some(value) = &self.json {
            return Ok(Json.event(decode(&self.key)?, value)?);
        }
        let event = Event {
            key: decode(&self.key)?,
            data: decode(&self.data)?,
            id: self.id,
            source: self.source,
            r#type: self.r#type,
            subject: self.subject,
            datacontenttype: self.content_type,
            time_ms: self.time_ms,
            headers: self.headers,
            ttl_s: 0,
            deliver_at_ms: if self.delay_ms > 0 || self.replace { now_ms + self.delay_ms } else { 0 },
            empty_key: self.empty_key,
            null_data: self.null_data,
            raw_headers: self.raw_headers.into_iter().map(raw_header).collect::<Result<_>>()?,
        };
        Ok(if self.replace { weft_sdk::replacing(event) } else { event })
    }
}

pub(super) fn decode(text: &str) -> Result<Bytes> {
    Ok(BASE64_STANDARD.decode(text)?.into())
}

pub(super) fn encode(bytes: &[u8]) -> String {
    BASE64_STANDARD.encode(bytes)
}

pub(super) fn event_json(event: &Event, topic: &str, partition: u32, offset: u64) -> Value {
    let raw_header = |it: &RawHeader| json!({ "name": it.name, "value": it.value.as_deref().map(encode) });
    json!({
        "topic": topic, "partition": partition, "offset": offset, "key": encode(&event.key), "data": encode(&event.data),
        "id": event.id, "source": event.source, "type": event.r#type, "subject": event.subject,
        "content_type": event.datacontenttype, "time_ms": event.time_ms, "headers": event.headers,
        "raw_headers": event.raw_headers.iter().map(raw_header).collect::<Value>(),
        "empty_key": event.empty_key, "null_data": event.null_data,
    })
}

pub(super) fn receipt_json(receipt: &EventReceipt) -> Value {
    let handled = |it: &Handled| {
        let outcome = it.outcome().as_str_name().trim_start_matches("HANDLED_AS_");
        json!({ "group": it.group, "outcome": outcome, "result": encode(&it.result) })
    };
    json!({
        "partition": receipt.partition, "offset": receipt.offset, "ticket": receipt.ticket,
        "duplicate": receipt.batch.duplicate, "handled": receipt.handled.iter().map(handled).collect::<Value>(),
    })
}
