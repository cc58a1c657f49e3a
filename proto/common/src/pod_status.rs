//! The state that the agent of a Kubernetes pod reports to the kubelet's probes.

/// A pod's place in the mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodStatus {
    /// Whether a node has ever recorded the agent.
    pub is_announced: bool,
    /// The reason why the last announcement has failed.
    pub failure: Option<String>,
    /// Whether a port of the pod has ever been an instance.
    pub has_served: bool,
}
