//! Finds the port of the workload that a node's TLS server name selects.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::watch;
use weft_common::pod_status::PodStatus;
use weft_host::Listener;
use weft_tunnel::{AGENT_DOMAIN, agent_tls_name, pod_port};

use super::workload::WorkloadPort;
use crate::{Offer, Pod, ReadinessCheck};

pub(crate) enum WorkloadPorts {
    /// The ports of `--serve`, by their TLS names.
    Served(BTreeMap<String, Arc<WorkloadPort>>),
    /// Any port on which a pod's application accepts connections from other pods.
    OfPod { ips: Vec<IpAddr>, status: watch::Sender<PodStatus>, readiness: Option<ReadinessCheck> },
}

impl WorkloadPorts {
    pub(crate) fn of_offer(offer: &Offer, listeners: &[Box<dyn Listener>]) -> WorkloadPorts {
        let listen_ip = match listeners {
            [only] => Some(only.local_addr().ip()).filter(|ip| !ip.is_unspecified() && !ip.is_loopback()),
            _ => None,
        };
        let mut ports = BTreeMap::new();
        for port in &offer.ports {
            let name = agent_tls_name(offer.client.namespace(), &port.service);
            ports.insert(name, Arc::new(WorkloadPort::new(offer, port, listen_ip)));
        }
        WorkloadPorts::Served(ports)
    }

    pub(crate) fn of_pod(pod: &Pod) -> WorkloadPorts {
        WorkloadPorts::OfPod { ips: pod.ips.clone(), status: pod.status.clone(), readiness: pod.readiness.clone() }
    }

    /// Returns the result of a pod's readiness probes, or else the last known state.
    pub(super) async fn is_ready(&self, was_ready: bool) -> bool {
        match self {
            WorkloadPorts::OfPod { readiness: Some(check), .. } => check(was_ready).await,
            _ => was_ready,
        }
    }

    /// Returns the names for the agent's certificate.
    pub(crate) fn tls_names(&self) -> Vec<String> {
        match self {
            WorkloadPorts::Served(ports) => ports.keys().cloned().collect(),
            WorkloadPorts::OfPod { .. } => vec![format!("*{AGENT_DOMAIN}")],
        }
    }

    pub(super) fn select(&self, tls_name: &str) -> Option<Arc<WorkloadPort>> {
        match self {
            WorkloadPorts::Served(ports) => ports.get(tls_name).cloned(),
            WorkloadPorts::OfPod { ips, status, .. } => {
                // A node names port 0 to verify an announcement.
                let port = pod_port(tls_name).filter(|port| *port != 0)?;
                status.send_if_modified(|status| !std::mem::replace(&mut status.has_served, true));
                Some(Arc::new(WorkloadPort::of_pod(ips.clone(), port)))
            }
        }
    }
}
