//! Keeps a topic's `retention.bytes` from deleting records that Kafka still has.
//!
//! Kafka counts compressed bytes, and deletes only closed segments, which have 1 GiB by default. The same records can therefore take
//! many times the limit in Weft.

use weft_backup::Error;
use weft_backup::mirror::{SourceTopic, Standby};

/// Doubles a topic's size limit until its largest partition on the standby fits. Doubling keeps the setting stable during a copy.
pub(crate) async fn fit_to_copy(topic: &mut SourceTopic, standby: &Standby) -> Result<(), Error> {
    let limit = topic.settings.retention.unwrap_or_default().partition_bytes();
    if limit == 0 {
        return Ok(());
    }
    let stored = standby.partition_bytes_max(&topic.settings).await?;
    let fitted = limit.saturating_mul(stored.div_ceil(limit).next_power_of_two());
    topic.settings.retention.get_or_insert_default().partition_bytes = Some(fitted);
    Ok(())
}
