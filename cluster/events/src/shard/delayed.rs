//! Delayed events and their tickets.
//!
//! A delayed event is first stored in a delay log (a bucket): a hidden partition in the shard's own segments. Its
//! offset there is its ticket. This state records only its partition and due time. When it is due, the leader reads it
//! and commits it again, to its real partition, and the same entry ends the ticket. A bucket is deleted once none of
//! its events is waiting.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use weft_batch::Batch;
use weft_cluster_base::ids::{Millis, Offset, PartitionId, TopicId};
use weft_proto::internal::v1::{DelayedBucket, DelayedState, EndedTicket, Fire};
use weft_proto::v1::ErrorCode;

use super::Refusal;
use super::delayed_ids::DelayedIds;

/// Maximum number of waiting delayed events per shard.
pub const DELAYED_EVENTS_MAX: usize = 1_000_000;
/// The number of most recently ended tickets that a shard remembers.
const TICKETS_ENDED_KEPT: usize = 10_000;
/// How far ahead an event may be delayed: 400 days, in milliseconds.
pub const DELAY_MS_MAX: i64 = 400 * 24 * 3_600_000;

/// The topic of all buckets. The registry never assigns this ID.
const BUCKETS: TopicId = TopicId(u32::MAX);
/// The size at which a new bucket is started. Buckets are small so that each can be deleted soon.
const BUCKET_BYTES: u64 = 4 << 20;

/// The delayed events of a shard.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DelayedEvents {
    next_ticket: u64,
    waiting: BTreeMap<u64, Waiting>,
    /// The waiting tickets, ordered by due time.
    by_due: BTreeSet<(Millis, u64)>,
    /// The number of waiting events of each partition.
    counts: BTreeMap<PartitionId, u64>,
    /// By their first ticket.
    buckets: BTreeMap<u64, Bucket>,
    next_bucket: u32,
    ended: VecDeque<(u64, PartitionId, TicketEnd)>,
    ids: DelayedIds,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Waiting {
    partition: PartitionId,
    due: Millis,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Bucket {
    index: u32,
    waiting: u64,
    bytes: u64,
}

/// How a ticket has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TicketEnd {
    /// The event was appended at this offset.
    Delivered(Offset),
    /// The event will never be appended.
    Cancelled,
    /// The event with this ticket has taken its place.
    Replaced(u64),
}

/// The status of a ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ticket {
    /// The event is due at this time.
    Waiting(Millis),
    /// The event was delivered or cancelled.
    Ended(TicketEnd),
}

/// A waiting event and its location.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DueEvent {
    /// When it is to be delivered.
    pub at: Millis,
    /// Its ticket, which is its offset in the bucket.
    pub ticket: u64,
    /// Its destination.
    pub partition: PartitionId,
    /// The bucket that stores it.
    pub bucket: PartitionId,
}

/// Whether a partition is a bucket. Clients cannot publish or subscribe to one.
pub fn is_bucket(partition: PartitionId) -> bool {
    partition.topic == BUCKETS
}

impl DelayedEvents {
    /// Returns the number of waiting events.
    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns the waiting events by due time. Ties are in the order of publishing.
    pub fn by_due(&self) -> impl Iterator<Item = DueEvent> {
        self.by_due.iter().map(|&(at, ticket)| self.due(at, ticket))
    }

    /// Returns a partition's waiting events whose tickets are in `tickets`, in ticket order.
    pub fn waiting_in(&self, partition: PartitionId, tickets: Range<u64>) -> impl Iterator<Item = DueEvent> {
        let waiting = self.waiting.range(tickets).filter(move |(_, waiting)| waiting.partition == partition);
        waiting.map(|(ticket, waiting)| self.due(waiting.due, *ticket))
    }

    /// Returns the event with this ticket, if it is waiting.
    pub fn waiting(&self, ticket: u64) -> Option<DueEvent> {
        self.waiting.get(&ticket).map(|waiting| self.due(waiting.due, ticket))
    }

    /// Returns the first of `offsets` whose event is still needed, or their end. A bucket needs only its waiting events.
    pub fn first_needed(&self, id: PartitionId, offsets: Range<u64>) -> u64 {
        if !is_bucket(id) {
            return offsets.start;
        }
        self.waiting.range(offsets.start..).next().map_or(offsets.end, |(ticket, _)| offsets.end.min(*ticket))
    }

