//! Ack rounds: combines a group's delivery results since the last round into one command per partition.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use weft_cluster_base::Feature;
use weft_cluster_base::ids::{Epoch, GroupId, TopicId};
use weft_cluster_events::delivery::{Failures, HeldDelivery, ProposedRange, REDELIVERED_MAX};
use weft_cluster_events::rejections;
use weft_proto::internal::v1::{AckCommand, FailedEvent, Handover, JobEnd, JobEnds, ParkedEvent, Range, WorkResult};
use weft_proto::v1::{AckRefusal, Error, ErrorCode, JobState};

use super::super::queue::{Ack, Work};
use super::super::replica::ShardReplica;
use super::outputs::RoundOutputs;

/// The delay before an ack command without an outcome is retried within the same epoch.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A group's delivery results that are proposed together.
#[derive(Default)]
pub(super) struct Round {
    parts: BTreeMap<u32, PartitionResults>,
    /// The outputs of acks that are in `parts`.
    pub(super) outputs: RoundOutputs,
    replies: Vec<(oneshot::Sender<Vec<AckRefusal>>, Vec<AckRefusal>)>,
}

/// A round's results for one partition.
#[derive(Default)]
pub(super) struct PartitionResults {
    /// The acked offset ranges.
    pub(super) ranges: Vec<(u64, u64)>,
    /// Ranges that were acked earlier and must be redelivered.
    pub(super) redeliver: Vec<(u64, u64)>,
    /// The latest failure of each event, which supersedes earlier ones.
    failed: BTreeMap<u64, FailedEvent>,
    parked: Vec<ParkedEvent>,
    expired: Vec<(u64, u64)>,
    /// The parts of `ranges` that no consumer has done.
    ends: Vec<JobEnd>,
    results: Vec<WorkResult>,
    /// The offset to move the cursor to, regardless of earlier acks.
    pub(super) seek: Option<u64>,
    handover: Option<Handover>,
}

/// The outcome of a round.
pub(super) struct RoundOutcome {
    /// The committed results, by partition.
    pub(super) committed: BTreeMap<u32, PartitionResults>,
    replies: Vec<(oneshot::Sender<Vec<AckRefusal>>, Vec<AckRefusal>)>,
    outputs: RoundOutputs,
    failed: Option<Error>,
}

impl Round {
    pub(super) fn is_empty(&self) -> bool {
        self.parts.is_empty() && self.replies.is_empty() && self.outputs.is_empty()
    }

    /// Adds an accepted ack. If it has nothing to propose, the consumer gets its response immediately.
    pub(super) fn add(
        &mut self,
        propose: Vec<ProposedRange>,
        refused: Vec<AckRefusal>,
        reply: oneshot::Sender<Vec<AckRefusal>>,
    ) {
        if propose.is_empty() {
            // The consumer may have disconnected.
            let _ = reply.send(refused);
            return;
        }
        for ProposedRange { partition, first, last } in propose {
            let part = self.part(partition);
            // An ack supersedes the event's failure record.
            while let Some((offset, _)) = part.failed.range(first..=last).next() {
                let offset = *offset;
                part.failed.remove(&offset);
            }
            add(&mut part.ranges, first, last);
        }
        self.replies.push((reply, refused));
    }

    /// Adds acks that end jobs without a consumer.
    pub(super) fn end(&mut self, jobs: Vec<ProposedRange>, state: JobState, reply: oneshot::Sender<Vec<AckRefusal>>) {
        for &ProposedRange { partition, first, last } in &jobs {
            self.part(partition).ends.push(JobEnd { first, last, state: state.into() });
        }
        self.add(jobs, Vec::new(), reply);
    }

    /// Counts this round's redeliveries, by partition.
    pub(super) fn redelivering(&self) -> BTreeMap<u32, u64> {
        self.parts.iter().map(|(partition, part)| (*partition, events(&part.redeliver))).collect()
    }

    /// Adds events to redeliver. `waiting` is the number that already await redelivery. A request over the limit is
    /// rejected here, because the shard would reject the whole command, including the round's acks.
    pub(super) fn redeliver(
        &mut self,
        partition: u32,
        ranges: Vec<(u64, u64)>,
        waiting: u64,
        reply: oneshot::Sender<Vec<AckRefusal>>,
    ) {
        let waiting = waiting + self.parts.get(&partition).map_or(0, |part| events(&part.redeliver));
        if waiting + events(&ranges) > REDELIVERED_MAX as u64 {
            let error = rejections::overloaded("redelivered_max", REDELIVERED_MAX as u64);
            weft_host::capacity::record(&error);
            let _ = reply.send(vec![AckRefusal { range: None, error: Some(error) }]);
            return;
        }
        self.part(partition).redeliver.extend(ranges);
        self.replies.push((reply, Vec::new()));
    }

