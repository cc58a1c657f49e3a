//! A topic's delayed events.

use maud::html;
use weft_proto::v1::{DelayedEvent, ListDelayedEventsRequest};

use super::{Page, empty, plain};
use crate::query::Query;
use crate::table::{ROWS_MAX, Table};
use crate::{Console, PageError, show};

/// Maximum number of characters of an ID, key or type.
const TEXT_CHARS_MAX: usize = 60;

pub(super) async fn page(console: &Console, query: &Query, topic: &str) -> Result<Page, PageError> {
    let request = ListDelayedEventsRequest {
        topic: topic.to_owned(),
        namespace: query.namespace().to_owned(),
        page_size: ROWS_MAX as u32,
        page_token: query.get("from").to_owned(),
    };
    let listed = console.backend().delayed_events(request).await?;
    let now = console.backend().now_ms();
    let is_first = query.get("from").is_empty();
    let table = Table::new("Delayed events")
        .plain("ticket", |it: &DelayedEvent| html! { (it.partition) "/" (it.ticket) })
        .plain("due", move |it| show::ago(it.deliver_at_ms, now))
        .plain("ID", |it| plain(show::line(it.id.as_bytes(), TEXT_CHARS_MAX)))
        .plain("key", |it| plain(show::line(&it.key, TEXT_CHARS_MAX)))
        .plain("type", |it| plain(show::line(it.r#type.as_bytes(), TEXT_CHARS_MAX)));
    let body = html! {
        @if listed.events.is_empty() {
            (empty("No delayed events are waiting. To publish one:", &format!("weft publish {topic} --delay 1h --data reminder")))
        } @else {
            p { "Sorted by partition and ticket. To cancel an event, run " code { "weft event ticket cancel" } "." }
            (table.render_all(query, listed.events))
        }
        @if !is_first || !listed.next_page_token.is_empty() {
            nav.pager aria-label="Pages" {
                @if !is_first { a href=(query.with(&[("from", "")])) { "← First" } }
                @if !listed.next_page_token.is_empty() {
                    a rel="next" href=(query.with(&[("from", &listed.next_page_token)])) { "Next →" }
                }
            }
        }
    };
    // Each update would read the events from every partition's leader again.
    Ok(Page::new(format!("Delayed events in {topic}"), body)
        .without_updates()
        .with_breadcrumb("Topics", query.link(&["topics"]))
        .with_breadcrumb(topic, query.link(&["topics", topic])))
}
