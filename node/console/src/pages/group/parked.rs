//! A group's parked events (dead letters) that have not been retried or dropped. As with `weft group parked`, a group
//! of the same name on the dead-letter topic acks the resolved ones.

use std::collections::BTreeMap;

use maud::{Html, html};
use weft_cluster_events::shard::parked;
use weft_proto::v1::{ErrorCode, GroupCursor, Settlement};

use super::selection::{EventList, ListAction, SELECTED_MAX, failure_reason};
use crate::backend::{BrowseRequest, BrowseStart, StoredEvent};
use crate::cursor::{first_unacked, is_acked, unacked_in};
use crate::form::{Form, format_offsets, parse_offsets};
use crate::pages::events::event_url;
use crate::pages::{FormOutcome, plain, problem_note};
use crate::query::Query;
use crate::table::Table;
use crate::{Action, Console, PageError, show};

/// Maximum number of events that one page reads from each partition of the dead-letter topic.
const READ_MAX: usize = 2_000;
/// The number of acked ranges that a cursor lists at most.
const ACKED_RANGES_MAX: usize = 1_000;
/// The parameter with the offsets at which a later page starts.
const FROM: &str = "parked_from";

const ACTIONS: [ListAction; 2] = [
    ListAction {
        name: "retry",
        label: "Retry selected",
        settlement: Settlement::RetryParked,
        question: Some(("Retry", "Each event is delivered to this group again, and leaves the list of parked events.")),
        done: "queued for redelivery.",
        unaffected: "already retried or dropped, or too large to deliver again",
    },
    ListAction {
        name: "drop",
        label: "Drop selected",
        settlement: Settlement::Skip,
        question: Some((
            "Drop",
            "A dropped event leaves the list and cannot be retried. It stays in the dead-letter topic.",
        )),
        done: "removed from the list.",
        unaffected: "already retried or dropped",
    },
];

fn event_list<'a>(topic: &'a str, group: &'a str) -> EventList<'a> {
    EventList { name: "parked", actions: &ACTIONS, topic, group }
}

/// One page of the list.
#[derive(Default)]
pub(super) struct ParkedList {
    dead_letters: String,
    /// The copies in the dead-letter topic, oldest first.
    listed: Vec<StoredEvent>,
    /// Number of the group's events that were read, including those for later pages.
    found: u64,
    /// Number of unresolved events that were not read. Other groups can have parked them.
    unread: u64,
    /// Number of partitions whose owners did not respond.
    silent: u64,
    /// Whether a cursor may omit resolved events.
    has_unknown_acks: bool,
    /// The offsets at which the next page starts.
    next: BTreeMap<u32, u64>,
}

/// Returns the requested page of the group's unresolved dead letters.
///
/// # Errors
/// The viewer may not read them, or their owners did not respond.
pub(super) async fn list(
    console: &Console,
    query: &Query,
    topic: &str,
    group: &str,
    dead_letters: &str,
) -> Result<ParkedList, PageError> {
    let backend = console.backend();
    let namespace = query.namespace();
    let (described, resolved) =
        tokio::join!(backend.topic(namespace, dead_letters), backend.group(namespace, dead_letters, group));
    // The topic and its group are created with the first dead letter.
    let partitions = match described {
        Err(error) if error.code() == ErrorCode::UnknownTopic => return Ok(ParkedList::default()),
        described => described?.partitions,
    };
    let (cursors, has_group) = match resolved {
        Err(error) if error.code() == ErrorCode::UnknownGroup => (Vec::new(), false),
        resolved => (resolved?.cursors, true),
    };
    let cursors: BTreeMap<u32, GroupCursor> = cursors.into_iter().map(|cursor| (cursor.partition, cursor)).collect();
    let unresolved = GroupCursor::default();
    let cursor_of = |partition: u32| cursors.get(&partition).unwrap_or(&unresolved);
    let (responding, silent): (Vec<_>, Vec<_>) = partitions
        .iter()
        .partition(|it| it.end_offset.is_some() && (!has_group || cursors.contains_key(&it.partition)));

    let from = parse_offsets(query.get(FROM))?;
    let mut offsets = BTreeMap::new();
    for it in &responding {
        let first = from.get(&it.partition).copied().unwrap_or(0).max(it.start_offset());
        offsets.insert(it.partition, first_unacked(cursor_of(it.partition), first));
    }
    let behind = responding.iter().filter(|it| offsets[&it.partition] < it.end_offset());
    let from = BrowseStart::Offsets(behind.map(|it| (it.partition, offsets[&it.partition])).collect());
    let mut found = backend.browse(BrowseRequest { namespace, topic: dead_letters, from, each: READ_MAX }).await?;

    offsets.extend(found.iter().map(|stored| (stored.partition, stored.offset + 1)));
    let unread = responding
        .iter()
        .map(|it| unacked_in(cursor_of(it.partition), offsets[&it.partition]..it.end_offset(), &it.gaps));
    let unread = unread.sum();
    // Several groups may share a dead-letter topic.
    found.retain(|it| header(it, parked::TOPIC) == topic && header(it, parked::GROUP) == group);
    found.retain(|it| !is_acked(cursor_of(it.partition), it.offset));
    found.sort_by_key(|stored| (stored.stored_ms, stored.partition, stored.offset));
    let count = found.len() as u64;
    let later = found.split_off(found.len().min(SELECTED_MAX));
    offsets.extend(later.iter().rev().map(|stored| (stored.partition, stored.offset)));
    let dead_letters = dead_letters.to_owned();
    let has_unknown_acks = cursors.values().any(|cursor| cursor.acked.len() >= ACKED_RANGES_MAX);
    Ok(ParkedList {
        dead_letters,
        listed: found,
        found: count,
        unread,
        silent: silent.len() as u64,
        has_unknown_acks,
        next: offsets,
    })
}

