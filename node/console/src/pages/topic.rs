//! One topic: its history, latest events, partitions and subscribers, and a form that publishes an event.

use std::time::Duration;

use http::StatusCode;
use maud::{Html, html};
use weft_cluster_base::history;
use weft_proto::v1::{Event, GroupDescription, PartitionDescription, Retention, TopicDescription};

use super::events::{event_url, events, newest};
use super::groups::GroupStatus;
use super::{Page, empty, facts, kafka_groups, observers, plain, problem_note, to, why};
use crate::backend::StoredEvent;
use crate::form::Form;
use crate::history::SeriesKey;
use crate::query::Query;
use crate::table::Table;
use crate::{Action, Console, PageError, chart, show};

/// Number of latest events that are shown.
const NEWEST_MAX: usize = 10;

pub(super) async fn page(console: &Console, query: &Query, name: &str) -> Result<Page, PageError> {
    let backend = console.backend();
    let TopicDescription { topic, partitions, groups, observers } = backend.topic(query.namespace(), name).await?;
    let (found, kafka, transactions) = tokio::join!(
        newest(console, query, name, &partitions, NEWEST_MAX),
        kafka_groups::section(console, query, Some(name)),
        super::kafka_transactions::section(console, query, name),
    );
    let topic = topic.unwrap_or_default();
    let now = console.backend().now_ms();
    let silent = partitions.iter().filter(|it| it.end_offset.is_none()).count();
    let sum = |of: fn(&PartitionDescription) -> Option<u64>| partitions.iter().map(of).sum::<Option<u64>>();
    let known =
        |value: Option<u64>, format: fn(u64) -> String| plain(value.map_or_else(|| show::UNKNOWN.into(), format));
    let rate = sum(|it| it.end_offset).and_then(|stored| console.series_rate(SeriesKey::Topic(topic.id), stored));
    let points = console.history().points(&SeriesKey::Topic(topic.id));
    let groups: Vec<_> =
        groups.into_iter().map(|group| (GroupStatus::new(console, &group, partitions.len()), group)).collect();
    let body = html! {
        (facts(&[
            ("Events", known(sum(|it| Some(history::count(it.start_offset?..it.end_offset?, &it.gaps))), show::count)),
            ("Size", known(sum(|it| it.bytes), show::bytes)),
            ("Events/s", plain(show::rate(rate))),
            ("Delayed", known(sum(|it| it.delayed), show::count)),
            ("Max event size", plain(show::bytes(topic.event_bytes_max.into()))),
            ("Retention", plain(retention_text(&topic.retention.unwrap_or_default()))),
            ("Created", show::ago(topic.created_ms, now)),
        ]))
        @if silent > 0 {
            (problem_note(show::State::Bad, &format!("No response from the owners of {silent} of {} partitions.", partitions.len())))
        }
        (chart::row(&[("Events/s", chart::RATE, &points)]))
        h2 { "Latest events" }
        (latest(query, name, found, silent > 0, now))
        @if partitions.iter().any(|it| it.delayed() > 0) { p { (to(query, &["topics", name, "delayed"], "List the delayed events")) } }
        @if let Some(transactions) = transactions { (transactions) }
        h2 { "Partitions" }
        (partitions_table(query, name, partitions))
        @if !groups.is_empty() || kafka.is_none() {
            h2 { "Groups" }
            (groups_table(query, name, groups))
        }
        @if let Some(kafka) = kafka { (kafka) }
        h2 { "Observers" }
        (observers::table(query, now, observers.into_iter().map(|observer| (name.to_owned(), observer)).collect()))
        @if backend.may(query.namespace(), Action::Publish { topic: name }) {
            h2 #publish { "Publish a test event" }
            (form(query, name))
        }
    };
    Ok(Page::new(name, body).with_breadcrumb("Topics", query.link(&["topics"])))
}

/// The latest events, or why they cannot be shown. `is_incomplete` is true if an owner did not respond.
fn latest(
    query: &Query,
    topic: &str,
    found: Result<Vec<StoredEvent>, PageError>,
    is_incomplete: bool,
    now: i64,
) -> Html {
    let found = match found {
        Ok(found) => found,
        Err(refusal) => return html! { p { (refusal.message) "." } },
    };
    if found.is_empty() && is_incomplete {
        return html! { p { "Waiting for the partition owners to respond." } };
    }
    if found.is_empty() {
        return empty(
            "This topic is empty. To publish an event:",
            &format!("weft publish {topic} --data 'one espresso'"),
        );
    }
    html! {
        (events(query, topic, found, now))
        p { a href=(query.link(&["topics", topic, "events"])) { "Browse and search events" } }
    }
}

