//! Stubs for builds without the `kubernetes` feature.

use super::{PodFate, StatefulSetError};

/// A pod's position in its StatefulSet. This build cannot create one.
pub enum StatefulSetPod {}

impl StatefulSetPod {
    /// # Errors
    /// Always fails, because this build has no Kubernetes client.
    pub fn of(_pod: &str) -> Result<StatefulSetPod, StatefulSetError> {
        Err(StatefulSetError(
            "this weft is built without Kubernetes support: use a release binary, or build it with --features \
         kubernetes"
                .into(),
        ))
    }

    /// # Errors
    /// Never fails, because no `StatefulSetPod` exists.
    pub async fn fate(&self) -> Result<PodFate, StatefulSetError> {
        match *self {}
    }

    /// Unreachable, because no `StatefulSetPod` exists.
    pub fn is_removed_with(&self, _node: &str) -> bool {
        match *self {}
    }
}
