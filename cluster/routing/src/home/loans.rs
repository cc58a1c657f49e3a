//! The parts of an instance's connection limit that its home node has lent to nodes that call it directly.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_cluster_base::ids::NodeId;

/// How long after its request a borrower may start calls under a loan.
pub const LOAN_TERM: Duration = Duration::from_secs(2);
/// How long the lender counts a loan that is not renewed. Calls that wait for it have not timed out by then.
const RECLAIM_AFTER: Duration = Duration::from_secs(4);

#[derive(Debug)]
struct Loan {
    size: usize,
    renewed: Instant,
}

/// The loans for one instance.
#[derive(Debug, Default)]
pub struct Loans(BTreeMap<NodeId, Loan>);

impl Loans {
    /// Returns the most that `node` may borrow of `limit`. The lender keeps its own demand, and at least a quarter.
    pub fn available_to(&self, node: NodeId, limit: usize, own_demand: usize) -> usize {
        let lendable = limit.saturating_sub(own_demand.max(limit.div_ceil(4)));
        let others = || self.0.iter().filter(|(other, _)| **other != node).map(|(_, loan)| loan.size);
        lendable.div_ceil(others().count() + 1).min(lendable.saturating_sub(others().sum()))
    }

    /// Records what `node` may use. A size of 0 still gives it a claim to an equal part.
    pub fn record(&mut self, now: Instant, node: NodeId, size: usize) {
        self.0.insert(node, Loan { size, renewed: now });
    }

    /// Drops the loans that were not renewed, and returns whether any is left.
    pub fn expire(&mut self, now: Instant) -> bool {
        self.0.retain(|_, loan| now.saturating_duration_since(loan.renewed) < RECLAIM_AFTER);
        !self.0.is_empty()
    }

    pub fn total(&self) -> usize {
        self.0.values().map(|loan| loan.size).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "any starting time will do")]
    fn greedy_borrowers_converge_on_equal_parts_within_the_limit() {
        let now = Instant::now();
        let mut loans = Loans::default();
        for node in [1, 2, 3, 1, 2, 3].map(NodeId) {
            loans.record(now, node, loans.available_to(node, 256, 0));
            assert!(loans.total() <= 192);
        }
        assert_eq!([1, 2, 3].map(|node| loans.available_to(NodeId(node), 256, 0)), [64; 3]);
        assert_eq!(loans.available_to(NodeId(1), 256, 200), 0);

        assert!(loans.expire(now + LOAN_TERM));
        assert!(!loans.expire(now + RECLAIM_AFTER));
        assert_eq!(loans.available_to(NodeId(1), 1, 0), 0);
    }
}
