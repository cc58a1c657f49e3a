//! Watches Services, EndpointSlices and the labels of Pods.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::stream::{BoxStream, select_all};
use futures::{FutureExt, StreamExt};
use k8s_openapi::api::core::v1::{ObjectReference, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::Api;
use kube::core::{NamespaceResourceScope, ObjectMeta, PartialObjectMeta};
use kube::runtime::reflector::{self, ObjectRef, Store};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Resource, ResourceExt};
use serde::de::DeserializeOwned;

use super::desired::{DesiredState, is_annotated};
use super::labels::Labels;
use super::tenancy::Tenancy;
use crate::config::KubernetesConfig;
use crate::kubernetes::Metrics;

/// The watched objects of the Kubernetes cluster.
pub(super) struct ClusterWatch {
    scopes: Vec<Scope>,
    /// Yields when a watched object has changed. A broken watch restarts automatically.
    pub(super) changes: BoxStream<'static, ()>,
}

/// The objects of one namespace, or of all.
struct Scope {
    namespace: Option<String>,
    services: Watched<Service>,
    slices: Watched<EndpointSlice>,
    /// `None` if `kubernetes.pod_labels` is off.
    pods: Option<Watched<PartialObjectMeta<Pod>>>,
}

impl Scope {
    /// Returns whether instances can be registered. Discovery continues without the pods if those cannot be listed.
    fn is_read(&self) -> bool {
        let awaits_pods = self.pods.as_ref().is_some_and(|pods| !pods.is_listed() && !pods.has_failed());
        self.services.is_listed() && self.slices.is_listed() && !awaits_pods
    }
}

/// The last known objects of one kind.
struct Watched<K: Resource<DynamicType = ()> + 'static> {
    store: Store<K>,
    failed: Arc<AtomicBool>,
}

impl<K: Resource<DynamicType = ()> + Clone + 'static> Watched<K> {
    fn is_listed(&self) -> bool {
        matches!(self.store.wait_until_ready().now_or_never(), Some(Ok(())))
    }

    /// Returns whether any request has failed.
    fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Relaxed)
    }
}

impl ClusterWatch {
    pub(super) fn watch(client: &kube::Client, config: &KubernetesConfig, metrics: &Metrics) -> ClusterWatch {
        let namespaces = &config.namespaces;
        let mut scopes = Vec::new();
        let mut changes = Vec::new();
        let namespaces: Vec<Option<&String>> =
            if namespaces.is_empty() { vec![None] } else { namespaces.iter().map(Some).collect() };
        for namespace in namespaces {
            // Only the names of Services without Weft's annotations are kept.
            let (services, changed) = watch(client, namespace, metrics, |service: &mut Service| {
                if !is_annotated(service) {
                    service.spec = None;
                    service.metadata.annotations = None;
                }
                service.status = None;
            });
            changes.push(changed);
            let (slices, changed) = watch(client, namespace, metrics, |slice: &mut EndpointSlice| {
                for endpoint in &mut slice.endpoints {
                    let reduced =
                        |ObjectReference { kind, name, .. }| ObjectReference { kind, name, ..Default::default() };
                    endpoint.target_ref = endpoint.target_ref.take().map(reduced);
                    endpoint.node_name = None;
                    endpoint.hints = None;
                }
            });
            changes.push(changed);
            let pods = config.pod_labels.then(|| {
                let (pods, changed) = watch(client, namespace, metrics, |pod: &mut PartialObjectMeta<Pod>| {
                    let ObjectMeta { name, namespace, labels, resource_version, .. } =
                        std::mem::take(&mut pod.metadata);
                    pod.metadata = ObjectMeta { name, namespace, labels, resource_version, ..ObjectMeta::default() };
                });
                changes.push(changed);
                pods
            });
            scopes.push(Scope { namespace: namespace.cloned(), services, slices, pods });
        }
        ClusterWatch { scopes, changes: select_all(changes).boxed() }
    }

    /// Returns the desired state of the namespaces that have been read, or `None` while a watch of all namespaces has
    /// not been read.
    pub(super) fn wanted(&self, tenancy: Tenancy<'_>) -> Option<DesiredState> {
        let (read, unread): (Vec<&Scope>, Vec<&Scope>) = self.scopes.iter().partition(|scope| scope.is_read());
        let unread = unread.into_iter().map(|scope| scope.namespace.clone()).collect::<Option<_>>()?;
        let services: Vec<Arc<Service>> = read.iter().flat_map(|scope| scope.services.store.state()).collect();
        let slices: Vec<Arc<EndpointSlice>> = read.iter().flat_map(|scope| scope.slices.store.state()).collect();
        Some(DesiredState {
            unread,
            ..DesiredState::of(&services, &slices, &|namespace, pod| self.labels(namespace, pod), tenancy)
        })
    }

    fn labels(&self, namespace: &str, pod: &str) -> Option<Labels> {
        let scope = self.scopes.iter().find(|scope| scope.namespace.as_ref().is_none_or(|own| own == namespace))?;
        let Some(pods) = &scope.pods else { return Some(Labels::new()) };
        Some(pods.store.get(&ObjectRef::new(pod).within(namespace))?.labels().clone())
    }

    /// Returns a fault for each scope whose Services can be listed, but not its pods.
    pub(super) fn pod_faults(&self) -> impl Iterator<Item = (String, String)> {
        let lacks_pods = |scope: &&Scope| scope.is_read() && scope.pods.as_ref().is_some_and(|pods| !pods.is_listed());
        self.scopes.iter().filter(lacks_pods).map(|scope| {
            let remedy = "they cannot be listed, so their labels do not become instance metadata; allow the nodes to list and \
                 watch pods, or set kubernetes.pod_labels to false";
            (format!("the pods of {}", scope.namespace.as_deref().unwrap_or("all namespaces")), remedy.to_owned())
        })
    }
}

/// Watches all objects of a kind, in one namespace or in all.
fn watch<K>(
    client: &kube::Client,
    namespace: Option<&String>,
    metrics: &Metrics,
    mut reduce: impl FnMut(&mut K) + Send + 'static,
) -> (Watched<K>, BoxStream<'static, ()>)
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
        + Clone
        + Debug
        + DeserializeOwned
        + Send
        + Sync
        + 'static,
{
    let api: Api<K> = match namespace {
        Some(namespace) => Api::namespaced(client.clone(), namespace),
        None => Api::all(client.clone()),
    };
    let (store, writer) = reflector::store();
    let watched = Watched { store, failed: Arc::default() };
    let failed = watched.failed.clone();
    let errors = metrics.errors.clone();
    let namespace = namespace.cloned();
    let reduced = move |object: &mut K| {
        object.managed_fields_mut().clear();
        reduce(object);
    };
    let changes = watcher(api, watcher::Config::default()).default_backoff().modify(reduced).reflect(writer);
    let changes = changes.map(move |change| {
        if let Err(error) = change {
            errors.inc();
            failed.store(true, Ordering::Relaxed);
            tracing::warn!(%error, namespace, "Kubernetes API request failed; keeping the last known {}", K::plural(&()));
        }
    });
    (watched, changes.boxed())
}
