//! Consumer group dispatch. One task per group runs the dispatcher for one epoch, and each consumer's delivery stream joins it.

mod coordinator;
mod events;
mod flow;
mod group;
mod handover;
mod jobs;
mod outputs;
mod pending;
mod redrive;
mod round;
mod seek;

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{Epoch, GroupId, NodeId, PartitionId, TopicId};
use weft_cluster_events::delivery::{ConsumerId, Departure, Holder, OffsetRange, REDELIVERED_MAX, Verdict};
use weft_cluster_events::pending::LastErrors;
use weft_cluster_events::rejections;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc::{Receiver, Sender};
use tokio::sync::{mpsc, oneshot, watch};
use weft_batch::parked::REASON_BYTES_MAX;
use weft_proto::internal::v1::{
    DeliverOpen, DeliverRequest, DeliverResponse, DepartureKind, FlowCounts, GroupMember, RoutedAck, Settle,
    deliver_request, deliver_response,
};
use weft_proto::v1::{self, AckAnswer, AckRefusal, EpochFrame, Error, ErrorCode, Settlement};

use self::flow::Flow;
pub(super) use self::handover::transfer_hook;
pub(super) use self::pending::failing;
use self::pending::{OperatorRequest, RunningEvents};
use super::replica::ShardReplica;

/// The bytes that each delivery counts against its consumer's byte credit, in addition to its event.
const DELIVERY_BYTES: u32 = 64;
/// The maximum number of one consumer's acks that await their commit. Its stream is not read while the limit is
/// reached.
const ACKS_WAITING_MAX: usize = 1024;
/// The capacity of a group task's input channel, which all its consumers share.
const INPUTS_WAITING_MAX: usize = 1024;
/// How long a join waits for a group that the registry has and the shard does not have yet.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
const JOIN_PAUSE: Duration = Duration::from_millis(5);

/// The group tasks of a shard.
#[derive(Default)]
pub(super) struct Dispatchers {
    running: Mutex<BTreeMap<(TopicId, GroupId), Handle>>,
    members: Mutex<BTreeMap<(TopicId, GroupId, ConsumerId), GroupMember>>,
    consumers: AtomicU64,
    /// Kept here, because a group's task ends with its last consumer.
    last_errors: Mutex<LastErrors>,
    /// The last dispatch number. A process leads an epoch at most once, so (epoch, dispatch number) identifies a
    /// dispatch uniquely.
    begun: AtomicU32,
    /// The groups whose limits this shard coordinates.
    ledgers: Mutex<BTreeMap<(TopicId, GroupId), coordinator::GroupLedger>>,
    /// Numbers this shard's requests for permits.
    permit_requests: AtomicU64,
    /// Held while dead-letter copies are proposed.
    redriving: tokio::sync::Mutex<()>,
    /// The number of leadership transfers in progress, during which nothing is delivered.
    transfers: watch::Sender<u32>,
}

impl Dispatchers {
    /// Returns a group's flow measurements on a partition, if its dispatch task is running.
    pub(super) fn flow(&self, partition: PartitionId, group: GroupId) -> Option<FlowCounts> {
        let running = self.running.lock();
        let handle = running.get(&(partition.topic, group)).filter(|handle| !handle.inputs.is_closed())?;
        Some(handle.flow.read(partition.index))
    }

    /// The consumers that are connected to a group.
    pub(super) fn members(&self, topic: TopicId, group: GroupId) -> Vec<GroupMember> {
        let all = (topic, group, ConsumerId(0))..=(topic, group, ConsumerId(u64::MAX));
        self.lock_members().range(all).map(|(_, member)| member.clone()).collect()
    }

    fn lock_members(&self) -> MutexGuard<'_, BTreeMap<(TopicId, GroupId, ConsumerId), GroupMember>> {
        self.members.lock()
    }

    /// Allocates the number for a new dispatch.
    fn next_dispatch_number(&self) -> u32 {
        self.begun.fetch_add(1, Ordering::Relaxed) + 1
    }
}

#[derive(Clone)]
struct Handle {
    epoch: Epoch,
    inputs: mpsc::Sender<Message>,
    flow: Flow,
}

/// The identity and the claims with which a consumer joins.
struct Resumption {
    holder: Holder,
    claims: Vec<OffsetRange>,
    /// The partitions for which it expects epoch frames.
    partitions: Vec<u32>,
}

