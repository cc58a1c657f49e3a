//! The parts of a node that use Kubernetes.
//!
//! - [`run_discovery`] registers Services and their endpoints, and [`Announcements`] records the agents of their pods.
//! - [`NetworkPolicies`] applies those policies to calls.
//! - [`Webhook`] adds the agent to new pods.

mod config;
mod metrics;
mod objects;
mod policies;
mod services;
mod webhook;

pub use config::{KubernetesConfig, NamespaceMapping, WebhookConfig};
pub use metrics::Metrics;
pub use policies::NetworkPolicies;
pub use services::{Announcements, run_discovery};
pub use webhook::Webhook;
