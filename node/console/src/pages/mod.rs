//! Routing, the page frame, and markup that pages share.

mod cluster;
mod confirm;
mod delayed;
mod events;
mod flow;
mod group;
mod groups;
mod handlers;
mod kafka_groups;
mod kafka_transactions;
mod map;
mod methods;
pub(crate) mod namespaces;
mod observers;
mod problems;
mod rejected;
mod schedules;
mod services;
mod topic;
mod topics;
mod why;

use http::{Response, StatusCode};
use maud::{DOCTYPE, Html, html};
use weft_batch::codes::row_of;
use weft_batch::{is_webhook, service_and_method};
use weft_cluster_registry::registry::names::namespace_or_default;
use weft_proto::v1::Error;

use crate::form::Form;
use crate::once::FormToken;
use crate::query::Query;
use crate::show::State;
use crate::{Body, Console, PageError, assets, html as html_response, show, sign_in};

/// The sections, in the order of their links.
const SECTIONS: [(&str, &str); 10] = [
    ("", "Cluster"),
    ("topics", "Topics"),
    ("groups", "Groups"),
    ("flow", "Flow"),
    ("services", "Services"),
    ("schedules", "Schedules"),
    ("handlers", "Handlers"),
    ("observers", "Observers"),
    ("map", "Map"),
    ("why", "Why"),
];

/// A page's content, without the frame that all pages share.
pub(crate) struct Page {
    status: StatusCode,
    /// The heading, which is also the browser's title.
    title: String,
    /// The breadcrumbs: the title and link of each parent page.
    breadcrumbs: Vec<(String, String)>,
    body: Html,
    /// Whether the page receives live updates.
    live: bool,
}

impl Page {
    fn new(title: impl Into<String>, body: Html) -> Page {
        Page { status: StatusCode::OK, title: title.into(), breadcrumbs: Vec::new(), body, live: true }
    }

    /// An error page.
    pub(crate) fn of_status(status: StatusCode, title: &str, body: Html) -> Page {
        Page { status, ..Page::new(title, body) }.without_updates()
    }

    /// Adds a breadcrumb.
    fn with_breadcrumb(mut self, title: impl Into<String>, link: String) -> Page {
        self.breadcrumbs.push((title.into(), link));
        self
    }

    /// Disables live updates.
    fn without_updates(self) -> Page {
        Page { live: false, ..self }
    }

    pub(crate) fn is_live(&self) -> bool {
        self.live
    }

    /// Adds the warnings that apply to every page.
    pub(crate) fn with_warnings(self, console: &Console, query: &Query) -> Page {
        let body = html! {
            @if !console.backend().has_majority() {
                p.note.error { "This node cannot reach a majority of the cluster. It shows what it last knew, and changes will fail." }
            }
            (namespaces::unknown_note(console, query))
            (self.body)
        };
        Page { body, ..self }
    }

    /// Renders the markup inside the frame, which is also the content of a live update.
    pub(crate) fn content(&self) -> Html {
        html! {
            @if !self.breadcrumbs.is_empty() {
                p.crumbs { @for (title, link) in &self.breadcrumbs { a href=(link) { (title) } " / " } }
            }
            h1 { (self.title) }
            (self.body)
        }
    }

    /// Renders the whole page with its frame.
    pub(crate) fn response(self, console: &Console, query: &Query) -> Response<Body> {
        let segments = query.segments();
        let here = segments.first().copied().unwrap_or_default();
        // Another site can read the rejection of its host name, so that page must not list namespaces either.
        let is_admitted = !matches!(self.status, StatusCode::UNAUTHORIZED | StatusCode::MISDIRECTED_REQUEST);
        let markup = html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    title { (self.title) " · " (namespace_or_default(query.namespace())) " · Weft" }
                    link rel="icon" href=(assets::link("icon.svg"));
                    link rel="stylesheet" href=(assets::link("console.css"));
                    script src=(assets::link("console.js")) defer {}
                }
                body {
                    a.skip href="#content" { "Skip to the content" }
                    header { div.bar {
                        a.brand href=(query.link(&[])) { img src=(assets::link("icon.svg")) alt=""; "Weft" }
                        nav aria-label="Sections" { @for (path, title) in SECTIONS {
                            @let link = if path.is_empty() { query.link(&[]) } else { query.link(&[path]) };
                            a href=(link) aria-current=[(here == path).then_some("page")] { (title) }
                        } }
                        span #live {}
                        @if is_admitted { (namespaces::menu(console, query)) }
                        (sign_in::account_controls(&console.backend().viewer()))
                    } }
                    p #stale role="alert" hidden { strong { "Not live." } " No updates arrive from the node. " span aria-live="off" {} }
                    main #content tabindex="-1" data-live[self.live] { (self.content()) }
                }
            }
        };
        html_response(self.status, markup)
    }
}

