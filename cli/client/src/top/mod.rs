//! `weft top`: periodically shows nodes, topics, groups and services with their rates. Uses the full screen on a
//! terminal, and prints plain tables otherwise.

mod counts;
mod keys;
mod screen;
mod services;
mod terminal;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use counts::{Counts, TopicTotals};
use futures::future::join_all;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use weft_cli_base::args::Top;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;
use weft_sdk::traffic::GetTrafficRequest;
use weft_sdk::{Client, ClusterStatus, GroupFlow, Member, Service};

use super::call_stats::CallReport;
use super::cluster;

/// Maximum number of topics to describe per refresh. The first ones by name are used.
const TOPICS_MAX: usize = 100;
/// The number of tables: nodes, topics, groups and services.
const TABLES: usize = 4;
/// Minimum refresh interval. Polling faster would put noticeable load on the cluster.
const INTERVAL_MIN: Duration = Duration::from_millis(200);
/// How long a refresh may take before the screen shows what it is waiting for.
const REPORT_AFTER: Duration = Duration::from_secs(2);

/// The cluster's state at one refresh.
struct Snapshot {
    status: ClusterStatus,
    members: Vec<Member>,
    flows: Vec<(String, GroupFlow)>,
    services: Vec<Service>,
    calls: CallReport,
    counts: Counts,
}

/// One table of a snapshot, formatted for display.
struct Table {
    title: &'static str,
    columns: &'static [&'static str],
    rows: Vec<Vec<String>>,
}

/// The screen's contents: the latest snapshot and, if refreshing fails, the reason.
struct View {
    status: ClusterStatus,
    tables: [Table; TABLES],
    /// Problems of services, and gaps in their statistics.
    call_notices: Vec<String>,
    refresh_error: Option<String>,
}

impl View {
    fn of(snapshot: &Snapshot, before: &Counts) -> View {
        let call_notices = [snapshot.calls.problems(), snapshot.calls.notes()].concat();
        View { status: snapshot.status.clone(), tables: tables(snapshot, before), call_notices, refresh_error: None }
    }
}

pub async fn run(top: Top, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let is_live = !top.once && !output.json && terminal::is_available();
    let client = if is_live { target.connect_silently().await? } else { target.connect().await? };
    let interval = top.interval.max(INTERVAL_MIN);
    let first = fetch_snapshot(&client).await?;
    if is_live {
        let (view_sender, view_receiver) = watch::channel(View::of(&first, &first.counts));
        return tokio::select! {
            ended = terminal::show(view_receiver) => ended,
            never = refresh_loop(&client, first.counts, interval, &view_sender) => match never {},
        };
    }
    let mut before = first.counts;
    loop {
        tokio::select! {
            () = sleep(interval) => {}
            _ = tokio::signal::ctrl_c() => return Ok(()),
            () = Output::stdout_closed() => return Ok(()),
        }
        let snapshot = fetch_snapshot(&client).await?;
        print(&snapshot, &before, output)?;
        output.flush()?;
        if top.once {
            return Ok(());
        }
        before = snapshot.counts;
    }
}

/// Refreshes every `interval`, even after errors, and sends each result to the screen.
async fn refresh_loop(
    client: &Client,
    mut before: Counts,
    interval: Duration,
    view: &watch::Sender<View>,
) -> Infallible {
    let report_error = |error: String| view.send_modify(|view| view.refresh_error = Some(error));
    loop {
        sleep(interval).await;
        let mut fetch = pin!(fetch_snapshot(client));
        let fetched = loop {
            match timeout(REPORT_AFTER, &mut fetch).await {
                Ok(fetched) => break fetched,
                Err(_) => report_error(client.waits_for().unwrap_or_else(|| "a node has not responded yet".into())),
            }
        };
        match fetched {
            Ok(snapshot) => {
                view.send_replace(View::of(&snapshot, &before));
                before = snapshot.counts;
            }
            Err(failure) => report_error(failure.message),
        }
    }
}

