//! A topic's delayed events, by due time.

use maud::{Html, html};
use weft_proto::v1::ListDelayedEventsRequest;

use super::events::{Criteria, criteria_fields};
use super::{Page, empty, namespaces, plain};
use crate::query::Query;
use crate::table::Table;
use crate::{Console, DelayedEvents, PageError, StoredEvent, show};

/// Maximum number of characters of an ID, key or type.
const TEXT_CHARS_MAX: usize = 60;
/// Maximum number of bytes of an event's data.
const DATA_BYTES_MAX: usize = 4 << 10;

pub(super) async fn page(console: &Console, query: &Query, topic: &str) -> Result<Page, PageError> {
    let criteria = Criteria::of(query)?;
    let request = ListDelayedEventsRequest {
        topic: topic.to_owned(),
        namespace: query.namespace().to_owned(),
        page_token: query.get("from").to_owned(),
        ..ListDelayedEventsRequest::default()
    };
    let found = console.backend().delayed_events(request, &|event| criteria.matches(event)).await?;
    let DelayedEvents { mut matches, read, next_page_token } = found;
    matches.sort_by_key(|it| (it.stored_ms, it.partition, it.offset));
    let now = console.backend().now_ms();
    let is_first = query.get("from").is_empty();
    let table = Table::new("Delayed events")
        .plain("ticket", |it: &StoredEvent| html! { (it.partition) "/" (it.offset) })
        .text("due", |it| format!("{:020}", it.stored_ms), move |it| show::ago(it.stored_ms, now))
        .plain("ID", |it| plain(show::line(it.event.id.as_bytes(), TEXT_CHARS_MAX)))
        .plain("key", |it| plain(show::line(&it.event.key, TEXT_CHARS_MAX)))
        .plain("type", |it| plain(show::line(it.event.r#type.as_bytes(), TEXT_CHARS_MAX)))
        .plain("data", data);
    let body = html! {
        @if read == 0 && is_first {
            (empty("No delayed events are waiting. To publish one:", &format!("weft publish {topic} --delay 1h --data reminder")))
        } @else {
            p.note role="status" {
                (show::count(matches.len() as u64)) " of " (show::counted(read, "delayed event")) ", by due time. "
                @if !is_first { "This part continues the previous one. " a href=(query.with(&[("from", ""), ("page", "")])) { "Go to the first part" } " " }
                @if !next_page_token.is_empty() {
                    "More events are waiting, which may be due earlier. "
                    a href=(query.with(&[("from", &next_page_token), ("page", "")])) { "Read the next part" }
                }
            }
            @if !matches.is_empty() { (table.render(query, matches)) }
            p.faint { "To cancel an event, run " code { "weft event ticket cancel" } "." }
        }
    };
    Ok(framed(query, topic, body))
}

/// The page's form, followed by `content`.
pub(super) fn framed(query: &Query, topic: &str, content: Html) -> Page {
    let body = html! {
        form.search method="get" role="search" { (criteria_fields(query)) (namespaces::field(query)) button.second { "Show" } }
        (content)
    };
    // Each update would read the events from every partition's leader again.
    Page::new(format!("Delayed events in {topic}"), body)
        .without_updates()
        .with_breadcrumb("Topics", query.link(&["topics"]))
        .with_breadcrumb(topic, query.link(&["topics", topic]))
}

fn data(stored: &StoredEvent) -> Html {
    let readable = stored.readable();
    let shown = show::prefix(readable, DATA_BYTES_MAX);
    let Ok(text) = std::str::from_utf8(shown) else { return plain(show::line(readable, TEXT_CHARS_MAX)) };
    html! {
        div.mono { (show::expandable(text)) }
        @if shown.len() < readable.len() { small { "The first " (show::bytes(DATA_BYTES_MAX as u64)) " of " (show::bytes(readable.len() as u64)) } }
    }
}