/// An input to a group's dispatch task.
enum Message {
    Join {
        consumer: ConsumerId,
        credit: u64,
        byte_credit: i64,
        /// Set if the consumer isolates suspects.
        isolation_rank: Option<u64>,
        shares_tokens: bool,
        resumption: Option<Resumption>,
        frames: mpsc::UnboundedSender<Result<deliver_response::Frame, Error>>,
    },
    Sole {
        consumer: ConsumerId,
        range: OffsetRange,
        is_sole: bool,
    },
    Leave {
        consumer: ConsumerId,
        lost: bool,
    },
    Depart {
        consumer: ConsumerId,
        departure: Departure,
    },
    /// The consumer's stream has ended without notice.
    Disconnect {
        consumer: ConsumerId,
    },
    /// Claims deliveries by token.
    Claim {
        consumer: ConsumerId,
        ranges: Vec<OffsetRange>,
        reply: oneshot::Sender<Vec<AckRefusal>>,
    },
    /// Commits the deliveries in flight for the next leader.
    HandOver {
        reply: oneshot::Sender<Vec<AckRefusal>>,
    },
    Credit {
        consumer: ConsumerId,
        events: u64,
    },
    ByteCredit {
        consumer: ConsumerId,
        bytes: u64,
    },
    Ack {
        consumer: ConsumerId,
        ranges: Vec<OffsetRange>,
        /// The consumer's result for these events, for publishers that wait with HANDLED.
        result: Bytes,
        reply: oneshot::Sender<Vec<AckRefusal>>,
    },
    /// Acks that publish events.
    AckPublish {
        consumer: ConsumerId,
        acks: Vec<RoutedAck>,
        reply: oneshot::Sender<Vec<AckRefusal>>,
    },
    Nack {
        consumer: ConsumerId,
        ranges: Vec<OffsetRange>,
        verdict: Verdict,
    },
    Extend {
        consumer: ConsumerId,
        ranges: Vec<OffsetRange>,
    },
    /// Marks events as processed, on behalf of an operator rather than a consumer.
    Skip {
        partition: u32,
        ranges: Vec<(u64, u64)>,
        reply: oneshot::Sender<Vec<AckRefusal>>,
    },
    /// Redelivers events that were already processed.
    Redeliver {
        partition: u32,
        ranges: Vec<(u64, u64)>,
        reply: oneshot::Sender<Vec<AckRefusal>>,
    },
    /// Retries or dead-letters pending events, on behalf of an operator.
    Operate(OperatorRequest),
    /// Requests a partition's events in flight.
    ListRunning {
        partition: u32,
        reply: oneshot::Sender<RunningEvents>,
    },
    /// Requests the number of a job's running delivery.
    FindRunning {
        partition: u32,
        offset: u64,
        reply: oneshot::Sender<Option<u32>>,
    },
    /// Cancels a job. The reply follows the commit of its end, whichever that is.
    Cancel {
        partition: u32,
        offset: u64,
        reply: oneshot::Sender<Vec<AckRefusal>>,
    },
    /// Moves the group's cursor to `offset`.
    Seek {
        partition: u32,
        offset: u64,
        reply: oneshot::Sender<Vec<AckRefusal>>,
    },
}

/// A consumer's membership in its group. Dropping it, however the stream ends, releases the consumer's in-flight
/// events.
struct Membership {
    replica: Arc<ShardReplica>,
    /// The consumer's key in `Dispatchers::members`.
    member_key: (TopicId, GroupId, ConsumerId),
    inputs: mpsc::Sender<Message>,
    left: bool,
}

impl Membership {
    /// Forwards a request to the group's task, in order, so that acks precede a later leave. Returns false if the task
    /// has ended.
    async fn send(&mut self, message: Message) -> bool {
        let is_last = matches!(message, Message::Leave { .. } | Message::Depart { .. });
        let is_sent = self.inputs.send(message).await.is_ok();
        // Not earlier, because the stream can be dropped while it waits.
        self.left |= is_last;
        is_sent
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.replica.dispatchers.lock_members().remove(&self.member_key);
        if self.left {
            return;
        }
        let leave = Message::Disconnect { consumer: self.member_key.2 };
        // If the channel is closed, the task has ended and holds no state for this consumer.
        if let Err(mpsc::error::TrySendError::Full(leave)) = self.inputs.try_send(leave) {
            let inputs = self.inputs.clone();
            self.replica.spawn("leave a group", async move { drop(inputs.send(leave).await) });
        }
    }
}

