//! Decides whether NetworkPolicies allow a TCP connection. It has no I/O, and does not depend on who carries the bytes.
//!
//! A node may lack some facts, so each condition is true, false or unknown. A definite result holds whatever the missing facts are.
//!
//! Source: the reference of the API `networking.k8s.io/v1`.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::ops::Not;

use ipnet::IpNet;
use k8s_openapi::api::networking::v1::{IPBlock, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::pod::PodFacts;
use crate::objects::{Labels, items};

/// The label in which Kubernetes repeats the name of every namespace.
pub(super) const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";

/// The policies of one namespace, by name.
pub(super) type Policies = BTreeMap<String, NetworkPolicySpec>;

/// A value of three-valued logic, in which `min` is "and" and `max` is "or".
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Truth {
    No,
    Unknown,
    Yes,
}

impl From<bool> for Truth {
    fn from(value: bool) -> Truth {
        if value { Truth::Yes } else { Truth::No }
    }
}

impl Not for Truth {
    type Output = Truth;

    fn not(self) -> Truth {
        match self {
            Truth::No => Truth::Yes,
            Truth::Unknown => Truth::Unknown,
            Truth::Yes => Truth::No,
        }
    }
}

fn any(values: impl Iterator<Item = Truth>) -> Truth {
    values.max().unwrap_or(Truth::No)
}

fn all(values: impl Iterator<Item = Truth>) -> Truth {
    values.min().unwrap_or(Truth::Yes)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Direction {
    Egress,
    Ingress,
}

impl fmt::Display for Direction {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Direction::Egress => "egress",
            Direction::Ingress => "ingress",
        })
    }
}

/// Whether an `ipBlock` matches the pods in its range. Network plugins differ: Calico's does, and Cilium's does not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IpBlocks {
    MatchPods,
    SkipPods,
}

/// A pod, with `None` for each fact that this node lacks.
#[derive(Clone, Copy, Debug)]
pub(super) struct PodView<'a> {
    pub(super) namespace: &'a str,
    pub(super) namespace_labels: Option<&'a Labels>,
    pub(super) policies: Option<&'a Policies>,
    pub(super) facts: Option<&'a PodFacts>,
}

/// One end of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Party<'a> {
    /// `None` if it is not a pod. No policy then isolates it, and no selector matches it.
    pub(super) pod: Option<PodView<'a>>,
    /// `None` if it is unknown.
    pub(super) ip: Option<IpAddr>,
}

/// The connection that an application would open without Weft.
#[derive(Clone, Copy, Debug)]
pub(super) struct Connection<'a> {
    pub(super) from: Party<'a>,
    pub(super) to: Party<'a>,
    /// The port on which the server listens, or `None` if it is unknown.
    pub(super) port: Option<u16>,
}

impl<'a> Connection<'a> {
    /// Returns the party whose policies decide in `direction`, and then its peer.
    pub(super) fn parties(&self, direction: Direction) -> (Party<'a>, Party<'a>) {
        match direction {
            Direction::Egress => (self.from, self.to),
            Direction::Ingress => (self.to, self.from),
        }
    }

    /// Returns whether the policies of one end allow the connection. It needs those of both.
    pub(super) fn is_allowed(&self, direction: Direction, blocks: IpBlocks) -> Truth {
        let (own, peer) = self.parties(direction);
        let Some(pod) = own.pod else { return Truth::Yes };
        // A pod cannot block access to itself.
        if pod.facts.is_some() && pod.facts == peer.pod.and_then(|peer| peer.facts) {
            return Truth::Yes;
        }
        let Some(policies) = pod.policies else { return Truth::Unknown };

        let mut is_isolated = Truth::No;
        let mut is_admitted = Truth::No;
        for policy in policies.values() {
            let is_selected = pod.is_isolated_by(policy, direction);
            if is_selected != Truth::No {
                let matches = |peers, ports| self.matches_rule(items(peers), items(ports), pod.namespace, peer, blocks);
                let has_rule = match direction {
                    Direction::Egress => any(items(&policy.egress).iter().map(|rule| matches(&rule.to, &rule.ports))),
                    Direction::Ingress => {
                        any(items(&policy.ingress).iter().map(|rule| matches(&rule.from, &rule.ports)))
                    }
                };
                is_isolated = is_isolated.max(is_selected);
                is_admitted = is_admitted.max(is_selected.min(has_rule));
            }
        }
        is_admitted.max(!is_isolated)
    }

    /// `namespace` is that of the rule's policy.
    fn matches_rule(
        &self,
        peers: &[NetworkPolicyPeer],
        ports: &[NetworkPolicyPort],
        namespace: &str,
        peer: Party<'_>,
        blocks: IpBlocks,
    ) -> Truth {
        let has_peer = any(peers.iter().map(|listed| peer.matches(listed, namespace, blocks)));
        let has_port = any(ports.iter().map(|listed| self.matches_port(listed)));
        has_peer.max(peers.is_empty().into()).min(has_port.max(ports.is_empty().into()))
    }

