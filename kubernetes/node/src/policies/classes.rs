//! Groups the pods that no NetworkPolicy can tell apart, so that a server's table needs one verdict for each group (ADR 055).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use weft_cluster_agent::{PodClass, pod_hash};
use weft_cluster_base::caller::{Caller, Claims, Credential};
use weft_cluster_registry::access::SERVICE_ACCOUNT;

use super::{NetworkPolicies, PodFacts};

impl NetworkPolicies {
    /// Returns the classes of the pods that have agents. Their addresses do not matter, because no `ipBlock` admits a pod.
    pub fn classes(&self) -> Vec<PodClass> {
        let inventory = self.inventory.read();
        let mut classes = BTreeMap::new();
        for pod in inventory.pods().filter(|pod| pod.has_agent() || pod.is_discovered) {
            let facts = (&pod.namespace, &pod.labels, pod.uses_host_network);
            let new_class = || PodClass { facts: format!("{facts:?}"), example: agent_of(pod), pods: Vec::new() };
            classes.entry(facts).or_insert_with(new_class).pods.push(pod_hash(&pod.namespace, &pod.name));
        }
        classes.into_values().collect()
    }

    /// Returns the hash of the pod that has an address.
    pub fn pod_at(&self, ip: IpAddr) -> Option<Bytes> {
        let inventory = self.inventory.read();
        let pod = inventory.party_at(ip.to_canonical()).pod?.facts?;
        Some(pod_hash(&pod.namespace, &pod.name))
    }
}

fn agent_of(pod: &PodFacts) -> Caller {
    let claims = Claims { pod: Some(pod.name.as_str().into()), ..Claims::default() };
    let principal = format!("{SERVICE_ACCOUNT}{}:{}", pod.namespace, pod.service_account);
    Caller { has_agent: true, ..Caller::authenticated(&principal, Credential::Claims(Arc::new(claims))) }
}