/// Describes when events are deleted.
fn retention_text(retention: &Retention) -> String {
    let age = retention.age_ms.map(|ms| format!("after {}", humantime::format_duration(Duration::from_millis(ms))));
    let size = retention.partition_bytes.map(|bytes| format!("above {} per partition", show::bytes(bytes)));
    let acked = retention.acked().then(|| "once handled".to_owned());
    let compacted = retention.compacted().then(|| "by compaction".to_owned());
    let limits: Vec<String> = age.into_iter().chain(size).chain(acked).chain(compacted).collect();
    if limits.is_empty() { "unlimited".to_owned() } else { format!("delete {}", limits.join(", or ")) }
}

fn partitions_table(query: &Query, topic: &str, partitions: Vec<PartitionDescription>) -> Html {
    let link = |partition: u32| {
        let number = partition.to_string();
        let href = query.link_with(&["topics", topic, "events"], &[("partition", &number)]);
        html! { a href=(href) { (number) } }
    };
    Table::new("Partitions")
        .plain("partition", move |it: &PartitionDescription| link(it.partition))
        .text("owner", |it| it.owner.clone(), |it| if it.owner.is_empty() { no_owner() } else { plain(&it.owner) })
        .plain("why", move |it| why::link(query, &format!("{topic}/{}", it.partition), "why"))
        .count("epoch", |it| Some(it.epoch))
        .number("first offset", |it| Some(it.start_offset? as f64), super::offset)
        .number("end offset", |it| Some(it.end_offset? as f64), super::offset)
        .number("size", |it| it.bytes.map(|bytes| bytes as f64), super::size)
        .count("shard", |it| Some(it.shard.into()))
        .text("replicas", |it| it.replicas.join(" "), |it| plain(it.replicas.join(", ")))
        .render(query, partitions)
}

fn no_owner() -> Html {
    show::state(show::State::Bad, "none")
}

fn groups_table(query: &Query, topic: &str, mut groups: Vec<(GroupStatus, GroupDescription)>) -> Html {
    if groups.is_empty() {
        return empty(
            "No consumer groups yet. The first consumer creates its group:",
            &format!("weft subscribe {topic} --group billing"),
        );
    }
    groups.sort_by_key(|(status, _)| status.state.health().state);
    let retrying = |group: &GroupDescription| group.cursors.iter().map(|cursor| cursor.retrying).sum::<u64>();
    Table::new("Groups")
        .text(
            "group",
            |(_, it): &(GroupStatus, GroupDescription)| it.name.clone(),
            move |(_, it)| to(query, &["groups", topic, &it.name], &it.name),
        )
        .text("state", |(status, _)| status.state.health().sort_key(), |(status, _)| status.state.health().render())
        .count("lag", |(status, _)| status.lag())
        .count("awaiting retry", move |(_, it)| Some(retrying(it)))
        .count("consumers", |(_, it)| Some(it.members.len() as u64))
        .render(query, groups)
}

fn form(query: &Query, topic: &str) -> Html {
    let sent = query.rejected_form("publish");
    html! {
        (sent.error())
        form.grid method="post" action=(query.link(&["topics", topic, "publish"])) {
            (query.token.field())
            label { "Key" input name="key" value=(sent.get("key")) autocomplete="off" placeholder="customer-7"; }
            label { "Type" input name="type" value=(sent.get("type")) autocomplete="off" placeholder="order.placed"; }
            label { "Content type" input name="datacontenttype" value=(sent.get("datacontenttype")) autocomplete="off" placeholder="application/json"; }
            // Browsers drop the first line break of a text area.
            label.all { "Data" textarea name="data" required spellcheck="false" { "\n" (sent.get("data")) } }
            div.all { button { "Publish" } }
        }
    }
}

/// Publishes the form's event, and returns the link to it.
pub(super) async fn publish(console: &Console, query: &Query, topic: &str, form: &Form) -> Result<String, PageError> {
    // Browsers send every line break as CRLF.
    let data = form.get("data").replace("\r\n", "\n");
    if data.is_empty() {
        return Err(PageError::new(StatusCode::BAD_REQUEST, "The event has no data; fill in the field \"Data\""));
    }
    let text = |name| form.get(name).trim().to_owned();
    let event = Event {
        key: form.get("key").to_owned().into(),
        r#type: text("type"),
        datacontenttype: text("datacontenttype"),
        data: data.into(),
        source: "console".into(),
        ..Event::default()
    };
    let receipt = console.backend().publish(query.namespace(), topic, event).await?;
    Ok(event_url(query, topic, receipt.partition, receipt.offset.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_names_each_limit() {
        assert_eq!(retention_text(&Retention::default()), "unlimited");
        let limits = Retention { age_ms: Some(3_600_000), acked: Some(true), ..Retention::default() };
        assert_eq!(retention_text(&limits), "delete after 1h, or once handled");
        let compacted = Retention { compacted: Some(true), ..limits };
        assert_eq!(retention_text(&compacted), "delete after 1h, or once handled, or by compaction");
    }
}
