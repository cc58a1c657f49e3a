//! The facts about a pod that NetworkPolicies depend on.

use std::net::IpAddr;

use crate::kubernetes::api::objects::{AGENT_LABEL, Container, Labels, Pod};

/// The name of the container that `weft inject` adds.
const AGENT_CONTAINER: &str = "weft-agent";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PodFacts {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) labels: Labels,
    /// Empty before the pod has started and after it has ended, and if it uses its machine's addresses.
    pub(super) ips: Vec<IpAddr>,
    /// Such a pod cannot be told from its machine, so network plugins do not treat it as a pod.
    pub(super) uses_host_network: bool,
    /// Orders the pods that have the same address. The greatest has it now, and the status of the others is out of date.
    pub(super) precedence: (bool, String),
    /// The containers' TCP ports that have names.
    named_ports: Vec<(String, u16)>,
    /// The services that the pod's agent serves, each with the application's port.
    pub(super) served_ports: Vec<(String, u16)>,
}

impl PodFacts {
    pub(super) fn of(Pod { metadata, spec, status }: Pod) -> PodFacts {
        let has_ended = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
        let mut ips = Vec::new();
        if !has_ended && !spec.host_network {
            let listed = status.pod_ip.iter().chain(status.pod_ips.iter().map(|entry| &entry.ip));
            ips.extend(listed.filter_map(|ip| ip.parse::<IpAddr>().ok()));
            ips.dedup();
        }

        let sidecars = spec.init_containers.iter().filter(|it| it.restart_policy.as_deref() == Some("Always"));
        let running: Vec<&Container> = spec.containers.iter().chain(sidecars).collect();
        let ports = running.iter().flat_map(|container| &container.ports);
        let tcp_ports = ports.filter(|port| port.protocol.as_ref().is_none_or(|protocol| protocol == "TCP"));
        let agents = running.iter().filter(|container| container.name == AGENT_CONTAINER);
        PodFacts {
            namespace: metadata.namespace.unwrap_or_default(),
            name: metadata.name.unwrap_or_default(),
            labels: metadata.labels.unwrap_or_default(),
            ips,
            uses_host_network: spec.host_network,
            precedence: (metadata.deletion_timestamp.is_none(), metadata.creation_timestamp.unwrap_or_default()),
            named_ports: tcp_ports.filter_map(|port| Some((port.name.clone()?, port.container_port))).collect(),
            served_ports: agents.flat_map(|agent| &agent.args).filter_map(|flag| served_port(flag)).collect(),
        }
    }

    pub(super) fn has_agent(&self) -> bool {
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

/// Parses `--serve=SERVICE=[IP:]PORT[,CHECK]`, as `weft inject` writes it.
fn served_port(flag: &str) -> Option<(String, u16)> {
    let (service, rest) = flag.strip_prefix("--serve=")?.split_once('=')?;
    let port = rest.split(',').next()?.rsplit(':').next()?;
    Some((service.to_owned(), port.parse().ok()?))
}
