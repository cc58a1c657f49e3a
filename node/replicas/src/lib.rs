//! Manages this node's replicas of the registry and the shards.
//!
//! [`ReplicaManager`] starts the replicas found on disk, serves the related peer requests, and runs these background
//! tasks:
//!
//! - `bootstrap` bootstraps or joins a cluster, registers each start, and stops the node if the cluster rejects it.
//! - `migration` raises the cluster of an earlier release to the level at which this version serves.
//! - `failover` starts elections as soon as a leader's node is declared dead.
//! - `reconcile` creates, moves, rebuilds and deletes replicas to match the shard table, and balances leadership
//!   (`transfer`). On the registry's leader it also plans the table.
//! - `health` reports which replicas are not in sync, and when a starting node has caught up.
//! - `owners` announces the shards that this node leads, and `edges` tracks edge nodes.
//!
//! [`gossip`] tracks membership with SWIM, and [`recover`] handles quorum loss offline. The decisions are made by the
//! state machines in `weft-cluster-membership` and `weft-cluster-control`. This crate does their I/O.
//!
//! # Invariants
//!
//! - A replica ID is never reused. A replica that may have lost votes or entries is fenced, and rebuilt under a new ID
//!   from the registry.
//! - Replicas send no Raft messages until all their peers have accepted this start, or `raft.accept_timeout` has
//!   passed.
//! - A running replica is deleted as obsolete only after a linearizable read of the registry confirms it, because the
//!   local copy may be stale.
//! - A replica with corrupt segments is fenced only if they cannot be repaired by range, and the other replicas form a majority
//!   without it. The segments of a fenced replica are kept until its successor votes.

mod bootstrap;
mod config;
mod context;
mod edges;
mod failover;
pub mod gossip;
mod health;
mod machines;
mod migration;
mod old_copy;
mod owners;
mod peers;
mod reconcile;
pub mod recover;
mod salvage;
mod scans;
mod scrubs;
mod second_cluster;
mod stalled_disks;
mod state_transfers;
#[cfg(test)]
mod tests;
mod transfer;
mod verification;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::{error, not_owner};
use weft_cluster_base::ids::{Epoch, NodeId, RaftGroup, ShardId};
use weft_cluster_registry::operate::Leader;
use weft_cluster_registry::view::{ClusterView, Member};
use weft_host::{BoxFuture, Host, Tasks};
use weft_link::Links;
use weft_proto::internal::v1::control_request::Request;
use weft_proto::internal::v1::control_response::Response;
use weft_proto::internal::v1::{AskDecisions, DecisionRecord, DiskSpace, Leaving, NodeRecord, ShardRecord, Transfer};
use weft_proto::v1;
use weft_proto::v1::ErrorCode;
use weft_raft::{Metrics, ProposeError, RaftReplica};
use weft_registry::RegistryHandle;
use weft_shard::ShardManager;
use weft_storage::{RecoveredGroup, Storage};
use weft_telemetry::decisions::{self, DecisionLog};

pub use config::RaftConfig;
use context::Context;
pub use old_copy::old_copy_error;

/// The default timeout of a control request.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a leadership transfer is retried while the leader changes.
const TRANSFER_RETRY_TIMEOUT: Duration = Duration::from_secs(3);

/// How long to wait for peers to report their free disk space. It is short, because an operator is waiting.
const DISK_SPACE_TIMEOUT: Duration = Duration::from_millis(500);

/// A live node is reported as a problem after having no link to this one for this long. A node that has just started
/// connects sooner.
const LINK_MISSING_AFTER: Duration = Duration::from_secs(5);

/// The dependencies of [`ReplicaManager`].
pub struct ReplicaParts {
    /// The I/O abstraction.
    pub host: Arc<dyn Host>,
    /// The spawner for background tasks.
    pub tasks: Tasks,
    /// The open storage.
    pub storage: Storage,
    /// The groups that `Storage::open` recovered.
    pub recovered: Vec<RecoveredGroup>,
    /// The started links.
    pub links: Links,
    /// The members that gossip knows.
    pub members: watch::Receiver<Arc<BTreeMap<NodeId, Member>>>,
    /// This node, as the registry should know it; `registry_replica_id` is ignored.
    pub me: NodeRecord,
    /// Peer addresses to contact at startup, as `host:port`.
    pub seeds: Vec<String>,
    /// Raft timeouts and limits.
    pub config: RaftConfig,
    /// Whether access control is enforced.
    pub enforces_access: bool,
    /// The audit topic, to which only nodes may publish. Empty if there is none.
    pub audit_topic: Arc<str>,
    /// The log that records this node's decisions.
    pub decisions: DecisionLog,
}

