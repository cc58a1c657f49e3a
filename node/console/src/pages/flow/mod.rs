//! The flow pages: measured and predicted queueing of all groups, their handler services and called services, and of a
//! single group.

mod called;
mod consumers;
mod group;
mod lifecycle;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt, stream};
use http::StatusCode;
use maud::{Html, html};
use weft_proto::v1::{DescribeFlowRequest, Group, GroupFlow, Service};

use super::{Page, empty, handler, handler_link, to};
use crate::query::Query;
use crate::table::Table;
use crate::{Console, PageError, plot, show};

pub(super) use consumers::form;
pub(super) use group::one;

/// Maximum number of topics that one page measures.
const TOPICS_MAX: usize = 50;
/// Number of topics that are queried concurrently.
const CONCURRENT_QUERIES: usize = 8;
/// The share of events that must be handled within the target time, as in `weft flow`.
const SHARE: f64 = 0.99;

/// A group with its flow measurements.
struct Row {
    group: Group,
    flow: GroupFlow,
}

impl Row {
    fn predicted_ms(&self) -> Option<f64> {
        self.flow.predicted.as_ref().map(|predicted| predicted.response_ms)
    }
}

pub(super) async fn page(console: &Console, query: &Query) -> Result<Page, PageError> {
    let within = within(query)?;
    let groups = console.backend().groups(query.namespace()).await?;
    let services = console.backend().services(query.namespace()).await?;
    let there_are_none = groups.is_empty();
    let topics: BTreeSet<String> = groups.iter().map(|group| group.topic.clone()).collect();
    let omitted = topics.len().saturating_sub(TOPICS_MAX);
    let flows = flows(console, query, topics.into_iter().take(TOPICS_MAX), within).await;
    let known = |group: Group| {
        let flow = flows.get(&(group.topic.clone(), group.name.clone()))?.clone();
        Some(Row { group, flow })
    };
    let rows: Vec<Row> = groups.into_iter().filter_map(known).collect();
    let body = html! {
        @if there_are_none {
            (empty("No consumer groups yet. The first consumer creates its group:", "weft subscribe orders --group billing"))
        } @else {
            (consumers::form(query))
            (by_service(query, &rows, &services))
            h2 { "Groups" }
            (table(query, rows, within.is_some()))
            @if omitted > 0 { p.faint { (show::counted(omitted as u64, "topic")) " not shown. Each of their groups has its own flow page." } }
            p.faint { "Measurements cover up to the last minute. The predicted response time is that of an M/M/c queue. A dash means not measured." }
        }
        (called::section(console, query, &services, within))
    };
    Ok(Page::new("Flow", body))
}

/// Parses the optional target response time from the `within` parameter.
fn within(query: &Query) -> Result<Option<Duration>, PageError> {
    let text = query.get("within").trim();
    if text.is_empty() {
        return Ok(None);
    }
    let is_some = |time: &Duration| (1..=u128::from(u32::MAX)).contains(&time.as_millis());
    let time = humantime::parse_duration(text).ok().filter(is_some);
    let invalid = || {
        PageError::new(
            StatusCode::BAD_REQUEST,
            format!("{text:?} is not a valid duration; use a form like 200ms or 5s"),
        )
    };
    time.map(Some).ok_or_else(invalid)
}

/// Builds the flow request for one group of a topic, or for all its groups if `group` is empty.
fn request(query: &Query, topic: &str, group: &str, within: Option<Duration>) -> DescribeFlowRequest {
    let response_ms = within.map_or(0, |time| u32::try_from(time.as_millis()).unwrap_or(u32::MAX));
    let topic = topic.to_owned();
    let group = group.to_owned();
    let namespace = query.namespace().to_owned();
    DescribeFlowRequest { topic, namespace, group, response_ms }
}

/// Returns the flows of these topics' groups, by topic and group. Topics whose request fails, such as deleted ones, are
/// omitted.
async fn flows(
    console: &Console,
    query: &Query,
    topics: impl Iterator<Item = String>,
    within: Option<Duration>,
) -> BTreeMap<(String, String), GroupFlow> {
    let fetch = |topic: String| async move {
        let flows = console.backend().flow(request(query, &topic, "", within)).await.unwrap_or_default();
        (topic, flows)
    };
    let found: Vec<(String, Vec<GroupFlow>)> =
        stream::iter(topics).map(fetch).buffer_unordered(CONCURRENT_QUERIES).collect().await;
    let by_name = |(topic, flows): (String, Vec<GroupFlow>)| {
        flows.into_iter().map(move |flow| ((topic.clone(), flow.group.clone()), flow))
    };
    found.into_iter().flat_map(by_name).collect()
}

