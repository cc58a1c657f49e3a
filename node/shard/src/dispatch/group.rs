//! The dispatch task of one group on one shard for one epoch. It feeds the dispatcher and executes its effects.

mod ack_publish;
mod claims;
mod damage;
mod frames;
mod jobs;
mod operator;
mod permits;
mod redelivery_log;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, OptionFuture};
use prometheus_client::metrics::counter::Counter;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::Instant;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{Epoch, GroupId, Millis, PartitionId, TopicId};
use weft_cluster_events::delivery::{
    Config, ConsumerId, Departure, Dispatcher, Effect, Failures, Input, NACK_DELAY_MAX, ProposedRange,
    REDRIVE_OFFSETS_FROM, RefusalReason, RefusedRange,
};
use weft_cluster_events::rejections;
use weft_cluster_events::shard::{PendingRetry, RESULT_BYTES_MAX};
use weft_proto::internal::v1::deliver_response::Frame;
use weft_proto::internal::v1::{ParkedEvent, WorkResult};
use weft_proto::v1::{self, AckRefusal, ErrorCode, JobState};
use weft_telemetry::GaugeGuard;

use self::permits::PermitClient;
use super::super::replica::{Reader, ShardReplica};
use super::events::{CachedEvent, Events, Selection};
use super::flow::Flow;
use super::round::{Round, RoundOutcome};
use super::{Message, delivery_cost, redrive, wire_range};

/// The maximum number of inputs handled before their effects are executed.
const INPUTS_PER_TURN: usize = 256;
/// How long a task without consumers remembers which events were lost, for a crashed consumer to restart.
const SUSPECTS_LINGER: Duration = Duration::from_secs(600);

