//! Deletes the oldest events of a topic, or those that are lost.

use weft_api::{checks, error};
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::access::Resource;
use weft_cluster_registry::registry::{State, names};
use weft_host::BoxFuture;
use weft_proto::internal::v1::TruncatePartition;
use weft_proto::internal::v1::truncate_partition::Before;
use weft_proto::v1::{self, ErrorCode, Permission, StartAt};

use super::{TopicAdmin, unknown_topic};

impl TopicAdmin {
    /// Deletes the events before an offset, a time or the end, in one partition or in all. Returns the new start offsets.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, `PERMISSION_DENIED`, `UNKNOWN_TOPIC` or `UNKNOWN_PARTITION`. After an error from a
    /// partition leader, other partitions may be truncated.
    pub fn truncate<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::TruncateTopicRequest,
    ) -> BoxFuture<'a, Result<Vec<v1::TruncatedPartition>, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            checks::topic(&request.namespace, &request.name)?;
            let resource = Resource::Topic(names::namespace_or_default(&request.namespace), &request.name);
            self.store.check(caller, Permission::Admin, resource)?;
            let truncated = self.truncate_authorized(&request).await;
            self.store.audit.record(caller, "truncate topic", || resource.to_string(), truncated.as_ref().err());
            truncated
        })
    }

    async fn truncate_authorized(
        &self,
        request: &v1::TruncateTopicRequest,
    ) -> Result<Vec<v1::TruncatedPartition>, v1::Error> {
        let v1::TruncateTopicRequest { namespace, name, partition, .. } = request;
        let before = boundary(request)?;
        // Truncating the whole topic must not miss a partition that was just added.
        let knows_partition = |registry: &State| {
            let count = registry.topic(namespace, name).map_or(0, |topic| topic.partitions);
            partition.is_some_and(|index| index < count)
        };
        let registry = self.store.with(knows_partition).await?;
        let topic = registry.topic(namespace, name).ok_or_else(|| unknown_topic(namespace, name))?;

        let count = topic.partitions;
        let indexes = match *partition {
            Some(index) if index < count => index..index + 1,
            Some(index) => return Err(unknown_partition(index, count)),
            None if count > 1 && matches!(before, Some(Before::Offset(_))) => {
                return Err(error(
                    ErrorCode::InvalidArgument,
                    "an offset applies to one partition; specify the partition",
                ));
            }
            None => 0..count,
        };
        let one = |partition| self.owners.truncate(TruncatePartition { topic: topic.id, partition, before });
        futures::future::join_all(indexes.map(one)).await.into_iter().collect()
    }

    /// Accepts the loss of events that no replica can read.
    ///
    /// # Errors
    /// Those of [`TopicAdmin::truncate`], or `FAILED_PRECONDITION` unless the events are known to be lost.
    pub fn accept_loss<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::AcceptLossRequest,
    ) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            checks::topic(&request.namespace, &request.name)?;
            let resource = Resource::Topic(names::namespace_or_default(&request.namespace), &request.name);
            self.store.check(caller, Permission::Admin, resource)?;
            let accepted = self.accept_loss_authorized(&request).await;
            self.store.audit.record(caller, "accept loss", || resource.to_string(), accepted.as_ref().err());
            accepted
        })
    }

    async fn accept_loss_authorized(&self, request: &v1::AcceptLossRequest) -> Result<(), v1::Error> {
        let &v1::AcceptLossRequest { ref namespace, ref name, partition, first_offset, last_offset } = request;
        if first_offset > last_offset {
            return Err(error(ErrorCode::InvalidArgument, "the first lost offset must not exceed the last"));
        }
        let knows_partition =
            |registry: &State| registry.topic(namespace, name).is_some_and(|topic| partition < topic.partitions);
        let registry = self.store.with(knows_partition).await?;
        let topic = registry.topic(namespace, name).ok_or_else(|| unknown_topic(namespace, name))?;
        if partition >= topic.partitions {
            return Err(unknown_partition(partition, topic.partitions));
        }

        let before = Some(Before::Lost(v1::OffsetGap { start: first_offset, end: last_offset.saturating_add(1) }));
        self.owners.truncate(TruncatePartition { topic: topic.id, partition, before }).await.map(drop)
    }
}

fn unknown_partition(index: u32, count: u32) -> v1::Error {
    error(
        ErrorCode::UnknownPartition,
        format!("partition {index} does not exist: the topic's partition count is {count}"),
    )
}

/// Returns the position before which a request deletes events. `None` is the end.
fn boundary(request: &v1::TruncateTopicRequest) -> Result<Option<Before>, v1::Error> {
    match StartAt::try_from(request.before) {
        // Deleting everything is never the right guess for a request that also names a position.
        Ok(StartAt::Now) if request.offset == 0 && request.time_ms == 0 => Ok(None),
        Ok(StartAt::Offset) if request.time_ms == 0 => Ok(Some(Before::Offset(request.offset))),
        Ok(StartAt::Time) if request.offset == 0 => Ok(Some(Before::TimeMs(request.time_ms))),
        _ => {
            let message = "before must be 2 (now) alone, 3 (offset) with offset, or 5 (time) with time_ms";
            Err(error(ErrorCode::InvalidArgument, message))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requires_one_explicit_boundary() {
        let of = |before: StartAt, offset, time_ms| {
            boundary(&v1::TruncateTopicRequest { before: before.into(), offset, time_ms, ..Default::default() }).ok()
        };
        assert_eq!(of(StartAt::Now, 0, 0), Some(None));
        assert_eq!(of(StartAt::Offset, 7, 0), Some(Some(Before::Offset(7))));
        assert_eq!(of(StartAt::Time, 0, 9), Some(Some(Before::TimeMs(9))));
        for (before, offset, time_ms) in
            [(StartAt::Unspecified, 0, 0), (StartAt::Last, 7, 0), (StartAt::Now, 7, 0), (StartAt::Offset, 7, 9)]
        {
            assert_eq!(of(before, offset, time_ms), None, "{before:?}");
        }
    }
}