/// Returns the bytes that a delivery of this size counts against its consumer's byte credit.
pub fn delivery_cost(event_bytes: u32) -> u32 {
    event_bytes.saturating_add(DELIVERY_BYTES)
}

/// Serves a consumer of a group. Returns `Ok` if the consumer disconnects, or the reason why this side ends the stream.
pub(super) async fn serve(
    replica: Arc<ShardReplica>,
    from: NodeId,
    caller: &Caller,
    open: DeliverOpen,
    mut requests: Receiver<DeliverRequest>,
    responses: &Sender<DeliverResponse>,
) -> Result<(), Error> {
    let topic = TopicId(open.topic);
    let group = GroupId(open.group);
    let epoch = await_group(&replica, &open, topic, group).await?;
    let consumer = ConsumerId(replica.dispatchers.consumers.fetch_add(1, Ordering::Relaxed));
    // The consumer's byte credit bounds this channel.
    let (frames_in, mut frames) = mpsc::unbounded_channel();
    let credit = open.credit;
    let byte_credit = open.room.unwrap_or(i64::MAX);
    let isolation_rank = open.isolates_suspects.then_some(open.consumer);
    let shares_tokens = open.shares_tokens;
    let mut partitions = open.partitions;
    // The group's task announces the epoch to a holder, together with the result of its claims.
    let resumption = open.holder.map(|holder| Resumption {
        holder: holder.into(),
        claims: ranges(open.claims),
        partitions: std::mem::take(&mut partitions),
    });
    let join =
        Message::Join { consumer, credit, byte_credit, isolation_rank, shares_tokens, resumption, frames: frames_in };
    let inputs = join_group(&replica, topic, group, epoch, join).await?;
    let member_key = (topic, group, consumer);
    let mut membership = Membership { replica: replica.clone(), member_key, inputs, left: false };
    let principal = caller.principal.to_string();
    let address = open.address;
    let member = GroupMember { consumer: open.consumer, node: from.0, address, principal, name: open.name };
    replica.dispatchers.lock_members().insert(member_key, member);
    for partition in partitions {
        let frame = EpochFrame { partition, epoch: epoch.0, ..EpochFrame::default() };
        if !send(responses, deliver_response::Frame::Epoch(frame)).await {
            return Ok(());
        }
    }
    let mut acks: FuturesUnordered<BoxFuture<'static, AckAnswer>> = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            Some(answer) = acks.next(), if !acks.is_empty() => {
                if !send(responses, deliver_response::Frame::Ack(answer)).await {
                    return Ok(());
                }
            }
            frame = frames.recv(), if !membership.left => match frame {
                Some(frame) => {
                    if !send(responses, frame?).await {
                        return Ok(());
                    }
                }
                None => return Err(dispatch_ended(&replica)),
            },
            request = requests.recv(), if acks.len() < ACKS_WAITING_MAX => {
                let Some(request) = request else { return Ok(()) };
                let Some(message) = message(consumer, request, &acks) else { continue };
                if !membership.send(message).await {
                    return Err(dispatch_ended(&replica));
                }
            }
        }
        if membership.left && acks.is_empty() {
            // The next leader may have reserved a holder's deliveries, so the holder must take leave of it too.
            let is_leading =
                *replica.dispatchers.transfers.borrow() == 0 && replica.acting().is_ok_and(|now| now.epoch == epoch);
            return if is_leading || open.holder.is_none() { Ok(()) } else { Err(dispatch_ended(&replica)) };
        }
    }
}

async fn send(responses: &Sender<DeliverResponse>, frame: deliver_response::Frame) -> bool {
    responses.send(DeliverResponse { frame: Some(frame) }).await.is_ok()
}

/// Waits until the shard has the group on all of these partitions, and returns the epoch.
async fn await_group(
    replica: &ShardReplica,
    open: &DeliverOpen,
    topic: TopicId,
    group: GroupId,
) -> Result<Epoch, Error> {
    let has = || {
        let state = replica.state();
        open.partitions.iter().all(|index| {
            let partition = state.shard.partition(PartitionId { topic, index: *index });
            partition.is_some_and(|partition| partition.group(group).is_some())
        })
    };
    let until = tokio::time::Instant::now() + JOIN_TIMEOUT;
    loop {
        let epoch = replica.acting()?.epoch;
        if has() {
            return Ok(epoch);
        }
        if tokio::time::Instant::now() > until {
            return Err(error(ErrorCode::NotReady, "the shard does not know the group yet"));
        }
        tokio::time::sleep(JOIN_PAUSE).await;
    }
}

