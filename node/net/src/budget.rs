//! A budget of bytes that many take from and give back to.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use prometheus_client::metrics::gauge::Gauge;

/// Bytes that may be taken. Cheap to clone.
#[derive(Clone)]
pub struct MemoryBudget {
    bytes_max: i64,
    used: Arc<AtomicI64>,
    /// What is taken, for people to see; nothing is decided by it.
    shown: Gauge,
}

/// Bytes taken from a budget; given back when it drops.
pub struct MemoryGrant {
    budget: MemoryBudget,
    bytes: i64,
}

impl MemoryBudget {
    /// A budget of `bytes_max`; `shown` shows what is taken.
    pub fn new(bytes_max: u64, shown: Gauge) -> MemoryBudget {
        MemoryBudget { bytes_max: i64::try_from(bytes_max).unwrap_or(i64::MAX), used: Arc::default(), shown }
    }

    /// A grant of nothing yet.
    pub fn grant(&self) -> MemoryGrant {
        MemoryGrant { budget: self.clone(), bytes: 0 }
    }

    /// So many bytes, if there are.
    pub fn take(&self, bytes: u64) -> Option<MemoryGrant> {
        let mut grant = self.grant();
        grant.resize(bytes).then_some(grant)
    }

    /// All bytes that there are, taken or not.
    pub fn bytes_max(&self) -> i64 {
        self.bytes_max
    }

    /// Shows what is taken.
    pub fn shown(&self) -> Gauge {
        self.shown.clone()
    }

    /// Bytes that nobody has taken.
    pub fn left(&self) -> i64 {
        self.bytes_max - self.used.load(Ordering::Relaxed)
    }
}

impl MemoryGrant {
    /// Takes or gives back, so that it holds so many bytes. False if there are not so many: then it stays as it is.
    pub fn resize(&mut self, bytes: u64) -> bool {
        let Ok(bytes) = i64::try_from(bytes) else { return false };
        let more = bytes - self.bytes;
        // Added first and looked at then: between the two others may be refused, but the limit holds.
        let used = self.budget.used.fetch_add(more, Ordering::Relaxed) + more;
        assert!(used >= 0, "nobody gives back more than was taken");
        if more > 0 && used > self.budget.bytes_max {
            self.budget.used.fetch_sub(more, Ordering::Relaxed);
            return false;
        }
        assert!((0..=self.budget.bytes_max).contains(&bytes), "a grant is a part of its budget");
        self.budget.shown.inc_by(more);
        self.bytes = bytes;
        true
    }

    /// Takes so many more, if that leaves a quarter of the budget to others.
    pub fn grow(&mut self, bytes: u64) -> bool {
        let leaves = i64::try_from(bytes).map_or(i64::MIN, |bytes| self.budget.left().saturating_sub(bytes));
        leaves >= self.budget.bytes_max / 4 && self.resize(self.bytes() + bytes)
    }

    /// Bytes that it holds.
    pub fn bytes(&self) -> u64 {
        self.bytes.unsigned_abs()
    }

    /// Where it was taken.
    pub fn budget(&self) -> &MemoryBudget {
        &self.budget
    }
}

impl Drop for MemoryGrant {
    fn drop(&mut self) {
        self.resize(0);
    }
}
