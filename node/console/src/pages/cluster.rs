//! The first page: current problems, the last hour, nodes and peer connections.

use std::collections::BTreeMap;

use maud::{Html, html};
use weft_cluster_registry::operate::describe_moves;
use weft_cluster_registry::registry::names::ALL_NAMESPACES;
use weft_proto::v1::{Member, MemberState, MirrorFence, MirrorPhase, MirrorStatus};

use super::{Page, facts, plain, problems, services, why};
use crate::history::SeriesKey;
use crate::query::Query;
use crate::show::{State, state};
use crate::table::Table;
use crate::{Console, PageError, chart, measures, plot, show};

pub(super) async fn page(console: &Console, query: &Query) -> Result<Page, PageError> {
    let backend = console.backend();
    let status = backend.status()?;
    let (free_bytes, all_services, report, transactions) = tokio::join!(
        backend.free_bytes(),
        backend.services(ALL_NAMESPACES),
        services::traffic(console, ALL_NAMESPACES, ""),
        backend.kafka_transactions(ALL_NAMESPACES),
    );
    let members = backend.members();
    let metrics = backend.metrics();

    let mut found = problems::of_cluster(&status);
    found.extend(problems::of_transactions(&transactions.unwrap_or_default()));
    found.extend(problems::of_services(&all_services?, report.as_ref().unwrap_or(&Default::default())));
    let (calls, events, omits_groups) = {
        let history = console.history();
        found.extend(problems::of_groups(&history, backend));
        found.extend(problems::of_kafka_groups(&history, backend));
        (history.points(&SeriesKey::Calls), history.points(&SeriesKey::Events), history.omits_groups)
    };
    let body = html! {
        (facts(&[
            ("Nodes", plain(format!("{} of {} alive", status.members_alive, status.members_total))),
            ("Shards", plain(format!("{} of {} owned", status.shards_owned, status.shards_total))),
            ("Node failures tolerated", plain(status.shards_failures_max.min(status.registry_failures_max).to_string())),
            ("Registry leader", plain(or_none(&status.registry_leader))),
            ("Topics", super::to(query, &["topics"], &show::count(status.topics.into()))),
            ("Free disk on this node", plain(free(&metrics))),
        ]))
        @if let Some(moves) = &status.moves {
            h2 { "Replica moves" }
            p { (describe_moves(moves)) }
        }
        @if !status.mirrors.is_empty() {
            h2 { "Mirrors" }
            (mirrors(query, status.mirrors.clone()))
        }
        h2 { "Problems" }
        (problems::list(found))
        (services::omissions(&report))
        @if omits_groups { p.faint { "This list does not cover all consumer groups because there are too many. See Groups." } }
        h2 { "Activity" }
        (chart::row(&[
            ("Calls/s", chart::RATE, &calls),
            ("Error rate", chart::ERROR_RATE, &calls),
            ("Slowest service", chart::LATENCY, &calls),
            ("Events/s", chart::RATE, &events),
            ("Total lag", chart::LAG, &events),
        ]))
        h2 { "Nodes" }
        (nodes(query, members, &free_bytes))
        h2 { "Peer connections of " (status.node) }
        (links(query, &metrics))
    };
    Ok(Page::new("Cluster", body))
}

fn mirrors(query: &Query, mirrors: Vec<MirrorStatus>) -> Html {
    Table::new("Mirrors")
        .text("mirror", |mirror: &MirrorStatus| mirror.name.clone(), |mirror| plain(&mirror.name))
        .text("source", |mirror| mirror.source.clone(), |mirror| plain(&mirror.source))
        .plain("state", mirror_state)
        .number("lag", |mirror| Some(mirror.lag_ms as f64 / 1e3), show::seconds)
        .render(query, mirrors)
}

fn mirror_state(mirror: &MirrorStatus) -> Html {
    match mirror.phase() {
        MirrorPhase::Promoted if mirror.fence() == MirrorFence::Pending => state(State::Warning, "fence pending"),
        MirrorPhase::Promoted => state(State::Quiet, "promoted"),
        MirrorPhase::Promoting => state(State::Warning, "promoting"),
        _ if !mirror.running => state(State::Bad, "not running"),
        _ if !mirror.problem.is_empty() => state(State::Bad, "failing"),
        MirrorPhase::Switching => state(State::Warning, "switching"),
        _ if mirror.checkpoint.is_none() => state(State::Warning, "first copy"),
        _ => state(State::Good, "following"),
    }
}

