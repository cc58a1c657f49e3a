//! Merges the decisions of all nodes into one list.

use weft_cluster_base::ids::{NodeId, RaftGroup};
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::DecisionRecord;
use weft_proto::v1::Decision;

/// Maximum number of decisions in a response. The newest are kept.
const DECISIONS_MAX: usize = 1_000;
/// Identical decisions of one node about several shards within this time are combined.
const TOGETHER_MS: i64 = 1_000;
/// Shards that are named; the others are counted.
const SHARDS_NAMED_MAX: usize = 5;

/// Sorts the nodes' records by time. Combines a node's identical, simultaneous decisions about several shards, as after
/// a leader's death.
pub fn merged(view: &ClusterView, answers: Vec<(NodeId, Vec<DecisionRecord>)>) -> Vec<Decision> {
    let of_node = |(node, records): (NodeId, Vec<DecisionRecord>)| {
        let name = view.name_of(node);
        records.into_iter().map(move |record| shown(name.clone(), record))
    };
    let mut all: Vec<Decision> = answers.into_iter().flat_map(of_node).collect();
    // The sort is stable, so a node's records of one millisecond keep their order.
    all.sort_by_key(|decision| decision.at_ms);
    let mut combined: Vec<Decision> = Vec::new();
    for decision in all {
        let mut lately = combined.iter_mut().rev().take_while(|last| last.at_ms + TOGETHER_MS >= decision.at_ms);
        match lately.find(|last| goes_with(last, &decision)) {
            Some(last) => {
                last.shards.extend(decision.shards);
                last.epoch = 0;
            }
            None => combined.push(decision),
        }
    }
    combined.split_off(combined.len().saturating_sub(DECISIONS_MAX))
}

/// Whether `next` is the same decision as `last`, for another shard.
fn goes_with(last: &Decision, next: &Decision) -> bool {
    let other = |shard: &u32| !last.shards.contains(shard);
    !last.shards.is_empty()
        && next.shards.first().is_some_and(other)
        && (&last.node, &last.text) == (&next.node, &next.text)
}

fn shown(node: String, record: DecisionRecord) -> Decision {
    let DecisionRecord { at_ms, text, group, epoch, service, method, trace, .. } = record;
    let group = group.map(RaftGroup);
    let shards = group.and_then(RaftGroup::shard).map(|shard| shard.0).into_iter().collect();
    let registry = group == Some(RaftGroup::REGISTRY);
    Decision { at_ms, node, text, shards, registry, epoch, service, method, trace }
}

/// Formats the suffix that names a decision's subject, such as " (shard 3, epoch 7)". Empty if there is none.
pub fn subject(decision: &Decision) -> String {
    let Decision { shards, registry, epoch, service, method, trace, .. } = decision;
    let mut parts = Vec::new();
    if *registry {
        parts.push("the registry".to_owned());
    }
    match shards.as_slice() {
        [] => {}
        [shard] => parts.push(format!("shard {shard}")),
        all => {
            let named: Vec<String> = all.iter().take(SHARDS_NAMED_MAX).map(u32::to_string).collect();
            let more = all.len().saturating_sub(SHARDS_NAMED_MAX);
            let more = if more > 0 { format!(" and {more} more") } else { String::new() };
            parts.push(format!("shards {}{more}", named.join(", ")));
        }
    }
    if *epoch > 0 {
        parts.push(format!("epoch {epoch}"));
    }
    if !service.is_empty() {
        parts.push(if method.is_empty() { service.clone() } else { format!("{service}/{method}") });
    }
    if !trace.is_empty() {
        parts.push(format!("call {trace}"));
    }
    if parts.is_empty() { String::new() } else { format!(" ({})", parts.join(", ")) }
}
