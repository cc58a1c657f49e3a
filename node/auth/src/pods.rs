//! Ties a ServiceAccount's token to its pod, through this node's watch of pods.
//!
//! The kubelet renews a token only through the API, so a short one would end with an outage. A long one must end with its pod.

use std::sync::Arc;

use serde_json::Value;
use weft_cluster_base::ids::Millis;

use crate::jwt;

/// The time in which a new pod must appear in the watch. It exceeds the time after which a silent watch counts as failed.
const WATCH_DELAY_MS_MAX: i64 = 60_000;

/// Returns whether the pod with this namespace, name and UID exists, or `None` if this node cannot tell.
pub type PodLookup = Arc<dyn Fn(&str, &str, &str) -> Option<bool> + Send + Sync>;

/// The pod that a token claims to be bound to.
pub(crate) struct BoundPod {
    namespace: String,
    name: String,
    uid: String,
    issued_at: Millis,
}

impl BoundPod {
    /// The signature is not verified.
    pub(crate) fn of(token: &str) -> Option<BoundPod> {
        let claims = Value::Object(jwt::unverified_claims(token)?);
        let bound = &claims["kubernetes.io"];
        Some(BoundPod {
            namespace: bound["namespace"].as_str()?.to_owned(),
            name: bound["pod"]["name"].as_str()?.to_owned(),
            uid: bound["pod"]["uid"].as_str()?.to_owned(),
            issued_at: Millis(claims["iat"].as_i64()?.saturating_mul(1_000)),
        })
    }

    pub(crate) fn exists(&self, pods: &PodLookup) -> bool {
        pods(&self.namespace, &self.name, &self.uid) == Some(true)
    }

    pub(crate) fn is_deleted(&self, pods: &PodLookup, now: Millis) -> bool {
        now.0.saturating_sub(self.issued_at.0) > WATCH_DELAY_MS_MAX
            && pods(&self.namespace, &self.name, &self.uid) == Some(false)
    }
}
