//! Queries the StatefulSet that a pod belongs to.

use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSet;
use kube::Api;

use super::{PodFate, StatefulSetError};

/// Time limit for one request to the Kubernetes API.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The HTTP status that the API returns to an unknown or deleted service account.
const UNAUTHORIZED: u16 = 401;

/// A pod's position in its StatefulSet.
pub struct StatefulSetPod {
    api: Api<StatefulSet>,
    name: String,
    ordinal: u32,
}

impl StatefulSetPod {
    /// Identifies the StatefulSet of `pod`, in this process's namespace.
    ///
    /// # Errors
    /// Fails if the name is not that of a StatefulSet's pod, or if this process does not run in a pod.
    pub fn of(pod: &str) -> Result<StatefulSetPod, StatefulSetError> {
        let (name, ordinal) = split(pod).ok_or_else(|| {
            StatefulSetError(format!("`{pod}` is not a StatefulSet pod: its name must have a form like weft-0"))
        })?;
        Ok(StatefulSetPod {
            api: Api::default_namespaced(super::client().map_err(StatefulSetError)?),
            name: name.to_owned(),
            ordinal,
        })
    }

    /// Determines whether this pod will be recreated.
    ///
    /// # Errors
    /// Fails if the Kubernetes API does not respond, or denies the request.
    pub async fn fate(&self) -> Result<PodFate, StatefulSetError> {
        let response = tokio::time::timeout(REQUEST_TIMEOUT, self.api.get_opt(&self.name)).await;
        let found = response
            .map_err(|_| StatefulSetError(format!("the Kubernetes API did not respond within {REQUEST_TIMEOUT:?}")))?;
        // `helm uninstall` may delete the service account before the pods.
        if matches!(&found, Err(kube::Error::Api(status)) if status.code == UNAUTHORIZED) {
            return Ok(PodFate::StopsWithAll);
        }
        let set = found.map_err(|error| StatefulSetError(format!("the StatefulSet {}: {error}", self.name)))?;
        let stays = set.filter(|set| set.metadata.deletion_timestamp.is_none());
        let replicas = stays.and_then(|set| set.spec?.replicas).and_then(|replicas| u32::try_from(replicas).ok());
        Ok(match replicas {
            None | Some(0) => PodFate::StopsWithAll,
            Some(replicas) if self.ordinal >= replicas => PodFate::ScaledAway,
            Some(_) => PodFate::Restarts,
        })
    }

    /// Whether `node` names a pod of the same StatefulSet whose ordinal is at least this pod's.
    pub fn is_removed_with(&self, node: &str) -> bool {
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
