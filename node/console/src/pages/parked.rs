//! A group's parked events (dead letters) that have not been retried or dropped. As with `weft group parked`, a group
//! of the same name on the dead-letter topic acks the resolved ones.

use std::collections::BTreeMap;

use http::StatusCode;
use maud::{Html, html};
use weft_cluster_events::shard::parked;
use weft_proto::v1::{GroupCursor, OffsetRange, SettleEventsRequest, Settlement};

use super::button;
use crate::backend::{BrowseRequest, BrowseStart, StoredEvent};
use crate::form::Form;
use crate::query::Query;
use crate::{Console, PageError, show};

/// Maximum number of parked events in the list. More may exist.
const LISTED_MAX: usize = 100;
/// Maximum number of dead-letter partitions that are read.
const PARTITIONS_MAX: usize = 64;

/// A parked event.
pub(super) struct Parked {
    /// Partition and offset in the group's topic.
    origin: (u32, u64),
    /// The event's copy in the dead-letter topic.
    stored: StoredEvent,
}

impl Parked {
    fn header(&self, name: &str) -> &str {
        self.stored.event.headers.get(name).map_or("", String::as_str)
    }

    /// Returns the checkbox value: the partition and offset of the original, then of the copy.
    fn name(&self) -> String {
        format!("{}/{}/{}/{}", self.origin.0, self.origin.1, self.stored.partition, self.stored.offset)
    }
}

/// Returns the first unresolved dead letters of each partition of `dead_letters`.
///
/// # Errors
/// The viewer may not read them, or their owners did not respond.
pub(super) async fn list(
    console: &Console,
    query: &Query,
    topic: &str,
    group: &str,
    dead_letters: &str,
) -> Result<Vec<Parked>, PageError> {
    let backend = console.backend();
    // The topic is created with its first event.
    let Ok(described) = backend.topic(query.namespace(), dead_letters).await else { return Ok(Vec::new()) };
    let done = described.groups.iter().find(|known| known.name == group).map(|known| known.cursors.clone());
    let done: BTreeMap<u32, GroupCursor> =
        done.unwrap_or_default().into_iter().map(|cursor| (cursor.partition, cursor)).collect();
    let holding = described.partitions.iter().filter(|it| it.end_offset() > it.start_offset()).take(PARTITIONS_MAX);
    let dealt_with = |partition: u32| done.get(&partition).map_or(0, |cursor| cursor.acked_below);
    let offsets = holding.map(|it| (it.partition, it.start_offset().max(dealt_with(it.partition)))).collect();
    let browse = BrowseRequest {
        namespace: query.namespace(),
        topic: dead_letters,
        from: BrowseStart::Offsets(offsets),
        each: LISTED_MAX,
    };
    let found = backend.browse(browse).await?;
    let waits =
        |stored: &StoredEvent| !done.get(&stored.partition).is_some_and(|cursor| is_acked(cursor, stored.offset));
    let mut listed: Vec<Parked> =
        found.into_iter().filter(waits).filter_map(|stored| of_group(stored, topic, group)).collect();
    if listed.is_empty() && described.partitions.iter().any(|it| it.end_offset.is_none()) {
        let message = "The owners of the dead-letter topic did not respond";
        return Err(PageError::new(StatusCode::SERVICE_UNAVAILABLE, message));
    }
    listed.sort_by_key(|parked| parked.origin);
    listed.truncate(LISTED_MAX);
    Ok(listed)
}

async fn dead_letters(console: &Console, query: &Query, topic: &str, group: &str) -> Result<String, PageError> {
    let described = console.backend().group(query.namespace(), topic, group).await?;
    let settings = described.group.and_then(|group| group.settings).unwrap_or_default();
    Ok(settings.dead_letter_topic().to_owned())
}

pub(super) fn is_acked(cursor: &GroupCursor, offset: u64) -> bool {
    offset < cursor.acked_below || cursor.acked.iter().any(|range| (range.first..=range.last).contains(&offset))
}

/// Returns the dead letter if it belongs to this topic and group. Several groups may share a dead-letter topic.
fn of_group(stored: StoredEvent, topic: &str, group: &str) -> Option<Parked> {
    let parked = Parked { origin: (0, 0), stored };
    let is_its = (parked.header(parked::TOPIC), parked.header(parked::GROUP)) == (topic, group);
    let origin = (parked.header(parked::PARTITION).parse().ok()?, parked.header(parked::OFFSET).parse().ok()?);
    is_its.then_some(Parked { origin, ..parked })
}

