//! The admin API for mirrors. `backups.proto` describes the requests.

use std::time::Duration;

use prost::Message;
use tokio::time::timeout;
use weft_api::error;
use weft_cluster_base::Feature;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{NodeId, TopicId};
use weft_cluster_base::retention;
use weft_cluster_control::mirrors;
use weft_cluster_registry::access::Resource;
use weft_cluster_registry::operate;
use weft_cluster_registry::registry::{REDIRECT_ADDRESSES_MAX, State, names};
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::route::KafkaBrokers;
use weft_host::BoxFuture;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{ProducerRecord, RestoreCommand, TopicRecord, TransactionRecord};
use weft_proto::v1::change_mirror_request::Change;
use weft_proto::v1::{self, ErrorCode, Permission};

use super::{BackupAdmin, CHANGE_TIMEOUT, inspect};
use crate::metadata::kafka_transactions::TransactionalId;

const PRODUCERS_PER_PAGE: usize = 1_000;
/// How long a write mode outlasts the last request of its switch. It covers an election.
const WRITE_MODE_LEASE: Duration = Duration::from_secs(10);

impl BackupAdmin {
    /// Changes or reads a mirror. Idempotent.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`, or the registry's rejection.
    pub fn change_mirror<'a>(
        &'a self,
        caller: &'a Caller,
        mut request: v1::ChangeMirrorRequest,
    ) -> BoxFuture<'a, Result<v1::ChangeMirrorResponse, v1::Error>> {
        Box::pin(async move {
            self.check_admin(caller)?;
            if let Some(Change::PutTopic(v1::MirroredTopic { settings: Some(topic), .. })) = &request.change {
                // This protects the audit topic.
                self.store.check(caller, Permission::Publish, Resource::Topic(&topic.namespace, &topic.name))?;
                names::check_topic_sizes(topic.partitions, topic.event_bytes_max.max(topic.event_bytes_peak))
                    .map_err(|message| error(ErrorCode::InvalidArgument, message))?;
                retention::check(&topic.retention.unwrap_or_default())
                    .map_err(|message| error(ErrorCode::InvalidArgument, message))?;
            }

            if !self.supports_expiring_switches() {
                match &mut request.change {
                    Some(Change::Attach(attach)) => attach.selection = None,
                    Some(Change::PutTopic(topic)) => topic.term = 0,
                    _ => {}
                }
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
            let redirect = Some(redirect_to(&self.store.view(), &registry));
            let broker_ids = Some(v1::BrokerIds { ids: registry.kafka_broker_ids().collect() });
            Ok(v1::ChangeMirrorResponse {
                mirror,
                topic: topic.id,
                offset_floor: topic.offset_floor,
                redirect,
                broker_ids,
            })
        })
    }

    /// Returns one page of the named producers.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`.
    pub fn export_producers<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::ExportProducersRequest,
    ) -> BoxFuture<'a, Result<v1::NamedProducers, v1::Error>> {
        Box::pin(async move {
            self.check_admin(caller)?;
            let registry = self.store.read().await?;
            let page = registry.producers_after(&request.after_name).take(PRODUCERS_PER_PAGE).cloned();
            let producers = page.map(|ProducerRecord { name, id, epoch }| v1::NamedProducer { name, id, epoch });
            Ok(v1::NamedProducers { producers: producers.collect() })
        })
    }

    /// Stores Kafka's transactional IDs from a cut. Idempotent.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`, `INVALID_ARGUMENT`, or `PRODUCER_FENCED` outside the promotion of a planned switch.
    pub fn restore_transactional_ids<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::RestoreTransactionalIdsRequest,
    ) -> BoxFuture<'a, Result<v1::RestoreTransactionalIdsResponse, v1::Error>> {
        Box::pin(async move {
            self.check_admin(caller)?;
            let registry = self.store.read().await?;
            let state = registry.mirrors().find(|it| it.name == request.mirror).map(|it| (it.phase(), it.promotion()));
            if state != Some((v1::MirrorPhase::Promoting, v1::MirrorPromotion::Planned)) {
                let message = format!("mirror {} is not being promoted by a switch", names::shown(&request.mirror));
                return Err(error(ErrorCode::ProducerFenced, message));
            }

            let mut records = Vec::new();
            for encoded in request.transactional_ids {
                let record = TransactionRecord::decode(encoded)
                    .map_err(|_| error(ErrorCode::InvalidArgument, "a transactional ID is not from a cut"))?;
                TransactionalId::new(&record.namespace, &record.id)?;
                records.push(record);
            }
            self.forward.transactions().restore(records, registry.write_mode().reversed_index).await?;
            Ok(v1::RestoreTransactionalIdsResponse {})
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
            self.check_admin(caller)?;
            let v1::MirrorPartitionRequest { topic, partition, chunk, step, ticks } = request;
            let mut step = step.unwrap_or_default();
            if !self.supports_expiring_switches() {
                step.awaited.clear();
            }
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
    /// `PERMISSION_DENIED`.
    pub fn set_write_mode<'a>(
        &'a self,
        caller: &'a Caller,
        mut request: v1::SetWriteModeRequest,
    ) -> BoxFuture<'a, Result<v1::SetWriteModeResponse, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            if !self.supports_expiring_switches() {
                request.set_lease(v1::WriteModeLease::Unspecified);
            }
            self.store.change(caller, Command::SetWriteMode(request)).await.map(|_| v1::SetWriteModeResponse {})
        })
    }

    /// Ends each write mode whose lease is not renewed, until the node stops. No clocks are compared.
    pub fn expire_write_modes(self, node: Caller) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut views = self.store.views();
            while views.wait_for(|view| view.registry.write_mode_lease().is_some()).await.is_ok() {
                let Some(lease) = self.store.view().registry.write_mode_lease() else { continue };
                let renewed = views.wait_for(|view| view.registry.write_mode_lease() != Some(lease));
                if timeout(WRITE_MODE_LEASE, renewed).await.is_ok() {
                    continue;
                }

                tracing::warn!("a switch no longer renews its write mode; allowing writes");
                let request = v1::SetWriteModeRequest { expired_lease: lease, ..Default::default() };
                if let Err(error) = self.store.change(&node, Command::SetWriteMode(request)).await {
                    tracing::warn!(
                        reason = error.message,
                        "cannot end the write mode of an expired switch; will retry"
                    );
                }
            }
        })
    }

    /// Below that level, a switch works without the requests' newer fields.
    fn supports_expiring_switches(&self) -> bool {
        self.store.view().registry.supports(Feature::ExpiringSwitches)
    }
}

/// Returns how the clients of another cluster can reach this one. `registry` can have newer broker IDs than the view.
fn redirect_to(view: &ClusterView, registry: &State) -> v1::ClusterRedirect {
    let mut members = operate::live(view);
    members.retain(|member| !member.client_address.is_empty());
    members.sort_by_key(|member| (member.draining, member.edge));
    let brokers = KafkaBrokers::of(view);
    let brokers = brokers.iter().filter_map(|broker| registry.kafka_broker(NodeId(broker.node.id)));
    let brokers = brokers.map(|broker| v1::RedirectedBroker { id: broker.id, address: broker.address.clone() });
    v1::ClusterRedirect {
        cluster_id: view.registry.cluster_id(),
        client_addresses: members
            .into_iter()
            .map(|member| member.client_address)
            .take(REDIRECT_ADDRESSES_MAX)
            .collect(),
        kafka_brokers: brokers.take(REDIRECT_ADDRESSES_MAX).collect(),
        is_planned: false,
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
