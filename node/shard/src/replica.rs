//! The state that a replica's state machine, leader task and readers share.

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use weft_cluster_base::ids::{Epoch, LogPosition, Millis, Offset, PartitionId, RaftGroup, ShardId};
use weft_cluster_events::rejections;
use weft_cluster_events::shard::State;

use bytes::Bytes;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weft_batch::{Batch, Header};
use weft_host::Workers;
use weft_proto::internal::v1::HandledTold;
use weft_raft::{Leadership, RaftReplica};
use weft_storage::Segments;

use super::ShardContext;
use super::dispatch::Dispatchers;
use super::feed::Observers;
use super::kafka_groups::CoordinatorSlot;
use super::key_watches::{KeyWatches, WatchId};
use super::queue::Queue;
use super::readpoint::ReadPoints;

/// The replicated state and its checkpoint status. The lock is held while one entry is applied.
pub(super) struct ReplicaState {
    pub(super) shard: State,
    /// The position of the last durable checkpoint.
    pub(super) frozen: Option<LogPosition>,
    /// Set while a snapshot is being installed, when no checkpoint may capture this state.
    pub(super) installing: bool,
}

/// The end of a partition, as seen by its readers.
#[derive(Default)]
pub(super) struct Tail {
    /// The offset after the last event that may be read.
    end: AtomicU64,
    /// Set before `end` covers any batch of a Kafka transaction. Until then, readers need not consult the shard's state.
    is_transactional: AtomicBool,
    readers: AtomicUsize,
    /// One entry for each `Reader` of all keys.
    notifies: Mutex<Vec<Arc<Notify>>>,
    key_watches: Mutex<KeyWatches>,
}

/// One shard's replica on this node.
pub(super) struct ShardReplica {
    pub(super) shard: ShardId,
    pub(super) shared: Arc<ShardContext>,
    pub(super) segments: Segments,
    pub(super) queue: Arc<Queue>,
    pub(super) dispatchers: Dispatchers,
    pub(super) observers: Observers,
    pub(super) load: super::load::LoadCounters,
    pub(super) read_points: ReadPoints,
    pub(super) cuts: Mutex<weft_cluster_events::cut::ShardCuts>,
    pub(super) kafka_coordinator: CoordinatorSlot,
    /// Signals a change that dispatch tasks must see: group settings, start offsets, outbox capacity or redrives.
    pub(super) groups_changed: watch::Sender<()>,
    /// Signals a change to the delayed events or schedules.
    pub(super) timers: watch::Sender<()>,
    /// Signals new outputs of acks.
    pub(super) outputs: watch::Sender<()>,
    /// Signals that a compacted partition has new events, or that a partition's settings have changed.
    pub(super) keys_changed: Notify,
    /// Signals that groups may have finished events that publishers are waiting for, or that outputs are stored.
    pub(super) settled: watch::Sender<()>,
    /// Signals that a Kafka transaction may have become active.
    pub(super) transactions_changed: Notify,
    /// Incremented, under the state lock, whenever the state forgets aborted ranges other than by retention, or compaction progress.
    pub(super) purges: AtomicU64,
    /// Outcomes that were reported to publishers. The next proposal deletes them from the state.
    pub(super) reported_outcomes: Mutex<Vec<HandledTold>>,
    /// Cancelled when the replica leaves this node.
    pub(super) gone: CancellationToken,
    state: Mutex<ReplicaState>,
    tails: Mutex<BTreeMap<PartitionId, Arc<Tail>>>,
    /// The last epoch in which this node was the acting leader, and when that began.
    acting_since: Mutex<Option<(Epoch, Instant)>>,
    group: OnceLock<(RaftReplica, watch::Receiver<Leadership>)>,
    /// Holds the position of a checkpoint that became durable before the Raft group started.
    checkpointed: Mutex<Option<LogPosition>>,
}

