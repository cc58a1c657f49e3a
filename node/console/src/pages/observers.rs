//! The list of observers: ephemeral subscribers, which receive events without a group.

use maud::{Html, html};
use weft_proto::v1::{Observer, Topic};

use super::{Page, empty, matches, plain, search, to};
use crate::query::Query;
use crate::show::{State, state};
use crate::table::Table;
use crate::{Console, PageError, show};

pub(super) async fn page(console: &Console, query: &Query) -> Result<Page, PageError> {
    let mut topics = console.backend().topics(query.namespace()).await?;
    topics.retain(|topic| matches(query, &topic.name));
    // Only the shard leaders know the observers, so they are queried for one page of topics at a time.
    let selected = Table::new("Topics")
        .text("topic", |topic: &Topic| topic.name.clone(), |_| super::nothing())
        .select(query, topics);
    let names = selected.rows.iter().map(|topic| topic.name.clone()).collect();
    let described = super::groups::describe_topics(console, query, names).await;
    let of_topic = |(topic, it): (String, weft_proto::v1::TopicDescription)| {
        it.observers.into_iter().map(move |observer| (topic.clone(), observer)).collect::<Vec<_>>()
    };
    let observers = described.into_iter().flat_map(of_topic).collect();
    let body = html! {
        (search(query, "Filter by topic"))
        (table(query, console.backend().now_ms(), observers))
        (selected.pager(query))
    };
    Ok(Page::new("Observers", body))
}

/// Observers, each with its topic.
pub(super) fn table(query: &Query, now: i64, observers: Vec<(String, Observer)>) -> Html {
    if observers.is_empty() {
        return empty("No observers. To watch events as they arrive:", "weft subscribe orders --name dashboard");
    }
    let name = |(_, it): &(String, Observer)| if it.name.is_empty() { plain("(no name)") } else { plain(&it.name) };
    let address = |it: &Observer| it.subscriber.as_ref().map_or_else(String::new, |it| it.address.clone());
    let node = |it: &Observer| it.subscriber.as_ref().map_or_else(String::new, |it| it.node.clone());
    let presence = |(_, it): &(String, Observer)| match it.since_ms {
        0 => html! { (state(State::Quiet, "disconnected")) ", last seen " (show::ago(it.seen_ms, now)) },
        since => html! { (state(State::Good, "connected")) ", " (show::ago(since, now)) },
    };
    Table::new("Observers")
        .text("observer", |(_, it): &(String, Observer)| it.name.clone(), name)
        .text("topic", |(topic, _)| topic.clone(), |(topic, _)| to(query, &["topics", topic], topic))
        .text("state", |(_, it)| (it.since_ms == 0).to_string(), presence)
        .count("behind", |(_, it)| (it.since_ms != 0).then_some(it.behind))
        .text("address", move |(_, it)| address(it), move |(_, it)| plain(address(it)))
        .text("node", move |(_, it)| node(it), move |(_, it)| plain(node(it)))
        .render_all(query, observers)
}
