//! Derives what all agents of this node follow from its view, once for all of them, and only while one is connected.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, watch};
use weft_cluster_agent::{Directory, is_behind, version_of};
use weft_cluster_base::SERVING_LEVEL_MIN;
use weft_cluster_registry::registry::State;
use weft_cluster_registry::view::ClusterView;
use weft_host::Tasks;
use weft_kubernetes_node::NetworkPolicies;
use weft_listener::CapturedAddresses;
use weft_mesh::NetworkRules;
use weft_tunnel::messages::TableVersion;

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
    pub(super) version: TableVersion,
    pub(super) is_isolated: bool,
}

/// What the feed is derived from.
pub(super) struct FeedInputs {
    pub(super) views: watch::Receiver<Arc<ClusterView>>,
    /// Without a majority, the registry with the changes from Kubernetes.
    pub(super) private_copies: watch::Receiver<Option<Arc<State>>>,
    pub(super) policies: Option<Arc<NetworkPolicies>>,
}

#[derive(Clone, Default)]
pub(super) struct AgentFeed {
    captured: watch::Sender<Option<CapturedAddresses>>,
    tables: watch::Sender<Option<TableSource>>,
    subscribed: Arc<Notify>,
    was_current: Arc<AtomicBool>,
}

impl AgentFeed {
    /// Starts the task that follows the inputs until the node stops.
    pub(super) fn start(inputs: FeedInputs, tasks: &Tasks) -> AgentFeed {
        let feed = AgentFeed::default();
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

    /// Returns whether a node without a majority may serve an agent whose table has `version`. One that has restarted alone may have
    /// been down for any time.
    pub(super) fn has_last_known_rules(&self, view: &ClusterView, version: TableVersion) -> bool {
        self.was_current.load(Ordering::Relaxed)
            && !view.is_registry_stale()
            && !is_behind(version_of(&view.registry), version)
    }

    async fn follow(self, FeedInputs { mut views, mut private_copies, policies }: FeedInputs) {
        let has_caught_up = |view: &Arc<ClusterView>| view.report_of(view.me).is_some() && is_current(view);
        let mut watched = views.clone();
        let catching_up = async {
            self.was_current.store(watched.wait_for(has_caught_up).await.is_ok(), Ordering::Relaxed);
            pending().await
        };
        let mut policy_changes = policies.as_ref().map_or_else(|| watch::channel(()).1, |policies| policies.changes());
        let following = async {
            loop {
                if self.captured.is_closed() && self.tables.is_closed() {
                    self.captured.send_replace(None);
                    self.tables.send_replace(None);
                    self.subscribed.notified().await;
                }
                let view = views.borrow_and_update().clone();
                policy_changes.mark_unchanged();
                let private_copy = private_copies.borrow_and_update().clone();
                self.publish(&view, private_copy, policies.as_deref());

                tokio::time::sleep(PAUSE).await;
                let changed = async { views.wait_for(|next| differs(&view, next)).await.is_ok() };
                tokio::select! {
                    biased;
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

    fn publish(&self, view: &Arc<ClusterView>, private_copy: Option<Arc<State>>, policies: Option<&NetworkPolicies>) {
        let (version, is_isolated) = (version_of(&view.registry), !is_current(view));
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
        self.tables.send_replace(Some(TableSource { directory: Arc::new(directory), version, is_isolated }));
    }
}

/// Returns whether the tables of two views can differ. Most views change only leaders and health reports.
fn differs(old: &ClusterView, new: &ClusterView) -> bool {
    !Arc::ptr_eq(&old.registry, &new.registry)
        || old.enforces_access != new.enforces_access
        || is_current(old) != is_current(new)
        || old.registry.next_token_expiry(old.as_of).is_some_and(|expiry| expiry <= new.as_of)
}