    /// Returns the ticket below which all events of a bucket are, or 0 if there is no such bucket.
    pub(super) fn bucket_end(&self, id: PartitionId) -> u64 {
        let mut buckets = self.buckets.iter();
        let exists = is_bucket(id) && buckets.any(|(_, bucket)| bucket.index == id.index);
        if exists { buckets.next().map_or(self.next_ticket, |(first, _)| *first) } else { 0 }
    }

    fn due(&self, at: Millis, ticket: u64) -> DueEvent {
        let partition = self.waiting[&ticket].partition;
        let (_, bucket) = self.buckets.range(..=ticket).next_back().expect("every waiting event is in a bucket");
        DueEvent { at, ticket, partition, bucket: PartitionId { topic: BUCKETS, index: bucket.index } }
    }

    /// Returns the status of a partition's ticket, or `None` if it never existed or ended long ago.
    pub fn ticket(&self, partition: PartitionId, ticket: u64) -> Option<Ticket> {
        if let Some(waiting) = self.waiting.get(&ticket).filter(|waiting| waiting.partition == partition) {
            return Some(Ticket::Waiting(waiting.due));
        }
        let found = self.ended.iter().rev().find(|(ended, of, _)| (*ended, *of) == (ticket, partition));
        found.map(|(_, _, ended)| Ticket::Ended(*ended))
    }

    /// Returns the tickets of a partition's waiting events whose IDs have this deduplication key.
    pub fn tickets_with_id(&self, partition: PartitionId, key: u128) -> Vec<u64> {
        self.ids.tickets(partition, key)
    }

    /// Returns a partition's waiting events that [`DelayedEvents::tickets_with_id`] cannot find: those without an ID, and those
    /// that were published while the topic did not track IDs.
    pub fn unindexed(&self, partition: PartitionId) -> Vec<DueEvent> {
        let count = self.count_of(partition) - self.ids.count_of(partition);
        let unindexed = self.waiting_in(partition, 0..u64::MAX).filter(|due| self.ids.key(due.ticket).is_none());
        unindexed.take(count as usize).collect()
    }

    /// Returns the partition and the deduplication key of a waiting event that can be found by ID.
    pub(super) fn id_of(&self, ticket: u64) -> Option<(PartitionId, u128)> {
        Some((self.waiting.get(&ticket)?.partition, self.ids.key(ticket)?))
    }

    /// Lets a waiting event be found by ID.
    pub(super) fn index(&mut self, partition: PartitionId, key: u128, ticket: u64) {
        self.ids.insert(partition, key, ticket);
    }

    /// Ends the tickets of a partition's waiting events whose IDs have this deduplication key.
    pub(super) fn end_by_id(&mut self, partition: PartitionId, key: u128, ended: TicketEnd) {
        for ticket in self.ids.tickets(partition, key) {
            self.end(ticket, ended);
        }
    }

    /// Returns the ticket that the next event gets.
    pub fn next_ticket(&self) -> u64 {
        self.next_ticket
    }

    /// Returns the most recently ended tickets, newest first, and whether earlier ones may have been forgotten.
    pub fn recently_ended(&self) -> (impl Iterator<Item = (u64, PartitionId, TicketEnd)>, bool) {
        (self.ended.iter().rev().copied(), self.ended.len() >= TICKETS_ENDED_KEPT)
    }

    /// How many events of a partition wait.
    pub fn count_of(&self, partition: PartitionId) -> u64 {
        self.counts.get(&partition).copied().unwrap_or(0)
    }

    /// Whether `count` more events may wait.
    ///
    /// # Errors
    /// `OVERLOADED`.
    pub(super) fn check(&self, count: u32) -> Result<(), Refusal> {
        if self.waiting.len() + count as usize <= DELAYED_EVENTS_MAX {
            return Ok(());
        }
        let message = format!("this shard has reached its limit of {DELAYED_EVENTS_MAX} delayed events");
        Err(Refusal::over(ErrorCode::Overloaded, "delayed_events_max", DELAYED_EVENTS_MAX as u64, message))
    }

