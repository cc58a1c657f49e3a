//! The list of handlers: the services that groups push their events to, and their states.

use maud::{Html, html};
use weft_proto::v1::{Handler, HandlerState};

use super::{Page, empty, linked, matches, plain, search, service_url, to};
use crate::query::Query;
use crate::show::{State, state};
use crate::table::Table;
use crate::{Console, PageError, show};

pub(super) async fn page(console: &Console, query: &Query) -> Result<Page, PageError> {
    let mut handlers = console.backend().handlers(query.namespace()).await?;
    let there_are_none = handlers.is_empty();
    handlers.retain(|it| [&it.service, &it.topic, &it.group].into_iter().any(|name| matches(query, name)));
    handlers.sort_by_key(|it| (it.state() != HandlerState::Failing, it.state() != HandlerState::Waiting));
    let now = console.backend().now_ms();
    let since =
        |it: &Handler| html! { @if it.since_ms == 0 { (show::UNKNOWN) } @else { (show::ago(it.since_ms, now)) } };
    let table = Table::new("Handlers")
        .text("service", |it: &Handler| it.service.clone(), |it| linked(&service_url(query, &it.service), &it.service))
        .text("method", |it| it.method.clone(), |it| plain(&it.method))
        .text("state", |it| it.state().as_str_name().to_owned(), health)
        .text("since", |it| format!("{:020}", it.since_ms), since)
        .text("topic", |it| it.topic.clone(), |it| to(query, &["topics", &it.topic], &it.topic))
        .text("group", |it| it.group.clone(), |it| to(query, &["groups", &it.topic, &it.group], &it.group))
        .text("problem", |it| it.problem.clone(), |it| plain(&it.problem));
    let body = html! {
        @if there_are_none {
            (empty("No handlers yet. To push a group's events to a service:",
                "weft handler bind orders billing shop.Billing/Handle"))
        }
        (search(query, "Filter by service, topic or group"))
        @if !handlers.is_empty() { (table.render(query, handlers)) }
        @else if !there_are_none { p { "No handlers match." } }
    };
    Ok(Page::new("Handlers", body))
}

pub(super) fn health(handler: &Handler) -> Html {
    match handler.state() {
        HandlerState::Ready => state(State::Good, "ready"),
        HandlerState::Waiting => state(State::Warning, "waiting for an instance"),
        HandlerState::Failing => state(State::Bad, "failing"),
        HandlerState::Unspecified => state(State::Quiet, "unknown"),
    }
}
