//! Finds the NetworkPolicies that keep agents and nodes from reaching each other.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use weft_cluster_registry::operate::check::{Finding, Verdict};
use weft_tunnel::POD_AGENT_PORT;

use super::TOPIC;
use super::inventory::Inventory;
use super::rules::{Connection, Direction, IpBlocks, NAMESPACE_NAME, Party, Truth};
use crate::objects::{AGENT_LABEL, Labels};

/// The labels by which the chart selects its pods.
const NODE_LABELS: [&str; 2] = ["app.kubernetes.io/name", "app.kubernetes.io/instance"];

/// The pod that this node runs in.
pub(super) struct NodePod {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) client_port: u16,
}

/// The connections that one added rule would allow.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct MissingRule<'a> {
    namespace: &'a str,
    policies: Vec<&'a str>,
    direction: Direction,
    port: u16,
    rule: String,
}

/// Returns a finding for each rule that is missing.
pub(super) fn findings(inventory: &Inventory, own: &NodePod) -> Vec<Finding> {
    let mut blocked: BTreeMap<MissingRule<'_>, Vec<String>> = BTreeMap::new();
    for pod in inventory.pods().filter(|pod| pod.has_agent() && !pod.ips.is_empty()) {
        let node = inventory.party_named(&own.namespace, &own.name, None);
        let agent = inventory.party_named(&pod.namespace, &pod.name, node.ip);
        let mut needed = vec![Connection { from: agent, to: node, port: Some(own.client_port) }];
        if !pod.served_ports.is_empty() || (pod.is_discovered && !pod.declared_ports.is_empty()) {
            needed.push(Connection { from: node, to: agent, port: Some(POD_AGENT_PORT) });
        }

        for connection in needed {
            for missing in
                [Direction::Egress, Direction::Ingress].into_iter().filter_map(|it| missing_rule(connection, it))
            {
                blocked.entry(missing).or_default().push(format!("{}/{}", pod.namespace, pod.name));
            }
        }
    }
    blocked.into_iter().map(|(missing, pods)| finding(&missing, &pods)).collect()
}

fn missing_rule(connection: Connection<'_>, direction: Direction) -> Option<MissingRule<'_>> {
    if connection.is_allowed(direction, IpBlocks::MatchPods) != Truth::No {
        return None;
    }
    let (isolated, peer) = connection.parties(direction);
    let pod = isolated.pod?;
    let port = connection.port?;
    let list = if direction == Direction::Egress { "to" } else { "from" };
    let mut peers = vec![selectors(peer)?];
    let mut ports = BTreeSet::from([port]);
    // Without a path between agents, each TCP connection is relayed, and ends with its node.
    if pod.facts.is_some_and(|facts| facts.is_discovered) {
        peers.push(json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {AGENT_LABEL: "true"}}}));
        ports.insert(POD_AGENT_PORT);
    }
    let rule =
        json!({list: peers, "ports": Vec::from_iter(ports.iter().map(|port| json!({"port": port})))}).to_string();
    Some(MissingRule { namespace: pod.namespace, policies: pod.isolating_policies(direction), direction, port, rule })
}

/// Returns a rule's peer that selects all nodes, or all agents of a namespace.
fn selectors(peer: Party<'_>) -> Option<Value> {
    let pod = peer.pod?;
    let mut labels = Labels::new();
    if let Some(facts) = pod.facts {
        let keys = if facts.has_agent() { &[AGENT_LABEL][..] } else { &NODE_LABELS };
        labels.clone_from(&facts.labels);
        labels.retain(|key, _| keys.contains(&key.as_str()));
    }
    Some(json!({
        "namespaceSelector": {"matchLabels": {NAMESPACE_NAME: pod.namespace}},
        "podSelector": {"matchLabels": labels},
    }))
}

fn finding(missing: &MissingRule<'_>, pods: &[String]) -> Finding {
    let MissingRule { namespace, policies, direction, port, rule } = missing;
    let first_pod = pods.first().map_or("", String::as_str);
    let others = if pods.len() > 1 { format!(" and {} more", pods.len() - 1) } else { String::new() };
    Finding {
        about: TOPIC,
        verdict: Verdict::Warn,
        message: format!(
            "the NetworkPolicies of namespace {namespace} ({}) block {direction} on port {port} between the nodes and the agent \
             of pod {first_pod}{others}",
            policies.join(", ")
        ),
        remedy: format!("add this rule to spec.{direction} of {namespace}/{}: {rule}", policies.first().unwrap_or(&"")),
    }
}
