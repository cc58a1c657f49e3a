//! The admin API for mirrors. `backups.proto` describes the requests.

use weft_api::error;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::TopicId;
use weft_cluster_base::retention;
use weft_cluster_control::mirrors;
use weft_cluster_registry::access::Resource;
use weft_cluster_registry::registry::{State, names};
use weft_host::BoxFuture;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{RestoreCommand, TopicRecord};
use weft_proto::v1::change_mirror_request::Change;
use weft_proto::v1::{self, ErrorCode, Permission};

use super::{BackupAdmin, CHANGE_TIMEOUT, inspect};

impl BackupAdmin {
    /// Changes or reads a mirror. Idempotent.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`, `FEATURE_LEVEL`, or the registry's rejection.
    pub fn change_mirror<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::ChangeMirrorRequest,
    ) -> BoxFuture<'a, Result<v1::ChangeMirrorResponse, v1::Error>> {
        Box::pin(async move {
            self.check_level_5_admin(caller).await?;
            if let Some(Change::PutTopic(v1::MirroredTopic { settings: Some(topic), .. })) = &request.change {
                // This protects the audit topic.
                self.store.check(caller, Permission::Publish, Resource::Topic(&topic.namespace, &topic.name))?;
                names::check_topic_sizes(topic.partitions, topic.event_bytes_max.max(topic.event_bytes_peak))
                    .map_err(|message| error(ErrorCode::InvalidArgument, message))?;
                retention::check(&topic.retention.unwrap_or_default())
                    .map_err(|message| error(ErrorCode::InvalidArgument, message))?;
            }

            let name = request.name.clone();
            let outcome = match request.change {
                None => None,
                // Reports would flood the audit log.
                Some(Change::Report(_)) => Some(self.store.run(caller, Command::ChangeMirror(request)).await?),
                Some(_) => Some(self.store.change(caller, Command::ChangeMirror(request)).await?),
            };
            let topic = if let Some(Outcome::Topic(topic)) = outcome { topic } else { TopicRecord::default() };
            let registry = self.store.read().await?;
            let mirror = registry.mirrors().find(|it| it.name == name).map(|it| mirrors::status(it, self.host.wall()));
            Ok(v1::ChangeMirrorResponse { mirror, topic: topic.id, offset_floor: topic.offset_floor })
        })
    }

    /// Writes to a partition of a mirrored topic. Idempotent.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`, `UNKNOWN_TOPIC`, `PRODUCER_FENCED`, or the error of the partition's leader.
    pub fn mirror_partition<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::MirrorPartitionRequest,
    ) -> BoxFuture<'a, Result<v1::RestoreProgress, v1::Error>> {
        Box::pin(async move {
            self.check_level_5_admin(caller).await?;
            let v1::MirrorPartitionRequest { topic, partition, chunk, step, ticks } = request;
            let step = step.unwrap_or_default();
            let registry = self.store.with(|registry| mirrored(registry, topic, partition, step.epoch).is_ok()).await?;
            let topic = mirrored(&registry, topic, partition, step.epoch)?;

            let (chunk, holds_files) = self.host.run_blocking(move || inspect(chunk.unwrap_or_default())).await?;
            if holds_files && !topic.holds_files {
                self.mark_restored(caller, topic, holds_files).await?;
            }
            let schedule = match ticks {
                Some(ticks) => Some(self.schedule_progress(topic, partition, &ticks).await?),
                None => None,
            };
            let command = RestoreCommand {
                topic: topic.id,
                partition: schedule.as_ref().map_or(partition, |schedule| schedule.partition),
                chunk: Some(v1::RestoreChunk {
                    dedup_window_ms: topic.dedup_window_ms,
                    retention: topic.retention,
                    ..chunk
                }),
                schedule,
                offset_floor: 0,
                mirror: Some(step),
            };
            self.forward.restore(command, CHANGE_TIMEOUT).await
        })
    }

    /// Sets the cluster's write mode. Idempotent.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` or `FEATURE_LEVEL`.
    pub fn set_write_mode<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::SetWriteModeRequest,
    ) -> BoxFuture<'a, Result<v1::SetWriteModeResponse, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            self.store.change(caller, Command::SetWriteMode(request)).await.map(|_| v1::SetWriteModeResponse {})
        })
    }
}

/// Returns a topic that has a partition, and whose mirror is in an epoch.
fn mirrored(registry: &State, id: u32, partition: u32, epoch: u64) -> Result<&TopicRecord, v1::Error> {
    let Some(topic) = registry.topic_by_id(TopicId(id)).filter(|topic| partition < topic.partitions) else {
        return Err(error(
            ErrorCode::UnknownTopic,
            format!("there is no topic with ID {id} and partition {partition}"),
        ));
    };
    if registry.mirror_of(topic).is_none_or(|mirror| mirror.epoch != epoch) {
        let message = format!("topic {} has been promoted, or another process mirrors it", topic.name);
        return Err(error(ErrorCode::ProducerFenced, message));
    }
    Ok(topic)
}
