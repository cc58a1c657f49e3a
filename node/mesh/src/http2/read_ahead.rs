//! Buffers call data that arrives before it can be forwarded.
//!
//! Data is taken from h2 immediately, because there each small frame costs as much memory as a large one, and too many of them
//! close the connection with all its calls. The stream window limits each call's buffer, and a budget limits the total.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use weft_net::budget::{MemoryBudget, MemoryGrant};

use crate::failure::CallError;

/// Each call may hold so many bytes, whatever the others hold: those that are read never wait for the budget.
const FREE_BYTES: usize = 64 << 10;
/// Parts that are smaller are copied together, up to so many bytes.
const JOINED_BYTES_MAX: usize = 8 << 10;

/// Parts of a body that wait.
pub(super) struct Ahead {
    parts: VecDeque<Bytes>,
    /// What came last, if it was small: more may be added.
    small: BytesMut,
    bytes: usize,
    grant: MemoryGrant,
}

impl Ahead {
    pub(super) fn new(budget: &MemoryBudget) -> Ahead {
        Ahead { parts: VecDeque::new(), small: BytesMut::new(), bytes: 0, grant: budget.grant() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Keeps a part, behind those that are here. False if it would hold more than others have left in the budget.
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

    /// Why a call ends that would hold more.
    pub(super) fn refusal(&self) -> CallError {
        const LIMIT: &str = "calls.unread_bytes_max";
        let max = self.grant.budget().bytes_max().unsigned_abs();
        let message = format!(
            "call aborted: the receiver is not reading, and buffered call data has reached {LIMIT} ({max} bytes)"
        );
        CallError::over(LIMIT, max, message)
    }

    /// The part that came first.
    pub(super) fn pop(&mut self) -> Option<Bytes> {
        if self.parts.is_empty() {
            self.close_small();
        }
        let part = self.parts.pop_front()?;
        self.bytes -= part.len();
        // Less than before: there is always room for it.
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
        let mut ahead = Ahead::new(&budget);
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
    fn what_little_a_call_holds_needs_no_budget() {
        let budget = MemoryBudget::new(100 << 10, Gauge::default());
        let mut greedy = Ahead::new(&budget);
        let mut modest = Ahead::new(&budget);
        let part = Bytes::from(vec![0; 32 << 10]);
        let pushed = (0..10).take_while(|_| greedy.push(part.clone())).count();
        assert_eq!(pushed, 5, "64 KiB are free, 100 are there");
        assert!(modest.push(part.clone()) && modest.push(part.clone()) && !modest.push(part.clone()));
        drop(greedy);
        assert!(modest.push(part));
    }
}
