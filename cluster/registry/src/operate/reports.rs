//! Describes the nodes' health reports for operators.

use std::collections::BTreeMap;

use weft_cluster_base::ids::{NodeId, RaftGroup, TopicId};
use weft_proto::internal::v1::{DamagedReplica, LagCause, LaggingReplica, NodeHealth, RepairState};
use weft_proto::v1::ReachedLimit;

use super::status::{count, counted};
use super::tolerance::votes;
use crate::registry::names;
use crate::view::ClusterView;

/// The number of nodes whose problems are described. The status must stay small in a large cluster.
const NODES_LISTED_MAX: usize = 16;
/// The number of lost ranges that are listed in addition to each node's worst damage.
const LOSSES_LISTED_MAX: usize = 32;

/// Returns the reports of the live nodes.
fn live_reports(view: &ClusterView) -> impl Iterator<Item = (NodeId, &NodeHealth)> {
    let live = view.health.reports.keys().copied().filter(|node| view.usable(*node));
    live.filter_map(|node| Some((node, view.report_of(node)?)))
}

/// Returns a node's voting replicas that are not in sync. The new replica of a move is expected to lag.
fn lagging_voters(view: &ClusterView, node: NodeId, report: &NodeHealth) -> Vec<LaggingReplica> {
    report.lagging.iter().copied().filter(|replica| votes(view, RaftGroup(replica.group), node)).collect()
}

/// Counts the voting replicas on live nodes that are not in sync.
pub(super) fn replicas_behind(view: &ClusterView) -> u32 {
    count(live_reports(view).map(|(node, report)| lagging_voters(view, node, report).len()).sum())
}

fn has_voting_replica(view: &ClusterView, node: NodeId) -> bool {
    let mut replicas = view.registry.shards().flat_map(|row| &row.replicas);
    votes(view, RaftGroup::REGISTRY, node) || replicas.any(|replica| replica.node == node.0)
}

/// Describes why replicas on live nodes do not count towards the tolerated failures.
pub(super) fn problems(view: &ClusterView) -> Vec<String> {
    let nodes = view.registry.nodes().map(|node| NodeId(node.id));
    let live = nodes.filter(|node| view.usable(*node) && !view.registry.is_outside_gossip(*node));
    let affected = live.map(|node| problems_of(view, node)).filter(|problems| !problems.is_empty());
    let mut problems: Vec<String> = affected.take(NODES_LISTED_MAX).flatten().collect();
    problems.extend(other_losses(view, &problems));
    problems
}

/// Describes the lost ranges that `listed` does not name, each once.
fn other_losses(view: &ClusterView, listed: &[String]) -> Vec<String> {
    let damaged = live_reports(view).flat_map(|(_, report)| &report.damaged);
    let lost = damaged.filter(|damage| damage.state() == RepairState::Lost);
    let ranges: BTreeMap<_, _> =
        lost.map(|it| ((it.topic, it.partition, it.first_offset, it.last_offset), it)).collect();
    let mut losses: Vec<String> = ranges.into_values().map(|damage| describe_damage(view, damage)).collect();
    losses.retain(|loss| !listed.iter().any(|problem| problem.ends_with(loss)));
    if losses.len() > LOSSES_LISTED_MAX {
        let omitted = count(losses.split_off(LOSSES_LISTED_MAX).len());
        losses.push(format!("{} will be listed once these are resolved", counted(omitted, "more lost range")));
    }
    losses
}

fn problems_of(view: &ClusterView, node: NodeId) -> Vec<String> {
    let name = view.name_of(node);
    let mut problems = Vec::new();
    if view.lacks_report(node) && has_voting_replica(view, node) {
        problems.push(format!("{name} has not reported the progress of its replicas yet"));
    }
    let Some(report) = view.report_of(node) else { return problems };
    if report.is_registry_stale {
        problems.push(format!("{name} receives no updates of the registry, so it rejects event clients"));
    }
    if report.is_disk_stalled {
        problems.push(format!("the disk of {name} is not completing writes"));
    }
    if report.is_certificate_expired {
        problems.push(format!(
            "the certificate of {name} has expired, so it cannot reconnect to other nodes; issue a new one with `weft ca issue`"
        ));
    }
    problems.extend(describe_clock(&name, report));
    let lagging = lagging_voters(view, node, report);
    if !lagging.is_empty() {
        problems.push(format!("{name} is not in sync: {}", describe_lag(&lagging, report.fetched_bytes)));
    }
    if let Some(worst) = report.damaged.iter().max_by_key(|replica| replica.state) {
        let segments = report.damaged.iter().fold(0, |sum: u32, replica| sum.saturating_add(replica.segments));
        problems.push(format!(
            "{name} has {} (its log names the files): {}",
            counted(segments, "damaged segment"),
            describe_damage(view, worst)
        ));
    }
    let unreachable = report.unreachable.iter().copied().map(NodeId).filter(|other| view.usable(*other));
    let unreachable: Vec<String> = unreachable.take(NODES_LISTED_MAX).map(|other| view.name_of(other)).collect();
    if !unreachable.is_empty() {
        problems.push(format!("{name} cannot reach {} directly", unreachable.join(", ")));
    }
    problems
}

