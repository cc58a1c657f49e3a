//! Tells the packet rules which addresses lead into the mesh.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::redirection::Redirection;
use super::{CaptureRules, NodeHosts, RulesState};
use crate::AgentTasks;
use crate::control::Captured;
use crate::gate::Gates;
use crate::services::ServiceDialer;

/// The interval between checks for new rules, and for names that resolve differently.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct RuleKeeper {
    rules: Arc<dyn CaptureRules>,
    services: Arc<ServiceDialer>,
    hosts: Arc<NodeHosts>,
    gates: Arc<Gates>,
    tasks: AgentTasks,
    redirection: Mutex<Redirection>,
    lookup_wanted: Notify,
}

impl RuleKeeper {
    pub(crate) fn start(
        rules: Arc<dyn CaptureRules>,
        services: Arc<ServiceDialer>,
        hosts: Arc<NodeHosts>,
        gates: Arc<Gates>,
        tasks: &AgentTasks,
    ) -> Arc<RuleKeeper> {
        let keeper = Arc::new(RuleKeeper {
            rules,
            services,
            hosts,
            gates,
            tasks: tasks.clone(),
            redirection: Mutex::default(),
            lookup_wanted: Notify::new(),
        });
        // A slow lookup must not delay the addresses that nodes send.
        tasks.spawn_until_released("mesh addresses", keeper.clone().follow_addresses());
        tasks.spawn_until_released("mesh names", keeper.clone().follow_names());
        keeper
    }

    pub(super) fn state(&self) -> RulesState {
        self.rules.state()
    }

    /// Loads new rules without waiting for the next check. Until then they redirect everything.
    pub(super) async fn load_now(&self) {
        if self.state() == RulesState::Unloaded && self.services.control.is_open() {
            self.lookup_wanted.notify_one();
            let mut resolved = self.services.control.resolved.subscribe();
            let _ = timeout(CHECK_INTERVAL, async { resolved.wait_for(Option::is_some).await.is_ok() }).await;
            self.update();
        }
    }

    fn update(&self) {
        let resolved = self.services.control.resolved.borrow();
        let captured = self.services.control.captured.borrow();
        let (Some(resolved), Some(captured)) = (&*resolved, &*captured) else { return };
        let is_remote = |address: &&SocketAddr| !address.ip().is_loopback() && !address.ip().is_unspecified();
        let wanted = resolved.union(&captured.addresses).filter(is_remote).copied().collect();
        self.redirection.lock().update(&*self.rules, &wanted);
    }

    async fn follow_addresses(self: Arc<Self>) {
        let mut captured = self.services.control.captured.subscribe();
        let mut known_down = BTreeSet::new();
        while captured.changed().await.is_ok() {
            self.update();
            let down = captured.borrow().as_ref().map(|captured| captured.down.clone()).unwrap_or_default();
            for address in down.difference(&known_down) {
                self.tasks.spawn_until_released("probe", self.clone().refuse_if_down(*address));
            }
            known_down = down;
        }
    }

    /// The nodes' list has unverified claims, and the aliases of other namespaces.
    async fn refuse_if_down(self: Arc<Self>, address: SocketAddr) {
        let request = self.services.request_to(address).await;
        while self.services.control.lacks_instance(&request).await {
            if !self.services.pause_for_restart(&request).await {
                return self.gates.of_redirected(address).refuse(&request);
            }
        }
    }

    async fn follow_names(self: Arc<Self>) {
        let hash_of = |captured: &Option<Captured>| captured.as_ref().map(|captured| captured.description_hash);
        let ServiceDialer { nodes, control, .. } = &*self.services;
        let mut captured = control.captured.subscribe();
        let mut described = None;
        loop {
            let hash = hash_of(&captured.borrow());
            if self.state() == RulesState::Fixed {
                if control.resolved.send_if_modified(|resolved| resolved.take().is_some()) {
                    tracing::error!("the packet rules are gone, so connections bypass the mesh; install them again");
                }
            } else {
                let mut ttl = NodeHosts::BACKGROUND_TTL;
                if hash != described && control.is_open() && nodes.refresh().await.is_ok() {
                    described = hash;
                    ttl = Duration::ZERO;
                }
                if described.is_some() {
                    let resolved = self.resolve(ttl).await;
                    control.resolved.send_if_modified(|last| last.replace(resolved) != *last);
                    self.update();
                }
            }

            let changed = async { captured.wait_for(|captured| hash_of(captured) != hash).await.is_ok() };
            tokio::select! {
                biased;
                true = changed => {}
                () = self.lookup_wanted.notified() => {}
                () = sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    async fn resolve(&self, ttl: Duration) -> BTreeSet<SocketAddr> {
        let nodes = &self.services.nodes;
        let (aliases, hosts) = tokio::join!(nodes.name_aliases.addresses(&nodes.host), self.hosts.resolve(ttl));
        let mut addresses = BTreeSet::from_iter(aliases);
        for port in nodes.destinations.lock().own_ports.keys().filter_map(|port| u16::try_from(*port).ok()) {
            addresses.extend(hosts.iter().map(|(ip, _)| SocketAddr::new(*ip, port)));
        }
        addresses
    }
}
