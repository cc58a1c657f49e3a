//! Applies Kubernetes' NetworkPolicies to calls. A server sees only nodes, so the network plugin cannot tell its callers apart.
//!
//! Each node reads the policies, pods and namespaces itself, and the caller's node decides. Nothing of this is stored or replicated.

mod calls;
mod classes;
mod denials;
mod follow;
mod inventory;
mod own_ports;
mod pod;
mod rules;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::operate::check::{Finding, Verdict};
use weft_cluster_registry::view::ClusterView;
use weft_host::{Host, Tasks};
use weft_kubernetes_base::api::client;
use weft_mesh::NetworkRules;
use weft_proto::internal::v1::{InstanceRecord, ServiceRecord};
use weft_proto::v1::Error;

use super::Metrics;
use crate::config::KubernetesConfig;
use calls::Call;
use denials::{BYPASSED, REJECTED, RecentDenials};
use follow::WatchStates;
use inventory::{Inventory, Scope};
use own_ports::NodePod;
pub(super) use pod::PodFacts;

/// The topic of the findings in `weft check`.
const TOPIC: &str = "network policies";
/// How long a starting node waits for Kubernetes before it accepts clients.
const START_TIMEOUT: Duration = Duration::from_secs(10);

pub struct NetworkPolicies {
    inventory: RwLock<Inventory>,
    /// Marked as changed when a fact in the inventory changes.
    changes: watch::Sender<()>,
    watches: watch::Sender<WatchStates>,
    denials: Mutex<RecentDenials>,
    own_pod: NodePod,
    metrics: Metrics,
}

impl NetworkPolicies {
    /// Starts to read from Kubernetes.
    ///
    /// # Errors
    /// Fails if this process does not run in a pod.
    pub async fn start(
        config: &KubernetesConfig,
        node_name: &str,
        client_port: u16,
        host: &Arc<dyn Host>,
        tasks: &Tasks,
        view: watch::Receiver<Arc<ClusterView>>,
        metrics: Metrics,
    ) -> anyhow::Result<Arc<NetworkPolicies>> {
        let client = client().await?;
        let namespace = client.default_namespace().to_owned();
        let mut scopes: BTreeSet<Scope> = config.scopes().into_iter().map(|it| it.map(str::to_owned)).collect();
        // The node's own pod shows whether a policy blocks Weft's ports.
        if !config.namespaces.is_empty() {
            scopes.insert(Some(namespace.clone()));
        }

        let policies = Arc::new(NetworkPolicies {
            inventory: RwLock::new(Inventory::new(&scopes)),
            changes: watch::Sender::default(),
            watches: watch::Sender::default(),
            denials: Mutex::default(),
            own_pod: NodePod { namespace, name: node_name.to_owned(), client_port },
            metrics,
        });
        for scope in &scopes {
            policies.follow(&client, scope, tasks);
        }
        tasks.spawn("instance names", policies.clone().resolve_instances(host.clone(), view));
        Ok(policies)
    }

    /// Waits until each watch has had a response, so that a restart fails no call.
    pub async fn wait_for_first_read(&self) {
        let mut watches = self.watches.subscribe();
        let settled = watches.wait_for(|watches| !watches.values().any(follow::WatchState::is_starting));
        if timeout(START_TIMEOUT, settled).await.is_err() {
            tracing::warn!("still reading NetworkPolicies from Kubernetes; calls that depend on them fail until then");
        }
    }

    /// Returns whether an agent should dial a service's open port directly, because only the network plugin knows whether its
    /// policies admit the caller to `instances`. `weft check` then reports the plaintext.
    pub fn leaves_to_plugin<'a>(
        &self,
        caller: &Caller,
        service: &ServiceRecord,
        instances: impl Iterator<Item = &'a InstanceRecord>,
    ) -> bool {
        let calls = instances.map(|instance| Call { caller, service, instance: Some(instance) });
        let Some(reason) = calls::reason_to_bypass(calls, &self.inventory.read()) else { return false };
        self.denials.lock().record(BYPASSED, &reason, Instant::now());
        true
    }

    /// Returns whether the pod with this UID exists, or `None` if this node does not watch its namespace, or cannot now.
    pub fn has_pod(&self, namespace: &str, name: &str, uid: &str) -> Option<bool> {
        self.inventory.read().has_pod(namespace, name, uid)
    }

    /// Returns the findings for `weft check`.
    pub fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        findings.extend(self.watches.borrow().iter().filter_map(|(subject, watch)| watch.finding(subject)));
        findings.extend(own_ports::findings(&self.inventory.read(), &self.own_pod));
        findings.extend(self.denials.lock().findings(Instant::now()));
        if findings.is_empty() {
            let message = "applied to the calls of agents".to_owned();
            findings.push(Finding { about: TOPIC, verdict: Verdict::Ok, message, remedy: String::new() });
        }
        findings
    }
}

impl NetworkRules for NetworkPolicies {
    fn covers(&self, caller: &Caller) -> bool {
        calls::covers(caller)
    }

    fn check(&self, caller: &Caller, service: &ServiceRecord, instance: Option<&InstanceRecord>) -> Result<(), Error> {
        Call { caller, service, instance }.check(&self.inventory.read()).map_err(|denial| denial.error)
    }

    fn record_denial(&self, denial: &Error) {
        self.metrics.policy_denials.inc();
        self.denials.lock().record(REJECTED, &denial.message, Instant::now());
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }
}
