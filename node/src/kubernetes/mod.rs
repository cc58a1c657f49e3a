//! Kubernetes integration: service discovery, and detection of a StatefulSet's scale-down.
//!
//! The API client needs the Cargo feature `kubernetes`. It bypasses `Host`, because simulated nodes do not use it.

mod metrics;
#[cfg(feature = "kubernetes")]
mod services;
#[cfg(feature = "kubernetes")]
mod set;

#[cfg(not(feature = "kubernetes"))]
mod stubs;

pub(crate) use metrics::Metrics;
#[cfg(feature = "kubernetes")]
pub(crate) use services::run_discovery;
#[cfg(feature = "kubernetes")]
pub use set::StatefulSetPod;
#[cfg(not(feature = "kubernetes"))]
pub use stubs::StatefulSetPod;

/// What happens to a pod after it has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodFate {
    /// The StatefulSet recreates it.
    Restarts,
    /// The StatefulSet was scaled down to fewer pods, which do not include it.
    ScaledAway,
    /// The StatefulSet is deleted or scaled to 0, or the service account is gone. All pods exit, and their volumes are kept for the
    /// next installation.
    StopsWithAll,
}

/// The reason why a pod's StatefulSet cannot be identified or read. Nothing was changed, so a retry is safe.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct StatefulSetError(String);

/// Creates a client for the API of the Kubernetes cluster that this process runs in, authenticated as the pod's service
/// account.
///
/// # Errors
/// Fails if the process does not run in a pod, or has no service account.
#[cfg(feature = "kubernetes")]
fn client() -> Result<kube::Client, String> {
    let missing =
        |error: String| format!("this process is not in a Kubernetes cluster, or has no service account: {error}");
    let config = kube::Config::incluster().map_err(|error| missing(error.to_string()))?;
    kube::Client::try_from(config).map_err(|error| missing(error.to_string()))
}
