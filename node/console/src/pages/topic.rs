//! One topic: where its partitions are, who takes its events, the newest of them, and a form to publish one.

use std::time::Duration;

use http::StatusCode;
use maud::{Markup, html};
use weft_proto::v1::{Event, GroupDescription, PartitionDescription, Retention, TopicDescription};

use super::events::{events, place};
use super::{Page, empty, facts, observers, plain, to, why};
use crate::backend::{Browse, From, Stored};
use crate::form::Form;
use crate::query::Query;
use crate::table::Table;
use crate::{Console, Refusal, show};

/// Events shown of each partition, and of the topic.
const NEWEST_MAX: usize = 10;

pub(super) async fn page(console: &Console, query: &Query, name: &str) -> Result<Page, Refusal> {
    let described = console.backend().topic(query.namespace(), name).await?;
    let from = From::Last(NEWEST_MAX as u64);
    let browse = Browse { namespace: query.namespace(), topic: name, from, each: NEWEST_MAX };
    let found = console.backend().browse(browse).await.map_err(Into::into);
    let TopicDescription { topic, partitions, groups, observers } = described;
    let topic = topic.unwrap_or_default();
    let now = console.backend().now_ms();
    let sum = |of: fn(&PartitionDescription) -> Option<u64>| partitions.iter().filter_map(of).sum::<u64>();
    let rate = console.rate(format!("topic {}", topic.id), sum(|it| it.end_offset) as f64);
    let body = html! {
        (facts(&[
            ("Events", plain(show::count(sum(|it| Some(it.end_offset?.saturating_sub(it.start_offset?)))))),
            ("Size", plain(show::bytes(sum(|it| it.bytes)))),
            ("Events/s", plain(show::rate(rate))),
            ("Delayed", plain(show::count(sum(|it| it.delayed)))),
            ("Max event size", plain(show::bytes(topic.event_bytes_max.into()))),
            ("Retention", plain(goes(&topic.retention.unwrap_or_default()))),
            ("Created", show::ago(topic.created_ms, now)),
        ]))
        h2 { "Latest events" }
        (newest(query, name, found, now))
        h2 { "Partitions" }
        (partitions_table(query, name, partitions))
        h2 { "Groups" }
        (groups_table(query, name, groups))
        h2 { "Observers" }
        (observers::table(query, now, observers.into_iter().map(|observer| (name.to_owned(), observer)).collect()))
        h2 #publish { "Publish a test event" }
        (form(query, name))
    };
    Ok(Page::new(name, body).below("Topics", query.link(&["topics"])))
}

/// The newest events. To those who may not read them the rest of the page is still worth its while.
fn newest(query: &Query, topic: &str, found: Result<Vec<Stored>, Refusal>, now: i64) -> Markup {
    let mut found = match found {
        Ok(found) => found,
        Err(refusal) => return html! { p { (refusal.message) "." } },
    };
    if found.is_empty() {
        return empty(
            "This topic is empty. Publish an event below, or run:",
            &format!("weft publish {topic} --data 'one espresso'"),
        );
    }
    found.sort_by_key(|stored| std::cmp::Reverse((stored.stored_ms, stored.offset)));
    found.truncate(NEWEST_MAX);
    html! {
        (events(query, topic, found, now))
        p { a href=(query.link(&["topics", topic, "events"])) { "Browse all events" } }
    }
}

/// When the events of a topic go.
fn goes(retention: &Retention) -> String {
    let age = retention.age_ms.map(|ms| format!("after {}", humantime::format_duration(Duration::from_millis(ms))));
    let size = retention.partition_bytes.map(|bytes| format!("above {} per partition", show::bytes(bytes)));
    let acked = retention.acked().then(|| "once handled".to_owned());
    let compacted = retention.compacted().then(|| "by compaction".to_owned());
    let limits: Vec<String> = age.into_iter().chain(size).chain(acked).chain(compacted).collect();
    if limits.is_empty() { "never".to_owned() } else { limits.join(", or ") }
}

fn partitions_table(query: &Query, topic: &str, partitions: Vec<PartitionDescription>) -> Markup {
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

fn no_owner() -> Markup {
    show::state(show::State::Bad, "none")
}

fn groups_table(query: &Query, topic: &str, groups: Vec<GroupDescription>) -> Markup {
    if groups.is_empty() {
        return empty(
            "No consumer groups yet. The first consumer creates its group:",
            &format!("weft subscribe {topic} --group billing"),
        );
    }
    let lag = |group: &GroupDescription| group.cursors.iter().map(|cursor| cursor.lag).sum::<u64>();
    let retrying = |group: &GroupDescription| group.cursors.iter().map(|cursor| cursor.retrying).sum::<u64>();
    Table::new("Groups")
        .text(
            "group",
            |it: &GroupDescription| it.name.clone(),
            move |it| to(query, &["groups", topic, &it.name], &it.name),
        )
        .text("state", |it| paused(it).to_string(), |it| super::groups::running(paused(it)))
        .count("lag", move |it| Some(lag(it)))
        .count("awaiting retry", move |it| Some(retrying(it)))
        .count("consumers", |it| Some(it.members.len() as u64))
        .render(query, groups)
}

fn paused(group: &GroupDescription) -> bool {
    super::groups::is_paused(group.group.as_ref())
}

fn form(query: &Query, topic: &str) -> Markup {
    html! {
        form.grid method="post" action=(query.link(&["topics", topic, "publish"])) {
            label { "Key" input name="key" autocomplete="off" placeholder="customer-7"; }
            label { "Type" input name="type" autocomplete="off" placeholder="order.placed"; }
            label { "Content type" input name="datacontenttype" autocomplete="off" placeholder="application/json"; }
            label.all { "Data" textarea name="data" required spellcheck="false" {} }
            div.all { button { "Publish" } }
        }
    }
}

/// Publishes what the form says; the browser goes on to the event.
pub(super) async fn publish(console: &Console, query: &Query, topic: &str, form: &Form) -> Result<String, Refusal> {
    // Forms end lines as mail does, whatever was typed.
    let data = form.get("data").replace("\r\n", "\n");
    if data.is_empty() {
        return Err(Refusal::new(StatusCode::BAD_REQUEST, "The event has no data; fill in the field \"Data\""));
    }
    let text = |name| form.get(name).trim().to_owned();
    let event = Event {
        key: text("key").into(),
        r#type: text("type"),
        datacontenttype: text("datacontenttype"),
        data: data.into(),
        source: "console".into(),
        ..Event::default()
    };
    let receipt = console.backend().publish(query.namespace(), topic, event).await?;
    Ok(place(query, topic, receipt.partition, receipt.offset.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_says_when_its_events_go() {
        assert_eq!(goes(&Retention::default()), "never");
        let limits = Retention { age_ms: Some(3_600_000), acked: Some(true), ..Retention::default() };
        assert_eq!(goes(&limits), "after 1h, or once handled");
        let compacted = Retention { compacted: Some(true), ..limits };
        assert_eq!(goes(&compacted), "after 1h, or once handled, or by compaction");
    }
}
