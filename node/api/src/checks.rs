//! Validation of client requests. Each check returns an error that names the invalid field and its valid values.

mod descriptors;
mod groups;
mod schedules;
mod schemas;
mod services;
mod thrift;

use std::time::Duration;

use weft_batch::{
    ATTRIBUTE_BYTES_MAX, HEADER_NAME_BYTES_MAX, HEADERS_BYTES_MAX, HEADERS_MAX, KEY_BYTES_MAX, RAW_HEADERS_MAX,
};
use weft_cluster_base::filter::Filter;
use weft_cluster_base::retention;
use weft_cluster_events::shard::{AWAITED_MS_MAX, RESULT_BYTES_MAX};
use weft_cluster_registry::registry::{limits, names};
use weft_proto::v1::{
    Ack, CreateTopicRequest, Error, ErrorCode, Event, Partitioner, RequestEvent, SettleEventsRequest, Settlement,
    StartAt,
};

pub use descriptors::check_descriptors;
pub use groups::{check_accept, handler_record, signing_keys};
pub use schedules::{plan, schedule};
pub use schemas::{matches_schema, mismatch, next_schema, schedules_match, schema};
pub use services::{CheckKindError, check_kind};
pub use services::{configure_service, deregister_instance, register_instance, service};
pub use thrift::{ThriftOptionError, thrift, thrift_text};
pub use weft_schemas::Origin as SchemaOrigin;

use super::{error, over};

/// Maximum number of events in one publish request, or in one piece of a publish stream's frame.
pub const PUBLISH_EVENTS_MAX: usize = 1_000;

/// Maximum number of values in a request to the JSON API. A publish with every event and header has under 80,000.
pub const JSON_VALUES_MAX: usize = 1 << 19;

/// The start of the year 0, the earliest time that RFC 3339 can express.
const TIME_MS_MIN: i64 = -62_167_219_200_000;

/// Maximum number of offset ranges in one ack, nack or extension.
pub const ACK_RANGES_MAX: usize = 4_096;

/// Maximum number of ranges in a subscription's acks, nacks and extensions that are waiting for shard leaders.
pub const SUBSCRIPTION_RANGES_MAX: usize = 64 << 10;

/// Maximum number of deliveries that a consumer claims when it opens a stream.
pub const CLAIMED_EVENTS_MAX: usize = 100_000;

/// Maximum number of groups consumed and topics observed on one Thrift connection.
pub const SUBSCRIPTIONS_MAX: usize = 16;

/// Maximum number of groups that the HTTP clients of one node consume from.
pub const SHARED_CONSUMERS_MAX: usize = 1_000;

/// Maximum number of files in one uploaded form.
pub const FORM_FILES_MAX: usize = 100;
/// Maximum total bytes of a form's other fields, including their names.
pub const FORM_FIELDS_BYTES_MAX: usize = 16 << 10;

/// Maximum bytes of buffered replies to one request.
pub const REPLIES_BYTES_MAX: u64 = 16 << 20;
/// Maximum bytes of buffered replies to all requests on a node.
pub const ALL_REPLIES_BYTES_MAX: u64 = 128 << 20;

/// Maximum bytes of a request that contains no events.
pub const REQUEST_BYTES_MAX: u64 = 1 << 20;

fn invalid(message: impl Into<String>) -> Error {
    error(ErrorCode::InvalidArgument, message)
}

/// Checks the name of a namespace, group or other resource. Topics have their own rule: see [`topic`].
pub fn name(kind: &str, name: &str) -> Result<(), Error> {
    names::check(kind, name).map_err(invalid)
}

/// Checks the names of a namespace and a topic. An empty namespace means `default`.
pub fn topic(namespace: &str, topic: &str) -> Result<(), Error> {
    names::check_topic("topic", topic).map_err(invalid)?;
    name("namespace", names::namespace_or_default(namespace))
}

/// Checks a request to create a topic, and fills in its defaults.
pub fn create_topic(request: CreateTopicRequest) -> Result<CreateTopicRequest, Error> {
    topic(&request.namespace, &request.name)?;
    let namespace = names::namespace_or_default(&request.namespace).to_string();
    let or_default = |value, default| if value == 0 { default } else { value };
    let partitions = or_default(request.partitions, limits::PARTITIONS_DEFAULT);
    let event_bytes_max = or_default(request.event_bytes_max, limits::EVENT_BYTES_DEFAULT);
    names::check_topic_sizes(partitions, event_bytes_max).map_err(invalid)?;
    names::check_dedup_window(request.dedup_window_ms()).map_err(invalid)?;
    retention::check(&request.retention.unwrap_or_default()).map_err(invalid)?;
    // In the registry, 0 means WEFT, so the default is stored explicitly.
    let partitioner = if request.partitioner == 0 { Partitioner::Murmur2 as i32 } else { request.partitioner };
    Ok(CreateTopicRequest { namespace, partitions, event_bytes_max, partitioner, ..request })
}

