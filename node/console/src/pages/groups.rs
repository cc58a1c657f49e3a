//! All groups of a namespace, and how far each is behind.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, stream};
use maud::{Markup, html};
use weft_proto::v1::{Group, GroupDescription, TopicDescription};

use super::{Page, empty, handler_link, matches, search, to};
use crate::query::Query;
use crate::show::{State, state};
use crate::table::Table;
use crate::{Console, Refusal, show};

/// Topics that owners are asked about at once.
const ASKED_MAX: usize = 8;

/// A group with what the owners of its topic say.
struct Row {
    group: Group,
    known: Option<GroupDescription>,
    rate: Option<f64>,
}

impl Row {
    fn lag(&self) -> Option<u64> {
        self.known.as_ref().map(|known| known.cursors.iter().map(|cursor| cursor.lag).sum())
    }
}

/// These topics as their owners describe them, by name; without those that are gone.
pub(super) async fn described(
    console: &Console,
    query: &Query,
    topics: BTreeSet<String>,
) -> BTreeMap<String, TopicDescription> {
    let ask = |topic: String| async move {
        let described = console.backend().topic(query.namespace(), &topic).await.ok()?;
        Some((topic, described))
    };
    stream::iter(topics).map(ask).buffer_unordered(ASKED_MAX).filter_map(|found| async { found }).collect().await
}

/// How many events a group is through with on all partitions that are known.
pub(super) fn done(group: &GroupDescription) -> u64 {
    group.cursors.iter().map(|cursor| cursor.end_offset.saturating_sub(cursor.lag)).sum()
}

pub(super) fn is_paused(group: Option<&Group>) -> bool {
    group.and_then(|group| group.settings.as_ref()).is_some_and(|settings| settings.paused())
}

/// Whether a group is given events.
pub(super) fn running(paused: bool) -> Markup {
    if paused { state(State::Warning, "paused") } else { state(State::Good, "running") }
}

pub(super) async fn page(console: &Console, query: &Query) -> Result<Page, Refusal> {
    let mut groups = console.backend().groups(query.namespace()).await?;
    let there_are_none = groups.is_empty();
    groups.retain(|group| matches(query, &group.name) || matches(query, &group.topic));
    let selected = Table::new("Groups")
        .text("group", |group: &Group| group.name.clone(), |_| super::nothing())
        .text("topic", |group| group.topic.clone(), |_| super::nothing())
        .select(query, groups);
    let topics = selected.rows.iter().map(|group| group.topic.clone()).collect();
    let described = described(console, query, topics).await;
    let selected = selected.map(|group| row(console, &described, group));
    let table = Table::new("Groups")
        .text(
            "group",
            |row: &Row| row.group.name.clone(),
            |row| to(query, &["groups", &row.group.topic, &row.group.name], &row.group.name),
        )
        .text("topic", |row| row.group.topic.clone(), |row| to(query, &["topics", &row.group.topic], &row.group.topic))
        .text("state", |row| is_paused(Some(&row.group)).to_string(), |row| running(is_paused(Some(&row.group))))
        .count("lag", Row::lag)
        .count("in flight", |row| Some(row.known.as_ref()?.cursors.iter().map(|it| it.in_flight).sum()))
        .number("handled/s", |row| row.rate, |rate| show::rate(Some(rate)))
        .count("awaiting retry", |row| Some(row.known.as_ref()?.cursors.iter().map(|it| it.retrying).sum()))
        .count("consumers", |row| Some(row.known.as_ref()?.members.len() as u64))
        .text("handler", |row| row.group.handler.clone(), |row| handler_link(query, &row.group.handler));
    let body = html! {
        @if there_are_none {
            (empty("No consumer groups yet. The first consumer creates its group:", "weft subscribe orders --group billing"))
        }
        (search(query, "Filter by group or topic"))
        @if !selected.rows.is_empty() { (table.render_selected(query, selected)) }
        @else if !there_are_none { p { "No groups match." } }
    };
    Ok(Page::new("Groups", body))
}

fn row(console: &Console, described: &BTreeMap<String, TopicDescription>, group: Group) -> Row {
    let topic = described.get(&group.topic);
    let known = topic.and_then(|topic| topic.groups.iter().find(|known| known.name == group.name)).cloned();
    let rate = known.as_ref().and_then(|known| console.rate(format!("group {}", group.id), done(known) as f64));
    Row { group, known, rate }
}