    /// Adds a batch. Returns its first ticket, and the bucket in which it must be stored at that offset.
    pub(super) fn add(&mut self, partition: PartitionId, batch: &Batch, due: Millis) -> (u64, PartitionId) {
        let first = self.next_ticket;
        let count = u64::from(batch.count());
        if self.buckets.last_key_value().is_none_or(|(_, bucket)| bucket.bytes >= BUCKET_BYTES) {
            self.buckets.insert(first, Bucket { index: self.next_bucket, waiting: 0, bytes: 0 });
            self.next_bucket = self.next_bucket.wrapping_add(1);
        }
        let mut bucket = self.buckets.last_entry().expect("there is one now");
        let bucket = bucket.get_mut();
        bucket.waiting += count;
        bucket.bytes += batch.bytes().len() as u64;
        self.next_ticket += count;
        *self.counts.entry(partition).or_default() += count;
        for ticket in first..self.next_ticket {
            self.waiting.insert(ticket, Waiting { partition, due });
            self.by_due.insert((due, ticket));
        }
        (first, PartitionId { topic: BUCKETS, index: bucket.index })
    }

    /// Makes `first` the lowest number of a new ticket.
    pub(super) fn skip_tickets_below(&mut self, first: u64) {
        if first <= self.next_ticket {
            return;
        }
        self.next_ticket = first;
        // Tickets are offsets in a bucket, which cannot have gaps.
        if let Some(mut newest) = self.buckets.last_entry() {
            newest.get_mut().bytes = BUCKET_BYTES;
        }
    }

    /// Whether the tickets of a command are distinct, and all wait for `partition`.
    pub(super) fn may_fire(&self, fire: &Fire, partition: PartitionId) -> bool {
        let waits = |ticket: &u64| self.waiting.get(ticket).is_some_and(|waiting| waiting.partition == partition);
        let once: BTreeSet<&u64> = fire.tickets.iter().collect();
        once.len() == fire.tickets.len() && fire.tickets.iter().all(waits)
    }

    /// Ends a ticket. Has no effect unless the ticket is waiting.
    pub(super) fn end(&mut self, ticket: u64, ended: TicketEnd) {
        let Some(partition) = self.take(ticket) else { return };
        self.ended.push_back((ticket, partition, ended));
        if self.ended.len() > TICKETS_ENDED_KEPT {
            self.ended.pop_front();
        }
    }

    /// Forgets the tickets of a deleted topic.
    pub(super) fn drop_topic(&mut self, topic: TopicId) {
        let gone = self.waiting.iter().filter(|(_, waiting)| waiting.partition.topic == topic);
        for ticket in gone.map(|(ticket, _)| *ticket).collect::<Vec<_>>() {
            self.take(ticket);
        }
        self.ended.retain(|(_, partition, _)| partition.topic != topic);
    }

    /// Removes and returns the buckets without pending events, whose segments can be deleted. The newest stays until it is full.
    pub(super) fn take_empty(&mut self) -> Vec<PartitionId> {
        if self.buckets.is_empty() {
            return Vec::new();
        }
        let empty = self.buckets.iter().filter(|(_, bucket)| bucket.waiting == 0);
        let newest = self.buckets.last_key_value().map(|(first, _)| *first);
        let done = empty.filter(|(first, bucket)| Some(**first) != newest || bucket.bytes >= BUCKET_BYTES);
        let done: Vec<u64> = done.map(|(first, _)| *first).collect();
        let take =
            |first| self.buckets.remove(&first).map(|bucket| PartitionId { topic: BUCKETS, index: bucket.index });
        done.into_iter().filter_map(take).collect()
    }

    fn take(&mut self, ticket: u64) -> Option<PartitionId> {
        let waiting = self.waiting.remove(&ticket)?;
        self.by_due.remove(&(waiting.due, ticket));
        self.ids.remove(waiting.partition, ticket);
        let (_, bucket) = self.buckets.range_mut(..=ticket).next_back().expect("every waiting event is in a bucket");
        bucket.waiting -= 1;
        let count = self.counts.get_mut(&waiting.partition).expect("every waiting event is counted");
        *count -= 1;
        if *count == 0 {
            self.counts.remove(&waiting.partition);
        }
        assert_eq!(self.waiting.len(), self.by_due.len(), "each event has one time");
        Some(waiting.partition)
    }

