//! Sets the histories of a topic that is being restored. See `weft_cluster_base::kafka_offsets`.

use weft_api::error;
use weft_batch::Header;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_host::BoxFuture;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{MarkTopic, RestoredHistories, TopicRecord};
use weft_proto::v1::{self, ErrorCode};

use super::{BackupAdmin, CHANGE_TIMEOUT};

impl BackupAdmin {
    /// Makes an empty topic's Kafka offsets continue after the events that will be restored. Idempotent.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `INVALID_ARGUMENT`, `PERMISSION_DENIED`, or `FAILED_PRECONDITION` if the topic has events.
    pub fn restore_histories<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::RestoreHistoriesRequest,
    ) -> BoxFuture<'a, Result<v1::RestoreHistoriesResponse, v1::Error>> {
        Box::pin(async move {
            self.check_admin(caller)?;
            let v1::RestoreHistoriesRequest { topic, namespace, earlier, ends } = request;
            let topic = self.topic(&namespace, &topic, 0).await?;
            self.replace_histories(caller, &topic, RestoredHistories { earlier, ends }).await?;
            Ok(v1::RestoreHistoriesResponse {})
        })
    }

    /// Removes a topic's histories if they would hide a chunk's events from Kafka clients. Earlier releases of `weft backup` do not
    /// announce the ends of partitions.
    pub(super) async fn reveal_chunk(
        &self,
        caller: &Caller,
        topic: &TopicRecord,
        partition: u32,
        chunk: &v1::RestoreChunk,
    ) -> Result<(), v1::Error> {
        let Some(history) = topic.histories.last() else { return Ok(()) };
        let last = chunk.batches.last().and_then(|batch| Header::read(batch).ok());
        let end = last.map_or(chunk.start_offset, |header| header.end_offset());
        if end <= history.ends.get(partition as usize).copied().unwrap_or(0) {
            return Ok(());
        }
        let Err(error) = self.replace_histories(caller, topic, RestoredHistories::default()).await else {
            return Ok(());
        };
        // The chunk of another partition may have removed them, and been stored.
        let registry = self.store.read().await?;
        if registry.topic_by_id(TopicId(topic.id)).is_some_and(|topic| topic.histories.is_empty()) {
            Ok(())
        } else {
            Err(error)
        }
    }

    async fn replace_histories(
        &self,
        caller: &Caller,
        topic: &TopicRecord,
        histories: RestoredHistories,
    ) -> Result<(), v1::Error> {
        let partitions: Vec<_> =
            (0..topic.partitions).map(|index| PartitionId { topic: TopicId(topic.id), index }).collect();
        let stats = self.forward.stats(caller, &partitions, None, CHANGE_TIMEOUT).await;
        if stats.iter().any(|stat| stat.end_offset > 0) {
            let message = format!(
                "topic {} has events, whose Kafka offsets cannot change; restore into an empty topic",
                topic.name
            );
            return Err(error(ErrorCode::FailedPrecondition, message));
        }
        if stats.len() < partitions.len() {
            return Err(error(
                ErrorCode::NoOwner,
                format!("a partition leader of topic {} is not responding", topic.name),
            ));
        }
        let mark = MarkTopic { topic: topic.id, restored: true, histories: Some(histories), ..MarkTopic::default() };
        self.store.run(caller, Command::MarkTopic(mark)).await.map(drop)
    }
}
