//! The flow page of one group: its measurements, the predictions of an M/M/c queue, and the event lifecycle.

use http::StatusCode;
use maud::{Html, html};
use weft_proto::v1::{FlowPrediction, GroupFlow};

use super::{consumers, difference, lifecycle, measured, off, percent, request, time, within};
use crate::pages::{Page, facts, plain, to};
use crate::plot::Pair;
use crate::query::Query;
use crate::{Console, PageError, plot, show};

pub(in crate::pages) async fn one(
    console: &Console,
    query: &Query,
    topic: &str,
    name: &str,
) -> Result<Page, PageError> {
    let within = within(query)?;
    let flow = console.backend().flow(request(query, topic, name, within)).await?.into_iter().next();
    let flow = flow.ok_or_else(|| PageError::new(StatusCode::NOT_FOUND, format!("There is no group {name}")))?;
    let per_s = |rate| plain(show::rate(Some(rate)));
    let body = html! {
        (facts(&[
            ("Arrivals/s", per_s(flow.arrivals_per_s)),
            ("Handled/s", per_s(flow.consumed_per_s)),
            ("Consumers", plain(flow.consumers.to_string())),
            ("Utilisation", html! { (percent(flow.utilisation)) (plot::share(flow.utilisation, 1.0)) }),
            ("Service time", plain(known(flow.service_ms))),
            ("In flight", plain(show::count(flow.in_flight))),
        ]))
        @if flow.utilisation >= 1.0 { p.note { "Events arrive faster than the consumers can handle them, so the lag is growing." } }
        h2 { "Measured and predicted" }
        (comparison(&flow))
        h2 { "Event lifecycle" }
        (lifecycle::render(&flow))
        h2 { "Consumers needed" }
        (consumers::form(query))
        (consumers::estimate(&flow, within))
        p { (to(query, &["groups", topic, name], "Group details")) }
    };
    let page = Page::new(format!("Flow of {name}"), body).with_breadcrumb("Flow", query.link(&["flow"]));
    Ok(page.with_breadcrumb(topic, query.link(&["topics", topic])))
}

fn known(ms: f64) -> String {
    measured(ms).map_or_else(|| show::UNKNOWN.to_owned(), time)
}

/// Compares the measurements with an M/M/c queue that has the same arrival rate, service time and number of consumers.
fn comparison(flow: &GroupFlow) -> Html {
    let of = |value: fn(&FlowPrediction) -> f64| flow.predicted.as_ref().map(value);
    let unknown = || show::UNKNOWN.to_owned();
    let waiting = flow.waiting as f64;
    let wait = of(|it| it.wait_ms);
    let response = of(|it| it.response_ms);
    let shown = |ms: Option<f64>| ms.map_or_else(unknown, time);
    let off = |measured: f64, predicted| off(measured, predicted).map_or_else(unknown, difference);
    let rows = [
        (
            "events waiting",
            show::count(flow.waiting),
            of(|it| it.waiting).map_or_else(unknown, |it| format!("{it:.1}")),
            off(waiting, of(|it| it.waiting)),
        ),
        ("waiting time", known(flow.wait_ms), shown(wait), off(flow.wait_ms, wait)),
        ("response time", known(flow.response_ms), shown(response), off(flow.response_ms, response)),
        ("p99 response time", unknown(), shown(of(|it| it.response_p99_ms)), unknown()),
        ("probability of waiting", unknown(), of(|it| it.waiting_probability).map_or_else(unknown, percent), unknown()),
    ];
    let pairs = [
        Pair { name: "waiting time", measured: flow.wait_ms, predicted: wait },
        Pair { name: "response time", measured: flow.response_ms, predicted: response },
    ];
    html! {
        div.scroll role="region" aria-label="Measured and predicted" tabindex="0" {
            table {
                thead { tr { th scope="col" { "mean" } th.n scope="col" { "measured" } th.n scope="col" { "M/M/c" } th.n scope="col" { "deviation" } } }
                tbody { @for (name, measured, predicted, off) in rows {
                    tr { th scope="row" { (name) } td.n { (measured) } td.n { (predicted) } td.n { (off) } }
                } }
            }
            (plot::pairs("Measured and predicted times", &pairs, time))
        }
        @if flow.over_ms == 0 { p { "No measurements: the group has no consumers." } }
        @else { p.faint { "Over the last " (time(flow.over_ms.into())) "." } }
    }
}
