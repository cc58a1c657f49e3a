//! `weft top`: nodes, topics, groups and services with their rates, again and again: on the whole screen of a terminal, else as plain tables.

mod counts;
mod keys;
mod node_calls;
mod screen;
mod services;
mod terminal;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use weft_sdk::traffic::GetTrafficRequest;
use weft_sdk::{Client, ClusterStatus, GroupFlow, Member, Service};

use super::args::Top;
use super::call_stats::CallReport;
use super::cluster;
use super::failure::Failure;
use super::output::Output;
use super::server::Target;
use counts::{Counts, Stored};
use node_calls::NodeCalls;

/// Topics that are looked at each time; the first by name.
const TOPICS_MAX: usize = 100;
/// Nodes, topics, groups and services.
const TABLES: usize = 4;
/// Less would be a load of its own.
const INTERVAL_MIN: Duration = Duration::from_millis(200);
/// When a look has taken so long, the screen says what it waits for.
const TELL_AFTER: Duration = Duration::from_secs(2);

/// What is shown at one moment.
struct Picture {
    status: ClusterStatus,
    members: Vec<Member>,
    flows: Vec<(String, GroupFlow)>,
    services: Vec<Service>,
    calls: CallReport,
    counts: Counts,
}

/// A part of a picture, as people read it.
struct Table {
    title: &'static str,
    columns: &'static [&'static str],
    rows: Vec<Vec<String>>,
}

/// What a screen shows: the last picture, and why there is no newer one.
struct Seen {
    status: ClusterStatus,
    tables: [Table; TABLES],
    /// Problems of services, and gaps in their statistics.
    call_notices: Vec<String>,
    trouble: Option<String>,
}

impl Seen {
    fn of(picture: &Picture, before: &Counts) -> Seen {
        let call_notices = [picture.calls.problems(), picture.calls.notes()].concat();
        Seen { status: picture.status.clone(), tables: tables(picture, before), call_notices, trouble: None }
    }
}

pub(crate) async fn run(top: Top, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let is_live = !top.once && !output.json && terminal::is_there();
    let client = if is_live { target.connect_silently().await? } else { target.connect().await? };
    let interval = top.interval.max(INTERVAL_MIN);
    let first = look(&client).await?;
    if is_live {
        let (seen, shown) = watch::channel(Seen::of(&first, &first.counts));
        return tokio::select! {
            ended = terminal::show(shown) => ended,
            never = follow(&client, first.counts, interval, &seen) => match never {},
        };
    }
    let nodes = if output.json { &top.admin_listen[..] } else { &[] };
    let mut before = first.counts;
    before.calls = NodeCalls::fetch(nodes, target, first.status.cluster_id).await;
    loop {
        tokio::select! {
            () = sleep(interval) => {}
            _ = tokio::signal::ctrl_c() => return Ok(()),
            () = Output::reader_gone() => return Ok(()),
        }
        let mut picture = look(&client).await?;
        picture.counts.calls = NodeCalls::fetch(nodes, target, picture.status.cluster_id).await;
        print(&picture, &before, output)?;
        output.flush()?;
        if top.once {
            return Ok(());
        }
        before = picture.counts;
    }
}

/// Looks again and again, whatever comes of it, and tells the screen.
async fn follow(client: &Client, mut before: Counts, interval: Duration, seen: &watch::Sender<Seen>) -> Infallible {
    let tell = |trouble: String| seen.send_modify(|seen| seen.trouble = Some(trouble));
    loop {
        sleep(interval).await;
        let mut looking = pin!(look(client));
        let looked = loop {
            match timeout(TELL_AFTER, &mut looking).await {
                Ok(looked) => break looked,
                Err(_) => tell(client.waits_for().unwrap_or_else(|| "a node has not responded yet".into())),
            }
        };
        match looked {
            Ok(picture) => {
                seen.send_replace(Seen::of(&picture, &before));
                before = picture.counts;
            }
            Err(failure) => tell(failure.message),
        }
    }
}

async fn look(client: &Client) -> Result<Picture, Failure> {
    let status = client.cluster().status().await?;
    let members = client.cluster().members().await?;
    let topics: Vec<String> =
        client.topics().list().await?.into_iter().take(TOPICS_MAX).map(|topic| topic.name).collect();
    // A topic that was deleted since is left out.
    let described = topics.iter().map(|topic| async move {
        let stored = client.topics().describe(topic).await.map(|it| Stored::of(&it)).ok()?;
        Some((topic.clone(), stored, client.groups().flow(topic, None, None).await.unwrap_or_default()))
    });
    let mut stored = BTreeMap::new();
    let mut flows = Vec::new();
    for (topic, of_topic, groups) in join_all(described).await.into_iter().flatten() {
        flows.extend(groups.into_iter().map(|flow| (topic.clone(), flow)));
        stored.insert(topic, of_topic);
    }
    let counts = Counts { at: Instant::now(), topics: stored, calls: NodeCalls::default() };
    let services = client.services().list().await?;
    let calls = CallReport::request(client, GetTrafficRequest { details: true, ..GetTrafficRequest::default() }).await;
    Ok(Picture { status, members, flows, services, calls, counts })
}

fn print(picture: &Picture, before: &Counts, output: &mut Output) -> Result<(), Failure> {
    if output.json {
        return output.line(picture_json(picture, before));
    }
    for table in tables(picture, before).into_iter().filter(|table| !table.rows.is_empty()) {
        output.table(table.columns, table.rows)?;
        output.line("")?;
    }
    picture.calls.print_notes();
    Ok(())
}

fn tables(picture: &Picture, before: &Counts) -> [Table; TABLES] {
    let nodes = picture.members.iter().map(|member| {
        let state = cluster::conditions(member);
        let counts = [member.shards_owned, member.replicas, member.instances].map(|count| count.to_string());
        [member.name.clone(), state].into_iter().chain(counts).collect()
    });
    let mut topics: Vec<_> = picture.counts.topics.iter().collect();
    let rate = |topic: &str| picture.counts.events_per_s(before, topic);
    // The busiest first.
    topics.sort_by(|one, other| rate(other.0).unwrap_or(0.0).total_cmp(&rate(one.0).unwrap_or(0.0)));
    let topics = topics.into_iter().map(|(name, stored)| {
        vec![name.clone(), per_s(rate(name)), stored.events.to_string(), bytesize::ByteSize(stored.bytes).to_string()]
    });
    let groups = picture.flows.iter().map(|(topic, flow)| {
        let arrive = per_s(Some(flow.arrivals_per_s));
        let consumed = per_s(Some(flow.consumed_per_s));
        let counts = [flow.waiting.to_string(), flow.consumers.to_string()];
        [topic.clone(), flow.group.clone(), arrive, consumed].into_iter().chain(counts).collect()
    });
    let table = |title, columns, rows| Table { title, columns, rows };
    [
        table("nodes", &["node", "state", "owned", "replicas", "instances"][..], nodes.collect()),
        table("topics", &["topic", "events", "stored", "size"], topics.collect()),
        table("groups", &["topic", "group", "arrivals", "consumed", "waiting", "consumers"], groups.collect()),
        table("services", services::COLUMNS, services::rows(&picture.services, &picture.calls)),
    ]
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
        let rates = counts.calls.rates(&before.calls, counts.at.saturating_duration_since(before.at), &service.name);
        services::json(service, &picture.calls, rates)
    });
    json!({
        "nodes": Value::from_iter(picture.members.iter().map(cluster::member_json)),
        "topics": Value::from_iter(topics), "groups": Value::from_iter(groups), "services": Value::from_iter(services),
    })
}
