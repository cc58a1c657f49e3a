//! Kafka has no consistent cut. A snapshot has the groups' offsets, and the partitions' ends from after them, so all outputs of the
//! consumed records are below those ends.

use std::time::Duration;

use tokio::time::Instant;

use crate::error::SourceError;
use crate::groups::GroupOffsets;
use crate::offsets::PartitionOffsets;

/// Kafka's default `transaction.max.timeout.ms`. An older transaction is probably hanging.
const TRANSACTION_MAX: Duration = Duration::from_secs(900);

#[derive(Clone)]
pub(crate) struct KafkaSnapshot {
    pub(crate) taken_at: Instant,
    pub(crate) groups: GroupOffsets,
    pub(crate) ends: PartitionOffsets,
}

impl KafkaSnapshot {
    /// Fails if an open transaction hides records below the snapshot's ends.
    pub(crate) fn check_stable(&self, stable: &PartitionOffsets) -> Result<(), SourceError> {
        match stable.iter().find(|(id, stable)| self.ends.get(id).is_some_and(|end| end > *stable)) {
            Some((id, offset)) => Err(SourceError::Unavailable(format!(
                "{id} has an open transaction at offset {offset} in Kafka; wait for it to end, or abort it"
            ))),
            None => Ok(()),
        }
    }

    /// Fails if a client has written or committed since `earlier`.
    pub(crate) fn check_unchanged(&self, earlier: &KafkaSnapshot) -> Result<(), SourceError> {
        if let Some(id) = self.ends.keys().find(|id| self.ends.get(id) != earlier.ends.get(id)) {
            return Err(SourceError::Blocked(format!("{id} still receives records in Kafka; stop its producers")));
        }
        match self.groups.keys().find(|name| self.groups.get(*name) != earlier.groups.get(*name)) {
            Some(name) => Err(SourceError::Blocked(format!("Kafka group {name:?} still commits; stop its consumers"))),
            None => Ok(()),
        }
    }
}

/// Holds group offsets back until their outputs can be copied. A committed output can be behind another producer's open
/// transaction, and would be lost if the standby were promoted with the offset of its input.
#[derive(Default)]
pub(crate) struct SnapshotQueue {
    /// The oldest snapshot that waits. Under constant transactions, the newest is never stable.
    waiting: Option<KafkaSnapshot>,
    released: Option<KafkaSnapshot>,
}

impl SnapshotQueue {
    /// Returns the newest offsets that are safe with the records below `stable`.
    pub(crate) fn advance(
        &mut self,
        latest: KafkaSnapshot,
        stable: &PartitionOffsets,
    ) -> Result<&GroupOffsets, SourceError> {
        let Err(open) = latest.check_stable(stable) else {
            self.waiting = None;
            return Ok(&self.released.insert(latest).groups);
        };
        if let Some(ready) = self.waiting.take_if(|waiting| waiting.check_stable(stable).is_ok()) {
            self.released = Some(ready);
        }

        let now = latest.taken_at;
        let waiting = self.waiting.get_or_insert(latest);
        if now - waiting.taken_at > TRANSACTION_MAX {
            waiting.check_stable(stable)?;
        }
        self.released.as_ref().map(|released| &released.groups).ok_or(open)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topics::TopicPartition;

    fn at(offset: u64) -> PartitionOffsets {
        [(TopicPartition { topic: "t".into(), index: 0 }, offset)].into()
    }

    #[test]
    fn releases_group_offsets_only_with_their_outputs() {
        let start = Instant::now();
        let mut queue = SnapshotQueue::default();
        // Each snapshot has one group, which is named after the snapshot's end.
        for (seconds, end, stable, released) in [
            (0, 10_u64, 5, None),
            (1, 20, 9, None),
            (2, 30, 10, Some("10")),
            (3, 40, 29, Some("10")),
            (4, 50, 45, Some("30")),
            (905, 60, 45, None),
            (906, 70, 70, Some("70")),
            (907, 80, 70, Some("70")),
        ] {
            let groups = [(end.to_string(), Default::default())].into();
            let snapshot = KafkaSnapshot { taken_at: start + Duration::from_secs(seconds), groups, ends: at(end) };
            let found = queue.advance(snapshot, &at(stable)).ok().and_then(|groups| groups.keys().next());
            assert_eq!(found.map(String::as_str), released, "after {seconds} s");
        }
    }

    #[test]
    fn notices_records_and_commits() {
        let idle = KafkaSnapshot { taken_at: Instant::now(), groups: GroupOffsets::new(), ends: at(1) };
        assert!(idle.check_unchanged(&idle).is_ok());
        assert!(KafkaSnapshot { ends: at(2), ..idle.clone() }.check_unchanged(&idle).is_err());
        let groups = [("g".to_owned(), Default::default())].into();
        assert!(KafkaSnapshot { groups, ..idle.clone() }.check_unchanged(&idle).is_err());
    }
}