/// Sends `join` to the group's task for this epoch, starting the task if necessary.
async fn join_group(
    replica: &Arc<ShardReplica>,
    topic: TopicId,
    group: GroupId,
    epoch: Epoch,
    join: Message,
) -> Result<mpsc::Sender<Message>, Error> {
    let mut join = join;
    // If the task is just ending, the next attempt starts a new one.
    for _ in 0..3 {
        let handle = handle(replica, topic, group, epoch);
        match handle.inputs.send(join).await {
            Ok(()) => return Ok(handle.inputs),
            Err(mpsc::error::SendError(returned)) => join = returned,
        }
        replica.acting()?;
    }
    Err(rejections::elsewhere(None))
}

fn handle(replica: &Arc<ShardReplica>, topic: TopicId, group: GroupId, epoch: Epoch) -> Handle {
    let mut running = replica.dispatchers.running.lock();
    if let Some(handle) = running.get(&(topic, group))
        && handle.epoch == epoch
        && !handle.inputs.is_closed()
    {
        return handle.clone();
    }
    let (inputs, inputs_out) = mpsc::channel(INPUTS_WAITING_MAX);
    let flow = Flow::new();
    let handle = Handle { epoch, inputs, flow: flow.clone() };
    running.insert((topic, group), handle.clone());
    let gone = replica.gone.clone();
    let task = group::run(replica.clone(), topic, group, epoch, flow, inputs_out);
    replica.spawn("group dispatch", async move {
        gone.run_until_cancelled(task).await;
    });
    handle
}

/// Settles a group's events without a consumer. Returns the number of events changed, or the new offset for a seek.
pub(super) async fn settle(replica: &Arc<ShardReplica>, id: PartitionId, settle: Settle) -> Result<u64, Error> {
    let group = GroupId(settle.group);
    let open = DeliverOpen { partitions: vec![id.index], ..DeliverOpen::default() };
    let epoch = await_group(replica, &open, id.topic, group).await?;
    if settle.seek.is_some() || settle.seek_ms.is_some() {
        return seek::seek(replica, id, epoch, &settle).await;
    }
    if settle.settlement() == Settlement::RetryParked {
        return redrive::add(replica, epoch, settle).await;
    }
    if matches!(settle.settlement(), Settlement::RetryNow | Settlement::Park) {
        return pending::operate(replica, id, epoch, &settle).await;
    }
    let mut ranges = Vec::new();
    let mut count = 0;
    let mut requested = 0u64;
    let skips = settle.settlement() == Settlement::Skip;
    {
        let state = replica.state();
        let partition = state.shard.partition(id);
        let known = partition.and_then(|partition| Some((partition.group(group)?, partition)));
        let (known, partition) = known.ok_or_else(|| rejections::elsewhere(None))?;
        let start = partition.start().0;
        let end = partition.end().0;
        if let Some(gone) = settle.ranges.iter().find(|range| !skips && range.first < start) {
            let message = format!(
                "offset {} of partition {} was deleted by retention or truncation; the earliest offset is {start}",
                gone.first, id.index
            );
            return Err(error(ErrorCode::OffsetTrimmed, message));
        }
        for range in settle.ranges.iter().filter(|range| range.first < end && range.first <= range.last) {
            let first = range.first;
            let last = range.last.min(end - 1);
            let open = known.open_within(first, last);
            requested = requested.saturating_add(last - first + 1);
            count += if skips { open } else { last - first + 1 - open };
            ranges.push((first, last));
        }
        if skips {
            let copies = pending::named_copies(&state.shard, id, &settle);
            count += copies.len() as u64;
            ranges.extend(copies);
        }
    }
    if !skips && requested > REDELIVERED_MAX as u64 {
        let message = format!("cannot redeliver {requested} events; at most {REDELIVERED_MAX} may wait for redelivery");
        return Err(weft_host::capacity::overloaded("redelivered_max", REDELIVERED_MAX as u64, message));
    }
    if !skips {
        redrive::check_retained(replica, id, &ranges).await?;
    }
    if count == 0 {
        return Ok(0);
    }
    let (reply, outcome) = oneshot::channel();
    let message = match skips {
        true => Message::Skip { partition: id.index, ranges, reply },
        false => Message::Redeliver { partition: id.index, ranges, reply },
    };
    join_group(replica, id.topic, group, epoch, message).await?;
    let refused = outcome.await.unwrap_or_else(|_| vec![ack_outcome_unknown()]);
    refused.into_iter().find_map(|refusal| refusal.error).map_or(Ok(count), Err)
}