fn or_none(name: &str) -> &str {
    if name.is_empty() { "none" } else { name }
}

fn free(metrics: &str) -> String {
    measures::value(metrics, "weft_storage_free_bytes").map_or_else(|| show::UNKNOWN.into(), super::size)
}

fn nodes(query: &Query, mut members: Vec<Member>, free_bytes: &BTreeMap<u64, u64>) -> Html {
    members.sort_by_key(|member| (member.state() == MemberState::Alive, !member.disk_full));
    let most = members.iter().map(|member| member.shards_owned).max().unwrap_or(0);
    let owned = move |member: &Member| {
        html! { (member.shards_owned) (plot::share(member.shards_owned.into(), most.into())) }
    };
    Table::new("Nodes")
        .text("node", |member: &Member| member.name.clone(), |member| node(query, member))
        .text("state", |member| format!("{:?}", member.state()), node_state)
        .text("zone", |member| member.zone.clone(), |member| plain(&member.zone))
        .text("version", |member| member.version.clone(), |member| plain(&member.version))
        .text("disk", |member| member.disk_full.to_string(), disk)
        .number("free", |member| free_bytes.get(&member.id).map(|free| *free as f64), super::size)
        .plain("shards owned", owned)
        .count("replicas", |member| Some(member.replicas.into()))
        .count("instances", |member| Some(member.instances.into()))
        .text("client address", |member| member.client_address.clone(), |member| plain(&member.client_address))
        .render(query, members)
}

/// The node's name, linked to the decisions about it.
fn node(query: &Query, member: &Member) -> Html {
    why::link(query, &format!("node:{}", member.name), &member.name)
}

fn node_state(member: &Member) -> Html {
    let (kind, word) = match member.state() {
        MemberState::Alive if member.draining => (State::Warning, "draining"),
        MemberState::Alive if member.edge => (State::Good, "alive, edge"),
        MemberState::Alive => (State::Good, "alive"),
        MemberState::Suspect => (State::Warning, "suspect"),
        MemberState::Left => (State::Quiet, "left"),
        MemberState::Down | MemberState::Unspecified => (State::Bad, "down"),
    };
    state(kind, word)
}

fn disk(member: &Member) -> Html {
    match member.state() {
        _ if member.disk_full => state(State::Bad, "full"),
        MemberState::Alive => plain("ok"),
        _ => plain(show::UNKNOWN),
    }
}

/// The metrics of one of this node's links.
#[derive(Default)]
struct Link {
    peer: String,
    verdict: u64,
    rtt: Option<f64>,
    ahead: Option<f64>,
    received: Option<f64>,
    sent: Option<f64>,
    lost: Option<f64>,
}

fn links(query: &Query, metrics: &str) -> Html {
    let mut links = BTreeMap::<&str, Link>::new();
    for measure in measures::read(metrics) {
        let Some(of_links) = measure.name.strip_prefix("weft_link_") else { continue };
        let peer = measure.label("peer");
        if peer.is_empty() {
            continue;
        }
        let link = links.entry(peer).or_insert_with(|| Link { peer: peer.to_owned(), ..Link::default() });
        match of_links {
            "verdict" => link.verdict = measure.value as u64,
            "rtt_seconds" => link.rtt = Some(measure.value),
            "clock_ahead_seconds" => link.ahead = Some(measure.value),
            "received_bytes_total" => link.received = Some(measure.value),
            "sent_bytes_total" => link.sent = Some(measure.value),
            "lost_packets_total" => link.lost = Some(measure.value),
            _ => {}
        }
    }
    if links.is_empty() {
        return html! { p.faint { "This node has no peers." } };
    }
    let verdict = |link: &Link| match link.verdict {
        0 => state(State::Good, "up"),
        1 => state(State::Warning, "suspect"),
        _ => state(State::Bad, "dead"),
    };
    Table::new("Peer connections")
        .text("peer", |link: &Link| link.peer.clone(), |link| plain(&link.peer))
        .text("status", |link| link.verdict.to_string(), verdict)
        .number("round trip", |link| link.rtt, show::seconds)
        .number("clock offset", |link| link.ahead, |ahead| format!("{:+.1} ms", ahead * 1e3))
        .number("received", |link| link.received, super::size)
        .number("sent", |link| link.sent, super::size)
        .count("packets lost", |link| link.lost.map(|lost| lost as u64))
        .render(query, links.into_values().collect())
}