impl ShardReplica {
    /// Spawns a task on the shard's Raft thread.
    pub(super) fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.shared.tasks.spawn_on(Workers::Lane(RaftGroup::of(self.shard).0), name, task);
    }

    pub(super) fn new(shard: ShardId, shared: Arc<ShardContext>, segments: Segments, state: ReplicaState) -> Self {
        let replica = ShardReplica {
            shard,
            queue: Queue::new(shared.queue_budget.clone(), shared.shard_queue_bytes()),
            shared,
            segments,
            dispatchers: Dispatchers::default(),
            observers: Observers::default(),
            load: Default::default(),
            read_points: ReadPoints::default(),
            cuts: Mutex::default(),
            kafka_coordinator: CoordinatorSlot::default(),
            groups_changed: watch::Sender::new(()),
            timers: watch::Sender::new(()),
            outputs: watch::Sender::new(()),
            keys_changed: Notify::new(),
            settled: watch::Sender::new(()),
            transactions_changed: Notify::new(),
            purges: AtomicU64::new(0),
            reported_outcomes: Mutex::default(),
            gone: CancellationToken::new(),
            state: Mutex::new(state),
            tails: Mutex::default(),
            acting_since: Mutex::default(),
            group: OnceLock::new(),
            checkpointed: Mutex::default(),
        };
        replica.reload();
        replica
    }

    /// Locks the replica's state.
    pub(super) fn state(&self) -> MutexGuard<'_, ReplicaState> {
        self.state.lock()
    }

    /// Attaches the Raft group once it has started.
    pub(super) fn started(&self, group: RaftReplica) {
        let leadership = group.leadership();
        if let Some(at) = self.lock_checkpointed().take() {
            group.checkpointed(at);
        }
        // A second call would be a bug in weft-raft. The first group is kept.
        let _ = self.group.set((group, leadership));
    }

    /// Records that a durable checkpoint covers the log up to `at`.
    pub(super) fn checkpointed(&self, at: LogPosition) {
        match self.group.get() {
            Some((group, _)) => group.checkpointed(at),
            None => *self.lock_checkpointed() = Some(at),
        }
    }

    /// Returns the Raft group, once it has started.
    pub(super) fn group(&self) -> Option<&RaftReplica> {
        self.group.get().map(|(group, _)| group)
    }

    /// The leadership as known to this replica. Never acting while the group is not running.
    pub(super) fn leadership(&self) -> Leadership {
        match self.group.get() {
            Some((_, leadership)) if !self.gone.is_cancelled() => leadership.borrow().clone(),
            _ => Leadership::default(),
        }
    }

    /// The log time that the shard's next entry would get.
    pub(super) fn log_time(&self, previous: Millis) -> Millis {
        let voters = || self.group().map(|group| group.voters().into_values().collect()).unwrap_or_default();
        self.shared.links.log_time(previous, voters)
    }

    /// The time by which data is deleted for its age: log time, without a recent jump of the clocks.
    pub(super) fn retention_time(&self, previous: Millis) -> Millis {
        self.log_time(previous).min(self.shared.links.local_time().steady)
    }

    /// Records that this node is the acting leader in `epoch`.
    pub(super) fn record_acting(&self, epoch: Epoch) {
        let mut since = self.acting_since.lock();
        if since.is_none_or(|(known, _)| known != epoch) {
            *since = Some((epoch, Instant::now()));
        }
    }

    /// Milliseconds since this node became the acting leader in its latest epoch.
    pub(super) fn acting_ms(&self) -> u64 {
        let since = self.acting_since.lock().map(|(_, since)| since);
        since.map_or(0, |since| u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    /// Watches the leadership. Returns `None` until the group has started.
    pub(super) fn leaderships(&self) -> Option<watch::Receiver<Leadership>> {
        self.group.get().map(|(_, leadership)| leadership.clone())
    }

    /// Returns the leadership if this node is the acting leader, or else the `NOT_OWNER` error to respond with.
    pub(super) fn acting(&self) -> Result<Leadership, weft_proto::v1::Error> {
        let leadership = self.leadership();
        if leadership.acting {
            return Ok(leadership);
        }
        // If this node is elected but not yet acting, redirecting the caller to it would not help.
        let hint = leadership.leader.filter(|leader| *leader != self.shared.me());
        Err(rejections::elsewhere(hint))
    }

    /// Makes the ends of these partitions visible to readers and wakes them.
    pub(super) fn publish(&self, ends: impl IntoIterator<Item = (PartitionId, Offset)>) {
        for (partition, end) in ends {
            let tail = self.tail(partition);
            let before = tail.end.swap(end.0, Ordering::Release);
            if before > end.0 {
                // This happens only if a peer lost acknowledged entries and still became the leader.
                tracing::error!(shard = %self.shard, %partition, before, %end, "the end of a partition moved backwards, so committed events are lost");
            }
            tail.wake();
        }
    }

    /// Makes every partition's end offset visible to readers, and drops its cached batches and key index. Called after
    /// the replica starts or installs a snapshot.
    pub(super) fn reload(&self) {
        let ends: Vec<_> = {
            let state = self.state();
            let transactional = state.shard.partitions().filter(|(_, partition)| partition.transactions().is_some());
            transactional.for_each(|(id, _)| self.mark_transactional(id));
            self.transactions_changed.notify_one();
            let tails = self.tails();
            let ends = state.shard.partitions().map(|(id, partition)| (id, partition.visible_end()));
            // Allocate no tail for partitions that were never written or read. There may be hundreds of thousands.
            ends.filter(|(id, end)| *end > Offset(0) || tails.contains_key(id)).collect()
        };
        for (partition, _) in &ends {
            self.shared.cache.forget(*partition);
            self.shared.keys.forget(*partition);
            self.tail(*partition).key_watches.lock().invalidate();
        }
        self.publish(ends);
    }

    /// Forgets a partition that was dropped.
    pub(super) fn drop_partition(&self, partition: PartitionId) -> io::Result<()> {
        self.shared.cache.forget(partition);
        self.shared.keys.forget(partition);
        let tail = self.tails().remove(&partition);
        if let Some(tail) = tail {
            tail.end.store(0, Ordering::Release);
            tail.key_watches.lock().invalidate();
            tail.wake();
        }
        self.segments.drop_partition(partition)
    }

    /// The offset after the last event that may be read.
    pub(super) fn end(&self, partition: PartitionId) -> u64 {
        self.tails().get(&partition).map_or(0, |tail| tail.end.load(Ordering::Acquire))
    }

    /// Returns [`ShardReplica::end`], and whether the events before it may include some of a Kafka transaction.
    pub(super) fn readable_end(&self, partition: PartitionId) -> (u64, bool) {
        let load = |tail: &Arc<Tail>| (tail.end.load(Ordering::Acquire), tail.is_transactional.load(Ordering::Acquire));
        self.tails().get(&partition).map_or((0, false), load)
    }

    /// Returns the partitions that Kafka transactions have used.
    pub(super) fn transactional_partitions(&self) -> Vec<PartitionId> {
        let tails = self.tails();
        tails.iter().filter(|(_, tail)| tail.is_transactional.load(Ordering::Relaxed)).map(|(id, _)| *id).collect()
    }

    /// Makes the partition's readers check for open and aborted transactions.
    pub(super) fn mark_transactional(&self, partition: PartitionId) {
        self.tail(partition).is_transactional.store(true, Ordering::Release);
    }

    /// The first offset that retention has not deleted.
    pub(super) fn start(&self, partition: PartitionId) -> u64 {
        self.state().shard.partition(partition).map_or(0, |partition| partition.start().0)
    }

    /// Whether the partition has live readers.
    pub(super) fn has_readers(&self, partition: PartitionId) -> bool {
        self.tails().get(&partition).is_some_and(|tail| tail.readers.load(Ordering::Relaxed) > 0)
    }

    /// Wakes `notify` whenever the partition grows or is deleted, until the guard is dropped.
    pub(super) fn listen(&self, partition: PartitionId, notify: &Arc<Notify>) -> Reader {
        let tail = self.tail(partition);
        tail.readers.fetch_add(1, Ordering::Relaxed);
        tail.notifies().push(notify.clone());
        Reader { tail, notify: notify.clone(), key_watch: None }
    }

    /// Like [`ShardReplica::listen`], but only for the batches that have a key with this hash.
    pub(super) fn listen_to_key(&self, partition: PartitionId, notify: &Arc<Notify>, key_hash: u64) -> Reader {
        let tail = self.tail(partition);
        tail.readers.fetch_add(1, Ordering::Relaxed);
        // While the state is locked, no batch is applied without the watch.
        let state = self.state();
        let end = state.shard.partition(partition).map_or(0, |partition| partition.end().0);
        let key_watch = Some(tail.key_watches.lock().add(key_hash, notify.clone(), end));
        Reader { tail, notify: notify.clone(), key_watch }
    }

    /// Shows a new batch to the partition's key watches, before it is published.
    pub(super) fn record_keys(&self, partition: PartitionId, header: &[u8], body: &[u8]) {
        let tail = self.tail(partition);
        let mut watches = tail.key_watches.lock();
        if watches.is_empty() {
            return;
        }
        let Ok(batch) = Batch::parse([header, body].concat().into()) else { return watches.invalidate() };
        let offsets = batch.header().base_offset..batch.header().end_offset();
        watches.record(&offsets, batch.envelopes().map(|envelope| envelope.key_hash));
    }

    /// Reads whole committed batches, starting with the one that contains `from`, up to `bytes_max` but at least one.
    /// Skips events deleted by retention or compaction. The result is empty at the end of the partition.
    ///
    /// The batches can belong to open and aborted Kafka transactions. Subscribers must use [`ShardReplica::read_stable`].
    pub(super) async fn read(
        self: &Arc<Self>,
        partition: PartitionId,
        from: u64,
        bytes_max: usize,
    ) -> io::Result<Vec<Bytes>> {
        self.read_below(partition, from, self.end(partition), bytes_max).await
    }

    /// Like [`ShardReplica::read`], up to `end`, which must not exceed the partition's readable end.
    pub(super) async fn read_below(
        self: &Arc<Self>,
        partition: PartitionId,
        from: u64,
        end: u64,
        bytes_max: usize,
    ) -> io::Result<Vec<Bytes>> {
        if from >= end {
            return Ok(Vec::new());
        }
        if let Some(batches) = self.shared.cache.read(partition, from, end, bytes_max) {
            self.shared.metrics.tail_hits.inc();
            return Ok(batches);
        }
        self.shared.metrics.tail_misses.inc();
        let mut batches = self.read_stored(partition, Offset(from), bytes_max).await?;
        // The segments may contain batches that are appended but not yet published.
        while batches.last().is_some_and(|batch| !ends_by(batch, end)) {
            batches.pop();
        }
        self.check_gaps(partition, from, &batches)?;
        Ok(batches)
    }

    /// Fails if `batches` have a gap that retention or compaction cannot explain. A group counts missing offsets as
    /// processed, so such a gap would lose events silently.
    pub(super) fn check_gaps(&self, partition: PartitionId, from: u64, batches: &[Bytes]) -> io::Result<()> {
        let mut next = from;
        let mut gap = None;
        for batch in batches {
            let header = Header::read(batch).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            if next < header.base_offset {
                gap = Some((next, header.base_offset));
            }
            next = header.end_offset();
        }
        let Some((first, end)) = gap else { return Ok(()) };
        // Check the state after the read, because more events may have been deleted during it.
        let state = self.state();
        let is_whole = state.shard.partition(partition).is_some_and(|partition| partition.contiguous_from().0 < end);
        if !is_whole || state.installing {
            return Ok(());
        }
        let message = format!("events {first} to {} of partition {partition} are missing", end - 1);
        Err(io::Error::new(io::ErrorKind::InvalidData, message))
    }

    /// Returns the offset of the first batch from `start` whose log time is at least `since`, or the end if there is
    /// none. Log time never decreases within a shard, so this is a binary search.
    pub(super) async fn seek(self: &Arc<Self>, partition: PartitionId, start: u64, since: Millis) -> io::Result<u64> {
        let mut low = start;
        let mut high = self.end(partition);
        if let Ok(found) = self.segments.seek_log_time(partition, Offset(start), since).await {
            return Ok(found.0.min(high).max(start));
        }

        // Other replicas can supply the batches of a damaged segment. Lost events that may be late enough are not skipped.
        while low < high {
            let middle = low + (high - low) / 2;
            let Some(batch) = self.next_intact_batch(partition, middle).await? else {
                high = middle;
                continue;
            };
            let header = Header::read(&batch).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            if header.log_time_ms < since.0 {
                low = header.end_offset();
            } else {
                // Continue below the batch that contains `middle`. If `middle` is in a gap, the batch starts after it,
                // so continue below `middle`.
                high = header.base_offset.min(middle).max(low);
            }
        }
        Ok(low)
    }

    fn tail(&self, partition: PartitionId) -> Arc<Tail> {
        self.tails().entry(partition).or_default().clone()
    }

    fn tails(&self) -> MutexGuard<'_, BTreeMap<PartitionId, Arc<Tail>>> {
        self.tails.lock()
    }

    fn lock_checkpointed(&self) -> MutexGuard<'_, Option<LogPosition>> {
        self.checkpointed.lock()
    }
}

