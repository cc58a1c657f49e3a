//! Shard replicas and shard leaders (owners). A shard is one Raft group that holds a set of partitions.
//!
//! [`ShardManager`] runs this node's replicas. Each has a state machine (`machine`) and tasks for leadership (`owner`),
//! timers, retention and compaction, all on the shard's Raft thread. The leader also feeds observers (`feed`) and runs
//! one dispatch task per consumer group (`dispatch`). The replicated state is `weft_cluster_events::shard::State`.
//!
//! # Protocol
//!
//! 1. **Admit.** `admission` validates a batch on the caller's task and puts it in the shard's FIFO `queue`, within a
//!    per-shard and a per-node byte limit. Acks, timer commands, trims and restores use the same queue.
//! 2. **Propose.** The owner task combines queued work, and any topic or group settings that the shard lacks, into one
//!    `ShardEntry`. Up to `raft.in_flight_max` entries are in flight, all of one epoch. Conditional publishes are
//!    evaluated only while none is in flight (`conditions`).
//! 3. **Apply.** Every replica applies the entry to the state and appends its batches to the segments under one lock,
//!    so a checkpoint or snapshot always sees both at the same position. The new end offsets then become visible to
//!    readers.
//! 4. **Respond.** The owner returns a receipt that lists the nodes known to have fsynced the entry. Work that was
//!    never proposed fails with `NOT_OWNER`. Work that may still commit fails with `OUTCOME_UNKNOWN`.
//!
//! # Invariants
//!
//! - Apply is deterministic: it depends only on the entry and the state. Log time and registry settings arrive in the
//!   entry.
//! - Batches are committed in the order of the `append` calls. An `ACCEPTED` batch is acknowledged when queued and can
//!   be lost.
//! - Readers see only committed events. A read that must reflect all earlier commits first confirms leadership with a
//!   quorum (`readpoint`).
//! - Subscribers read up to the stable offset of Kafka transactions, and skip aborted batches (`stable`).
//! - A gap in a partition's offsets is valid only where retention, compaction or `purge` deleted events, or where an operator
//!   accepted their loss. Any other gap is reported as corruption, because a consumer group would count it as processed.
//! - Dispatch state lives in memory for one epoch and is rebuilt from the committed cursors, so delivery is at least
//!   once. An ack is confirmed only after it is committed.

mod config;
mod metrics;

mod admission;
mod append_group;
mod queue;

mod batch_bodies;
mod cache;
mod key_watches;
mod readpoint;
mod replica;
mod stable;

mod machine;

mod acked_limits;
mod compaction;
mod conditions;
mod key_limit;
mod keys;
mod load;
mod owner;
mod producer_expiry;
mod progress;
mod purge;
mod repair;
mod retention;
mod settings;
mod stalls;
mod state_gauges;
mod tickets;
mod timer;
mod topic_metrics;
mod truncation;

mod backlog;
mod backup;
mod dispatch;
mod feed;
pub mod fetch;
mod follower_read;
mod handled;
mod kafka_groups;
mod outbox;
mod outputs;
mod read_query;
mod transactions;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc::{Receiver, Sender};
use tokio::sync::watch;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{LogPosition, Millis, NodeId, PartitionId, RaftGroup, ShardId, TopicId};
use weft_cluster_events::shard::Appended;
use weft_cluster_registry::view::ClusterView;
use weft_host::{BoxFuture, Host, Stage, Tasks, Workers};
use weft_link::Links;
use weft_proto::internal::v1::{
    DeliverOpen, DeliverRequest, DeliverResponse, ForwardAppend, PartitionStat, Settle, deliver_response,
};
use weft_proto::v1;
use weft_raft::{AnyMachine, RaftReplica};
use weft_storage::Storage;
use weft_telemetry::{GaugeGuard, SpanKind, Telemetry, Tracer};

pub use acked_limits::HoldQuery;
pub use config::ShardConfig;
pub use dispatch::delivery_cost;
pub use load::ReplicaBytes;
pub use metrics::ShardMetrics;
pub use outbox::LastBatch;
pub use outputs::ShardOutputs;
pub use read_query::{READ_BYTES_MAX, READ_PARTITIONS_MAX};
pub use stalls::StallTracker;
pub use transactions::TransactionClient;

