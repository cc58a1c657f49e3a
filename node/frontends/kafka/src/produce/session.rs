//! Queues the batches of a connection's Produce requests in order, and builds the responses.

use std::time::Duration;

use tokio::time::Instant;
use weft_api::checks;
use weft_broker::sessions::{BatchPipeline, PendingReceipt, PipelinedBatch};
use weft_cluster_base::Feature;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_cluster_base::kafka_offsets::KafkaNumbering;
use weft_cluster_registry::access::Resource;
use weft_host::BoxFuture;
use weft_kafka_wire::messages::produce::{
    PartitionProduceData, PartitionProduceResponse, ProduceRequest, ProduceResponse, TopicProduceData,
    TopicProduceResponse,
};
use weft_kafka_wire::{ErrorCode, Uuid};
use weft_net::budget::MemoryGrant;
use weft_proto::internal::v1::{Sequencing, TopicRecord};
use weft_proto::v1::Permission;

use super::batch::ProducedBatch;
use super::enlist::{ADDS_PARTITIONS_VERSION, EnlistedPartitions, explain_rejections, first_producer};
use super::errors::ProduceError;
use super::history::{BatchPosition, PartitionKey, SequenceHistory};
use crate::admin::uses_append_time;
use crate::context::RequestContext;
use crate::topic_ids::TopicIdResolver;
use crate::transactions::RequestScope;

/// Kafka applies a request's timeout only to the wait for replicas, so a client may send one that no commit can meet.
const TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// The longest throttle time that is sent to a rejected client. The quota may be raised in the meantime.
const REJECTION_THROTTLE_MAX: Duration = Duration::from_secs(5);
/// How often a request with acks=0 checks whether it may go on waiting for its quota.
const INTERRUPTION_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of rejected batches per request whose errors have a message.
const ERROR_MESSAGES_MAX: usize = 256;
/// Batches of one request that are converted before other connections get a turn.
const BATCHES_PER_TURN: usize = 32;
/// The first version that identifies topics by ID.
const TOPIC_IDS_VERSION: i16 = 13;

/// The Produce state of one connection.
#[derive(Default)]
pub(crate) struct ProduceSession {
    /// Created by the first request.
    state: Option<SessionState>,
}

struct SessionState {
    pipeline: BatchPipeline,
    history: SequenceHistory,
    enlisted: EnlistedPartitions,
}

/// The state of a request whose batches are being queued.
struct RequestProgress<'a> {
    context: &'a RequestContext,
    /// How long each batch is retried once it is queued.
    timeout: Duration,
    /// No further batch is admitted after this time.
    deadline: Instant,
    /// The time that the quota delayed the request, or asks the client to pause.
    throttle: Duration,
    batches: usize,
    rejections: usize,
    /// Whether the client would learn of a rejection, and could retry.
    expects_response: bool,
    /// Whether the request has a transactional ID.
    is_transactional: bool,
    /// Covers the lists of invalid records.
    memory: MemoryGrant,
}

struct QueuedBatch {
    receipt: PendingReceipt,
    numbering: KafkaNumbering,
    position: Option<BatchPosition>,
    /// The timestamp of all records, if the topic has replaced theirs.
    append_time_ms: Option<i64>,
}

/// A topic's name and ID as in the request, and each partition with its queued batch or its error.
type QueuedTopic = (String, Uuid, Vec<(i32, Result<QueuedBatch, ProduceError>)>);

impl ProduceSession {
    /// Queues a request's batches behind those of earlier requests, waiting for quota and memory as necessary. Returns the future
    /// response. The batches are stored whether or not it is polled.
    pub(crate) async fn submit(
        &mut self,
        context: &RequestContext,
        request: ProduceRequest,
    ) -> BoxFuture<'static, ProduceResponse> {
        let backends = &context.frontend.backends;
        let state = self.state.get_or_insert_with(|| SessionState {
            pipeline: backends.sessions.pipeline(&context.caller, &backends.tasks),
            history: SequenceHistory::new(&backends.memory),
            enlisted: EnlistedPartitions::default(),
        });
        let timeout = timeout(context, &request);
        let expects_response = request.acks != 0;
        let transactional_id = request.transactional_id.as_deref().filter(|id| !id.is_empty());
        let mut progress = RequestProgress {
            context,
            timeout,
            deadline: Instant::now() + if expects_response { timeout } else { context.frontend.config.idle_timeout },
            throttle: Duration::ZERO,
            batches: 0,
            rejections: 0,
            expects_response,
            is_transactional: transactional_id.is_some(),
            memory: backends.memory.grant(),
        };
        let mut request_error = check_request(&request).err();
        if let Some(id) =
            transactional_id.filter(|_| request_error.is_none() && context.version >= ADDS_PARTITIONS_VERSION)
        {
            request_error = Box::pin(state.enlisted.enlist(context, id, &request)).await.err();
        }
        let writer = transactional_id.and_then(|id| Some((context.clone(), id.to_owned(), first_producer(&request)?)));

