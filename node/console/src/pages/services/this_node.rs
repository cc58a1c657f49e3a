//! Call statistics that only the node serving the page has, counted since it started.

use maud::{Html, html};

use super::calls;
use crate::pages::{facts, plain};
use crate::{measures, plot, show};

/// The latency histogram of all calls, and the errors that Weft itself returned.
pub(super) fn section(metrics: &str) -> Html {
    let mut total = 0.0;
    let buckets: Vec<(String, f64)> = measures::read(metrics)
        .filter(|measure| measure.name == "weft_calls_head_seconds_bucket")
        .map(|measure| {
            // The buckets are cumulative.
            let count = measure.value - total;
            total = measure.value;
            let bound = measure.label("le").parse::<f64>().unwrap_or(f64::INFINITY);
            (if bound.is_finite() { show::seconds(bound) } else { "more".into() }, count)
        })
        .collect();
    let failures = measures::read(metrics).filter(|it| it.name == "weft_calls_failures_total" && it.value > 0.0);
    let failures: Vec<_> = failures.map(|it| (it.label("code"), plain(show::count(it.value as u64)))).collect();
    html! {
        @if total > 0.0 {
            h2 { "Time to first response (this node)" }
            div.scroll role="region" aria-label="Calls by latency" tabindex="0" {
                (plot::histogram("Calls by time to first response", &buckets))
            }
            p.faint { (show::counted(total as u64, "call")) " to all services since this node started. Each bar is labelled with its upper bound." }
        }
        @if !failures.is_empty() {
            h2 { "Calls terminated by Weft (this node)" }
            (facts(&failures))
        }
    }
}

/// One service's errors by code, and its retries.
pub(super) fn errors(metrics: &str, namespace: &str, service: &str) -> Html {
    let calls = calls::read(metrics, namespace).remove(service).unwrap_or_default();
    let errors = calls.errors.iter().map(|(code, count)| (code.as_str(), *count));
    let counts = errors.chain([("Retries", calls.retries)]).filter(|(_, count)| *count > 0.0);
    let counts: Vec<_> = counts.map(|(name, count)| (name, plain(show::count(count as u64)))).collect();
    html! {
        @if !counts.is_empty() {
            h2 { "Errors and retries since this node started" }
            (facts(&counts))
        }
    }
}