use append_group::AppendGroup;
use cache::TailCache;
use keys::KeyIndexes;
use queue::QueueBudget;
use replica::ShardReplica;

/// The services and limits that all shards of the node share.
struct ShardContext {
    host: Arc<dyn Host>,
    storage: Storage,
    links: Links,
    view: watch::Receiver<Arc<ClusterView>>,
    config: ShardConfig,
    metrics: ShardMetrics,
    tracer: Tracer,
    tasks: Tasks,
    cache: TailCache,
    keys: KeyIndexes,
    retention_holds: parking_lot::Mutex<weft_cluster_events::cut::RetentionHolds>,
    /// Asks how far acked retention may delete.
    hold_queries: OnceLock<Sender<HoldQuery>>,
    /// The byte limit for queued work across all shards.
    queue_budget: Arc<QueueBudget>,
    /// Signals that a shard has dead letters or outputs to publish.
    outboxes: watch::Sender<()>,
    /// Compacted topics with a misplaced key that the registry does not know of.
    misplaced_keys: watch::Sender<BTreeSet<TopicId>>,
    stalls: StallTracker,
    move_limiter: load::MoveLimiter,
    /// Held while a partition is compacted, so that only one compaction runs at a time.
    compacting: tokio::sync::Mutex<()>,
    /// Limits the requests of Kafka transactions that are in flight to other nodes.
    transaction_window: tokio::sync::Semaphore,
    /// Lets a replica reach the other replicas of its node.
    manager: OnceLock<Weak<Inner>>,
}

impl ShardContext {
    fn manager(&self) -> Option<ShardManager> {
        Some(ShardManager { inner: self.manager.get()?.upgrade()? })
    }

    fn me(&self) -> NodeId {
        self.view.borrow().me
    }

    fn view(&self) -> Arc<ClusterView> {
        self.view.borrow().clone()
    }

    fn node_queue_bytes(config: &ShardConfig) -> usize {
        bytes_of(config.queue_bytes_max).max(weft_batch::BATCH_BYTES_MAX)
    }

    /// The bytes queued or being committed, across all shards.
    fn queued_bytes(&self) -> i64 {
        i64::try_from(self.queue_budget.used()).unwrap_or(i64::MAX)
    }

    // One batch of the maximum size must always fit, regardless of the configuration.
    fn shard_queue_bytes(&self) -> usize {
        bytes_of(self.config.shard_queue_bytes_max).max(weft_batch::BATCH_BYTES_MAX)
    }
}

fn bytes_of(size: bytesize::ByteSize) -> usize {
    usize::try_from(size.as_u64()).unwrap_or(usize::MAX)
}

/// The shards that have a replica on this node. Cheap to clone.
#[derive(Clone)]
pub struct ShardManager {
    inner: Arc<Inner>,
}

struct Inner {
    shared: Arc<ShardContext>,
    replicas: Mutex<BTreeMap<ShardId, Arc<ShardReplica>>>,
    stamps: Mutex<backlog::OldestEventTimes>,
}