        let mut resolver = TopicIdResolver::new(context);
        let mut topics = Vec::with_capacity(request.topic_data.len());
        for data in request.topic_data {
            let topic = match &request_error {
                Some(error) => Err(error.clone()),
                None => resolve_topic(context, &mut resolver, &data).await,
            };
            let topic_key = if data.name.is_empty() { &data.topic_id.0[..] } else { data.name.as_bytes() };
            let mut partitions = Vec::with_capacity(data.partition_data.len());
            for partition in data.partition_data {
                let queued = state.queue(&mut progress, topic_key, &topic, &partition).await;
                partitions.push((partition.index, queued.map_err(|error| progress.rejected(error))));
                progress.batches += 1;
                if progress.batches.is_multiple_of(BATCHES_PER_TURN) {
                    tokio::task::yield_now().await;
                }
            }
            topics.push((data.name, data.topic_id, partitions));
        }

        let response = Box::pin(respond(topics, progress.throttle, progress.memory));
        let Some((context, id, producer)) = writer else { return response };
        Box::pin(async move {
            let mut response = response.await;
            explain_rejections(&context, &id, producer, &mut response).await;
            response
        })
    }
}

impl SessionState {
    async fn queue(
        &mut self,
        progress: &mut RequestProgress<'_>,
        topic_key: &[u8],
        topic: &Result<TopicRecord, ProduceError>,
        data: &PartitionProduceData,
    ) -> Result<QueuedBatch, ProduceError> {
        // The history must see every batch, including those that are rejected below.
        let key = PartitionKey::new(topic_key, data.index);
        let batch = ProducedBatch::read(data.records.as_deref().unwrap_or_default());
        let position = match &batch {
            Ok(batch) => batch.producer.map(|producer| self.history.record(key, producer, batch.count())),
            Err(_) => {
                self.history.forget(key);
                None
            }
        };
        let topic = topic.as_ref().map_err(ProduceError::clone)?;
        let partition = check_partition(topic, data.index)?;
        let batch = batch?;
        if batch.is_transactional() != progress.is_transactional {
            let message = "a batch must be transactional if and only if its request has a transactional ID";
            return Err(ProduceError::new(ErrorCode::INVALID_TXN_STATE, message));
        }

        let is_local = progress.scope(topic, partition)? == RequestScope::ThisNode;
        progress.admit(&self.pipeline, topic, batch.quota_bytes()).await?;
        let append_time_ms = uses_append_time(topic).then(|| progress.context.frontend.backends.host.wall().0);
        let limits_compressed = progress.context.view().registry.supports(Feature::CompressedBatchLimits);
        let (packed, memory) = batch.pack(&self.pipeline, topic, append_time_ms, limits_compressed).await?;
        // Like Kafka, a partition that has forgotten a producer lets it continue. Only the producer's oldest batch may do so,
        // or it would overtake the earlier ones.
        let is_oldest = position == Some(BatchPosition::Resend);
        let sequencing = match (progress.is_transactional, is_oldest) {
            (false, false) => Sequencing::Wrapping,
            (false, true) => Sequencing::WrappingOldest,
            (true, false) => Sequencing::Transactional,
            (true, true) => Sequencing::TransactionalOldest,
        };
        let batch = PipelinedBatch { partition, packed, sequencing, is_local, memory, timeout: progress.timeout };
        let numbering = KafkaNumbering::new(&topic.histories, partition);
        Ok(QueuedBatch { receipt: self.pipeline.publish(topic, batch).await?, numbering, position, append_time_ms })
    }
}

impl RequestProgress<'_> {
    /// Without KIP-890, a batch that a deposed leader forwards could join a later transaction.
    fn scope(&self, topic: &TopicRecord, index: u32) -> Result<RequestScope, ProduceError> {
        if !self.is_transactional || self.context.version >= ADDS_PARTITIONS_VERSION {
            return Ok(RequestScope::AnyNode);
        }
        let view = self.context.view();
        Ok(self.context.binding.scope(&view, view.shard_of(PartitionId { topic: TopicId(topic.id), index }))?)
    }

    async fn admit(&mut self, pipeline: &BatchPipeline, topic: &TopicRecord, bytes: usize) -> Result<(), ProduceError> {
        if Instant::now() >= self.deadline {
            let message = "the request timed out while its earlier batches waited for quota or memory";
            return Err(ProduceError::new(ErrorCode::REQUEST_TIMED_OUT, message));
        }
        // A rejection would lose the records of a producer with acks=0. While it waits, its connection is not read.
        let admitted = tokio::select! {
            biased;
            admitted = pipeline.admit(&self.context.caller, topic, bytes, (!self.expects_response).then_some(self.deadline)) => admitted,
            error = interruption(self.context), if !self.expects_response => return Err(error),
        };
        match admitted {
            Ok(waited) => {
                self.throttle = self.throttle.max(waited);
                Ok(())
            }
            Err(error) => {
                let pause = Duration::from_millis(error.retry_after_ms.into()).min(REJECTION_THROTTLE_MAX);
                self.throttle = self.throttle.max(pause);
                Err(error.into())
            }
        }
    }

    /// Counts a batch that was not queued.
    fn rejected(&mut self, error: ProduceError) -> ProduceError {
        self.context.frontend.backends.sessions.metrics().errors.inc();
        self.rejections += 1;
        let error = error.within(&mut self.memory);
        if self.rejections > ERROR_MESSAGES_MAX { error.without_message() } else { error }
    }
}

