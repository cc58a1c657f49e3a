//! Queries the StatefulSet that a pod belongs to.

use std::time::Duration;

use http::StatusCode;
use k8s_openapi::api::apps::v1::StatefulSet;
use kube::Api;
use kube::api::{ApiResource, NotUsed, Object};
use serde::Deserialize;
use weft_kubernetes_base::api::{ApiError, client};

/// Time limit for one request to the Kubernetes API.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// What happens to a pod after it has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PodFate {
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
pub(super) struct StatefulSetError(String);

#[derive(Clone, Debug, Deserialize)]
struct StatefulSetSize {
    replicas: Option<u32>,
}

/// A pod's position in its StatefulSet.
pub(super) struct StatefulSetPod {
    sets: Api<Object<StatefulSetSize, NotUsed>>,
    name: String,
    ordinal: u32,
}

impl StatefulSetPod {
    /// Identifies the StatefulSet of `pod`, in this process's namespace.
    ///
    /// # Errors
    /// Fails if the name is not that of a StatefulSet's pod, or if this process does not run in a pod.
    pub(super) async fn of(pod: &str) -> Result<StatefulSetPod, StatefulSetError> {
        let (name, ordinal) = split(pod).ok_or_else(|| {
            StatefulSetError(format!("`{pod}` is not a StatefulSet pod: its name must have a form like weft-0"))
        })?;
        let client = client().await.map_err(|error| StatefulSetError(error.to_string()))?;
        let sets = Api::default_namespaced_with(client, &ApiResource::erase::<StatefulSet>(&()));
        Ok(StatefulSetPod { sets, name: name.to_owned(), ordinal })
    }

    /// Determines whether this pod will be recreated.
    ///
    /// # Errors
    /// Fails if the Kubernetes API does not respond, or denies the request.
    pub(super) async fn fate(&self) -> Result<PodFate, StatefulSetError> {
        let response = tokio::time::timeout(REQUEST_TIMEOUT, self.sets.get_opt(&self.name)).await;
        let found = response
            .map_err(|_| StatefulSetError(format!("the Kubernetes API did not respond within {REQUEST_TIMEOUT:?}")))?
            .map_err(ApiError::from);
        // `helm uninstall` may delete the service account before the pods.
        if found.as_ref().is_err_and(|error| error.has_status(StatusCode::UNAUTHORIZED)) {
            return Ok(PodFate::StopsWithAll);
        }
        let set = found.map_err(|error| StatefulSetError(format!("the StatefulSet {}: {error}", self.name)))?;
        let stays = set.filter(|set| set.metadata.deletion_timestamp.is_none());
        Ok(match stays.and_then(|set| set.spec.replicas) {
            None | Some(0) => PodFate::StopsWithAll,
            Some(replicas) if self.ordinal >= replicas => PodFate::ScaledAway,
            Some(_) => PodFate::Restarts,
        })
    }

    /// Whether `node` names a pod of the same StatefulSet whose ordinal is at least this pod's.
    pub(super) fn is_removed_with(&self, node: &str) -> bool {
        split(node).is_some_and(|(set, ordinal)| set == self.name && ordinal >= self.ordinal)
    }
}

/// Splits a pod's name into its StatefulSet and ordinal: `weft-2` is pod 2 of `weft`.
fn split(pod: &str) -> Option<(&str, u32)> {
    let (set, ordinal) = pod.rsplit_once('-')?;
    Some((set, ordinal.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_pods_have_a_set_and_an_ordinal() {
        assert_eq!(split("my-weft-12"), Some(("my-weft", 12)));
        assert_eq!(split("weft"), None);
        assert_eq!(split("weft-7d9f"), None);
    }
}
