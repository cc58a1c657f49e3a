//! Watches Services, EndpointSlices and the labels of Pods.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::{BoxStream, SelectAll};
use prometheus_client::metrics::counter::Counter;

use super::desired::{DesiredState, is_annotated};
use super::tenancy::Tenancy;
use crate::config::KubernetesConfig;
use crate::kubernetes::Metrics;
use crate::kubernetes::api::objects::{EndpointSlice, Labels, PodMetadata, Resource, Service, text};
use crate::kubernetes::api::{ApiClient, Event, watch};

/// The watched objects of the Kubernetes cluster.
pub(super) struct ClusterWatch {
    scopes: Vec<Scope>,
    /// Each change has the index of its scope. A broken watch restarts automatically.
    changes: SelectAll<BoxStream<'static, (usize, Change)>>,
    errors: Counter,
}

enum Change {
    Service(Event<Service>),
    Slice(Event<EndpointSlice>),
    Pod(Event<PodMetadata>),
}

/// The objects of one namespace, or of all.
struct Scope {
    namespace: Option<String>,
    services: Watched<Service>,
    slices: Watched<EndpointSlice>,
    /// `None` if `kubernetes.pod_labels` is off.
    pods: Option<Watched<PodMetadata>>,
}

impl Scope {
    /// Returns whether instances can be registered. Discovery continues without the pods if those cannot be listed.
    fn is_read(&self) -> bool {
        let awaits_pods = self.pods.as_ref().is_some_and(|pods| !pods.is_listed && !pods.has_failed);
        self.services.is_listed && self.slices.is_listed && !awaits_pods
    }
}

/// The last known objects of one kind.
#[derive(Default)]
struct Watched<K> {
    /// By namespace and name.
    objects: BTreeMap<(String, String), Arc<K>>,
    is_listed: bool,
    /// Whether any request has failed.
    has_failed: bool,
}

fn key(object: &impl Resource) -> (String, String) {
    let metadata = object.metadata();
    (text(&metadata.namespace).to_owned(), text(&metadata.name).to_owned())
}

impl<K: Resource> Watched<K> {
    /// `reduce` removes the parts of an object that discovery does not need.
    fn apply(&mut self, event: Event<K>, reduce: fn(&mut K), namespace: Option<&str>, errors: &Counter) {
        let added = match event {
            Event::Listed(objects) => {
                self.objects.clear();
                self.is_listed = true;
                objects
            }
            Event::Applied(object) => vec![object],
            Event::Deleted(object) => return drop(self.objects.remove(&key(&object))),
            Event::Failed(error) => {
                errors.inc();
                self.has_failed = true;
                tracing::warn!(%error, namespace, "Kubernetes API request failed; keeping the last known {}", K::PLURAL);
                return;
            }
            Event::Resumed => return,
        };
        for mut object in added {
            reduce(&mut object);
            self.objects.insert(key(&object), Arc::new(object));
        }
    }
}

/// Keeps only the names of Services without Weft's annotations.
fn reduce_service(service: &mut Service) {
    if !is_annotated(service) {
        service.spec = None;
        service.metadata.annotations = None;
    }
}

impl ClusterWatch {
    pub(super) fn watch(client: &ApiClient, config: &KubernetesConfig, metrics: &Metrics) -> ClusterWatch {
        let mut scopes = Vec::new();
        let mut changes = SelectAll::new();
        for (index, namespace) in config.scopes().into_iter().enumerate() {
            changes.push(watch(client, namespace).map(move |event| (index, Change::Service(event))).boxed());
            changes.push(watch(client, namespace).map(move |event| (index, Change::Slice(event))).boxed());
            if config.pod_labels {
                changes.push(watch(client, namespace).map(move |event| (index, Change::Pod(event))).boxed());
            }
            scopes.push(Scope {
                namespace: namespace.map(str::to_owned),
                services: Watched::default(),
                slices: Watched::default(),
                pods: config.pod_labels.then(Watched::default),
            });
        }
        ClusterWatch { scopes, changes, errors: metrics.errors.clone() }
    }

    /// Waits for the next change, and applies it. Cancelling loses no change.
    pub(super) async fn changed(&mut self) {
        let Some((index, change)) = self.changes.next().await else { return std::future::pending().await };
        let Scope { namespace, services, slices, pods } = &mut self.scopes[index];
        let namespace = namespace.as_deref();
        match change {
            Change::Service(event) => services.apply(event, reduce_service, namespace, &self.errors),
            Change::Slice(event) => slices.apply(event, |_| {}, namespace, &self.errors),
            Change::Pod(event) => {
                pods.get_or_insert_default().apply(
                    event,
                    |pod| pod.metadata.annotations = None,
                    namespace,
                    &self.errors,
                );
            }
        }
    }

    /// Returns the desired state of the namespaces that have been read, or `None` while a watch of all namespaces has
    /// not been read.
    pub(super) fn wanted(&self, tenancy: Tenancy<'_>) -> Option<DesiredState> {
        let (read, unread): (Vec<&Scope>, Vec<&Scope>) = self.scopes.iter().partition(|scope| scope.is_read());
        let unread = unread.into_iter().map(|scope| scope.namespace.clone()).collect::<Option<_>>()?;
        let services: Vec<_> = read.iter().flat_map(|scope| scope.services.objects.values()).cloned().collect();
        let slices: Vec<_> = read.iter().flat_map(|scope| scope.slices.objects.values()).cloned().collect();
        Some(DesiredState {
            unread,
            ..DesiredState::of(&services, &slices, &|namespace, pod| self.labels(namespace, pod), tenancy)
        })
    }

    fn labels(&self, namespace: &str, pod: &str) -> Option<Labels> {
        let scope = self.scopes.iter().find(|scope| scope.namespace.as_ref().is_none_or(|own| own == namespace))?;
        let Some(pods) = &scope.pods else { return Some(Labels::new()) };
        let pod = pods.objects.get(&(namespace.to_owned(), pod.to_owned()))?;
        Some(pod.metadata.labels.clone().unwrap_or_default())
    }

    /// Returns a fault for each scope whose Services can be listed, but not its pods.
    pub(super) fn pod_faults(&self) -> impl Iterator<Item = (String, String)> {
        let lacks_pods = |scope: &&Scope| scope.is_read() && scope.pods.as_ref().is_some_and(|pods| !pods.is_listed);
        self.scopes.iter().filter(lacks_pods).map(|scope| {
            let remedy = "they cannot be listed, so their labels do not become instance metadata; allow the nodes to list and \
                 watch pods, or set kubernetes.pod_labels to false";
            (format!("the pods of {}", scope.namespace.as_deref().unwrap_or("all namespaces")), remedy.to_owned())
        })
    }
}
