//! The task that forwards a pipeline's batches and reports their outcomes.

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use weft_batch::{Header, Producer};
use weft_cluster_base::caller::{Caller, Trace};
use weft_cluster_base::ids::PartitionId;
use weft_cluster_events::rejections::{bad_batch, outcome_unknown};
use weft_host::Stage;
use weft_proto::internal::v1::Sequencing;
use weft_proto::v1::{Ack, Error, ErrorCode, Receipt};
use weft_telemetry::{GaugeGuard, TraceSpan};

use super::super::SessionManager;
use super::super::budget::Reservation;
use super::numbering::Numbering;
use crate::forward::{AppendOptions, BatchPublisher};

/// Batches that are taken from the queue before any is forwarded.
const BATCHES_PER_TURN: usize = 256;

/// A queued batch.
pub(super) struct Submission {
    pub(super) partition: PartitionId,
    pub(super) packed: Bytes,
    pub(super) sequencing: Sequencing,
    pub(super) is_local: bool,
    pub(super) deadline: Instant,
    pub(super) span: Option<TraceSpan>,
    /// From the budgets of the node and of the connection.
    pub(super) memory: [Reservation; 2],
    pub(super) reply: oneshot::Sender<Result<Receipt, Error>>,
}

/// A batch that has no outcome yet.
struct ForwardedBatch {
    partition: PartitionId,
    /// Set if this node numbered the batch.
    numbered: Option<Producer>,
    options: AppendOptions,
    span: Option<TraceSpan>,
    memory: [Reservation; 2],
    reply: oneshot::Sender<Result<Receipt, Error>>,
}

pub(super) struct BatchSender {
    sessions: SessionManager,
    publisher: BatchPublisher<ForwardedBatch>,
    numbering: Numbering,
    in_flight: usize,
}

impl BatchSender {
    pub(super) fn new(sessions: SessionManager, caller: &Caller) -> BatchSender {
        let publisher = sessions.inner.forward.publisher::<ForwardedBatch>(caller.traced(Trace::default()));
        // A Kafka receipt gives the records of a batch consecutive offsets, so none may be dropped.
        let publisher = publisher
            .keeping_duplicates()
            .traced_by(|batch| batch.span.as_ref().map(TraceSpan::trace))
            .with_options(|batch| Some(&mut batch.options));
        BatchSender { sessions, publisher, numbering: Numbering::default(), in_flight: 0 }
    }

    /// Runs until the queue is closed and every batch has an outcome.
    pub(super) async fn run(mut self, mut queue: mpsc::UnboundedReceiver<Submission>) {
        let _counted = GaugeGuard::new(self.sessions.inner.metrics.publish_streams.clone());
        let mut submissions = Vec::new();
        let mut is_open = true;
        while is_open || self.in_flight > 0 {
            tokio::select! {
                biased;
                outcomes = Stage::Forward.of(self.publisher.next_results()) => {
                    outcomes.into_iter().for_each(|(batch, outcome)| self.finish(batch, outcome));
                }
                count = queue.recv_many(&mut submissions, BATCHES_PER_TURN), if is_open => {
                    is_open = count > 0;
                    submissions.drain(..).for_each(|submission| self.forward(submission));
                }
            }
        }
        self.numbering.release(&self.sessions.inner.idle_producers);
    }

    fn forward(&mut self, submission: Submission) {
        let Submission { partition, mut packed, sequencing, is_local, deadline, span, memory, reply } = submission;
        let options = AppendOptions { sequencing, is_local, ..AppendOptions::default() };
        let mut batch = ForwardedBatch { partition, numbered: None, options, span, memory, reply };
        self.in_flight += 1;
        let header = match Header::read(&packed) {
            Ok(header) => header,
            Err(error) => return self.finish(batch, Err(bad_batch(error))),
        };

        let inner = &self.sessions.inner;
        if self.publisher.is_new(partition) {
            // A connection can outlive any number of topics.
            let view = inner.forward.view();
            self.publisher.forget_deleted(&view, |deleted| self.numbering.forget(deleted));
        }
        if header.producer.is_none() {
            let new_producer = || inner.idle_producers.take(|| inner.host.random_id());
            let producer = self.numbering.next(partition, header.count, new_producer);
            let is_oldest = self.publisher.waiting(partition) == 0;
            batch.options.sequencing = if is_oldest { Sequencing::WrappingOldest } else { Sequencing::Wrapping };
            batch.numbered = Some(producer);
            packed = Header { producer: Some(producer), ..header }.replace_in(packed);
        }
        self.publisher.push(partition, packed, Ack::Committed, deadline, batch);
    }

    fn finish(&mut self, batch: ForwardedBatch, mut outcome: Result<Receipt, Error>) {
        self.in_flight -= 1;
        if let Some(producer) = batch.numbered {
            outcome = outcome.map_err(|error| {
                self.numbering.failed(batch.partition, producer);
                without_sequence(error)
            });
        }
        let metrics = &self.sessions.inner.metrics;
        let counter = if outcome.is_ok() { &metrics.receipts } else { &metrics.errors };
        counter.inc();
        drop(batch.memory);
        // The client may have disconnected.
        let _ = batch.reply.send(outcome);
    }
}

/// Replaces an error about sequence numbers that the client has never seen with one that it can retry.
fn without_sequence(error: Error) -> Error {
    const REASON: &str = "an earlier batch for the partition failed; send this batch again";
    match error.code() {
        ErrorCode::SequenceGap => weft_api::error(ErrorCode::NotReady, REASON),
        // An attempt before the fence may have stored the batch.
        ErrorCode::ProducerFenced => outcome_unknown(REASON),
        _ => error,
    }
}