    /// Adds a seek. The last one in a round wins.
    pub(super) fn seek(&mut self, partition: u32, offset: u64, reply: oneshot::Sender<Vec<AckRefusal>>) {
        self.part(partition).seek = Some(offset);
        self.replies.push((reply, Vec::new()));
    }

    /// Replaces the deliveries of a partition that the next leader reserves.
    pub(super) fn hand_over(&mut self, partition: u32, deliveries: &BTreeMap<u64, HeldDelivery>) {
        let deliveries = deliveries.iter().map(HeldDelivery::to_proto).collect();
        self.part(partition).handover = Some(Handover { deliveries });
    }

    /// Replies once the round has ended.
    pub(super) fn notify(&mut self, reply: oneshot::Sender<Vec<AckRefusal>>) {
        self.replies.push((reply, Vec::new()));
    }

    /// Discards a partition's results after a seek has voided them. A further pending seek is kept.
    pub(super) fn forget(&mut self, partition: u32) {
        self.outputs.forget(partition);
        if let Some(part) = self.parts.get_mut(&partition) {
            *part = PartitionResults { seek: part.seek, ..PartitionResults::default() };
        }
    }

    /// Adds a delivery that has failed.
    pub(super) fn failed(&mut self, partition: u32, offset: u64, failures: Failures, now: Instant) {
        let wait_ms = u32::try_from(failures.due.saturating_duration_since(now).as_millis()).unwrap_or(u32::MAX);
        self.part(partition).failed.insert(offset, FailedEvent { offset, failures: failures.count, wait_ms });
    }

    /// Adds the result that a consumer returned with an ack.
    pub(super) fn result(&mut self, partition: u32, result: WorkResult) {
        self.part(partition).results.push(result);
    }

    /// Adds an event to dead-letter.
    pub(super) fn park(&mut self, partition: u32, parked: ParkedEvent) {
        let part = self.part(partition);
        part.failed.remove(&parked.offset);
        part.parked.push(parked);
    }

    /// Adds an event whose TTL has expired.
    pub(super) fn expire(&mut self, partition: u32, offset: u64) {
        add(&mut self.part(partition).expired, offset, offset);
    }

    fn part(&mut self, partition: u32) -> &mut PartitionResults {
        self.parts.entry(partition).or_default()
    }

    /// Proposes the collected acks and failures as one command per partition, and retries each until it is committed or
    /// rejected, or the leader's epoch ends.
    pub(super) async fn run(
        self,
        replica: Arc<ShardReplica>,
        topic: TopicId,
        group: GroupId,
        epoch: Epoch,
    ) -> RoundOutcome {
        let mut round_outputs = self.outputs;
        let records_ends = replica.shared.view().registry.supports(Feature::JobStates);
        let commands = self.parts.into_iter().map(|(partition, mut part)| {
            let replica = &replica;
            let (outputs, output_inputs) = round_outputs.take(partition);
            async move {
                let parked = std::mem::take(&mut part.parked);
                let command = AckCommand {
                    topic: topic.0,
                    partition,
                    group: group.0,
                    epoch: epoch.0,
                    ranges: proto(&part.ranges),
                    failed: std::mem::take(&mut part.failed).into_values().collect(),
                    redeliver: proto(&part.redeliver),
                    redrive: Vec::new(),
                    outputs,
                    output_inputs,
                    parked,
                    expired: proto(&part.expired),
                    results: std::mem::take(&mut part.results),
                    seek: part.seek,
                    handover: part.handover.take(),
                    ends: records_ends.then(|| JobEnds { ranges: std::mem::take(&mut part.ends), known_from: 0 }),
                };
                // Once committed, dead-lettered and expired events count as acked.
                let expired = std::mem::take(&mut part.expired);
                expired.into_iter().for_each(|(first, last)| add(&mut part.ranges, first, last));
                command.parked.iter().for_each(|parked| add(&mut part.ranges, parked.offset, parked.offset));
                (partition, part, propose(replica, command, epoch).await)
            }
        });
        let commands: Vec<_> = commands.collect();
        let mut ended =
            RoundOutcome { committed: BTreeMap::new(), replies: self.replies, outputs: round_outputs, failed: None };
        for (partition, part, outcome) in futures::future::join_all(commands).await {
            match outcome {
                Ok(()) => drop(ended.committed.insert(partition, part)),
                Err(error) => {
                    ended.outputs.reject(partition, &error);
                    ended.failed = Some(error);
                }
            }
        }
        ended
    }
}

fn events(ranges: &[(u64, u64)]) -> u64 {
    ranges.iter().map(|(first, last)| last - first + 1).sum()
}

fn proto(ranges: &[(u64, u64)]) -> Vec<Range> {
    ranges.iter().map(|(first, last)| Range { first: *first, last: *last }).collect()
}

