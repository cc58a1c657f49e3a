//! Holds a key's next event until the outputs of its previous event are stored, so that its consumer can read them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use weft_cluster_base::ids::PartitionId;

use super::ConsumerId;
use super::timers::EventPosition;

/// A partition and a key hash.
type HeldKey = (u32, u64);
/// The keys of one ack, which its destinations share.
type AckedKeys = Arc<[HeldKey]>;
/// An event that could be delivered, and the consumer that had the previous event of its key.
type ReadyEvent = (EventPosition, Option<ConsumerId>);

/// Stands for all keys of a partition. No key has this hash.
const ALL_KEYS: u64 = 0;

/// The keys of one dispatcher that have pending outputs.
///
/// A hold follows its ack: it is accepted, then proposed, and then waits in the queue of its destination.
#[derive(Debug, Default)]
pub struct KeyHolds {
    keys: BTreeMap<HeldKey, KeyHold>,
    accepted: Vec<(PartitionId, AckedKeys)>,
    proposed: Vec<(PartitionId, AckedKeys)>,
    /// By destination: the keys of each ack, with the ID below which all batches must be stored, in ascending order.
    queued: BTreeMap<PartitionId, VecDeque<(u64, AckedKeys)>>,
    pub(super) released: Vec<ReadyEvent>,
}

#[derive(Debug, Default)]
struct KeyHold {
    /// The number of acks that hold the key.
    pending: usize,
    events: Vec<ReadyEvent>,
}

impl KeyHolds {
    /// Holds all keys of a partition for the batches below `next_id`. The shard does not record the keys of an earlier dispatcher's acks.
    pub fn inherit(&mut self, partition: u32, destination: PartitionId, next_id: u64) {
        self.keys.entry((partition, ALL_KEYS)).or_default().pending += 1;
        self.queued.entry(destination).or_default().push_back((next_id, Arc::from([(partition, ALL_KEYS)])));
    }

    /// Records that all accepted acks are proposed.
    pub fn proposed(&mut self) {
        self.proposed.append(&mut self.accepted);
    }

    /// Whether [`KeyHolds::committed`] has any effect.
    pub fn awaits_commit(&self) -> bool {
        !self.proposed.is_empty()
    }

    /// Records that the proposed acks are committed, and that their batches have IDs below `next_id`.
    pub fn committed(&mut self, next_id: u64) {
        for (destination, keys) in self.proposed.drain(..) {
            self.queued.entry(destination).or_default().push_back((next_id, keys));
        }
    }

    /// Whether a key waits for a destination.
    pub fn awaits_outputs(&self) -> bool {
        !self.queued.is_empty()
    }

    /// Releases the keys whose outputs are stored. `stored_below` returns the ID of a destination's first batch that is not. The
    /// dispatcher's next input delivers their events.
    pub fn release(&mut self, stored_below: impl Fn(PartitionId) -> u64) {
        for (destination, queue) in &mut self.queued {
            let stored_below = stored_below(*destination);
            while let Some((_, keys)) = queue.pop_front_if(|(needed, _)| *needed <= stored_below) {
                let is_last_destination = Arc::strong_count(&keys) == 1;
                if !is_last_destination {
                    continue;
                }
                for key in keys.iter() {
                    let hold = self.keys.get_mut(key).expect("a queued key is held");
                    hold.pending -= 1;
                    if hold.pending == 0 {
                        self.released.append(&mut hold.events);
                        self.keys.remove(key);
                    }
                }
            }
        }
        self.queued.retain(|_, queue| !queue.is_empty());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Whether events wait for a hold on all keys, so that reading more is futile.
    pub(super) fn blocks(&self, partition: u32) -> bool {
        self.keys.get(&(partition, ALL_KEYS)).is_some_and(|hold| !hold.events.is_empty())
    }

    pub(super) fn hold(&mut self, keys: Vec<HeldKey>, destinations: &BTreeSet<PartitionId>) {
        if keys.is_empty() || destinations.is_empty() {
            return;
        }
        for key in &keys {
            self.keys.entry(*key).or_default().pending += 1;
        }
        let keys = AckedKeys::from(keys);
        self.accepted.extend(destinations.iter().map(|destination| (*destination, keys.clone())));
    }

    /// Keeps an event if its key is held, and returns whether it is.
    pub(super) fn defer(&mut self, (partition, key_hash): HeldKey, event: ReadyEvent) -> bool {
        for key_hash in [ALL_KEYS, key_hash] {
            if let Some(hold) = self.keys.get_mut(&(partition, key_hash)) {
                hold.events.push(event);
                return true;
            }
        }
        false
    }
}
