//! Stubs for builds without the `kubernetes` feature.

/// A pod's position in its StatefulSet. This build cannot create one.
pub enum Set {}

impl Set {
    /// # Errors
    /// Always fails, because this build has no Kubernetes client.
    pub fn of(_pod: &str) -> Result<Set, String> {
        Err("this weft is built without Kubernetes support: use a release binary, or build it with --features \
         kubernetes"
            .into())
    }

    /// # Errors
    /// Never fails, because no `Set` exists.
    pub async fn is_beyond(&self) -> Result<bool, String> {
        match *self {}
    }

    /// Unreachable, because no `Set` exists.
    pub fn goes_with(&self, _node: &str) -> bool {
        match *self {}
    }
}
