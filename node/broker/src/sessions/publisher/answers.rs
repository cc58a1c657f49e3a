//! Turns the outcomes of forwarded batches into the responses of a publish stream.

use std::sync::Arc;

use futures::FutureExt;
use weft_cluster_base::caller::Trace;
use weft_proto::v1::{Error, PublishAnswer, PublishStreamResponse, Receipt, RejectedEvent, publish_answer};
use weft_telemetry::TraceSpan;

use super::super::budget::EVENT_OVERHEAD_BYTES;
use super::super::handled::HandledOutcome;
use super::super::publish::per_event_results;
use super::super::with_topic_name;
use super::event_batch::SequencedBatch;
use super::{PublishStream, Responses};
use crate::forward::AppendOptions;

/// A response message takes no further answer once it has this many answers, rejected events and duplicates.
const ANSWERS_MAX: usize = 4096;

/// A forwarded batch that has no answer yet.
pub(super) struct PendingBatch {
    pub(super) requests: Requests,
    /// The reserved bytes that its answer releases.
    pub(super) bytes: usize,
    /// The batch's span, or that of the first of its single events that has one.
    pub(super) span: Option<Arc<TraceSpan>>,
}

/// The requests that a forwarded batch answers.
pub(super) enum Requests {
    /// The request ID and the options of a batch that the client packed.
    Packed(u64, AppendOptions),
    Sequenced(Box<SequencedBatch>),
    Events(Vec<PendingEvent>),
}

/// A single event that has no answer yet.
pub(super) struct PendingEvent {
    pub(super) id: u64,
    pub(super) bytes: usize,
    /// The span of its frame, which ends when the whole frame is answered.
    pub(super) span: Option<Arc<TraceSpan>>,
}

impl PendingBatch {
    pub(super) fn trace(&self) -> Option<&Trace> {
        self.span.as_deref().map(TraceSpan::trace)
    }

    pub(super) fn options(&mut self) -> Option<&mut AppendOptions> {
        match &mut self.requests {
            Requests::Sequenced(batch) => Some(&mut batch.options),
            Requests::Packed(_, options) => Some(options),
            Requests::Events(_) => None,
        }
    }

    /// Returns the bytes that stay reserved once the events are stored.
    fn stored_bytes(&self) -> usize {
        let entries = match &self.requests {
            Requests::Packed(..) => 1,
            Requests::Sequenced(batch) => 1 + batch.invalid.len(),
            Requests::Events(events) => events.len(),
        };
        self.bytes.min(entries * EVENT_OVERHEAD_BYTES)
    }
}

impl PublishStream<'_> {
    /// Answers batches or, with HANDLED, starts to wait for the consumer groups.
    pub(super) fn appended(&mut self, outcomes: Vec<(PendingBatch, Result<Receipt, Error>)>) {
        for (mut pending, outcome) in outcomes {
            match (outcome, &self.waits) {
                (Ok(receipt), Some(waits)) if receipt.count > 0 || !receipt.duplicates.is_empty() => {
                    let remaining = pending.stored_bytes();
                    self.reserved.release(pending.bytes - remaining);
                    pending.bytes = remaining;
                    let outcome = self.sessions.await_handled(waits, receipt);
                    self.awaiting_groups.push(outcome.map(|waited| (pending, waited)).boxed());
                }
                (outcome, _) => self.finish(pending, outcome),
            }
        }
    }

    /// Answers a batch whose wait for consumer groups has ended.
    pub(super) fn waited(&mut self, pending: PendingBatch, waited: HandledOutcome) {
        if waited.interrupted && !matches!(pending.requests, Requests::Events(_)) {
            // Without an answer, the producer resends the batch to a node that can report the groups' outcomes.
            return self.reserved.release(pending.bytes);
        }
        self.finish(pending, Ok(waited.receipt));
    }

    fn finish(&mut self, pending: PendingBatch, outcome: Result<Receipt, Error>) {
        self.reserved.release(pending.bytes);
        match pending.requests {
            Requests::Packed(id, _) => self.answer(id, outcome),
            Requests::Sequenced(batch) => match outcome {
                Ok(receipt) => {
                    let request_id = batch.request_id;
                    let rejected = batch.rejected();
                    self.sessions.inner.metrics.errors.inc_by(rejected.len() as u64);
                    self.answer_with(request_id, Ok(receipt), rejected);
                }
                Err(error) => self.answer(batch.request_id, Err(batch.locate(error))),
            },
            Requests::Events(events) => {
                let mut each = per_event_results(outcome);
                for (index, event) in events.into_iter().enumerate() {
                    self.answer(event.id, each(index));
                }
            }
        }
    }

    pub(super) fn answer(&mut self, request_id: u64, outcome: Result<Receipt, Error>) {
        self.answer_with(request_id, outcome, Vec::new());
    }

    fn answer_with(&mut self, request_id: u64, outcome: Result<Receipt, Error>, rejected: Vec<RejectedEvent>) {
        let metrics = &self.sessions.inner.metrics;
        let result = match outcome {
            Ok(receipt) => {
                metrics.receipts.inc();
                publish_answer::Result::Receipt(receipt)
            }
            Err(error) => {
                metrics.errors.inc();
                publish_answer::Result::Error(with_topic_name(error, &self.topic.name))
            }
        };
        self.answers.push(PublishAnswer { request_id, result: Some(result), rejected });
    }

    /// Sends the available answers. Returns false if the client has disconnected.
    pub(super) async fn respond<E>(&mut self, responses: &Responses<E>) -> bool {
        while !self.answers.is_empty() {
            let mut entries = 0;
            let last = self.answers.iter().position(|answer| {
                entries += 1 + answer.rejected.len();
                if let Some(publish_answer::Result::Receipt(receipt)) = &answer.result {
                    entries += receipt.duplicates.len();
                }
                entries >= ANSWERS_MAX
            });
            let rest = last.map_or_else(Vec::new, |last| self.answers.split_off(last + 1));
            let answers = std::mem::replace(&mut self.answers, rest);
            if responses.send(Ok(PublishStreamResponse { answers, opened: None })).await.is_err() {
                return false;
            }
            self.heartbeat.restart();
        }
        true
    }
}
