//! The consumer groups of Kafka clients: a section for the pages of groups and topics, and a page for one group.

mod actions;

use std::collections::BTreeMap;

use futures::{StreamExt, stream};
use maud::{Html, html};
use weft_common::text::escape;
use weft_proto::v1::{ErrorCode, KafkaGroup, KafkaGroupMember, KafkaGroupOffset, KafkaGroupState, KafkaGroupSummary};

use super::groups::GroupStatus;
use super::{Page, facts, matches, nothing, plain, problem_note, problems, to};
use crate::health::{GroupState, TREND_SAMPLES};
use crate::history::{GroupProgress, SeriesKey};
use crate::query::Query;
use crate::show::{self, State};
use crate::table::Table;
use crate::{Console, PageError, chart};

pub(super) use actions::{delete, seek};

/// Number of groups that are described concurrently.
const CONCURRENT_DESCRIBES: usize = 16;

struct KafkaGroupRow {
    group: KafkaGroupSummary,
    state: GroupState,
    /// In the selected topic, or in all.
    lag: Option<u64>,
}

/// Lists the groups that have offsets for `topic`, or those that match the page's filter. Returns `None` if there are none.
pub(super) async fn section(console: &Console, query: &Query, topic: Option<&str>) -> Option<Html> {
    let mut groups = match console.backend().kafka_groups(query.namespace()).await {
        Ok(groups) => groups,
        // Such a cluster cannot have Kafka groups.
        Err(error) if error.code() == ErrorCode::FeatureLevel => return None,
        Err(error) => {
            let note = format!("Kafka groups cannot be listed. {}", show::sentence(&error.message));
            return Some(problem_note(State::Warning, &note));
        }
    };
    groups.retain(|group| match topic {
        Some(topic) => group.topics.iter().any(|name| name == topic),
        None => matches(query, &group.name) || group.topics.iter().any(|name| matches(query, name)),
    });
    if groups.is_empty() {
        return None;
    }

    put_problems_first(console, &mut groups);
    let selected = Table::new("Kafka groups")
        .text("group", |group: &KafkaGroupSummary| group.name.clone(), |_| nothing())
        .select(query, groups);
    let names: Vec<String> = selected.rows.iter().map(|group| group.name.clone()).collect();
    let describe = |name: String| async move {
        let group = console.backend().kafka_group(query.namespace(), &name).await.ok()?;
        Some((status(console, &group).state, total_lag(&group.offsets, topic)))
    };
    let described: Vec<_> = stream::iter(names).map(describe).buffered(CONCURRENT_DESCRIBES).collect().await;
    let mut described = described.into_iter();
    let mut selected = selected.map(|group| {
        let (state, lag) = described.next().flatten().unwrap_or((GroupState::Unknown, None));
        KafkaGroupRow { group, state, lag }
    });
    selected.rows.sort_by_key(|row| row.state.health().state);

    let table = Table::new("Kafka groups")
        .text("group", |row: &KafkaGroupRow| row.group.name.clone(), |row| link(query, &row.group.name))
        .plain("topics", |row| topic_links(query, &row.group.topics))
        .text("state", |row| row.state.health().sort_key(), |row| row.state.health().render())
        .count("lag", |row| row.lag)
        .count("members", |row| Some(row.group.members.into()))
        .plain("membership", |row| plain(membership(row.group.state())));
    Some(html! {
        h2 { "Kafka groups" }
        (table.render_selected(query, selected))
    })
}

/// Only one page of groups is described, so the latest sample decides which are on the first.
fn put_problems_first(console: &Console, groups: &mut [KafkaGroupSummary]) {
    let history = console.history();
    let sampled = history.kafka_groups.iter();
    let states: BTreeMap<_, _> =
        sampled.map(|it| ((&it.namespace, &it.name), history.state_of_kafka(it).health().state)).collect();
    groups.sort_by_key(|group| states.get(&(&group.namespace, &group.name)).copied().unwrap_or(State::Good));
}

