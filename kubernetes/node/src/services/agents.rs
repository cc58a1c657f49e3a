//! Joins pods with the identities that their agents have announced (ADR 048).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use weft_cluster_registry::registry::{ADDRESSES_KEY, State, names};
use weft_common::instance_metadata::GRANTS_KEY;
use weft_proto::internal::v1::{PodAgent, PutInstance};

use super::endpoints::{PortEndpoint, pod_of};
use crate::objects::{EndpointSlice, ObjectReference, is_tcp, text};
use crate::policies::PodFacts;

/// The namespace and name of a pod.
pub(super) type PodKey<'a> = (&'a str, &'a str);

/// The pods that discovery knows. Empty if it watches none.
#[derive(Default)]
pub(super) struct Agents<'a> {
    pods: BTreeMap<PodKey<'a>, &'a PodFacts>,
    announced: BTreeMap<PodKey<'a>, AnnouncedPod<'a>>,
    /// The announcements that match no pod. Kubernetes may not have published a new pod's address yet.
    pub(super) unmatched: Vec<&'a PodAgent>,
}

#[derive(Clone, Copy)]
pub(super) struct AnnouncedPod<'a> {
    pub(super) pod: &'a PodFacts,
    pub(super) agent: &'a PodAgent,
}

/// How an endpoint is served.
#[derive(Clone, Copy)]
pub(super) enum Server<'a> {
    /// Without an agent.
    Direct,
    /// Through an agent that waits for nodes to name a port.
    Announced(AnnouncedPod<'a>),
    /// By a pod whose agent is not known yet. Nodes must not send it plaintext.
    Unannounced,
    /// Through an agent of release 0.5, which registers the service itself.
    Registering(&'a PodFacts),
}

impl<'a> Agents<'a> {
    pub(super) fn join(pods: impl Iterator<Item = &'a PodFacts>, registered: &'a State) -> Agents<'a> {
        let pods = pods.map(|pod| ((&*pod.namespace, &*pod.name), pod)).collect();
        let mut agents = Agents { pods, ..Agents::default() };
        for agent in registered.pod_agents() {
            let key = (&*agent.namespace, &*agent.pod);
            let ip = agent.address.parse::<SocketAddr>().map(|address| address.ip());
            match (agents.pods.get(&key), ip) {
                (Some(pod), Ok(ip)) if pod.is_discovered && pod.ips.contains(&ip) => {
                    agents.announced.insert(key, AnnouncedPod { pod, agent });
                }
                _ => agents.unmatched.push(agent),
            }
        }
        agents
    }

    /// Names the pods of the endpoints that have only an address, as those of a Service without a selector do.
    pub(super) fn complete(&self, slice: &mut Arc<EndpointSlice>) {
        for index in 0..slice.endpoints.len() {
            let endpoint = &slice.endpoints[index];
            let (None, Some(Ok(ip))) = (&endpoint.target_ref, endpoint.addresses.first().map(|ip| ip.parse())) else {
                continue;
            };
            let namespace = text(&slice.metadata.namespace);
            let mut pods = self.announced.values().map(|announced| announced.pod);
            if let Some(pod) = pods.find(|pod| pod.ips.contains(&ip) && pod.namespace == namespace) {
                let target =
                    ObjectReference { kind: Some("Pod".into()), name: Some(pod.name.clone()), ..Default::default() };
                Arc::make_mut(slice).endpoints[index].target_ref = Some(target);
            }
        }
    }

    /// Returns whether any endpoint in a Service's slices has an agent that could serve it.
    pub(super) fn are_behind(&self, namespace: &str, slices: &[&EndpointSlice]) -> bool {
        let names = slices.iter().flat_map(|slice| &slice.endpoints).filter_map(pod_of);
        let mut pods = names.filter_map(|name| self.pods.get(&(namespace, name)));
        pods.any(|pod| pod.is_discovered || !pod.served_ports.is_empty())
    }

    /// Returns how an endpoint of the Weft service `service` is served.
    pub(super) fn server(&self, namespace: &'a str, endpoint: &PortEndpoint<'a>, service: &str) -> Server<'a> {
        let (Some(name), false) = (endpoint.pod, self.pods.is_empty()) else { return Server::Direct };
        let Some(pod) = self.pods.get(&(namespace, name)) else { return Server::Unannounced };
        if pod.served_ports.iter().any(|(served, _)| served == service) {
            return Server::Registering(pod);
        }
        match self.announced.get(&(namespace, name)) {
            Some(announced) if pod.ips.contains(&endpoint.address.ip()) => Server::Announced(*announced),
            _ if pod.is_discovered => Server::Unannounced,
            _ => Server::Direct,
        }
    }

    /// Returns the TCP ports that announced pods declare or listen on, or that a Service leads to.
    pub(super) fn ports(&self, slices: &[&'a EndpointSlice]) -> Vec<(AnnouncedPod<'a>, u16)> {
        let mut ports = BTreeSet::new();
        for (key, announced) in &self.announced {
            ports.extend(announced.pod.declared_ports.iter().map(|port| (*key, *port)));
            let listening = announced.agent.listening_ports.iter().filter_map(|port| u16::try_from(*port).ok());
            ports.extend(listening.map(|port| (*key, port)));
        }
        for slice in slices {
            let targets = slice.ports.iter().flatten().filter(|port| is_tcp(&port.protocol));
            for port in targets.filter_map(|port| u16::try_from(port.port?).ok()) {
                let pods = slice.endpoints.iter().filter_map(pod_of);
                ports.extend(pods.map(|pod| ((text(&slice.metadata.namespace), pod), port)));
            }
        }
        ports.into_iter().filter_map(|(key, port)| Some((*self.announced.get(&key)?, port))).collect()
    }
}

impl AnnouncedPod<'_> {
    /// Makes a registration lead to one of the pod's ports through its agent.
    pub(super) fn route(self, put: &mut PutInstance, port: u16) {
        let instance = put.instance.get_or_insert_default();
        instance.address.clone_from(&self.agent.address);
        instance.pod_port = port.into();
        instance.tls = true;
        instance.tls_ca_pem.clone_from(&self.agent.ca_pem);
        instance.tls_name = weft_tunnel::pod_tls_name(port);

        let addresses = Vec::from_iter(self.pod.ips.iter().map(|ip| SocketAddr::new(*ip, port).to_string()));
        instance.metadata.insert(ADDRESSES_KEY.to_owned(), addresses.join(" "));
        if put.service.starts_with(names::TCP) {
            instance.metadata.insert(GRANTS_KEY.to_owned(), "true".to_owned());
        }
    }
}