/// Runs until the epoch is over, or the last consumer has left, its acks are committed and no lost or reserved events are left.
pub(super) async fn run(
    replica: Arc<ShardReplica>,
    topic: TopicId,
    group: GroupId,
    epoch: Epoch,
    flow: Flow,
    mut inputs: mpsc::Receiver<Message>,
) {
    let Some(mut leadership) = replica.leaderships() else { return };
    let mut groups_changed = replica.groups_changed.subscribe();
    let mut task = DispatchTask::new(replica.clone(), topic, group, epoch, flow);
    task.open();
    let mut joined = false;
    let mut acks: OptionFuture<BoxFuture<'static, RoundOutcome>> = None.into();
    let mut acks_run = false;
    let mut messages = Vec::new();
    let mut stalled = Vec::new();
    let mut linger_until = None;
    loop {
        task.follow_transfers();
        task.release_keys();
        if let Err(error) = task.work().await {
            tracing::error!(shard = %replica.shard, %topic, %group, %error, "cannot read events for a consumer group");
            // Consumers reconnect and start the task again.
            let subject = format!("deliveries of shard {}", replica.shard);
            replica.shared.stalls.failed(&subject, &format!("cannot read events: {error}"));
            return task.report_loss(&error);
        }
        task.park();
        task.request_permits();
        task.flow.sample(&replica, topic, &task.core);
        stalled.resize_with(task.core.stalled(), || GaugeGuard::new(replica.shared.metrics.stalled.clone()));
        if !stalled.is_empty() {
            let detail = "a consumer group receives no further events of a partition until it finishes earlier ones";
            weft_host::capacity::reached("aside_events_max", detail);
        }
        if task.config.is_fair && task.core.is_fairness_limited() {
            weft_host::capacity::reached(
                "aside_events_max",
                "a fair group does not see the events behind a backlog of that many keys",
            );
        }
        if !acks_run {
            task.record_handover();
        }
        if !acks_run && !task.round.is_empty() {
            let round = std::mem::take(&mut task.round);
            task.redelivering = round.redelivering();
            task.proposed_output_bytes = round.outputs.bytes();
            task.core.holds().proposed();
            acks = Some(Box::pin(round.run(replica.clone(), topic, group, epoch)) as BoxFuture<'static, RoundOutcome>)
                .into();
            acks_run = true;
        }
        let is_idle = joined && task.consumers.is_empty() && !acks_run && inputs.is_empty() && messages.is_empty();
        let is_idle = is_idle && !task.core.has_reservations() && task.permits.is_idle();
        linger_until = (is_idle && task.core.has_losses())
            .then(|| linger_until.unwrap_or_else(|| Instant::now() + SUSPECTS_LINGER));
        if is_idle && linger_until.is_none_or(|until| until <= Instant::now()) {
            // A consumer that joins after this finds the channel closed and starts a new task.
            inputs.close();
            if inputs.is_empty() {
                return;
            }
        }
        let deadline = task.core.next_deadline().map(Instant::from_std).into_iter().chain(linger_until);
        let deadline = deadline.chain(task.blocked.values().copied()).chain(task.permits.deadline()).min();
        tokio::select! {
            biased;
            changed = leadership.changed() => {
                let now = leadership.borrow_and_update().clone();
                if changed.is_err() || !now.acting || now.epoch != epoch {
                    return;
                }
            }
            Some(ended) = &mut acks, if acks_run => {
                (acks, acks_run) = (None.into(), false);
                if !task.committed(ended) {
                    return;
                }
            }
            Ok(()) = groups_changed.changed() => {
                if !task.configure() {
                    return;
                }
                task.open();
                task.trim();
            }
            Some(response) = OptionFuture::from(task.permits.pending.as_mut()) => task.use_permits(response),
            () = std::future::ready(()), if !messages.is_empty() && !task.round.outputs.is_full() => {
                task.take_waiting(&mut messages);
            }
            count = inputs.recv_many(&mut messages, INPUTS_PER_TURN), if messages.is_empty() => {
                if count == 0 {
                    return;
                }
                joined = true;
                task.take_waiting(&mut messages);
            }
            Some(Ok(())) = OptionFuture::from(task.output_progress.as_mut().map(watch::Receiver::changed)) => {}
            Ok(()) = task.transfers.changed() => {}
            () = task.notify.notified() => task.more = true,
            () = sleep_until(deadline) => {
                task.unblock();
                task.input(Input::Tick);
            }
        }
    }
}

async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

struct DispatchTask {
    replica: Arc<ShardReplica>,
    topic: TopicId,
    group: GroupId,
    epoch: Epoch,
    /// The dispatch number of the partitions that were opened last.
    number: u32,
    core: Dispatcher,
    effects: Vec<Effect>,
    consumers: BTreeMap<ConsumerId, mpsc::UnboundedSender<Result<Frame, v1::Error>>>,
    events: Events,
    /// Partitions with a committed seek, which must be reopened.
    pending_seeks: Vec<u32>,
    /// For each partition, the offset from which the dispatcher needs more events.
    wants: BTreeMap<u32, u64>,
    /// The partitions whose next events are damaged, with the time of the next attempt to read them.
    blocked: BTreeMap<u32, Instant>,
    /// Whether new events may be available for `wants`.
    more: bool,
    round: Round,
    config: Config,
    selection: Selection,
    permits: PermitClient,
    /// Dead letters that are not yet in a round. They wait here while the shard's outbox is full.
    parked: VecDeque<(u32, ParkedEvent)>,
    /// Acked events to redeliver. They are read first, because the dispatcher needs their sizes.
    redelivered: VecDeque<(u32, u64, Failures)>,
    /// The offset of the first redrive that is not loaded.
    next_redrive: u64,
    /// For each partition, the number of redeliveries in the round in flight.
    redelivering: BTreeMap<u32, u64>,
    /// The size of the outputs in the round in flight.
    proposed_output_bytes: usize,
    /// Signals that outputs may have been stored. Set only while keys wait for that.
    output_progress: Option<watch::Receiver<()>>,
    /// For each ack token: the consumer, its result, and the reply channel.
    replies: BTreeMap<u64, (ConsumerId, Bytes, oneshot::Sender<Vec<AckRefusal>>)>,
    tokens: u64,
    notify: Arc<Notify>,
    /// The open partitions.
    readers: BTreeMap<u32, Reader>,
    flow: Flow,
    /// This group's counter of dead letters.
    parked_metric: Counter,
    /// The number of leadership transfers in progress.
    transfers: watch::Receiver<u32>,
    is_suspended: bool,
    /// Whether the next round must update the shard's record of deliveries in flight.
    is_handover_due: bool,
    /// The partitions that have such a record.
    recorded_handovers: BTreeSet<u32>,
}

impl DispatchTask {
    fn new(replica: Arc<ShardReplica>, topic: TopicId, group: GroupId, epoch: Epoch, flow: Flow) -> Self {
        let (config, selection) = config_of(&replica, topic, group);
        let parked_metric = replica.shared.metrics.by_topic.parked(&replica.shared.view().registry, topic, group);
        DispatchTask {
            topic,
            group,
            epoch,
            number: replica.dispatchers.next_dispatch_number(),
            core: Dispatcher::new(epoch, config, replica.shared.host.random_id()),
            effects: Vec::new(),
            consumers: BTreeMap::new(),
            events: Events::new(replica.clone(), topic),
            pending_seeks: Vec::new(),
            wants: BTreeMap::new(),
            blocked: BTreeMap::new(),
            more: false,
            round: Round::default(),
            config,
            selection,
            permits: PermitClient::default(),
            parked: VecDeque::new(),
            redelivered: VecDeque::new(),
            next_redrive: 0,
            redelivering: BTreeMap::new(),
            proposed_output_bytes: 0,
            output_progress: None,
            replies: BTreeMap::new(),
            tokens: 0,
            notify: Arc::new(Notify::new()),
            readers: BTreeMap::new(),
            flow,
            parked_metric,
            transfers: replica.dispatchers.transfers.subscribe(),
            is_suspended: false,
            is_handover_due: false,
            recorded_handovers: BTreeSet::new(),
            replica,
        }
    }

    /// Opens the partitions of the topic that have the group and are not open yet.
    fn open(&mut self) {
        let partitions: Vec<PartitionId> = {
            let state = self.replica.state();
            let of_topic = state.shard.partitions_of(self.topic);
            of_topic.filter(|(_, partition)| partition.group(self.group).is_some()).map(|(id, _)| id).collect()
        };
        for id in partitions {
            if !self.readers.contains_key(&id.index) {
                self.readers.insert(id.index, self.replica.listen(id, &self.notify));
                self.open_at_cursor(id);
                self.inherit_deliveries(id);
                self.inherit_outputs(id);
            }
        }
        self.load_new_redrives();
    }

    /// Queues the dead-letter copies that were added since the last call.
    fn load_new_redrives(&mut self) {
        let next = self.replica.state().shard.redrives().next_offset();
        if next > self.next_redrive.max(REDRIVE_OFFSETS_FROM) {
            let partitions: Vec<u32> = self.core.in_flight_by_partition().map(|(partition, _)| partition).collect();
            for partition in partitions {
                self.load_redrives(partition, self.next_redrive..next);
            }
            self.next_redrive = next;
        }
    }

    fn load_redrives(&mut self, partition: u32, offsets: std::ops::Range<u64>) {
        let log_time = self.replica.state().shard.log_time();
        let log_time = self.replica.log_time(log_time);
        let state = self.replica.state();
        let id = PartitionId { topic: self.topic, index: partition };
        let pending = state.shard.redrives().pending(id, self.group, offsets.start);
        for (delivery, _) in pending.take_while(|(delivery, _)| delivery.offset < offsets.end) {
            let failed = PendingRetry { failures: delivery.failures, due: Millis(delivery.due_ms) };
            self.redelivered.push_back((partition, delivery.offset, failures(failed, log_time)));
        }
    }

    /// Returns the event that is delivered under an offset, unless it was deleted.
    async fn event(&mut self, partition: u32, offset: u64) -> io::Result<Option<CachedEvent>> {
        if offset < REDRIVE_OFFSETS_FROM {
            return self.events.event(partition, offset).await;
        }
        Ok(redrive::event(&self.replica, PartitionId { topic: self.topic, index: partition }, self.group, offset))
    }

    /// Opens or reopens a partition at the group's committed cursor.
    fn open_at_cursor(&mut self, id: PartitionId) {
        let (group, log_time) = {
            let state = self.replica.state();
            let group = state.shard.partition(id).and_then(|partition| partition.group(self.group));
            let Some(group) = group.cloned() else { return };
            (group, state.shard.log_time())
        };
        let log_time = self.replica.log_time(log_time);
        let (again, failed): (Vec<_>, Vec<_>) =
            group.failed.iter().partition(|(offset, _)| group.cursor.contains(**offset));
        let failed = failed.into_iter().map(|(offset, failed)| (*offset, failures(*failed, log_time))).collect();
        let again = again.into_iter().map(|(offset, failed)| (id.index, *offset, failures(*failed, log_time)));
        self.redelivered.extend(again);
        let partition = id.index;
        let dispatch = self.number;
        let cursor = group.cursor;
        self.input(Input::Open { partition, dispatch, cursor, failed });
    }

    /// Restarts a partition's dispatch at its cursor after a seek. Earlier deliveries and their uncommitted results
    /// become void, so no dispatcher effect may be pending.
    fn restart_partition(&mut self, partition: u32) {
        // Dispatch numbers increase, so the later of two deliveries of an event has the higher number.
        self.number = self.replica.dispatchers.next_dispatch_number();
        self.round.forget(partition);
        self.flow.settled(partition, &[(0, u64::MAX)]);
        self.parked.retain(|(of, _)| *of != partition);
        self.redelivered.retain(|(of, ..)| *of != partition);
        self.wants.remove(&partition);
        self.open_at_cursor(PartitionId { topic: self.topic, index: partition });
        self.load_redrives(partition, 0..self.next_redrive);
    }

    /// Applies the group's current settings. A new filter or fair header affects only events that were not yet read. Returns false if
    /// the dispatch must restart, for example because key ordering was switched on and the events read so far are in no per-key queue.
    fn configure(&mut self) -> bool {
        let (config, selection) = config_of(&self.replica, self.topic, self.group);
        // Events beyond a window are read twice, and must have the same lane and the same result of the filter both times.
        let outdates_scouts = selection.differs_from(&self.selection) && self.core.has_scouted();
        self.selection = selection;
        let can_continue = (self.config.keyed || !config.keyed) && !outdates_scouts;
        if config != self.config && can_continue {
            self.config = config;
            self.input(Input::Configure(config));
        }
        can_continue
    }

    /// Passes each partition's start offset to the dispatcher, so that it drops events deleted by retention.
    fn trim(&mut self) {
        let starts: Vec<_> = {
            let state = self.replica.state();
            let of_topic = state.shard.partitions_of(self.topic);
            of_topic.map(|(id, partition)| (id.index, partition.start().0)).collect()
        };
        for (partition, start) in starts {
            self.input(Input::Trim { partition, start });
        }
    }

    /// Adds the pending dead letters to the next round, if the shard's outbox has capacity.
    fn park(&mut self) {
        if !self.parked.is_empty() && self.replica.state().shard.outbox().has_capacity(self.group) {
            for (partition, parked) in self.parked.drain(..) {
                self.round.park(partition, parked);
            }
        }
    }

    fn input(&mut self, input: Input) {
        self.core.handle(Instant::now().into_std(), input, &mut self.effects);
    }

    /// Handles messages in order, until the next round has no capacity for more outputs.
    fn take_waiting(&mut self, messages: &mut Vec<Message>) {
        let mut waiting = std::mem::take(messages).into_iter();
        while !self.round.outputs.is_full()
            && let Some(message) = waiting.next()
        {
            self.take(message);
        }
        messages.extend(waiting);
    }

    fn take(&mut self, message: Message) {
        let input = match message {
            Message::Join { consumer, credit, byte_credit, isolation_rank, shares_tokens, resumption, frames } => {
                self.consumers.insert(consumer, frames);
                // The credit comes last, because it starts the deliveries.
                self.input(Input::Join { consumer, credit: 0, byte_credit });
                if let Some(rank) = isolation_rank {
                    self.input(Input::Isolate { consumer, rank });
                }
                if shares_tokens {
                    self.input(Input::Share { consumer });
                }
                if let Some(resumption) = resumption {
                    self.resume(consumer, resumption);
                }
                Input::Credit { consumer, events: credit }
            }
            Message::Sole { consumer, range, is_sole } => Input::Sole { consumer, range, is_sole },
            Message::Leave { consumer, lost } => return self.remove(consumer, Input::Leave { consumer, lost }),
            Message::Depart { consumer, departure } => {
                return self.remove(consumer, Input::Depart { consumer, departure });
            }
            Message::Disconnect { consumer } => return self.disconnect(consumer),
            Message::Claim { consumer, ranges, reply } => {
                let _ = reply.send(self.claim(consumer, ranges));
                Input::Tick
            }
            Message::HandOver { reply } => return self.hand_over(reply),
            Message::Credit { consumer, events } => Input::Credit { consumer, events },
            Message::ByteCredit { consumer, bytes } => Input::ByteCredit { consumer, bytes },
            Message::Ack { consumer, ranges, result, reply } => {
                if let Err(error) = self.check_result_capacity(&ranges, &result) {
                    let _ = reply.send(vec![AckRefusal { range: None, error: Some(error) }]);
                    // Backpressure must not use up an event's deliveries while its consumer retries.
                    return self.input(Input::Extend { consumer, ranges });
                }
                self.tokens += 1;
                self.replies.insert(self.tokens, (consumer, result, reply));
                Input::Ack { consumer, token: self.tokens, ranges }
            }
            Message::AckPublish { consumer, acks, reply } => return self.ack_publish(consumer, acks, reply),
            Message::Nack { consumer, ranges, verdict } => Input::Nack { consumer, ranges, verdict },
            Message::Extend { consumer, ranges } => Input::Extend { consumer, ranges },
            Message::Skip { partition, ranges, reply } => {
                let range = |(first, last)| ProposedRange { partition, first, last };
                return self.round.end(ranges.into_iter().map(range).collect(), JobState::Ended, reply);
            }
            Message::Redeliver { partition, ranges, reply } => {
                let waiting = self.pending_redeliveries(partition, &ranges);
                return self.round.redeliver(partition, ranges, waiting, reply);
            }
            Message::Operate(request) => return self.operate(request),
            Message::ListRunning { partition, reply } => return drop(reply.send(self.core.running(partition))),
            Message::FindRunning { partition, offset, reply } => {
                // The request may have timed out.
                let _ = reply.send(self.core.running_attempt(partition, offset));
                return;
            }
            Message::Cancel { partition, offset, reply } => return self.cancel(partition, offset, reply),
            Message::Seek { partition, offset, reply } => return self.round.seek(partition, offset, reply),
        };
        self.input(input);
    }

    /// Removes a consumer with the input that says how it leaves, unless it has already left.
    fn remove(&mut self, consumer: ConsumerId, leave: Input) {
        if self.consumers.remove(&consumer).is_some() {
            self.flow.left(consumer);
            self.input(leave);
            self.is_handover_due |= self.is_suspended;
        }
    }

    /// Removes a consumer whose stream has ended without notice.
    fn disconnect(&mut self, consumer: ConsumerId) {
        let leave = match self.core.is_holder(consumer) {
            true => Input::Depart { consumer, departure: Departure::Disconnected },
            false => Input::Leave { consumer, lost: true },
        };
        self.remove(consumer, leave);
    }

    /// Applies a finished round to the dispatcher and responds to its acks. Returns false if part of the round was
    /// rejected permanently. The dispatcher's state is then ahead of the shard's, so the dispatch must restart from the
    /// committed state.
    fn committed(&mut self, mut ended: RoundOutcome) -> bool {
        self.redelivering.clear();
        self.proposed_output_bytes = 0;
        if self.core.holds().awaits_commit() {
            self.core.holds().committed(self.replica.state().shard.outputs().next_id());
        }
        for (partition, part) in std::mem::take(&mut ended.committed) {
            if part.seek.is_some() {
                self.pending_seeks.push(partition);
                continue;
            }
            self.flow.settled(partition, &part.ranges);
            self.replica.dispatchers.last_errors.lock().forget(self.group, partition, &part.ranges);
            self.input(Input::Committed { partition, ranges: part.ranges });
            self.redeliver(partition, &part.redeliver);
        }
        let refused = ended.refused();
        if let Some(reason) = &refused {
            let topic = self.topic;
            let group = self.group;
            tracing::warn!(%topic, %group, reason, "acks were rejected; restarting the group's dispatch");
        }
        ended.answer();
        refused.is_none()
    }

    /// Counts the events outside `ranges` that await redelivery, plus those in the round in flight.
    fn pending_redeliveries(&self, partition: u32, ranges: &[(u64, u64)]) -> u64 {
        let in_flight = self.redelivering.get(&partition).copied().unwrap_or(0);
        let state = self.replica.state();
        let id = PartitionId { topic: self.topic, index: partition };
        let Some(group) = state.shard.partition(id).and_then(|partition| partition.group(self.group)) else { return 0 };
        let in_ranges: u64 = ranges.iter().map(|(first, last)| group.redeliveries_within(*first, *last)).sum();
        in_flight + group.redeliveries_within(0, u64::MAX).saturating_sub(in_ranges)
    }

    /// Queues the events in `ranges` that the shard's state has marked for redelivery.
    fn redeliver(&mut self, partition: u32, ranges: &[(u64, u64)]) {
        let state = self.replica.state();
        let id = PartitionId { topic: self.topic, index: partition };
        let Some(group) = state.shard.partition(id).and_then(|partition| partition.group(self.group)) else { return };
        let due = Instant::now().into_std();
        for (first, last) in ranges {
            let again = group.failed.range(*first..=*last).filter(|(offset, _)| group.cursor.contains(**offset));
            let again = again.map(|(offset, failed)| (partition, *offset, Failures { count: failed.failures, due }));
            self.redelivered.extend(again);
        }
    }

    /// Executes the dispatcher's effects and feeds it events, until it needs nothing that is available.
    async fn work(&mut self) -> io::Result<()> {
        loop {
            while let Some((partition, offset, failures)) = self.redelivered.pop_front() {
                let Some(event) = self.event(partition, offset).await? else {
                    let deleted = ProposedRange { partition, first: offset, last: offset };
                    self.round.end(vec![deleted], JobState::Ended, oneshot::channel().0);
                    continue;
                };
                let bytes = u32::try_from(event.bytes.len()).unwrap_or(u32::MAX);
                self.input(Input::Redeliver { partition, offset, bytes: delivery_cost(bytes), failures });
            }
            if self.effects.is_empty() {
                if let Some(partition) = self.pending_seeks.pop() {
                    self.restart_partition(partition);
                    continue;
                }
                if !std::mem::take(&mut self.more) {
                    return Ok(());
                }
                self.feed().await?;
                continue;
            }
            let now = Instant::now().into_std();
            for effect in std::mem::take(&mut self.effects) {
                self.flow.record_effect(now, &effect);
                match effect {
                    Effect::Deliver { consumer, deliveries } => self.deliver(consumer, deliveries).await?,
                    Effect::Ack { token, propose, refused } => {
                        let refused = refused.into_iter().map(refusal_of).collect();
                        let (consumer, result, reply) =
                            self.replies.remove(&token).expect("the dispatcher responds to each ack once");
                        let timed = self.flow.acked(consumer, &propose);
                        timed.iter().for_each(|timed| self.replica.shared.metrics.timed(timed));
                        self.record_result(&propose, &result);
                        self.round.add(propose, refused, reply);
                    }
                    Effect::Skip { propose } => {
                        let events = propose.iter().map(|range| range.last - range.first + 1).sum();
                        self.replica.shared.metrics.skipped.inc_by(events);
                        self.round.add(propose, Vec::new(), oneshot::channel().0);
                    }
                    Effect::SkipDeleted { propose } => self.round.end(propose, JobState::Ended, oneshot::channel().0),
                    Effect::Failed { partition, offset, failures, reason } => {
                        // A postponement has no reason, and keeps that of the last failure.
                        if !reason.is_empty() {
                            let key = (self.group, partition, offset);
                            self.replica.dispatchers.last_errors.lock().record(key, failures.count, reason);
                        }
                        self.round.failed(partition, offset, failures, now);
                    }
                    Effect::Park { partition, offset, failures, reason } => {
                        self.replica.shared.metrics.parked.inc();
                        self.parked_metric.inc();
                        self.record_dead_letter(partition, offset, failures, &reason);
                        self.parked.push_back((partition, ParkedEvent { offset, failures, reason }));
                    }
                    Effect::Expire { partition, offset } => {
                        self.replica.shared.metrics.expired.inc();
                        self.round.expire(partition, offset);
                    }
                    Effect::WantMore { partition, from } => {
                        self.wants.insert(partition, from);
                        self.more = true;
                    }
                }
            }
        }
    }

    /// Attaches an ack's result to the events whose publishers are waiting. A handler's result may exceed the limit,
    /// because it also serves as a reply. The publishers then receive only its length.
    fn record_result(&mut self, acked: &[ProposedRange], result: &Bytes) {
        if result.is_empty() {
            return;
        }
        self.keep_result(acked, result);
        let state = self.replica.state();
        for range in acked {
            let id = PartitionId { topic: self.topic, index: range.partition };
            for offset in state.shard.awaited().within(id, range.first, range.last) {
                let mut work_result = WorkResult { offset, ..WorkResult::default() };
                if result.len() <= RESULT_BYTES_MAX {
                    work_result.result = result.clone();
                } else {
                    work_result.left_out_bytes = result.len() as u64;
                    self.replica.shared.metrics.results_left_out.inc();
                }
                self.round.result(range.partition, work_result);
            }
        }
    }

    /// Passes the dispatcher the committed events that it has requested.
    async fn feed(&mut self) -> io::Result<()> {
        let wants: Vec<_> = self.wants.iter().map(|(partition, from)| (*partition, *from)).collect();
        for (partition, from) in wants {
            if from >= self.replica.end(PartitionId { topic: self.topic, index: partition })
                || self.blocked.contains_key(&partition)
            {
                continue;
            }
            let (base, events) = match self.events.outlines(partition, from, &self.selection).await {
                Ok(outlines) => outlines,
                Err(error) => {
                    self.block(partition, error)?;
                    continue;
                }
            };
            // The dispatcher emits `WantMore` again when it needs more.
            if !events.is_empty() {
                self.wants.remove(&partition);
                self.input(Input::Events { partition, base, events });
            }
        }
        Ok(())
    }
}

fn config_of(replica: &ShardReplica, topic: TopicId, group: GroupId) -> (Config, Selection) {
    let state = replica.state();
    let mut of_topic = state.shard.partitions_of(topic);
    let Some(group) = of_topic.find_map(|(_, partition)| partition.group(group)) else { return Default::default() };
    (Config::of(&group.settings), Selection::of(&group.settings))
}

/// Converts a committed failure record, whose due time is a log time, to local time.
fn failures(failed: PendingRetry, log_time: Millis) -> Failures {
    let wait = Duration::from_millis(u64::try_from(failed.due.0.saturating_sub(log_time.0)).unwrap_or(0));
    Failures { count: failed.failures, due: Instant::now().into_std() + wait.min(NACK_DELAY_MAX) }
}

fn refusal_of(refused: RefusedRange) -> AckRefusal {
    let error = match refused.reason {
        RefusalReason::StaleEpoch => error(ErrorCode::StaleEpoch, "delivered in a leader epoch that has ended"),
        RefusalReason::NotInFlight => error(
            ErrorCode::FailedPrecondition,
            "not in flight for this consumer: its ack deadline passed, a seek moved the group, or it was never delivered to it",
        ),
        RefusalReason::UnknownPartition => rejections::elsewhere(None),
    };
    AckRefusal { range: Some(wire_range(refused.range)), error: Some(error) }
}
