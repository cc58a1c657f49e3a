//! The set of this node's Raft groups: looks up, creates, fences and deletes their replicas.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use weft_cluster_base::ids::{LogPosition, NodeId, RaftGroup};

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::timeout;
use weft_host::{BoxFuture, Host, Stage, Tasks, Workers};
use weft_link::{FrameParts as Frame, Links};
use weft_storage::{GroupLog, RecoveredGroup, Storage};

use super::metrics::FencedGroups;
use super::network::RaftLane;
use super::snapshots::{FailingSnapshots, SnapshotTransfers};
use super::{AnyMachine, Metrics, RaftGroupConfig, RaftReplica, quiescence, serve, types};

/// How long all replicas together may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Called with a replica once it has started.
pub type StartedCallback = Box<dyn FnOnce(&RaftReplica) + Send>;

/// Supplies the configuration and state machine of each group.
pub trait MachineFactory: Send + Sync + 'static {
    /// The timeouts and limits of a group.
    fn config(&self, id: RaftGroup) -> RaftGroupConfig;

    /// Creates a group's state machine, from its last checkpoint if there is one.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be read, or if this node cannot run the group yet.
    fn open(
        &self,
        id: RaftGroup,
        checkpoint: Option<(LogPosition, Bytes)>,
    ) -> io::Result<(Box<dyn AnyMachine>, StartedCallback)>;

    /// The replica is about to stop, or did not start after `open`.
    fn stopped(&self, id: RaftGroup);
}

/// The dependencies of [`RaftGroups`].
pub struct RaftDependencies {
    pub host: Arc<dyn Host>,
    /// Where the groups' tasks run.
    pub tasks: Tasks,
    pub storage: Storage,
    pub links: Links,
    pub me: NodeId,
    pub machines: Arc<dyn MachineFactory>,
}

/// The replicas that run on this node, by group. Cheap to clone.
#[derive(Clone)]
pub struct RaftGroups(pub(super) Arc<Inner>);

pub(super) struct Inner {
    pub(super) host: Arc<dyn Host>,
    pub(super) tasks: Tasks,
    pub(super) storage: Storage,
    pub(super) lane: RaftLane,
    pub(super) me: NodeId,
    pub(super) machines: Arc<dyn MachineFactory>,
    /// Incremented on every leadership change of any group on this node.
    pub(super) leaderships: watch::Sender<u64>,
    running: Mutex<BTreeMap<RaftGroup, RaftReplica>>,
    /// Replicas that lack acknowledged entries or contradict their leader. They serve nothing until they are fenced.
    diverged: Mutex<BTreeMap<RaftGroup, String>>,
    pub(super) fenced: FencedGroups,
    pub(super) snapshots: SnapshotTransfers,
    pub(super) metrics: Metrics,
}

impl RaftGroups {
    /// Creates an empty set of groups.
    pub fn new(parts: RaftDependencies) -> RaftGroups {
        types::seed(parts.host.as_ref());
        let metrics = Metrics::default();
        RaftGroups(Arc::new(Inner {
            host: parts.host,
            tasks: parts.tasks,
            storage: parts.storage,
            lane: RaftLane::new(parts.links),
            me: parts.me,
            machines: parts.machines,
            leaderships: watch::Sender::default(),
            running: Mutex::default(),
            diverged: Mutex::default(),
            fenced: FencedGroups::new(metrics.fenced_groups.clone()),
            snapshots: SnapshotTransfers::default(),
            metrics,
        }))
    }

    /// Allows the replicas to exchange Raft messages. Until then, outgoing and incoming requests wait.
    pub fn start_participating(&self) {
        self.0.lane.open();
    }

    /// Whether `start_participating` was called.
    pub fn is_participating(&self) -> bool {
        self.0.lane.is_open()
    }

    /// Waits until `start_participating` was called.
    pub async fn wait_until_participating(&self) {
        self.0.lane.opened().await;
    }