fn describe_clock(name: &str, report: &NodeHealth) -> Option<String> {
    let seconds = |ms: u64| ms.saturating_add(500) / 1_000;
    if report.clock_jump_ms != 0 {
        let direction = if report.clock_jump_ms > 0 { "ahead" } else { "back" };
        return Some(format!(
            "the clock of {name} has jumped {} s {direction}, which retention ignores for up to a day; correct the clock, or \
             restart the node to accept the jump",
            seconds(report.clock_jump_ms.unsigned_abs())
        ));
    }
    (report.log_time_lead_ms > 0).then(|| {
        format!(
            "log time is {} s ahead of the clock of {name}, so time limits may be wrong; check the clocks of all nodes",
            seconds(report.log_time_lead_ms)
        )
    })
}

fn describe_damage(view: &ClusterView, damage: &DamagedReplica) -> String {
    let DamagedReplica { partition, first_offset: first, last_offset: last, .. } = damage;
    let topic = view.registry.topic_by_id(TopicId(damage.topic));
    let events = match topic {
        Some(topic) => format!("offsets {first} to {last} in partition {partition} of topic {}", topic.name),
        None => format!("the delayed events with tickets {first} to {last}"),
    };
    match (damage.state(), topic) {
        (RepairState::Pending, _) => format!("{events} are being repaired"),
        (RepairState::Blocked, _) => format!("{events} cannot be repaired yet"),
        (RepairState::Lost, None) => format!("{events} have no intact copy; restore the file, or cancel them"),
        (RepairState::Lost, Some(topic)) => format!(
            "{events} have no intact copy; restore the file, or run `weft topic accept-loss {} --namespace {} --partition {partition} \
             --first {first} --last {last}`",
            topic.name,
            names::namespace_or_default(&topic.namespace)
        ),
    }
}

/// Describes a node's lagging replicas, such as "2 replicas behind by 950 log entries, 310 MiB fetched". Empty if there are none.
pub fn catch_up_progress(report: &NodeHealth) -> String {
    describe_lag(&report.lagging, report.fetched_bytes)
}

fn describe_lag(lagging: &[LaggingReplica], fetched_bytes: u64) -> String {
    let with = |cause: LagCause| lagging.iter().filter(move |replica| replica.cause() == cause);
    let entries = with(LagCause::Behind).fold(0, |sum: u64, replica| sum.saturating_add(replica.entries));
    let behind = format!("behind by {entries} log {}", if entries == 1 { "entry" } else { "entries" });
    let causes = [
        (LagCause::Behind, behind.as_str()),
        (LagCause::NoLeader, "waiting for a leader"),
        (LagCause::NotRunning, "waiting to be started or rebuilt"),
    ];
    let mut parts = Vec::new();
    for (cause, text) in causes {
        let replicas = count(with(cause).count());
        parts.extend((replicas > 0).then(|| format!("{} {text}", counted(replicas, "replica"))));
    }
    let fetched_mib = fetched_bytes >> 20;
    parts.extend((fetched_mib > 0).then(|| format!("{fetched_mib} MiB fetched")));
    parts.join(", ")
}

/// Lists the capacity limits that live nodes have reached recently, by name.
pub(super) fn limits_reached(view: &ClusterView) -> Vec<ReachedLimit> {
    let mut limits = BTreeMap::<&str, ReachedLimit>::new();
    for (node, report) in live_reports(view) {
        for reached in &report.limits {
            let first =
                || ReachedLimit { limit: reached.limit.clone(), detail: reached.detail.clone(), nodes: Vec::new() };
            limits.entry(&reached.limit).or_insert_with(first).nodes.push(view.name_of(node));
        }
    }
    limits.values_mut().for_each(|limit| limit.nodes.sort());
    limits.into_values().collect()
}
