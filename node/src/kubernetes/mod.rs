//! Kubernetes integration: service discovery, NetworkPolicies, and detection of a StatefulSet's scale-down.

mod api;
mod metrics;
mod policies;
mod services;
mod set;

pub(crate) use metrics::Metrics;
pub(crate) use policies::NetworkPolicies;
pub(crate) use services::run_discovery;
pub use set::{PodFate, StatefulSetError, StatefulSetPod};
