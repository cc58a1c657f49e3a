//! The outcomes of recent commands. A command whose response was lost is retried under the same ID, and does not run
//! twice.

use std::sync::Arc;

use imbl::{OrdMap, Vector};
use prost::Message;
use weft_cluster_base::ids::Millis;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{AnsweredRecord, RegistryOutcome};

use super::limits::{ANSWERED_BYTES_MAX, ANSWERED_MS_MAX};

/// The outcomes of successful commands by ID, kept for as long as a retry may arrive.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct RecentOutcomes {
    by_id: OrdMap<u64, Arc<AnsweredRecord>>,
    // Oldest first.
    order: Vector<u64>,
    bytes: usize,
}

impl RecentOutcomes {
    pub(super) fn get(&self, id: u64) -> Option<&RegistryOutcome> {
        self.by_id.get(&id)?.outcome.as_ref()
    }

    /// Records a command's outcome. Rejected commands are not recorded, so a retry runs them again. Nor are those
    /// without an ID.
    pub(super) fn record(&mut self, id: u64, now: Millis, outcome: &RegistryOutcome) {
        if id != 0 && !matches!(outcome.outcome, Some(Outcome::Error(_))) {
            self.put(AnsweredRecord { id, log_time_ms: now.0, outcome: Some(outcome.clone()) });
            self.evict(now);
        }
    }

    /// Appends a record. Returns whether its ID was already present.
    pub(super) fn put(&mut self, record: AnsweredRecord) -> bool {
        let id = record.id;
        self.bytes += record.encoded_len();
        self.order.push_back(id);
        self.by_id.insert(id, Arc::new(record)).is_some()
    }

    /// Returns the records, oldest first.
    pub(super) fn records(&self) -> impl Iterator<Item = &AnsweredRecord> {
        self.order.iter().filter_map(|id| self.by_id.get(id)).map(Arc::as_ref)
    }

    /// Evicts the oldest records while they exceed the age or size limit. Always keeps the newest.
    fn evict(&mut self, now: Millis) {
        while let Some(oldest) = self.order.front().and_then(|id| self.by_id.get(id)) {
            let stays = oldest.log_time_ms.saturating_add(ANSWERED_MS_MAX) >= now.0 && self.bytes <= ANSWERED_BYTES_MAX;
            if stays || self.order.len() == 1 {
                return;
            }
            self.bytes -= oldest.encoded_len();
            let id = oldest.id;
            self.by_id.remove(&id);
            self.order.pop_front();
        }
    }
}