    /// The other nodes that have replicas of the groups that run here.
    pub async fn peers(&self) -> BTreeSet<NodeId> {
        let mut peers = BTreeSet::new();
        for group in self.all() {
            // A replica that has just started has published its membership by the time it answers this call.
            if group.initialized().await {
                peers.extend(group.replicas().into_values().filter(|node| *node != self.0.me));
            }
        }
        peers
    }

    /// Returns the task that makes idle groups quiescent, if their configuration allows it. `heartbeat` is their
    /// heartbeat interval. The task never ends.
    pub fn quiesce(&self, heartbeat: Duration) -> BoxFuture<'static, ()> {
        // Boxed for the same reason as in `start`.
        Box::pin(Stage::Raft.of(quiescence::run(self.clone(), heartbeat)))
    }

    /// A replica that runs here.
    pub fn get(&self, id: RaftGroup) -> Option<RaftReplica> {
        self.running().get(&id).cloned()
    }

    /// All replicas that run here.
    pub fn all(&self) -> Vec<RaftReplica> {
        self.running().values().cloned().collect()
    }

    /// Watches a counter that increases on every leadership change on this node, and when a replica must be fenced.
    pub fn leaderships(&self) -> watch::Receiver<u64> {
        self.0.leaderships.subscribe()
    }

    pub fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    /// Watches the snapshots that this node keeps failing to send.
    pub fn failing_snapshots(&self) -> watch::Receiver<FailingSnapshots> {
        self.0.snapshots.failing.subscribe()
    }

    /// Why this node's replica of a group is fenced, if it is.
    pub fn fenced(&self, id: RaftGroup) -> Option<String> {
        self.0.fenced.get(id)
    }

    /// The groups whose replica on this node is corrupt or has failed, each with a reason for operators.
    pub fn all_fenced(&self) -> BTreeMap<RaftGroup, String> {
        self.0.fenced.all()
    }

    /// Watches the number of fenced groups.
    pub fn fenced_count(&self) -> watch::Receiver<u32> {
        self.0.fenced.count()
    }

    /// Starts a replica that was found on disk. If it is corrupt or fails to start, it is fenced, which does not affect
    /// the others.
    pub async fn recover(&self, found: RecoveredGroup) {
        let id = found.group;
        if let Some(reason) = found.fenced {
            tracing::error!(group = %id, %reason, "the replica is fenced: its data failed an integrity check");
            return self.0.fenced.insert(id, reason);
        }
        let started = match self.0.storage.log(id) {
            Some(log) => self.start(id, log, found.checkpoint).await.map(drop),
            None => Err(io::Error::other("its log is missing")),
        };
        if let Err(error) = started {
            tracing::error!(group = %id, %error, "the replica is fenced: it cannot be started from its data");
            self.0.fenced.insert(id, format!("the replica cannot be started: {error}"));
        }
    }

    /// Creates a replica and starts it. If its log already exists with the same replica ID, that log is used.
    ///
    /// # Errors
    /// Fails if this node has another replica of the group, or if the replica cannot be started.
    pub async fn create(&self, id: RaftGroup, replica: u64) -> io::Result<RaftReplica> {
        let log = match self.0.storage.log(id) {
            Some(log) if log.replica() == replica => log,
            Some(log) => {
                return Err(io::Error::other(format!("{id} is on this node as r{}, not r{replica}", log.replica())));
            }
            None => self.0.storage.create_group(id, replica).await?,
        };
        self.start(id, log, None).await
    }

    /// Stops a replica and deletes its data.
    ///
    /// # Errors
    /// The data cannot be deleted.
    pub async fn delete(&self, id: RaftGroup) -> io::Result<()> {
        self.stop_replica(id).await;
        self.0.storage.delete_group(id).await?;
        self.0.fenced.remove(id);
        Ok(())
    }

    /// Like [`RaftGroups::delete`], but the storage keeps the segments as a source for repairs.
    ///
    /// # Errors
    /// The storage is closed.
    pub async fn retire(&self, id: RaftGroup) -> io::Result<()> {
        self.stop_replica(id).await;
        self.0.storage.retire_group(id).await?;
        self.0.fenced.remove(id);
        Ok(())
    }

    /// Stops and fences a running replica whose data failed an integrity check. The data is kept for inspection until
    /// another replica replaces it.
    pub async fn fence(&self, id: RaftGroup, reason: String) {
        tracing::error!(group = %id, reason, "the replica is fenced: its data failed an integrity check");
        self.stop_replica(id).await;
        self.0.storage.fence(id, &reason);
        self.0.fenced.insert(id, reason);
    }

    /// Fences the replicas that lack acknowledged entries or contradict their leader.
    pub async fn fence_diverged(&self) {
        let diverged = self.lock_diverged().clone();
        for (id, reason) in diverged {
            self.fence(id, reason).await;
            self.lock_diverged().remove(&id);
        }
    }

    /// Serves a peer's frame on `Lane::Raft`. Takes an encoded `RaftRequest` and returns an encoded `RaftResponse`.
    ///
    /// # Errors
    /// Fails if the frame cannot be decoded.
    pub fn request(&self, from: NodeId, body: Bytes) -> BoxFuture<'_, Result<Frame, String>> {
        // Boxed for the same reason as in `start`.
        Box::pin(Stage::Raft.of(serve::request(self, from, body)))
    }

    /// Stops all replicas (at most 10 s). The storage may be closed afterwards.
    pub async fn stop(&self) {
        let stopped = self.all().into_iter().map(|group| async move { group.stop().await });
        if timeout(STOP_TIMEOUT, futures::future::join_all(stopped)).await.is_err() {
            tracing::warn!("timed out waiting for replicas to stop");
        }
    }

    /// Records that a replica lacks acknowledged entries or contradicts its leader. Wakes the watcher of `leaderships`, which calls
    /// `fence_diverged`.
    pub(super) fn mark_diverged(&self, id: RaftGroup, reason: String) {
        self.lock_diverged().insert(id, reason);
        self.0.leaderships.send_modify(|changes| *changes += 1);
    }

    /// Why a replica was marked as diverged, if it was.
    pub(super) fn divergence(&self, id: RaftGroup) -> Option<String> {
        self.lock_diverged().get(&id).cloned()
    }

    /// Starts a replica whose log exists. The future is boxed so that openraft is compiled only with this crate: the
    /// body of an `async fn` is compiled with every crate that awaits it.
    fn start(
        &self,
        id: RaftGroup,
        log: GroupLog,
        checkpoint: Option<(LogPosition, Bytes)>,
    ) -> BoxFuture<'_, io::Result<RaftReplica>> {
        Box::pin(async move {
            let (machine, started) = self.0.machines.open(id, checkpoint)?;
            let tasks = self.0.tasks.on(Workers::Lane(id.0));
            match tasks.adopt(RaftReplica::start(&self.0, &tasks, id, log, machine)).await {
                Ok(group) => {
                    started(&group);
                    self.running().insert(id, group.clone());
                    Ok(group)
                }
                Err(error) => {
                    self.0.machines.stopped(id);
                    Err(error)
                }
            }
        })
    }

    /// Stops a replica, if it runs.
    async fn stop_replica(&self, id: RaftGroup) {
        let group = self.running().remove(&id);
        if let Some(group) = group {
            self.0.machines.stopped(id);
            group.stop().await;
        }
    }

    fn running(&self) -> parking_lot::MutexGuard<'_, BTreeMap<RaftGroup, RaftReplica>> {
        self.0.running.lock()
    }

    fn lock_diverged(&self) -> parking_lot::MutexGuard<'_, BTreeMap<RaftGroup, String>> {
        self.0.diverged.lock()
    }
}
