//! The admin API for backups and restores.

mod cuts;
mod histories;
mod mirrors;

use std::sync::Arc;

use weft_api::{checks, error};
use weft_batch::{Batch, type_hash};
use weft_broker::forward::Forwarder;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::TopicId;
use weft_cluster_base::retention::compaction::FILE_PART_TYPES;
use weft_cluster_events::rejections::bad_batch;
use weft_cluster_registry::access::Resource;
use weft_cluster_registry::registry::{State, create_restored_topic, schedule_partition};
use weft_host::{BoxFuture, Host};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{ExportQuery, MarkTopic, RestoreCommand, ScheduleProgress, TopicRecord};
use weft_proto::v1::{self, ErrorCode, Permission};

use super::{CHANGE_TIMEOUT, MetadataStore, unexpected};

/// Exports and restores partitions. Cheap to clone.
///
/// Restoring requires permission to administer the cluster, because it bypasses quotas and schemas and chooses topic IDs.
#[derive(Clone)]
pub struct BackupAdmin {
    store: MetadataStore,
    forward: Forwarder,
    host: Arc<dyn Host>,
}

impl BackupAdmin {
    /// Creates the API on top of `store`.
    pub fn new(store: MetadataStore, forward: Forwarder, host: Arc<dyn Host>) -> BackupAdmin {
        BackupAdmin { store, forward, host }
    }

