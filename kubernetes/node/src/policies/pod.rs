//! The facts about a pod that NetworkPolicies and service discovery depend on.

use std::net::IpAddr;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};

use crate::objects::{AGENT_LABEL, Container, Labels, Pod, is_tcp, items, text};

/// The name of the container that `weft inject` adds.
const AGENT_CONTAINER: &str = "weft-agent";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PodFacts {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(super) uid: String,
    pub(crate) labels: Labels,
    /// Empty before the pod has started and after it has ended, and if it uses its machine's addresses.
    pub(crate) ips: Vec<IpAddr>,
    /// Such a pod cannot be told from its machine, so network plugins do not treat it as a pod.
    pub(super) uses_host_network: bool,
    /// Orders the pods that have the same address. The greatest has it now, and the status of the others is out of date.
    pub(super) precedence: (bool, Option<Time>),
    /// The containers' TCP ports that have names.
    named_ports: Vec<(String, u16)>,
    /// The numbers of all TCP ports that the containers declare, except the agent's.
    pub(crate) declared_ports: Vec<u16>,
    pub(crate) service_account: String,
    /// The name that the pod shares with its replicas and replacements.
    pub(crate) workload: String,
    /// Whether the pod's agent runs with `--serve-pod`, and so leaves its ports to service discovery.
    pub(crate) is_discovered: bool,
    /// The services that the pod's agent registers itself, each with the application's port.
    pub(crate) served_ports: Vec<(String, u16)>,
}

impl PodFacts {
    pub(crate) fn of(Pod { metadata, spec, status, .. }: Pod) -> PodFacts {
        let spec = spec.unwrap_or_default();
        let status = status.unwrap_or_default();
        let has_ended = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
        let mut ips = Vec::new();
        if !has_ended && !spec.host_network {
            let listed = status.pod_ip.iter().chain(status.pod_ips.iter().map(|entry| &entry.ip));
            ips.extend(listed.filter_map(|ip| ip.parse::<IpAddr>().ok()));
            ips.dedup();
        }

        let sidecars = spec.init_containers.iter().filter(|it| it.restart_policy.as_deref() == Some("Always"));
        let running: Vec<&Container> = spec.containers.iter().chain(sidecars).collect();
        let (agents, others): (Vec<&Container>, _) = running.iter().partition(|it| it.name == AGENT_CONTAINER);
        let tcp_ports = others.iter().flat_map(|container| &container.ports).filter(|port| is_tcp(&port.protocol));
        let tcp_ports = tcp_ports.filter_map(|port| Some((&port.name, u16::try_from(port.container_port).ok()?)));
        let flags = agents.iter().flat_map(|agent| &agent.args);
        PodFacts {
            workload: workload_of(&metadata).to_owned(),
            namespace: metadata.namespace.unwrap_or_default(),
            name: metadata.name.unwrap_or_default(),
            uid: metadata.uid.unwrap_or_default(),
            labels: metadata.labels.unwrap_or_default(),
            ips,
            uses_host_network: spec.host_network,
            precedence: (metadata.deletion_timestamp.is_none(), metadata.creation_timestamp),
            declared_ports: tcp_ports.clone().map(|(_, port)| port).collect(),
            service_account: spec.service_account_name.clone().unwrap_or_else(|| "default".into()),
            is_discovered: flags.clone().any(|flag| flag == "--serve-pod"),
            named_ports: tcp_ports.filter_map(|(name, port)| Some((name.clone()?, port))).collect(),
            served_ports: flags.filter_map(|flag| served_port(flag)).collect(),
        }
    }

    pub(crate) fn has_agent(&self) -> bool {
        self.labels.contains_key(AGENT_LABEL)
    }

    pub(super) fn has_named_port(&self, name: &str, port: u16) -> bool {
        self.named_ports.iter().any(|(own_name, own_port)| own_name == name && *own_port == port)
    }

    /// Returns the pod's address in the family of `peer`, or else its first.
    pub(super) fn ip_towards(&self, peer: Option<IpAddr>) -> Option<IpAddr> {
        let same_family = self.ips.iter().find(|ip| peer.is_some_and(|peer| peer.is_ipv4() == ip.is_ipv4()));
        same_family.or(self.ips.first()).copied()
    }
}

/// Returns the name of a pod's controller, or else its own. A Deployment adds a hash to the name of each ReplicaSet, and a CronJob
/// the minutes since 1970 to that of each Job.
fn workload_of(metadata: &ObjectMeta) -> &str {
    let Some(owner) = items(&metadata.owner_references).iter().find(|owner| owner.controller == Some(true)) else {
        return text(&metadata.name);
    };
    match (&*owner.kind, owner.name.rsplit_once('-')) {
        ("ReplicaSet", Some((deployment, _))) => deployment,
        ("Job", Some((cron_job, minutes))) if minutes.len() == 8 && minutes.parse::<u32>().is_ok() => cron_job,
        _ => &owner.name,
    }
}

/// Parses `--serve=SERVICE=[IP:]PORT[,CHECK]`, as `weft inject` of release 0.5 wrote it.
fn served_port(flag: &str) -> Option<(String, u16)> {
    let (service, rest) = flag.strip_prefix("--serve=")?.split_once('=')?;
    let port = rest.split(',').next()?.rsplit(':').next()?;
    Some((service.to_owned(), port.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_workload_keeps_its_name_through_rollouts_and_runs() {
        for (kind, name, expected) in [
            ("ReplicaSet", "web-2-5d8f7c9b6", "web-2"),
            ("StatefulSet", "db-2", "db-2"),
            ("Job", "report-29993090", "report"),
            ("Job", "migrate-2", "migrate-2"),
        ] {
            let owner =
                serde_json::json!({"apiVersion": "v1", "kind": kind, "name": name, "uid": "1", "controller": true});
            let metadata = serde_json::from_value(serde_json::json!({"ownerReferences": [owner]})).expect("metadata");
            assert_eq!(workload_of(&metadata), expected);
        }
    }
}