/// Shows the group that the parameter `group` names.
pub(super) async fn page(console: &Console, query: &Query) -> Result<Page, PageError> {
    let group = console.backend().kafka_group(query.namespace(), query.get("group")).await?;
    let status = status(console, &group);
    let health = status.state.health();
    let problem = problems::kafka_group_problem(status.state, status.lag().unwrap_or(0)).unwrap_or_default();
    let points = console.history().points(&series_key(&group));
    let forms = actions::forms(console, query, &group);
    let membership = membership(group.state());
    let KafkaGroup { name, protocol_type, protocol, generation, members, offsets, .. } = group;
    let or_none = |text: &str| plain(if text.is_empty() { "none" } else { text });
    let body = html! {
        (facts(&[
            ("State", health.render()),
            ("Lag", plain(status.lag().map_or_else(|| show::UNKNOWN.into(), show::count))),
            ("Committed/s", plain(show::rate(status.rate))),
            ("Membership", plain(membership)),
            ("Generation", plain(generation.to_string())),
            ("Protocol type", or_none(&protocol_type)),
            ("Protocol", or_none(&protocol)),
        ]))
        (problem_note(health.state, &problem))
        (chart::row(&[("Lag", chart::LAG, &points), ("Committed/s", chart::RATE, &points)]))
        h2 { "Members" }
        @if members.is_empty() { p { "The group has no members." } } @else { (members_table(query, members)) }
        h2 { "Committed offsets" }
        @if offsets.is_empty() { p { "No offsets are committed." } } @else { (offsets_table(query, offsets)) }
        (forms)
    };
    Ok(Page::new(format!("Kafka group {}", escape(&name, &[])), body)
        .with_breadcrumb("Groups", query.link(&["groups"])))
}

fn series_key(group: &KafkaGroup) -> SeriesKey {
    SeriesKey::KafkaGroup(group.namespace.clone(), group.name.clone())
}

fn status(console: &Console, group: &KafkaGroup) -> GroupStatus {
    let key = series_key(group);
    let positions = group.offsets.iter().filter_map(|offset| offset.end_offset?.checked_sub(offset.lag?));
    let has_consumers = !group.members.is_empty();
    let progress = total_lag(&group.offsets, None).map(|lag| GroupProgress {
        lag,
        handled: positions.sum(),
        has_consumers,
        failing: None,
    });
    let recent = console.history().latest(&key, TREND_SAMPLES);
    // Clients commit every few seconds, so a rate between two renderings would alternate between 0 and a spike.
    let rate = recent.last().map(|point| f64::from(point.rate)).filter(|rate| !rate.is_nan());
    GroupStatus { state: GroupState::of(false, progress, &recent), progress, rate }
}

fn members_table(query: &Query, members: Vec<KafkaGroupMember>) -> Html {
    let assignments = |member: &KafkaGroupMember| {
        let topics = member.assignments.iter().map(|assignment| {
            let partitions: Vec<String> = assignment.partitions.iter().map(u32::to_string).collect();
            format!("{}: {}", assignment.topic, partitions.join(", "))
        });
        plain(topics.collect::<Vec<_>>().join("; "))
    };
    Table::new("Members")
        .text("member", |it: &KafkaGroupMember| it.member_id.clone(), |it| plain(&it.member_id))
        .text("instance", |it| it.instance_id.clone(), |it| plain(&it.instance_id))
        .text("client", |it| it.client_id.clone(), |it| plain(&it.client_id))
        .text("host", |it| it.client_host.clone(), |it| plain(&it.client_host))
        .plain("partitions", assignments)
        .render(query, members)
}

fn offsets_table(query: &Query, offsets: Vec<KafkaGroupOffset>) -> Html {
    Table::new("Committed offsets")
        .text("topic", |it: &KafkaGroupOffset| it.topic.clone(), |it| to(query, &["topics", &it.topic], &it.topic))
        .count("partition", |it| Some(it.partition.into()))
        .count("lag", |it| it.lag)
        .number("offset", |it| Some(it.offset as f64), super::offset)
        .number("end offset", |it| it.end_offset.map(|end| end as f64), super::offset)
        .plain("metadata", |it| plain(show::line(it.metadata.as_bytes(), 80)))
        .render(query, offsets)
}

/// Sums the lag for one topic, or for all. Returns `None` if a partition's leader did not respond.
fn total_lag(offsets: &[KafkaGroupOffset], topic: Option<&str>) -> Option<u64> {
    let selected = offsets.iter().filter(|offset| topic.is_none_or(|topic| offset.topic == topic));
    selected.map(|offset| offset.end_offset.map(|_| offset.lag())).sum()
}

/// The ID is a parameter and not a path segment, because browsers would resolve an ID such as `..`.
pub(super) fn url(query: &Query, group: &str) -> String {
    query.link_with(&["groups", "kafka"], &[("group", group)])
}

fn link(query: &Query, group: &str) -> Html {
    html! { a href=(url(query, group)) { (escape(group, &[])) } }
}

fn topic_links(query: &Query, topics: &[String]) -> Html {
    html! { @for (index, topic) in topics.iter().enumerate() { @if index > 0 { ", " } (to(query, &["topics", topic], topic)) } }
}

fn membership(state: KafkaGroupState) -> &'static str {
    match state {
        KafkaGroupState::Unspecified => "unknown",
        KafkaGroupState::Empty => "empty",
        KafkaGroupState::PreparingRebalance | KafkaGroupState::CompletingRebalance => "rebalancing",
        KafkaGroupState::Stable => "stable",
    }
}
