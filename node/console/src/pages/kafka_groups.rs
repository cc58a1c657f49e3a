//! The consumer groups of Kafka clients: a section for the pages of groups and topics, and a page for one group.

use futures::{StreamExt, stream};
use maud::{Markup, html};
use weft_common::text::escape;
use weft_proto::v1::{ErrorCode, KafkaGroup, KafkaGroupMember, KafkaGroupOffset, KafkaGroupState, KafkaGroupSummary};

use super::{Page, facts, matches, nothing, plain, problem_note, to};
use crate::query::Query;
use crate::show::{self, State};
use crate::table::Table;
use crate::{Console, PageError};

/// Number of groups that are described concurrently.
const CONCURRENT_DESCRIBES: usize = 16;

type GroupWithLag = (KafkaGroupSummary, Option<u64>);

/// Lists the groups that have offsets for `topic`, or those that match the page's filter. Returns `None` if there are none.
pub(super) async fn section(console: &Console, query: &Query, topic: Option<&str>) -> Option<Markup> {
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

    let selected = Table::new("Kafka groups")
        .text("group", |group: &KafkaGroupSummary| group.name.clone(), |_| nothing())
        .select(query, groups);
    let names: Vec<String> = selected.rows.iter().map(|group| group.name.clone()).collect();
    let lag_of = |name: String| async move {
        total_lag(&console.backend().kafka_group(query.namespace(), &name).await.ok()?.offsets, topic)
    };
    let lags: Vec<Option<u64>> = stream::iter(names).map(lag_of).buffered(CONCURRENT_DESCRIBES).collect().await;
    let mut lags = lags.into_iter();
    let selected = selected.map(|group| (group, lags.next().flatten()));

    let table = Table::new("Kafka groups")
        .text("group", |(group, _): &GroupWithLag| group.name.clone(), |(group, _)| link(query, &group.name))
        .plain("topics", |(group, _)| topic_links(query, &group.topics))
        .text("state", |(group, _)| state_label(group.state()).1.to_owned(), |(group, _)| state(group.state()))
        .count("lag", |(_, lag)| *lag)
        .count("members", |(group, _)| Some(group.members.into()));
    Some(html! {
        h2 { "Kafka groups" }
        (table.render_selected(query, selected))
    })
}

/// Shows the group that the parameter `group` names.
pub(super) async fn page(console: &Console, query: &Query) -> Result<Page, PageError> {
    let group = console.backend().kafka_group(query.namespace(), query.get("group")).await?;
    let group_state = state(group.state());
    let KafkaGroup { name, protocol_type, protocol, generation, members, offsets, .. } = group;
    let or_none = |text: &str| plain(if text.is_empty() { "none" } else { text });
    let body = html! {
        (facts(&[
            ("State", group_state),
            ("Lag", plain(total_lag(&offsets, None).map_or_else(|| show::UNKNOWN.into(), show::count))),
            ("Generation", plain(generation.to_string())),
            ("Protocol type", or_none(&protocol_type)),
            ("Protocol", or_none(&protocol)),
        ]))
        h2 { "Members" }
        @if members.is_empty() { p { "The group has no members." } } @else { (members_table(query, members)) }
        h2 { "Committed offsets" }
        @if offsets.is_empty() { p { "No offsets are committed." } } @else { (offsets_table(query, offsets)) }
    };
    Ok(Page::new(format!("Kafka group {}", escape(&name, &[])), body)
        .with_breadcrumb("Groups", query.link(&["groups"])))
}

fn members_table(query: &Query, members: Vec<KafkaGroupMember>) -> Markup {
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

fn offsets_table(query: &Query, offsets: Vec<KafkaGroupOffset>) -> Markup {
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
fn link(query: &Query, group: &str) -> Markup {
    html! { a href=(query.link_with(&["groups", "kafka"], &[("group", group)])) { (escape(group, &[])) } }
}

fn topic_links(query: &Query, topics: &[String]) -> Markup {
    html! { @for (index, topic) in topics.iter().enumerate() { @if index > 0 { ", " } (to(query, &["topics", topic], topic)) } }
}

fn state(state: KafkaGroupState) -> Markup {
    let (severity, label) = state_label(state);
    show::state(severity, label)
}

fn state_label(state: KafkaGroupState) -> (State, &'static str) {
    match state {
        KafkaGroupState::Unspecified => (State::Quiet, "unknown"),
        KafkaGroupState::Empty => (State::Quiet, "empty"),
        KafkaGroupState::PreparingRebalance | KafkaGroupState::CompletingRebalance => (State::Warning, "rebalancing"),
        KafkaGroupState::Stable => (State::Good, "stable"),
    }
}
