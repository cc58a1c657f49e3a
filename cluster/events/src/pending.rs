//! A group's pending events: those that consumers hold or that await redelivery, and why they have failed.

use std::collections::BTreeMap;

use weft_cluster_base::ids::{GroupId, Millis, PartitionId};
use weft_proto::v1::FailingEvent;

use crate::shard::{PendingRetry, State};

/// The number of failures from which the oldest retrying event of a partition makes its group count as failing.
pub const FAILING_FAILURES_MIN: u32 = 5;

/// The memory for the last errors of one shard.
pub const LAST_ERRORS_BYTES_MAX: usize = 1 << 20;

/// The memory that a last error takes in addition to its text.
const ENTRY_BYTES: usize = 128;

/// Returns a group's committed retries from `first` on, by offset. They include the events whose retry is running.
pub fn retries(
    state: &State,
    id: PartitionId,
    group: GroupId,
    first: u64,
) -> impl Iterator<Item = (u64, PendingRetry)> {
    let known = state.partition(id).and_then(|partition| partition.group(group));
    let stored = known.into_iter().flat_map(move |known| known.failed.range(first..));
    let copies = state.redrives().pending(id, group, first).map(|(delivery, _)| {
        (delivery.offset, PendingRetry { failures: delivery.failures, due: Millis(delivery.due_ms) })
    });
    stored.map(|(offset, retry)| (*offset, *retry)).chain(copies)
}

/// Returns a group's oldest retrying event in a partition, if it has failed at least [`FAILING_FAILURES_MIN`] times.
pub fn failing(state: &State, id: PartitionId, group: GroupId) -> Option<FailingEvent> {
    let (offset, PendingRetry { failures, .. }) = retries(state, id, group, 0).next()?;
    (failures >= FAILING_FAILURES_MIN).then_some(FailingEvent { partition: id.index, offset, failures })
}

/// A group, a partition's index and an offset. Group IDs are unique across topics.
type ErrorKey = (GroupId, u32, u64);

/// The reason of each retrying event's last failure, on a shard leader. Beyond [`LAST_ERRORS_BYTES_MAX`], the oldest are dropped.
///
/// Reasons are not replicated, because each would make an entry of the shard's state up to 50 times larger.
#[derive(Debug, Default)]
pub struct LastErrors {
    errors: BTreeMap<ErrorKey, LastError>,
    /// The keys of `errors`, by sequence number.
    ages: BTreeMap<u64, ErrorKey>,
    sequence: u64,
    bytes: usize,
}

#[derive(Debug)]
struct LastError {
    sequence: u64,
    failures: u32,
    reason: String,
    /// The failure has dead-lettered the event, so its reason outlasts the ack.
    is_final: bool,
}

impl LastErrors {
    /// Records why an event has failed for the `failures`th time.
    pub fn record(&mut self, key: ErrorKey, failures: u32, reason: String) {
        self.insert(key, failures, reason, false);
    }

    /// Records why an event is dead-lettered.
    pub fn record_final(&mut self, key: ErrorKey, failures: u32, reason: String) {
        self.insert(key, failures, reason, true);
    }

    /// Returns the failure count and the reason of a dead-lettered event.
    pub fn get_final(&self, key: ErrorKey) -> Option<(u32, &str)> {
        self.errors.get(&key).filter(|error| error.is_final).map(|error| (error.failures, error.reason.as_str()))
    }

    fn insert(&mut self, key: ErrorKey, failures: u32, reason: String, is_final: bool) {
        self.remove(key);
        self.sequence += 1;
        self.bytes += ENTRY_BYTES + reason.len();
        self.ages.insert(self.sequence, key);
        self.errors.insert(key, LastError { sequence: self.sequence, failures, reason, is_final });
        while self.bytes > LAST_ERRORS_BYTES_MAX
            && let Some((_, oldest)) = self.ages.pop_first()
        {
            self.remove(oldest);
        }
    }

    /// Returns the last reason of an event with this many committed failures, unless another leader has seen a later failure.
    pub fn get(&self, key: ErrorKey, failures: u32) -> Option<&str> {
        let error = self.errors.get(&key)?;
        (failures > 0 && error.failures >= failures).then_some(error.reason.as_str())
    }

    /// Drops the reasons of the events in these inclusive ranges, except those of dead letters.
    pub fn forget(&mut self, group: GroupId, partition: u32, ranges: &[(u64, u64)]) {
        if self.errors.is_empty() {
            return;
        }
        for (first, last) in ranges {
            let within = self.errors.range((group, partition, *first)..=(group, partition, *last));
            let keys: Vec<ErrorKey> = within.filter(|(_, error)| !error.is_final).map(|(key, _)| *key).collect();
            keys.into_iter().for_each(|key| self.remove(key));
        }
    }

    fn remove(&mut self, key: ErrorKey) {
        if let Some(error) = self.errors.remove(&key) {
            self.ages.remove(&error.sequence);
            self.bytes -= ENTRY_BYTES + error.reason.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId(1);

    #[test]
    fn keeps_the_last_reason_until_the_event_is_settled() {
        let mut errors = LastErrors::default();
        errors.record((GROUP, 0, 7), 1, "timeout".into());
        errors.record((GROUP, 0, 7), 2, "no card".into());
        errors.record((GROUP, 1, 7), 1, "another partition".into());
        assert_eq!(errors.get((GROUP, 0, 7), 2), Some("no card"));
        assert_eq!(errors.get((GROUP, 0, 7), 3), None, "another leader has counted a failure");
        assert_eq!(errors.get((GROUP, 0, 7), 0), None, "a seek has reset the event");

        errors.forget(GROUP, 0, &[(0, u64::MAX)]);
        assert_eq!(errors.get((GROUP, 0, 7), 2), None);
        assert_eq!(errors.get((GROUP, 1, 7), 1), Some("another partition"));
        errors.forget(GROUP, 1, &[(7, 7)]);
        assert_eq!((errors.bytes, errors.ages.len()), (0, 0));
    }

    #[test]
    fn drops_the_oldest_reasons_at_the_limit() {
        let mut errors = LastErrors::default();
        let reason = "x".repeat(1_024 - ENTRY_BYTES);
        for offset in 0..1_024 {
            errors.record((GROUP, 0, offset), 1, reason.clone());
        }
        errors.record((GROUP, 0, 0), 2, reason.clone());
        errors.record((GROUP, 0, 1_024), 1, reason);
        let is_kept = [0, 1, 2, 1_024].map(|offset| errors.get((GROUP, 0, offset), 1).is_some());
        assert_eq!(is_kept, [true, false, true, true]);
        assert_eq!(errors.bytes, LAST_ERRORS_BYTES_MAX);
    }
}
