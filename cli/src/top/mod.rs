//! `weft top`: nodes, topics, groups and services with their rates, drawn again and again as plain tables.

mod counts;

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};
use tokio::time::Instant;
use weft_sdk::{Client, GroupFlow, Member, Service};

use super::admin_port::AdminPort;
use super::args::Top;
use super::cluster;
use super::failure::Failure;
use super::output::Output;
use super::server::Target;
use counts::{Counts, Stored, add_calls};

/// Topics that are looked at each time; the first by name.
const TOPICS_MAX: usize = 100;
/// Rows of each table on a terminal.
const ROWS_MAX: usize = 15;
/// Less would be a load of its own.
const INTERVAL_MIN: Duration = Duration::from_millis(200);
/// Moves to the upper left corner of a terminal, and clears it.
const CLEAR: &str = "\x1b[H\x1b[2J";

/// What is shown at one moment.
struct Picture {
    members: Vec<Member>,
    flows: Vec<(String, GroupFlow)>,
    services: Vec<Service>,
    counts: Counts,
}

/// A node whose calls are counted.
struct Node {
    listen: SocketAddr,
    /// For as long as it answers.
    port: Option<AdminPort>,
}

impl Node {
    /// `None`: it does not answer, or is of another cluster.
    async fn metrics(&mut self, target: &Target, cluster_id: u64) -> Option<String> {
        let port = match self.port.take() {
            Some(port) => port,
            None => AdminPort::open(self.listen, target, Some(cluster_id)).await.ok()?,
        };
        let page = port.page("/metrics").await.ok()?;
        self.port = Some(port);
        Some(page)
    }
}

pub(crate) async fn run(top: Top, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let client = target.connect().await?;
    let cluster_id = client.cluster().status().await?.cluster_id;
    let mut nodes: Vec<Node> = top.nodes.admin_listen.iter().map(|&listen| Node { listen, port: None }).collect();
    let mut before = look(&client, target, cluster_id, &mut nodes).await?.counts;
    loop {
        tokio::select! {
            () = tokio::time::sleep(top.interval.max(INTERVAL_MIN)) => {}
            _ = tokio::signal::ctrl_c() => return Ok(()),
            () = Output::reader_gone() => return Ok(()),
        }
        let picture = look(&client, target, cluster_id, &mut nodes).await?;
        show(&picture, &before, &top, output)?;
        output.flush()?;
        if top.once {
            return Ok(());
        }
        before = picture.counts;
    }
}

async fn look(client: &Client, target: &Target, cluster_id: u64, nodes: &mut [Node]) -> Result<Picture, Failure> {
    let members = client.cluster().members().await?;
    let topics: Vec<String> =
        client.topics().list().await?.into_iter().take(TOPICS_MAX).map(|topic| topic.name).collect();
    // A topic that was deleted since is left out.
    let described = topics.iter().map(|topic| async move {
        let stored = client.topics().describe(topic).await.map(|it| Stored::of(&it)).ok()?;
        Some((topic.clone(), stored, client.groups().flow(topic, None, None).await.unwrap_or_default()))
    });
    let (mut stored, mut flows) = (BTreeMap::new(), Vec::new());
    for (topic, of_topic, groups) in join_all(described).await.into_iter().flatten() {
        flows.extend(groups.into_iter().map(|flow| (topic.clone(), flow)));
        stored.insert(topic, of_topic);
    }
    let mut calls = BTreeMap::new();
    for page in join_all(nodes.iter_mut().map(|node| node.metrics(target, cluster_id))).await {
        add_calls(&page.unwrap_or_default(), &target.namespace, &mut calls);
    }
    let services = client.services().list().await?;
    Ok(Picture { members, flows, services, counts: Counts { at: Instant::now(), topics: stored, calls } })
}

