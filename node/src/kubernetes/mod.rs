//! Kubernetes integration: service discovery, NetworkPolicies, the webhook, and the requests of the commands that the Helm chart runs.

mod api;
mod metrics;
mod object_sets;
mod policies;
mod secrets;
mod services;
mod set;
mod webhook;

pub use api::ApiError as KubernetesError;
pub(crate) use metrics::Metrics;
pub use object_sets::ObjectSetApi;
pub(crate) use policies::NetworkPolicies;
pub use secrets::create_secret;
pub(crate) use services::run_discovery;
pub use set::{PodFate, StatefulSetError, StatefulSetPod};
pub(crate) use webhook::Webhook;
