//! Registers annotated Kubernetes Services as Weft services. The current registry leader watches the Services and their endpoints,
//! and registers and deregisters instances as they change.

mod wanted;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, select_all};
use futures::{FutureExt, StreamExt};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::Api;
use kube::core::NamespaceResourceScope;
use kube::runtime::reflector::{self, Store};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Resource, ResourceExt};
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use weft_cluster::registry::{DECLARED_SERVICES, command};
use weft_control::instances::InstanceManager;
use weft_host::instants::interval;
use weft_proto::internal::v1::registry_command::Command;
use weft_registry::RegistryHandle;

use super::Metrics;
use crate::config::KubernetesConfig;
use wanted::{Changes, Wanted, concerns};

/// What has changed is looked at so often, together.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// All is compared again so often: an instance may have been deregistered by hand, or a change refused.
const COMPARE_EVERY: Duration = Duration::from_secs(2);
/// Between two looks whether this node leads the registry, and two tries to speak to Kubernetes' API at all.
const AGAIN_AFTER: Duration = Duration::from_secs(1);
/// Instances that are registered or deregistered at a time.
const CHANGES_MAX: usize = 32;
/// How long a declaration may take to commit.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Follows the Services while this node leads the registry, for as long as the node runs.
pub(crate) async fn follow(
    instances: InstanceManager,
    registry: RegistryHandle,
    config: KubernetesConfig,
    metrics: Metrics,
) {
    registry.ready().await;
    let mut told = String::new();
    loop {
        if registry.acting() {
            match super::client() {
                Ok(client) => {
                    let cluster = Cluster::watch(&client, &config.namespaces, &metrics);
                    Follower { instances: &instances, registry: &registry, metrics: &metrics, faults: BTreeMap::new() }
                        .run(cluster)
                        .await;
                }
                Err(error) if error != told => {
                    tracing::error!(error, "Kubernetes service discovery is not running");
                    told = error;
                }
                Err(_) => {}
            }
            metrics.instances.set(0);
            metrics.faults.set(0);
        }
        tokio::time::sleep(AGAIN_AFTER).await;
    }
}

/// What is known of the Kubernetes cluster.
struct Cluster {
    scopes: Vec<Scope>,
    /// Yields when something has changed. A lost watch restarts by itself.
    changes: BoxStream<'static, ()>,
}

/// The objects of one namespace, or of all.
struct Scope {
    namespace: Option<String>,
    services: Store<Service>,
    slices: Store<EndpointSlice>,
}

impl Scope {
    /// Returns whether both kinds have been listed once.
    fn is_read(&self) -> bool {
        let services = self.services.wait_until_ready().now_or_never();
        let slices = self.slices.wait_until_ready().now_or_never();
        matches!((services, slices), (Some(Ok(())), Some(Ok(()))))
    }
}

impl Cluster {
    fn watch(client: &kube::Client, namespaces: &[String], metrics: &Metrics) -> Cluster {
        let mut scopes = Vec::new();
        let mut changes = Vec::new();
        let namespaces: Vec<Option<&String>> =
            if namespaces.is_empty() { vec![None] } else { namespaces.iter().map(Some).collect() };
        for namespace in namespaces {
            // Only the names of Services without Weft's annotations are kept.
            let (services, changed) = watch(client, namespace, metrics, |service: &mut Service| {
                if !concerns(service) {
                    (service.spec, service.metadata.annotations) = (None, None);
                }
                service.status = None;
            });
            changes.push(changed);
            let (slices, changed) = watch(client, namespace, metrics, |slice: &mut EndpointSlice| {
                for endpoint in &mut slice.endpoints {
                    (endpoint.target_ref, endpoint.node_name, endpoint.hints) = (None, None, None);
                }
            });
            changes.push(changed);
            scopes.push(Scope { namespace: namespace.cloned(), services, slices });
        }
        Cluster { scopes, changes: select_all(changes).boxed() }
    }

    /// Returns what the namespaces that have been read define, or `None` while a watch of all namespaces has not been read.
    fn wanted(&self) -> Option<Wanted> {
        let (read, unread): (Vec<&Scope>, Vec<&Scope>) = self.scopes.iter().partition(|scope| scope.is_read());
        let unread = unread.into_iter().map(|scope| scope.namespace.clone()).collect::<Option<_>>()?;
        let services: Vec<Arc<Service>> = read.iter().flat_map(|scope| scope.services.state()).collect();
        let slices: Vec<Arc<EndpointSlice>> = read.iter().flat_map(|scope| scope.slices.state()).collect();
        Some(Wanted { unread, ..Wanted::of(&services, &slices) })
    }
}

