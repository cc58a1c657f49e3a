//! Service instances: registration, leases, health checks, and moving them to a new home node when theirs dies.

mod check;
mod checker;
mod config;
mod configured;
mod leases;
mod metrics;
mod reclaim;
mod revoked;
mod thrift;
mod urgent;
mod watch;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::Instant;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{InstanceId, NodeId};
use weft_cluster_registry::registry;
use weft_cluster_registry::registry::names::THRIFT;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::home;
use weft_host::{BoxFuture, Host, Tasks};
use weft_link::Links;
use weft_net::endpoint::Dialer;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{InstanceRecord, PutInstance, RehomeInstances, Rehomed, RemoveInstance};
use weft_proto::v1::{self, ErrorCode};
use weft_registry::RegistryHandle;

pub use config::InstancesConfig;
pub use metrics::InstanceMetrics;

use checker::HealthChecker;
use watch::{InstanceMonitor, MonitorMessage};

/// Timeout for registering or deregistering an instance, including registry failovers.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for resolving an instance's host name at registration.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for moving the instances of one home node to others.
const REHOME_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay after a failed attempt to move instances.
const REHOME_PAUSE: Duration = Duration::from_millis(500);
/// Maximum number of instances that one registry command moves.
const REHOMED_MAX: usize = 1_000;
/// Capacity of the monitor task's queue of renewals and check results.
const MESSAGES_MAX: usize = 1_024;

/// Manages service instances on this node. Cheap to clone.
#[derive(Clone)]
pub struct InstanceManager {
    inner: Arc<Inner>,
}

struct Inner {
    host: Arc<dyn Host>,
    tasks: Tasks,
    registry: RegistryHandle,
    links: Links,
    dialer: Dialer,
    checker: HealthChecker,
    me: NodeId,
    listeners: Vec<SocketAddr>,
    config: InstancesConfig,
    metrics: InstanceMetrics,
    messages: mpsc::Sender<MonitorMessage>,
    registrations: Semaphore,
    urgent_checks: Mutex<BTreeSet<InstanceId>>,
    urgent_check_requested: Notify,
    /// The instances whose home nodes were just asked for a check.
    reported: Mutex<BTreeSet<InstanceId>>,
    leaving: AtomicBool,
}

impl Inner {
    /// Checks a registered instance.
    async fn check(&self, record: &InstanceRecord) -> Result<(), home::CheckFailure> {
        self.checker.check(&self.dialer, &self.registry.state(), record, &[]).await
    }

    fn take_urgent_checks(&self) -> BTreeSet<InstanceId> {
        std::mem::take(&mut *self.urgent_checks.lock())
    }
}

impl InstanceManager {
    /// Starts health-checking the instances whose home is this node. While this node leads the registry, it also moves
    /// instances away from dead home nodes.
    ///
    /// `listeners` are this node's own addresses, which cannot be registered as instances.
    pub fn start(
        host: Arc<dyn Host>,
        tasks: Tasks,
        registry: RegistryHandle,
        links: Links,
        dialer: Dialer,
        listeners: Vec<SocketAddr>,
        config: InstancesConfig,
    ) -> InstanceManager {
        let (messages, inbox) = mpsc::channel(MESSAGES_MAX);
        let inner = Inner {
            host,
            tasks: tasks.clone(),
            registry,
            me: links.me().id,
            links,
            dialer,
            checker: HealthChecker::default(),
            listeners,
            registrations: Semaphore::new(config.registrations_max as usize),
            config,
            metrics: InstanceMetrics::default(),
            messages,
            urgent_checks: Mutex::default(),
            urgent_check_requested: Notify::new(),
            reported: Mutex::default(),
            leaving: AtomicBool::new(false),
        };
        let instances = InstanceManager { inner: Arc::new(inner) };
        tasks.spawn_vital("instances", InstanceMonitor::new(instances.clone()).run(inbox));
        tasks.spawn("reclaim instances", reclaim::run(instances.clone()));
        tasks.spawn("revoked instances", revoked::run(instances.clone()));
        instances
    }

    /// Registers a configured instance in the background once the registry is available. `tls_ca` is its CA's PEM file, or
    /// empty.
    pub fn register_at_start(&self, put: PutInstance, tls_ca: PathBuf) {
        self.inner.tasks.spawn("configured instance", configured::register(self.clone(), put, tls_ca));
    }

    /// Returns the metrics.
    pub fn metrics(&self) -> &InstanceMetrics {
        &self.inner.metrics
    }

