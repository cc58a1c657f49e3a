//! The calls that wait for one key, in the order in which they reached their clients' nodes.

use std::collections::VecDeque;

use weft_proto::internal::v1::CallArrival;

use super::CallId;

#[derive(Default)]
pub(super) struct KeyQueue(VecDeque<QueuedCall>);

struct QueuedCall {
    id: CallId,
    /// When the call reached its client's node, in microseconds of this node's clock.
    arrived_us: i64,
    arrival: Option<CallArrival>,
}

impl KeyQueue {
    /// Adds a call. One without `arrival` has not waited anywhere else, and goes last.
    pub(super) fn push(&mut self, now_us: i64, id: CallId, arrival: Option<CallArrival>) {
        let arrived_us = arrival.map_or(now_us, |arrival| self.local_time_us(now_us, arrival).min(now_us));
        let position = self.0.partition_point(|queued| queued.arrived_us <= arrived_us);
        self.0.insert(position, QueuedCall { id, arrived_us, arrival });
    }

    /// Transit times vary, so `waited_us` only places a node's first call. Its other calls keep their exact distance from that one.
    fn local_time_us(&self, now_us: i64, arrival: CallArrival) -> i64 {
        let same_clock = self.0.iter().find_map(|queued| {
            let other = queued.arrival.filter(|other| other.clock == arrival.clock)?;
            Some(queued.arrived_us.saturating_add(arrival.at_us.wrapping_sub(other.at_us).cast_signed()))
        });
        same_clock.unwrap_or_else(|| now_us.saturating_sub_unsigned(arrival.waited_us))
    }

    pub(super) fn pop(&mut self) -> Option<CallId> {
        self.0.pop_front().map(|queued| queued.id)
    }

    pub(super) fn remove(&mut self, id: CallId) {
        self.0.retain(|queued| queued.id != id);
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn into_calls(self) -> impl Iterator<Item = CallId> {
        self.0.into_iter().map(|queued| queued.id)
    }
}
