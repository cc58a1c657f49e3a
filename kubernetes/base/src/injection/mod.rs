//! The patch that adds the agent to a Kubernetes pod. The nodes' webhook and `weft inject` both apply it.
//!
//! It does no I/O, and does not read the pod's name.

mod containers;
pub mod object;
mod patch;
mod probes;
mod quantity;
mod resources;

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use serde_json::Value;

pub use patch::{add, admit, has_agent, has_foreign_agent, is_excluded, remove, unsupported_platform};
pub use resources::AgentResources;

/// The agent's user, whose connections are not redirected. The image's own is common in applications.
pub const AGENT_USER: u32 = 7410;
/// The port on which an agent responds to the kubelet.
pub const PROBE_PORT: u16 = 7412;
/// The time by which the agent can delay an application's SIGTERM, and by which the pod's grace period grows.
pub const STOP_DELAY_SECONDS_MAX: u64 = 15;
/// The ConfigMap from which the agents of a namespace read the current client CA.
pub const CA_CONFIG_MAP: &str = "weft-client-ca";
/// The key in that ConfigMap.
pub const CA_FILE: &str = "ca.pem";

/// The certificates become an annotation, and Kubernetes limits the size of those.
const CA_BYTES_MAX: usize = 64 << 10;

/// Messages for the user about a pod that was patched nevertheless.
pub type Warnings = BTreeSet<String>;

/// The callers that a pod accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// All that it accepted without an agent.
    Permissive,
    /// Only those with an agent and a role.
    Strict,
}

/// The inputs of the patch besides the pod. The pod's annotations override the mode, the image and the resources.
#[derive(Clone, Debug)]
pub struct AgentSettings {
    /// Weft's container image.
    pub image: String,
    /// The Secrets, in the pod's namespace, that are needed to pull the image.
    pub pull_secrets: Vec<String>,
    /// The address of the nodes.
    pub server: String,
    /// The client CA, which applies until the namespace has [`CA_CONFIG_MAP`].
    pub ca_pem: Option<String>,
    /// The callers that the pod accepts.
    pub mode: Mode,
    /// The only ports that strict mode may close, or `None` for all.
    pub closable_ports: Option<BTreeSet<u16>>,
    /// Whether the CNI DaemonSet installs the packet rules, instead of a privileged init container.
    pub has_cni: bool,
    /// Whether the nodes notice a pod's deletion, so that its token can last for a day instead of an hour.
    pub nodes_watch_pods: bool,
    /// The agent's requests and limits.
    pub resources: AgentResources,
    /// The LimitRanges of the pod's namespace, which those must fit.
    pub limit_ranges: Vec<Value>,
}

/// Returns only the certificates of a PEM file, because a private key must not end up in a manifest.
///
/// # Errors
/// There is none, or they are too large.
pub fn certificates(pem: &str) -> Result<String> {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    const END: &str = "-----END CERTIFICATE-----";
    let bodies = pem.split(BEGIN).skip(1).filter_map(|rest| rest.split_once(END));
    let certificates: String = bodies.map(|(body, _)| format!("{BEGIN}{body}{END}\n")).collect();
    ensure!(!certificates.is_empty(), "it has no PEM certificate");
    ensure!(certificates.len() <= CA_BYTES_MAX, "it exceeds {CA_BYTES_MAX} bytes: use only the nodes' CA");
    Ok(certificates)
}

#[cfg(test)]
mod tests;
