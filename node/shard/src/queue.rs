//! The FIFO queue of work for a shard's next proposal, with byte limits.
//!
//! Work gets its position on arrival, even if it must wait for capacity, so later work never overtakes it. Waiting work
//! is admitted in order as capacity is released.

use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use weft_cluster_base::ids::PartitionId;
use weft_cluster_events::shard::Refusal;

use bytes::Bytes;
use tokio::sync::{Notify, oneshot};
use weft_proto::internal::v1::{
    AckCommand, Awaited, BatchIds, ExpireProducers, KafkaGroupCommand, KafkaGroupError, OutboxRoute, OutboxSent,
    OutputProgress, RestoreCommand, Skipped, TimedCommands, TransactionCommand, TransactionResult, TrimPartition,
};
use weft_proto::v1::{Error, RestoreProgress};

use super::append_group::AppendReply;
use super::conditions::QueuedCondition;

/// The bytes that an ack or another small command counts against the limits.
const ACK_BYTES: usize = 256;

/// The byte limit for queued work across all shards of the node. Shards that exceed it wait in FIFO order.
pub(super) struct QueueBudget {
    bytes_max: usize,
    state: Mutex<BudgetState>,
}

struct BudgetState {
    free: usize,
    blocked: VecDeque<Weak<Queue>>,
}

/// A reservation of bytes in both the node's and the shard's limit, released on drop.
pub(super) struct Permit {
    // Weak, because the queue owns the work that holds its permits.
    queue: Weak<Queue>,
    node: Arc<QueueBudget>,
    bytes: usize,
}

/// Work for the owner.
pub(super) enum Work {
    Append(Append),
    Ack(Ack),
    Outbox(OutboxProgress),
    Timed(TimerWork),
    Trim(Trim),
    Restore(Restore),
    KafkaGroups(KafkaGroupWrite),
    Transaction(Box<TransactionWrite>),
}

/// A validated batch.
pub(super) struct Append {
    pub(super) partition: PartitionId,
    pub(super) packed: Bytes,
    /// The batch's uncompressed size.
    pub(super) plain_bytes: u64,
    /// With HANDLED, the groups to wait for.
    pub(super) awaited: Option<Awaited>,
    /// Whether replicas deduplicate the event even if it is delayed.
    pub(super) dedup_delayed: bool,
    /// The IDs to deduplicate. `None` at feature level 6.
    pub(super) ids: Option<Box<BatchIds>>,
    /// A `weft.internal.v1.Sequencing`.
    pub(super) sequencing: i32,
    /// Set for a conditional publish.
    pub(super) condition: Option<Box<QueuedCondition>>,
    /// The events that use a sequence number but are not in `packed`.
    pub(super) skipped: Option<Box<Skipped>>,
    /// `None` with ACCEPTED, because the publisher does not wait for the commit.
    pub(super) reply: Option<AppendReply>,
    /// `None` until the queue has capacity.
    pub(super) permit: Option<Permit>,
}

/// A group's delivery results for one partition.
pub(super) struct Ack {
    pub(super) command: AckCommand,
    /// Receives the result once the command is applied.
    pub(super) reply: oneshot::Sender<Result<(), Error>>,
    /// `None` until the queue has capacity.
    pub(super) permit: Option<Permit>,
}

/// Newly assigned routes and published records of the shard's outbox, and the progress of its outputs.
pub(super) struct OutboxProgress {
    pub(super) routes: Vec<OutboxRoute>,
    pub(super) sent: OutboxSent,
    pub(super) outputs: Vec<OutputProgress>,
    /// Receives the result once the command is committed.
    pub(super) reply: oneshot::Sender<Result<(), Error>>,
    /// `None` until the queue has capacity.
    pub(super) permit: Option<Permit>,
}

/// Due events, schedule ticks and ticket cancellations.
pub(super) struct TimerWork {
    pub(super) commands: TimedCommands,
    /// Receives the result once the commands are committed. Their effects must be read from the shard's state.
    pub(super) reply: oneshot::Sender<Result<(), Error>>,
    /// `None` until the queue has capacity.
    pub(super) permit: Option<Permit>,
}