/// Resolves when a request must stop waiting for its quota: at shutdown, or if other clients need the memory that it holds.
async fn interruption(context: &RequestContext) -> ProduceError {
    let frontend = &context.frontend;
    let memory = &frontend.backends.memory;
    loop {
        tokio::time::sleep(INTERRUPTION_INTERVAL).await;
        if frontend.stop.is_cancelled() || memory.left() < memory.bytes_max() / 3 {
            return ProduceError::new(ErrorCode::REQUEST_TIMED_OUT, "the node cannot wait longer for the quota");
        }
    }
}

fn timeout(context: &RequestContext, request: &ProduceRequest) -> Duration {
    let timeout_max = context.frontend.backends.forward.publish_deadline().duration_since(Instant::now());
    if request.acks == 0 {
        return timeout_max;
    }
    Duration::from_millis(request.timeout_ms.try_into().unwrap_or(0)).max(TIMEOUT_MIN).min(timeout_max)
}

fn check_request(request: &ProduceRequest) -> Result<(), ProduceError> {
    if !(-1..=1).contains(&request.acks) {
        let message = format!("acks is {}; use all (-1), 1 or 0", request.acks);
        return Err(ProduceError::new(ErrorCode::INVALID_REQUIRED_ACKS, message));
    }
    Ok(())
}

pub(super) async fn resolve_topic(
    context: &RequestContext,
    resolver: &mut TopicIdResolver<'_>,
    data: &TopicProduceData,
) -> Result<TopicRecord, ProduceError> {
    match context.version >= TOPIC_IDS_VERSION {
        true => find_by_id(context, resolver, data.topic_id).await,
        false => find_topic(context, &data.name).await,
    }
}

/// Authorizes the caller before the lookup, so that the error does not reveal whether the topic exists.
async fn find_topic(context: &RequestContext, name: &str) -> Result<TopicRecord, ProduceError> {
    let sessions = &context.frontend.backends.sessions;
    let namespace = &*context.namespace;
    checks::topic(namespace, name)
        .map_err(|error| ProduceError::new(ErrorCode::INVALID_TOPIC_EXCEPTION, error.message))?;
    sessions.check(&context.caller, Permission::Publish, Resource::Topic(namespace, name))?;
    Ok(sessions.topic(namespace, name).await?)
}

async fn find_by_id(
    context: &RequestContext,
    resolver: &mut TopicIdResolver<'_>,
    uuid: Uuid,
) -> Result<TopicRecord, ProduceError> {
    let unknown = |code| ProduceError::new(code, "the node knows no topic with this ID; refresh the metadata");
    let topic = resolver.resolve(uuid).await.map_err(unknown)?;
    // The reason would reveal the topic's name.
    let resource = Resource::Topic(&context.namespace, &topic.name);
    let checked = context.frontend.backends.sessions.check(&context.caller, Permission::Publish, resource);
    checked.map_err(|error| ProduceError::from(error).without_message())?;
    Ok(topic.clone())
}

pub(super) fn check_partition(topic: &TopicRecord, index: i32) -> Result<u32, ProduceError> {
    u32::try_from(index).ok().filter(|index| *index < topic.partitions).ok_or_else(|| {
        let TopicRecord { name, partitions, .. } = topic;
        let message =
            format!("topic {name} has a partition count of {partitions}, so partition {index} does not exist");
        ProduceError::new(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, message)
    })
}

async fn respond(topics: Vec<QueuedTopic>, throttle: Duration, _memory: MemoryGrant) -> ProduceResponse {
    let mut responses = Vec::with_capacity(topics.len());
    for (name, topic_id, partitions) in topics {
        let mut partition_responses = Vec::with_capacity(partitions.len());
        for (index, queued) in partitions {
            let log_append_time_ms = queued.as_ref().ok().and_then(|batch| batch.append_time_ms).unwrap_or(-1);
            partition_responses.push(match base_offset(queued).await {
                Ok(base_offset) => {
                    PartitionProduceResponse { index, base_offset, log_append_time_ms, ..Default::default() }
                }
                Err(error) => error.into_response(index),
            });
        }
        responses.push(TopicProduceResponse { name, topic_id, partition_responses });
    }
    ProduceResponse { responses, throttle_time_ms: throttle.as_millis().try_into().unwrap_or(i32::MAX) }
}

async fn base_offset(queued: Result<QueuedBatch, ProduceError>) -> Result<i64, ProduceError> {
    let QueuedBatch { receipt, numbering, position, .. } = queued?;
    let receipt = receipt.outcome().await.map_err(|error| ProduceError::from_outcome(error, position))?;
    // A receipt without an offset belongs to a delayed or skipped batch of another client with the same producer ID.
    let offset = receipt.offset.ok_or_else(|| {
        ProduceError::new(ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER, "another batch has used these sequence numbers")
    })?;
    Ok(numbering.to_kafka(offset).cast_signed())
}
