//! Keeps the inventory up to date with Kubernetes, and with the DNS names of instances.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use kube::api::ObjectMeta;
use kube::{Api, Client};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use weft_cluster_registry::operate::check::{Finding, Verdict};
use weft_cluster_registry::view::ClusterView;
use weft_host::instants::interval;
use weft_host::{Host, Tasks};
use weft_kubernetes_base::api::{ApiError, Event};

use super::inventory::{Effect, Inventory, Scope};
use super::{NetworkPolicies, TOPIC};
use crate::objects::{self, Changes, Namespace};

/// Interval between reads of a single namespace. A Role can allow reading its own namespace, but not watching it.
const NAMESPACE_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between lookups of an instance's host name.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(5);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of concurrent lookups.
const LOOKUPS_MAX: usize = 16;

/// The state of the watches, by a description such as "pods of namespace shop".
pub(super) type WatchStates = BTreeMap<String, WatchState>;

#[derive(Clone, Default, PartialEq)]
pub(super) struct WatchState {
    is_listed: bool,
    /// The error of the last request.
    error: Option<ApiError>,
}

impl WatchState {
    /// Returns whether the first request is still running.
    pub(super) fn is_starting(&self) -> bool {
        !self.is_listed && self.error.is_none()
    }

    pub(super) fn finding(&self, subject: &str) -> Option<Finding> {
        let (verdict, problem) = match (self.is_listed, &self.error) {
            (true, None) => return None,
            (true, Some(error)) => (Verdict::Warn, format!("uses the last known {subject}: {error}")),
            (false, None) => {
                (Verdict::Warn, format!("is still reading the {subject}, and rejects calls that depend on them"))
            }
            (false, Some(error)) => {
                (Verdict::Bad, format!("cannot read the {subject}, and rejects calls that depend on them: {error}"))
            }
        };
        Some(Finding {
            about: TOPIC,
            verdict,
            message: format!("this node {problem}"),
            remedy:
                "let the nodes reach the Kubernetes API, and get, list and watch networkpolicies, pods and namespaces"
                    .to_owned(),
        })
    }
}

impl NetworkPolicies {
    /// Starts the watches of one scope. They run for the node's lifetime.
    pub(super) fn follow(self: &Arc<Self>, client: &Client, scope: &Scope, tasks: &Tasks) {
        let namespaces = match scope {
            Some(name) => poll_namespace(Api::all(client.clone()), name.clone()),
            None => objects::watch_namespaces(),
        };
        self.spawn_watch(tasks, scope, "namespaces", namespaces, Inventory::apply_namespaces);
        self.spawn_watch(tasks, scope, "pods", objects::watch_pods(scope.as_deref()), Inventory::apply_pods);
        self.spawn_watch(
            tasks,
            scope,
            "networkpolicies",
            objects::watch_policies(scope.as_deref()),
            Inventory::apply_policies,
        );
    }

    fn spawn_watch<K: Send + 'static>(
        self: &Arc<Self>,
        tasks: &Tasks,
        scope: &Scope,
        plural: &str,
        mut events: Changes<K>,
        apply: fn(&mut Inventory, &Scope, Event<K>) -> Effect,
    ) {
        let subject = match scope {
            Some(namespace) => format!("{plural} ({namespace})"),
            None => plural.to_owned(),
        };
        let mut state = WatchState::default();
        self.publish(&subject, &state);

        let policies = self.clone();
        let scope = scope.clone();
        tasks.spawn("Kubernetes watch", async move {
            while let Some(event) = events.next().await {
                state.is_listed |= matches!(event, Event::Listed(_));
                state.error = None;
                if let Event::Failed(error) = &event {
                    policies.metrics.errors.inc();
                    tracing::warn!(%error, "cannot read the {subject}, which NetworkPolicies depend on; see `weft check`");
                    state.error = Some(error.clone());
                }

                let effect = apply(&mut policies.inventory.write(), &scope, event);
                if effect == Effect::Changed {
                    policies.changes.send_replace(());
                }
                policies.publish(&subject, &state);
            }
        });
    }

    fn publish(&self, subject: &str, state: &WatchState) {
        self.watches.send_if_modified(|watches| {
            if watches.get(subject) == Some(state) {
                return false;
            }
            watches.insert(subject.to_owned(), state.clone());
            let failing = watches.values().filter(|watch| watch.error.is_some()).count();
            self.metrics.policy_watches_failing.set(i64::try_from(failing).unwrap_or(i64::MAX));
            true
        });
    }

    /// Resolves the host names of instances, because rules select addresses. Runs for the node's lifetime.
    pub(super) async fn resolve_instances(
        self: Arc<Self>,
        host: Arc<dyn Host>,
        mut view: watch::Receiver<Arc<ClusterView>>,
    ) {
        let mut ticks = interval(RESOLVE_INTERVAL);
        let mut names = BTreeSet::new();
        loop {
            let is_due = tokio::select! {
                biased;
                _ = ticks.tick() => true,
                Ok(()) = view.changed() => false,
            };
            let current = named_addresses(&view.borrow());
            if current == names && !is_due {
                continue;
            }
            names = current;

            let lookups = futures::stream::iter(names.clone()).map(|name| resolve(host.clone(), name));
            let found: Vec<_> = lookups.buffer_unordered(LOOKUPS_MAX).collect().await;
            // A failed lookup keeps the last result, as the connections to the instance do.
            let resolved = &mut self.inventory.write().resolved;
            resolved.retain(|name, _| names.contains(name));
            resolved.extend(found.into_iter().flatten());
        }
    }
}

fn named_addresses(view: &ClusterView) -> BTreeSet<String> {
    let addresses = view.registry.instances().map(|instance| &instance.address);
    addresses.filter(|address| address.parse::<SocketAddr>().is_err()).cloned().collect()
}

async fn resolve(host: Arc<dyn Host>, name: String) -> Option<(String, Vec<IpAddr>)> {
    let addresses = timeout(RESOLVE_TIMEOUT, host.resolve(&name)).await.ok()?.ok()?;
    (!addresses.is_empty()).then(|| (name, addresses.iter().map(SocketAddr::ip).collect()))
}

/// Returns a list of the one namespace whenever its labels or its readability change.
fn poll_namespace(api: Api<Namespace>, name: String) -> Changes<ObjectMeta> {
    let polls = futures::stream::unfold((api, name, Duration::ZERO), |(api, name, pause)| async move {
        sleep(pause).await;
        Some((api.get_opt(&name).await, (api, name, NAMESPACE_INTERVAL)))
    });
    let mut last_labels = None;
    let changes = polls.filter_map(move |result| {
        let labels = result.as_ref().ok().map(|found| found.as_ref().map(|it| it.metadata.labels.clone()));
        let is_repeated = std::mem::replace(&mut last_labels, labels.clone()) == labels;
        std::future::ready(match result {
            Ok(_) if is_repeated => None,
            Ok(found) => Some(Event::Listed(found.into_iter().map(|it| it.metadata).collect())),
            Err(error) => Some(Event::Failed(error.into())),
        })
    });
    changes.boxed()
}
