//! All topics of a namespace.

use std::collections::BTreeMap;

use maud::html;
use weft_proto::v1::Topic;

use super::{Page, empty, matches, search, to};
use crate::backend::TopicTotals;
use crate::history::SeriesKey;
use crate::query::Query;
use crate::table::Table;
use crate::{Console, PageError, show};

/// A topic with the totals that its shard leaders report.
struct Row {
    topic: Topic,
    totals: Option<TopicTotals>,
    rate: Option<f64>,
}

pub(super) async fn page(console: &Console, query: &Query) -> Result<Page, PageError> {
    let mut topics = console.backend().topics(query.namespace()).await?;
    let there_are_none = topics.is_empty();
    topics.retain(|topic| matches(query, &topic.name));
    // Totals are fetched for one page of topics only, so sorting by a total reorders just that page.
    let selected = Table::new("Topics")
        .text("topic", |topic: &Topic| topic.name.clone(), |_| super::nothing())
        .count("partitions", |topic| Some(topic.partitions.into()))
        .number("created", |topic| Some(topic.created_ms as f64), |_| String::new())
        .select(query, topics);
    let totals = console.backend().totals(&selected.rows).await;
    let selected = selected.map(|topic| row(console, topic, &totals));
    let now = console.backend().now_ms();
    let table = Table::new("Topics")
        .text(
            "topic",
            |row: &Row| row.topic.name.clone(),
            |row| to(query, &["topics", &row.topic.name], &row.topic.name),
        )
        .count("partitions", |row| Some(row.topic.partitions.into()))
        .count("events", |row| row.totals.map(|totals| totals.events))
        .number("size", |row| row.totals.map(|totals| totals.bytes as f64), super::size)
        .number("events/s", |row| row.rate, |rate| show::rate(Some(rate)))
        .text("created", |row| format!("{:020}", row.topic.created_ms), |row| show::ago(row.topic.created_ms, now));
    let body = html! {
        @if there_are_none && query.get("q").is_empty() {
            (empty("No topics yet. To create one and publish to it:",
                "weft topic create orders --partitions 8\nweft publish orders --key customer-7 --data 'one espresso'"))
        }
        (search(query, "Filter by topic"))
        @if !selected.rows.is_empty() { (table.render_selected(query, selected)) }
        @else if !there_are_none { p { "No topics match." } }
    };
    Ok(Page::new("Topics", body))
}

fn row(console: &Console, topic: Topic, totals: &BTreeMap<u32, TopicTotals>) -> Row {
    let totals = totals.get(&topic.id).copied();
    let rate = totals.and_then(|totals| console.series_rate(SeriesKey::Topic(topic.id), totals.stored));
    Row { topic, totals, rate }
}
