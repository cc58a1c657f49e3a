//! The limit on the idempotency keys of a service.

use weft_cluster_base::errors::with_retry_after;
use weft_cluster_registry::registry::State;
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::Error;

/// The limit of one partition, which has an equal share of its topic's.
#[derive(Clone, Copy)]
pub(super) struct KeyLimit {
    topic_keys_max: u32,
    partition_keys_max: usize,
}

impl KeyLimit {
    /// Returns the limit of a topic that holds idempotency keys.
    pub(super) fn of(registry: &State, topic: &TopicRecord) -> Option<KeyLimit> {
        let topic_keys_max = registry.idempotency_keys_max(topic)?;
        Some(KeyLimit { topic_keys_max, partition_keys_max: topic_keys_max.div_ceil(topic.partitions) as usize })
    }

    /// Checks that a partition with `keys` keys may get another.
    ///
    /// # Errors
    /// `OVERLOADED`.
    pub(super) fn check(self, keys: usize) -> Result<(), Error> {
        if keys < self.partition_keys_max {
            return Ok(());
        }
        let max = self.topic_keys_max;
        let message = format!(
            "the service has reached its limit of {max} idempotency keys and queued calls, and accepts new ones when old ones \
             expire; shorten its window or raise the limit (`weft service configure --idempotency-keys-max`)"
        );
        let error = weft_host::capacity::overloaded("durable.keys_max", max.into(), message);
        Err(with_retry_after(error, std::time::Duration::from_secs(1)))
    }
}
