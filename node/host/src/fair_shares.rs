//! Keeps one workload from taking all of a limit on connections.
//!
//! A workload gets at most seven eighths of what the others leave, so one that leaks connections always leaves room for another.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use weft_cluster_base::caller::{ANONYMOUS, Caller};
use weft_proto::v1::Error;

use crate::capacity;

/// How many connections a workload may hold for each one that is free.
const HELD_PER_FREE: u64 = 7;

/// The number of connections of each workload. Cheap to clone.
#[derive(Clone, Default)]
pub struct FairShares(Arc<Mutex<BTreeMap<String, u64>>>);

/// Counts one connection until it is dropped.
pub struct FairShare {
    shares: FairShares,
    workload: String,
}

impl FairShares {
    /// Counts another connection, unless its workload already has its share. `free` includes the new connection.
    pub fn take(&self, workload: &str, free: u64) -> Option<FairShare> {
        let mut counts = self.0.lock();
        if counts.get(workload).copied().unwrap_or_default() >= free.saturating_mul(HELD_PER_FREE) {
            return None;
        }
        *counts.entry(workload.to_owned()).or_default() += 1;
        Some(FairShare { shares: self.clone(), workload: workload.to_owned() })
    }

    /// Like [`FairShares::take`] for a caller, whose workload is its principal, or its IP address if it is anonymous.
    ///
    /// # Errors
    /// `OVERLOADED`, for the configuration key `limit` with the value `max`.
    pub fn take_for(&self, caller: &Caller, free: u64, limit: &str, max: u64) -> Result<FairShare, Error> {
        let workload = match caller.remote {
            Some(remote) if &*caller.principal == ANONYMOUS => remote.ip().to_string(),
            _ => caller.principal.to_string(),
        };
        self.take(&workload, free).ok_or_else(|| {
            let message = format!(
                "{workload} holds its share of this node's connections ({limit} is {max}): check it for a connection leak, or \
                 raise the limit"
            );
            capacity::overloaded(limit, max, message)
        })
    }
}

impl Drop for FairShare {
    fn drop(&mut self) {
        let mut counts = self.shares.0.lock();
        match counts.get_mut(&self.workload) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(counts.remove(&self.workload)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_leaking_workload_leaves_an_eighth_of_what_was_free() {
        let shares = FairShares::default();
        let mut held = Vec::new();
        let mut leak = |workload| {
            let before = held.len();
            while let Some(share) = shares.take(workload, 6_400 - held.len() as u64) {
                held.push(share);
            }
            held.len() - before
        };
        assert_eq!(["a", "b", "c", "a"].map(&mut leak), [5_600, 700, 88, 0]);
        held.clear();
        assert!(shares.0.lock().is_empty());
    }
}