/// New start offsets and compaction targets from retention, or the expiry of producer sessions.
pub(super) struct Trim {
    pub(super) trims: Vec<TrimPartition>,
    pub(super) expire_producers: Option<ExpireProducers>,
    /// Receives the result once the command is committed.
    pub(super) reply: oneshot::Sender<Result<(), Error>>,
    /// `None` until the queue has capacity.
    pub(super) permit: Option<Permit>,
}

/// A validated part of a backup.
pub(super) struct Restore {
    pub(super) command: RestoreCommand,
    /// The total size of its batches.
    pub(super) bytes: usize,
    /// Receives the result once the command is applied.
    pub(super) reply: oneshot::Sender<Result<RestoreProgress, Error>>,
    /// `None` until the queue has capacity.
    pub(super) permit: Option<Permit>,
}

/// Commands of the coordinator of Kafka groups, which are committed together.
pub(super) struct KafkaGroupWrite {
    pub(super) commands: Vec<KafkaGroupCommand>,
    /// Their encoded size.
    pub(super) bytes: usize,
    /// Receives one result per command once they are applied.
    pub(super) reply: oneshot::Sender<Result<Vec<Result<KafkaGroupError, Refusal>>, Error>>,
    /// `None` until the queue has capacity.
    pub(super) permit: Option<Permit>,
}

/// A command of a Kafka transaction.
pub(super) struct TransactionWrite {
    pub(super) command: TransactionCommand,
    /// Its encoded size.
    pub(super) bytes: usize,
    /// Receives the result once the command is applied.
    pub(super) reply: oneshot::Sender<Result<TransactionResult, Error>>,
    /// `None` until the queue has capacity.
    pub(super) permit: Option<Permit>,
}

impl Work {
    pub(super) fn is_conditional(&self) -> bool {
        matches!(self, Work::Append(append) if append.condition.is_some())
    }

    fn bytes(&self) -> usize {
        match self {
            Work::Append(append) if append.packed.is_empty() => ACK_BYTES,
            Work::Append(append) => append.packed.len(),
            Work::Ack(ack) => ACK_BYTES + ack.command.outputs.iter().map(|batch| batch.packed.len()).sum::<usize>(),
            Work::Outbox(_) | Work::Trim(_) => ACK_BYTES,
            Work::Timed(timed) => ACK_BYTES + timed.packed_bytes(),
            Work::Restore(restore) => restore.bytes.max(ACK_BYTES),
            Work::KafkaGroups(write) => write.bytes.clamp(ACK_BYTES, weft_batch::BATCH_BYTES_MAX),
            Work::Transaction(write) => write.bytes.clamp(ACK_BYTES, weft_batch::BATCH_BYTES_MAX),
        }
    }

    fn permit(&mut self) -> &mut Option<Permit> {
        match self {
            Work::Append(append) => &mut append.permit,
            Work::Ack(ack) => &mut ack.permit,
            Work::Outbox(outbox) => &mut outbox.permit,
            Work::Timed(timed) => &mut timed.permit,
            Work::Trim(trim) => &mut trim.permit,
            Work::Restore(restore) => &mut restore.permit,
            Work::KafkaGroups(write) => &mut write.permit,
            Work::Transaction(write) => &mut write.permit,
        }
    }
}

impl TimerWork {
    fn packed_bytes(&self) -> usize {
        let fires = self.commands.fires.iter().map(|fire| fire.packed.len());
        fires.chain(self.commands.ticks.iter().map(|tick| tick.packed.len())).sum()
    }
}

/// The queue of one shard.
pub(super) struct Queue {
    bytes_max: usize,
    state: Mutex<State>,
    notify: Notify,
    node: Arc<QueueBudget>,
}