/// Returns the requested page.
///
/// # Errors
/// There is no such page, or its data is unavailable.
pub(crate) async fn find(console: &Console, query: &Query) -> Result<Page, PageError> {
    Box::pin(route(console, query)).await.or_else(|refusal| rejected::after_get(query, refusal))
}

async fn route(console: &Console, query: &Query) -> Result<Page, PageError> {
    match query.segments().as_slice() {
        [] => cluster::page(console, query).await,
        ["topics"] => topics::page(console, query).await,
        ["topics", topic] => topic::page(console, query, topic).await,
        ["topics", topic, "delayed"] => delayed::page(console, query, topic).await,
        ["topics", topic, "events"] => events::page(console, query, topic).await,
        ["topics", topic, "events", partition, offset] => events::one(console, query, topic, partition, offset).await,
        ["groups"] => groups::page(console, query).await,
        ["groups", "kafka"] => kafka_groups::page(console, query).await,
        ["groups", topic, group] => group::page(console, query, topic, group).await,
        ["flow"] => flow::page(console, query).await,
        ["flow", topic, group] => flow::one(console, query, topic, group).await,
        ["services"] => services::page(console, query).await,
        ["services", service] => services::one(console, query, service).await,
        ["services", service, "queue"] => services::queued_calls::page(console, query, service).await,
        ["services", service, "tap"] => services::tap::page(console, query, service).await,
        &["services", service, "call", grpc_service, method] => {
            methods::page(console, query, methods::MethodPath { service, grpc_service, method }).await
        }
        ["schedules"] => schedules::page(console, query).await,
        ["schedules", schedule] => schedules::one(console, query, schedule).await,
        ["handlers"] => handlers::page(console, query).await,
        ["observers"] => observers::page(console, query).await,
        ["map"] => map::page(console, query).await,
        ["why"] => why::page(console, query).await,
        _ => Err(no_page()),
    }
}

/// The response to a posted form.
pub(crate) enum FormOutcome {
    /// A redirect.
    Redirect(String),
    /// A page that has no URL of its own.
    Render(Page),
    /// A question. Nothing has changed yet.
    Ask(Page),
}

/// Performs a form's action. If the form could not be read or is rejected, returns its page with the error.
///
/// # Errors
/// There is no such form.
pub(crate) async fn submit(
    console: &Console,
    query: &Query,
    form: Result<Form, PageError>,
) -> Result<FormOutcome, PageError> {
    let (form, refusal) = match form {
        Ok(form) => match change_once(console, query, &form).await {
            Ok(done) => return Ok(done),
            Err(refusal) => (form, refusal),
        },
        Err(refusal) => (Form::default(), refusal),
    };
    rejected::after_post(console, query, form, refusal).await.map(FormOutcome::Render)
}

async fn change_once(console: &Console, query: &Query, form: &Form) -> Result<FormOutcome, PageError> {
    let Some(token) = FormToken::of(query, form)? else { return change(console, query, form).await };
    console.inner.tokens.claim(token, console.backend().now_ms())?;
    let outcome = change(console, query, form).await?;
    if matches!(outcome, FormOutcome::Ask(_)) {
        console.inner.tokens.release(token);
    }
    Ok(outcome)
}

async fn change(console: &Console, query: &Query, form: &Form) -> Result<FormOutcome, PageError> {
    let next = match query.segments().as_slice() {
        &["services", service, "call", grpc_service, method] => {
            let at = methods::MethodPath { service, grpc_service, method };
            return methods::call(console, query, at, form).await.map(FormOutcome::Render);
        }
        ["topics", topic, "publish"] => topic::publish(console, query, topic, form).await,
        ["groups", "kafka", "seek"] => return kafka_groups::seek(console, query, form).await,
        ["groups", "kafka", "delete"] => kafka_groups::delete(console, query, form).await,
        ["groups", topic, group, "pause"] => group::pause(console, query, topic, group, form).await,
        ["groups", topic, group, "seek"] => return group::seek(console, query, topic, group, form).await,
        ["groups", topic, group, "pending"] => return group::pending::settle(console, query, topic, group, form).await,
        ["groups", topic, group, "parked"] => return group::parked::settle(console, query, topic, group, form).await,
        ["schedules", schedule, "pause"] => schedules::pause(console, query, schedule, form).await,
        ["schedules", schedule, "fire"] => schedules::fire(console, query, schedule).await,
        _ => Err(no_page()),
    };
    next.map(FormOutcome::Redirect)
}

