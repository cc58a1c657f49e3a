//! A transactional Kafka client. It sends each request to a random node, and repeats it like a real client.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::timeout;
use weft_kafka_wire::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use weft_kafka_wire::messages::init_producer_id::InitProducerIdRequest;
use weft_kafka_wire::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestTopic};
use weft_kafka_wire::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use weft_kafka_wire::messages::transactions::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, TopicPartitions, TxnOffsetCommitRequest,
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use weft_kafka_wire::records::{BatchProducer, BatchWriter, RecordBatch};
use weft_kafka_wire::{ErrorCode, Request};

use super::super::client::Connection;
use crate::workload::kafka::{KafkaWorkload, now};

/// Longer than a node works on a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// The codes after which all clients repeat a request.
const RETRIABLE: [ErrorCode; 9] = [
    ErrorCode::NOT_COORDINATOR,
    ErrorCode::COORDINATOR_LOAD_IN_PROGRESS,
    ErrorCode::NOT_LEADER_OR_FOLLOWER,
    ErrorCode::NOT_ENOUGH_REPLICAS,
    ErrorCode::REQUEST_TIMED_OUT,
    ErrorCode::UNKNOWN_TOPIC_OR_PARTITION,
    ErrorCode::KAFKA_STORAGE_ERROR,
    ErrorCode::UNSTABLE_OFFSET_COMMIT,
    ErrorCode::CONCURRENT_TRANSACTIONS,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// The producer adds partitions itself, and keeps its epoch.
    Classic,
    Kip890,
}

/// A connection that moves to another node after each failure.
pub struct Broker {
    kafka: Rc<KafkaWorkload>,
    connection: Option<Connection>,
    /// Set when a request got no response, so that a node may still receive it.
    pub has_lost_request: bool,
}

/// The records of a fetch with their offsets, and the offset to fetch next.
pub struct Fetched {
    pub records: Vec<(i64, Bytes)>,
    pub next: i64,
    pub stable_offset: i64,
    pub end_offset: i64,
}

impl Fetched {
    /// Whether the partition has records of an open transaction.
    pub fn is_held_back(&self) -> bool {
        self.stable_offset < self.end_offset
    }
}

impl Broker {
    pub fn new(kafka: &Rc<KafkaWorkload>) -> Broker {
        Broker { kafka: kafka.clone(), connection: None, has_lost_request: false }
    }

    /// Sends a request once.
    pub async fn attempt<R: Request>(&mut self, version: i16, request: &R) -> Option<R::Response> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => {
                let node = self.kafka.random(0..self.kafka.addresses.len() as u64) as usize;
                timeout(CONNECT_TIMEOUT, Connection::open(self.kafka.addresses[node].clone())).await.ok()?.ok()?
            }
        };
        let mut responses = Vec::new();
        let exchange = connection.exchange_as(version, std::slice::from_ref(request), &mut responses);
        match timeout(REQUEST_TIMEOUT, exchange).await {
            Ok(Ok(())) => self.connection = Some(connection),
            _ => self.has_lost_request = true,
        }
        responses.pop()
    }

    /// Repeats a request until it succeeds or fails for good.
    pub async fn call<R: Request>(
        &mut self,
        version: i16,
        request: &R,
        code_of: fn(&R::Response) -> ErrorCode,
    ) -> Result<R::Response, ErrorCode> {
        loop {
            if let Some(response) = self.attempt(version, request).await {
                let code = code_of(&response);
                if !code.is_error() {
                    return Ok(response);
                }
                tracing::debug!(api = R::KEY.name(), %code, at = ?now(), "error response");
                if !RETRIABLE.contains(&code) {
                    return Err(code);
                }
            }
            self.connection = None;
            self.kafka.pause(20..100).await;
        }
    }

    pub async fn fetch(&mut self, (topic, partition): (&str, i32), offset: i64, is_committed_only: bool) -> Fetched {
        let partitions = vec![FetchPartition {
            partition,
            fetch_offset: offset,
            partition_max_bytes: 1 << 16,
            ..Default::default()
        }];
        let topics = vec![FetchTopic { topic: topic.into(), partitions, ..Default::default() }];
        let isolation_level = is_committed_only.into();
        let request = FetchRequest { max_wait_ms: 500, min_bytes: 1, isolation_level, topics, ..Default::default() };
        let response = self.call(12, &request, |it| it.responses[0].partitions[0].error_code).await;
        let data = response.expect("the offset is valid").responses.remove(0).partitions.remove(0);

        let mut fetched = Fetched {
            records: Vec::new(),
            next: offset,
            stable_offset: data.last_stable_offset,
            end_offset: data.high_watermark,
        };
        let mut batches = data.records.as_deref().unwrap_or_default();
        while !batches.is_empty() {
            let batch = RecordBatch::read(&mut batches).expect("the batch is valid");
            // An empty batch moves a client past offsets without records.
            fetched.next = batch.base_offset + i64::from(batch.last_offset_delta) + 1;
            let block = batch.decompress(1 << 20).expect("the batch is valid");
            for record in block.records() {
                let record = record.expect("the record is valid");
                if !batch.is_control && record.offset >= offset {
                    fetched.records.push((record.offset, Bytes::copy_from_slice(record.value.unwrap_or_default())));
                }
            }
        }
        fetched
    }

    /// Returns the values that a partition has now.
    pub async fn read_all(&mut self, partition: (&str, i32), from: i64, is_committed_only: bool) -> Vec<Bytes> {
        let mut values = Vec::new();
        let mut next = from;
        loop {
            let fetched = self.fetch(partition, next, is_committed_only).await;
            values.extend(fetched.records.into_iter().map(|(_, value)| value));
            next = fetched.next;
            if next >= if is_committed_only { fetched.stable_offset } else { fetched.end_offset } {
                return values;
            }
        }
    }

    /// Returns a group's offset for partition 0 of a topic once no transaction can change it, or 0.
    pub async fn stable_offset(&mut self, group: &str, topic: &str) -> i64 {
        let topics = Some(vec![OffsetFetchRequestTopic { name: topic.into(), partition_indexes: vec![0] }]);
        let request = OffsetFetchRequest { group_id: group.into(), topics, require_stable: true, ..Default::default() };
        let response = self.call(7, &request, |it| it.topics[0].partitions[0].error_code).await;
        response.expect("the group is readable").topics[0].partitions[0].committed_offset.max(0)
    }
}

