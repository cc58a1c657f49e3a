//! The pages of schedules: their events, timing and state.

use http::StatusCode;
use maud::{Html, html};
use weft_proto::v1::schedule::When;
use weft_proto::v1::{PauseScheduleRequest, Schedule, ScheduleRequest};

use super::{Page, button, empty, facts, matches, plain, search, to};
use crate::form::Form;
use crate::query::Query;
use crate::show::{State, state};
use crate::table::Table;
use crate::{Console, PageError, show};

fn schedule_request(query: &Query, name: &str) -> ScheduleRequest {
    ScheduleRequest { name: name.to_owned(), namespace: query.namespace().to_owned() }
}

pub(super) async fn page(console: &Console, query: &Query) -> Result<Page, PageError> {
    let mut schedules = console.backend().schedules(query.namespace()).await?;
    let there_are_none = schedules.is_empty();
    schedules.retain(|schedule| matches(query, &schedule.name));
    let table = Table::new("Schedules")
        .text("schedule", |it: &Schedule| it.name.clone(), |it| to(query, &["schedules", &it.name], &it.name))
        .text("state", |it| it.paused.to_string(), |it| running(it.paused))
        .text("when", when, |it| plain(when(it)))
        .text("topic", |it| it.topic.clone(), |it| to(query, &["topics", &it.topic], &it.topic));
    let body = html! {
        @if there_are_none {
            (empty("No schedules yet. To publish an event every morning:",
                "weft schedule create wake --topic orders --cron '0 8 * * *' --data 'good morning'"))
        }
        (search(query, "Filter by schedule"))
        @if !schedules.is_empty() { (table.render(query, schedules)) }
        @else if !there_are_none { p { "No schedules match." } }
    };
    Ok(Page::new("Schedules", body))
}

fn running(is_paused: bool) -> Html {
    if is_paused { state(State::Warning, "paused") } else { state(State::Good, "running") }
}

fn when(schedule: &Schedule) -> String {
    match &schedule.when {
        Some(When::Cron(cron)) => {
            let zone = if cron.time_zone.is_empty() { "UTC" } else { &cron.time_zone };
            format!("{} ({zone})", cron.expression)
        }
        Some(When::EveryMs(ms)) => format!("every {}", show::seconds(*ms as f64 / 1e3)),
        Some(When::AtMs(_)) => "once".into(),
        None => show::UNKNOWN.into(),
    }
}

/// Returns the page of one schedule.
pub(super) async fn one(console: &Console, query: &Query, name: &str) -> Result<Page, PageError> {
    let described = console.backend().schedule(schedule_request(query, name)).await?;
    let schedule = described.schedule.unwrap_or_default();
    let now = console.backend().now_ms();
    let event = schedule.event.clone().unwrap_or_default();
    let last = if described.last_ms == 0 { plain("never") } else { show::ago(described.last_ms, now) };
    let body = html! {
        (facts(&[
            ("State", running(schedule.paused)),
            ("When", plain(when(&schedule))),
            ("Next tick", described.next_ms.map_or_else(|| plain("none"), |next| show::ago(next, now))),
            ("Last tick", last),
            ("Ticks", plain(described.ticks.map_or_else(|| show::UNKNOWN.into(), show::count))),
            ("Topic", to(query, &["topics", &schedule.topic], &schedule.topic)),
        ]))
        (forms(query, name, schedule.paused))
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
            form method="post" action=(query.link(&["schedules", name, "fire"])) { button { "Publish now" } }
            form method="post" action=(query.link(&["schedules", name, "pause"])) {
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
