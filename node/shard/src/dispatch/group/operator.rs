//! Executes an operator's requests to retry or dead-letter pending events.

use tokio::time::Instant;
use weft_cluster_events::delivery::{Effect, Input};
use weft_cluster_events::shard::OUTBOX_RECORDS_MAX;
use weft_proto::internal::v1::ParkedEvent;
use weft_proto::v1::AckRefusal;

use super::DispatchTask;
use crate::dispatch::pending::{OperatorAction, OperatorRequest};
use crate::dispatch::truncate_reason;

/// The reason of a dead letter, which the event's last error follows.
const PARKED_BY_OPERATOR: &str = "an operator dead-lettered it";

impl DispatchTask {
    /// Applies the request to the dispatcher, and replies once the result is committed.
    pub(super) fn operate(&mut self, OperatorRequest { partition, ranges, action, count, reply }: OperatorRequest) {
        let events: usize = match action {
            OperatorAction::RetryNow => ranges.into_iter().map(|range| self.retry_now(partition, range)).sum(),
            OperatorAction::Park if self.has_outbox_capacity() => {
                ranges.into_iter().map(|range| self.park_pending(partition, range)).sum()
            }
            OperatorAction::Park => {
                let message =
                    "the shard has too many dead letters that are not stored yet; run `weft check` for the cause";
                let error = weft_host::capacity::overloaded("outbox_records_max", OUTBOX_RECORDS_MAX as u64, message);
                return drop(reply.send(vec![AckRefusal { range: None, error: Some(error) }]));
            }
        };
        // The request may have timed out.
        let _ = count.send(events as u64);
        self.round.notify(reply);
        self.input(Input::Tick);
    }

    fn has_outbox_capacity(&self) -> bool {
        self.replica.state().shard.outbox().has_capacity(self.group)
    }

    fn retry_now(&mut self, partition: u32, range: (u64, u64)) -> usize {
        let now = Instant::now().into_std();
        let retried = self.core.retry_now(now, partition, range);
        for (offset, failures) in &retried {
            self.round.failed(partition, *offset, *failures, now);
        }
        retried.len()
    }

    fn park_pending(&mut self, partition: u32, range: (u64, u64)) -> usize {
        let now = Instant::now().into_std();
        let parked = self.core.park_pending(partition, range);
        for &(offset, failures) in &parked {
            let errors = self.replica.dispatchers.last_errors.lock();
            let reason = match errors.get((self.group, partition, offset), failures) {
                Some(error) => truncate_reason(format!("{PARKED_BY_OPERATOR}; last error: {error}")),
                None => PARKED_BY_OPERATOR.to_owned(),
            };
            drop(errors);

            self.replica.shared.metrics.parked.inc();
            self.parked_metric.inc();
            self.flow.record_effect(now, &Effect::Park { partition, offset, failures, reason: String::new() });
            self.round.park(partition, ParkedEvent { offset, failures, reason });
        }
        parked.len()
    }
}