impl Tail {
    fn notifies(&self) -> MutexGuard<'_, Vec<Arc<Notify>>> {
        self.notifies.lock()
    }

    fn wake(&self) {
        self.notifies().iter().for_each(|notify| notify.notify_one());
        self.key_watches.lock().wake();
    }
}

/// Registers a live reader. While it exists, the partition's new batches enter the tail cache.
pub(super) struct Reader {
    tail: Arc<Tail>,
    notify: Arc<Notify>,
    key_watch: Option<WatchId>,
}

impl Reader {
    /// Returns the offset at which to continue after reading up to `next`, or `None` if no stored event has the reader's key.
    pub(super) fn next_offset(&self, next: u64) -> Option<u64> {
        self.key_watch.map_or(Some(next), |id| self.tail.key_watches.lock().next_offset(id, next))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.tail.readers.fetch_sub(1, Ordering::Relaxed);
        if let Some(id) = self.key_watch {
            return self.tail.key_watches.lock().remove(id);
        }
        let mut notifies = self.tail.notifies();
        if let Some(index) = notifies.iter().position(|notify| Arc::ptr_eq(notify, &self.notify)) {
            notifies.remove(index);
        }
    }
}

pub(super) fn ends_by(batch: &[u8], end: u64) -> bool {
    weft_batch::Header::read(batch).is_ok_and(|header| header.end_offset() <= end)
}
