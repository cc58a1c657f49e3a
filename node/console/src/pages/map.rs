//! The map page: the event flow from sources and schedules through topics and groups to handlers, and the calls between
//! services, with the states of groups and services.

mod bypasses;
mod calls;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt, stream};
use maud::html;
use weft_cluster_registry::registry::names::{ALL_NAMESPACES, namespace_or_default};
use weft_common::text::escape;
use weft_proto::v1::{GetTrafficRequest, Group, Schedule, TrafficReport};

use super::{Page, empty, kafka_groups, services};
use crate::graph::{Graph, NodeKey};
use crate::health::{self, Health};
use crate::query::Query;
use crate::show::State;
use crate::{BrowseRequest, BrowseStart, Console, PageError};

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

/// The states of a namespace's services, by name.
type ServiceStates = BTreeMap<String, Health>;

pub(super) async fn page(console: &Console, query: &Query) -> Result<Page, PageError> {
    let groups = console.backend().groups(query.namespace()).await?;
    let schedules = console.backend().schedules(query.namespace()).await?;
    let services = console.backend().services(query.namespace()).await?;
    let request = GetTrafficRequest {
        namespace: ALL_NAMESPACES.to_owned(),
        window_ms: services::WINDOW_MS,
        details: true,
        ..GetTrafficRequest::default()
    };
    let report = console.backend().traffic(request).await;
    let states = services.iter().map(|service| {
        let traffic = report.as_ref().ok().and_then(|report| services::traffic_of(report, service));
        (service.name.clone(), health::of_service(service, traffic))
    });
    let services: ServiceStates = states.collect();

    let mut events = Graph::new(["Publishers", "Topics", "Groups", "Handlers"]);
    add_schedules(&mut events, query, &schedules);
    add_groups(&mut events, console, query, &groups, &services);
    add_kafka_groups(&mut events, console, query);
    for (source, topic) in sources(console, query).await? {
        let to = events.add(1, &topic, &topic, query.link(&["topics", &topic]));
        // A schedule may have the same name.
        let link = if services.contains_key(&source) { query.link(&["services", &source]) } else { String::new() };
        let from = events.add(0, &format!("source {source}"), &source, link);
        events.set_health(&from, services.get(&source).copied());
        events.connect(from, to);
    }
    let body = html! {
        h2 { "Service dependencies" }
        (calls::section(query, &services, report.as_ref().unwrap_or(&TrafficReport::default())))
        (services::coverage(&report))
        h2 { "Event flow" }
        @if events.is_empty() {
            (empty("No groups, schedules or event sources yet. To have a service handle a topic's events:",
                "weft handler bind orders billing shop.Billing/Handle"))
        } @else {
            p { "Events flow from left to right. Publishers are schedules and the sources of the latest events in the first " (TOPICS_MAX) " topics. Observers are not shown." }
            (events.draw("Event flow"))
        }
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

fn add_topic(graph: &mut Graph<4>, query: &Query, topic: &str) -> NodeKey {
    graph.add(1, topic, topic, query.link(&["topics", topic]))
}

fn add_schedules(graph: &mut Graph<4>, query: &Query, schedules: &[Schedule]) {
    for schedule in schedules {
        let topic = add_topic(graph, query, &schedule.topic);
        let from = graph.add(0, &schedule.name, &schedule.name, query.link(&["schedules", &schedule.name]));
        graph.connect(from, topic);
    }
}

/// Adds the groups and their handlers. The states of groups are those of the latest sample.
fn add_groups(graph: &mut Graph<4>, console: &Console, query: &Query, groups: &[Group], services: &ServiceStates) {
    let history = console.history();
    let states = history.groups.iter().map(|group| {
        let health = history.state_of(group).health();
        let is_losing_events = health.state > State::Warning && history.dead_letters.of(group).is_some();
        (group.id, if is_losing_events { Health::new(State::Warning, "dead letters growing") } else { health })
    });
    let states: BTreeMap<u32, Health> = states.collect();
    for group in groups {
        let topic = add_topic(graph, query, &group.topic);
        let name = format!("{}/{}", group.topic, group.name);
        let node = graph.add(2, &name, &group.name, query.link(&["groups", &group.topic, &group.name]));
        graph.set_health(&node, states.get(&group.id).copied());
        graph.connect(topic, node.clone());
        if let Some((service, link)) = super::handler(query, &group.handler) {
            // A webhook has no link, and no state.
            let absent = (!link.is_empty()).then_some(Health::new(State::Warning, "not registered"));
            let handler = graph.add(3, service, service, link);
            graph.set_health(&handler, services.get(service).copied().or(absent));
            graph.connect(node, handler);
        }
    }
}

/// Adds the Kafka groups of the latest sample that the viewer may see.
fn add_kafka_groups(graph: &mut Graph<4>, console: &Console, query: &Query) {
    let namespace = namespace_or_default(query.namespace());
    let history = console.history();
    for group in history.kafka_groups.iter().filter(|group| group.namespace == namespace) {
        if !console.backend().may_see_kafka_group(namespace, &group.topics) {
            continue;
        }
        let id = escape(&group.name, &[]);
        // Sorts next to the other groups of its first topic. A space cannot occur in their names.
        let name = format!("{}/{id} (Kafka)", group.topics.first().map_or("", String::as_str));
        let node = graph.add(2, &name, &format!("{id} (Kafka)"), kafka_groups::url(query, &group.name));
        graph.set_health(&node, Some(history.state_of_kafka(group).health()));
        for topic in &group.topics {
            let topic = add_topic(graph, query, topic);
            graph.connect(topic, node.clone());
        }
    }
}
