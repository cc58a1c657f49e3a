//! Tells the packet rules which addresses lead into the mesh, and which of those to refuse.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, timeout};
use weft_cluster_agent::NodeLink;
use weft_host::Tasks;
use weft_tunnel::TunnelRequest;

use super::redirection::Redirection;
use super::{CaptureRules, NodeHosts, RulesState, RulesUpdate};
use crate::bypasses::MeshAddresses;
use crate::control::Captured;
use crate::direct::Path;
use crate::services::ServiceDialer;

/// The interval between checks for new rules, and for names that resolve differently.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of addresses that are refused at one time.
const REFUSED_MAX: usize = 256;
/// The interval at which a node is asked whether a refused address works again. It grows with the age of the refusal.
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(250);
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The rules forget a refusal after a few seconds.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
/// The most refused connections that nodes count per second. A client that reconnects in a loop would otherwise overload them.
const COUNTED_PER_SECOND: usize = 16;

pub(crate) struct RuleKeeper {
    rules: Box<dyn CaptureRules>,
    services: Arc<ServiceDialer>,
    hosts: Arc<NodeHosts>,
    mesh_addresses: Arc<MeshAddresses>,
    tasks: Tasks,
    redirection: Mutex<Redirection>,
    lookup_wanted: Notify,
    /// The refused addresses, each with the request that reaches it.
    refused: Mutex<BTreeMap<SocketAddr, TunnelRequest>>,
    counting: Arc<Semaphore>,
}

/// Ends a refusal when it is dropped, also if the agent stops.
struct Refusal<'a> {
    keeper: &'a RuleKeeper,
    address: SocketAddr,
}

impl Drop for Refusal<'_> {
    fn drop(&mut self) {
        // Otherwise the refusal expires by itself.
        let _ = self.keeper.rules.update(RulesUpdate::Admit(self.address));
        self.keeper.refused.lock().remove(&self.address);
    }
}

impl RuleKeeper {
    pub(crate) fn start(
        rules: Box<dyn CaptureRules>,
        services: Arc<ServiceDialer>,
        hosts: Arc<NodeHosts>,
        mesh_addresses: Arc<MeshAddresses>,
        tasks: &Tasks,
    ) -> Arc<RuleKeeper> {
        let keeper = Arc::new(RuleKeeper {
            rules,
            services,
            hosts,
            mesh_addresses,
            tasks: tasks.clone(),
            redirection: Mutex::default(),
            lookup_wanted: Notify::new(),
            refused: Mutex::default(),
            counting: Arc::new(Semaphore::new(COUNTED_PER_SECOND)),
        });
        // A slow lookup must not delay the addresses that nodes send.
        tasks.spawn("mesh addresses", keeper.clone().follow_addresses());
        tasks.spawn("mesh names", keeper.clone().follow_names());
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
                self.tasks.spawn("probe", self.clone().refuse_if_down(*address));
            }
            known_down = down;
        }
    }

    /// The nodes' list has unverified claims, and the aliases of other namespaces.
    async fn refuse_if_down(self: Arc<Self>, address: SocketAddr) {
        let request = self.services.request_to(address).await;
        while self.services.control.lacks_instance(&request).await {
            if !self.services.pause_for_restart(&request).await {
                return self.refuse(address, request);
            }
        }
    }

    /// Follows a failed connection, and refuses its address if the next one would fail too.
    pub(super) async fn refuse_if_failing(self: &Arc<Self>, address: SocketAddr, request: TunnelRequest) {
        if self.services.would_fail(&request).await {
            self.refuse(address, request);
        }
    }

    /// Follows a connection that no node could relay. A load balancer's health checks would otherwise keep passing for a lost host.
    pub(super) fn refuse_if_silent(self: &Arc<Self>, address: SocketAddr, request: TunnelRequest) {
        let keeper = self.clone();
        self.tasks.spawn("probe", async move {
            if keeper.services.is_silent(&request, &[Path::Direct]).await {
                keeper.refuse(address, request);
            }
        });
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

    /// Refuses an address until a connection to it can succeed. After a refusal, clients keep their data and try their next server.
    /// After a reset they do not, and one that only writes does not even notice it.
    pub(super) fn refuse(self: &Arc<Self>, address: SocketAddr, request: TunnelRequest) {
        let mut refused = self.refused.lock();
        if refused.len() >= REFUSED_MAX || refused.contains_key(&address) || self.state() == RulesState::Fixed {
            return;
        }
        if self.rules.update(RulesUpdate::Refuse(address)).is_ok() {
            refused.insert(address, request.clone());
            self.tasks.spawn("refusal", self.clone().keep_refusal(address, request));
        }
    }

    async fn keep_refusal(self: Arc<Self>, address: SocketAddr, request: TunnelRequest) {
        let _in_mesh = self.mesh_addresses.track(address);
        let _refusal = Refusal { keeper: &self, address };
        let renewals = async {
            while self.rules.update(RulesUpdate::Refuse(address)).is_ok() {
                sleep(RENEWAL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = self.await_recovery(address, &request) => {}
            () = renewals => {}
        }
    }

    async fn await_recovery(&self, address: SocketAddr, request: &TunnelRequest) {
        let control = &self.services.control;
        let mut captured = control.captured.subscribe();
        let started_at = Instant::now();
        loop {
            // A new control connection, or a change of the addresses that are down, ends the wait.
            let interval = (started_at.elapsed() / 40).clamp(PROBE_INTERVAL_MIN, PROBE_INTERVAL_MAX);
            let _ = timeout(interval, captured.changed()).await;
            let is_listed = control.captured.borrow().as_ref().is_some_and(|it| it.down.contains(&address));
            let is_down = is_listed && control.link() == NodeLink::Current;
            if !is_down && !self.services.would_fail(request).await {
                return;
            }
        }
    }

    /// Has a node count a connection that the rules have refused. The kernel reports its port as 0 if the socket was blocking.
    pub(crate) fn count_refusal(&self, remote: SocketAddr) {
        let is_meant =
            |address: &SocketAddr| address.ip() == remote.ip() && [0, address.port()].contains(&remote.port());
        let request = self.refused.lock().iter().find(|(address, _)| is_meant(address)).map(|(_, it)| it.clone());
        if let Some(request) = request
            && let Ok(permit) = self.counting.clone().try_acquire_owned()
        {
            let control = self.services.control.clone();
            self.tasks.spawn("refused connection", async move {
                drop(control.open(&request).await);
                sleep(Duration::from_secs(1)).await;
                drop(permit);
            });
        }
    }
}
