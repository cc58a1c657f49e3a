//! The methods of a gRPC service, and a form that calls one.

use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use maud::{Html, html};
use weft_proto::v1::Service;

use super::{Page, plain};
use crate::call::{Call, CallOutcome, RESPONSE_BYTES_MAX, invoke};
use crate::form::Form;
use crate::query::Query;
use crate::show::{State, state};
use crate::table::Table;
use crate::{Action, Console, MethodInfo, PageError, show};

/// Maximum number of gRPC services, within one registered service, whose methods are listed.
const SERVICES_MAX: usize = 10;
/// Default and maximum timeout of a call, in seconds.
const TIMEOUT_S: u64 = 10;
const TIMEOUT_S_MAX: u64 = 60;

/// The target of a call: the registered service, the gRPC service and the method.
#[derive(Clone, Copy)]
pub(super) struct MethodPath<'a> {
    pub(super) service: &'a str,
    pub(super) grpc_service: &'a str,
    pub(super) method: &'a str,
}

/// The methods of a service, each with a link to its form.
pub(super) async fn list(console: &Console, query: &Query, service: &Service) -> Html {
    let own = [service.name.clone()];
    let names = if service.grpc_services.is_empty() { &own[..] } else { &service.grpc_services[..] };
    let mut rows = Vec::new();
    let mut unknown = Vec::new();
    for name in names.iter().take(SERVICES_MAX) {
        match console.inner.methods.of(console.backend(), query.namespace(), name).await {
            Ok(methods) => rows.extend(methods.into_iter().map(|method| (name.clone(), method))),
            Err(why) => unknown.push(why),
        }
    }
    let link = |(name, method): &(String, MethodInfo)| {
        let url = query.link(&["services", &service.name, "call", name, &method.name]);
        html! { a href=(url) { (name) "/" (method.name) } }
    };
    html! {
        @if !rows.is_empty() {
            (Table::new("Methods")
                .text("method", |(name, method): &(String, MethodInfo)| format!("{name}/{}", method.name), link)
                .plain("request", |(_, method)| message(&method.input, method.is_client_streaming))
                .plain("response", |(_, method)| message(&method.output, method.is_server_streaming))
                .render(query, rows))
        }
        @if names.len() > SERVICES_MAX { p.faint { "Only the methods of the first " (SERVICES_MAX) " of " (names.len()) " gRPC services are listed." } }
        @for why in unknown {
            p { "Cannot list the methods: " (why) "." }
            pre { "weft call " (names[0]) "/METHOD --proto service.proto --json '{}'" }
        }
    }
}

fn message(name: &str, is_stream: bool) -> Html {
    html! { @if is_stream { "stream of " } (name) }
}

/// Returns the page with a method's form, prefilled with an example request.
pub(super) async fn page(console: &Console, query: &Query, at: MethodPath<'_>) -> Result<Page, PageError> {
    let method = find(console, query, at).await?;
    let (_, message) = show::data(method.example.as_bytes());
    let sent = query.rejected_form("call");
    let timeout = TIMEOUT_S.to_string();
    let input = CallInput {
        message: sent.get_or("message", &message),
        metadata: sent.get("metadata"),
        timeout: sent.get_or("timeout", &timeout),
    };
    Ok(framed(query, at, html! { (sent.error()) (form(query, at, Some(&method), &input)) }))
}

/// The fields of the form.
struct CallInput<'a> {
    message: &'a str,
    metadata: &'a str,
    timeout: &'a str,
}

/// Parses one `name: value` per line.
fn parse_metadata(text: &str) -> Result<HeaderMap, PageError> {
    let entry = |line: &str| {
        let (name, value) = line.split_once(':')?;
        Some((HeaderName::try_from(name.trim()).ok()?, HeaderValue::try_from(value.trim()).ok()?))
    };
    let invalid = |line: &str| {
        PageError::invalid(format!("The metadata {line:?} is not valid. Use the form weft-key: customer-7"))
    };
    let mut metadata = HeaderMap::new();
    for line in text.lines().filter(|line| !line.trim().is_empty()) {
        let (name, value) = entry(line).ok_or_else(|| invalid(line))?;
        metadata.try_append(name, value).map_err(|_| PageError::invalid("The metadata has too many lines"))?;
    }
    Ok(metadata)
}

