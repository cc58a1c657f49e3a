//! Ready events that wait for their turn, by partition and by lane.

use std::collections::{BTreeMap, VecDeque};

use super::ConsumerId;
use super::timers::EventPosition;

/// A ready event, with the consumer that had the previous event of its key.
pub(super) type ReadyEvent = (EventPosition, Option<ConsumerId>);

/// Partitions take turns, and so do the lanes of a partition. Each lane is a queue.
#[derive(Debug, Default)]
pub(super) struct Queues {
    /// No entry is empty.
    partitions: BTreeMap<u32, Lanes>,
    /// The next turn goes to this partition, or to the first after it.
    next: u32,
}

#[derive(Debug, Default)]
struct Lanes {
    /// No queue is empty.
    queues: BTreeMap<u64, VecDeque<ReadyEvent>>,
    /// The keys of `queues`, in the order of their turns.
    turns: VecDeque<u64>,
    len: usize,
}

impl Queues {
    pub(super) fn push_back(&mut self, lane: u64, event: ReadyEvent) {
        self.queue_for(lane, event).push_back(event);
    }

    pub(super) fn push_front(&mut self, lane: u64, event: ReadyEvent) {
        self.queue_for(lane, event).push_front(event);
    }

    /// Returns the queue to which the caller adds `event`.
    fn queue_for(&mut self, lane: u64, ((partition, _), _): ReadyEvent) -> &mut VecDeque<ReadyEvent> {
        let lanes = self.partitions.entry(partition).or_default();
        lanes.len += 1;
        lanes.queues.entry(lane).or_insert_with(|| {
            lanes.turns.push_back(lane);
            VecDeque::new()
        })
    }

    /// Removes the event whose turn it is. `capacity` returns the number of events that a partition can still deliver.
    pub(super) fn pop(&mut self, capacity: impl Fn(u32) -> usize) -> Option<ReadyEvent> {
        if self.partitions.is_empty() {
            return None;
        }
        let in_turn = self.partitions.range(self.next..).chain(self.partitions.range(..self.next));
        let partition = in_turn.map(|(partition, _)| *partition).find(|partition| capacity(*partition) > 0)?;
        self.next = partition + 1;

        let lanes = self.partitions.get_mut(&partition)?;
        let lane = lanes.turns.pop_front()?;
        let queue = lanes.queues.get_mut(&lane)?;
        let event = queue.pop_front();
        if queue.is_empty() {
            lanes.queues.remove(&lane);
        } else {
            lanes.turns.push_back(lane);
        }
        lanes.len -= 1;
        if lanes.len == 0 {
            self.partitions.remove(&partition);
        }
        event
    }

    /// Counts the events that fit their partitions' capacity.
    pub(super) fn available(&self, capacity: impl Fn(u32) -> usize) -> usize {
        self.partitions.iter().map(|(partition, lanes)| lanes.len.min(capacity(*partition))).sum()
    }

    pub(super) fn contains(&self, partition: u32) -> bool {
        self.partitions.contains_key(&partition)
    }

    pub(super) fn remove(&mut self, partition: u32) {
        self.partitions.remove(&partition);
    }
}
