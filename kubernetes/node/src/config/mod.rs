//! The `[kubernetes]` section of the configuration.

mod webhook;

use serde::{Deserialize, Serialize};
use weft_declarative::list_or_commas;
use weft_host::InvalidSetting;

pub use webhook::WebhookConfig;

/// Maximum number of entries in `kubernetes.namespaces`. Each namespace needs its own watches.
const NAMESPACES_MAX: usize = 100;

/// Settings of Kubernetes service discovery and NetworkPolicies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct KubernetesConfig {
    /// Whether to register Services annotated with `weft.dev/service`, with their endpoints as instances. The registry leader does
    /// this, so set it on all nodes.
    pub services: bool,
    /// Kubernetes namespaces to watch, as a list or a comma-separated string. If empty, all are watched.
    #[serde(deserialize_with = "list_or_commas")]
    pub namespaces: Vec<String>,
    /// Whether the labels of pods become instance metadata.
    pub pod_labels: bool,
    /// Whether to apply NetworkPolicies to the calls of agents, if `services` and `access.service_accounts` are on.
    pub network_policies: bool,
    /// The Weft namespace of a discovered Service.
    pub namespace_mapping: NamespaceMapping,
    /// The admission webhook that adds agents to pods.
    pub webhook: WebhookConfig,
}

/// How Kubernetes namespaces map to Weft's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NamespaceMapping {
    /// `Separate`, unless the cluster was bootstrapped below feature level 5.
    Auto,
    /// Each has the Weft namespace of the same name.
    Separate,
    /// All share `default`, and a Service can name any other.
    Shared,
}

impl Default for KubernetesConfig {
    fn default() -> KubernetesConfig {
        KubernetesConfig {
            services: false,
            namespaces: Vec::new(),
            pod_labels: true,
            network_policies: true,
            namespace_mapping: NamespaceMapping::Auto,
            webhook: WebhookConfig::default(),
        }
    }
}

impl KubernetesConfig {
    /// Returns the namespaces that each need their own watches. `None` stands for all namespaces.
    pub(crate) fn scopes(&self) -> Vec<Option<&str>> {
        if self.namespaces.is_empty() {
            return vec![None];
        }
        self.namespaces.iter().map(|namespace| Some(namespace.as_str())).collect()
    }

    /// Checks the namespace names and the webhook.
    ///
    /// # Errors
    /// Returns the first invalid key and its valid values.
    pub fn check(&self) -> Result<(), InvalidSetting> {
        self.webhook.check()?;
        if self.namespaces.len() > NAMESPACES_MAX {
            let count = self.namespaces.len();
            return Err(InvalidSetting::new(
                "kubernetes.namespaces",
                format!("has {count} names; use at most {NAMESPACES_MAX}, or none for all"),
            ));
        }
        let plain = |name: &String| {
            let letter = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
            (1..=63).contains(&name.len()) && name.bytes().all(letter)
        };
        match self.namespaces.iter().find(|name| !plain(name)) {
            Some(name) => Err(InvalidSetting::with_colon(
                "kubernetes.namespaces",
                format!("`{name}` is not a valid namespace; use 1 to 63 characters from a-z 0-9 -"),
            )),
            None => Ok(()),
        }
    }
}
