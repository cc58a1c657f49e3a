//! The oldest calls in a service's queue.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::try_join_all;
use maud::html;
use weft_cluster_registry::registry::{CALL_QUEUE_GROUP, call_queue_topic};
use weft_proto::v1::{CallState, GroupCursor, QueuedCall};

use crate::backend::{BrowseRequest, BrowseStart, CallSummary, StoredEvent};
use crate::cursor::is_acked;
use crate::pages::{Page, plain};
use crate::query::Query;
use crate::table::{ROWS_MAX, Table};
use crate::{Console, PageError, show};

/// Number of requests that are read from each partition. Those behind a blocked call can have ended already.
const READ_MAX: usize = 1_000;
/// Maximum number of characters of a call's target, caller or key.
const TEXT_CHARS_MAX: usize = 80;

pub(in crate::pages) async fn page(console: &Console, query: &Query, service: &str) -> Result<Page, PageError> {
    let backend = console.backend();
    let topic = call_queue_topic(service);
    let cursors = backend.group(query.namespace(), &topic, CALL_QUEUE_GROUP).await?.cursors;
    let requests = oldest_requests(console, query, &topic, &cursors).await?;
    let lookups = requests.into_iter().map(|it| backend.waiting_call(query.namespace(), service, it.event.data));
    let found = try_join_all(lookups).await?.into_iter().flatten();
    let mut calls: Vec<(QueuedCall, CallSummary)> = found.filter_map(|it| Some((it.call.clone()?, it))).collect();
    // A retried submission stores its request again.
    let mut ids = BTreeSet::new();
    calls.retain(|(call, _)| ids.insert(call.id.clone()));

    let now = backend.now_ms();
    let lag: u64 = cursors.iter().map(|cursor| cursor.lag).sum();
    let cell = |text: &str| plain(show::line(text.as_bytes(), TEXT_CHARS_MAX));
    let table = Table::new("Queued calls")
        .plain("submitted", move |(call, _): &(QueuedCall, CallSummary)| show::ago(call.submitted_ms, now))
        .plain("state", |(call, _)| plain(if call.state() == CallState::Running { "running" } else { "queued" }))
        .plain("call", move |(call, it)| cell(format!("{} {}", call.method, it.path).trim_end()))
        .plain("caller", move |(_, it)| cell(&it.principal))
        .plain("idempotency key", move |(_, it)| cell(&it.idempotency_key));
    let body = html! {
        p {
            "The queue holds " (show::counted(lag, "request")) "."
            @if lag > calls.len() as u64 { " Only the oldest calls that have not ended are listed, at most " (ROWS_MAX) "." }
        }
        @if !calls.is_empty() { (table.render_all(query, calls)) }
        p { "To list the calls that have failed, run " code { "weft call --list-failed" } "." }
    };
    // Each update would read the record of every listed call again.
    Ok(Page::new(format!("Queued calls of {service}"), body)
        .without_updates()
        .with_breadcrumb("Services", query.link(&["services"]))
        .with_breadcrumb(service, query.link(&["services", service])))
}

/// Returns at most one page of the queue's unacked events, oldest first.
async fn oldest_requests(
    console: &Console,
    query: &Query,
    topic: &str,
    cursors: &[GroupCursor],
) -> Result<Vec<StoredEvent>, PageError> {
    let behind: BTreeMap<u32, &GroupCursor> =
        cursors.iter().filter(|cursor| cursor.lag > 0).map(|cursor| (cursor.partition, cursor)).collect();
    if behind.is_empty() {
        return Ok(Vec::new());
    }
    let from = BrowseStart::Offsets(behind.values().map(|cursor| (cursor.partition, cursor.acked_below)).collect());
    let browse = BrowseRequest { namespace: query.namespace(), topic, from, each: READ_MAX };
    let mut requests = console.backend().browse(browse).await?;
    requests.retain(|it| behind.get(&it.partition).is_some_and(|cursor| !is_acked(cursor, it.offset)));
    requests.sort_by_key(|it| (it.stored_ms, it.partition, it.offset));
    requests.truncate(ROWS_MAX);
    Ok(requests)
}
