//! One consumer group: its state, history, pending events, dead letters, consumers and position.

pub(super) mod parked;
pub(super) mod pending;
pub(super) mod seek;
mod selection;

use std::collections::BTreeMap;

use maud::{Html, html};
use weft_proto::v1::{ConfigureGroupRequest, GroupCursor, GroupDescription, GroupMember, GroupSettings};

use super::groups::GroupStatus;
use super::{Page, button, facts, plain, problem_note, problems};
use crate::backend::{BrowseRequest, BrowseStart};
use crate::form::Form;
use crate::health::GroupState;
use crate::history::SeriesKey;
use crate::query::Query;
use crate::table::Table;
use crate::{Action, Console, PageError, chart, show};

pub(super) use seek::seek;

/// Maximum number of lagging partitions that are read to find the oldest unacked event.
const OLDEST_OF_MAX: usize = 16;
/// The period of a rate limit that states none.
const RATE_PERIOD_MS_DEFAULT: u32 = 1_000;

pub(super) async fn page(console: &Console, query: &Query, topic: &str, name: &str) -> Result<Page, PageError> {
    let described = console.backend().topic(query.namespace(), topic).await?;
    if let Some(source) = console.backend().dead_letter_source(query.namespace(), topic, name) {
        let body = html! { p {
            "This group only tracks which dead letters were retried or dropped. They are listed in "
            (super::to(query, &["groups", &source, name], &format!("group {name} of {source}"))) "."
        } };
        return Ok(Page::new(format!("Group {name}"), html! { (query.rejected_form("seek").error()) (body) }));
    }
    let group = match described.groups.into_iter().find(|group| group.name == name) {
        Some(group) => group,
        // Reports the error, or finds a group that this node has not applied yet.
        None => console.backend().group(query.namespace(), topic, name).await?,
    };
    let record = group.group.clone().unwrap_or_default();
    let group_settings = record.settings.unwrap_or_default();
    let has_failed = group.cursors.iter().any(|cursor| cursor.retrying > 0);
    let (pending, oldest, parked) = tokio::join!(
        pending::list(console, query, topic, name, has_failed),
        oldest(console, query, topic, &group.cursors),
        parked::list(console, query, topic, name, group_settings.dead_letter_topic()),
    );
    let status = GroupStatus::new(console, &group, described.partitions.len());
    let health = status.state.health();
    let problem = problems::group_problem(status.state, status.lag().unwrap_or(0), !record.handler.is_empty());
    let problem = problem.filter(|_| status.state != GroupState::Paused).unwrap_or_default();
    let sum = |of: fn(&GroupCursor) -> u64| match status.progress {
        Some(_) => plain(show::count(group.cursors.iter().map(of).sum())),
        None => plain(show::UNKNOWN),
    };
    let no_oldest = if status.lag() == Some(0) { "none" } else { show::UNKNOWN };
    let points = console.history().points(&SeriesKey::Group(record.id));
    let dead_letters = {
        let history = console.history();
        let sampled = history.groups.iter().find(|sampled| sampled.id == record.id);
        sampled.and_then(|sampled| problems::dead_letter_problem(&history, sampled)).unwrap_or_default()
    };
    let may_act = console.backend().may(query.namespace(), Action::ManageGroup { topic, group: name });
    let body = html! {
        (facts(&[
            ("State", health.render()),
            ("Lag", sum(|cursor| cursor.lag)),
            ("In flight", sum(|cursor| cursor.in_flight)),
            ("Oldest unacked", oldest.unwrap_or_else(|| plain(no_oldest))),
            ("Handled/s", plain(show::rate(status.rate))),
            ("Awaiting retry", sum(|cursor| cursor.retrying)),
            ("Expired", sum(|cursor| cursor.expired)),
            ("Missed", sum(|cursor| cursor.missed)),
        ]))
        (problem_note(health.state, &problem))
        (problem_note(show::State::Warning, &dead_letters))
        (chart::row(&[("Lag", chart::LAG, &points), ("Handled/s", chart::RATE, &points)]))
        @if may_act { (pause_form(query, topic, name, group_settings.paused())) }
        h2 { "Running and retrying events" }
        (pending::table(console, query, topic, name, pending))
        h2 #parked { "Parked events (dead letters)" }
        (parked::table(console, query, topic, name, parked))
        h2 { "Consumers" }
        @if status.progress.is_none() && group.members.is_empty() { p { "Waiting for the partition owners to respond." } }
        @else { (consumers(query, topic, &group, &record.handler)) }
        h2 { "Partitions" }
        (cursors(query, group.cursors))
        @if may_act { (seek::form(query, topic, name)) }
        h2 { "Settings" }
        (settings(&group_settings))
    };
    let above = query.link(&["topics", topic]);
    Ok(Page::new(format!("Group {name}"), body)
        .with_breadcrumb("Topics", query.link(&["topics"]))
        .with_breadcrumb(topic, above))
}

