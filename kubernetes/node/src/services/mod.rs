//! Registers Kubernetes Services that are annotated or have agents as Weft services. The current registry leader watches the Services and their endpoints,
//! and updates instances and service settings as they change.

mod agents;
mod announcements;
mod desired;
mod endpoints;
mod labels;
mod membership;
mod minority;
mod offer;
mod port_names;
mod settings;
mod tenancy;
mod unreachable;
mod watch;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use tokio::time::Instant;
use weft_cluster_registry::registry::command;
use weft_cluster_registry::registry::limits::{INSTANCE_METADATA_BYTES_MAX, INSTANCE_METADATA_MAX};
use weft_control::instances::InstanceManager;
use weft_host::Host;
use weft_host::instants::interval;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{ForgetAgents, PodAgent};
use weft_registry::RegistryHandle;

use super::Metrics;
use crate::config::{KubernetesConfig, NamespaceMapping};
pub use announcements::Announcements;
use desired::{DesiredState, InstanceChanges, ServiceKey};
use tenancy::Tenancy;
use watch::ClusterWatch;

/// Changes from the watches are batched and applied at this interval.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);
/// Interval of a full reconciliation even without changes, because an instance may have been deregistered manually, or
/// a change may have been rejected.
const RESYNC_INTERVAL: Duration = Duration::from_secs(2);
/// Delay between checks of whether this node leads the registry.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of concurrent registrations, deregistrations or declarations.
const CHANGES_MAX: usize = 32;
/// How long a declaration or a change of settings may take to commit.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an announcement may match no pod. The kubelet publishes a pod's address some seconds after its agent has started.
const UNMATCHED_MS_MAX: i64 = 60_000;
/// The most agents that one command forgets.
const FORGOTTEN_MAX: usize = 256;

