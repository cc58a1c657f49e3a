//! A shared memory budget in bytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use prometheus_client::metrics::gauge::Gauge;

/// A limit on the bytes that its grants can hold in total. Cheap to clone.
#[derive(Clone)]
pub struct MemoryBudget {
    bytes_max: i64,
    used: Arc<AtomicI64>,
    /// Reports the reserved bytes as a metric. Decisions use `used` instead.
    gauge: Gauge,
    /// The configuration key under which a full budget is reported.
    limit: Option<&'static str>,
}

/// Bytes reserved from a budget, which are released on drop.
pub struct MemoryGrant {
    budget: MemoryBudget,
    bytes: i64,
}

impl MemoryBudget {
    /// Creates a budget of `bytes_max` bytes. The gauge `gauge` reports the reserved bytes.
    pub fn new(bytes_max: u64, gauge: Gauge) -> MemoryBudget {
        MemoryBudget {
            bytes_max: i64::try_from(bytes_max).unwrap_or(i64::MAX),
            used: Arc::default(),
            gauge,
            limit: None,
        }
    }

    /// Reports the limit with this configuration key as reached whenever a reservation fails.
    pub fn named(self, limit: &'static str) -> MemoryBudget {
        MemoryBudget { limit: Some(limit), ..self }
    }

    /// Returns an empty grant.
    pub fn grant(&self) -> MemoryGrant {
        MemoryGrant { budget: self.clone(), bytes: 0 }
    }

    /// Reserves `bytes`, or returns `None` if they are not available.
    pub fn take(&self, bytes: u64) -> Option<MemoryGrant> {
        let mut grant = self.grant();
        grant.resize(bytes).then_some(grant)
    }

    /// Returns the size of the budget in bytes.
    pub fn bytes_max(&self) -> i64 {
        self.bytes_max
    }

    /// Returns the gauge of reserved bytes.
    pub fn gauge(&self) -> Gauge {
        self.gauge.clone()
    }

    /// Returns the unreserved bytes.
    pub fn left(&self) -> i64 {
        self.bytes_max - self.used.load(Ordering::Relaxed)
    }
}

impl MemoryGrant {
    /// Resizes the grant to `bytes`. Returns false and leaves it unchanged if they are not available.
    pub fn resize(&mut self, bytes: u64) -> bool {
        let Ok(bytes) = i64::try_from(bytes) else { return false };
        let more = bytes - self.bytes;
        // Reserve first and check afterwards. A concurrent reservation may fail spuriously, but the limit is never
        // exceeded.
        let used = self.budget.used.fetch_add(more, Ordering::Relaxed) + more;
        assert!(used >= 0, "more bytes were released than reserved");
        if more > 0 && used > self.budget.bytes_max {
            self.budget.used.fetch_sub(more, Ordering::Relaxed);
            if let Some(limit) = self.budget.limit {
                weft_host::capacity::reached(limit, "work that needs more memory is rejected or delayed");
            }
            return false;
        }
        assert!((0..=self.budget.bytes_max).contains(&bytes), "a grant is a part of its budget");
        self.budget.gauge.inc_by(more);
        self.bytes = bytes;
        true
    }

    /// Reserves `bytes` more if a quarter of the budget stays free. Returns whether it did.
    pub fn grow(&mut self, bytes: u64) -> bool {
        let leaves = i64::try_from(bytes).map_or(i64::MIN, |bytes| self.budget.left().saturating_sub(bytes));
        leaves >= self.budget.bytes_max / 4 && self.resize(self.bytes() + bytes)
    }

    /// Returns the size of the grant in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes.unsigned_abs()
    }

    /// Returns the budget that the grant belongs to.
    pub fn budget(&self) -> &MemoryBudget {
        &self.budget
    }
}

impl Drop for MemoryGrant {
    fn drop(&mut self) {
        self.resize(0);
    }
}
