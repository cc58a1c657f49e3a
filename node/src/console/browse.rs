//! Reads stored events for the console with a short-lived observer.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use weft_api::error;
use weft_broker::sessions::SessionManager;
use weft_broker::sessions::polled::{ObservedEvent, PolledObserver, QualifiedName, SubscriptionOpener, decode_event};
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::registry::names::namespace_or_default;
use weft_console::{BrowseRequest, BrowseStart, StoredEvent};
use weft_formats::convert::{Accept, MessageDescriptor, convert};
use weft_proto::v1::{Error, ErrorCode, Event, StartAt, SubscribeOpen};

/// Maximum bytes read for one request. The last event may exceed it.
pub(super) const READ_BYTES_MAX: usize = 8 << 20;
/// Number of events taken from the observer at a time.
pub(super) const EVENTS_MAX: usize = 1_000;
/// Time limit for the shard leaders to respond. The events that have arrived by then are shown.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the requested events, sorted by partition and offset.
///
/// # Errors
/// Fails only if no event has arrived: with the observer's error, or with `NO_OWNER` if a shard leader does not
/// respond.
pub(super) async fn browse(
    opener: SubscriptionOpener,
    caller: Caller,
    browse: BrowseRequest<'_>,
) -> Result<Vec<StoredEvent>, Error> {
    // An observer without offsets would read all partitions.
    if matches!(&browse.from, BrowseStart::Offsets(offsets) if offsets.is_empty()) {
        return Ok(Vec::new());
    }
    let BrowseRequest { namespace, topic, each, .. } = browse;
    let mut found = BTreeMap::new();
    let read = read(&opener, caller, open(browse), each, Instant::now() + TIMEOUT, &mut found).await;
    if found.is_empty() {
        read?;
    }
    Ok(with_json(&opener.sessions, namespace, topic, found.into_values().collect()))
}

/// The error for owners that did not respond within `timeout`.
pub(super) fn no_response(timeout: Duration) -> Error {
    error(ErrorCode::NoOwner, format!("cannot read events: the partition owners did not respond within {timeout:?}"))
}

/// Adds a JSON rendering to the events whose data is in a binary format.
pub(super) fn with_json(
    sessions: &SessionManager,
    namespace: &str,
    topic: &str,
    events: Vec<StoredEvent>,
) -> Vec<StoredEvent> {
    let topic = QualifiedName { namespace: namespace_or_default(namespace).to_owned(), name: topic.to_owned() };
    let schema = sessions.schema_by_name(&topic);
    let readable = |stored: StoredEvent| {
        let mut typed = stored.event.clone();
        schema.iter().for_each(|schema| schema.fill_content_type(&mut typed));
        let json = as_json(&typed, schema.as_ref().and_then(|schema| schema.message()));
        StoredEvent { json, ..stored }
    };
    events.into_iter().map(readable).collect()
}

/// Converts an event's data to JSON if it is in a binary format. `message` is the message type of protobuf data.
fn as_json(event: &Event, message: Option<&MessageDescriptor>) -> Option<Bytes> {
    let is_odd = |letter: char| letter.is_control() && !letter.is_whitespace();
    if std::str::from_utf8(&event.data).is_ok_and(|text| !text.contains(is_odd)) {
        return None;
    }
    let json = Accept::parse("application/json").expect("a media type");
    let converted = convert(&event.data, &event.datacontenttype, &json, message);
    // `convert` leaves the content type unchanged if it cannot convert the data.
    (converted.content_type != event.datacontenttype).then_some(converted.data)
}

fn open(browse: BrowseRequest<'_>) -> SubscribeOpen {
    let open = SubscribeOpen {
        topic: browse.topic.to_owned(),
        namespace: browse.namespace.to_owned(),
        until_end: true,
        ..SubscribeOpen::default()
    };
    match browse.from {
        BrowseStart::Last(events) => SubscribeOpen { start: StartAt::Last.into(), offset: events, ..open },
        BrowseStart::Offsets(offsets) => {
            let offsets = offsets.into_iter().collect();
            SubscribeOpen { start: StartAt::Offset.into(), offsets, all_partitions: Some(false), ..open }
        }
    }
}

/// Reads up to `each` events of every partition into `found`.
async fn read(
    opener: &SubscriptionOpener,
    caller: Caller,
    open: SubscribeOpen,
    each: usize,
    until: Instant,
    found: &mut BTreeMap<(u32, u64), StoredEvent>,
) -> Result<(), Error> {
    let opened = timeout_at(until, PolledObserver::open(opener, caller, open)).await;
    let mut observer = opened.map_err(|_| no_response(TIMEOUT))??;
    let mut missing: BTreeMap<u32, usize> = observer.offsets().keys().map(|partition| (*partition, each)).collect();
    let never = CancellationToken::new();
    let mut bytes = 0;
    while bytes < READ_BYTES_MAX && missing.values().any(|missing| *missing > 0) && !observer.is_finished() {
        if Instant::now() >= until {
            return Err(no_response(TIMEOUT));
        }
        for seen in observer.read(EVENTS_MAX, READ_BYTES_MAX - bytes, until, &never).await? {
            let ObservedEvent { partition, offset, stored_ms, record, .. } = seen;
            bytes += record.len();
            let missing = missing.entry(partition).or_default();
            if *missing > 0 {
                *missing -= 1;
                let event = decode_event(record)?;
                found.insert((partition, offset), StoredEvent { partition, offset, stored_ms, event, json: None });
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_formats_are_shown_as_json() {
        let json = |data: &'static [u8], kind: &str| {
            let event = Event { data: data.into(), datacontenttype: kind.into(), ..Event::default() };
            as_json(&event, None)
        };
        let order = Some(Bytes::from_static(br#"{"a":1}"#));
        assert_eq!(json(b"\x81\xa1a\x01", "application/msgpack"), order);
        assert_eq!(json(b"\xa1\x61a\x01", "application/cbor"), order);
        for (data, kind) in [
            (&b"{\"a\": 1}"[..], "application/json"),
            (b"<a>1</a>", "application/xml"),
            (b"\xff\x00", "application/json"),
            (b"\xff\x00", "image/png"),
            (b"\xff\x00", ""),
            (b"\xc1", "application/msgpack"),
            (b"\x08\x01", "application/protobuf"),
        ] {
            assert_eq!(json(data, kind), None, "{kind}");
        }
    }
}
