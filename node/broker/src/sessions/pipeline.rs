//! Pipelined publishing for frontends whose clients choose the partitions, and write to many topics on one connection.
//!
//! For each batch, the frontend authorizes the caller, calls [`BatchPipeline::admit`] and [`BatchPipeline::reserve`], packs the
//! events, and calls [`BatchPipeline::schema_violations`] and [`BatchPipeline::publish`]. Batches are stored in that order per
//! partition, with COMMITTED.

mod numbering;
mod sender;

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use weft_batch::{Batch, Compression};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_cluster_events::key_index::has_misplaced_key;
use weft_cluster_events::rejections::{bad_batch, outcome_unknown};
use weft_cluster_routing::quota;
use weft_host::{Stage, Tasks};
use weft_proto::internal::v1::{Sequencing, TopicRecord};
use weft_proto::v1::{Error, Receipt};

use super::budget::{ByteBudget, EVENT_OVERHEAD_BYTES, Reservation};
use super::quota::{batch_frees_space, is_compacted};
use super::{SessionManager, records, traces};
pub(super) use numbering::IdleProducers;
use sender::{BatchSender, Submission};

/// The publishes of one connection.
///
/// A task sends the batches, so they make progress without being polled, and also after the pipeline is dropped.
pub struct BatchPipeline {
    sessions: SessionManager,
    /// Limits this connection's unacknowledged bytes to `events.stream_bytes_max`, and so bounds the queue.
    budget: ByteBudget,
    queue: mpsc::UnboundedSender<Submission>,
}

/// Memory reserved under `events.publish_bytes_max`, which is released on drop.
pub struct BatchMemory(Reservation);

/// A packed batch of valid events.
pub struct PipelinedBatch {
    /// Must be below the topic's partition count.
    pub partition: u32,
    /// If the header names no producer, the pipeline numbers the batch, so that a failover cannot reorder or duplicate it.
    pub packed: Bytes,
    /// How the shard checks the sequence number, if the header names a producer.
    pub sequencing: Sequencing,
    /// Fails the batch, instead of forwarding it, once this node does not lead the partition.
    pub is_local: bool,
    /// Must cover `packed`.
    pub memory: BatchMemory,
    /// How long to retry once the batch is queued.
    pub timeout: Duration,
}

/// The outcome of a queued batch.
pub struct PendingReceipt(oneshot::Receiver<Result<Receipt, Error>>);

impl PendingReceipt {
    /// Waits until the batch is committed or has failed.
    pub async fn outcome(self) -> Result<Receipt, Error> {
        self.0.await.unwrap_or_else(|_| Err(outcome_unknown("this node is shutting down")))
    }
}

impl SessionManager {
    /// Opens a pipeline. Its task exits once the pipeline is dropped and all batches have an outcome.
    pub fn pipeline(&self, caller: &Caller, tasks: &Tasks) -> BatchPipeline {
        let (queue, submissions) = mpsc::unbounded_channel();
        let sender = BatchSender::new(self.clone(), caller);
        tasks.spawn("batch pipeline", Stage::Session.of(sender.run(submissions).boxed()));
        let bytes_max = usize::try_from(self.inner.config.stream_bytes_max.as_u64()).unwrap_or(usize::MAX);
        BatchPipeline { sessions: self.clone(), budget: ByteBudget::new(bytes_max), queue }
    }
}

impl BatchPipeline {
    /// Returns the compression that the node is configured to use for the batches that it packs.
    pub fn compression(&self) -> Compression {
        self.sessions.compression()
    }

    /// Returns whether a batch for this topic may have events with IDs.
    pub fn accepts_ids(&self, topic: &TopicRecord) -> bool {
        !self.sessions.needs_ids_alone(topic)
    }

    /// Charges `bytes` to the quota of the topic's namespace. Waits if the quota requires it, and returns how long.
    ///
    /// # Errors
    ///
    /// `OVERLOADED` if the quota does not admit the bytes by `deadline`, which defaults to `events.publish_timeout` from now.
    pub async fn admit(
        &self,
        caller: &Caller,
        topic: &TopicRecord,
        bytes: usize,
        deadline: Option<Instant>,
    ) -> Result<Duration, Error> {
        let charged = EVENT_OVERHEAD_BYTES + bytes;
        // A full namespace accepts tombstones. `publish` checks whether the batch has anything else.
        let quota = self.sessions.quota(caller, &topic.namespace, charged, || is_compacted(topic));
        if quota == Ok(Duration::ZERO) {
            return Ok(Duration::ZERO);
        }
        let began = Instant::now();
        let wait =
            self.sessions.clone().capacity_by(caller.clone(), topic.namespace.clone(), (charged, 0), quota, deadline);
        drop(wait.boxed().await?);
        Ok(began.elapsed())
    }