fn table(query: &Query, rows: Vec<Row>, has_target: bool) -> Html {
    let link = |row: &Row| {
        html! {
            (to(query, &["flow", &row.group.topic, &row.group.name], &row.group.name))
            @if !row.group.handler.is_empty() { small { "handler " (handler_link(query, &row.group.handler)) } }
        }
    };
    let busy = |row: &Row| html! { (percent(row.flow.utilisation)) (plot::share(row.flow.utilisation, 1.0)) };
    let table = Table::new("Groups")
        .text("group", |row: &Row| row.group.name.clone(), link)
        .text("topic", |row| row.group.topic.clone(), |row| to(query, &["topics", &row.group.topic], &row.group.topic))
        .number("arrivals/s", |row| Some(row.flow.arrivals_per_s), |rate| show::rate(Some(rate)))
        .number("handled/s", |row| Some(row.flow.consumed_per_s), |rate| show::rate(Some(rate)))
        .count("consumers", |row| Some(row.flow.consumers.into()))
        .text("utilisation", |row| format!("{:012.4}", row.flow.utilisation), busy)
        .count("waiting", |row| Some(row.flow.waiting))
        .number("service time", |row| measured(row.flow.service_ms), time)
        .number("response time", |row| measured(row.flow.response_ms), time)
        .number("predicted", Row::predicted_ms, time)
        .number("deviation", |row| off(row.flow.response_ms, row.predicted_ms()), difference);
    let table = if has_target {
        table.plain("consumers needed", |row| html! { (consumers::needed(&row.flow).0) })
    } else {
        table
    };
    table.render(query, rows)
}

/// The load on one handler service, summed over its groups.
struct Load<'a> {
    service: &'a str,
    link: String,
    groups: u64,
    arrivals_per_s: f64,
    /// Number of healthy instances. `None` for a webhook or an unregistered service.
    healthy: Option<u32>,
    /// Mean number of events that the service processes concurrently.
    load: f64,
}

fn by_service(query: &Query, rows: &[Row], services: &[Service]) -> Html {
    let mut loads = BTreeMap::<&str, Load<'_>>::new();
    for Row { group, flow } in rows {
        let Some((service, link)) = handler(query, &group.handler) else { continue };
        let healthy = services.iter().find(|known| known.name == service).map(|known| known.instances_healthy);
        let none = Load { service, link, groups: 0, arrivals_per_s: 0.0, healthy, load: 0.0 };
        let load = loads.entry(service).or_insert(none);
        load.groups += 1;
        load.arrivals_per_s += flow.arrivals_per_s;
        // Little's law: concurrency is the arrival rate times the service time.
        load.load += flow.arrivals_per_s * flow.service_ms / 1e3;
    }
    let table = Table::new("Services")
        .text("service", |it: &Load<'_>| it.service.to_owned(), |it| super::linked(&it.link, it.service))
        .count("groups", |it| Some(it.groups))
        .number("arrivals/s", |it| Some(it.arrivals_per_s), |rate| show::rate(Some(rate)))
        .number("service time", |it| measured(it.load * 1e3 / it.arrivals_per_s), time)
        .number("concurrency", |it| Some(it.load), |load| format!("{load:.2}"))
        .count("healthy instances", |it| it.healthy.map(u64::from));
    html! {
        @if !loads.is_empty() {
            h2 { "Handler services" }
            (table.render_all(query, loads.into_values().collect()))
        }
    }
}

/// Returns a mean time in milliseconds, or `None` for 0, which means that it was not measured.
fn measured(ms: f64) -> Option<f64> {
    (ms.is_finite() && ms > 0.0).then_some(ms)
}

/// Formats milliseconds in a suitable unit.
fn time(ms: f64) -> String {
    show::seconds(ms / 1e3)
}

fn percent(share: f64) -> String {
    format!("{:.1}%", share * 100.0)
}

/// Returns the relative deviation of a prediction from the measured value.
fn off(measured: f64, predicted: Option<f64>) -> Option<f64> {
    predicted.filter(|_| measured > 0.0).map(|predicted| predicted / measured - 1.0)
}

fn difference(share: f64) -> String {
    format!("{:+.0}%", share * 100.0)
}
