//! A member of a group with `group.protocol=consumer`: it sends heartbeats, and consumes the partitions that they assign.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::timeout;
use weft_kafka_wire::messages::consumer_group_heartbeat::{ConsumerGroupHeartbeatRequest, TopicPartitions};
use weft_kafka_wire::{ApiKey, ErrorCode, Uuid};

use super::client::{KafkaClient, Route};
use super::consumer::{Member, commit};
use super::history::Operation;
use super::{GROUP, KafkaWorkload, TOPIC, now};

/// The longest that the member reads one partition between two heartbeats.
const READ_TIME_MAX: Duration = Duration::from_secs(1);
const REBALANCE_TIMEOUT_MS: i32 = 60_000;

pub(super) struct ServerAssignedConsumer {
    workload: Rc<KafkaWorkload>,
    number: u32,
    /// The epoch is in `generation`.
    member: Member,
    topic_id: Uuid,
    /// The position in each owned partition, once it is known.
    owned: BTreeMap<i32, Option<i64>>,
    /// The next heartbeat has all fields.
    must_report: bool,
    coordinator: KafkaClient,
    reader: KafkaClient,
}

impl ServerAssignedConsumer {
    /// Consumer 0 is a static member, and consumer 1 subscribes with a regular expression.
    pub(super) fn new(workload: &Rc<KafkaWorkload>, number: u32) -> Self {
        Self {
            workload: workload.clone(),
            number,
            member: Member { id: String::new(), instance_id: (number == 0).then(|| "static".into()), generation: 0 },
            topic_id: Uuid::ZERO,
            owned: BTreeMap::new(),
            must_report: true,
            coordinator: KafkaClient::new(workload, Route::Coordinator),
            reader: KafkaClient::new(workload, Route::AnyNode),
        }
    }

    /// Consumes until the future is dropped.
    pub(super) async fn run(mut self) {
        for process in 0..=u32::MAX {
            self.run_process(process).await;
        }
    }

    /// Consumes until it is time to restart.
    pub(super) async fn run_process(&mut self, process: u32) {
        self.member.id = format!("{}-{process}", self.number);
        let restart_at = now() + Duration::from_millis(self.workload.random(2_000..10_000));
        while now() < restart_at || !self.workload.restarting_consumers.get() || !self.may_leave() {
            self.heartbeat().await;
            for partition in Vec::from_iter(self.owned.keys().copied()) {
                let _ = timeout(READ_TIME_MAX, self.read(partition)).await;
            }
            self.workload.pause(100..400).await;
        }
        self.leave().await;
    }

    /// A static member must join first. Until then its predecessor has the instance ID, and Kafka, too, fences its request to leave.
    fn may_leave(&self) -> bool {
        self.member.instance_id.is_none() || self.member.generation > 0
    }

    fn request(&self, member_epoch: i32) -> ConsumerGroupHeartbeatRequest {
        let partitions = Vec::from_iter(self.owned.keys().copied());
        let owned = (!partitions.is_empty()).then_some(TopicPartitions { topic_id: self.topic_id, partitions });
        let uses_pattern = self.number == 1;
        ConsumerGroupHeartbeatRequest {
            group_id: GROUP.into(),
            member_id: self.member.id.clone(),
            member_epoch,
            instance_id: self.member.instance_id.clone(),
            rebalance_timeout_ms: REBALANCE_TIMEOUT_MS,
            subscribed_topic_names: (self.must_report && !uses_pattern).then(|| vec![TOPIC.into()]),
            subscribed_topic_regex: (self.must_report && uses_pattern).then(|| format!("{TOPIC}.*")),
            topic_partitions: self.must_report.then(|| Vec::from_iter(owned)),
            ..Default::default()
        }
    }

    async fn heartbeat(&mut self) {
        let request = self.request(self.member.generation);
        self.must_report = true;
        let Some(response) = self.coordinator.call(request).await else { return };
        if matches!(response.error_code, ErrorCode::FENCED_MEMBER_EPOCH | ErrorCode::UNKNOWN_MEMBER_ID) {
            self.workload
                .record(now(), Operation::Rejoin { consumer: self.number, reason: response.error_code.name() });
            self.member.generation = 0;
            return self.own(Vec::new());
        }
        if !self.coordinator.succeeded(ApiKey::ConsumerGroupHeartbeat, response.error_code).await {
            return;
        }
        self.must_report = false;
        self.member.generation = response.member_epoch;
        if let Some(mut assignment) = response.assignment {
            let topic = assignment.topic_partitions.pop().unwrap_or_default();
            self.topic_id = topic.topic_id;
            // Revocation callbacks take time.
            self.workload.pause(0..700).await;
            self.own(topic.partitions);
        }
    }

    fn own(&mut self, partitions: Vec<i32>) {
        if !self.owned.keys().eq(&partitions) {
            self.owned = partitions.iter().map(|it| (*it, self.owned.get(it).copied().flatten())).collect();
            self.workload.record(now(), Operation::Ownership { consumer: self.number, partitions });
            self.must_report = true;
        }
    }

    async fn read(&mut self, partition: i32) {
        let position = match self.owned[&partition] {
            Some(position) => position,
            None => self.reader.committed_offset(partition).await.max(0),
        };
        self.owned.insert(partition, Some(position));
        let Some((last, _)) = self.reader.fetch(partition, position).await.pop() else { return };
        if commit(&mut self.reader, &self.member, partition, last + 1).await == Ok(true) {
            self.owned.insert(partition, Some(last + 1));
        }
    }

    /// Retries until the coordinator responds, because a static member could not return before its session expires.
    async fn leave(&mut self) {
        self.own(Vec::new());
        let request = self.request(if self.member.instance_id.is_some() { -2 } else { -1 });
        loop {
            let Some(response) = self.coordinator.call(request.clone()).await else { continue };
            let code = response.error_code;
            if code == ErrorCode::UNKNOWN_MEMBER_ID
                || self.coordinator.succeeded(ApiKey::ConsumerGroupHeartbeat, code).await
            {
                break;
            }
        }
        self.member.generation = 0;
        self.must_report = true;
        self.workload.pause(100..1_000).await;
    }
}