    /// Waits for the memory to pack a batch. To avoid a deadlock, the caller must not hold another [`BatchMemory`].
    pub async fn reserve(&self, bytes: usize) -> BatchMemory {
        BatchMemory(self.reserve_from(&self.sessions.inner.budget, EVENT_OVERHEAD_BYTES + bytes).await)
    }

    /// Queues a batch. Waits while the connection has too many unacknowledged bytes.
    ///
    /// # Errors
    ///
    /// `OVERLOADED` for the storage quota. Nothing is stored then.
    pub async fn publish(&self, topic: &TopicRecord, batch: PipelinedBatch) -> Result<PendingReceipt, Error> {
        let PipelinedBatch { partition, packed, sequencing, is_local, memory: BatchMemory(mut memory), timeout } =
            batch;
        self.check_storage_quota(topic, &packed)?;
        if has_first_misplaced_key(topic, partition, &packed)? {
            // Before the batch is stored, so that no lookup misses its keys.
            crate::key_placement::mark(&self.sessions, TopicId(topic.id)).boxed().await?;
        }

        let bytes = EVENT_OVERHEAD_BYTES + packed.len();
        memory.release(memory.bytes().saturating_sub(bytes));
        let connection_memory = self.reserve_from(&self.budget, bytes).await;

        let (reply, outcome) = oneshot::channel();
        let submission = Submission {
            partition: PartitionId { topic: TopicId(topic.id), index: partition },
            span: traces::begin_batch(self.sessions.inner.forward.tracer(), &topic.name, &packed),
            packed,
            sequencing,
            is_local,
            deadline: Instant::now() + timeout,
            memory: [memory, connection_memory],
            reply,
        };
        // The task is gone only at shutdown, which the outcome reports.
        let _ = self.queue.send(submission);
        Ok(PendingReceipt(outcome))
    }

    async fn reserve_from(&self, budget: &ByteBudget, bytes: usize) -> Reservation {
        let mut reservation = budget.reservation();
        if !reservation.try_add(bytes) {
            self.sessions.inner.metrics.publish_waits.inc();
            reservation.add(budget.clone().wait(bytes).await);
        }
        reservation
    }

    /// Completes the check that `admit` leaves open for a compacted topic.
    fn check_storage_quota(&self, topic: &TopicRecord, packed: &Bytes) -> Result<(), Error> {
        if is_compacted(topic)
            && let Err(error) = quota::store(&self.sessions.inner.forward.view(), &topic.namespace)
            && !batch_frees_space(topic, packed)
        {
            weft_host::capacity::record(&error);
            self.sessions.inner.metrics.refused_by_quota();
            return Err(error);
        }
        Ok(())
    }

    /// Validates a batch against its topic's schema. Returns an error with an `event_index` for each event that violates it, in order.
    pub async fn schema_violations(&self, topic: &TopicRecord, packed: &Bytes) -> Vec<Error> {
        let topic = TopicId(topic.id);
        if self.sessions.schema_of(topic).is_none() {
            return Vec::new();
        }
        let plain = match Batch::parse(packed.clone()).and_then(|batch| batch.plain()) {
            Ok(plain) => plain,
            Err(error) => return vec![bad_batch(error)],
        };
        let violations = self.sessions.validate_records(topic, &plain, false).finish().await;
        // Validation may have occupied this thread for milliseconds.
        tokio::task::yield_now().await;
        violations.into_iter().map(|(index, error)| records::in_batch(index, error)).collect()
    }
}

/// Whether a batch has a key that lookups would search for in another partition, and the registry knows of no such key.
fn has_first_misplaced_key(topic: &TopicRecord, partition: u32, packed: &Bytes) -> Result<bool, Error> {
    if !is_compacted(topic) || topic.has_misplaced_keys {
        return Ok(false);
    }
    Batch::parse(packed.clone()).and_then(|batch| has_misplaced_key(topic, partition, &batch)).map_err(bad_batch)
}
