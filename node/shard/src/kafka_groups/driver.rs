//! The coordinator task of a shard. It runs one round at a time: handle all queued requests, commit the resulting commands, respond.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::Instant;
use weft_cluster_base::Feature;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::Epoch;
use weft_cluster_events::rejections;
use weft_cluster_kafka::group::{Coordinator, CoordinatorEffects, RequestId, response_with};
use weft_proto::internal::v1::kafka_group_request::Request;
use weft_proto::internal::v1::{KafkaGroupCommand, KafkaGroupError, KafkaGroupRequest, KafkaGroupResponse, KafkaStamp};
use weft_proto::v1::{Error, ErrorCode};
use weft_telemetry::GaugeGuard;

use super::metrics::ShardShare;
use super::{QUEUE_REQUESTS_MAX, check_leadership};
use crate::queue::{KafkaGroupWrite, Work};
use crate::replica::ShardReplica;

/// The time between two searches for expired groups and offsets of deleted topics.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
/// The size of the commands in one write, unless a single command is larger.
const WRITE_BYTES_MAX: usize = 2 << 20;

type Reply = oneshot::Sender<Result<KafkaGroupResponse, Error>>;

pub(super) struct QueuedRequest {
    pub(super) request: KafkaGroupRequest,
    pub(super) stamp: Option<KafkaStamp>,
    pub(super) reply: Reply,
    /// The request's share of the queue's limit and metric.
    pub(super) reservation: (OwnedSemaphorePermit, GaugeGuard),
}

/// Coordinates the shard's groups until this node stops leading in `epoch`. All unanswered requests then fail at once.
pub(super) async fn run(replica: Arc<ShardReplica>, epoch: Epoch, mut queue: mpsc::UnboundedReceiver<QueuedRequest>) {
    let Some(mut leadership) = replica.leaderships() else { return };
    let deposed = async { drop(leadership.wait_for(|now| !now.acting || now.epoch != epoch).await) };
    let coordinate = async {
        loop {
            // After a failed write, the coordinator is ahead of the shard's state, so it starts again from that state.
            let mut driver = Driver::new(&replica, epoch);
            let error = driver.serve(&mut queue).await;
            tracing::debug!(shard = %replica.shard, reason = error.message, "cannot store Kafka groups");
        }
    };
    tokio::select! {
        biased;
        () = deposed => {}
        () = replica.gone.cancelled() => {}
        () = coordinate => {}
    }
}

struct Driver<'a> {
    replica: &'a ShardReplica,
    epoch: Epoch,
    coordinator: Coordinator,
    /// The shard's last reversal when the coordinator was created. A reversal removes all members.
    reversed_index: u64,
    /// The requests of this round, and at most one waiting join or sync per member.
    replies: BTreeMap<RequestId, Reply>,
    next_request: u64,
    next_expiry: Instant,
    gauges: ShardShare,
}

impl<'a> Driver<'a> {
    fn new(replica: &'a ShardReplica, epoch: Epoch) -> Self {
        let now = Instant::now();
        let state = replica.state();
        Driver {
            replica,
            epoch,
            coordinator: Coordinator::new(now.into_std(), epoch, state.shard.kafka_groups()),
            reversed_index: state.shard.write_mode().reversed_index,
            replies: BTreeMap::new(),
            next_request: 0,
            next_expiry: now + EXPIRY_INTERVAL,
            gauges: ShardShare::new(replica.shared.metrics.kafka_groups.clone()),
        }
    }

    /// Runs rounds until a write fails.
    async fn serve(&mut self, queue: &mut mpsc::UnboundedReceiver<QueuedRequest>) -> Error {
        loop {
            let has_groups = {
                let state = self.replica.state();
                self.gauges.update(state.shard.kafka_groups());
                !state.shard.kafka_groups().is_empty()
            };
            let timeout = self.coordinator.next_deadline().map(Instant::from_std);
            let deadline = timeout.into_iter().chain(has_groups.then_some(self.next_expiry)).min();
            let sleep = async {
                match deadline {
                    Some(deadline) => tokio::time::sleep_until(deadline).await,
                    None => std::future::pending().await,
                }
            };
            let mut requests = Vec::new();
            tokio::select! {
                biased;
                count = queue.recv_many(&mut requests, QUEUE_REQUESTS_MAX) => if count == 0 {
                    // The coordinator of a later epoch has started, so this task is about to be cancelled.
                    std::future::pending::<()>().await;
                },
                () = sleep => {}
            }
            if self.replica.state().shard.write_mode().reversed_index != self.reversed_index {
                *self = Driver::new(self.replica, self.epoch);
            }
            if let Err(error) = self.round(requests).await {
                return error;
            }
        }
    }

