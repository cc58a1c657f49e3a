//! A group's running and retrying events, with actions that retry, dead-letter or skip them.

use maud::{Html, html};
use weft_proto::v1::{GroupMember, ListPendingEventsRequest, ListPendingEventsResponse, PendingEvent, Settlement};

use super::selection::{EventList, ListAction, failure_reason};
use crate::form::Form;
use crate::pages::events::event_url;
use crate::pages::{FormOutcome, plain, problem_note};
use crate::query::Query;
use crate::table::{ROWS_MAX, Table};
use crate::{Action, Console, PageError, show};

const ACTIONS: [ListAction; 3] = [
    ListAction {
        name: "retry",
        label: "Retry now",
        settlement: Settlement::RetryNow,
        question: None,
        done: "retried ahead of the backoff.",
        unaffected: "not waiting for a retry",
    },
    ListAction {
        name: "park",
        label: "Dead-letter",
        settlement: Settlement::Park,
        question: None,
        done: "dead-lettered.",
        unaffected: "no longer running or retrying",
    },
    ListAction {
        name: "skip",
        label: "Skip",
        settlement: Settlement::Skip,
        question: Some(("Skip", "A skipped event counts as handled, and is not delivered again.")),
        done: "skipped.",
        unaffected: "already handled",
    },
];

fn event_list<'a>(topic: &'a str, group: &'a str) -> EventList<'a> {
    EventList { name: "pending", actions: &ACTIONS, topic, group }
}

/// One page of the list.
pub(super) struct PendingList {
    failed_only: bool,
    page: Result<ListPendingEventsResponse, PageError>,
}

/// Returns the requested page. While any event has failed, the default is to list only those, because running events would hide them.
pub(super) async fn list(console: &Console, query: &Query, topic: &str, group: &str, has_failed: bool) -> PendingList {
    let failed_only = has_failed && query.get("pending") != "all";
    let request = ListPendingEventsRequest {
        topic: topic.to_owned(),
        namespace: query.namespace().to_owned(),
        group: group.to_owned(),
        failed_only,
        page_size: ROWS_MAX as u32,
        page_token: query.get("pending_from").to_owned(),
    };
    PendingList { failed_only, page: console.backend().pending_events(request).await.map_err(Into::into) }
}

/// Renders the list, with buttons for the selected events.
pub(super) fn table(console: &Console, query: &Query, topic: &str, group: &str, pending: PendingList) -> Html {
    let list = event_list(topic, group);
    let page = match pending.page {
        Ok(page) => page,
        Err(refusal) => return html! { (list.outcome(query)) p { (show::sentence(&refusal.message)) } },
    };
    let silent = match page.unavailable_partitions.len() as u64 {
        0 => String::new(),
        count => format!("The events of {} are missing: no owner responded.", show::counted(count, "partition")),
    };
    let may_act = console.backend().may(query.namespace(), Action::ManageGroup { topic, group });
    let now = console.backend().now_ms();

    let mut table = Table::new("Running and retrying events").keyed(position);
    if may_act {
        table =
            table.plain("select", |it| list.checkbox(query, &position(it), &format!("Pending event {}", position(it))));
    }
    let table = table
        .plain("event", |it| html! { a href=(event_url(query, topic, it.partition, it.offset)) { (position(it)) } })
        .plain("key", |it| plain(show::line(&it.key, 40)))
        .plain("state", |it| plain(if it.running { "running" } else { "retrying" }))
        .plain("consumer", |it| plain(it.holder.as_ref().map_or(show::UNKNOWN, consumer_label)))
        .plain("attempts", |it| plain(it.attempts.to_string()))
        .plain("next attempt", |it| next_attempt(it, now))
        .plain("last error", |it| failure_reason(&it.last_error));
    html! {
        (list.outcome(query))
        (problem_note(show::State::Warning, &silent))
        @if !page.events.is_empty() {
            @let rows = table.render_all(query, page.events);
            @if may_act { (list.form(query, rows, "No action interrupts a consumer.")) } @else { (rows) }
        } @else if silent.is_empty() && page.next_page_token.is_empty() {
            p { @if pending.failed_only { "No failed events." } @else { "No running or retrying events." } }
        }
        (pager(query, &["groups", topic, group], pending.failed_only, &page.next_page_token))
    }
}

fn position(event: &PendingEvent) -> String {
    format!("{}/{}", event.partition, event.offset)
}

fn next_attempt(event: &PendingEvent, now: i64) -> Html {
    html! {
        @if event.running { (show::UNKNOWN) }
        @else if event.next_attempt_ms <= now { "due" }
        @else { (show::ago(event.next_attempt_ms, now)) }
    }
}

/// Returns the most specific text that identifies a consumer. A handler has only its node.
fn consumer_label(member: &GroupMember) -> &str {
    [&member.name, &member.address].into_iter().find(|text| !text.is_empty()).unwrap_or(&member.node)
}

fn pager(query: &Query, segments: &[&str], failed_only: bool, next_page_token: &str) -> Html {
    let scope = ("pending", if failed_only { "failed" } else { "all" });
    let is_first = query.get("pending_from").is_empty();
    html! {
        @if failed_only || !is_first || !next_page_token.is_empty() {
            nav.pager aria-label="Pages of running and retrying events" {
                @if !is_first { a href=(query.link_with(segments, &[scope])) { "← First" } }
                @if !next_page_token.is_empty() {
                    a href=(query.link_with(segments, &[scope, ("pending_from", next_page_token)])) { "Next →" }
                }
                @if failed_only {
                    span { "Only events that have failed are listed. " a href=(query.link_with(segments, &[("pending", "all")])) { "Show all" } }
                }
            }
        }
    }
}

/// Applies the chosen action to the selected events.
pub(in crate::pages) async fn settle(
    console: &Console,
    query: &Query,
    topic: &str,
    group: &str,
    form: &Form,
) -> Result<FormOutcome, PageError> {
    event_list(topic, group).settle(console, query, form, topic).await
}