fn header<'a>(stored: &'a StoredEvent, name: &str) -> &'a str {
    stored.event.headers.get(name).map_or("", String::as_str)
}

/// Returns the position of the copy, which identifies a dead letter.
fn position(stored: &StoredEvent) -> String {
    format!("{}/{}", stored.partition, stored.offset)
}

/// Returns the position of the original, by which users know an event.
fn origin(stored: &StoredEvent) -> String {
    format!("{}/{}", header(stored, parked::PARTITION), header(stored, parked::OFFSET))
}

/// Renders the list, with buttons to retry or drop the selected events.
pub(super) fn table(
    console: &Console,
    query: &Query,
    topic: &str,
    group: &str,
    parked: Result<ParkedList, PageError>,
) -> Html {
    let list = event_list(topic, group);
    let parked = match parked {
        Ok(parked) => parked,
        Err(refusal) => return html! { (list.outcome(query)) p { (show::sentence(&refusal.message)) } },
    };
    let silent = match parked.silent {
        0 => String::new(),
        count => format!("The dead letters of {} are missing: no owner responded.", show::counted(count, "partition")),
    };
    let dead_letters = parked.dead_letters.as_str();
    let may_act = console.backend().may(query.namespace(), Action::ManageGroup { topic, group });
    let now = console.backend().now_ms();

    let mut table = Table::new("Parked events").keyed(position);
    if may_act {
        table = table.plain("select", |it| list.checkbox(query, &position(it), &format!("Event {}", origin(it))));
    }
    // The link leads to the copy, because retention may have deleted the original.
    let table = table
        .plain(
            "event",
            |it| html! { a href=(event_url(query, dead_letters, it.partition, it.offset)) { (origin(it)) } },
        )
        .plain("key", |it| plain(show::line(&it.event.key, 40)))
        .plain("failures", |it| plain(header(it, parked::FAILURES)))
        .plain("parked", |it| show::ago(header(it, parked::PARKED_MS).parse().unwrap_or(it.stored_ms), now))
        .plain("reason", |it| failure_reason(header(it, parked::REASON)));
    html! {
        (list.outcome(query))
        (problem_note(show::State::Warning, &silent))
        @if parked.has_unknown_acks {
            p.note.caution { "The resolved events are too scattered to be tracked here, so newer ones may still be listed." }
        }
        (summary(query, &["groups", topic, group], &parked))
        @if !parked.listed.is_empty() {
            @let rows = table.render_all(query, parked.listed.clone());
            @if may_act { (list.form(query, rows, "Dropping an event keeps it in the dead-letter topic.")) } @else { (rows) }
        }
    }
}

/// States how much of the list this page has, with links to the other pages.
fn summary(query: &Query, page: &[&str], parked: &ParkedList) -> Html {
    let is_first = query.get(FROM).is_empty();
    let listed = parked.listed.len() as u64;
    let noun = if is_first { "parked event" } else { "more parked event" };
    html! {
        nav.pager aria-label="Pages of parked events" {
            span {
                @if parked.found == 0 && parked.unread == 0 && parked.silent == 0 { "No " (noun) "s." }
                @else if parked.unread == 0 && parked.silent == 0 { (show::counted(parked.found, noun)) "." }
                @else { (show::counted(parked.found, noun)) " found so far." }
                @if listed < parked.found { " The oldest " (listed) " are listed." }
                @if parked.unread > 0 { " Not read yet: " (show::counted(parked.unread, "event")) " of " (parked.dead_letters) "." }
            }
            @if !is_first { a href=(query.link(page) + "#parked") { "← First" } }
            @if listed < parked.found || parked.unread > 0 {
                a href=(query.link_with(page, &[(FROM, &format_offsets(parked.next.clone()))]) + "#parked") { "Next →" }
            }
        }
    }
}

/// Retries or drops the selected events.
pub(in crate::pages) async fn settle(
    console: &Console,
    query: &Query,
    topic: &str,
    group: &str,
    form: &Form,
) -> Result<FormOutcome, PageError> {
    let list = event_list(topic, group);
    if list.action(form)?.settlement == Settlement::RetryParked {
        return list.settle(console, query, form, topic).await;
    }
    let described = console.backend().group(query.namespace(), topic, group).await?;
    let settings = described.group.and_then(|group| group.settings).unwrap_or_default();
    list.settle(console, query, form, settings.dead_letter_topic()).await
}