/// Returns the error for a consumer whose group task has ended.
fn dispatch_ended(replica: &ShardReplica) -> Error {
    replica.acting().err().unwrap_or_else(|| rejections::elsewhere(None))
}

fn truncate_reason(mut reason: String) -> String {
    reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
    reason
}

/// Converts a consumer's request into a message for the group's task. For an ack that needs a response, adds its future
/// to `acks`.
fn message(
    consumer: ConsumerId,
    request: DeliverRequest,
    acks: &FuturesUnordered<BoxFuture<'static, AckAnswer>>,
) -> Option<Message> {
    Some(match request.frame? {
        deliver_request::Frame::Credit(events) => Message::Credit { consumer, events },
        deliver_request::Frame::Room(bytes) => Message::ByteCredit { consumer, bytes },
        deliver_request::Frame::Ack(frame) => {
            let reply = confirmation(frame.request_id, acks);
            Message::Ack { consumer, ranges: ranges(frame.ranges), result: frame.result, reply }
        }
        deliver_request::Frame::AckPublish(frame) => {
            Message::AckPublish { consumer, acks: frame.acks, reply: confirmation(frame.request_id, acks) }
        }
        deliver_request::Frame::Nack(frame) => {
            let reason = truncate_reason(frame.reason);
            let delay = Duration::from_millis(u64::from(frame.delay_ms));
            let verdict = match (frame.release, frame.postpone, frame.park) {
                (true, ..) => Verdict::Release,
                (_, true, _) => Verdict::Postpone(delay),
                (.., true) => Verdict::Park(reason),
                _ => Verdict::Retry(delay, reason),
            };
            Message::Nack { consumer, ranges: ranges(frame.ranges), verdict }
        }
        deliver_request::Frame::Extend(frame) => Message::Extend { consumer, ranges: ranges(frame.ranges) },
        deliver_request::Frame::Sole(sole) => {
            Message::Sole { consumer, range: range(sole.event?), is_sole: sole.is_sole }
        }
        deliver_request::Frame::Leave(is_clean) => Message::Leave { consumer, lost: !is_clean },
        deliver_request::Frame::Depart(frame) => {
            let departure = match frame.kind() {
                DepartureKind::Disconnected => Departure::Disconnected,
                DepartureKind::Moving => Departure::Moving,
                DepartureKind::Lent => Departure::Lent(ranges(frame.lent)),
            };
            Message::Depart { consumer, departure }
        }
        deliver_request::Frame::Claim(frame) => {
            Message::Claim { consumer, reply: confirmation(frame.request_id, acks), ranges: ranges(frame.ranges) }
        }
        deliver_request::Frame::Open(_) | deliver_request::Frame::Read(_) => return None,
    })
}

/// Returns the channel for an ack's rejections. Unless `request_id` is 0, adds the response to `acks`.
fn confirmation(
    request_id: u64,
    acks: &FuturesUnordered<BoxFuture<'static, AckAnswer>>,
) -> oneshot::Sender<Vec<AckRefusal>> {
    let (reply, outcome) = oneshot::channel();
    if request_id != 0 {
        acks.push(Box::pin(async move {
            AckAnswer { request_id, refused: outcome.await.unwrap_or_else(|_| vec![ack_outcome_unknown()]) }
        }));
    }
    reply
}

/// The error for an ack that was not confirmed before the leader changed or the group's dispatch restarted.
fn ack_outcome_unknown() -> AckRefusal {
    let message = "the shard leader changed or the group's dispatch restarted before the ack was confirmed; the events may be redelivered";
    let error = error(ErrorCode::OutcomeUnknown, message);
    AckRefusal { range: None, error: Some(error) }
}

fn ranges(ranges: Vec<v1::OffsetRange>) -> Vec<OffsetRange> {
    ranges.into_iter().map(range).collect()
}

fn wire_range(range: OffsetRange) -> v1::OffsetRange {
    let OffsetRange { partition, epoch, dispatch, first, last } = range;
    v1::OffsetRange { partition, epoch: epoch.0, dispatch, first, last }
}

fn range(range: v1::OffsetRange) -> OffsetRange {
    let v1::OffsetRange { partition, epoch, dispatch, first, last } = range;
    OffsetRange { partition, epoch: Epoch(epoch), dispatch, first, last }
}
