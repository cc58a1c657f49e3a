//! Shows a rejected form again, with its input and the error.

use http::StatusCode;
use maud::{Html, html};

use super::{Page, SECTIONS, delayed, events, find, flow, search, why};
use crate::form::{Form, RejectedForm, error_note};
use crate::query::Query;
use crate::{Console, PageError, once};

/// Returns the page that holds a form which was posted to `query`.
///
/// # Errors
/// Returns `refusal` if there is no such form.
pub(super) async fn after_post(
    console: &Console,
    query: &Query,
    fields: Form,
    refusal: PageError,
) -> Result<Page, PageError> {
    let segments = query.segments();
    let (page, name) = match segments.as_slice() {
        ["services", _, "call", _, _] => (&segments[..], "call"),
        ["topics", _, name @ "publish"]
        | ["groups", "kafka", name @ ("seek" | "delete")]
        | ["groups", _, _, name @ ("pause" | "parked" | "pending" | "seek")]
        | ["schedules", _, name @ ("pause" | "fire")] => (&segments[..segments.len() - 1], *name),
        _ => return Err(refusal),
    };
    let rejected = RejectedForm { name: name.to_owned(), fields: fields.clone(), message: refusal.message.clone() };
    let page = match find(console, &query.with_rejected(page, rejected)).await {
        Ok(page) if page.status == StatusCode::OK && refusal.status != StatusCode::FORBIDDEN => page,
        // The cause of the rejection can also make the page unavailable, or hide its form.
        _ => Page::new("Request failed", html! { (error_note(&refusal.message)) (resubmit(query, &fields)) }),
    };
    // Live updates would replace the input and the error.
    Ok(Page { status: refusal.status, ..page }.without_updates())
}

/// A form that sends the same fields again.
fn resubmit(query: &Query, fields: &Form) -> Html {
    html! {
        form.grid method="post" action=(query.with(&[])) {
            (query.token.field())
            @for (name, value) in fields.iter().filter(|(name, _)| *name != once::FIELD) {
                label.all { (name) textarea name=(name) { "\n" (value) } }
            }
            div.all { button { "Try again" } }
        }
    }
}

/// Returns the form whose parameters made a page fail.
///
/// # Errors
/// Returns `refusal` if the page has no such form, or it was not filled in.
pub(super) fn after_get(query: &Query, refusal: PageError) -> Result<Page, PageError> {
    let section = |path: &str| SECTIONS.iter().find(|(known, _)| *known == path).map_or("", |(_, title)| title);
    let error = error_note(&refusal.message);
    let filled = |names: &[&str]| names.iter().any(|name| !query.get(name).is_empty());
    let page = match query.segments().as_slice() {
        ["topics", topic, "events"] if filled(&events::FIELDS) => events::framed(query, topic, error),
        ["topics", topic, "delayed"] if events::is_search(query) => delayed::framed(query, topic, error),
        ["topics", _, "events", _, _] if filled(&["format"]) => {
            Page::new("Event", html! { (events::format_form(query)) (error) })
        }
        ["flow"] | ["flow", _, _] if filled(&["within"]) => Page::new("Flow", html! { (flow::form(query)) (error) }),
        ["why"] => why::framed(query, error),
        [list @ ("topics" | "groups" | "services" | "schedules" | "handlers" | "observers")]
            if filled(&["q", "namespace"]) =>
        {
            Page::new(section(list), html! { (search(query, "Filter")) (error) })
        }
        _ => return Err(refusal),
    };
    let is_transient = refusal.status.is_server_error() && !events::is_search(query);
    Ok(Page { status: refusal.status, live: is_transient, ..page })
}
