//! Estimates how many consumers a group needs, and the response time with more or fewer of them.

use std::time::Duration;

use maud::{Html, html};
use weft_cluster_events::flow::Queue;
use weft_proto::v1::GroupFlow;

use super::{SHARE, time};
use crate::pages::namespaces;
use crate::plot;
use crate::query::Query;

/// Number of different consumer counts that the chart compares.
const COMPARED: u32 = 12;

/// Renders the form for the target response time.
pub(in crate::pages) fn form(query: &Query) -> Html {
    html! {
        form.search method="get" {
            (namespaces::field(query))
            label { "Target p99 response time" input name="within" value=(query.get("within")) placeholder="200ms"; }
            button.second { "Estimate consumers" }
        }
    }
}

/// Returns the fewest consumers that are enough, and a remark that explains it.
pub(super) fn needed(flow: &GroupFlow) -> (String, String) {
    match flow.consumers_needed {
        Some(consumers) => (consumers.to_string(), format!("currently {}", flow.consumers)),
        None if flow.service_ms == 0.0 => ("unknown".to_owned(), "no events were consumed".to_owned()),
        None => ("unattainable".to_owned(), "the service time is too long".to_owned()),
    }
}

/// Renders the number of consumers needed for the target time, and a chart of the predicted p99 response time by
/// consumer count.
pub(super) fn estimate(flow: &GroupFlow, within: Option<Duration>) -> Html {
    let limit_ms = within.map(|time| time.as_secs_f64() * 1e3);
    let bars = bars(flow);
    let (needed, remark) = needed(flow);
    html! {
        @if let Some(limit_ms) = limit_ms {
            p { "Consumers needed for a p99 of " (time(limit_ms)) ": " strong { (needed) } " (" (remark) ")." }
        }
        @if !bars.is_empty() {
            div.scroll role="region" aria-label="Response time by consumer count" tabindex="0" {
                (plot::bars("Predicted p99 response time by consumer count", &bars, limit_ms, time))
            }
            p.faint { "Each bar shows the p99 response time that an M/M/c queue predicts for the number of consumers below it." }
        }
    }
}

/// Returns the predicted p99 response time in ms for each consumer count, starting no lower than the smallest count
/// that keeps up.
fn bars(flow: &GroupFlow) -> Vec<(String, f64)> {
    let service_s = flow.service_ms / 1e3;
    let first = (flow.arrivals_per_s * service_s).floor() as u32 + 1;
    let wanted = flow.consumers_needed.unwrap_or(flow.consumers);
    // Centre the range on the needed number of consumers.
    let first = first.max(wanted.saturating_sub(COMPARED / 2));
    let queue = |consumers: u32| Some((consumers, Queue::new(flow.arrivals_per_s, service_s, consumers)?));
    let queues = (first..first.saturating_add(COMPARED)).filter_map(queue);
    queues.map(|(consumers, queue)| (consumers.to_string(), queue.response_within_s(SHARE) * 1e3)).collect()
}