struct State {
    free: usize,
    /// Work that has a permit and can be proposed.
    ready: VecDeque<Work>,
    /// Work that waits for capacity. It follows all `ready` work.
    blocked: VecDeque<BlockedWork>,
    /// The last ticket given to blocked work.
    tickets: u64,
}

struct BlockedWork {
    ticket: u64,
    work: Work,
    admitted: oneshot::Sender<()>,
}

/// A handle to work that waits for capacity. Dropping it before the work is admitted removes the work from the queue.
pub(super) struct QueueSlot {
    queue: Arc<Queue>,
    ticket: u64,
    admitted: oneshot::Receiver<()>,
}

impl QueueBudget {
    pub(super) fn new(bytes_max: usize) -> Arc<QueueBudget> {
        let state = Mutex::new(BudgetState { free: bytes_max, blocked: VecDeque::new() });
        Arc::new(QueueBudget { bytes_max, state })
    }

    /// The number of reserved bytes.
    pub(super) fn used(&self) -> usize {
        self.bytes_max - self.lock().free
    }

    /// Reserves `bytes` for `queue` if they are free and no other shard has waited longer. Otherwise adds the queue to
    /// the wait list.
    fn try_reserve(&self, bytes: usize, queue: &Arc<Queue>) -> bool {
        let mut state = self.lock();
        let position = state.blocked.iter().position(|other| other.as_ptr() == Arc::as_ptr(queue));
        let next = position.map_or(state.blocked.is_empty(), |position| position == 0);
        if next && state.free >= bytes {
            state.free -= bytes;
            // The shard's next reservation queues behind the other waiting shards.
            if position.is_some() {
                state.blocked.pop_front();
            }
            return true;
        }
        if position.is_none() {
            state.blocked.push_back(Arc::downgrade(queue));
        }
        false
    }

    fn leave(&self, queue: &Queue) {
        self.lock().blocked.retain(|other| !std::ptr::eq(other.as_ptr(), queue));
    }