/// Appends a range, merging it with the last one if they are adjacent. Consumers usually ack in order.
fn add(ranges: &mut Vec<(u64, u64)>, first: u64, last: u64) {
    match ranges.last_mut() {
        Some(before) if before.1.checked_add(1) == Some(first) => before.1 = last,
        _ => ranges.push((first, last)),
    }
}

/// Proposes a command until it is committed or rejected, or the epoch ends.
pub(super) async fn propose(replica: &ShardReplica, command: AckCommand, epoch: Epoch) -> Result<(), Error> {
    loop {
        let (reply, outcome) = oneshot::channel();
        // Dropping the slot would remove the command from the queue.
        let _slot = replica.queue.enter(Work::Ack(Ack { command: command.clone(), reply, permit: None }));
        let error = match outcome.await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => error,
            Err(_) => rejections::outcome_unknown("the shard leader is shutting down"),
        };
        // A repeated command with outputs is rejected if the first one took effect, which would misreport its acks.
        let repeats = error.code() == ErrorCode::NotOwner
            || (error.code() == ErrorCode::OutcomeUnknown && command.output_inputs.is_empty());
        if !repeats || replica.acting().map(|leadership| leadership.epoch) != Ok(epoch) {
            return Err(error);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

impl RoundOutcome {
    /// The reason why part of the round was not confirmed as committed, if any.
    pub(super) fn refused(&self) -> Option<String> {
        self.failed.as_ref().map(|error| error.message.clone())
    }

    /// Sends each consumer the response to its ack request.
    pub(super) fn answer(self) {
        self.outputs.answer();
        for (reply, mut refused) in self.replies {
            if let Some(error) = &self.failed {
                refused.push(AckRefusal { range: None, error: Some(error.clone()) });
            }
            let _ = reply.send(refused);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_that_touch_become_one() {
        let mut round = Round::default();
        assert!(round.is_empty());
        let range = |partition, first, last| ProposedRange { partition, first, last };
        let (reply, mut answer) = oneshot::channel();
        round.add(vec![range(0, 0, 1), range(0, 2, 2), range(1, 2, 2)], Vec::new(), reply);
        assert!(answer.try_recv().is_err(), "answered when it is committed");
        round.add(vec![range(0, 5, 5)], Vec::new(), oneshot::channel().0);
        assert_eq!(round.parts[&0].ranges, vec![(0, 2), (5, 5)]);
        assert_eq!(round.parts[&1].ranges, vec![(2, 2)]);
        let (reply, mut answer) = oneshot::channel();
        round.add(Vec::new(), Vec::new(), reply);
        assert_eq!(answer.try_recv(), Ok(Vec::new()), "nothing to commit");
    }

    #[test]
    fn seek_voids_only_its_own_partition() {
        let mut round = Round::default();
        let reply = || oneshot::channel().0;
        round.add([0, 1].map(|partition| ProposedRange { partition, first: 3, last: 5 }).into(), Vec::new(), reply());
        round.seek(0, 7, reply());
        round.forget(0);
        let left = round.parts.iter().map(|(partition, part)| (*partition, part.ranges.clone(), part.seek));
        assert_eq!(left.collect::<Vec<_>>(), [(0, vec![], Some(7)), (1, vec![(3, 5)], None)]);
        assert_eq!(round.replies.len(), 2, "all are answered");
    }

    #[test]
    fn ack_or_park_supersedes_failure() {
        let mut round = Round::default();
        let now = tokio::time::Instant::now().into_std();
        (0..5).for_each(|offset| round.failed(0, offset, Failures { count: 1, due: now }, now));
        round.add(vec![ProposedRange { partition: 0, first: 1, last: 2 }], Vec::new(), oneshot::channel().0);
        round.park(0, ParkedEvent { offset: 4, failures: 2, reason: String::new() });
        assert_eq!(round.parts[&0].failed.keys().copied().collect::<Vec<u64>>(), [0, 3]);
    }

    #[test]
    fn rejects_excess_redeliveries_without_failing_round() {
        let mut round = Round::default();
        let (reply, mut first) = oneshot::channel();
        round.redeliver(0, vec![(0, 5_999)], 0, reply);
        let (reply, mut second) = oneshot::channel();
        round.redeliver(0, vec![(6_000, 11_999)], 0, reply);
        assert!(first.try_recv().is_err(), "answered when it is committed");
        let refused = second.try_recv().unwrap();
        assert_eq!(refused[0].error.as_ref().unwrap().code(), ErrorCode::Overloaded);
        assert_eq!(round.parts[&0].redeliver, vec![(0, 5_999)]);
        let (reply, mut third) = oneshot::channel();
        round.redeliver(0, vec![(6_000, 6_999)], 3_001, reply);
        assert!(third.try_recv().is_ok(), "3,001 from earlier rounds are still pending");
        let (reply, mut fourth) = oneshot::channel();
        round.redeliver(0, vec![(6_000, 6_999)], 3_000, reply);
        assert!(fourth.try_recv().is_err());
    }
}
