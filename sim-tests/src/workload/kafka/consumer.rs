//! A member of a consumer group: it joins, sends heartbeats, fetches its partitions and commits their offsets.

use std::rc::Rc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use weft_kafka_wire::consumer::{Assignment, PROTOCOL_TYPE, Subscription, TopicPartition};
use weft_kafka_wire::messages::heartbeat::HeartbeatRequest;
use weft_kafka_wire::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse};
use weft_kafka_wire::messages::leave_group::{LeaveGroupRequest, MemberIdentity};
use weft_kafka_wire::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use weft_kafka_wire::messages::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment};
use weft_kafka_wire::{ApiKey, ErrorCode};

use super::client::{KafkaClient, REQUEST_TIMEOUT, Route};
use super::history::{CommitOutcome, Operation};
use super::{GROUP, KafkaWorkload, PARTITIONS, TOPIC, now};

pub const SESSION_TIMEOUT: Duration = Duration::from_secs(10);
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(5);
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// A consumer's identity in the group.
#[derive(Clone)]
pub(super) struct Member {
    /// Empty until the coordinator assigns one.
    pub(super) id: String,
    pub(super) instance_id: Option<String>,
    pub(super) generation: i32,
}

pub(super) struct GroupConsumer {
    workload: Rc<KafkaWorkload>,
    number: u32,
    member: Member,
    coordinator: KafkaClient,
    /// Members of a mixed group are in different generations, so the history has their partitions instead.
    pub(super) is_mixed: bool,
}

impl GroupConsumer {
    /// Consumer 0 is a static member.
    pub(super) fn new(workload: &Rc<KafkaWorkload>, number: u32) -> Self {
        let member = Member { id: String::new(), instance_id: (number == 0).then(|| "static".into()), generation: -1 };
        Self {
            workload: workload.clone(),
            number,
            member,
            coordinator: KafkaClient::new(workload, Route::Coordinator),
            is_mixed: false,
        }
    }

    /// Consumes until the future is dropped.
    pub(super) async fn run(mut self) {
        loop {
            self.run_process().await;
        }
    }

    /// Consumes until it is time to restart.
    pub(super) async fn run_process(&mut self) {
        loop {
            let reason = match self.join().await {
                Ok(partitions) => self.consume(&partitions).await,
                Err(reason) => Some(reason),
            };
            if self.is_mixed {
                self.workload.record(now(), Operation::Ownership { consumer: self.number, partitions: Vec::new() });
            }
            match reason {
                Some(reason) => {
                    self.workload.record(now(), Operation::Rejoin { consumer: self.number, reason: reason.name() });
                    if reason == ErrorCode::UNKNOWN_MEMBER_ID {
                        self.member.id.clear();
                    }
                }
                None => return self.restart().await,
            }
        }
    }

    /// Returns the assigned partitions, or the error that requires another attempt.
    async fn join(&mut self) -> Result<Vec<i32>, ErrorCode> {
        let joined = loop {
            let metadata = Subscription { topics: vec![TOPIC.into()], user_data: None }.encode();
            let request = JoinGroupRequest {
                group_id: GROUP.into(),
                session_timeout_ms: SESSION_TIMEOUT.as_millis() as i32,
                rebalance_timeout_ms: REBALANCE_TIMEOUT.as_millis() as i32,
                member_id: self.member.id.clone(),
                group_instance_id: self.member.instance_id.clone(),
                protocol_type: PROTOCOL_TYPE.into(),
                protocols: vec![JoinGroupRequestProtocol { name: "rotate".into(), metadata }],
                reason: None,
            };
            let mut responses = self.coordinator.pipeline(&[request], REBALANCE_TIMEOUT + REQUEST_TIMEOUT).await;
            let Some(response) = responses.pop() else { continue };
            if response.error_code == ErrorCode::MEMBER_ID_REQUIRED {
                self.member.id = response.member_id;
            } else if group_result(&mut self.coordinator, ApiKey::JoinGroup, response.error_code).await? {
                break response;
            }
        };
        self.member.id = joined.member_id.clone();
        self.member.generation = joined.generation_id;

        let request = SyncGroupRequest {
            group_id: GROUP.into(),
            generation_id: self.member.generation,
            member_id: self.member.id.clone(),
            group_instance_id: self.member.instance_id.clone(),
            assignments: assign(&joined),
            protocol_type: joined.protocol_type,
            protocol_name: joined.protocol_name,
        };
        loop {
            let began = now();
            let Some(response) = self.coordinator.call(request.clone()).await else { continue };
            if group_result(&mut self.coordinator, ApiKey::SyncGroup, response.error_code).await? {
                let topics = Assignment::decode(response.assignment).expect("the assignment is intact");
                let partitions: Vec<_> = topics.assigned_partitions.into_iter().flat_map(|it| it.partitions).collect();
                let generation = self.member.generation;
                let operation = match self.is_mixed {
                    true => Operation::Ownership { consumer: self.number, partitions: partitions.clone() },
                    false => {
                        Operation::Assignment { consumer: self.number, generation, partitions: partitions.clone() }
                    }
                };
                self.workload.record(began, operation);
                return Ok(partitions);
            }
        }
    }