/// Watches all objects of a kind, in one namespace or in all.
fn watch<K>(
    client: &kube::Client,
    namespace: Option<&String>,
    metrics: &Metrics,
    mut reduce: impl FnMut(&mut K) + Send + 'static,
) -> (Store<K>, BoxStream<'static, ()>)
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
            tracing::warn!(%error, namespace, "Kubernetes API request failed; keeping the last known {}", K::plural(&()));
        }
    });
    (store, changes.boxed())
}

struct Follower<'a> {
    instances: &'a InstanceManager,
    registry: &'a RegistryHandle,
    metrics: &'a Metrics,
    /// What was logged already, by Service or instance.
    faults: BTreeMap<String, String>,
}

impl Follower<'_> {
    /// Runs until another node leads the registry.
    async fn run(mut self, mut cluster: Cluster) {
        tracing::info!("watching Kubernetes Services annotated with weft.dev/service");
        let mut look = interval(LOOK_EVERY);
        let (mut changed, mut compared) = (true, Instant::now());
        while self.registry.acting() {
            tokio::select! {
                Some(()) = cluster.changes.next() => changed = true,
                _ = look.tick() => if changed || compared.elapsed() >= COMPARE_EVERY {
                    if let Some(wanted) = cluster.wanted() {
                        self.compare(wanted).await;
                    }
                    (changed, compared) = (false, Instant::now());
                },
            }
        }
    }

    /// Has the registry hold what is wanted, as far as it can be had now.
    async fn compare(&mut self, wanted: Wanted) {
        let undeclared = self.declare(&wanted).await;
        let Changes { gone, put } = wanted.changes(&self.registry.state());
        let (instances, own) = (self.instances, self.registry.own());
        let removed = futures::stream::iter(gone).map(|id| {
            let own = &own;
            async move {
                let done = instances.deregister(own, id).await;
                if done.is_ok() {
                    tracing::info!(instance = %id, "deregistered an instance whose endpoint in Kubernetes is gone");
                }
                (format!("instance {id}"), done)
            }
        });
        let removed: Vec<_> = removed.buffer_unordered(CHANGES_MAX).collect().await;
        let registered = futures::stream::iter(put).map(|put| async move {
            let address = put.instance.as_ref().map(|it| it.address.clone()).unwrap_or_default();
            let what = format!("{} at {address}", put.service);
            let done = instances.register_anywhere(put).await;
            if let Ok(instance) = &done {
                tracing::info!(
                    service = instance.service,
                    id = instance.id,
                    address,
                    "registered a Kubernetes endpoint"
                );
            }
            (what, done.map(drop))
        });
        let registered: Vec<_> = registered.buffer_unordered(CHANGES_MAX).collect().await;
        let refused =
            removed.into_iter().chain(registered).filter_map(|(what, done)| Some((what, done.err()?.message)));
        let faults: BTreeMap<String, String> = wanted.faults.into_iter().chain(undeclared).chain(refused).collect();
        for (what, why) in faults.iter().filter(|(what, why)| self.faults.get(*what) != Some(why)) {
            tracing::warn!("{what}, from Kubernetes: {why}");
        }
        self.metrics.instances.set(i64::try_from(wanted.instances.len()).unwrap_or(i64::MAX));
        self.metrics.faults.set(i64::try_from(faults.len() + wanted.unread.len()).unwrap_or(i64::MAX));
        self.faults = faults;
    }

    /// Makes the registry keep the services of existing Services, before their last instances go. Returns the errors by service.
    async fn declare(&self, wanted: &Wanted) -> Vec<(String, String)> {
        let state = self.registry.state();
        if state.level() < DECLARED_SERVICES {
            return Vec::new();
        }
        let own = &self.registry.own();
        let results = futures::stream::iter(wanted.declarations(&state)).map(|declare| async move {
            let service = declare.service.clone();
            let result = self.registry.propose(own, command(Command::DeclareService(declare)), PROPOSE_TIMEOUT).await;
            result.err().map(|error| (service, error.message))
        });
        results.buffered(CHANGES_MAX).filter_map(std::future::ready).collect().await
    }
}