async fn find(console: &Console, query: &Query, at: MethodPath<'_>) -> Result<MethodInfo, PageError> {
    // The request for the methods would count as a denied call.
    let service = console.backend().service(query.namespace(), at.grpc_service).await?.service.unwrap_or_default();
    if !console.backend().may(query.namespace(), Action::Call { service: &service.name }) {
        return Err(PageError::new(
            StatusCode::FORBIDDEN,
            format!("Your roles do not allow calls to {}", service.name),
        ));
    }
    let result = console.inner.methods.of(console.backend(), query.namespace(), at.grpc_service).await;
    let methods = result
        .map_err(|why| PageError::new(StatusCode::SERVICE_UNAVAILABLE, format!("Cannot load the method: {why}")))?;
    let missing = || PageError::new(StatusCode::NOT_FOUND, format!("{} has no method {}", at.grpc_service, at.method));
    methods.into_iter().find(|method| method.name == at.method).ok_or_else(missing)
}

/// Makes the call, and returns the page with the form and the response.
pub(super) async fn call(console: &Console, query: &Query, at: MethodPath<'_>, sent: &Form) -> Result<Page, PageError> {
    let seconds = sent.get("timeout").trim().parse().ok().filter(|seconds| (1..=TIMEOUT_S_MAX).contains(seconds));
    let invalid = || {
        let message = format!("Invalid timeout {:?}: enter 1 to {TIMEOUT_S_MAX} seconds", sent.get("timeout"));
        PageError::new(StatusCode::BAD_REQUEST, message)
    };
    let seconds = seconds.ok_or_else(invalid)?;
    let message = sent.get("message").replace("\r\n", "\n");
    let namespace = query.namespace();
    let timeout = Duration::from_secs(seconds);
    let metadata = parse_metadata(sent.get("metadata"))?;
    let call =
        Call { namespace, grpc_service: at.grpc_service, method: at.method, message: &message, metadata, timeout };
    let (outcome, took) = invoke(console.backend(), &call).await;
    // The form works without the method's description.
    let method = find(console, query, at).await.ok();
    let input = CallInput { message: &message, metadata: sent.get("metadata"), timeout: &seconds.to_string() };
    let body = html! {
        (form(query, at, method.as_ref(), &input))
        (render_outcome(&outcome, took))
    };
    Ok(framed(query, at, body))
}

fn framed(query: &Query, at: MethodPath<'_>, body: Html) -> Page {
    let page = Page::new(format!("{}/{}", at.grpc_service, at.method), body).without_updates();
    let service = query.link(&["services", at.service]);
    page.with_breadcrumb("Services", query.link(&["services"])).with_breadcrumb(at.service, service)
}

fn form(query: &Query, at: MethodPath<'_>, method: Option<&MethodInfo>, input: &CallInput<'_>) -> Html {
    let url = query.link(&["services", at.service, "call", at.grpc_service, at.method]) + "#answer";
    html! {
        @if let Some(method) = method {
            p {
                "This method takes " @if method.is_client_streaming { "a stream of " } code { (method.input) }
                " and returns " @if method.is_server_streaming { "a stream of " } code { (method.output) } "."
                @if method.is_client_streaming { " To send several messages, enter them one after another." }
            }
        }
        form.grid method="post" action=(url) {
            (query.token.field())
            label.all { "Message, as JSON" textarea.tall name="message" spellcheck="false" { "\n" (input.message) } }
            label.all { "Metadata, one name: value per line" textarea name="metadata" spellcheck="false" placeholder="weft-key: customer-7" { "\n" (input.metadata) } }
            label { "Timeout (seconds)" input type="number" name="timeout" min="1" max=(TIMEOUT_S_MAX) required value=(input.timeout); }
            div.all { button { "Call" } }
        }
        p.faint { "Remove the fields that you do not want to send. This calls a real instance, with real side effects." }
    }
}

fn render_outcome(outcome: &CallOutcome, took: Duration) -> Html {
    let took = show::seconds(took.as_secs_f64());
    html! {
        h2 #answer { "Response" }
        @match &outcome.failure {
            None => p { (state(State::Good, "OK")) " after " (took) },
            Some((code, why)) => {
                p { (state(State::Bad, code)) " after " (took) }
                p { (plain(why)) }
            }
        }
        @for message in &outcome.messages { pre tabindex="0" { (message) } }
        @if outcome.messages.is_empty() && outcome.failure.is_none() { p { "The response has no messages." } }
        @if outcome.is_truncated { p.faint { "Only the first " (show::bytes(RESPONSE_BYTES_MAX as u64)) " of the response are shown." } }
    }
}
