//! Buffers call data that arrives before it can be forwarded.
//!
//! Data is taken from h2 immediately, because there each small frame costs as much memory as a large one, and too many of them
//! close the connection with all its calls. The stream window limits each call's buffer, and a budget limits the total.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use weft_net::budget::{MemoryBudget, MemoryGrant};

use crate::call::failure::CallError;

/// Bytes that each call may buffer outside the budget, so that a call whose receiver keeps up never depends on the
/// budget.
const FREE_BYTES: usize = 64 << 10;
/// Smaller parts are merged into one buffer of up to this size.
const JOINED_BYTES_MAX: usize = 8 << 10;

/// The buffered parts of a body.
pub(super) struct ReadAheadBuffer {
    parts: VecDeque<Bytes>,
    /// The most recent small parts, to which more can be appended.
    small: BytesMut,
    bytes: usize,
    grant: MemoryGrant,
}

impl ReadAheadBuffer {
    pub(super) fn new(budget: &MemoryBudget) -> ReadAheadBuffer {
        ReadAheadBuffer { parts: VecDeque::new(), small: BytesMut::new(), bytes: 0, grant: budget.grant() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Appends a part. Returns false if the budget cannot cover it.
    pub(super) fn push(&mut self, part: Bytes) -> bool {
        let bytes = self.bytes + part.len();
        if !self.grant.resize(bytes.saturating_sub(FREE_BYTES) as u64) {
            return false;
        }
        self.bytes = bytes;
        if part.len() + self.small.len() > JOINED_BYTES_MAX {
            self.close_small();
        }
        match part.len() < JOINED_BYTES_MAX {
            true => self.small.extend_from_slice(&part),
            false => self.parts.push_back(part),
        }
        true
    }

    /// Returns the error for a call whose buffer has exhausted the budget.
    pub(super) fn budget_error(&self) -> CallError {
        const LIMIT: &str = "calls.unread_bytes_max";
        let max = self.grant.budget().bytes_max().unsigned_abs();
        let message = format!(
            "call aborted: the receiver is not reading, and buffered call data has reached {LIMIT} ({max} bytes)"
        );
        CallError::over(LIMIT, max, message)
    }

    /// Removes and returns the oldest part.
    pub(super) fn pop(&mut self) -> Option<Bytes> {
        if self.parts.is_empty() {
            self.close_small();
        }
        let part = self.parts.pop_front()?;
        self.bytes -= part.len();
        // Shrinking a grant cannot fail.
        self.grant.resize(self.bytes.saturating_sub(FREE_BYTES) as u64);
        Some(part)
    }

    fn close_small(&mut self) {
        if !self.small.is_empty() {
            self.parts.push_back(std::mem::take(&mut self.small).freeze());
        }
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::gauge::Gauge;

    use super::*;

    #[test]
    fn small_parts_are_joined_and_all_bytes_come_in_order() {
        let budget = MemoryBudget::new(1 << 20, Gauge::default());
        let mut ahead = ReadAheadBuffer::new(&budget);
        let sizes = [1, 10, 9_000, 7_000, 2_000, 8_192, 3, 100_000, 5, 5];
        let data: Vec<u8> = (0..sizes.iter().sum::<usize>()).map(|at| at as u8).collect();
        let mut rest = Bytes::from(data.clone());
        sizes.iter().for_each(|size| assert!(ahead.push(rest.split_to(*size))));
        assert_eq!(budget.bytes_max() - budget.left(), (data.len() - FREE_BYTES) as i64);
        let parts: Vec<Bytes> = std::iter::from_fn(|| ahead.pop()).collect();
        assert_eq!((parts.concat() == data, parts.len()), (true, 8));
        assert!(ahead.is_empty() && ahead.pop().is_none());
        assert_eq!(budget.left(), budget.bytes_max());
    }

    #[test]
    fn small_buffers_need_no_budget() {
        let budget = MemoryBudget::new(100 << 10, Gauge::default());
        let mut greedy = ReadAheadBuffer::new(&budget);
        let mut modest = ReadAheadBuffer::new(&budget);
        let part = Bytes::from(vec![0; 32 << 10]);
        let pushed = (0..10).take_while(|_| greedy.push(part.clone())).count();
        assert_eq!(pushed, 5, "64 KiB are free, and the budget has 100 KiB");
        assert!(modest.push(part.clone()) && modest.push(part.clone()) && !modest.push(part.clone()));
        drop(greedy);
        assert!(modest.push(part));
    }
}
