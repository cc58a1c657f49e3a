//! Derives what all agents of this node follow from its view, once for all of them, and only while one is connected.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use weft_cluster_agent::{Directory, Evidence, RulesVersion, version_of};
use weft_cluster_base::SERVING_LEVEL_MIN;
use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::registry::State;
use weft_cluster_registry::view::{ClusterView, MemberState};
use weft_host::Tasks;
use weft_kubernetes_node::NetworkPolicies;
use weft_listener::CapturedAddresses;
use weft_mesh::NetworkRules;
use weft_proto::internal::v1::NodeRecord;
use weft_tunnel::messages::{TableChange, TableVersion};

use super::captured_addresses;

/// The pause after each computation, which batches the changes of a rollout.
const PAUSE: Duration = Duration::from_millis(50);

/// Returns whether a view is recent enough to end connections by.
pub(super) fn is_current(view: &ClusterView) -> bool {
    !view.is_starting() && !view.is_registry_stale() && view.registry.level() >= SERVING_LEVEL_MIN
}

/// The source of all tables at one time.
#[derive(Clone)]
pub(super) struct TableSource {
    pub(super) directory: Arc<Directory>,
    /// The fields of each change that describe the node.
    pub(super) state: TableChange,
}

/// What the feed is derived from.
pub(super) struct FeedInputs {
    pub(super) views: watch::Receiver<Arc<ClusterView>>,
    /// Without a majority, the registry with the changes from Kubernetes.
    pub(super) private_copies: watch::Receiver<Option<Arc<State>>>,
    pub(super) policies: Option<Arc<NetworkPolicies>>,
}

#[derive(Clone)]
pub(super) struct AgentFeed {
    captured: watch::Sender<Option<CapturedAddresses>>,
    tables: watch::Sender<Option<TableSource>>,
    subscribed: Arc<Notify>,
    evidence: Arc<Mutex<Evidence>>,
    private_copies: watch::Receiver<Option<Arc<State>>>,
}

impl AgentFeed {
    /// Starts the task that follows the inputs until the node stops.
    pub(super) fn start(inputs: FeedInputs, tasks: &Tasks) -> AgentFeed {
        let feed = AgentFeed {
            captured: watch::Sender::default(),
            tables: watch::Sender::default(),
            subscribed: Arc::default(),
            evidence: Arc::default(),
            private_copies: inputs.private_copies.clone(),
        };
        tasks.spawn("agent feed", feed.clone().follow(inputs));
        feed
    }

    pub(super) fn captured(&self) -> watch::Receiver<Option<CapturedAddresses>> {
        self.subscribe(&self.captured)
    }

    pub(super) fn tables(&self) -> watch::Receiver<Option<TableSource>> {
        self.subscribe(&self.tables)
    }

    fn subscribe<T>(&self, sender: &watch::Sender<T>) -> watch::Receiver<T> {
        let receiver = sender.subscribe();
        self.subscribed.notify_one();
        receiver
    }

    /// Returns whether a node without a majority may serve an agent whose table has `version`.
    pub(super) fn has_last_known_rules(&self, view: &ClusterView, version: TableVersion) -> bool {
        let follows_kubernetes = self.private_copies.borrow().is_some();
        let evidence = &mut *self.evidence.lock();
        let was_refuted = *evidence == Evidence::Refuted;
        let own = version_of(&view.registry);
        let admits = !view.is_registry_stale() && evidence.admits(own, version, follows_kubernetes);
        if *evidence == Evidence::Refuted && !was_refuted {
            tracing::warn!(
                own = own.index,
                agent = version.index,
                "this node has missed changes that an agent knows, so it serves no agents; start another node"
            );
        }
        admits
    }

    /// Records the version of the table with which an authenticated agent has arrived.
    pub(super) fn witness(&self, view: &ClusterView, version: TableVersion) {
        self.evidence.lock().witness(version_of(&view.registry), version);
    }

    async fn follow(self, FeedInputs { mut views, mut private_copies, policies }: FeedInputs) {
        let has_caught_up = |view: &Arc<ClusterView>| view.report_of(view.me).is_some() && is_current(view);
        let mut watched = views.clone();
        let catching_up = async {
            if watched.wait_for(has_caught_up).await.is_ok() {
                *self.evidence.lock() = Evidence::WasCurrent;
            }
            pending().await
        };
        let mut policy_changes = policies.as_ref().map_or_else(|| watch::channel(()).1, |policies| policies.changes());
        let following = async {
            let mut versions = RulesVersion::default();
            loop {
                let view = views.borrow_and_update().clone();
                let version = versions.advance(&view.registry);
                policy_changes.mark_unchanged();
                let private_copy = private_copies.borrow_and_update().clone();
                let is_idle = self.captured.is_closed() && self.tables.is_closed();
                if is_idle {
                    self.captured.send_replace(None);
                    self.tables.send_replace(None);
                } else {
                    self.publish(&view, version, private_copy, policies.as_deref());
                }

                if !is_idle {
                    tokio::time::sleep(PAUSE).await;
                }
                let changed = async { views.wait_for(|next| differs(&view, next)).await.is_ok() };
                tokio::select! {
                    biased;
                    () = self.subscribed.notified(), if is_idle => {}
                    is_running = changed => if !is_running { return },
                    Ok(()) = private_copies.changed() => {}
                    Ok(()) = policy_changes.changed() => {}
                }
            }
        };
        tokio::select! {
            biased;
            () = catching_up => {}
            () = following => {}
        }
    }

    fn publish(
        &self,
        view: &Arc<ClusterView>,
        version: TableVersion,
        private_copy: Option<Arc<State>>,
        policies: Option<&NetworkPolicies>,
    ) {
        let state = TableChange {
            version: Some(version),
            applied: Some(version_of(&view.registry)),
            is_isolated: !is_current(view),
            unreachable_nodes: unreachable_nodes(view)
                .map(|node| (node.name.clone(), node.client_address.clone()))
                .collect(),
            ..TableChange::default()
        };
        let view = private_copy
            .map_or_else(|| view.clone(), |registry| Arc::new(ClusterView { registry, ..(**view).clone() }));
        let captured = Some(captured_addresses::compute(&view));
        if *self.captured.borrow() != captured {
            self.captured.send_replace(captured);
        }

        let previous = self.tables.borrow().as_ref().map(|source| source.directory.clone());
        let fingerprint =
            |ca_pem: &str| weft_tls::self_issued::fingerprint(ca_pem).map(|it| Bytes::copy_from_slice(&it));
        let directory = Directory::new(view, policies.map(NetworkPolicies::classes), fingerprint, previous.as_deref());
        self.tables.send_replace(Some(TableSource { directory: Arc::new(directory), state }));
    }
}

/// A node that is stopping finishes its last calls.
fn unreachable_nodes(view: &ClusterView) -> impl Iterator<Item = &NodeRecord> {
    let has_left = |id| view.members.get(&id).is_some_and(|member| member.state == MemberState::Left);
    let is_unreachable = move |id| !view.usable(id) && !view.is_stopping(id) && !has_left(id);
    view.registry.nodes().filter(move |node| is_unreachable(NodeId(node.id)))
}

/// Returns whether the tables of two views can differ. Most views change only leaders and health reports.
fn differs(old: &ClusterView, new: &ClusterView) -> bool {
    !Arc::ptr_eq(&old.registry, &new.registry)
        || old.enforces_access != new.enforces_access
        || is_current(old) != is_current(new)
        || unreachable_nodes(old).ne(unreachable_nodes(new))
        || old.registry.next_token_expiry(old.as_of).is_some_and(|expiry| expiry <= new.as_of)
}
