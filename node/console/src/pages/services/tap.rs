//! The latest calls to one service, from all nodes.

use maud::{Html, html};
use weft_cluster_routing::call_stats::{result_name, tapped_code};
use weft_proto::v1::{CallResult, CallSummary, TapServiceRequest};

use super::latency;
use crate::form::error_note;
use crate::pages::{Page, plain};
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
    let tapped = console.inner.taps.view(console.backend(), filter).await;
    let body = html! {
        form.search method="get" {
            @if !query.namespace().is_empty() { input type="hidden" name="namespace" value=(query.namespace()); }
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
            (show::counted(tapped.total, "call")) " since the tap started. "
            @if is_paused { a href=(query.with(&[("paused", "")])) { "Resume" } }
            @else { a href=(query.with(&[("paused", "1")])) { "Pause" } }
        }
        @for node in &tapped.missing_nodes { p.faint { "The calls of " (node.name) " are missing: " (node.reason) "." } }
        @if !tapped.latest.is_empty() { (table(query, tapped.latest.iter().collect())) }
        p.faint {
            "The latest " (CALLS_MAX) " calls are shown, without bodies, headers or query strings. The tap ends "
            (IDLE_TIMEOUT.as_secs()) " seconds after this page is paused or closed. Without JavaScript, reload the page."
        }
    }
}

fn table(query: &Query, calls: Vec<&CallSummary>) -> Html {
    Table::new("Calls")
        .plain("time (UTC)", |call: &&CallSummary| show::time_of_day(call.at_ms))
        .plain("result", |call| result(call.result()))
        .plain("code", |call| plain(tapped_code(call)))
        .number("latency", |call| latency(call.latency_us), show::seconds)
        .plain("method", |call| plain(&call.method))
        .plain("caller", |call| plain(&call.caller))
        .plain("node", |call| plain(&call.node))
        .plain("instance", |call| plain(&call.instance))
        .count("attempts", |call| Some(call.attempts.into()))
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