    /// Returns one page of a partition's delayed events and pending redeliveries.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `UNKNOWN_PARTITION`, `PERMISSION_DENIED`, or the error of the partition's leader.
    pub fn export_partition<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::ExportPartitionRequest,
    ) -> BoxFuture<'a, Result<v1::PartitionExport, v1::Error>> {
        Box::pin(async move {
            let v1::ExportPartitionRequest { topic, namespace, partition, from_ticket, since_cut } = request;
            let topic = self.topic(&namespace, &topic, partition).await?;
            self.store.check(caller, Permission::Read, Resource::Topic(&topic.namespace, &topic.name))?;
            if since_cut.is_some() {
                self.check_admin(caller)?;
            }
            let query = ExportQuery { topic: topic.id, partition, from_ticket, since_cut };
            let export = self.forward.export(query, CHANGE_TIMEOUT).await?;
            Ok(v1::PartitionExport {
                former_topic_ids: topic.former_ids,
                origin: topic.origin,
                first_epoch: topic.first_epoch,
                histories: topic.histories,
                offset_floor: topic.offset_floor,
                ..export
            })
        })
    }

    /// Creates a topic with its former ID, if the cluster has not used that ID.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, `PERMISSION_DENIED` or `TOPIC_EXISTS`.
    pub fn restore_topic<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::RestoreTopicRequest,
    ) -> BoxFuture<'a, Result<v1::RestoreTopicResponse, v1::Error>> {
        Box::pin(async move {
            self.check_admin(caller)?;
            match self.store.change(caller, Command::CreateTopic(create_restored_topic(request))).await? {
                Outcome::Topic(topic) => Ok(v1::RestoreTopicResponse { id: topic.id }),
                _ => Err(unexpected()),
            }
        })
    }

    /// Creates topics like [`BackupAdmin::restore_topic`] and sets their histories, all in one commit.
    ///
    /// # Errors
    /// The first topic's error. Then none is created.
    pub fn restore_topics<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::RestoreTopicsRequest,
    ) -> BoxFuture<'a, Result<v1::RestoreTopicsResponse, v1::Error>> {
        Box::pin(async move {
            self.check_admin(caller)?;
            self.store.change(caller, Command::RestoreTopics(request)).await.map(|_| v1::RestoreTopicsResponse {})
        })
    }

    /// Stores a part of a backup in a partition. Idempotent.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `UNKNOWN_PARTITION`, `PERMISSION_DENIED`, or `FAILED_PRECONDITION` if the partition holds other events.
    pub fn restore_partition<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::RestorePartitionRequest,
    ) -> BoxFuture<'a, Result<v1::RestoreProgress, v1::Error>> {
        Box::pin(async move {
            let v1::RestorePartitionRequest { topic, namespace, partition, chunk, ticks } = request;
            let topic = self.topic(&namespace, &topic, partition).await?;
            self.store.check(caller, Permission::Admin, Resource::Cluster)?;
            // This protects the audit topic, to which not even an administrator may write.
            self.store.check(caller, Permission::Publish, Resource::Topic(&topic.namespace, &topic.name))?;
            let (chunk, holds_files) = self.host.run_blocking(move || inspect(chunk.unwrap_or_default())).await?;
            // The topic's histories and floor may have just been set through another node.
            let topic = self.store.read().await?.topic_by_id(TopicId(topic.id)).cloned().unwrap_or(topic);
            self.reveal_chunk(caller, &topic, partition, &chunk).await?;
            let offset_floor = self.mark_restored(caller, &topic, holds_files).await?;
            let schedule = match ticks {
                Some(ticks) => Some(self.schedule_progress(&topic, partition, &ticks).await?),
                None => None,
            };
            let partition = schedule.as_ref().map_or(partition, |schedule| schedule.partition);
            let command =
                RestoreCommand { topic: topic.id, partition, chunk: Some(chunk), schedule, offset_floor, mirror: None };
            self.forward.restore(command, CHANGE_TIMEOUT).await
        })
    }

    /// Returns the hashes of all tokens, and the remembered revocations.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`.
    pub fn export_tokens<'a>(&'a self, caller: &'a Caller) -> BoxFuture<'a, Result<v1::SavedTokens, v1::Error>> {
        Box::pin(async move {
            self.check_admin(caller)?;
            Ok(self.store.read().await?.saved_tokens())
        })
    }

    /// Applies revocations, and adds the tokens that are not present, expired or revoked. Idempotent.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, `PERMISSION_DENIED`, or `OVERLOADED` at the limit of tokens.
    pub fn restore_tokens<'a>(
        &'a self,
        caller: &'a Caller,
        saved: v1::SavedTokens,
    ) -> BoxFuture<'a, Result<v1::RestoreTokensResponse, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            self.store.change(caller, Command::RestoreTokens(saved)).await.map(|_| v1::RestoreTokensResponse {})
        })
    }

    /// Records that a full backup has just been completed.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`.
    pub fn record_backup<'a>(
        &'a self,
        caller: &'a Caller,
    ) -> BoxFuture<'a, Result<v1::RecordBackupResponse, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let record = Command::RecordBackup(v1::RecordBackupRequest {});
            self.store.change(caller, record).await.map(|_| v1::RecordBackupResponse {})
        })
    }

    fn check_admin(&self, caller: &Caller) -> Result<(), v1::Error> {
        self.store.settled()?;
        self.store.check(caller, Permission::Admin, Resource::Cluster)
    }

    /// Records in the registry what a restore reveals about a topic. Returns its offset floor.
    async fn mark_restored(&self, caller: &Caller, topic: &TopicRecord, holds_files: bool) -> Result<u64, v1::Error> {
        let is_known = topic.offset_floor > 0 && (topic.holds_files || !holds_files);
        if is_known {
            return Ok(topic.offset_floor);
        }
        let mark = MarkTopic { topic: topic.id, holds_files, restored: true, ..MarkTopic::default() };
        match self.store.run(caller, Command::MarkTopic(mark)).await? {
            Outcome::Topic(topic) => Ok(topic.offset_floor),
            _ => Err(unexpected()),
        }
    }

    async fn schedule_progress(
        &self,
        topic: &TopicRecord,
        partition: u32,
        saved: &v1::RestoredTicks,
    ) -> Result<ScheduleProgress, v1::Error> {
        let find = |registry: &State| {
            let record = registry.schedule(&topic.namespace, &saved.schedule)?;
            let current = schedule_partition(record, topic).index;
            // A schedule that was created before its topic gained partitions is restored with the current count.
            let may_have_moved = !topic.earlier_partitions.is_empty();
            (record.topic == topic.id && (current == partition || may_have_moved)).then_some((record.id, current))
        };
        let registry = self.store.with(|registry| find(registry).is_some()).await?;
        let Some((schedule, partition)) = find(&registry) else {
            let message =
                format!("no schedule {:?} publishes to partition {partition} of topic {}", saved.schedule, topic.name);
            return Err(error(ErrorCode::NotFound, message));
        };
        Ok(ScheduleProgress { schedule, topic: topic.id, partition, ticks: saved.ticks, last_ms: saved.last_ms })
    }

    async fn topic(&self, namespace: &str, name: &str, partition: u32) -> Result<TopicRecord, v1::Error> {
        self.store.settled()?;
        checks::topic(namespace, name)?;
        let registry = self.store.with(|registry| registry.topic(namespace, name).is_some()).await?;
        let unknown = || error(ErrorCode::UnknownTopic, format!("there is no topic {name}"));
        let topic = registry.topic(namespace, name).ok_or_else(unknown)?;
        if partition >= topic.partitions {
            let message =
                format!("partition {partition} does not exist: the topic's partition count is {}", topic.partitions);
            return Err(error(ErrorCode::UnknownPartition, message));
        }
        Ok(topic.clone())
    }
}

/// Returns a chunk, and whether it holds a part of a file. Rejects a batch that cannot be decompressed, which would block the
/// partition's readers.
fn inspect(chunk: v1::RestoreChunk) -> Result<(v1::RestoreChunk, bool), v1::Error> {
    let file_types = FILE_PART_TYPES.map(type_hash);
    let mut holds_files = false;
    for packed in chunk.batches.iter().chain(&chunk.delayed) {
        let batch = Batch::parse(packed.clone()).map_err(bad_batch)?;
        batch.check_body().and_then(|()| batch.plain()).map_err(bad_batch)?;
        holds_files |= batch.envelopes().any(|envelope| file_types.contains(&envelope.type_hash));
    }
    Ok((chunk, holds_files))
}
