//! The JSON that HTTP, SSE and WebSocket share. It is written from the manual and uses none of the node's own code.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use weft_sdk::Event;

use crate::behaviour::frontend::{Cursor, Delivery, Rejection, Start};

pub(super) fn write_event(event: &Event) -> Result<Value> {
    let time = |ms: i64| -> Result<_> {
        let time = UNIX_EPOCH + Duration::from_millis(ms.try_into()?);
        Ok((ms != 0).then(|| humantime::format_rfc3339_millis(time).to_string()))
    };
    let mut document = json!({
        "specversion": "1.0",
        "id": event.id,
        "source": event.source,
        "type": event.r#type,
        "subject": event.subject,
        "datacontenttype": event.datacontenttype,
        "partitionkey": str::from_utf8(&event.key)?,
        "time": time(event.time_ms)?,
        "weftdeliverat": time(event.deliver_at_ms)?,
        "weftttl": event.ttl_s,
        "data_base64": STANDARD.encode(&event.data),
    });
    for (name, value) in &event.headers {
        document[name] = value.as_str().into();
    }
    Ok(document)
}

pub(super) fn read_event(document: &Value) -> Result<Event> {
    let mut event = Event::default();
    for (name, value) in document.as_object().context("an event is a JSON object")? {
        let text = value.as_str().with_context(|| format!("{name} is not a string: {value}"))?.to_owned();
        match name.as_str() {
            "id" => event.id = text,
            "source" => event.source = text,
            "type" => event.r#type = text,
            "subject" => event.subject = text,
            "datacontenttype" => event.datacontenttype = text,
            "partitionkey" => event.key = text.into(),
            "time" => {
                event.time_ms = humantime::parse_rfc3339(&text)?.duration_since(UNIX_EPOCH)?.as_millis().try_into()?
            }
            "weftttl" => event.ttl_s = text.parse()?,
            "data" => event.data = text.into(),
            "data_base64" => event.data = STANDARD.decode(text)?.into(),
            "specversion" | "weftpartition" | "weftoffset" | "weftepoch" | "weftattempt" => {}
            _ => drop(event.headers.insert(name.clone(), text)),
        }
    }
    Ok(event)
}

/// Reads an object with the members `token` and `event`.
pub(super) fn read_delivery(delivery: &Value) -> Result<Delivery> {
    Ok(Delivery {
        event: read_event(&delivery["event"])?,
        attempt: delivery["event"]["weftattempt"].as_str().context("an attempt")?.parse()?,
        token: delivery["token"].as_str().context("a token")?.to_owned(),
    })
}

pub(super) fn read_problem(problem: &Value) -> Rejection {
    let code = problem["code"].as_str().and_then(weft_batch::codes::code_of).unwrap_or_default();
    Rejection { code, message: problem["detail"].as_str().map_or_else(|| problem.to_string(), str::to_owned) }
}

/// The value of `from` or `Last-Event-ID`.
pub(super) fn write_start(start: &Start) -> String {
    let Start::Cursor(cursor) = start else { return "earliest".into() };
    cursor.iter().map(|(partition, offset)| format!("{partition}:{offset}")).collect::<Vec<_>>().join(",")
}

pub(super) fn read_cursor(id: &str) -> Result<Cursor> {
    let position = |pair: &str| {
        let (partition, offset) = pair.split_once(':').with_context(|| format!("{id:?} is not a cursor"))?;
        Ok((partition.parse()?, offset.parse()?))
    };
    id.split(',').map(position).collect()
}
