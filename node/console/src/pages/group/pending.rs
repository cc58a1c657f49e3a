//! A group's running and retrying events, with actions that retry, dead-letter or skip them.

use maud::{Html, html};
use weft_proto::v1::{
    GroupMember, ListPendingEventsRequest, ListPendingEventsResponse, OffsetRange, PendingEvent, SettleEventsRequest,
    Settlement,
};

use crate::form::Form;
use crate::pages::events::event_url;
use crate::pages::{button, problem_note};
use crate::query::Query;
use crate::table::ROWS_MAX;
use crate::{Console, PageError, show};

/// Maximum number of characters of an error in the list.
const ERROR_CHARS_MAX: usize = 300;

/// Each action's form value, its settlement, and the text that follows the number of affected events.
const ACTIONS: [(&str, Settlement, &str); 3] = [
    ("retry", Settlement::RetryNow, "retried ahead of the backoff."),
    ("park", Settlement::Park, "dead-lettered."),
    ("skip", Settlement::Skip, "skipped."),
];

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
pub(super) fn table(query: &Query, topic: &str, group: &str, now: i64, list: PendingList) -> Html {
    let sent = query.rejected_form("pending");
    let page = match list.page {
        Ok(page) => page,
        Err(refusal) => return html! { (sent.error()) p { (show::sentence(&refusal.message)) } },
    };
    let silent = match page.unavailable_partitions.len() as u64 {
        0 => String::new(),
        count => format!("The events of {} are missing: no owner responded.", show::counted(count, "partition")),
    };
    html! {
        (outcome(query))
        (sent.error())
        (problem_note(show::State::Warning, &silent))
        @if !page.events.is_empty() {
            form method="post" action=(query.link(&["groups", topic, group, "pending"])) {
                div.scroll role="region" aria-label="Running and retrying events" tabindex="0" {
                    table {
                        thead { tr {
                            @for title in ["select", "event", "key", "state", "consumer"] { th scope="col" { (title) } }
                            th.n scope="col" { "attempts" }
                            @for title in ["next attempt", "last error"] { th scope="col" { (title) } }
                        } }
                        tbody { @for event in &page.events { tr { (row(query, topic, event, now)) } } }
                    }
                }
                div.actions {
                    (button(None, "do", "retry", "Retry now"))
                    (button(Some("second"), "do", "park", "Dead-letter"))
                    (button(Some("second"), "do", "skip", "Skip"))
                    span.faint { "A skipped event counts as handled. No action interrupts a consumer." }
                }
            }
        } @else if silent.is_empty() {
            p { @if list.failed_only { "No failed events." } @else { "No running or retrying events." } }
        }
        (pager(query, &["groups", topic, group], list.failed_only, &page.next_page_token))
    }
}

/// Reports the action that led to this page, if one did.
fn outcome(query: &Query) -> Html {
    let action = ACTIONS.iter().find(|(name, ..)| *name == query.get("by"));
    html! {
        @if let Some((count, (.., text))) = query.number("affected").zip(action) {
            p.note role="status" { (show::counted(count, "event")) " " (text) }
        }
    }
}

fn row(query: &Query, topic: &str, event: &PendingEvent, now: i64) -> Html {
    let name = format!("{}/{}", event.partition, event.offset);
    let is_checked = query.rejected_form("pending").has("event", &name);
    html! {
        td { input type="checkbox" name="event" value=(name) checked[is_checked] aria-label=(format!("Pending event {name}")); }
        td { a href=(event_url(query, topic, event.partition, event.offset)) { (name) } }
        td.long { (show::line(&event.key, 40)) }
        td { @if event.running { "running" } @else { "retrying" } }
        td.long { (event.holder.as_ref().map_or(show::UNKNOWN, consumer_label)) }
        td.n { (event.attempts) }
        td {
            @if event.running { (show::UNKNOWN) }
            @else if event.next_attempt_ms <= now { "due" }
            @else { (show::ago(event.next_attempt_ms, now)) }
        }
        td.long { (show::line(event.last_error.as_bytes(), ERROR_CHARS_MAX)) }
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
) -> Result<String, PageError> {
    let ranges = match form.all("event").map(parse_event).collect::<Option<Vec<_>>>() {
        Some(ranges) if (1..=ROWS_MAX).contains(&ranges.len()) => ranges,
        _ => return Err(PageError::invalid(format!("Select 1 to {ROWS_MAX} events from the list first"))),
    };
    let Some(&(action, settlement, _)) = ACTIONS.iter().find(|(name, ..)| *name == form.get("do")) else {
        return Err(PageError::invalid("Choose an action: retry now, dead-letter or skip"));
    };
    let request = SettleEventsRequest {
        topic: topic.to_owned(),
        namespace: query.namespace().to_owned(),
        group: group.to_owned(),
        ranges,
        settlement: settlement.into(),
    };
    let count = console.backend().settle(request).await?.to_string();
    Ok(query.link_with(&["groups", topic, group], &[("affected", &count), ("by", action)]))
}

/// Parses `PARTITION/OFFSET`.
fn parse_event(name: &str) -> Option<OffsetRange> {
    let (partition, offset) = name.split_once('/')?;
    let offset = offset.parse().ok()?;
    Some(OffsetRange { partition: partition.parse().ok()?, first: offset, last: offset, ..OffsetRange::default() })
}