    /// Registers an instance or updates its settings. This node becomes its home, unless it is drained.
    ///
    /// `put` is the result of `weft_cluster_registry::registry::check_put`, without home and health. The instance is
    /// health-checked first. If it is unreachable, it is registered as unhealthy with the reason.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the address belongs to a node. `NOT_READY` if this node is shutting down. `NO_OWNER` or
    /// `OUTCOME_UNKNOWN` if the registry timed out; a retry is safe. Also returns the registry's rejections.
    pub fn register<'a>(
        &'a self,
        caller: &'a Caller,
        put: PutInstance,
    ) -> BoxFuture<'a, Result<InstanceRecord, v1::Error>> {
        Box::pin(async move { self.put(caller, put, home::home_of).await })
    }

    /// Registers an instance that is not tied to a node, such as one from Kubernetes. Its home is any live node, preferably in
    /// its zone.
    ///
    /// # Errors
    /// As for [`InstanceManager::register`].
    pub async fn register_anywhere(&self, put: PutInstance) -> Result<InstanceRecord, v1::Error> {
        self.put(&self.inner.registry.node_caller(), put, home::home_anywhere).await
    }

    async fn put(
        &self,
        caller: &Caller,
        mut put: PutInstance,
        home: fn(&ClusterView, &InstanceRecord) -> NodeId,
    ) -> Result<InstanceRecord, v1::Error> {
        let inner = &self.inner;
        let _permit = inner.registrations.acquire().await.expect("the semaphore is never closed");
        let instance = put.instance.get_or_insert_default();
        // The registry sets these fields too, but the health check needs them first.
        instance.namespace = put.namespace.clone();
        instance.service = put.service.clone();
        let view = inner.registry.view().borrow().clone();
        instance.denies_local_address =
            crate::local_targets::check(&inner.host, &view, caller, &put.namespace, &instance.address).await?;
        self.check_address(&instance.address).await?;
        if put.service.starts_with(THRIFT) {
            weft_cluster_registry::registry::ThriftConnections::of(&put.service, instance)?;
            weft_cluster_registry::registry::thrift_threads(instance)?;
            // The first call detects an incomplete format, because a probe can crash a server.
            instance.thrift.get_or_insert_default();
        }
        instance.owner = home::owner_of(&inner.registry.view().borrow(), caller, instance).map(Box::new);
        let state = inner.registry.state();
        let checked = inner.checker.check(&inner.dialer, &state, instance, &put.grpc_services).await;
        let known =
            state.service(&put.namespace, &put.service).and_then(|service| service.instance_at(&instance.address));
        let was_alive = known.and_then(|id| state.instance(id)).is_some_and(|known| known.healthy || known.is_busy);
        instance.is_busy =
            (was_alive || instance.pod_port != 0) && checked.as_ref().is_err_and(|failure| failure.is_unanswered);
        instance.healthy = checked.is_ok();
        instance.reason = match checked {
            Ok(()) => check::protocol_mismatch_hint(&inner.dialer, instance).await.unwrap_or_default(),
            Err(failure) => failure.reason,
        };
        if instance.healthy && !instance.reason.is_empty() {
            let InstanceRecord { service, address, reason, .. } = &*instance;
            tracing::warn!(service, address, reason, "registered an instance whose calls will fail");
        }
        if inner.leaving.load(Ordering::Acquire) {
            return Err(error(ErrorCode::NotReady, "this node is shutting down: register through another node"));
        }
        instance.home = home(&inner.registry.view().borrow(), instance).0;
        if instance.zone.is_empty() {
            instance.zone = inner.links.me().zone.clone();
        }
        match self.change(caller, Command::PutInstance(put), CHANGE_TIMEOUT).await? {
            Outcome::Instance(instance) => Ok(instance),
            _ => Err(unexpected()),
        }
    }

    /// Rejects an address that belongs to a Weft node. An address that cannot be resolved passes, and then fails its
    /// health check.
    async fn check_address(&self, address: &str) -> Result<(), v1::Error> {
        let inner = &self.inner;
        let found = tokio::time::timeout(LOOKUP_TIMEOUT, inner.host.resolve(address)).await;
        let found = found.ok().and_then(Result::ok).unwrap_or_default();
        let view = inner.registry.view().borrow().clone();
        match home::node_listener_at(&view, &inner.listeners, address, &found) {
            None => Ok(()),
            Some(listener) => Err(error(
                ErrorCode::InvalidArgument,
                format!("{address} is {listener}: register the address that the service instance itself listens on"),
            )),
        }
    }

    /// Removes an instance from the registry.
    ///
    /// # Errors
    /// `NOT_FOUND` if the instance does not exist. `NO_OWNER` or `OUTCOME_UNKNOWN` if the registry timed out.
    pub fn deregister<'a>(&'a self, caller: &'a Caller, id: InstanceId) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(self.remove(caller, id, 0))
    }

    /// Removes an instance if it was last registered at `registered_ms`, or if that is 0.
    async fn remove(&self, caller: &Caller, id: InstanceId, registered_ms: i64) -> Result<(), v1::Error> {
        let remove = RemoveInstance { id: id.0, reason: "deregistered".into(), registered_ms, ..Default::default() };
        self.change(caller, Command::RemoveInstance(remove), CHANGE_TIMEOUT).await.map(drop)
    }

    /// Moves this node's instances to other nodes before shutdown, and rejects further registrations.
    ///
    /// Returns when all have moved with their slots, if there is no other node, or after a timeout.
    pub fn leave(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let inner = &self.inner;
            inner.leaving.store(true, Ordering::Release);
            let deadline = Instant::now() + REHOME_TIMEOUT;
            loop {
                let here = self.local_instances();
                if here.is_empty() {
                    inner.tasks.spawn("rehome late instances", self.clone().rehome_late_arrivals());
                    return self.await_slot_handoff().await;
                }
                if Instant::now() >= deadline || !self.rehome(inner.me, &here).await {
                    tracing::warn!(
                        left = here.len(),
                        "cannot move instances to another home node; they will move when the cluster detects that this node has \
                     stopped"
                    );
                    return;
                }
            }
        })
    }

    /// Returns as many of this node's instances as one command can move.
    fn local_instances(&self) -> Vec<InstanceId> {
        let state = self.inner.registry.state();
        let local = state.instances().filter(|instance| instance.home == self.inner.me.0);
        local.map(|instance| InstanceId(instance.id)).take(REHOMED_MAX).collect()
    }

    /// Moves on the instances whose registration was in flight when this node began to stop, or that a node sent here before it
    /// learned of that. Runs until the node has stopped.
    async fn rehome_late_arrivals(self) {
        let mut states = self.inner.registry.states();
        loop {
            let local = self.local_instances();
            if !local.is_empty() {
                self.rehome(self.inner.me, &local).await;
            } else if states.changed().await.is_err() {
                return;
            }
        }
    }

    /// Waits until this node's slots have followed their instances. Slots that it takes along are unavailable until its lease has
    /// expired.
    async fn await_slot_handoff(&self) {
        let me = self.inner.me.0;
        let is_done = |state: &Arc<registry::State>| {
            state.slot_tables().flat_map(|table| &table.slots).all(|record| record.home != me)
        };
        let mut states = self.inner.registry.states();
        let state = self.inner.registry.state();
        let held = state.slot_tables().filter(|table| table.slots.iter().any(|record| record.home == me));
        let drain_timeout = held.map(|table| state.drain_timeout(&table.namespace, &table.service)).max();
        if tokio::time::timeout(drain_timeout.unwrap_or_default(), states.wait_for(is_done)).await.is_err() {
            tracing::warn!("this node still holds slots; they will move when its lease has expired");
        }
    }

    /// Moves instances from node `from` to new home nodes. Returns false, after a pause, if none could be moved.
    async fn rehome(&self, from: NodeId, instances: &[InstanceId]) -> bool {
        let inner = &self.inner;
        let view = inner.registry.view().borrow().clone();
        let state = inner.registry.state();
        let affected = instances.iter().filter_map(|id| state.instance(*id)).filter(|instance| instance.home == from.0);
        let rehomed = home::rehome(&view, from, affected.map(AsRef::as_ref));
        self.move_homes(from, rehomed).await
    }

    /// Commits new homes for instances of `from`. Returns false, after a pause, if there are none or that fails.
    async fn move_homes(&self, from: NodeId, rehomed: Vec<Rehomed>) -> bool {
        let inner = &self.inner;
        let count = rehomed.len();
        if count > 0 {
            let command = Command::RehomeInstances(RehomeInstances { from: from.0, rehomed });
            match self.change(&inner.registry.node_caller(), command, REHOME_TIMEOUT).await {
                Ok(_) => {
                    tracing::info!(%from, count, "moved instances to a new home node");
                    inner.metrics.rehomed.inc_by(count as u64);
                    return true;
                }
                Err(refusal) => {
                    tracing::warn!(%from, error = refusal.message, "cannot move instances to a new home node yet")
                }
            }
        }
        tokio::time::sleep(REHOME_PAUSE).await;
        false
    }

    /// Commits a command and waits until this node has applied it, so that the next request here sees the change.
    async fn change(&self, caller: &Caller, command: Command, timeout: Duration) -> Result<Outcome, v1::Error> {
        let registry = &self.inner.registry;
        let outcome = registry.propose(caller, registry::command(command), timeout).await?;
        let seen = |at: &Arc<_>| {
            weft_cluster_registry::registry::State::applied(at).is_some_and(|at| at.index >= outcome.index)
        };
        let mut states = registry.states();
        if tokio::time::timeout(timeout, states.wait_for(seen)).await.is_err() {
            tracing::warn!(
                index = outcome.index,
                "a change is committed, but this node's registry replica has not applied it yet"
            );
        }
        outcome.outcome.ok_or_else(unexpected)
    }
}

fn unexpected() -> v1::Error {
    error(ErrorCode::Internal, "the registry's response does not match the command")
}