impl ShardManager {
    /// Starts the manager with no shards. weft-raft adds them through `machine` and `started`.
    ///
    /// Topics and groups enter the shards as they appear in `view`. `telemetry` configures how the shards are monitored.
    pub fn start(
        host: Arc<dyn Host>,
        storage: Storage,
        links: Links,
        view: watch::Receiver<Arc<ClusterView>>,
        config: ShardConfig,
        telemetry: Telemetry,
        tasks: Tasks,
    ) -> ShardManager {
        let metrics = ShardMetrics::new(telemetry.label_sets_max);
        let cache = TailCache::new(bytes_of(config.tail_bytes_max), metrics.tail_bytes.clone());
        let keys = KeyIndexes::new(bytes_of(config.key_index_bytes_max), metrics.key_index_bytes.clone());
        let queue_budget = QueueBudget::new(ShardContext::node_queue_bytes(&config));
        let outboxes = watch::Sender::new(());
        let tracer = telemetry.tracer;
        let compacting = tokio::sync::Mutex::default();
        let stalls = StallTracker::start(links.clone(), view.clone(), metrics.state_gauges.stalls.clone(), &tasks);
        let shared = ShardContext {
            host,
            storage,
            links,
            view,
            config,
            metrics,
            tracer,
            tasks,
            cache,
            keys,
            retention_holds: Default::default(),
            hold_queries: OnceLock::new(),
            queue_budget,
            outboxes,
            misplaced_keys: watch::Sender::default(),
            stalls,
            move_limiter: load::MoveLimiter::default(),
            compacting,
            transaction_window: tokio::sync::Semaphore::new(transactions::WINDOW_BYTES_MAX),
            manager: OnceLock::new(),
        };
        let inner = Inner { shared: Arc::new(shared), replicas: Mutex::default(), stamps: Mutex::default() };
        let manager = ShardManager { inner: Arc::new(inner) };
        manager.inner.shared.manager.get_or_init(|| Arc::downgrade(&manager.inner));
        manager.inner.shared.tasks.spawn_on(Workers::Storage, "segment repair", repair::run(manager.clone()));
        manager
    }

    /// Returns the metrics.
    pub fn metrics(&self) -> &ShardMetrics {
        &self.inner.shared.metrics
    }

    /// Returns the tracker of background work that keeps failing.
    pub fn stalls(&self) -> &StallTracker {
        &self.inner.shared.stalls
    }

    /// Returns the tracer for event spans.
    pub fn tracer(&self) -> &Tracer {
        &self.inner.shared.tracer
    }

    /// Creates a replica's state machine, from its last checkpoint if it has one. Called before the Raft group starts,
    /// once the group exists in the storage.
    ///
    /// # Errors
    /// `InvalidData` if the checkpoint is not readable.
    pub fn machine(&self, shard: ShardId, checkpoint: Option<(LogPosition, Bytes)>) -> io::Result<Box<dyn AnyMachine>> {
        let shared = self.inner.shared.clone();
        let segments = shared.storage.segments(RaftGroup::of(shard));
        let state = machine::recover(shard, checkpoint)?;
        let replica = Arc::new(ShardReplica::new(shard, shared, segments, state));
        if let Some(former) = self.replicas().insert(shard, replica.clone()) {
            former.gone.cancel();
        }
        replica.shared.storage.register(RaftGroup::of(shard), Arc::new(machine::Checkpoints(replica.clone())));
        Ok(Box::new(machine::Machine::new(replica)))
    }