/// Manages all replicas of this node, including the registry's, and serves peer requests about them. Cheap to clone.
#[derive(Clone)]
pub struct ReplicaManager {
    context: Arc<Context>,
    recovered: Arc<Mutex<Vec<RecoveredGroup>>>,
}

impl ReplicaManager {
    /// Returns an explanation if this node's certificate has expired, which prevents new peer connections.
    pub fn certificate_expired(&self) -> Option<String> {
        self.context.links.certificate_expired()
    }

    /// Returns a shard's leader according to this node's replica.
    pub fn leader_of(&self, shard: ShardId) -> Leader {
        match self.group(RaftGroup::of(shard)).map(|group| group.leadership().borrow().leader) {
            None => Leader::NotHere,
            Some(None) => Leader::Unknown,
            Some(Some(leader)) => Leader::Known(leader),
        }
    }

    /// Returns the nodes that this node has been unable to connect to for a while, each with the last error.
    pub fn missing_links(&self) -> Vec<(NodeId, String)> {
        self.context.links.unreachable_peers(LINK_MISSING_AFTER)
    }

    /// Returns the sizes and traffic that the nodes have reported. An edge node receives none.
    pub fn loads(&self) -> weft_cluster_control::health::ClusterLoad {
        self.context.health.lock().loads()
    }

    /// Returns the time by this node's clock.
    pub fn now(&self) -> weft_cluster_base::ids::Millis {
        self.context.host.wall()
    }

    /// The free bytes on this node's disk.
    pub fn free_bytes(&self) -> u64 {
        u64::try_from(self.context.storage.metrics().free_bytes.get()).unwrap_or(0)
    }