fn show(picture: &Picture, before: &Counts, top: &Top, output: &mut Output) -> Result<(), Failure> {
    if output.json {
        return output.line(picture_json(picture, before));
    }
    let is_live = !top.once && std::io::stdout().is_terminal();
    if is_live {
        output.line(CLEAR)?;
    }
    let nodes = picture.members.iter().map(|member| {
        let state = cluster::conditions(member);
        let counts = [member.shards_owned, member.replicas, member.instances].map(|count| count.to_string());
        [member.name.clone(), state].into_iter().chain(counts).collect()
    });
    table(&["node", "state", "owns", "replicas", "instances"], nodes.collect(), is_live, output)?;
    let mut topics: Vec<_> = picture.counts.topics.iter().collect();
    let rate = |topic: &str| picture.counts.events_per_s(before, topic);
    // The busiest first.
    topics.sort_by(|one, other| rate(other.0).unwrap_or(0.0).total_cmp(&rate(one.0).unwrap_or(0.0)));
    let topics = topics.into_iter().map(|(name, stored)| {
        vec![name.clone(), per_s(rate(name)), stored.events.to_string(), bytesize::ByteSize(stored.bytes).to_string()]
    });
    table(&["topic", "events", "stored", "size"], topics.collect(), is_live, output)?;
    let groups = picture.flows.iter().map(|(topic, flow)| {
        let (arrive, consumed) = (per_s(Some(flow.arrivals_per_s)), per_s(Some(flow.consumed_per_s)));
        let counts = [flow.waiting.to_string(), flow.consumers.to_string()];
        [topic.clone(), flow.group.clone(), arrive, consumed].into_iter().chain(counts).collect()
    });
    table(&["topic", "group", "arrive", "consumed", "waiting", "consumers"], groups.collect(), is_live, output)?;
    let services = picture.services.iter().map(|service| {
        let healthy = format!("{} of {}", service.instances_healthy, service.instances);
        let called = picture.counts.calls(before, &service.name);
        let took = called.map_or_else(|| "?".to_owned(), |(_, _, ms)| format!("{ms:.1} ms"));
        let (calls, failed) = (per_s(called.map(|it| it.0)), per_s(called.map(|it| it.1)));
        vec![service.name.clone(), healthy, calls, failed, took]
    });
    table(&["service", "healthy", "calls", "not ok", "each"], services.collect(), is_live, output)
}

/// A table with an empty line behind it; nothing if it has no rows.
fn table(columns: &[&str], mut rows: Vec<Vec<String>>, is_live: bool, output: &mut Output) -> Result<(), Failure> {
    if rows.is_empty() {
        return Ok(());
    }
    let more = rows.len().saturating_sub(ROWS_MAX);
    if is_live {
        rows.truncate(ROWS_MAX);
    }
    output.table(columns, rows)?;
    output.line(if is_live && more > 0 { format!("and {more} more\n") } else { String::new() })
}

fn per_s(rate: Option<f64>) -> String {
    rate.map_or_else(|| "?".to_owned(), |rate| format!("{rate:.1}/s"))
}

fn picture_json(picture: &Picture, before: &Counts) -> Value {
    let counts = &picture.counts;
    let topics = counts.topics.iter().map(|(name, stored)| {
        let rate = counts.events_per_s(before, name);
        json!({"name": name, "events_per_s": rate, "events": stored.events, "bytes": stored.bytes})
    });
    let groups = picture.flows.iter().map(|(topic, flow)| {
        json!({
            "topic": topic, "group": flow.group, "arrivals_per_s": flow.arrivals_per_s,
            "consumed_per_s": flow.consumed_per_s, "waiting": flow.waiting, "consumers": flow.consumers,
        })
    });
    let services = picture.services.iter().map(|service| {
        let called = counts.calls(before, &service.name);
        json!({
            "name": service.name, "instances": service.instances, "healthy": service.instances_healthy,
            "calls_per_s": called.map(|it| it.0), "failed_per_s": called.map(|it| it.1), "call_ms": called.map(|it| it.2),
        })
    });
    json!({
        "nodes": Value::from_iter(picture.members.iter().map(cluster::member_json)),
        "topics": Value::from_iter(topics), "groups": Value::from_iter(groups), "services": Value::from_iter(services),
    })
}