    /// Spawns a replica's tasks. Called once, when its Raft group has started.
    pub fn started(&self, shard: ShardId, group: RaftReplica) {
        let Some(replica) = self.replica(shard) else { return };
        group.set_transfer_hook(dispatch::transfer_hook(Arc::downgrade(&replica)));
        replica.started(group);
        let spawn_until_stopped = |name, work: BoxFuture<'static, ()>| {
            let gone = replica.gone.clone();
            replica.spawn(name, async move { gone.run_until_cancelled(work).await.unwrap_or(()) });
        };
        spawn_until_stopped("shard timer", Box::pin(timer::run(replica.clone())));
        spawn_until_stopped("shard retention", Box::pin(retention::run(replica.clone())));
        spawn_until_stopped("key expiry", Box::pin(keys::sweeper::run(replica.clone())));
        spawn_until_stopped("producer expiry", Box::pin(producer_expiry::run(replica.clone())));
        spawn_until_stopped("shard compaction", Box::pin(compaction::run(replica.clone())));
        spawn_until_stopped(
            "transaction timeouts",
            Box::pin(transactions::supervise(self.transactions(), replica.clone())),
        );
        replica.clone().spawn("shard owner", async move {
            replica.gone.run_until_cancelled(Stage::Owner.of(owner::run(replica.clone()))).await;
            owner::leave(&replica);
        });
    }

    /// Removes a replica whose Raft group is stopping, and cancels its tasks.
    pub fn stopped(&self, shard: ShardId) {
        let replica = self.replicas().remove(&shard);
        if let Some(replica) = replica {
            replica.gone.cancel();
        }
    }

    /// Appends a packed batch as the shard leader. Fails with `NOT_OWNER` and the leader's ID if another node leads.
    ///
    /// The batch is queued before this function returns, so call it in the order of a producer's batches. The future resolves when the
    /// batch is committed or, with ACCEPTED, queued.
    pub fn append(&self, caller: &Caller, append: ForwardAppend) -> BoxFuture<'static, Result<Appended, v1::Error>> {
        let mut group = AppendGroup::with_capacity(1);
        self.admit(self.replica(ShardId(append.shard)).as_ref(), caller, append, &mut group);
        Box::pin(group.into_single())
    }

    /// Like [`ShardManager::append`], for all batches of a forwarded frame. Resolves to the encoded `ForwardAnswer`.
    pub fn append_frame(&self, mut frame: ForwardAppend) -> BoxFuture<'static, Bytes> {
        let more = std::mem::take(&mut frame.more);
        let replica = self.replica(ShardId(frame.shard));
        let mut group = AppendGroup::with_capacity(1 + more.len());
        for mut append in std::iter::once(frame).chain(more) {
            let replica = replica.as_ref().filter(|replica| replica.shard == ShardId(append.shard));
            self.admit(replica, &Caller::from_wire(append.caller.take()), append, &mut group);
        }
        Box::pin(group.into_encoded())
    }

    /// Adds a batch to `group`, and queues it unless it is rejected.
    fn admit(
        &self,
        replica: Option<&Arc<ShardReplica>>,
        caller: &Caller,
        append: ForwardAppend,
        group: &mut AppendGroup,
    ) {
        let shard = append.shard;
        let admitted = match replica {
            Some(replica) => Stage::Owner.run(|| admission::append(replica, append, group)),
            None => Err(weft_cluster_events::rejections::elsewhere(None)),
        };
        if let Err(error) = admitted {
            tracing::debug!(%caller, reason = error.message, "rejected a batch");
            group.push(Err(error));
        } else if let Some(span) =
            self.inner.shared.tracer.follow(&caller.trace, SpanKind::Internal, || "append".into())
        {
            group.trace(span.with("weft.shard", shard.to_string()));
        }
    }

    /// Serves one deliver stream of node `from`, for an observer or a group's consumer, until either side ends it.
    ///
    /// `requests` carries the frames after `open`. `responses` is bounded, which provides backpressure. All partitions
    /// must belong to one shard. If this side ends the stream, its last frame is `gone`.
    pub async fn deliver(
        &self,
        from: NodeId,
        caller: &Caller,
        open: DeliverOpen,
        requests: Receiver<DeliverRequest>,
        responses: Sender<DeliverResponse>,
    ) {
        let _counted = GaugeGuard::new(&self.inner.shared.metrics.deliver_streams);
        let ended = match self.replica_for_stream(&open) {
            Ok(replica) if open.group == 0 => feed::serve(replica, from, caller, open, requests, &responses).await,
            Ok(replica) => dispatch::serve(replica, from, caller, open, requests, &responses).await,
            Err(error) => Err(error),
        };
        if let Err(error) = ended {
            tracing::debug!(%caller, reason = error.message, "closing a deliver stream");
            let frame = Some(deliver_response::Frame::Gone(error));
            // The send fails only if the reader has already disconnected.
            let _ = responses.send(DeliverResponse { frame }).await;
        }
    }

    /// Settles a group's events in one partition as its leader, and returns how many changed.
    ///
    /// # Errors
    ///
    /// `NOT_OWNER`, `UNKNOWN_GROUP`, `OUTCOME_UNKNOWN`, or `OVERLOADED` if too many events wait for redelivery.
    pub async fn settle(&self, caller: &Caller, settle: Settle) -> Result<u64, v1::Error> {
        let id = PartitionId { topic: TopicId(settle.topic), index: settle.partition };
        let replica = self.replica_of(id)?;
        let group = settle.group;
        let settlement = settle.settlement();
        tracing::info!(%caller, partition = %id, group, ?settlement, "settling events of a consumer group");
        dispatch::settle(&replica, id, settle).await
    }

    /// Resolves when a node is declared dead. Its link may still be open, because nothing closes a connection into a black hole.
    pub async fn wait_until_dead(&self, node: NodeId) {
        let mut view = self.inner.shared.view.clone();
        if view.wait_for(|view| view.down(node)).await.is_err() {
            // This node is stopping, and its tasks with it.
            std::future::pending::<()>().await;
        }
    }

    /// Returns offsets, sizes and cursors of the partitions that this node leads, and omits others.
    ///
    /// The result reflects all commits before the call: a quorum of each shard must confirm the leadership within 500 ms, or the shard
    /// is omitted. With `since`, also returns the first offset stored at or after that time.
    pub async fn stats(
        &self,
        caller: &Caller,
        partitions: &[PartitionId],
        since: Option<Millis>,
    ) -> Vec<PartitionStat> {
        tracing::trace!(%caller, partitions = partitions.len(), "serving partition statistics");
        let view = self.inner.shared.view();
        let mut by_shard = BTreeMap::<ShardId, Vec<PartitionId>>::new();
        for partition in partitions {
            if let Some(shard) = view.shard_of(*partition) {
                by_shard.entry(shard).or_default().push(*partition);
            }
        }
        let confirmed = by_shard.into_iter().map(|(shard, partitions)| async move {
            let replica = self.replica(shard)?;
            let epoch = replica.confirm().await.ok()?;
            let stat = |id: &PartitionId| Some(PartitionStat { epoch: epoch.0, ..machine::stat(&replica, *id)? });
            let mut stats: Vec<_> = partitions.iter().filter_map(stat).collect();
            if let Some(since) = since {
                for stat in &mut stats {
                    let id = PartitionId { topic: TopicId(stat.topic), index: stat.partition };
                    stat.since_offset = replica.seek(id, stat.start_offset, since).await.ok()?;
                }
            }
            Some(stats)
        });
        futures::future::join_all(confirmed).await.into_iter().flatten().flatten().collect()
    }

    /// Returns the sizes in bytes of the partitions that this node leads, and omits others. Meant for bulk use, so leadership is not
    /// confirmed.
    pub fn sizes(&self, partitions: &[PartitionId]) -> Vec<PartitionStat> {
        let view = self.inner.shared.view();
        let size = |id: &PartitionId| {
            let replica = self.replica(view.shard_of(*id)?)?;
            replica.acting().ok()?;
            let bytes = replica.segments.bytes(*id);
            Some(PartitionStat { topic: id.topic.0, partition: id.index, bytes, ..PartitionStat::default() })
        };
        partitions.iter().filter_map(size).collect()
    }

    /// Returns the replica that serves a deliver stream, if all its partitions are in one shard and this node leads
    /// that shard or need not.
    fn replica_for_stream(&self, open: &DeliverOpen) -> Result<Arc<ShardReplica>, v1::Error> {
        let view = self.inner.shared.view();
        let topic = TopicId(open.topic);
        let mut shards = open.partitions.iter().map(|index| view.shard_of(PartitionId { topic, index: *index }));
        let first = shards
            .next()
            .ok_or_else(|| weft_cluster_events::rejections::invalid("a deliver stream names no partition"))?;
        let shard = first.ok_or_else(|| weft_cluster_events::rejections::elsewhere(None))?;
        if shards.any(|other| other != Some(shard)) {
            return Err(weft_cluster_events::rejections::invalid(
                "a deliver stream names partitions of several shards",
            ));
        }
        let replica = self.replica(shard).ok_or_else(|| weft_cluster_events::rejections::elsewhere(None))?;
        if open.group != 0 || open.applied_index_min.is_none() {
            replica.acting()?;
        }
        Ok(replica)
    }

    fn replica_of(&self, partition: PartitionId) -> Result<Arc<ShardReplica>, v1::Error> {
        let shard = self.inner.shared.view().shard_of(partition);
        shard.and_then(|shard| self.replica(shard)).ok_or_else(|| weft_cluster_events::rejections::elsewhere(None))
    }

    fn replica(&self, shard: ShardId) -> Option<Arc<ShardReplica>> {
        self.replicas().get(&shard).cloned()
    }

    fn replicas(&self) -> MutexGuard<'_, BTreeMap<ShardId, Arc<ShardReplica>>> {
        self.inner.replicas.lock()
    }
}