/// Runs for the node's lifetime, and reconciles the registry with the Kubernetes Services whenever this node leads the
/// registry.
pub async fn run_discovery(
    host: Arc<dyn Host>,
    instances: InstanceManager,
    registry: RegistryHandle,
    config: KubernetesConfig,
    serves_agents: bool,
    metrics: Metrics,
) {
    registry.ready().await;
    loop {
        if registry.acting() {
            let cluster = ClusterWatch::watch(&config, serves_agents, &metrics);
            let reconciler = Reconciler {
                host: &*host,
                instances: &instances,
                registry: &registry,
                metrics: &metrics,
                faults: BTreeMap::new(),
                leaving_since: BTreeMap::new(),
            };
            tokio::select! {
                biased;
                () = reconciler.run(cluster, config.namespace_mapping) => {}
                never = forget_unreachable(&*host, &registry) => match never {},
            }
            metrics.instances.set(0);
            metrics.faults.set(0);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn forget_unreachable(host: &dyn Host, registry: &RegistryHandle) -> Infallible {
    loop {
        tokio::time::sleep(RETRY_INTERVAL).await;
        let agents = unreachable::find(host, &registry.state()).await;
        for PodAgent { namespace, pod, .. } in &agents {
            tracing::warn!(namespace, pod, "nodes cannot reach a pod's agent, so connections to it bypass the mesh");
        }
        forget(registry, agents).await;
    }
}

/// Removes announcements.
async fn forget(registry: &RegistryHandle, mut agents: Vec<PodAgent>) {
    agents.truncate(FORGOTTEN_MAX);
    if agents.is_empty() {
        return;
    }
    agents.iter_mut().for_each(|agent| agent.ca_pem.clear());
    let forget = command(Command::ForgetAgents(ForgetAgents { agents }));
    if let Err(error) = registry.propose(&registry.node_caller(), forget, PROPOSE_TIMEOUT).await {
        tracing::warn!(error = error.message, "cannot forget the agents of pods; retrying");
    }
}

struct Reconciler<'a> {
    host: &'a dyn Host,
    instances: &'a InstanceManager,
    registry: &'a RegistryHandle,
    metrics: &'a Metrics,
    /// The errors that have already been logged, by Service or instance.
    faults: BTreeMap<String, String>,
    leaving_since: BTreeMap<ServiceKey, Instant>,
}

impl Reconciler<'_> {
    /// Runs until another node leads the registry.
    async fn run(mut self, mut cluster: ClusterWatch, mapping: NamespaceMapping) {
        tracing::info!("watching Kubernetes Services annotated with weft.dev/service");
        let mut ticks = interval(BATCH_INTERVAL);
        let mut changed = true;
        let mut compared = Instant::now();
        let mut compared_with = self.registry.state();
        let mut awaits_instances = false;
        while self.registry.acting() {
            tokio::select! {
                () = cluster.changed() => {
                    changed = true;
                    continue;
                }
                _ = ticks.tick() => {}
            }

            let registered = self.registry.state();
            changed |= !registered.has_pod_agents_of(&compared_with);
            changed |= awaits_instances && registered.instances_since(&compared_with).next().is_some();
            if !changed && compared.elapsed() < RESYNC_INTERVAL {
                continue;
            }
            let leaving_for = |key: &ServiceKey| self.leaving_since.get(key).map_or(Duration::ZERO, Instant::elapsed);
            let wanted = cluster.wanted(Tenancy { registered: &registered, mapping }, &leaving_for);
            compared_with = registered;
            if let Some((wanted, mut unmatched)) = wanted {
                awaits_instances = wanted.awaits_instances;
                self.leaving_since.retain(|key, _| wanted.leaving.contains(key));
                for key in &wanted.leaving {
                    self.leaving_since.entry(key.clone()).or_insert_with(Instant::now);
                }
                self.reconcile(wanted, cluster.pod_faults().collect()).await;
                unmatched.retain(|agent| self.host.wall().0.saturating_sub(agent.announced_ms) >= UNMATCHED_MS_MAX);
                forget(self.registry, unmatched).await;
            }
            changed = false;
            compared = Instant::now();
        }
    }

    /// Updates the registry to match `wanted`. Logs new errors, including `pod_faults`, and updates the metrics.
    async fn reconcile(&mut self, wanted: DesiredState, pod_faults: Vec<(String, String)>) {
        // A service is declared before it is configured, and its keys are recorded after that. Both precede its instances.
        let mut undeclared = self.declare(&wanted).await;
        let unconfigured = self.configure(&wanted).await;
        undeclared.extend(self.declare(&wanted).await);

        let InstanceChanges { gone, put } = wanted.changes(&self.registry.state());
        let instances = self.instances;
        let own = self.registry.node_caller();
        // Registrations come first, so that a changed selector never leaves a service without an instance.
        let registered = futures::stream::iter(put).map(|put| async move {
            let address = put.instance.as_ref().map(|it| it.address.clone()).unwrap_or_default();
            let subject = format!("{} at {address}", put.service);
            let done = instances.register_anywhere(put).await;
            if let Ok(instance) = &done {
                tracing::info!(
                    service = instance.service,
                    id = instance.id,
                    address,
                    "registered a Kubernetes endpoint"
                );
            }
            (subject, done.map(drop))
        });
        let registered: Vec<_> = registered.buffer_unordered(CHANGES_MAX).collect().await;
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
        let rejected =
            removed.into_iter().chain(registered).filter_map(|(subject, done)| Some((subject, done.err()?.message)));
        let truncated = wanted.truncated.iter().map(|origin| {
            let problem = format!(
                "a pod has more than the {INSTANCE_METADATA_MAX} entries or {INSTANCE_METADATA_BYTES_MAX} bytes of \
                 instance metadata, so the labels with the longest keys are omitted; remove some labels"
            );
            (format!("the pod labels of {origin}"), problem)
        });
        let mut faults = wanted.faults;
        faults.extend(wanted.warnings);
        faults.extend(undeclared.into_iter().chain(unconfigured).chain(rejected).chain(truncated).chain(pod_faults));
        for (subject, why) in faults.iter().filter(|(subject, why)| self.faults.get(*subject) != Some(why)) {
            tracing::warn!("{subject}, from Kubernetes: {why}");
        }
        self.metrics.instances.set(i64::try_from(wanted.instances.len()).unwrap_or(i64::MAX));
        self.metrics.faults.set(i64::try_from(faults.len() + wanted.unread.len()).unwrap_or(i64::MAX));
        self.faults = faults;
    }

    /// Applies the settings of annotations. Returns the errors by service.
    async fn configure(&self, wanted: &DesiredState) -> Vec<(String, String)> {
        let own = &self.registry.node_caller();
        let mut faults = Vec::new();
        for (subject, configuration) in wanted.configurations(&self.registry.state()) {
            let result = match configuration {
                Ok(configure) => {
                    let proposal =
                        self.registry.propose(own, command(Command::ConfigureService(configure)), PROPOSE_TIMEOUT);
                    proposal.await.map_err(|error| error.message)
                }
                Err(fault) => Err(fault),
            };
            match result {
                Ok(_) => tracing::info!("updated {subject} from Kubernetes annotations"),
                Err(fault) => faults.push((subject, fault)),
            }
        }
        faults
    }

    /// Declares the services of existing Kubernetes Services, so that the registry keeps them when their last instance
    /// is removed. Returns the errors by service.
    async fn declare(&self, wanted: &DesiredState) -> Vec<(String, String)> {
        let state = self.registry.state();
        let own = &self.registry.node_caller();
        let results = futures::stream::iter(wanted.declarations(&state)).map(|declare| async move {
            let service = declare.service.clone();
            let result = self.registry.propose(own, command(Command::DeclareService(declare)), PROPOSE_TIMEOUT).await;
            result.err().map(|error| (service, error.message))
        });
        results.buffered(CHANGES_MAX).filter_map(std::future::ready).collect().await
    }
}
