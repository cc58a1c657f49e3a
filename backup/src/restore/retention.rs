//! Keeps retention from deleting events that a restore has just reported. Restored events keep their log times.

use futures::{StreamExt, TryStreamExt, stream};
use weft_proto::v1::Retention;

use super::RestoreOptions;
use super::chunks::read_retained;
use super::plan::{Method, TopicRestore};
use crate::concurrent::CONCURRENT_PARTITIONS_MAX;
use crate::error::Error;
use crate::store::location::BackupLocation;

/// Returns the policy that a topic gets. A copy is made to look at old events, so it keeps only compaction.
pub(super) fn policy(saved: Option<Retention>, options: &RestoreOptions) -> Option<Retention> {
    match saved {
        _ if options.no_retention => None,
        Some(saved) if options.is_copy() && !options.apply_retention => {
            Some(Retention { age_ms: None, partition_bytes: None, acked: None, ..saved })
        }
        saved => saved,
    }
}

/// Checks that no topic would get events that have reached its retention age at `now_ms`.
pub(super) async fn check_none_expired(
    targets: &[TopicRestore],
    location: &BackupLocation,
    now_ms: i64,
) -> Result<(), Error> {
    let checks = targets.iter().map(|target| check_topic(target, location, now_ms));
    stream::iter(checks).buffered(CONCURRENT_PARTITIONS_MAX).try_collect().await
}

async fn check_topic(target: &TopicRestore, location: &BackupLocation, now_ms: i64) -> Result<(), Error> {
    let age_ms = target.settings.retention.unwrap_or_default().age_ms();
    if age_ms == 0 || target.method != Method::Exact {
        return Ok(());
    }
    for (saved, index) in target.source.partitions.iter().zip(0..) {
        let start = saved.start.unwrap_or(0);
        let Some(oldest) = saved.objects.iter().find(|object| object.end > start) else { continue };
        let batches = read_retained(location, &target.directory, index, oldest, start).await?;
        if batches.first().is_some_and(|first| first.header().log_time_ms.saturating_add_unsigned(age_ms) <= now_ms) {
            return Err(Error::Refused(format!(
                "topic {} has events older than its retention age, which would be deleted at once; pass --no-retention to keep \
                 them, or --apply-retention",
                target.full_name()
            )));
        }
    }
    Ok(())
}
