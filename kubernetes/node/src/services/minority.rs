//! Service discovery on a node without a majority.
//!
//! Kubernetes already agrees on endpoints, so the node applies the changes that a leader would propose to a private copy of its registry.
//! Only the tables of its agents are derived from that copy (ADR 055).

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::registry::State;
use weft_declarative::rehearse;
use weft_proto::internal::v1::RemoveInstance;
use weft_proto::internal::v1::registry_command::Command;

use super::desired::{DesiredState, InstanceChanges};
use super::tenancy::Tenancy;
use super::watch::ClusterWatch;
use super::{Announcements, BATCH_INTERVAL, CHANGES_MAX};
use crate::Metrics;

/// The time in which a new leader's own discovery catches up. Agents would otherwise return to pods that are gone.
const HANDOVER_TIME: Duration = Duration::from_secs(30);
/// A new service is declared, gets its instances, and then its aliases. What it replaces goes last.
const ROUNDS: usize = 3;

impl Announcements {
    /// Publishes the private copy while there is one. Never returns.
    pub async fn discover_without_majority(self, copies: watch::Sender<Option<Arc<State>>>) {
        let mut views = self.registry.view();
        while views.wait_for(|view| view.health.is_isolated).await.is_ok() {
            tokio::select! {
                biased;
                () = self.hand_over() => {}
                () = self.follow_cluster(&copies) => {}
            }
            copies.send_replace(None);
            self.uncommitted.send_modify(|agents| agents.clear());
        }
    }

    /// Resolves once the node has had a majority for [`HANDOVER_TIME`].
    async fn hand_over(&self) {
        let mut views = self.registry.view();
        while views.wait_for(|view| !view.health.is_isolated).await.is_ok() {
            let agents = self.uncommitted.borrow().clone().into_values();
            // An agent repeats an announcement that fails here.
            futures::stream::iter(agents)
                .for_each_concurrent(CHANGES_MAX, async |agent| drop(self.commit(agent).await))
                .await;
            let isolated_again = async { views.wait_for(|view| view.health.is_isolated).await.is_ok() };
            if timeout(HANDOVER_TIME, isolated_again).await.is_err() {
                return;
            }
        }
    }

    async fn follow_cluster(&self, copies: &watch::Sender<Option<Arc<State>>>) {
        let mut cluster = ClusterWatch::watch(&self.discovery, true, &Metrics::default());
        let mut states = self.registry.states();
        let mut uncommitted = self.uncommitted.subscribe();
        loop {
            tokio::select! {
                biased;
                () = cluster.changed() => {}
                Ok(()) = states.changed() => {}
                Ok(()) = uncommitted.changed() => {}
            }
            let batching = async {
                loop {
                    cluster.changed().await;
                }
            };
            tokio::select! {
                biased;
                () = sleep(BATCH_INTERVAL) => {}
                () = batching => {}
            }
            copies.send_replace(self.private_copy(&cluster).map(Arc::new));
        }
    }

    fn private_copy(&self, cluster: &ClusterWatch) -> Option<State> {
        let mut state = State::clone(&self.registry.state());
        for agent in self.uncommitted.borrow().values() {
            apply(&mut state, Command::AnnounceAgent(agent.clone()));
        }
        for _ in 0..ROUNDS {
            let tenancy = Tenancy { registered: &state, mapping: self.discovery.namespace_mapping };
            let (wanted, _) = cluster.wanted(tenancy, &|_| Duration::ZERO)?;
            reconcile(&mut state, &wanted, self.registry.view().borrow().me);
        }
        Some(state)
    }
}

/// The kubelet's probes stand for the health checks, which need the registry.
fn reconcile(state: &mut State, wanted: &DesiredState, home: NodeId) {
    for declaration in wanted.declarations(state) {
        apply(state, Command::DeclareService(declaration));
    }
    for configuration in wanted.configurations(state).into_iter().filter_map(|(_, result)| result.ok()) {
        apply(state, Command::ConfigureService(configuration));
    }
    let InstanceChanges { gone, put } = wanted.changes(state);
    for mut put in put {
        let instance = put.instance.get_or_insert_default();
        instance.home = home.0;
        instance.healthy = true;
        apply(state, Command::PutInstance(put));
    }
    for id in gone {
        apply(state, Command::RemoveInstance(RemoveInstance { id: id.0, ..RemoveInstance::default() }));
    }
}

fn apply(state: &mut State, command: Command) {
    if let Err(error) = rehearse(state, command) {
        tracing::debug!(error = error.message, "cannot apply a change from Kubernetes without a majority");
    }
}
