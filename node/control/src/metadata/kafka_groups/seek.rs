//! Resets the offsets of a Kafka group to a position.

use weft_api::error;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{Millis, PartitionId, TopicId};
use weft_host::BoxFuture;
use weft_proto::v1::{self, ErrorCode, StartAt};

use super::{COORDINATOR_TIMEOUT, KafkaGroupAdmin, KafkaGroupId};

impl KafkaGroupAdmin {
    /// Moves a group without members in one topic, and returns the number of partitions that it was moved in. An offset outside
    /// a partition is replaced with the nearest one inside, because a consumer would apply its `auto.offset.reset` instead.
    ///
    /// # Errors
    /// As for `set_offsets`, or `NO_OWNER` if a partition's leader does not respond.
    pub fn seek<'a>(
        &'a self,
        caller: &'a Caller,
        seek: v1::SeekGroupRequest,
    ) -> BoxFuture<'a, Result<usize, v1::Error>> {
        Box::pin(async move {
            let group = KafkaGroupId::new(&seek.namespace, &seek.group)?;
            let mut partitions = Vec::new();
            for topic in self.consumable_topics(caller, group, &[seek.topic.as_str()]).await? {
                let topic = topic?;
                let indexes = seek.partition.map_or(0..=topic.partitions - 1, |only| only..=only);
                for index in indexes {
                    partitions
                        .push(PartitionId { topic: TopicId(topic.offset(index, 0, String::new())?.topic), index });
                }
            }
            let since = (seek.to() == StartAt::Time).then_some(Millis(seek.time_ms));
            let stats = self.forward.stats(caller, &partitions, since, COORDINATOR_TIMEOUT).await;
            if stats.len() < partitions.len() {
                let message =
                    format!("a partition leader of topic {} is not responding: no offset was changed", seek.topic);
                return Err(error(ErrorCode::NoOwner, message));
            }

            let offsets = stats.iter().map(|stat| {
                let offset = match seek.to() {
                    StartAt::Now => stat.end_offset,
                    StartAt::Time => stat.since_offset,
                    StartAt::Offset => seek.offset,
                    _ => stat.start_offset,
                };
                v1::KafkaGroupOffset {
                    topic: seek.topic.clone(),
                    partition: stat.partition,
                    offset: i64::try_from(offset.max(stat.start_offset).min(stat.end_offset)).unwrap_or(i64::MAX),
                    ..v1::KafkaGroupOffset::default()
                }
            });
            self.set_offsets(caller, group, offsets.collect()).await.map(|()| partitions.len())
        })
    }
}
