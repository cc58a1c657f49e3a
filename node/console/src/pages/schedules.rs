//! The pages of schedules: their events, timing and state.

use futures::future::join_all;
use http::StatusCode;
use maud::{Html, html};
use weft_proto::v1::schedule::When;
use weft_proto::v1::{PauseScheduleRequest, Schedule, ScheduleDescription, ScheduleRequest};

use super::{Page, button, empty, facts, matches, plain, search, to};
use crate::form::Form;
use crate::health::Health;
use crate::query::Query;
use crate::show::State;
use crate::table::Table;
use crate::{Action, Console, PageError, show};

fn schedule_request(query: &Query, name: &str) -> ScheduleRequest {
    ScheduleRequest { name: name.to_owned(), namespace: query.namespace().to_owned() }
}

pub(super) async fn page(console: &Console, query: &Query) -> Result<Page, PageError> {
    let mut schedules = console.backend().schedules(query.namespace()).await?;
    let there_are_none = schedules.is_empty();
    schedules.retain(|schedule| matches(query, &schedule.name));
    let selected = Table::new("Schedules")
        .text("schedule", |it: &Schedule| it.name.clone(), |_| super::nothing())
        .text("topic", |it| it.topic.clone(), |_| super::nothing())
        .select(query, schedules);
    let described = selected.rows.iter().map(|it| console.backend().schedule(schedule_request(query, &it.name)));
    let mut described = join_all(described).await.into_iter().map(Result::unwrap_or_default);
    let selected = selected.map(|schedule| (schedule, described.next().unwrap_or_default()));
    let now = console.backend().now_ms();
    let table = Table::new("Schedules")
        .text(
            "schedule",
            |(it, _): &(Schedule, ScheduleDescription)| it.name.clone(),
            |(it, _)| to(query, &["schedules", &it.name], &it.name),
        )
        .text("state", |(it, progress)| health(it, progress).sort_key(), |(it, progress)| health(it, progress).render())
        .plain("when", |(it, _)| when(it))
        .plain("next tick", |(_, progress)| next_tick(progress, now))
        .text("topic", |(it, _)| it.topic.clone(), |(it, _)| to(query, &["topics", &it.topic], &it.topic));
    let body = html! {
        @if there_are_none {
            (empty("No schedules yet. To publish an event every morning:",
                "weft schedule create wake --topic orders --cron '0 8 * * *' --data 'good morning'"))
        }
        (search(query, "Filter by schedule"))
        @if !selected.rows.is_empty() { (table.render_selected(query, selected)) }
        @else if !there_are_none { p { "No schedules match." } }
    };
    Ok(Page::new("Schedules", body))
}

fn health(schedule: &Schedule, progress: &ScheduleDescription) -> Health {
    match progress {
        _ if schedule.paused => Health::new(State::Warning, "paused"),
        ScheduleDescription { ticks: None, .. } => Health::new(State::Warning, "unknown"),
        ScheduleDescription { next_ms: None, .. } => Health::new(State::Quiet, "finished"),
        _ => Health::new(State::Good, "running"),
    }
}

fn when(schedule: &Schedule) -> Html {
    html! { @match &schedule.when {
        Some(When::Cron(cron)) => { (cron.expression) " (" (if cron.time_zone.is_empty() { "UTC" } else { &cron.time_zone }) ")" },
        Some(When::EveryMs(ms)) => { "every " (show::period(*ms)) },
        Some(When::AtMs(ms)) => { "once, at " (show::time(*ms)) " UTC" },
        None => (show::UNKNOWN),
    } }
}

fn next_tick(progress: &ScheduleDescription, now: i64) -> Html {
    match progress.next_ms {
        _ if progress.ticks.is_none() => plain(show::UNKNOWN),
        Some(next_ms) => show::ago(next_ms, now),
        None => plain("none"),
    }
}

/// Returns the page of one schedule.
pub(super) async fn one(console: &Console, query: &Query, name: &str) -> Result<Page, PageError> {
    let described = console.backend().schedule(schedule_request(query, name)).await?;
    let schedule = described.schedule.clone().unwrap_or_default();
    let now = console.backend().now_ms();
    let event = schedule.event.clone().unwrap_or_default();
    let last = if described.last_ms == 0 { plain("never") } else { show::ago(described.last_ms, now) };
    let body = html! {
        (facts(&[
            ("State", health(&schedule, &described).render()),
            ("When", when(&schedule)),
            ("Next tick", next_tick(&described, now)),
            ("Last tick", last),
            ("Ticks", plain(described.ticks.map_or_else(|| show::UNKNOWN.into(), show::count))),
            ("Topic", to(query, &["topics", &schedule.topic], &schedule.topic)),
        ]))
        @if console.backend().may(query.namespace(), Action::Publish { topic: &schedule.topic }) { (forms(query, name, schedule.paused)) }
        h2 { "Event data" }
        pre tabindex="0" { (show::data(&event.data).1) }
    };
    Ok(Page::new(format!("Schedule {name}"), body).with_breadcrumb("Schedules", query.link(&["schedules"])))
}

fn forms(query: &Query, name: &str, paused: bool) -> Html {
    html! {
        (query.rejected_form("fire").error())
        (query.rejected_form("pause").error())
        div.actions {
            form method="post" action=(query.link(&["schedules", name, "fire"])) { (query.token.field()) button { "Publish now" } }
            form method="post" action=(query.link(&["schedules", name, "pause"])) {
                (query.token.field())
                @if paused { (button(Some("second"), "paused", "false", "Resume")) }
                @else { (button(Some("second"), "paused", "true", "Pause")) }
            }
        }
    }
}

/// Pauses or resumes a schedule.
pub(super) async fn pause(console: &Console, query: &Query, name: &str, form: &Form) -> Result<String, PageError> {
    let ScheduleRequest { name, namespace } = schedule_request(query, name);
    let link = query.link(&["schedules", &name]);
    let pause = PauseScheduleRequest { name, namespace, paused: form.get("paused") == "true" };
    console.backend().pause_schedule(pause).await?;
    Ok(link)
}

/// Publishes a schedule's event now, and returns the link to it.
pub(super) async fn fire(console: &Console, query: &Query, name: &str) -> Result<String, PageError> {
    let topic = console.backend().schedule(schedule_request(query, name)).await?.schedule.unwrap_or_default().topic;
    let receipt = console.backend().fire_schedule(schedule_request(query, name)).await?;
    let unknown = || PageError::new(StatusCode::ACCEPTED, "The event was published, but its offset is not known yet");
    Ok(super::events::event_url(query, &topic, receipt.partition, receipt.offset.ok_or_else(unknown)?))
}