fn no_page() -> PageError {
    PageError::new(StatusCode::NOT_FOUND, "This page does not exist")
}

/// A page that shows only an error.
pub(crate) fn error_page(status: StatusCode, message: &str) -> Page {
    let body = html! {
        p { (message) "." }
        p { a href=(crate::ROOT) { "Go to the cluster overview" } }
    };
    let page = Page { status, ..Page::new(status.canonical_reason().unwrap_or("Error"), body) };
    // A starting node or a shard in failover will respond soon, so keep live updates on: they then replace the error
    // with the page.
    if status.is_server_error() { page } else { page.without_updates() }
}

impl From<Error> for PageError {
    fn from(error: Error) -> PageError {
        let status = StatusCode::from_u16(row_of(error.code()).http).expect("the table has statuses only");
        let mut letters = error.message.chars();
        let first = letters.next().map(|letter| letter.to_uppercase().to_string()).unwrap_or_default();
        PageError::new(status, first + letters.as_str())
    }
}

/// Renders a row of labelled values.
fn facts(facts: &[(&str, Html)]) -> Html {
    html! { dl.facts { @for (name, value) in facts { div { dt { (name) } dd { (value) } } } } }
}

/// A value of `facts` that is plain text.
fn plain(text: impl AsRef<str>) -> Html {
    html! { (text.as_ref()) }
}

/// Explains a degraded state. Renders nothing if `text` is empty.
fn problem_note(state: State, text: &str) -> Html {
    html! { @if !text.is_empty() { p.note.error[state == State::Bad].caution[state != State::Bad] { (text) } } }
}

/// Shows the command that creates the first item of an empty list.
fn empty(text: &str, command: &str) -> Html {
    html! { p { (text) } pre { (command) } }
}

/// The form that filters a list.
fn search(query: &Query, text: &str) -> Html {
    html! {
        form.search method="get" role="search" {
            label { (text) input type="search" name="q" value=(query.get("q")); }
            (namespaces::field(query))
            button.second { "Show" }
        }
    }
}

/// Whether a name matches the list's filter, ignoring case.
fn matches(query: &Query, name: &str) -> bool {
    name.to_lowercase().contains(&query.get("q").trim().to_lowercase())
}

/// A submit button that sends `name=value`.
fn button(class: Option<&str>, name: &str, value: &str, text: &str) -> Html {
    html! { button type="submit" class=[class] name=(name) value=(value) { (text) } }
}

/// A link to a page of the same namespace.
fn to(query: &Query, segments: &[&str], text: &str) -> Html {
    html! { a href=(query.link(segments)) { (text) } }
}

/// Returns a handler's service or webhook, and the link to it.
fn handler<'a>(query: &Query, written: &'a str) -> Option<(&'a str, String)> {
    let (service, _) = service_and_method(written)?;
    Some((service, service_url(query, service)))
}

/// Returns the link to a service, or an empty string for a webhook.
fn service_url(query: &Query, service: &str) -> String {
    if is_webhook(service) { String::new() } else { query.link(&["services", service]) }
}

/// Text with a link, if there is one.
fn linked(link: &str, text: &str) -> Html {
    html! { @if link.is_empty() { (text) } @else { a href=(link) { (text) } } }
}

/// Renders a handler's target, linked to its service.
fn handler_link(query: &Query, written: &str) -> Html {
    linked(&handler(query, written).unwrap_or_default().1, written)
}

/// Formats a byte count for a table column.
fn size(value: f64) -> String {
    show::bytes(value as u64)
}

/// Formats an offset without separators, so that it can be pasted into a form.
fn offset(value: f64) -> String {
    format!("{value:.0}")
}

/// Returns empty markup.
fn nothing() -> Html {
    Html::default()
}
