//! The map page: the event flow from sources and schedules through topics and groups to handlers, and the calls between
//! services.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt, stream};
use maud::{Markup, html};
use weft_proto::v1::{Group, Schedule, Service};

use super::{Page, empty, to};
use crate::graph::Graph;
use crate::query::Query;
use crate::table::Table;
use crate::{BrowseRequest, BrowseStart, CallerCount, Console, PageError, show};

/// Maximum number of topics whose latest events are read to find their sources.
const TOPICS_MAX: usize = 30;
/// Number of topics that are read concurrently.
const CONCURRENT_READS: usize = 8;
/// Number of latest events that are read from each partition.
const NEWEST_MAX: usize = 10;
/// How long the sources are cached, because reading events is expensive. A change in the list of topics bypasses the
/// cache.
const CACHE_TTL: Duration = Duration::from_secs(60);
/// The prefix of the sources that Weft itself sets on events.
const OWN_SOURCE: &str = "weft:";

pub(super) async fn page(console: &Console, query: &Query) -> Result<Page, PageError> {
    let groups = console.backend().groups(query.namespace()).await?;
    let schedules = console.backend().schedules(query.namespace()).await?;
    let services = console.backend().services(query.namespace()).await?;
    let mut events = events(query, &groups, &schedules);
    for (source, topic) in sources(console, query).await? {
        let to = events.add(1, &topic, &topic, query.link(&["topics", &topic]));
        // A schedule may have the same name.
        let from = events.add(0, &format!("source {source}"), &source, service_link(query, &services, &source));
        events.connect(from, to);
    }
    let body = html! {
        h2 { "Event flow" }
        @if events.is_empty() {
            (empty("No groups, schedules or event sources yet. To have a service handle a topic's events:",
                "weft handler bind orders billing shop.Billing/Handle"))
        } @else {
            p { "Events flow from left to right. Publishers are schedules and the sources of each topic's latest events. Observers are not shown." }
            (events.draw("Event flow"))
        }
        h2 { "Service dependencies" }
        (calls(console, query, &services))
    };
    Ok(Page::new("Map", body))
}

/// Returns the sources of the latest events, each with its topic. Topics that the viewer may not read are omitted.
async fn sources(console: &Console, query: &Query) -> Result<BTreeSet<(String, String)>, PageError> {
    let topics = console.backend().topics(query.namespace()).await?;
    let names: Vec<String> = topics.into_iter().take(TOPICS_MAX).map(|topic| topic.name).collect();
    let fetch = |topic: String| async move {
        let from = BrowseStart::Last(NEWEST_MAX as u64);
        let browse = BrowseRequest { namespace: query.namespace(), topic: &topic, from, each: NEWEST_MAX };
        let newest = console.backend().browse(browse).await.unwrap_or_default();
        let named = newest.into_iter().map(|stored| stored.event.source);
        let others = named.filter(|source| !source.is_empty() && !source.starts_with(OWN_SOURCE));
        others.map(|source| (source, topic.clone())).collect::<Vec<_>>()
    };
    let cache_key = names.join(" ");
    let read = async {
        stream::iter(names).map(fetch).buffer_unordered(CONCURRENT_READS).concat().await.into_iter().collect()
    };
    Ok(console.inner.sources.get_or_fetch(console.backend(), (query.namespace(), &cache_key), CACHE_TTL, read).await)
}

/// Returns the link to the service that has a client's name, or an empty string if there is none.
fn service_link(query: &Query, services: &[Service], name: &str) -> String {
    let known = services.iter().any(|service| service.name == name);
    if known { query.link(&["services", name]) } else { String::new() }
}

fn events(query: &Query, groups: &[Group], schedules: &[Schedule]) -> Graph<4> {
    let mut graph = Graph::new(["Publishers", "Topics", "Groups", "Handlers"]);
    for schedule in schedules {
        let topic = graph.add(1, &schedule.topic, &schedule.topic, query.link(&["topics", &schedule.topic]));
        let from = graph.add(0, &schedule.name, &schedule.name, query.link(&["schedules", &schedule.name]));
        graph.connect(from, topic);
    }
    for group in groups {
        let topic = graph.add(1, &group.topic, &group.topic, query.link(&["topics", &group.topic]));
        let name = format!("{}/{}", group.topic, group.name);
        let link = query.link(&["groups", &group.topic, &group.name]);
        let group_node = graph.add(2, &name, &group.name, link);
        graph.connect(topic, group_node.clone());
        if let Some((service, link)) = super::handler(query, &group.handler) {
            let handler = graph.add(3, service, service, link);
            graph.connect(group_node, handler);
        }
    }
    graph
}

fn calls(console: &Console, query: &Query, services: &[Service]) -> Markup {
    let calls = console.backend().callers(query.namespace());
    if calls.is_empty() {
        return empty(
            "No callers have identified themselves. To appear here, a client sends its name as gRPC metadata or a header:",
            "weft-caller: shop.Cart",
        );
    }
    let link = |name: &str| service_link(query, services, name);
    let mut graph = Graph::new(["Callers", "Services"]);
    for CallerCount { caller, service, .. } in &calls {
        let from = graph.add(0, caller, caller, link(caller));
        let to = graph.add(1, service, service, link(service));
        graph.connect(from, to);
    }
    html! {
        p { "Calls flow from left to right. The map shows calls from named clients through this node since it started." }
        (graph.draw("Service dependencies"))
        (callers(console, query, calls))
    }
}

/// Renders the table of call counts and rates by caller and service.
pub(super) fn callers(console: &Console, query: &Query, calls: Vec<CallerCount>) -> Markup {
    let rate = |it: &CallerCount| {
        let counter = format!("caller {}/{}/{}", query.namespace(), it.service, it.caller);
        console.rate(counter, it.made as f64)
    };
    let rows = calls.into_iter().map(|it| (rate(&it), it)).collect();
    Table::new("Callers")
        .text("caller", |(_, it): &(_, CallerCount)| it.caller.clone(), |(_, it)| html! { (it.caller) })
        .text("service", |(_, it)| it.service.clone(), |(_, it)| to(query, &["services", &it.service], &it.service))
        .count("calls", |(_, it)| Some(it.made))
        .number("calls/s", |(rate, _): &(Option<f64>, CallerCount)| *rate, |rate| show::rate(Some(rate)))
        .render(query, rows)
}
