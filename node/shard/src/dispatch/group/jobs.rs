//! Cancels jobs, and keeps their results.

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use weft_cluster_base::hashing::key_partition;
use weft_cluster_base::ids::PartitionId;
use weft_cluster_events::delivery::{Cancellation, Input, ProposedRange};
use weft_cluster_events::jobs::{result_event, result_key};
use weft_cluster_registry::registry::results_topic;
use weft_proto::internal::v1::RoutedOutput;
use weft_proto::internal::v1::deliver_response::Frame;
use weft_proto::v1::{AckRefusal, CancelledFrame, Error, JobState};

use super::DispatchTask;
use crate::dispatch::OffsetRange;

/// The bytes of results that one ack may add to a round. Each of its events gets a copy.
const ACK_RESULTS_BYTES_MAX: u64 = 2 << 20;
/// The bytes of a result's key and envelope.
const RESULT_OVERHEAD_BYTES: u64 = 320;

impl DispatchTask {
    pub(super) fn cancel(&mut self, partition: u32, offset: u64, reply: oneshot::Sender<Vec<AckRefusal>>) {
        let outcome = self.core.cancel(partition, offset);
        if outcome == Cancellation::TooLate {
            return self.round.notify(reply);
        }
        let frames = match outcome {
            Cancellation::Running(consumer) => self.consumers.get(&consumer).map(mpsc::UnboundedSender::downgrade),
            _ => None,
        };
        let (confirm, confirmed) = oneshot::channel::<Vec<AckRefusal>>();
        // A consumer acks a cancelled delivery. If it did so before the commit, the next leader could take the job for done.
        self.replica.spawn("cancel a job", async move {
            let Ok(refused) = confirmed.await else { return };
            if let Some(frames) = frames.and_then(|frames| frames.upgrade()).filter(|_| refused.is_empty()) {
                // If the stream has ended, its leave follows.
                let _ = frames.send(Ok(Frame::Cancelled(CancelledFrame { partition, offset })));
            }
            let _ = reply.send(refused);
        });
        let job = ProposedRange { partition, first: offset, last: offset };
        self.round.end(vec![job], JobState::Cancelled, confirm);
        self.input(Input::Tick);
    }

    /// Checks that the result of an ack can be kept, before the ack takes effect.
    pub(super) fn check_result_capacity(&self, ranges: &[OffsetRange], result: &Bytes) -> Result<(), Error> {
        if result.is_empty() || self.keep_results_ms() == 0 {
            return Ok(());
        }
        let events =
            ranges.iter().fold(0u64, |sum, it| sum.saturating_add(it.last.saturating_sub(it.first)).saturating_add(1));
        if events > 1 && events.saturating_mul(result.len() as u64 + RESULT_OVERHEAD_BYTES) > ACK_RESULTS_BYTES_MAX {
            let message = format!(
                "the group would keep a result for each of the {events} events of this ack; ack fewer at a time"
            );
            return Err(weft_cluster_events::rejections::invalid(message));
        }
        self.check_output_capacity()
    }

    /// Adds a result to the round that has the acks, if the group keeps results.
    pub(super) fn keep_result(&mut self, acked: &[ProposedRange], result: &Bytes) {
        let keep_ms = self.keep_results_ms();
        if keep_ms == 0 {
            return;
        }
        let registry = self.replica.shared.view().registry.clone();
        let (Some(topic), Some(group)) = (registry.topic_by_id(self.topic), registry.group_by_id(self.group)) else {
            return;
        };
        // A request for the job reports a missing topic.
        let Some(results) = registry.topic(&topic.namespace, &results_topic(&topic.name, &group.name)) else { return };
        let now = self.replica.shared.host.wall();
        for range in acked {
            for offset in range.first..=range.last {
                let offset = self.job_offset(range.partition, offset);
                let event = result_event(result_key(&topic.name, range.partition, offset), result.clone(), keep_ms);
                if prost::Message::encoded_len(&event) > results.event_bytes_max as usize {
                    self.replica.shared.metrics.results_left_out.inc();
                    continue;
                }
                let partition = key_partition(results, &event.key);
                let output = RoutedOutput { topic: results.id, partition, event: Some(event), deduplicates: false };
                self.round.outputs.add_result(range.partition, output, now);
            }
        }
    }

    /// Keeps the reason of a dead letter for those who ask for its job.
    pub(super) fn record_dead_letter(&self, partition: u32, offset: u64, failures: u32, reason: &str) {
        let key = (self.group, partition, self.job_offset(partition, offset));
        self.replica.dispatchers.last_errors.lock().record_final(key, failures, reason.to_owned());
    }

    /// Returns the offset by which a job is known, which differs from its delivery's while a copy is redriven.
    fn job_offset(&self, partition: u32, offset: u64) -> u64 {
        let id = PartitionId { topic: self.topic, index: partition };
        self.replica.state().shard.redrives().get(id, self.group, offset).map_or(offset, |copy| copy.origin_offset)
    }

    fn keep_results_ms(&self) -> u32 {
        let view = self.replica.shared.view();
        view.registry.group_by_id(self.group).and_then(|group| group.settings.as_ref()?.keep_results_ms).unwrap_or(0)
    }
}
