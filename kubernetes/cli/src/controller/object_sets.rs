//! Reads and updates ObjectSets, the custom resources in which teams declare their objects.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::BoxStream;
use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};
use weft_host::Host;

use weft_kubernetes_base::api::objects::{ObjectMeta, Resource, text};
use weft_kubernetes_base::api::{ApiClient, ApiError, Event, watch};

/// The part of an ObjectSet that its watch needs.
#[derive(Deserialize)]
struct Watched {
    metadata: ObjectMeta,
}

impl Resource for Watched {
    const API_PATH: &str = "/apis/weft.dev/v1alpha1";
    const PLURAL: &str = "objectsets";
    const IS_METADATA: bool = true;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }
}

/// A client for the ObjectSets of the Kubernetes cluster that this process runs in.
pub(super) struct ObjectSetApi(ApiClient);

impl ObjectSetApi {
    /// Uses the pod's service account.
    pub(super) fn new(host: Arc<dyn Host>) -> ObjectSetApi {
        ObjectSetApi(ApiClient::new(host))
    }

    /// Returns the endless stream of the namespaces in which sets may have changed. It starts with all that have any, and
    /// continues after an error.
    pub(super) fn changed_namespaces(&self) -> BoxStream<'static, Result<Vec<String>, ApiError>> {
        let namespace = |set: &Watched| text(&set.metadata.namespace).to_owned();
        let changes = watch::<Watched>(&self.0, None).map(move |event| match event {
            Event::Listed(sets) => Ok(sets.iter().map(namespace).collect()),
            Event::Applied(set) | Event::Deleted(set) => Ok(vec![namespace(&set)]),
            Event::Resumed => Ok(Vec::new()),
            Event::Failed(error) => Err(error),
        });
        changes.boxed()
    }

    /// Returns the current sets of a namespace.
    ///
    /// # Errors
    /// The request failed.
    pub(super) async fn list(&self, namespace: &str) -> Result<Vec<Value>, ApiError> {
        match self.0.get::<Value>(&collection(namespace)).await?.map(|mut list| list["items"].take()) {
            Some(Value::Array(sets)) => Ok(sets),
            _ => Ok(Vec::new()),
        }
    }

    /// Replaces the status of `set`, and updates `set` with the response.
    ///
    /// # Errors
    /// The request failed, for example because the set has changed since it was read.
    pub(super) async fn set_status(&self, set: &mut Value, status: Value) -> Result<(), ApiError> {
        let mut changed = set.clone();
        changed["status"] = status;
        *set = self.0.write(Method::PUT, &format!("{}/status", path(set)), &changed).await?;
        Ok(())
    }

    /// Like [`ObjectSetApi::set_status`], for the finalizers.
    ///
    /// # Errors
    /// The request failed.
    pub(super) async fn set_finalizers(&self, set: &mut Value, finalizers: Vec<Value>) -> Result<(), ApiError> {
        let patch =
            json!({"metadata": {"resourceVersion": set["metadata"]["resourceVersion"], "finalizers": finalizers}});
        *set = self.0.write(Method::PATCH, &path(set), &patch).await?;
        Ok(())
    }
}

fn collection(namespace: &str) -> String {
    format!("{}/namespaces/{namespace}/{}", Watched::API_PATH, Watched::PLURAL)
}

fn path(set: &Value) -> String {
    let field = |name: &str| set["metadata"][name].as_str().unwrap_or_default();
    format!("{}/{}", collection(field("namespace")), field("name"))
}
