//! Moves a consumer group to another position.

use weft_api::error;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_cluster_registry::access::{GroupRequest, GroupUse};
use weft_host::BoxFuture;
use weft_proto::internal::v1::Settle;
use weft_proto::v1::{self, ErrorCode, StartAt};

use super::groups::{check, find};
use super::{CHANGE_TIMEOUT, TopicAdmin};

impl TopicAdmin {
    /// Moves a group to the start, the end, an offset or a time, on one partition or on all. Returns the new positions.
    ///
    /// # Errors
    /// As for `describe_group`, and `UNKNOWN_PARTITION`. After an error from a partition leader, other partitions may have
    /// moved.
    pub fn seek_group<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::SeekGroupRequest,
    ) -> BoxFuture<'a, Result<Vec<v1::GroupPosition>, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let v1::SeekGroupRequest { topic, namespace, group, .. } = &request;
            check(namespace, topic, group)?;
            let registry = self.store.with(|registry| find(registry, namespace, topic, group).is_ok()).await?;
            let (topic, group) = find(&registry, namespace, topic, group)?;
            self.store.check_group(caller, GroupRequest::of(topic, group, GroupUse::Manage))?;
            let (seek, seek_ms) = target(&request)?;
            if let Some(index) = request.partition.filter(|index| *index >= topic.partitions) {
                let message =
                    format!("partition {index} does not exist: the topic's partition count is {}", topic.partitions);
                return Err(error(ErrorCode::UnknownPartition, message));
            }
            let partitions = request.partition.map_or(0..topic.partitions, |index| index..index + 1);
            let one = |index: u32| async move {
                let settle =
                    Settle { topic: topic.id, partition: index, group: group.id, seek, seek_ms, ..Settle::default() };
                let partition = PartitionId { topic: TopicId(topic.id), index };
                let offset = self.owners.settle(caller, partition, settle, CHANGE_TIMEOUT).await?;
                Ok::<_, v1::Error>(v1::GroupPosition { partition: index, offset })
            };
            futures::future::join_all(partitions.map(one)).await.into_iter().collect()
        })
    }
}

/// Returns the offset or the time that a request seeks to.
fn target(request: &v1::SeekGroupRequest) -> Result<(Option<u64>, Option<i64>), v1::Error> {
    match StartAt::try_from(request.to) {
        Ok(StartAt::Earliest) => Ok((Some(0), None)),
        Ok(StartAt::Now) => Ok((Some(u64::MAX), None)),
        Ok(StartAt::Offset) => Ok((Some(request.offset), None)),
        Ok(StartAt::Time) => Ok((None, Some(request.time_ms))),
        _ => {
            let message = format!("to is {}: use 1 (earliest), 2 (now), 3 (offset) or 5 (time)", request.to);
            Err(error(ErrorCode::InvalidArgument, message))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolves_seek_target() {
        let to = |to: i32| target(&v1::SeekGroupRequest { to, offset: 7, time_ms: 9, ..Default::default() });
        assert_eq!(to(StartAt::Earliest.into()), Ok((Some(0), None)));
        assert_eq!(to(StartAt::Now.into()), Ok((Some(u64::MAX), None)));
        assert_eq!(to(StartAt::Offset.into()), Ok((Some(7), None)));
        assert_eq!(to(StartAt::Time.into()), Ok((None, Some(9))));
        for invalid in [0, 4, 99] {
            assert!(to(invalid).unwrap_err().message.contains(&format!("to is {invalid}")));
        }
    }
}
