//! The `[kubernetes.webhook]` table of the configuration.

use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use weft_declarative::list_or_commas;
use weft_host::InvalidSetting;
use weft_kubernetes_base::injection::{AgentResources, AgentSettings, Mode};

/// Settings of the admission webhook that adds agents to pods. The Helm chart sets all of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WebhookConfig {
    /// The webhook's address. If empty, it is disabled.
    pub listen: String,
    /// The name of its `MutatingWebhookConfiguration`.
    pub name: String,
    /// Whether the CNI DaemonSet installs the pods' packet rules.
    pub cni: bool,
    /// The agents' container image.
    pub agent_image: String,
    /// The Secrets that are needed to pull that image.
    #[serde(deserialize_with = "list_or_commas")]
    pub agent_pull_secrets: Vec<String>,
    /// The addresses at which agents reach the nodes.
    pub agent_server: String,
    /// The CA with which agents verify that address.
    pub agent_ca: PathBuf,
    /// An agent's CPU request.
    pub agent_cpu_request: String,
    /// An agent's CPU limit.
    pub agent_cpu_limit: String,
    /// An agent's memory request.
    pub agent_memory_request: String,
    /// An agent's memory limit.
    pub agent_memory_limit: String,
}

impl Default for WebhookConfig {
    fn default() -> WebhookConfig {
        let AgentResources { cpu_request, cpu_limit, memory_request, memory_limit } = AgentResources::default();
        WebhookConfig {
            listen: String::new(),
            name: String::new(),
            cni: false,
            agent_image: String::new(),
            agent_pull_secrets: Vec::new(),
            agent_server: String::new(),
            agent_ca: PathBuf::new(),
            agent_cpu_request: cpu_request,
            agent_cpu_limit: cpu_limit,
            agent_memory_request: memory_request,
            agent_memory_limit: memory_limit,
        }
    }
}

impl WebhookConfig {
    pub(crate) fn agent_settings(&self, mode: Mode, ca_pem: String) -> AgentSettings {
        AgentSettings {
            image: self.agent_image.clone(),
            pull_secrets: self.agent_pull_secrets.clone(),
            server: self.agent_server.clone(),
            ca_pem: Some(ca_pem),
            mode,
            closable_ports: None,
            limit_ranges: Vec::new(),
            has_cni: self.cni,
            nodes_watch_pods: false,
            resources: self.resources(),
        }
    }

    fn resources(&self) -> AgentResources {
        AgentResources {
            cpu_request: self.agent_cpu_request.clone(),
            cpu_limit: self.agent_cpu_limit.clone(),
            memory_request: self.agent_memory_request.clone(),
            memory_limit: self.agent_memory_limit.clone(),
        }
    }

    pub(super) fn check(&self) -> Result<(), InvalidSetting> {
        let invalid = |problem: String| Err(InvalidSetting::with_colon("kubernetes.webhook.listen", problem));
        let required =
            [&*self.name, &self.agent_image, &self.agent_server, &self.agent_ca.to_string_lossy()].map(str::is_empty);
        if self.listen.is_empty() {
            Ok(())
        } else if self.listen.parse::<SocketAddr>().is_err() {
            invalid(format!("`{}` is not an address; use IP:PORT", self.listen))
        } else if required.contains(&true) {
            invalid("the webhook also needs name, agent_image, agent_server and agent_ca; set them".into())
        } else if let Some(value) = self.resources().invalid_value() {
            invalid(format!("the agents' resource `{value}` is not a quantity; use one such as 100m or 64Mi"))
        } else {
            Ok(())
        }
    }
}
