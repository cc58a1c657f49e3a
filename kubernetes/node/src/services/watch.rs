//! Watches Services, EndpointSlices and Pods.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{BoxStream, SelectAll};
use kube::api::ObjectMeta;
use prometheus_client::metrics::counter::Counter;
use weft_kubernetes_base::api::Event;
use weft_proto::internal::v1::PodAgent;

use super::agents::Agents;
use super::desired::{Context, DesiredState, ServiceKey};
use super::tenancy::Tenancy;
use crate::Metrics;
use crate::config::KubernetesConfig;
use crate::objects::{self, EndpointSlice, Labels, Service, text};
use crate::policies::PodFacts;

/// The watched objects of the Kubernetes cluster.
pub(super) struct ClusterWatch {
    scopes: Vec<Scope>,
    /// Each change has the index of its scope. A broken watch restarts automatically.
    changes: SelectAll<BoxStream<'static, (usize, Change)>>,
    errors: Counter,
    uses_labels: bool,
    serves_agents: bool,
}

enum Change {
    Service(Box<Event<Service>>),
    Slice(Box<Event<EndpointSlice>>),
    Pod(Box<Event<PodFacts>>),
}

/// The objects of one namespace, or of all.
struct Scope {
    namespace: Option<String>,
    services: Watched<Service>,
    slices: Watched<EndpointSlice>,
    /// `None` if neither their labels nor their agents are needed.
    pods: Option<Watched<PodFacts>>,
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

/// A kind of object that discovery keeps.
trait Kind {
    /// The kind's name in RBAC rules.
    const PLURAL: &str;

    /// Returns the object's namespace and name.
    fn key(&self) -> (String, String);
}

impl Kind for Service {
    const PLURAL: &str = "services";

    fn key(&self) -> (String, String) {
        key_of(&self.metadata)
    }
}

impl Kind for EndpointSlice {
    const PLURAL: &str = "endpointslices";

    fn key(&self) -> (String, String) {
        key_of(&self.metadata)
    }
}

impl Kind for PodFacts {
    const PLURAL: &str = "pods";

    fn key(&self) -> (String, String) {
        (self.namespace.clone(), self.name.clone())
    }
}

fn key_of(metadata: &ObjectMeta) -> (String, String) {
    (text(&metadata.namespace).to_owned(), text(&metadata.name).to_owned())
}

impl<K: Kind> Watched<K> {
    fn apply(&mut self, event: Event<K>, namespace: Option<&str>, errors: &Counter) {
        match event {
            Event::Listed(objects) => {
                self.objects = objects.into_iter().map(|object| (object.key(), Arc::new(object))).collect();
                self.is_listed = true;
            }
            Event::Applied(object) => drop(self.objects.insert(object.key(), Arc::new(object))),
            Event::Deleted(object) => drop(self.objects.remove(&object.key())),
            Event::Failed(error) => {
                errors.inc();
                self.has_failed = true;
                tracing::warn!(%error, namespace, "Kubernetes API request failed; keeping the last known {}", K::PLURAL);
            }
        }
    }
}

impl ClusterWatch {
    pub(super) fn watch(config: &KubernetesConfig, serves_agents: bool, metrics: &Metrics) -> ClusterWatch {
        let mut scopes = Vec::new();
        let mut changes = SelectAll::new();
        for (index, namespace) in config.scopes().into_iter().enumerate() {
            changes.push(
                objects::watch_services(namespace).map(move |event| (index, Change::Service(Box::new(event)))).boxed(),
            );
            changes.push(
                objects::watch_slices(namespace).map(move |event| (index, Change::Slice(Box::new(event)))).boxed(),
            );
            if serves_agents {
                changes.push(
                    objects::watch_pods(namespace).map(move |event| (index, Change::Pod(Box::new(event)))).boxed(),
                );
            } else if config.pod_labels {
                changes.push(
                    objects::watch_pod_labels(namespace)
                        .map(move |event| (index, Change::Pod(Box::new(event))))
                        .boxed(),
                );
            }
            scopes.push(Scope {
                namespace: namespace.map(str::to_owned),
                services: Watched::default(),
                slices: Watched::default(),
                pods: (serves_agents || config.pod_labels).then(Watched::default),
            });
        }
        ClusterWatch { scopes, changes, errors: metrics.errors.clone(), uses_labels: config.pod_labels, serves_agents }
    }

    /// Waits for the next change, and applies it. Cancelling loses no change.
    pub(super) async fn changed(&mut self) {
        let Some((index, change)) = self.changes.next().await else { return std::future::pending().await };
        let Scope { namespace, services, slices, pods } = &mut self.scopes[index];
        let namespace = namespace.as_deref();
        match change {
            Change::Service(event) => services.apply(*event, namespace, &self.errors),
            Change::Slice(event) => slices.apply(*event, namespace, &self.errors),
            Change::Pod(event) => pods.get_or_insert_default().apply(*event, namespace, &self.errors),
        }
    }

    /// Returns the desired state of the namespaces that have been read, and the announcements there that match no pod. Returns
    /// `None` while a watch of all namespaces has not been read.
    pub(super) fn wanted(
        &self,
        tenancy: Tenancy<'_>,
        leaving_for: &dyn Fn(&ServiceKey) -> Duration,
    ) -> Option<(DesiredState, Vec<PodAgent>)> {
        // Without their pods, agents would seem to be gone.
        let mut declarations = tenancy.registered.services_all().flat_map(|service| &service.record().declaration);
        let has_agents = tenancy.registered.pod_agents().next().is_some() || declarations.any(|it| it.is_implicit);
        let needs_pods = self.serves_agents && has_agents;
        let is_read = |scope: &&Scope| scope.is_read() && (!needs_pods || scope.pods.iter().any(|pods| pods.is_listed));
        let (read, unread): (Vec<&Scope>, Vec<&Scope>) = self.scopes.iter().partition(is_read);
        let unread: BTreeSet<String> =
            unread.into_iter().map(|scope| scope.namespace.clone()).collect::<Option<_>>()?;

        let services: Vec<_> = read.iter().flat_map(|scope| scope.services.objects.values()).cloned().collect();
        let mut slices: Vec<_> = read.iter().flat_map(|scope| scope.slices.objects.values()).cloned().collect();
        let pods = read.iter().flat_map(|scope| &scope.pods).flat_map(|pods| pods.objects.values());
        let agents = Agents::join(pods.map(Arc::as_ref), tenancy.registered);
        for slice in &mut slices {
            agents.complete(slice);
        }
        let unmatched = agents.unmatched.iter().copied().filter(|agent| !unread.contains(&agent.namespace));
        let unmatched = unmatched.cloned().collect();

        let labels = |namespace: &str, pod: &str| self.labels(namespace, pod);
        let mut wanted =
            DesiredState::of(&services, &slices, Context { labels: &labels, agents: &agents, tenancy, leaving_for });
        wanted.unread = unread;
        Some((wanted, unmatched))
    }

    fn labels(&self, namespace: &str, pod: &str) -> Option<Labels> {
        let scope = self.scopes.iter().find(|scope| scope.namespace.as_ref().is_none_or(|own| own == namespace))?;
        let (Some(pods), true) = (&scope.pods, self.uses_labels) else { return Some(Labels::new()) };
        let pod = pods.objects.get(&(namespace.to_owned(), pod.to_owned()))?;
        Some(pod.labels.clone())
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
