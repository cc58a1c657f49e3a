//! Registers annotated Kubernetes Services as Weft services. The current registry leader watches the Services and their endpoints,
//! and updates instances and service settings as they change.

mod labels;
mod offer;
mod settings;
mod wanted;
mod watch;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use tokio::time::Instant;
use weft_cluster_registry::registry::limits::{INSTANCE_METADATA_BYTES_MAX, INSTANCE_METADATA_MAX};
use weft_cluster_registry::registry::{DECLARED_SERVICES, command};
use weft_control::instances::InstanceManager;
use weft_host::instants::interval;
use weft_proto::internal::v1::registry_command::Command;
use weft_registry::RegistryHandle;

use super::Metrics;
use crate::config::KubernetesConfig;
use wanted::{Changes, Wanted};
use watch::Cluster;

/// What has changed is looked at so often, together.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// All is compared again so often: an instance may have been deregistered by hand, or a change refused.
const COMPARE_EVERY: Duration = Duration::from_secs(2);
/// Between two looks whether this node leads the registry, and two tries to speak to Kubernetes' API at all.
const AGAIN_AFTER: Duration = Duration::from_secs(1);
/// Instances that are registered or deregistered at a time.
const CHANGES_MAX: usize = 32;
/// How long a declaration or a change of settings may take to commit.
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
                    let cluster = Cluster::watch(&client, &config, &metrics);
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
        let mut changed = true;
        let mut compared = Instant::now();
        while self.registry.acting() {
            tokio::select! {
                Some(()) = cluster.changes.next() => changed = true,
                _ = look.tick() => if changed || compared.elapsed() >= COMPARE_EVERY {
                    if let Some(wanted) = cluster.wanted() {
                        self.compare(wanted, cluster.pod_faults().collect()).await;
                    }
                    (changed, compared) = (false, Instant::now());
                },
            }
        }
    }

    /// Updates the registry to match `wanted`, and reports what prevents that, together with `pod_faults`.
    async fn compare(&mut self, wanted: Wanted, pod_faults: Vec<(String, String)>) {
        // A service is declared before it is configured, and its keys are recorded after that. Both precede its instances.
        let mut undeclared = self.declare(&wanted).await;
        let unconfigured = self.configure(&wanted).await;
        undeclared.extend(self.declare(&wanted).await);

        let Changes { gone, put } = wanted.changes(&self.registry.state());
        let instances = self.instances;
        let own = self.registry.own();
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
        let truncated = wanted.truncated.iter().map(|origin| {
            let problem = format!(
                "a pod has more than the {INSTANCE_METADATA_MAX} entries or {INSTANCE_METADATA_BYTES_MAX} bytes of \
                 instance metadata, so the labels with the longest keys are omitted; remove some labels"
            );
            (format!("the pod labels of {origin}"), problem)
        });
        let mut faults = wanted.faults;
        faults.extend(undeclared.into_iter().chain(unconfigured).chain(refused).chain(truncated).chain(pod_faults));
        for (what, why) in faults.iter().filter(|(what, why)| self.faults.get(*what) != Some(why)) {
            tracing::warn!("{what}, from Kubernetes: {why}");
        }
        self.metrics.instances.set(i64::try_from(wanted.instances.len()).unwrap_or(i64::MAX));
        self.metrics.faults.set(i64::try_from(faults.len() + wanted.unread.len()).unwrap_or(i64::MAX));
        self.faults = faults;
    }

    /// Applies the settings of annotations. Returns the errors by service.
    async fn configure(&self, wanted: &Wanted) -> Vec<(String, String)> {
        let own = &self.registry.own();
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