    async fn round(&mut self, requests: Vec<QueuedRequest>) -> Result<(), Error> {
        let now = Instant::now();
        let only_heartbeats = requests.iter().all(|queued| {
            matches!(queued.request.request, Some(Request::Heartbeat(_) | Request::ConsumerHeartbeat(_)))
        });
        let registry = self.replica.shared.view().registry.clone();
        let mut effects = CoordinatorEffects::default();
        let mut reservations = Vec::with_capacity(requests.len());
        for QueuedRequest { request, stamp, reply, reservation } in requests {
            let id = RequestId(self.next_request);
            self.next_request += 1;
            self.replies.insert(id, reply);
            reservations.push(reservation);
            let state = self.replica.state();
            let store = state.shard.kafka_groups();
            self.coordinator.handle(now.into_std(), store, &registry, id, (request, stamp), &mut effects);
        }
        self.coordinator.finish_round(now.into_std(), &registry, &mut effects);
        if now >= self.next_expiry {
            self.next_expiry = now + EXPIRY_INTERVAL;
            effects.commands.extend(self.expiry().map(|command| (None, command)));
        }
        if !effects.commands.is_empty() {
            effects.commands.extend(self.eviction().map(|command| (None, command)));
        }
        for id in effects.replaced {
            self.replies.remove(&id);
        }

        // A deposed leader must not make a client rejoin or give up. A successful heartbeat without an assignment changes nothing,
        // so it needs less proof.
        let all_succeed = effects.responses.iter().all(|(_, response)| {
            response.error() == KafkaGroupError::None
                && response.consumer.as_ref().is_none_or(|it| it.assignment.is_none())
        });
        let leadership = if !effects.commands.is_empty() {
            self.write(effects.commands).await?;
            Ok(())
        } else if effects.responses.is_empty() {
            Ok(())
        } else if only_heartbeats && all_succeed {
            check_leadership(self.replica).await
        } else {
            self.replica.confirm().await.map(drop)
        };
        self.replica.shared.metrics.kafka_groups.rebalances.inc_by(effects.rebalances);
        for (id, response) in effects.responses {
            self.respond(id, leadership.clone().map(|()| response));
        }
        Ok(())
    }

    fn expiry(&self) -> Option<KafkaGroupCommand> {
        let view = self.replica.shared.view();
        let previous = self.replica.state().shard.log_time();
        let now = self.replica.retention_time(previous);
        let keeps_offsets = view.registry.supports(Feature::LastingKafkaOffsets);
        self.replica
            .state()
            .shard
            .kafka_groups()
            .expiry(self.epoch, now, keeps_offsets, &|topic| view.registry.topic_gone(topic))
    }

    fn eviction(&self) -> Option<KafkaGroupCommand> {
        let keeps_offsets = self.replica.shared.view().registry.supports(Feature::LastingKafkaOffsets);
        let (command, groups) = self.coordinator.eviction(self.replica.state().shard.kafka_groups(), keeps_offsets)?;
        tracing::warn!(shard = %self.replica.shard, groups, "evicting the longest-idle Kafka groups with their offsets");
        weft_host::capacity::reached(
            "kafka_groups_retained_max",
            "a shard is full of Kafka groups, so the longest-idle ones without members lose their offsets",
        );
        Some(command)
    }

    /// Commits commands in order, and responds to their requests.
    async fn write(&mut self, commands: Vec<(Option<RequestId>, KafkaGroupCommand)>) -> Result<(), Error> {
        let mut remaining = commands.into_iter().peekable();
        while remaining.peek().is_some() {
            let (reply, outcome) = oneshot::channel();
            let mut write = KafkaGroupWrite { commands: Vec::new(), bytes: 0, reply, permit: None };
            let mut requests = Vec::new();
            while let Some((request, command)) =
                remaining.next_if(|(_, next)| write.bytes == 0 || write.bytes + next.encoded_len() <= WRITE_BYTES_MAX)
            {
                write.bytes += command.encoded_len();
                write.commands.push(command);
                requests.push(request);
            }
            // Dropping the slot would remove the commands from the queue.
            let _slot = self.replica.queue.enter(Work::KafkaGroups(write));
            let results = outcome.await.unwrap_or_else(|_| Err(rejections::elsewhere(None)))?;
            for (request, result) in requests.into_iter().zip(results) {
                let response = result.map(response_with).map_err(|refusal| error(refusal.code, refusal.message));
                match (request, response) {
                    (_, Err(error)) if error.code() == ErrorCode::NotOwner => return Err(error),
                    (Some(id), response) => self.respond(id, response),
                    (None, _) => {}
                }
            }
        }
        Ok(())
    }

    fn respond(&mut self, id: RequestId, response: Result<KafkaGroupResponse, Error>) {
        if let Some((limit, detail)) = response.as_ref().ok().and_then(|response| reached_limit(response.error())) {
            self.replica.shared.metrics.kafka_groups.limit_errors.inc();
            weft_host::capacity::reached(limit, detail);
        }
        if let Some(reply) = self.replies.remove(&id) {
            // The sender may have stopped waiting. It then repeats the request.
            let _ = reply.send(response);
        }
    }
}

/// Returns the name and effect of the limit behind an error. Kafka has one error code for each of two sets of limits.
fn reached_limit(error: KafkaGroupError) -> Option<(&'static str, &'static str)> {
    match error {
        KafkaGroupError::GroupMaxSizeReached => Some((
            "kafka_group_members_max",
            "a Kafka consumer cannot join, because its group or the group's shard has too many members or groups",
        )),
        KafkaGroupError::InvalidCommitOffsetSize => Some((
            "kafka_group_offsets_max",
            "a Kafka consumer cannot commit, because its group or the group's shard has too many offsets or groups",
        )),
        _ => None,
    }
}
