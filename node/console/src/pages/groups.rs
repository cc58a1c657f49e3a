//! The consumer groups of a namespace, with their states and lag.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, stream};
use maud::html;
use weft_proto::v1::{Group, GroupDescription, TopicDescription};

use super::{Page, empty, handler_link, kafka_groups, matches, search, to};
use crate::health::{GroupState, TREND_SAMPLES};
use crate::history::{GroupProgress, SeriesKey};
use crate::query::Query;
use crate::table::Table;
use crate::{Console, PageError, show};

/// Number of topics that are described concurrently.
const CONCURRENT_DESCRIBES: usize = 8;

/// A group with the values that the owners of its topic report.
struct Row {
    group: Group,
    known: Option<GroupDescription>,
    status: GroupStatus,
}

/// The state of a group, and the values behind it.
pub(super) struct GroupStatus {
    pub(super) state: GroupState,
    /// `None` if a partition's owner did not respond.
    pub(super) progress: Option<GroupProgress>,
    /// Events handled per second.
    pub(super) rate: Option<f64>,
}

impl GroupStatus {
    /// `partitions` is the number of partitions of the group's topic.
    pub(super) fn new(console: &Console, group: &GroupDescription, partitions: usize) -> GroupStatus {
        let record = group.group.as_ref();
        let key = SeriesKey::Group(record.map_or(0, |record| record.id));
        let progress = (group.cursors.len() >= partitions).then(|| GroupProgress {
            lag: group.cursors.iter().map(|cursor| cursor.lag).sum(),
            handled: group.cursors.iter().map(|cursor| cursor.end_offset.saturating_sub(cursor.lag)).sum(),
            has_consumers: !group.members.is_empty(),
            failing: group.failing,
        });
        let is_paused = record.and_then(|record| record.settings.as_ref()).is_some_and(|settings| settings.paused());
        let state = GroupState::of(is_paused, progress, &console.history().latest(&key, TREND_SAMPLES));
        let rate = progress.and_then(|progress| console.series_rate(key, progress.handled));
        GroupStatus { state, progress, rate }
    }

    pub(super) fn lag(&self) -> Option<u64> {
        self.progress.map(|progress| progress.lag)
    }
}

/// Returns the descriptions of these topics, by name. Topics that cannot be described, such as deleted ones, are
/// omitted.
pub(super) async fn describe_topics(
    console: &Console,
    query: &Query,
    topics: BTreeSet<String>,
) -> BTreeMap<String, TopicDescription> {
    let fetch = |topic: String| async move {
        let described = console.backend().topic(query.namespace(), &topic).await.ok()?;
        Some((topic, described))
    };
    stream::iter(topics)
        .map(fetch)
        .buffer_unordered(CONCURRENT_DESCRIBES)
        .filter_map(|found| async { found })
        .collect()
        .await
}

pub(super) async fn page(console: &Console, query: &Query) -> Result<Page, PageError> {
    let mut groups = console.backend().groups(query.namespace()).await?;
    let there_are_none = groups.is_empty();
    groups.retain(|group| matches(query, &group.name) || matches(query, &group.topic));
    put_problems_first(console, &mut groups);
    let selected = Table::new("Groups")
        .text("group", |group: &Group| group.name.clone(), |_| super::nothing())
        .text("topic", |group| group.topic.clone(), |_| super::nothing())
        .select(query, groups);
    let topics = selected.rows.iter().map(|group| group.topic.clone()).collect();
    let (described, kafka) =
        tokio::join!(describe_topics(console, query, topics), kafka_groups::section(console, query, None));
    let mut selected = selected.map(|group| row(console, &described, group));
    selected.rows.sort_by_key(|row| row.status.state.health().state);
    let table = Table::new("Groups")
        .text(
            "group",
            |row: &Row| row.group.name.clone(),
            |row| to(query, &["groups", &row.group.topic, &row.group.name], &row.group.name),
        )
        .text("topic", |row| row.group.topic.clone(), |row| to(query, &["topics", &row.group.topic], &row.group.topic))
        .text("state", |row| row.status.state.health().sort_key(), |row| row.status.state.health().render())
        .count("lag", |row| row.status.lag())
        .count("in flight", |row| Some(row.known.as_ref()?.cursors.iter().map(|it| it.in_flight).sum()))
        .number("handled/s", |row| row.status.rate, |rate| show::rate(Some(rate)))
        .count("awaiting retry", |row| Some(row.known.as_ref()?.cursors.iter().map(|it| it.retrying).sum()))
        .count("consumers", |row| Some(row.known.as_ref()?.members.len() as u64))
        .text("handler", |row| row.group.handler.clone(), |row| handler_link(query, &row.group.handler));
    let body = html! {
        @if there_are_none && kafka.is_none() {
            (empty("No consumer groups yet. The first consumer creates its group:", "weft subscribe orders --group billing"))
        }
        (search(query, "Filter by group or topic"))
        @if !selected.rows.is_empty() { (table.render_selected(query, selected)) }
        @else if !there_are_none && kafka.is_none() { p { "No groups match." } }
        @if let Some(kafka) = kafka { (kafka) }
    };
    Ok(Page::new("Groups", body))
}

/// Only one page of groups is described, so the latest sample decides which are on the first.
fn put_problems_first(console: &Console, groups: &mut [Group]) {
    let history = console.history();
    let states: BTreeMap<_, _> = history.groups.iter().map(|it| (it.id, history.state_of(it).health().state)).collect();
    groups.sort_by_key(|group| states.get(&group.id).copied().unwrap_or(show::State::Good));
}

fn row(console: &Console, described: &BTreeMap<String, TopicDescription>, group: Group) -> Row {
    let topic = described.get(&group.topic);
    let known = topic.and_then(|topic| topic.groups.iter().find(|known| known.name == group.name)).cloned();
    let status = match topic.zip(known.as_ref()) {
        Some((topic, known)) => GroupStatus::new(console, known, topic.partitions.len()),
        None => GroupStatus { state: GroupState::Unknown, progress: None, rate: None },
    };
    Row { group, known, status }
}
