//! All groups of this node: their replicas are found, made, taken out of use and deleted here.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::timeout;
use weft_cluster_base::ids::{LogPosition, NodeId, RaftGroup};
use weft_host::{BoxFuture, Host, Stage, Tasks, Workers};
use weft_link::{Links, Parts as Frame};
use weft_storage::{GroupLog, RecoveredGroup, Storage};

use super::metrics::Fenced;
use super::network::RaftLane;
use super::{AnyMachine, Metrics, RaftGroupConfig, RaftReplica, quiescence, serve, types};

/// How long all replicas together may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Told of a replica once it runs.
pub type Started = Box<dyn FnOnce(&RaftReplica) + Send>;

/// What the groups are for. It makes their state machines, and is all that this crate knows of them.
pub trait Machines: Send + Sync + 'static {
    /// Times and limits of a group.
    fn config(&self, id: RaftGroup) -> RaftGroupConfig;

    /// The state machine of a group, from its last checkpoint or new.
    ///
    /// # Errors
    /// The checkpoint cannot be read, or this node has no use for the group yet.
    fn open(
        &self,
        id: RaftGroup,
        checkpoint: Option<(LogPosition, Bytes)>,
    ) -> io::Result<(Box<dyn AnyMachine>, Started)>;

    /// The replica is about to stop, or did not start after `open`.
    fn stopped(&self, id: RaftGroup);
}

/// What the groups of a node are built from.
pub struct Parts {
    /// The world.
    pub host: Arc<dyn Host>,
    /// Where the groups' tasks run.
    pub tasks: Tasks,
    /// The storage, open.
    pub storage: Storage,
    /// The links, up.
    pub links: Links,
    /// This node.
    pub me: NodeId,
    /// What the groups are for.
    pub machines: Arc<dyn Machines>,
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
    pub(super) machines: Arc<dyn Machines>,
    /// Bumped on every change of a leadership on this node.
    pub(super) leaderships: watch::Sender<u64>,
    running: Mutex<BTreeMap<RaftGroup, RaftReplica>>,
    /// Replicas that lack acknowledged entries or contradict their leader. They serve nothing until they are fenced.
    forgetful: Mutex<BTreeMap<RaftGroup, String>>,
    pub(super) fenced: Fenced,
    pub(super) metrics: Metrics,
}

impl RaftGroups {
    /// No replica runs yet.
    pub fn new(parts: Parts) -> RaftGroups {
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
            forgetful: Mutex::default(),
            fenced: Fenced::new(metrics.fenced_groups.clone()),
            metrics,
        }))
    }

    /// Lets the replicas speak with others. Until then what they have to say waits, and so does what is asked of them.
    pub fn take_part(&self) {
        self.0.lane.open();
    }

    /// Whether `take_part` was called.
    pub fn takes_part(&self) -> bool {
        self.0.lane.is_open()
    }

    /// Resolves once `take_part` was called.
    pub async fn taking_part(&self) {
        self.0.lane.opened().await;
    }

    /// The other nodes that have replicas of the groups that run here.
    pub async fn peers(&self) -> BTreeSet<NodeId> {
        let mut peers = BTreeSet::new();
        for group in self.all() {
            // One that has just started tells its membership by the time that it answers this.
            if group.initialized().await {
                peers.extend(group.replicas().into_values().filter(|node| *node != self.0.me));
            }
        }
        peers
    }

    /// Lets groups sleep whose configuration allows it; `heartbeat` is theirs. It runs for as long as the node does.
    pub fn quiesce(&self, heartbeat: Duration) -> BoxFuture<'static, ()> {
        // Boxed as in `start`.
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

    /// A number that grows with every change of a leadership on this node, and when a replica is to be fenced.
    pub fn leaderships(&self) -> watch::Receiver<u64> {
        self.0.leaderships.subscribe()
    }

    /// What the groups of this node count.
    pub fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    /// Why a group's data here may not be used, if so.
    pub fn fenced(&self, id: RaftGroup) -> Option<String> {
        self.0.fenced.get(id)
    }

    /// The groups whose data on this node failed a check, or whose replica has failed since, with the reason for a person.
    pub fn all_fenced(&self) -> BTreeMap<RaftGroup, String> {
        self.0.fenced.all()
    }

    /// How many groups are fenced, published on change.
    pub fn fenced_count(&self) -> watch::Receiver<u32> {
        self.0.fenced.count()
    }

    /// Starts a replica that was found on the disk. One that cannot be read is fenced; the others are not held up.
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

    /// Makes a new replica and starts it. One that is there already is started, if it is the same.
    ///
    /// # Errors
    /// Another replica of the group is here, or it cannot be started.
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
        self.take_out(id).await;
        self.0.storage.delete_group(id).await?;
        self.0.fenced.remove(id);
        Ok(())
    }

    /// Takes a replica out of use whose data failed a check while it ran; its data stays, for a person to look at,
    /// until another replica takes its place.
    pub async fn fence(&self, id: RaftGroup, reason: String) {
        tracing::error!(group = %id, reason, "the replica is fenced: its data failed an integrity check");
        self.take_out(id).await;
        self.0.storage.fence(id, &reason);
        self.0.fenced.insert(id, reason);
    }

    /// Fences the replicas that lack acknowledged entries or contradict their leader.
    pub async fn fence_forgetful(&self) {
        let forgetful = self.lock_forgetful().clone();
        for (id, reason) in forgetful {
            self.fence(id, reason).await;
            self.lock_forgetful().remove(&id);
        }
    }

    /// Answers a peer's frame on `Lane::Raft`: an encoded `RaftRequest`, answered by an encoded `RaftResponse`.
    ///
    /// # Errors
    /// The frame is none of ours.
    pub fn request(&self, from: NodeId, body: Bytes) -> BoxFuture<'_, Result<Frame, String>> {
        // Boxed as in `start`.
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
    /// `fence_forgetful`.
    pub(super) fn note_forgetful(&self, id: RaftGroup, reason: String) {
        self.lock_forgetful().insert(id, reason);
        self.0.leaderships.send_modify(|changes| *changes += 1);
    }

    /// What a replica lacks, if it is to be fenced for it.
    pub(super) fn forgetful(&self, id: RaftGroup) -> Option<String> {
        self.lock_forgetful().get(&id).cloned()
    }

    /// Starts a replica whose log exists. The future is boxed so that openraft is compiled with this crate: the body of an `async fn` is
    /// compiled with whoever awaits it, and that is every crate above.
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
    async fn take_out(&self, id: RaftGroup) {
        let group = self.running().remove(&id);
        if let Some(group) = group {
            self.0.machines.stopped(id);
            group.stop().await;
        }
    }

    fn running(&self) -> parking_lot::MutexGuard<'_, BTreeMap<RaftGroup, RaftReplica>> {
        self.0.running.lock()
    }

    fn lock_forgetful(&self) -> parking_lot::MutexGuard<'_, BTreeMap<RaftGroup, String>> {
        self.0.forgetful.lock()
    }
}