async fn fetch_snapshot(client: &Client) -> Result<Snapshot, Failure> {
    let status = client.cluster().status().await?;
    let members = client.cluster().members().await?;
    let topics: Vec<String> =
        client.topics().list().await?.into_iter().take(TOPICS_MAX).map(|topic| topic.name).collect();
    // Skip topics that were deleted after they were listed.
    let described = topics.iter().map(|topic| async move {
        let stored = client.topics().describe(topic).await.map(|it| TopicTotals::of(&it)).ok()?;
        Some((topic.clone(), stored, client.groups().flow(topic, None, None).await.unwrap_or_default()))
    });
    let mut stored = BTreeMap::new();
    let mut flows = Vec::new();
    for (topic, of_topic, groups) in join_all(described).await.into_iter().flatten() {
        flows.extend(groups.into_iter().map(|flow| (topic.clone(), flow)));
        stored.insert(topic, of_topic);
    }
    let counts = Counts { at: Instant::now(), topics: stored };
    let services = client.services().list().await?;
    let calls = CallReport::request(client, GetTrafficRequest { details: true, ..GetTrafficRequest::default() }).await;
    Ok(Snapshot { status, members, flows, services, calls, counts })
}

fn print(snapshot: &Snapshot, before: &Counts, output: &mut Output) -> Result<(), Failure> {
    if output.json {
        return output.line(snapshot_json(snapshot, before));
    }
    for table in tables(snapshot, before).into_iter().filter(|table| !table.rows.is_empty()) {
        output.table(table.columns, table.rows)?;
        output.line("")?;
    }
    snapshot.calls.print_notes();
    Ok(())
}

fn tables(snapshot: &Snapshot, before: &Counts) -> [Table; TABLES] {
    let mut members: Vec<_> = snapshot.members.iter().collect();
    members.sort_by_key(|member| member.state() == weft_proto::v1::MemberState::Alive && !member.disk_full);
    let nodes = members.into_iter().map(|member| {
        let state = cluster::conditions(member);
        let counts = [member.shards_owned, member.replicas, member.instances].map(|count| count.to_string());
        [member.name.clone(), state].into_iter().chain(counts).collect()
    });
    let mut topics: Vec<_> = snapshot.counts.topics.iter().collect();
    let rate = |topic: &str| snapshot.counts.events_per_s(before, topic);
    // The busiest first.
    topics.sort_by(|one, other| rate(other.0).unwrap_or(0.0).total_cmp(&rate(one.0).unwrap_or(0.0)));
    let topics = topics.into_iter().map(|(name, stored)| {
        vec![name.clone(), per_s(rate(name)), stored.events.to_string(), bytesize::ByteSize(stored.bytes).to_string()]
    });
    let mut flows: Vec<_> = snapshot.flows.iter().collect();
    flows.sort_by_key(|(_, flow)| std::cmp::Reverse(flow.waiting));
    let groups = flows.into_iter().map(|(topic, flow)| {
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
        table("services", services::COLUMNS, services::rows(&snapshot.services, &snapshot.calls)),
    ]
}

fn per_s(rate: Option<f64>) -> String {
    rate.map_or_else(|| "?".to_owned(), |rate| format!("{rate:.1}/s"))
}

fn snapshot_json(snapshot: &Snapshot, before: &Counts) -> Value {
    let counts = &snapshot.counts;
    let topics = counts.topics.iter().map(|(name, stored)| {
        let rate = counts.events_per_s(before, name);
        json!({"name": name, "events_per_s": rate, "events": stored.events, "bytes": stored.bytes})
    });
    let groups = snapshot.flows.iter().map(|(topic, flow)| {
        json!({
            "topic": topic, "group": flow.group, "arrivals_per_s": flow.arrivals_per_s,
            "consumed_per_s": flow.consumed_per_s, "waiting": flow.waiting, "consumers": flow.consumers,
        })
    });
    let services = snapshot.services.iter().map(|service| services::json(service, &snapshot.calls));
    json!({
        "nodes": Value::from_iter(snapshot.members.iter().map(cluster::member_json)),
        "topics": Value::from_iter(topics), "groups": Value::from_iter(groups), "services": Value::from_iter(services),
    })
}