/// One session of a transactional ID. Every error means that the session has ended.
pub struct Producer {
    pub broker: Broker,
    protocol: Protocol,
    transactional_id: String,
    id: i64,
    epoch: i16,
    sequences: BTreeMap<(&'static str, i32), i32>,
    /// The latest requests that succeeded, for a caller that delivers them again.
    pub last_produce: Option<(i16, ProduceRequest)>,
    pub last_offsets: Option<(i16, TxnOffsetCommitRequest)>,
    pub last_end: Option<(i16, EndTxnRequest)>,
}

impl Producer {
    pub async fn init(
        kafka: &Rc<KafkaWorkload>,
        id: &str,
        protocol: Protocol,
        timeout_ms: i32,
    ) -> Result<Producer, ErrorCode> {
        let mut broker = Broker::new(kafka);
        let request = InitProducerIdRequest {
            transactional_id: Some(id.into()),
            transaction_timeout_ms: timeout_ms,
            ..Default::default()
        };
        let session = broker.call(4, &request, |it| it.error_code).await?;
        broker.has_lost_request = false;
        Ok(Producer {
            broker,
            protocol,
            transactional_id: id.into(),
            id: session.producer_id,
            epoch: session.producer_epoch,
            sequences: BTreeMap::new(),
            last_produce: None,
            last_offsets: None,
            last_end: None,
        })
    }

    /// Writes one record, and returns its offset.
    pub async fn produce(
        &mut self,
        (topic, index): (&'static str, i32),
        key: &[u8],
        value: &[u8],
    ) -> Result<i64, ErrorCode> {
        if self.protocol == Protocol::Classic {
            let request = AddPartitionsToTxnRequest {
                transactional_id: self.transactional_id.clone(),
                producer_id: self.id,
                producer_epoch: self.epoch,
                topics: vec![TopicPartitions { name: topic.into(), partitions: vec![index] }],
            };
            self.broker.call(3, &request, |it| it.topics[0].partitions[0].error_code).await?;
        }
        let request = self.next_batch((topic, index), key, value);
        *self.sequences.entry((topic, index)).or_default() += 1;
        let version = self.version(11, 12);
        let response =
            self.broker.call(version, &request, |it| it.responses[0].partition_responses[0].error_code).await?;
        self.last_produce = Some((version, request));
        Ok(response.responses[0].partition_responses[0].base_offset)
    }

    /// Returns the request for a record with the next sequence number.
    pub fn next_batch(&self, (topic, index): (&'static str, i32), key: &[u8], value: &[u8]) -> ProduceRequest {
        let sequence = self.sequences.get(&(topic, index)).copied().unwrap_or(0);
        let mut batch = BytesMut::new();
        let mut writer = BatchWriter::new(&mut batch, 0);
        writer.push(1, Some(key), Some(value), &[]);
        writer.finish_transactional(BatchProducer { id: self.id, epoch: self.epoch, base_sequence: sequence });
        let partition_data = vec![PartitionProduceData { index, records: Some(batch.freeze()) }];
        ProduceRequest {
            transactional_id: Some(self.transactional_id.clone()),
            acks: -1,
            timeout_ms: 1_500,
            topic_data: vec![TopicProduceData { name: topic.into(), partition_data, ..Default::default() }],
        }
    }

    /// Commits a group's offset for partition 0 of a topic, as a part of the transaction.
    pub async fn commit_offset(&mut self, group: &str, topic: &str, offset: i64) -> Result<(), ErrorCode> {
        if self.protocol == Protocol::Classic {
            let request = AddOffsetsToTxnRequest {
                transactional_id: self.transactional_id.clone(),
                producer_id: self.id,
                producer_epoch: self.epoch,
                group_id: group.into(),
            };
            self.broker.call(3, &request, |it| it.error_code).await?;
        }
        let partitions = vec![TxnOffsetCommitRequestPartition { committed_offset: offset, ..Default::default() }];
        let request = TxnOffsetCommitRequest {
            transactional_id: self.transactional_id.clone(),
            group_id: group.into(),
            producer_id: self.id,
            producer_epoch: self.epoch,
            topics: vec![TxnOffsetCommitRequestTopic { name: topic.into(), partitions }],
            ..Default::default()
        };
        let version = self.version(3, 5);
        self.broker.call(version, &request, |it| it.topics[0].partitions[0].error_code).await?;
        self.last_offsets = Some((version, request));
        Ok(())
    }

    pub async fn end(&mut self, committed: bool) -> Result<(), ErrorCode> {
        let transactional_id = self.transactional_id.clone();
        let request = EndTxnRequest { transactional_id, producer_id: self.id, producer_epoch: self.epoch, committed };
        let version = self.version(3, 5);
        let response = self.broker.call(version, &request, |it| it.error_code).await?;
        if self.protocol == Protocol::Kip890 {
            self.id = response.producer_id;
            self.epoch = response.producer_epoch;
            self.sequences.clear();
        }
        self.last_end = Some((version, request));
        Ok(())
    }

    fn version(&self, classic: i16, kip_890: i16) -> i16 {
        if self.protocol == Protocol::Classic { classic } else { kip_890 }
    }
}