/// Checks that a publish request has 1 to [`PUBLISH_EVENTS_MAX`] events.
pub fn events_count(count: usize) -> Result<(), Error> {
    match count {
        0 => Err(invalid("the request contains no events; send 1 to 1000")),
        1..=PUBLISH_EVENTS_MAX => Ok(()),
        _ => {
            let message = format!("the request contains {count} events; send 1 to {PUBLISH_EVENTS_MAX}");
            Err(over(ErrorCode::TooLarge, "publish_events_max", PUBLISH_EVENTS_MAX as u64, message))
        }
    }
}

/// Checks an event's key that came in an HTTP header.
///
/// # Errors
/// `TOO_LARGE`.
pub fn header_key(key: &[u8]) -> Result<(), Error> {
    if key.len() <= KEY_BYTES_MAX {
        return Ok(());
    }
    let message = format!(
        "the key has {} bytes, but a header allows {KEY_BYTES_MAX}; send it in the body of a structured CloudEvent",
        key.len()
    );
    Err(over(ErrorCode::TooLarge, "key_bytes_max", KEY_BYTES_MAX as u64, message))
}

/// Checks an event's fields, and its encoded size against the topic's `event_bytes_max`.
pub fn event(event: &Event, event_bytes_max: u32) -> Result<(), Error> {
    let bytes = prost::Message::encoded_len(event);
    if bytes > event_bytes_max as usize && !weft_batch::is_copy_of_largest(event, event_bytes_max as usize) {
        let message = format!("the event has {bytes} bytes encoded; the topic's event_bytes_max is {event_bytes_max}");
        return Err(over(ErrorCode::TooLarge, "event_bytes_max", u64::from(event_bytes_max), message));
    }
    let attributes = [
        ("id", &event.id),
        ("source", &event.source),
        ("type", &event.r#type),
        ("subject", &event.subject),
        ("datacontenttype", &event.datacontenttype),
    ];
    for (field, value) in attributes {
        if value.len() > ATTRIBUTE_BYTES_MAX {
            return Err(too_long(field, value.len(), ATTRIBUTE_BYTES_MAX));
        }
    }
    if event.time_ms < TIME_MS_MIN {
        let ms = event.time_ms;
        return Err(invalid(format!("time_ms is {ms}, before the year 0; use milliseconds since 1970, or 0 for now")));
    }
    if event.deliver_at_ms < 0 {
        let ms = event.deliver_at_ms;
        return Err(invalid(format!("deliver_at_ms is {ms}; use milliseconds since 1970, or 0 for now")));
    }
    if event.empty_key && !event.key.is_empty() {
        return Err(invalid("the event has a key, but empty_key is set; omit one of them"));
    }
    if event.null_data && !event.data.is_empty() {
        return Err(invalid("the event has data, but null_data is set; omit one of them"));
    }
    headers(event)
}

fn too_long(field: &str, bytes: usize, bytes_max: usize) -> Error {
    let message = format!("the event's {field} has {bytes} bytes; at most {bytes_max} are allowed");
    over(ErrorCode::TooLarge, format!("{}_bytes_max", field.replace(' ', "_")), bytes_max as u64, message)
}

fn headers(event: &Event) -> Result<(), Error> {
    if event.raw_headers.len() > RAW_HEADERS_MAX {
        let count = event.raw_headers.len();
        let message = format!("the event has {count} raw headers; at most {RAW_HEADERS_MAX} are allowed");
        return Err(over(ErrorCode::TooLarge, "raw_headers_max", RAW_HEADERS_MAX as u64, message));
    }
    let count = weft_batch::counted_headers(event).count();
    if count > HEADERS_MAX {
        let message = format!("the event has {count} headers; at most {HEADERS_MAX} are allowed");
        return Err(over(ErrorCode::TooLarge, "headers_max", HEADERS_MAX as u64, message));
    }
    for name in event.headers.keys() {
        if name.is_empty() {
            return Err(invalid("an event's header has an empty name; use 1 to 128 bytes"));
        }
        if name.len() > HEADER_NAME_BYTES_MAX {
            return Err(too_long("header name", name.len(), HEADER_NAME_BYTES_MAX));
        }
    }
    let bytes: usize = weft_batch::counted_headers(event).map(|(name, value)| name.len() + value.len()).sum();
    if bytes > HEADERS_BYTES_MAX {
        let message =
            format!("the event's headers have {bytes} bytes in total; at most {HEADERS_BYTES_MAX} are allowed");
        return Err(over(ErrorCode::TooLarge, "headers_bytes_max", HEADERS_BYTES_MAX as u64, message));
    }
    Ok(())
}

/// Checks a request-reply request. Returns its timeout and its maximum number of replies.
pub fn request(request: &RequestEvent) -> Result<(Duration, usize), Error> {
    let timeout_ms = match request.timeout_ms {
        0 => 10_000,
        ms @ 1..=600_000 => ms,
        ms => return Err(invalid(format!("timeout_ms is {ms}; use 1 to 600000, or 0 for 10 s"))),
    };
    let replies = match request.replies_max {
        0 => 1,
        max @ 1..=1_000 => max as usize,
        max => return Err(invalid(format!("replies_max is {max}; use 1 to 1000"))),
    };
    if request.ack() == Ack::Handled {
        return Err(invalid("request-reply does not support this ack level; use ack 1 (accepted) or 2 (committed)"));
    }
    if request.event.is_none() {
        return Err(invalid("the request has no event"));
    }
    Ok((Duration::from_millis(u64::from(timeout_ms)), replies))
}

/// Parses an acknowledgement level. Defaults to `COMMITTED`.
pub fn ack(ack: i32) -> Result<Ack, Error> {
    match Ack::try_from(ack) {
        Ok(Ack::Unspecified | Ack::Committed) => Ok(Ack::Committed),
        Ok(ack) => Ok(ack),
        Err(_) => Err(invalid(format!("ack is {ack}; use 1 (accepted), 2 (committed) or 3 (handled)"))),
    }
}

/// Returns how long to wait for consumer groups, or `None` if the level is not `HANDLED`.
pub fn handled(ack: Ack, groups: &[String], timeout_ms: u32) -> Result<Option<Duration>, Error> {
    if ack != Ack::Handled {
        return match groups.is_empty() && timeout_ms == 0 {
            true => Ok(None),
            false => Err(invalid("groups and handled_timeout_ms require ack 3 (handled)")),
        };
    }
    groups.iter().try_for_each(|group| name("group", group))?;
    match timeout_ms {
        0 => Ok(Some(Duration::from_secs(30))),
        ms if i64::from(ms) <= AWAITED_MS_MAX => Ok(Some(Duration::from_millis(u64::from(ms)))),
        ms => Err(invalid(format!("handled_timeout_ms is {ms}; use 1 to {AWAITED_MS_MAX}, or 0 for 30 s"))),
    }
}

/// Checks the size of the result that a consumer attaches to an ack.
pub fn ack_result(result: &[u8]) -> Result<(), Error> {
    let bytes = result.len();
    if bytes <= RESULT_BYTES_MAX {
        return Ok(());
    }
    let message = format!("the result of an ack has {bytes} bytes; at most {RESULT_BYTES_MAX} are allowed");
    Err(over(ErrorCode::TooLarge, "result_bytes_max", RESULT_BYTES_MAX as u64, message))
}

/// Parses the start position of a new group. Defaults to `EARLIEST`.
pub fn group_start(start: i32) -> Result<StartAt, Error> {
    match StartAt::try_from(start) {
        Ok(StartAt::Unspecified | StartAt::Earliest) => Ok(StartAt::Earliest),
        Ok(StartAt::Now) => Ok(StartAt::Now),
        _ => Err(invalid("a group must start at 1 (earliest) or 2 (now); only observers can start at an offset")),
    }
}

/// Checks the new filter of a subscriber or a group. An empty string means no filter.
pub fn filter(text: &str) -> Result<(), Error> {
    Filter::check(text).map_err(|cause| invalid(cause.to_string()))
}

/// Checks a new group's ack deadline, in milliseconds. Returns `None` if the default applies.
pub fn ack_deadline_ms(ms: u32) -> Result<Option<u32>, Error> {
    match ms {
        0 => Ok(None),
        limits::ACK_DEADLINE_MS_MIN..=limits::ACK_DEADLINE_MS_MAX => Ok(Some(ms)),
        _ => Err(invalid(format!(
            "ack_deadline_ms is {ms}; use {} to {}",
            limits::ACK_DEADLINE_MS_MIN,
            limits::ACK_DEADLINE_MS_MAX
        ))),
    }
}

/// Checks the ranges of a request to settle events, and returns the requested settlement.
pub fn settle_events(request: &SettleEventsRequest, partitions: u32) -> Result<Settlement, Error> {
    topic(&request.namespace, &request.topic)?;
    name("group", &request.group)?;
    let settlement = match Settlement::try_from(request.settlement) {
        Ok(settlement) if settlement != Settlement::Unspecified => settlement,
        _ => {
            return Err(invalid(format!(
                "settlement is {}; use 1 (skip), 2 (redeliver), 3 (retry parked), 4 (retry now) or 5 (park)",
                request.settlement
            )));
        }
    };
    if request.ranges.len() > ACK_RANGES_MAX {
        let message = format!("the request contains {} ranges; send at most {ACK_RANGES_MAX}", request.ranges.len());
        return Err(over(ErrorCode::TooLarge, "ack_ranges_max", ACK_RANGES_MAX as u64, message));
    }
    for range in &request.ranges {
        if range.partition >= partitions {
            let message =
                format!("the topic's partition count is {partitions}, so there is no partition {}", range.partition);
            return Err(error(ErrorCode::UnknownPartition, message));
        }
        if range.first > range.last {
            return Err(invalid(format!("a range from {} to {} is empty", range.first, range.last)));
        }
    }
    Ok(settlement)
}

#[cfg(test)]
mod tests;
