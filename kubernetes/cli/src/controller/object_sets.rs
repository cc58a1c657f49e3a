//! Reads and updates ObjectSets, the custom resources in which teams declare their objects.

use futures::stream::BoxStream;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};
use serde_json::{Value, json};
use weft_kubernetes_base::api::{ApiError, Event, client, watch};

fn resource() -> ApiResource {
    ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk("weft.dev", "v1alpha1", "ObjectSet"), "objectsets")
}

async fn sets_of(namespace: &str) -> Result<Api<DynamicObject>, ApiError> {
    Ok(Api::namespaced_with(client().await?, namespace, &resource()))
}

/// Returns the endless stream of changes to all sets, each reduced to its namespace.
pub(super) fn changed_namespaces() -> BoxStream<'static, Event<String>> {
    watch(|client| Api::all_with(client, &resource()), |set: DynamicObject| set.namespace().unwrap_or_default())
}

/// Returns the current sets of a namespace.
pub(super) async fn list(namespace: &str) -> Result<Vec<Value>, ApiError> {
    let sets = sets_of(namespace).await?.list(&ListParams::default()).await?;
    Ok(sets.iter().map(|set| json!(set)).collect())
}

/// Replaces the status of `set` if it differs, and updates `set` with the response. Fails if the set has changed since it was read.
pub(super) async fn set_status(set: &mut Value, status: Value) -> Result<(), ApiError> {
    if status == set["status"] {
        return Ok(());
    }
    let mut changed: DynamicObject = serde_json::from_value(set.clone())?;
    changed.data["status"] = status;
    let sets = sets_of(field(set, "namespace")).await?;
    let stored = sets.replace_status(field(set, "name"), &PostParams::default(), &changed).await?;
    *set = json!(stored);
    Ok(())
}

/// Like [`set_status`], for the finalizers.
pub(super) async fn set_finalizers(set: &mut Value, finalizers: Vec<Value>) -> Result<(), ApiError> {
    let patch = json!({"metadata": {"resourceVersion": field(set, "resourceVersion"), "finalizers": finalizers}});
    let sets = sets_of(field(set, "namespace")).await?;
    let stored = sets.patch(field(set, "name"), &PatchParams::default(), &Patch::Merge(patch)).await?;
    *set = json!(stored);
    Ok(())
}

fn field<'a>(set: &'a Value, name: &str) -> &'a str {
    set["metadata"][name].as_str().unwrap_or_default()
}