    fn matches_port(&self, listed: &NetworkPolicyPort) -> Truth {
        if listed.protocol.as_ref().is_some_and(|protocol| protocol != "TCP") {
            return Truth::No;
        }
        let Some(reference) = &listed.port else { return Truth::Yes };
        let Some(port) = self.port else { return Truth::Unknown };
        match (reference, self.to.pod) {
            (IntOrString::Int(first), _) => (*first..=listed.end_port.unwrap_or(*first)).contains(&port.into()).into(),
            // In both directions, a name is that of a port of the server's pod.
            (IntOrString::String(name), Some(server)) => {
                server.facts.map_or(Truth::Unknown, |facts| facts.has_named_port(name, port).into())
            }
            (IntOrString::String(_), None) => Truth::No,
        }
    }
}

impl Party<'_> {
    /// `namespace` is that of the policy.
    fn matches(&self, listed: &NetworkPolicyPeer, namespace: &str, blocks: IpBlocks) -> Truth {
        if let Some(block) = &listed.ip_block {
            return if blocks == IpBlocks::SkipPods && self.pod.is_some() {
                Truth::No
            } else {
                contains(block, self.ip)
            };
        }
        let Some(pod) = self.pod else { return Truth::No };
        match (&listed.namespace_selector, &listed.pod_selector) {
            (Some(namespaces), Some(pods)) => pod.is_in(namespaces).min(pod.matches(pods)),
            (Some(namespaces), None) => pod.is_in(namespaces),
            (None, Some(pods)) => pod.matches(pods).min((pod.namespace == namespace).into()),
            // A kind of peer that a later version of Kubernetes has added.
            (None, None) => Truth::No,
        }
    }
}

fn contains(block: &IPBlock, ip: Option<IpAddr>) -> Truth {
    let is_in = |cidr: &String| match (cidr.parse::<IpNet>(), ip) {
        (Ok(network), Some(ip)) => network.contains(&ip).into(),
        _ => Truth::Unknown,
    };
    is_in(&block.cidr).min(!any(items(&block.except).iter().map(is_in)))
}

/// The state of one label.
#[derive(Clone, Copy)]
enum Label<'a> {
    Value(&'a str),
    Absent,
    Unknown,
}

impl<'a> Label<'a> {
    fn of(labels: Option<&'a Labels>, key: &str) -> Label<'a> {
        let Some(labels) = labels else { return Label::Unknown };
        labels.get(key).map_or(Label::Absent, |value| Label::Value(value))
    }

    fn is_one_of(self, values: &[String]) -> Truth {
        match self {
            Label::Value(own) => values.iter().any(|value| value == own).into(),
            Label::Absent => Truth::No,
            Label::Unknown => Truth::Unknown,
        }
    }

    fn exists(self) -> Truth {
        match self {
            Label::Value(_) => Truth::Yes,
            Label::Absent => Truth::No,
            Label::Unknown => Truth::Unknown,
        }
    }
}

impl<'a> PodView<'a> {
    /// Returns the names of the policies that isolate the pod in `direction`, or might.
    pub(super) fn isolating_policies(&self, direction: Direction) -> Vec<&'a str> {
        let policies = self.policies.into_iter().flatten();
        let isolating = policies.filter(|(_, policy)| self.is_isolated_by(policy, direction) != Truth::No);
        isolating.map(|(name, _)| name.as_str()).collect()
    }

    fn is_isolated_by(&self, policy: &NetworkPolicySpec, direction: Direction) -> Truth {
        let (name, is_default) = match direction {
            Direction::Egress => ("Egress", !items(&policy.egress).is_empty()),
            Direction::Ingress => ("Ingress", true),
        };
        let types = items(&policy.policy_types);
        let applies = if types.is_empty() { is_default } else { types.iter().any(|listed| listed == name) };
        match &policy.pod_selector {
            Some(selector) if applies => self.matches(selector),
            _ => applies.into(),
        }
    }

    fn matches(&self, selector: &LabelSelector) -> Truth {
        selects(selector, |key| Label::of(self.facts.map(|facts| &facts.labels), key))
    }

    fn is_in(&self, selector: &LabelSelector) -> Truth {
        selects(selector, |key| match key {
            NAMESPACE_NAME => Label::Value(self.namespace),
            _ => Label::of(self.namespace_labels, key),
        })
    }
}

fn selects<'a>(selector: &LabelSelector, label: impl Fn(&str) -> Label<'a>) -> Truth {
    let pairs =
        selector.match_labels.iter().flatten().map(|(key, value)| label(key).is_one_of(std::slice::from_ref(value)));
    let expressions = items(&selector.match_expressions).iter().map(|requirement| {
        let label = label(&requirement.key);
        match requirement.operator.as_str() {
            "In" => label.is_one_of(items(&requirement.values)),
            "NotIn" => !label.is_one_of(items(&requirement.values)),
            "Exists" => label.exists(),
            "DoesNotExist" => !label.exists(),
            _ => Truth::Unknown,
        }
    });
    all(pairs.chain(expressions))
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
