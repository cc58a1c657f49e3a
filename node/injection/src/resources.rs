//! The agent's requests and limits.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::object::{annotation_text, items};

/// Kubernetes quantities. An empty one is omitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentResources {
    /// The requested CPU.
    pub cpu_request: String,
    /// Applies only to pods whose containers all have a CPU limit. A quota on limits admits no other pod.
    pub cpu_limit: String,
    /// The requested memory.
    pub memory_request: String,
    /// The memory limit.
    pub memory_limit: String,
}

impl Default for AgentResources {
    fn default() -> AgentResources {
        AgentResources {
            cpu_request: "10m".into(),
            cpu_limit: "200m".into(),
            memory_request: "32Mi".into(),
            memory_limit: "256Mi".into(),
        }
    }
}

impl AgentResources {
    /// Returns a container's `resources`, with the overrides of the pod's annotations.
    pub(crate) fn for_pod(&self, pod: &Value) -> Result<Value> {
        let is_limited = items(&pod["spec"]["containers"]).iter().all(|it| !it["resources"]["limits"]["cpu"].is_null());
        let mut resources = json!({});
        for (resource, kind, default) in [
            ("cpu", "request", &*self.cpu_request),
            ("cpu", "limit", if is_limited { &self.cpu_limit } else { "" }),
            ("memory", "request", &self.memory_request),
            ("memory", "limit", &self.memory_limit),
        ] {
            let name = format!("agent-{resource}-{kind}");
            let quantity = annotation_text(pod, &name)?.unwrap_or(default);
            if !quantity.is_empty() {
                ensure!(is_quantity(quantity), "weft.dev/{name} is {quantity:?}: use a quantity such as 100m or 64Mi");
                resources[format!("{kind}s")][resource] = quantity.into();
            }
        }
        Ok(resources)
    }

    /// Returns the first value that is neither empty nor a quantity.
    pub fn invalid_value(&self) -> Option<&str> {
        let values = [&self.cpu_request, &self.cpu_limit, &self.memory_request, &self.memory_limit];
        values.into_iter().map(String::as_str).find(|value| !value.is_empty() && !is_quantity(value))
    }
}

fn is_quantity(text: &str) -> bool {
    let number = text.trim_end_matches(char::is_alphabetic);
    let has_unit = ["", "m", "k", "M", "G", "T", "Ki", "Mi", "Gi", "Ti"].contains(&&text[number.len()..]);
    has_unit && number.parse::<f64>().is_ok_and(|number| number >= 0.0)
}
