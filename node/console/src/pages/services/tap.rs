//! The latest attempts at one service, from all nodes.

use maud::{Html, html};
use weft_cluster_routing::call_stats::{result_name, tapped_code};
use weft_proto::v1::{CallResult, CallSummary, TapServiceRequest};

use super::latency;
use crate::form::error_note;
use crate::pages::{Page, namespaces, plain};
use crate::query::Query;
use crate::show::{self, State};
use crate::table::Table;
use crate::taps::{CALLS_MAX, IDLE_TIMEOUT, TappedCalls};
use crate::{Console, PageError};

pub(in crate::pages) async fn page(console: &Console, query: &Query, name: &str) -> Result<Page, PageError> {
    let service = console.backend().service(query.namespace(), name).await?.service.unwrap_or_default();
    let filter = TapServiceRequest {
        namespace: service.namespace,
        service: service.name,
        method: query.get("method").trim().to_owned(),
        errors_only: query.get("show") == "errors",
    };
    let is_paused = !query.get("paused").is_empty();
    let tapped = match query.get("paused") {
        "" => console.inner.taps.view(console.backend(), filter).await,
        id => console.inner.taps.view_paused(console.backend(), &filter, id).await,
    };
    let body = html! {
        form.search method="get" {
            (namespaces::field(query))
            label { "Method or path contains" input type="search" name="method" value=(query.get("method")); }
            label { "Results" select name="show" {
                option value="" { "all" }
                option value="errors" selected[query.get("show") == "errors"] { "errors only" }
            } }
            button.second { "Show" }
        }
        @match &tapped {
            Ok(tapped) => (calls(query, tapped, is_paused)),
            Err(refusal) => (error_note(&refusal.message)),
        }
    };
    let page = Page::new(format!("Tap {name}"), body)
        .with_breadcrumb("Services", query.link(&["services"]))
        .with_breadcrumb(name, query.link(&["services", name]));
    Ok(match tapped {
        Ok(_) => Page { live: !is_paused, ..page },
        Err(refusal) => Page { status: refusal.status, live: refusal.status.is_server_error(), ..page },
    })
}

fn calls(query: &Query, tapped: &TappedCalls, is_paused: bool) -> Html {
    html! {
        p {
            (show::counted(tapped.total, "attempt")) " since the tap started. "
            @if is_paused { a href=(query.with(&[("paused", "")])) { "Resume" } }
            @else { a href=(query.with(&[("paused", &format!("{}-{}", query.token, tapped.total))])) { "Pause" } }
        }
        @for node in &tapped.missing_nodes { p.faint { "The calls of " (node.name) " are missing: " (node.reason) "." } }
        @if !tapped.latest.is_empty() { (table(query, tapped.latest.iter().collect())) }
        p.faint {
            "A retried call has a row for each attempt. The latest " (CALLS_MAX) " attempts are shown, without bodies, headers or query strings. The tap ends "
            (IDLE_TIMEOUT.as_secs()) " seconds after this page is paused or closed. Without JavaScript, reload the page."
        }
    }
}

fn table(query: &Query, calls: Vec<&CallSummary>) -> Html {
    Table::new("Calls")
        .plain("time (UTC)", |call: &&CallSummary| show::time_of_day(call.at_ms))
        .text("result", |call| result_name(call.result()).to_owned(), |call| result(call.result()))
        .plain("code", |call| plain(tapped_code(call)))
        .number("latency", |call| latency(call.latency_us), show::seconds)
        .text("method", |call| call.method.clone(), |call| plain(&call.method))
        .text("caller", |call| call.caller.clone(), |call| plain(&call.caller))
        .plain("node", |call| plain(&call.node))
        .text("instance", |call| call.instance.clone(), |call| plain(&call.instance))
        .count("attempt", |call| (call.attempts > 0).then_some(call.attempts.into()))
        .plain("trace", |call| plain(&call.trace))
        .render_all(query, calls)
}

fn result(result: CallResult) -> Html {
    let state = match result {
        CallResult::Success => State::Good,
        CallResult::Failure => State::Bad,
        CallResult::ClientError | CallResult::Rejected | CallResult::Denied => State::Warning,
        CallResult::Cancelled | CallResult::Unspecified => State::Quiet,
    };
    show::state(state, result_name(result))
}
