//! Keeps a job that crashes its handler from using up the attempts of the jobs that ran beside it.
//!
//! All of them lose their calls together, and so would be retried together. Instead, a node runs a group's suspects one at a time.

use std::collections::BTreeMap;

use weft_proto::v1::Delivery;

/// The events whose losses one shard remembers for a group. The lowest offsets are forgotten first.
const EVENTS_MAX: usize = 4_096;

/// The number of consecutive calls that were cut off, by partition and offset.
#[derive(Default)]
pub(super) struct LostCalls(BTreeMap<(u32, u64), u32>);

impl LostCalls {
    /// Records how the call of one event has ended.
    pub(super) fn record(&mut self, delivery: &Delivery, is_lost: bool) {
        let position = (delivery.partition, delivery.offset);
        if !is_lost {
            self.0.remove(&position);
            return;
        }
        if self.0.len() >= EVENTS_MAX {
            self.0.pop_first();
        }
        *self.0.entry(position).or_default() += 1;
    }

    pub(super) fn contains(&self, delivery: &Delivery) -> bool {
        self.0.contains_key(&(delivery.partition, delivery.offset))
    }

    /// Two losses make a suspect. So does one before the last two attempts, because another node's suspect can still spoil one.
    pub(super) fn is_suspect(&self, delivery: &Delivery, max_deliveries: Option<u32>) -> bool {
        match self.0.get(&(delivery.partition, delivery.offset)) {
            None => false,
            Some(1) => max_deliveries.is_some_and(|max| delivery.attempt + 1 >= max),
            Some(_) => true,
        }
    }
}