    /// Returns the error that ends the generation, or `None` when it is time to restart the consumer.
    async fn consume(&mut self, partitions: &[i32]) -> Option<ErrorCode> {
        let workload = &self.workload;
        let member = &self.member;
        let mut readers: FuturesUnordered<_> =
            partitions.iter().map(|it| read_partition(workload, member, *it)).collect();
        tokio::select! {
            biased;
            reason = send_heartbeats(&mut self.coordinator, member) => Some(reason),
            Some(reason) = readers.next() => Some(reason),
            () = workload.next_consumer_restart() => None,
        }
    }

    /// Acts as a new process. A static member does not leave the group first.
    async fn restart(&mut self) {
        let member_id = std::mem::take(&mut self.member.id);
        if self.member.instance_id.is_none() {
            let members = vec![MemberIdentity { member_id, ..Default::default() }];
            self.coordinator.call(LeaveGroupRequest { group_id: GROUP.into(), members, ..Default::default() }).await;
        }
        self.coordinator.disconnect();
        self.workload.pause(100..1_000).await;
    }
}

/// Moves every partition in each generation. Only the group's leader receives members to assign to.
fn assign(joined: &JoinGroupResponse) -> Vec<SyncGroupRequestAssignment> {
    let count = joined.members.len() as i32;
    let assignments = (0..count).zip(&joined.members).map(|(index, member)| {
        let partitions = (0..PARTITIONS).filter(|it| (it + joined.generation_id) % count == index).collect();
        let assigned_partitions = vec![TopicPartition { topic: TOPIC.into(), partitions }];
        let assignment = Assignment { assigned_partitions, user_data: None }.encode();
        SyncGroupRequestAssignment { member_id: member.member_id.clone(), assignment }
    });
    assignments.collect()
}

fn requires_rejoin(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::REBALANCE_IN_PROGRESS
            | ErrorCode::ILLEGAL_GENERATION
            | ErrorCode::UNKNOWN_MEMBER_ID
            | ErrorCode::STALE_MEMBER_EPOCH
    )
}

/// Returns whether the request succeeded, or the error if the member must join again.
async fn group_result(client: &mut KafkaClient, api: ApiKey, code: ErrorCode) -> Result<bool, ErrorCode> {
    if requires_rejoin(code) { Err(code) } else { Ok(client.succeeded(api, code).await) }
}

async fn send_heartbeats(client: &mut KafkaClient, member: &Member) -> ErrorCode {
    let request = HeartbeatRequest {
        group_id: GROUP.into(),
        generation_id: member.generation,
        member_id: member.id.clone(),
        group_instance_id: member.instance_id.clone(),
    };
    loop {
        let Some(response) = client.call(request.clone()).await else { continue };
        match group_result(client, ApiKey::Heartbeat, response.error_code).await {
            Ok(true) => tokio::time::sleep(HEARTBEAT_INTERVAL).await,
            Ok(false) => {}
            Err(reason) => return reason,
        }
    }
}

/// Fetches and commits until the coordinator rejects a commit.
async fn read_partition(workload: &Rc<KafkaWorkload>, member: &Member, partition: i32) -> ErrorCode {
    let mut coordinator = KafkaClient::new(workload, Route::Coordinator);
    let mut leader = KafkaClient::new(workload, Route::Leader(partition));

    // A commit that was delayed past a rebalance must not move the offset back.
    if member.generation > 1 {
        let previous = Member { generation: member.generation - 1, ..member.clone() };
        let _ = commit(&mut coordinator, &previous, partition, 0).await;
    }

    let mut position = coordinator.committed_offset(partition).await.max(0);
    loop {
        let Some((last, _)) = leader.fetch(partition, position).await.pop() else { continue };
        position = last + 1;
        loop {
            match commit(&mut coordinator, member, partition, position).await {
                Ok(true) => break,
                // The coordinator may have changed. The retry would hide it if the new one had lost the previous commit.
                Ok(false) => _ = coordinator.committed_offset(partition).await,
                Err(reason) => return reason,
            }
        }
        workload.pause(50..300).await;
    }
}

pub(super) async fn commit(
    client: &mut KafkaClient,
    member: &Member,
    partition: i32,
    offset: i64,
) -> Result<bool, ErrorCode> {
    let generation = member.generation;
    let committed =
        OffsetCommitRequestPartition { partition_index: partition, committed_offset: offset, ..Default::default() };
    let request = OffsetCommitRequest {
        group_id: GROUP.into(),
        generation_id_or_member_epoch: generation,
        member_id: member.id.clone(),
        group_instance_id: member.instance_id.clone(),
        topics: vec![OffsetCommitRequestTopic { name: TOPIC.into(), partitions: vec![committed] }],
        ..Default::default()
    };
    let operation = |outcome| Operation::Commit { partition, offset, generation, outcome };

    client.connect().await;
    let entry = client.workload.begin(operation(CommitOutcome::Unknown));
    let Some(response) = client.call(request).await else { return Ok(false) };
    let code = response.topics[0].partitions[0].error_code;
    let outcome = match code {
        ErrorCode::NONE => CommitOutcome::Accepted,
        _ if requires_rejoin(code) => CommitOutcome::Rejected,
        _ => CommitOutcome::Unknown,
    };
    client.workload.complete(entry, operation(outcome));
    group_result(client, ApiKey::OffsetCommit, code).await
}