    /// `None` for a shard that has never had any.
    pub(super) fn to_proto(&self) -> Option<DelayedState> {
        let bucket = |(first, bucket): (&u64, &Bucket)| DelayedBucket {
            index: bucket.index,
            first_ticket: *first,
            waiting: bucket.waiting,
            bytes: bucket.bytes,
        };
        let ended = |(ticket, partition, ended): &(u64, PartitionId, TicketEnd)| EndedTicket {
            ticket: *ticket,
            topic: partition.topic.0,
            partition: partition.index,
            offset: match ended {
                TicketEnd::Delivered(offset) => Some(offset.0),
                TicketEnd::Cancelled | TicketEnd::Replaced(_) => None,
            },
            replaced_by: match ended {
                TicketEnd::Replaced(successor) => Some(*successor),
                TicketEnd::Delivered(_) | TicketEnd::Cancelled => None,
            },
        };
        if self.next_ticket == 0 {
            return None;
        }
        let count = self.waiting.len();
        let (id_tickets, id_keys) = self.ids.to_columns();
        let mut state = DelayedState {
            next_ticket: self.next_ticket,
            tickets: Vec::with_capacity(count),
            due_ms: Vec::with_capacity(count),
            topics: Vec::with_capacity(count),
            partitions: Vec::with_capacity(count),
            buckets: self.buckets.iter().map(bucket).collect(),
            next_bucket: self.next_bucket,
            ended: self.ended.iter().map(ended).collect(),
            id_tickets,
            id_keys: id_keys.into(),
        };
        // A single pass, because the shard is blocked meanwhile.
        for (ticket, waiting) in &self.waiting {
            state.tickets.push(*ticket);
            state.due_ms.push(waiting.due.0);
            state.topics.push(waiting.partition.topic.0);
            state.partitions.push(waiting.partition.index);
        }
        Some(state)
    }

    pub(super) fn from_proto(state: DelayedState) -> Result<DelayedEvents, &'static str> {
        let count = state.tickets.len();
        if state.next_ticket == u64::MAX {
            return Err("ticket numbers");
        }
        if [state.due_ms.len(), state.topics.len(), state.partitions.len()] != [count; 3] {
            return Err("columns of different lengths");
        }
        let in_order = state.tickets.is_sorted_by(|one, next| one < next);
        if !in_order || state.tickets.last().is_some_and(|last| *last >= state.next_ticket) {
            return Err("a ticket that is there twice, or was never given");
        }
        let places = state.topics.into_iter().zip(state.partitions);
        let waiting = state.due_ms.into_iter().zip(places).map(|(due, (topic, index))| {
            let partition = PartitionId { topic: TopicId(topic), index };
            Waiting { partition, due: Millis(due) }
        });
        // Building a map from a whole list is much cheaper than inserting each entry.
        let waiting: BTreeMap<u64, Waiting> = state.tickets.into_iter().zip(waiting).collect();
        let by_due = waiting.iter().map(|(ticket, waiting)| (waiting.due, *ticket)).collect();
        let mut new = DelayedEvents {
            next_ticket: state.next_ticket,
            next_bucket: state.next_bucket,
            by_due,
            ..DelayedEvents::default()
        };
        for bucket in state.buckets {
            new.buckets.insert(bucket.first_ticket, Bucket { index: bucket.index, waiting: 0, bytes: bucket.bytes });
        }
        if waiting.first_key_value().is_some_and(|(first, _)| new.buckets.range(..=first).next().is_none()) {
            return Err("an event without a bucket");
        }
        let firsts: Vec<u64> = new.buckets.keys().copied().collect();
        for (position, first) in firsts.iter().enumerate() {
            let next = firsts.get(position + 1).copied().unwrap_or(u64::MAX);
            let held = waiting.range(*first..next).count() as u64;
            new.buckets.get_mut(first).expect("its key was just listed").waiting = held;
        }
        for waiting in waiting.values() {
            *new.counts.entry(waiting.partition).or_default() += 1;
        }
        let partition_of = |ticket| waiting.get(&ticket).map(|waiting| waiting.partition);
        new.ids = DelayedIds::from_columns(&state.id_tickets, &state.id_keys, partition_of)
            .ok_or("an ID without a waiting event")?;
        new.waiting = waiting;
        let ended = |ended: EndedTicket| {
            let partition = PartitionId { topic: TopicId(ended.topic), index: ended.partition };
            let how = match (ended.offset, ended.replaced_by) {
                (Some(offset), _) => TicketEnd::Delivered(Offset(offset)),
                (None, Some(successor)) => TicketEnd::Replaced(successor),
                (None, None) => TicketEnd::Cancelled,
            };
            (ended.ticket, partition, how)
        };
        new.ended = state.ended.into_iter().map(ended).collect();
        Ok(new)
    }
}