/// Renders when the oldest unacked event was stored.
async fn oldest(console: &Console, query: &Query, topic: &str, cursors: &[GroupCursor]) -> Option<Html> {
    let behind: Vec<_> = cursors.iter().filter(|cursor| cursor.lag > 0).collect();
    let offsets: BTreeMap<u32, u64> =
        behind.iter().take(OLDEST_OF_MAX).map(|cursor| (cursor.partition, cursor.acked_below)).collect();
    let browse = BrowseRequest { namespace: query.namespace(), topic, from: BrowseStart::Offsets(offsets), each: 1 };
    let found = console.backend().browse(browse).await.unwrap_or_default();
    let stored_ms = found.iter().map(|stored| stored.stored_ms).min()?;
    Some(html! { @if found.len() < behind.len() { "at least " } (show::ago(stored_ms, console.backend().now_ms())) })
}

fn pause_form(query: &Query, topic: &str, name: &str, paused: bool) -> Html {
    html! {
        (query.rejected_form("pause").error())
        form.inline method="post" action=(query.link(&["groups", topic, name, "pause"])) {
            (query.token.field())
            @if paused { (button(None, "paused", "false", "Resume")) }
            @else { (button(Some("second"), "paused", "true", "Pause")) }
            span.faint { @if paused { "No events are delivered until the group is resumed." } @else { "Pausing stops delivery. Events in flight can still be acked." } }
        }
    }
}

/// Pauses or resumes the group.
pub(super) async fn pause(
    console: &Console,
    query: &Query,
    topic: &str,
    group: &str,
    form: &Form,
) -> Result<String, PageError> {
    let settings = GroupSettings { paused: Some(form.get("paused") == "true"), ..GroupSettings::default() };
    let change = ConfigureGroupRequest {
        topic: topic.to_owned(),
        namespace: query.namespace().to_owned(),
        group: group.to_owned(),
        settings: Some(settings),
        widen_only: false,
    };
    console.backend().configure_group(change).await?;
    Ok(query.link(&["groups", topic, group]))
}

fn consumers(query: &Query, topic: &str, group: &GroupDescription, handler: &str) -> Html {
    if !handler.is_empty() {
        return html! { p { "Events are pushed to " (handler) ". " (super::to(query, &["handlers"], "Handler status")) } };
    }
    if group.members.is_empty() {
        let command = format!("weft subscribe {topic} --group {}", group.name);
        return super::empty("No consumers are connected. To consume this group's events:", &command);
    }
    Table::new("Consumers")
        .text("address", |it: &GroupMember| it.address.clone(), |it| plain(&it.address))
        .text("name", |it| it.name.clone(), |it| plain(&it.name))
        .text("node", |it| it.node.clone(), |it| plain(&it.node))
        .text("principal", |it| it.principal.clone(), |it| plain(&it.principal))
        .render(query, group.members.clone())
}

fn cursors(query: &Query, cursors: Vec<GroupCursor>) -> Html {
    Table::new("Partitions")
        .count("partition", |it: &GroupCursor| Some(it.partition.into()))
        .count("lag", |it| Some(it.lag))
        .count("in flight", |it| Some(it.in_flight))
        .number("acked below", |it| Some(it.acked_below as f64), super::offset)
        .number("end offset", |it| Some(it.end_offset as f64), super::offset)
        .count("awaiting retry", |it| Some(it.retrying))
        .render(query, cursors)
}

fn settings(settings: &GroupSettings) -> Html {
    let time = |ms: u32| show::seconds(f64::from(ms) / 1e3);
    let or_none = |limit: u32| if limit == 0 { "no limit".into() } else { show::count(limit.into()) };
    let rate_limit = match settings.rate_limit() {
        0 => or_none(0),
        limit => format!(
            "{} per {}",
            show::count(limit.into()),
            time(settings.rate_period_ms.unwrap_or(RATE_PERIOD_MS_DEFAULT))
        ),
    };
    facts(&[
        ("Ack deadline", plain(time(settings.ack_deadline_ms()))),
        ("Max deliveries", plain(or_none(settings.max_deliveries()))),
        ("Initial backoff", plain(time(settings.backoff_first_ms()))),
        ("Max backoff", plain(time(settings.backoff_max_ms()))),
        ("Max in flight", plain(or_none(settings.max_in_flight()))),
        ("Max concurrent", plain(or_none(settings.max_concurrent()))),
        ("Rate limit", plain(rate_limit)),
        ("Fair by header", plain(if settings.fair_header().is_empty() { "none" } else { settings.fair_header() })),
        ("Filter", plain(if settings.filter().is_empty() { "none" } else { settings.filter() })),
    ])
}