    /// Offers the free bytes to the waiting shards, in order.
    fn admit_waiting(&self) {
        loop {
            let first = {
                let mut state = self.lock();
                while state.blocked.front().is_some_and(|queue| queue.strong_count() == 0) {
                    state.blocked.pop_front();
                }
                state.blocked.front().and_then(Weak::upgrade)
            };
            let Some(first) = first else { return };
            // If the first shard admits nothing and keeps waiting, the shards behind it must wait too.
            let stays = |queue: &Weak<Queue>| queue.as_ptr() == Arc::as_ptr(&first);
            if !first.admit() && self.lock().blocked.front().is_some_and(stays) {
                return;
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, BudgetState> {
        self.state.lock()
    }
}

impl Queue {
    pub(super) fn new(node: Arc<QueueBudget>, bytes_max: usize) -> Arc<Self> {
        let state = State { free: bytes_max, ready: VecDeque::new(), blocked: VecDeque::new(), tickets: 0 };
        Arc::new(Queue { bytes_max, state: Mutex::new(state), notify: Notify::new(), node })
    }

    /// Appends work to the queue. If it must wait for capacity, returns its slot.
    pub(super) fn enter(self: &Arc<Self>, mut work: Work) -> Option<QueueSlot> {
        assert!(work.permit().is_none(), "new work must not have a permit");
        let mut state = self.lock();
        if state.blocked.is_empty()
            && let Some(permit) = self.try_reserve(&mut state, work.bytes())
        {
            *work.permit() = Some(permit);
            state.ready.push_back(work);
            drop(state);
            self.notify.notify_one();
            return None;
        }
        let (admitted, on_admitted) = oneshot::channel();
        state.tickets += 1;
        let ticket = state.tickets;
        assert!(state.blocked.back().is_none_or(|last| last.ticket < ticket), "blocked work must be in ticket order");
        state.blocked.push_back(BlockedWork { ticket, work, admitted });
        drop(state);
        self.admit();
        let mut slot = QueueSlot { queue: self.clone(), ticket, admitted: on_admitted };
        match slot.admitted.try_recv() {
            Ok(()) => None,
            Err(_) => Some(slot),
        }
    }

    /// Admits blocked work in order while there is capacity, and wakes the owner task. Returns whether any was
    /// admitted.
    fn admit(self: &Arc<Self>) -> bool {
        let mut moved = false;
        {
            let mut state = self.lock();
            while let Some(bytes) = state.blocked.front().map(|first| first.work.bytes()) {
                let Some(permit) = self.try_reserve(&mut state, bytes) else { break };
                let mut first = state.blocked.pop_front().expect("the front exists");
                *first.work.permit() = Some(permit);
                state.ready.push_back(first.work);
                // The slot may have been dropped.
                let _ = first.admitted.send(());
                moved = true;
            }
            if state.blocked.is_empty() {
                self.node.leave(self);
            }
        }
        if moved {
            self.notify.notify_one();
        }
        moved
    }

    /// Reserves capacity for the next work item. If only the node's limit is exhausted, the shard joins the node's wait
    /// list.
    fn try_reserve(self: &Arc<Self>, state: &mut State, bytes: usize) -> Option<Permit> {
        if state.free < bytes {
            // Do not block other shards while this shard's own limit is exhausted.
            self.node.leave(self);
            return None;
        }
        self.node.try_reserve(bytes, self).then(|| {
            state.free -= bytes;
            Permit { queue: Arc::downgrade(self), node: self.node.clone(), bytes }
        })
    }

    /// Whether this shard's own limit has fewer than `bytes` free.
    pub(super) fn is_full(&self, bytes: usize) -> bool {
        self.lock().free < bytes
    }

    /// Removes admitted work from the front of the queue, up to `bytes_max` but at least one item.
    pub(super) fn take(&self, bytes_max: usize) -> Vec<Work> {
        let mut state = self.lock();
        let mut bytes = 0;
        let fits = state.ready.iter().take_while(|work| {
            let first = bytes == 0;
            bytes += work.bytes();
            first || bytes <= bytes_max
        });
        let count = fits.count();
        let mut works: Vec<Work> = state.ready.drain(..count).collect();
        assert!(works.iter_mut().all(|work| work.permit().is_some()), "proposed work must have a permit");
        works
    }

    /// Returns taken work to the front of the queue, in its order.
    pub(super) fn put_back(&self, works: Vec<Work>) {
        let mut state = self.lock();
        works.into_iter().rev().for_each(|work| state.ready.push_front(work));
        drop(state);
        self.notify.notify_one();
    }

    /// Removes all work, admitted or not.
    pub(super) fn take_all(&self) -> Vec<Work> {
        let mut state = self.lock();
        let mut works: Vec<Work> = state.ready.drain(..).collect();
        works.extend(state.blocked.drain(..).map(|first| first.work));
        self.node.leave(self);
        works
    }

    /// Waits until work has been admitted or put back since the last call returned.
    pub(super) async fn notified(&self) {
        self.notify.notified().await;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let shards_wait = {
            let mut node = self.node.lock();
            node.free += self.bytes;
            assert!(node.free <= self.node.bytes_max, "the node's budget was released twice");
            !node.blocked.is_empty()
        };
        if let Some(queue) = self.queue.upgrade() {
            let work_waits = {
                let mut state = queue.lock();
                state.free += self.bytes;
                assert!(state.free <= queue.bytes_max, "the shard's budget was released twice");
                !state.blocked.is_empty()
            };
            if work_waits {
                queue.admit();
            }
        }
        if shards_wait {
            self.node.admit_waiting();
        }
    }
}

impl QueueSlot {
    /// Waits until the work is admitted. Cancel-safe.
    pub(super) async fn admitted(&mut self) {
        // An error means that the work was removed in order to be rejected.
        let _ = (&mut self.admitted).await;
    }

    /// Removes the work from the queue. Returns false if it was already admitted or removed.
    pub(super) fn cancel(&self) -> bool {
        let left = {
            let mut state = self.queue.lock();
            let at = state.blocked.iter().position(|other| other.ticket == self.ticket);
            at.and_then(|at| state.blocked.remove(at))
        };
        let was_there = left.is_some();
        drop(left);
        if was_there {
            // The work behind it may be small enough to fit.
            self.queue.admit();
            self.queue.node.admit_waiting();
        }
        was_there
    }
}

impl Drop for QueueSlot {
    fn drop(&mut self) {
        self.cancel();
    }
}

#[cfg(test)]
mod tests {
    use weft_cluster_base::ids::TopicId;

    use super::*;

    fn append(bytes: usize) -> Work {
        let partition = PartitionId { topic: TopicId(1), index: 0 };
        let packed = vec![0; bytes].into();
        Work::Append(Append {
            partition,
            packed,
            plain_bytes: 0,
            awaited: None,
            dedup_delayed: false,
            ids: None,
            sequencing: 0,
            condition: None,
            skipped: None,
            reply: None,
            permit: None,
        })
    }

    fn sizes(works: &[Work]) -> Vec<usize> {
        works.iter().map(Work::bytes).collect()
    }

    #[test]
    fn takes_work_up_to_limit_and_releases_capacity_on_drop() {
        let node = QueueBudget::new(100);
        let queue = Queue::new(node.clone(), 60);
        for _ in 0..3 {
            assert!(queue.enter(append(20)).is_none(), "the capacity is 60");
        }
        assert!(queue.enter(append(20)).is_some(), "blocked, then cancelled on drop");
        assert!(queue.is_full(20));
        assert_eq!(node.used(), 60, "cancelled work reserves nothing");
        let first = queue.take(45);
        assert_eq!(first.len(), 2);
        drop(first);
        assert_eq!(queue.take(1).len(), 1, "at least one");
        assert_eq!(queue.take(1).len(), 0);
        assert_eq!(node.used(), 0);
    }

    #[tokio::test]
    async fn later_work_never_overtakes_blocked_work() {
        let queue = Queue::new(QueueBudget::new(100), 60);
        assert!(queue.enter(append(50)).is_none());
        let mut second = queue.enter(append(30)).expect("no capacity");
        let third = queue.enter(append(5)).expect("no overtaking");
        drop(queue.take(usize::MAX));
        // The second item is admitted even though its slot has not been polled.
        assert!(queue.enter(append(7)).is_none());
        assert_eq!(sizes(&queue.take(usize::MAX)), [30, 5, 7]);
        second.admitted().await;
        assert!(!second.cancel() && !third.cancel(), "both were admitted");
    }

    #[test]
    fn shards_share_node_budget_in_order_without_starving_large_work() {
        let node = QueueBudget::new(100);
        let one = Queue::new(node.clone(), 100);
        let two = Queue::new(node.clone(), 100);
        assert!(one.enter(append(90)).is_none());
        let large = two.enter(append(50)).expect("no capacity");
        let behind = one.enter(append(5)).expect("the other shard came first");
        drop(one.take(usize::MAX));
        assert_eq!((sizes(&two.take(usize::MAX)), sizes(&one.take(usize::MAX))), (vec![50], vec![5]));
        assert!(!large.cancel() && !behind.cancel());
        assert_eq!(node.used(), 0);
    }

    #[test]
    fn cancelled_work_unblocks_later_work() {
        let node = QueueBudget::new(100);
        let one = Queue::new(node.clone(), 60);
        let two = Queue::new(node.clone(), 60);
        assert!(one.enter(append(60)).is_none());
        let large = two.enter(append(60)).expect("no capacity");
        let small = one.enter(append(10)).expect("the shard has no capacity");
        let other = two.enter(append(20)).expect("behind the large one");
        drop(large);
        assert_eq!(sizes(&two.take(usize::MAX)), [20]);
        assert!(!other.cancel());
        drop(one.take(usize::MAX));
        assert_eq!(sizes(&one.take(usize::MAX)), [10]);
        drop(small);
        assert_eq!(node.used(), 0);
    }
}