    /// Returns the free disk bytes of all data nodes that respond.
    pub fn free_bytes_of_all(&self) -> BoxFuture<'_, BTreeMap<NodeId, u64>> {
        Box::pin(async move {
            let view = self.context.registry.view().borrow().clone();
            let me = view.me;
            let query = |node: NodeId| async move {
                if node == me {
                    return Some((node, self.free_bytes()));
                }
                match self
                    .context
                    .links
                    .control_request(node, Request::DiskSpace(DiskSpace {}), DISK_SPACE_TIMEOUT)
                    .await
                {
                    Ok(Some(Response::DiskSpace(answer))) => Some((node, answer.free_bytes)),
                    _ => None,
                }
            };
            let is_data_node = |node: &NodeId| view.usable(*node) && !view.registry.is_outside_gossip(*node);
            let queries: Vec<_> = view.members.keys().copied().filter(is_data_node).map(query).collect();
            futures::future::join_all(queries).await.into_iter().flatten().collect()
        })
    }

    /// Returns this node's recorded decisions that match a query.
    pub fn decisions(&self, query: &AskDecisions) -> Vec<DecisionRecord> {
        self.context.decisions.local_matches(query, self.context.me)
    }

    /// Builds an explanation from `view` and the recorded decisions of all nodes.
    ///
    /// # Errors
    ///
    /// The errors of `decisions::explain`.
    pub fn explain<'a>(
        &'a self,
        view: &'a ClusterView,
        request: &'a v1::ListDecisionsRequest,
    ) -> BoxFuture<'a, Result<v1::ListDecisionsResponse, v1::Error>> {
        Box::pin(decisions::explain(&self.context.decisions, &self.context.links, view, request))
    }

    /// Returns the reason if this node has not confirmed that it is in the intended cluster, or receives no updates from it.
    pub fn isolation_reason(&self) -> Option<String> {
        let Context { registry, links, .. } = &*self.context;
        if registry.is_withdrawn() {
            return registry.check_caught_up().err().map(|error| error.message);
        }
        let (follows, since) = *registry.source().borrow();
        let is_alone = links.me().edge && follows.is_none() && since.elapsed() >= LINK_MISSING_AFTER;
        let unknown = !registry.is_cluster_verified() || is_alone;
        unknown.then(|| "this node is looking for another member of its cluster at node.seeds".into())
    }

    /// Creates the manager and the registry handle, and starts this node's registry replica, if any. Does not wait for
    /// peers. A replica whose data cannot be read is fenced.
    pub async fn open(mut parts: ReplicaParts) -> (ReplicaManager, RegistryHandle) {
        let recovered = std::mem::take(&mut parts.recovered);
        let context = Arc::new(Context::new(parts));
        let mut rest = Vec::new();
        for found in recovered {
            if found.group == RaftGroup::REGISTRY || found.fenced.is_some() {
                context.groups.recover(found).await;
            } else {
                rest.push(found);
            }
        }
        let registry = context.registry.clone();
        context.sync_starts(&registry.state());
        edges::locate(&context);
        let members = context.members.clone();
        let owners = context.owners.subscribe();
        let composed = weft_registry::compose(registry.clone(), context.host.clone(), members, owners);
        context.tasks.spawn("registry view", composed);
        (ReplicaManager { context, recovered: Arc::new(Mutex::new(rest)) }, registry)
    }

    /// Starts the remaining replicas found on disk, fencing any whose data cannot be read. Then starts the background
    /// tasks for bootstrap, reconciliation and failover. Call this before `Links::set_handler`.
    ///
    /// If the cluster may need a migration, the shards' replicas start after it.
    ///
    /// # Errors
    /// Fails if it was called before.
    pub fn serve(&self, shards: ShardManager) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let context = &self.context;
            context.machines.serve(shards)?;
            let is_migrated = migration::is_recorded(context);
            if is_migrated {
                self.start_recovered().await;
            }
            let tasks = &context.tasks;
            tasks.spawn("owners", owners::announce(context.clone()));
            tasks.spawn("health", health::HealthTask::new(context.clone()).run());
            if !context.links.me().edge {
                // An edge node has no Raft groups and no followers.
                tasks.spawn("failover", failover::run(context.clone()));
                tasks.spawn("stalled disks", stalled_disks::run(context.clone()));
                tasks.spawn("quiescence", context.groups.quiesce(context.config.shard_heartbeat));
                tasks.spawn("snapshot failures", state_transfers::report_snapshots(context.clone()));
                tasks.spawn("edge nodes", edges::report_lost(context.clone()));
            }
            let on_failure = {
                let context = context.clone();
                move |reason: &str| state_transfers::registry_failed(&context, context.me, reason)
            };
            tasks.spawn(
                "registry follow",
                weft_registry::follow(context.registry.clone(), context.owners.clone(), on_failure),
            );
            tasks.spawn("bootstrap", bootstrap::run(context.clone()));
            let manager = self.clone();
            tasks.spawn_vital("reconcile", async move {
                if !is_migrated {
                    migration::completed(&manager.context).await;
                    manager.start_recovered().await;
                }
                reconcile::run(manager.context).await;
            });
            tasks.spawn("replica verification", verification::run(context.clone()));
            Ok(())
        })
    }

    async fn start_recovered(&self) {
        let recovered = std::mem::take(&mut *self.recovered.lock());
        for found in recovered {
            // A shutdown after a migration would miss the replicas that start later. This must not return either, because
            // reconciliation would start them without their checkpoints.
            if *self.context.draining.borrow() {
                std::future::pending::<()>().await;
            }
            self.context.groups.recover(found).await;
        }
    }

    /// A replica that runs on this node.
    pub fn group(&self, group: RaftGroup) -> Option<RaftReplica> {
        self.context.groups.get(group)
    }

    /// Watches the number of fenced groups.
    pub fn fenced_count(&self) -> watch::Receiver<u32> {
        self.context.groups.fenced_count()
    }

    /// Returns the metrics.
    pub fn metrics(&self) -> &Metrics {
        self.context.groups.metrics()
    }

    /// First step of a graceful shutdown: notifies peers so that they transfer nothing to this node, and transfers each leadership to a
    /// live peer. Takes at most `timeout`.
    pub async fn drain(&self, timeout: Duration) {
        let context = &self.context;
        context.draining.send_replace(true);
        let deadline = Instant::now() + timeout;
        let peers = context.links.peers().into_iter();
        let left = peers.map(|peer| async move {
            // A peer that misses the notice detects the shutdown when the link closes.
            let _ = context.request(peer.id, Request::Leaving(Leaving {}), Duration::from_millis(200)).await;
        });
        futures::future::join_all(left).await;
        let hand = |group| transfer::transfer_away(context, group, deadline, "this node is shutting down");
        let handed = context.groups.all().into_iter().map(hand);
        futures::future::join_all(handed).await;
    }

    /// Returns whether this node was removed from its cluster after all its replicas had moved, so that its data is no longer needed.
    pub fn is_decommissioned(&self) -> bool {
        let state = self.context.registry.state();
        let me = self.context.me;
        let here = |row: &ShardRecord| row.replicas.iter().chain(&row.target).any(|replica| replica.node == me.0);
        state.is_superseded(me) && !state.shards().any(here)
    }

    /// Second step of a graceful shutdown: stops all replicas. The storage may be closed afterwards.
    pub async fn stop(&self) {
        self.context.groups.stop().await;
    }

    /// Transfers a group's leadership to a node, wherever the current leader is.
    ///
    /// # Errors
    ///
    /// `NO_OWNER` if no leader is known, or `FAILED_PRECONDITION` if `to` has no voter or did not take over.
    pub fn transfer<'a>(
        &'a self,
        caller: &'a Caller,
        group: RaftGroup,
        to: NodeId,
    ) -> BoxFuture<'a, Result<Epoch, v1::Error>> {
        Box::pin(async move {
            let deadline = Instant::now() + TRANSFER_RETRY_TIMEOUT;
            loop {
                let previous = transfer::known_owner(&self.context, group);
                let failure = match self.request_transfer(caller, group, to).await {
                    Ok(epoch) => return Ok(epoch),
                    Err(failure) => failure,
                };
                // The leader also transfers shards to their preferred nodes. If such a transfer comes first, the request
                // fails although `to` leads.
                if let Some(epoch) = transfer::announced(&self.context, group, previous, to).await {
                    return Ok(epoch);
                }
                let has_moved = matches!(failure.code(), ErrorCode::NotOwner | ErrorCode::NoOwner);
                if !has_moved || Instant::now() >= deadline {
                    return Err(failure);
                }
            }
        })
    }

    /// Sends one transfer request to the last known leader.
    async fn request_transfer(&self, caller: &Caller, group: RaftGroup, to: NodeId) -> Result<Epoch, v1::Error> {
        let owner = match group.shard() {
            None => self.context.registry.leader(),
            Some(_) => transfer::known_owner(&self.context, group).map(|owner| owner.node),
        };
        let owner = owner.ok_or_else(|| error(ErrorCode::NoOwner, format!("{group} has no known leader")))?;
        if owner == self.context.me {
            return self.transfer_here(caller, group, to).await;
        }
        let request = Request::Transfer(Transfer { group: group.0, to: to.0, caller: caller.to_wire() });
        match self.context.request(owner, request, CONTROL_TIMEOUT * 2).await? {
            Response::Transfer(answer) => Ok(Epoch(answer.epoch)),
            _ => Err(error(ErrorCode::Internal, "cannot decode the peer's response")),
        }
    }

    /// Transfers the leadership of a group that this node leads.
    ///
    /// # Errors
    ///
    /// The errors of [`ReplicaManager::transfer`], or `NOT_OWNER` if another node leads the group.
    pub fn transfer_here<'a>(
        &'a self,
        caller: &'a Caller,
        id: RaftGroup,
        to: NodeId,
    ) -> BoxFuture<'a, Result<Epoch, v1::Error>> {
        Box::pin(async move {
            tracing::info!(%caller, group = %id, %to, "transferring leadership on request");
            let group = self
                .context
                .groups
                .get(id)
                .ok_or_else(|| error(ErrorCode::NotFound, format!("{id} has no replica on this node")))?;
            let name = self.context.name_of(to);
            self.context
                .decisions
                .record_for_group(id, format!("transfers leadership to {name}: requested by {}", caller.principal));
            let before = group.leadership().borrow().epoch;
            let handed = group.transfer(to).await;
            // This replica learns of its successor only once the new term is on its disk, and a slow disk may be the reason
            // for the transfer. So also check the successor's announcement.
            let announced = transfer::known_owner(&self.context, id);
            let successor = announced.filter(|owner| owner.node == to && owner.epoch > before);
            if let (Err(ProposeError::Unknown), Some(owner)) = (&handed, successor) {
                return Ok(owner.epoch);
            }
            handed.map_err(|failed| match failed {
                ProposeError::NotLeader(leader) if leader != Some(self.context.me) => {
                    not_owner(leader, format!("this node does not lead {id}"))
                }
                ProposeError::NotLeader(_) => {
                    error(ErrorCode::FailedPrecondition, format!("{name} has no voting replica of {id}"))
                }
                ProposeError::Unknown => {
                    error(ErrorCode::FailedPrecondition, format!("{name} did not take over {id} before the timeout"))
                }
                ProposeError::Stopped(reason) => error(ErrorCode::NotReady, reason),
            })
        })
    }
}