/// Renders the list, with buttons to retry or drop the selected events.
pub(super) fn table(query: &Query, topic: &str, group: &str, now: i64, parked: Result<Vec<Parked>, PageError>) -> Html {
    let sent = query.rejected_form("parked");
    let parked = match parked {
        Ok(parked) => parked,
        Err(refusal) => return html! { (sent.error()) p { (refusal.message) "." } },
    };
    let settled = query.number("settled").map(|count| html! {
        p.note role="status" { (show::counted(count, "event")) (if query.get("as") == "retry" { " queued for redelivery." } else { " removed from the list." }) }
    });
    let row = |parked: &Parked| {
        let (partition, offset) = parked.origin;
        let name = format!("{partition}/{offset}");
        let since = parked.header(parked::PARKED_MS).parse().unwrap_or(parked.stored.stored_ms);
        html! {
            td { input type="checkbox" name="event" value=(parked.name()) checked[sent.has("event", &parked.name())] aria-label=(format!("Event {name}")); }
            td { a href=(super::events::event_url(query, topic, partition, offset)) { (name) } }
            td.long { (show::line(&parked.stored.event.key, 40)) }
            td.n { (parked.header(parked::FAILURES)) }
            td { (show::ago(since, now)) }
            td.long { (parked.header(parked::REASON)) }
        }
    };
    html! {
        @if let Some(settled) = settled { (settled) }
        (sent.error())
        @if parked.is_empty() { p { "No parked events." } }
        @else {
            form method="post" action=(query.link(&["groups", topic, group, "parked"])) {
                div.scroll role="region" aria-label="Parked events" tabindex="0" {
                    table {
                        thead { tr {
                            @for title in ["select", "event", "key"] { th scope="col" { (title) } }
                            th.n scope="col" { "failures" }
                            @for title in ["parked", "reason"] { th scope="col" { (title) } }
                        } }
                        tbody { @for parked in &parked { tr { (row(parked)) } } }
                    }
                }
                div.actions {
                    (button(None, "do", "retry", "Retry selected"))
                    (button(Some("second"), "do", "drop", "Drop selected"))
                    span.faint { "Dropping an event removes it from this list but keeps it in the dead-letter topic." }
                }
            }
        }
    }
}

/// Retries or drops the selected events.
pub(super) async fn settle(
    console: &Console,
    query: &Query,
    topic: &str,
    group: &str,
    form: &Form,
) -> Result<String, PageError> {
    let chosen: Option<Vec<[u64; 4]>> = form.all("event").map(numbers).collect();
    let chosen = chosen.filter(|chosen| !chosen.is_empty() && chosen.len() <= LISTED_MAX);
    let none =
        || PageError::new(StatusCode::BAD_REQUEST, format!("Select 1 to {LISTED_MAX} events from the list first"));
    let chosen = chosen.ok_or_else(none)?;
    let retry = form.get("do") == "retry";
    let dead_letters = dead_letters(console, query, topic, group).await?;
    let request = |topic: &str, settlement: Settlement| SettleEventsRequest {
        topic: topic.to_owned(),
        namespace: query.namespace().to_owned(),
        group: group.to_owned(),
        ranges: chosen.iter().map(|numbers| range(numbers[2], numbers[3])).collect(),
        settlement: settlement.into(),
    };
    if retry {
        let left = (chosen.len() as u64)
            .saturating_sub(console.backend().settle(request(topic, Settlement::RetryParked)).await?);
        if left > 0 {
            let message = format!(
                "Cannot retry {} that the topic no longer holds; the copies remain listed",
                show::counted(left, "event")
            );
            return Err(PageError::new(StatusCode::CONFLICT, message));
        }
    } else {
        console.backend().settle(request(&dead_letters, Settlement::Skip)).await?;
    }
    let count = chosen.len().to_string();
    let action = if retry { "retry" } else { "drop" };
    Ok(query.link_with(&["groups", topic, group], &[("settled", &count), ("as", action)]))
}

fn numbers(name: &str) -> Option<[u64; 4]> {
    let numbers: Option<Vec<u64>> = name.split('/').map(|number| number.parse().ok()).collect();
    numbers?.try_into().ok()
}

fn range(partition: u64, offset: u64) -> OffsetRange {
    // No topic has partition `u32::MAX`, so an oversized number makes the request fail.
    let partition = u32::try_from(partition).unwrap_or(u32::MAX);
    OffsetRange { partition, first: offset, last: offset, ..OffsetRange::default() }
}
